//! The files of jobs: listings with download links, and the downloads themselves.
//!
//! Programs follow a log by requesting the bytes after their current offset every second, and print
//! the body of every successful response. A download therefore honours ranges exactly, and waits
//! briefly at the end of a file that is still growing.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::header::{
    ACCEPT_RANGES, CONTENT_RANGE, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, RANGE,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use serde_json::{Value as Json, json};
use tokio_stream::StreamExt as _;
use tonic::{Code, Status};
use trainyard_http::User;
use trainyard_proto::v1::{FileInfo, Job, ListJobFilesRequest, StreamLogsRequest};
use trainyard_runtime::copy::{Received, has_log_name};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::job::storage::expanded;
use trainyard_shared::text::time;

use crate::context::Context;
use crate::context::links::{File, Useless};
use crate::download::{Download, file_response, may_continue, tag};
use crate::error::ApiError;
use crate::grpc::kinds::{Jobs, Kind as _};
use crate::grpc::retry::with_retries;
use crate::handlers::operations::json_response;
use crate::handlers::resources::find;
use crate::request::{ApiRequest, Parameters, escape};
use crate::wire::Scope;

/// The directory of logs.
const STDOUTERR: &str = "stdouterr";
/// The default lifetime of a download link.
const LINK_MINUTES: u64 = 60;
/// How long a request waits at the end of a file for more.
const HOLD: Duration = Duration::from_secs(2);

/// `listOutputFiles`.
pub(crate) async fn list(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    let job = find::<Jobs>(req, scope, &name).await?;
    let most = req.max_results()? as usize;
    let life = match req.query.get("linkexpiryinminutes") {
        "" => LINK_MINUTES,
        minutes => minutes
            .parse()
            .ok()
            .filter(|minutes| (5..=600).contains(minutes))
            .ok_or_else(|| ApiError::field("linkexpiryinminutes", "must be from 5 to 600"))?,
    };
    let id = match req.query.get("outputdirectoryid") {
        "" => STDOUTERR,
        // Programs write `stdOuterr`, too.
        id if id.eq_ignore_ascii_case(STDOUTERR) => STDOUTERR,
        id => id,
    };
    let spec = expanded(&job);
    let outputs = spec.output_directories.iter();
    if id != STDOUTERR && !outputs.clone().any(|output| output.id == id) {
        let known: Vec<&str> = outputs.map(|output| output.id.as_str()).collect();
        let text = format!(
            "the job has no output directory {id}; it has {}",
            [&[STDOUTERR], known.as_slice()].concat().join(", ")
        );
        return Err(ApiError::field("outputdirectoryid", text));
    }
    let directory = match req.query.get("directory") {
        "." => "",
        directory => directory,
    };
    let file = File {
        job: name,
        uid: job.uid.clone(),
        attempt: job.attempts.last().map_or(0, |attempt| attempt.number),
        output_directory_id: id.to_owned(),
        directory: directory.to_owned(),
        name: String::new(),
    };
    // Files are sorted by name, and the page token is the last name of the previous page.
    let after = req.page_token();
    let mut files = listed(&req.user, &file).await?;
    files.retain(|info| info.name.as_str() > after && !is_hidden(&file, info));
    let more = files.len() > most;
    files.truncate(most);
    let life = Duration::from_secs(life * 60);
    let shown: Vec<Json> = files
        .iter()
        .map(|info| shown(req, &file, info, life))
        .collect();
    let mut body = json!({ "value": shown });
    if let Some(last) = files.last().filter(|_| more) {
        body["nextLink"] = req.next_link(&last.name).into();
    }
    Ok(json_response(StatusCode::OK, &body))
}

/// Whether it is a file that the agent keeps beside the logs and Batch AI did not have. Clients
/// compare the list with the names they expect.
fn is_hidden(directory: &File, info: &FileInfo) -> bool {
    let is_top = directory
        .directory
        .split('/')
        .all(|part| matches!(part, "" | "."));
    // A retry renames them to `times.txt.attempt-1`, and jobs of several nodes have
    // `times-NODE.txt`.
    let name = info
        .name
        .rsplit_once(".attempt-")
        .map_or(info.name.as_str(), |(name, _)| name);
    let kind = name
        .strip_suffix(".txt")
        .and_then(|stem| stem.split('-').next());
    directory.output_directory_id == STDOUTERR
        && is_top
        && !info.is_directory
        && (matches!(kind, Some("environment" | "times"))
            || trainyard_shared::job::curve_file::attempt_of(name).is_some())
}

/// Lists a job's directory. Empty before anything was written.
async fn listed(user: &User, file: &File) -> Result<Vec<FileInfo>, ApiError> {
    if file.attempt == 0 {
        return Ok(Vec::new());
    }
    let list = || async {
        let request = ListJobFilesRequest {
            name: file.job.clone(),
            output_directory_id: file.output_directory_id.clone(),
            directory: file.directory.clone(),
            attempt: file.attempt,
            ..ListJobFilesRequest::default()
        };
        user.calls().jobs().list_job_files(request).await
    };
    match with_retries(list).await {
        Ok(answer) => Ok(answer.files),
        Err(status) if status.code() == Code::NotFound => Ok(Vec::new()),
        Err(status) => Err(status.into()),
    }
}

/// A file with its link, or a directory without one.
fn shown(req: &ApiRequest, directory: &File, info: &FileInfo, life: Duration) -> Json {
    if info.is_directory {
        return json!({"name": info.name, "fileType": "directory"});
    }
    let file = File {
        name: info.name.clone(),
        ..directory.clone()
    };
    let sealed = req.context.links.seal(&req.token, &file, life);
    let link = sealed.map(|sealed| {
        let name = escape(&info.name);
        format!("{}/batchai/files/{name}?sig={sealed}", req.origin.as_str())
    });
    let modified = time::from_seconds(info.modified_seconds);
    json!({
        "name": info.name,
        "fileType": "file",
        "downloadUrl": link,
        "properties": {"lastModified": time::format(&modified), "contentLength": info.size_bytes},
    })
}

/// Serves a download link. The file name in its path is only for display.
pub(crate) async fn download(
    State(context): State<Arc<Context>>,
    Path(_): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let answer = fetch(&context, &Parameters::of(&uri), &headers).await;
    answer.unwrap_or_else(ApiError::into_response)
}

async fn fetch(
    context: &Context,
    query: &Parameters,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let refused = |text: &str| {
        ApiError::new(
            StatusCode::FORBIDDEN,
            "AuthenticationFailed",
            format!("{text}; list the files of the job again"),
        )
    };
    let (token, file) = context.links.open(query.get("sig")).map_err(|why| {
        let text = match why {
            Useless::Expired => "the link has expired",
            Useless::Broken => "the link was not issued by this installation",
        };
        context
            .site
            .refused("", "SignIn", &tonic::Status::unauthenticated(text));
        refused(text)
    })?;
    let user = context.site.sign_in(&token).await;
    let user = user
        .map_err(|_| refused("the API token that the link was created with is no longer valid"))?;
    let gone = || {
        let text = format!("{} no longer exists", file.name);
        ApiError::missing("FileNotFound", text)
    };
    let job = with_retries(|| Jobs::get(user.calls(), file.job.clone())).await?;
    if job.uid != file.uid {
        return Err(gone());
    }
    let mut info = describe(&user, &file).await?.ok_or_else(gone)?;
    let range = headers.get(RANGE).and_then(|range| range.to_str().ok());
    let range = range.and_then(Range::parse);
    if let Some(Range::From(start, _)) = range
        && start >= info.size_bytes
        && is_growing(&job, &file)
        && wait_for(&user, &file, start).await
    {
        info = describe(&user, &file).await?.ok_or_else(gone)?;
    }
    let (size, version) = (info.size_bytes, tag(&info));
    let may_continue = may_continue(headers, &info)?;
    let part = match range.filter(|_| may_continue) {
        None => None,
        Some(range) => match range.of(size) {
            Some(part) => Some(part),
            // Clients would print the body of any successful response.
            None => return Ok(past_the_end(size)),
        },
    };
    let (start, end) = part.unwrap_or((0, size));
    let body = if start == end && has_log_name(&file.name) {
        Body::empty()
    } else {
        read(user, file, info, start, end).await?
    };
    let mut response = file_response(body, part, size);
    let headers = response.headers_mut();
    headers.extend(HeaderValue::from_str(&version).map(|value| (ETAG, value)));
    for (header, value) in HEADERS {
        headers.insert(header, HeaderValue::from_static(value));
    }
    Ok(response)
}

/// Files are untrusted and share the dashboard's origin, so browsers must not execute them.
const HEADERS: [(HeaderName, &str); 4] = [
    (ACCEPT_RANGES, "bytes"),
    (CONTENT_TYPE, "text/plain; charset=utf-8"),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox"),
];

fn past_the_end(size: u64) -> Response {
    let range = [(CONTENT_RANGE, format!("bytes */{size}"))];
    (StatusCode::RANGE_NOT_SATISFIABLE, range).into_response()
}

/// Whether more may come.
fn is_growing(job: &Job, file: &File) -> bool {
    let last = job.attempts.last();
    !has_ended(job) && last.is_some_and(|attempt| attempt.number == file.attempt)
}

async fn describe(user: &User, file: &File) -> Result<Option<FileInfo>, ApiError> {
    let files = listed(user, file).await?;
    let found = files.into_iter().find(|info| info.name == file.name);
    Ok(found.filter(|info| !info.is_directory))
}

fn request(file: &File, offset: u64, follow: bool) -> StreamLogsRequest {
    StreamLogsRequest {
        name: file.job.clone(),
        file: file.name.clone(),
        offset,
        follow,
        attempt: file.attempt,
        output_directory_id: file.output_directory_id.clone(),
        directory: file.directory.clone(),
        ..StreamLogsRequest::default()
    }
}

/// Waits until the file has a byte at `start`. Returns false on a timeout.
async fn wait_for(user: &User, file: &File, start: u64) -> bool {
    let first = async {
        let mut jobs = user.calls().jobs();
        let stream = jobs.stream_logs(request(file, start, true)).await?;
        stream.into_inner().message().await
    };
    let first: Result<Result<Option<_>, Status>, _> = tokio::time::timeout(HOLD, first).await;
    matches!(first, Ok(Ok(Some(_))))
}

/// Streams a byte range of the file.
async fn read(
    user: User,
    file: File,
    listed: FileInfo,
    start: u64,
    end: u64,
) -> Result<Body, ApiError> {
    // A check reads the whole file, which is too much for a program that follows a log.
    let is_followed =
        has_log_name(&file.name) && (start > 0 || file.output_directory_id == STDOUTERR);
    let verify = end == listed.size_bytes && !is_followed;
    let stream = with_retries(|| async {
        let request = StreamLogsRequest {
            verify,
            ..request(&file, start, false)
        };
        user.calls().jobs().stream_logs(request).await
    });
    let mut received = Received::new(&file.name, start);
    let pieces = stream.await?.map(move |message| {
        let message = message?;
        received.add(&message);
        let check = message.check.map(|_| received.check().clone());
        Ok((message.data, check))
    });
    let current = async move { describe(&user, &file).await.ok().flatten() };
    let download = Download {
        listed,
        start,
        end,
        awaits_check: verify,
    };
    Ok(download.body(pieces, current).await?)
}

/// A single HTTP byte range. A request for several ranges gets the whole file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Range {
    /// The first and last byte, inclusive.
    From(u64, Option<u64>),
    /// This many bytes at the end.
    Last(u64),
}

impl Range {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (first, last) = text.trim().strip_prefix("bytes=")?.split_once('-')?;
        match (first.trim(), last.trim()) {
            ("", last) => last.parse().ok().map(Self::Last),
            (first, "") => Some(Self::From(first.parse().ok()?, None)),
            (first, last) => {
                let (first, last) = (first.parse().ok()?, last.parse().ok()?);
                (first <= last).then_some(Self::From(first, Some(last)))
            }
        }
    }

    /// The start and exclusive end in a file of this size. `None` if the range is unsatisfiable.
    pub(crate) fn of(self, size: u64) -> Option<(u64, u64)> {
        match self {
            Self::From(first, last) if first < size => {
                let end = last.map_or(size, |last| last.saturating_add(1).min(size));
                Some((first, end))
            }
            Self::Last(count) if count > 0 && size > 0 => Some((size.saturating_sub(count), size)),
            Self::From(..) | Self::Last(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_agents_own_files_are_hidden() {
        let hidden = |id: &str, directory: &str, name: &str| {
            let directory = File {
                job: String::new(),
                uid: String::new(),
                attempt: 1,
                output_directory_id: id.to_owned(),
                directory: directory.to_owned(),
                name: String::new(),
            };
            let info = FileInfo {
                name: name.to_owned(),
                ..FileInfo::default()
            };
            is_hidden(&directory, &info)
        };
        for name in [
            "environment.txt",
            "environment-node-1.txt",
            "times.txt",
            "times-a.b.txt",
            "times.txt.attempt-1",
            "curves-2-node-1.tsv",
        ] {
            assert!(
                hidden(STDOUTERR, "", name) && hidden(STDOUTERR, "./", name),
                "{name}"
            );
            assert!(
                !hidden(STDOUTERR, "sub", name) && !hidden("MODEL", "", name),
                "{name}"
            );
        }
        for name in [
            "stdout.txt",
            "execution-node-1.log",
            "timestamps.txt",
            "environment.yml",
        ] {
            assert!(!hidden(STDOUTERR, "", name), "{name}");
        }
    }

    #[test]
    fn ranges_are_honoured_exactly() {
        let of = |text: &str, size| Range::parse(text).map(|range| range.of(size));
        assert_eq!(of("bytes=6-", 10), Some(Some((6, 10))));
        assert_eq!(of("bytes=0-3", 10), Some(Some((0, 4))));
        assert_eq!(of("bytes=0-99", 10), Some(Some((0, 10))));
        assert_eq!(of("bytes=-3", 10), Some(Some((7, 10))));
        assert_eq!(of("bytes=10-", 10), Some(None));
        assert_eq!(of("bytes=0-", 0), Some(None));
        for ignored in ["bytes=5-2", "bytes=0-1,3-4", "lines=1-", "bytes=x-"] {
            assert_eq!(of(ignored, 10), None, "{ignored}");
        }
    }
}
