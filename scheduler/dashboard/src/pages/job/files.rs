//! A job's files: directory listings, and downloads that are streamed with little memory.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query};
use axum::response::{IntoResponse, Response};
use http::HeaderValue;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use maud::{Markup, html};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use trainyard_http::Calls;
use trainyard_proto::v1::job_service_client::JobServiceClient;
use trainyard_proto::v1::{
    FileInfo, Job, ListJobFilesRequest, StreamLogsRequest, StreamLogsResponse,
};
use trainyard_shared::daemon::spawn;

use super::lookup::{Ids, name};
use crate::auth::visitor::Visitor;
use crate::data::calls::is_broken;
use crate::failure::Failure;
use crate::view::text::{bytes, href};
use crate::view::widgets::refused;

/// How long a page waits for a node to say which files it has.
const PATIENCE: Duration = Duration::from_secs(3);
/// Files that are listed.
const FILES: usize = 200;
/// How often a download goes on after the loss of a scheduler.
const RESUMED: u32 = 20;

/// The file and directory that an address names.
#[derive(Debug, Clone, Default)]
pub(super) struct FileQuery {
    pub(super) file: String,
    pub(super) attempt: u32,
    pub(super) output: String,
    pub(super) directory: String,
}

impl FileQuery {
    /// What is not named is the latest attempt's stdout.
    pub(super) fn read(query: &[(String, String)], job: &Job) -> Self {
        let mut wanted = Self::default();
        for (key, value) in query {
            match key.as_str() {
                "file" => wanted.file.clone_from(value),
                "attempt" => wanted.attempt = value.parse().unwrap_or_default(),
                "output" => wanted.output.clone_from(value),
                "directory" => wanted.directory.clone_from(value),
                _ => {}
            }
        }
        if wanted.attempt == 0 {
            wanted.attempt = job.attempts.last().map_or(0, |attempt| attempt.number);
        }
        wanted
    }

    /// Address of a file, or of what else is done with it.
    pub(super) fn address(&self, job: &str, what: &str, file: &str) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        let attempt = self.attempt.to_string();
        for (key, value) in [
            ("file", file),
            ("attempt", attempt.as_str()),
            ("output", &self.output),
            ("directory", &self.directory),
        ] {
            if !value.is_empty() {
                query.append_pair(key, value);
            }
        }
        format!("{}{what}?{}", href(job), query.finish())
    }

    /// What the schedulers are asked for.
    pub(super) fn request(&self, job: &str, offset: u64, follow: bool) -> StreamLogsRequest {
        StreamLogsRequest {
            name: job.to_owned(),
            file: self.file.clone(),
            offset,
            follow,
            attempt: self.attempt,
            output_directory_id: self.output.clone(),
            directory: self.directory.clone(),
        }
    }

    /// Another file of the same directory.
    pub(super) fn of_file(&self, file: &str) -> Self {
        Self {
            file: file.to_owned(),
            ..self.clone()
        }
    }

    fn below(&self, directory: &str) -> Self {
        let directory = match self.directory.as_str() {
            "" => directory.to_owned(),
            above => format!("{above}/{directory}"),
        };
        Self {
            directory,
            file: String::new(),
            ..self.clone()
        }
    }
}

/// What the directory holds.
pub(super) async fn list(
    calls: &Calls,
    job: &Job,
    wanted: &FileQuery,
) -> Result<Vec<FileInfo>, Status> {
    if job.attempts.is_empty() {
        return Ok(Vec::new());
    }
    let mut client = JobServiceClient::new(calls.clone());
    let request = ListJobFilesRequest {
        name: job.name.clone(),
        output_directory_id: wanted.output.clone(),
        directory: wanted.directory.clone(),
        attempt: wanted.attempt,
        ..ListJobFilesRequest::default()
    };
    match tokio::time::timeout(PATIENCE, client.list_job_files(request)).await {
        Ok(Ok(found)) => Ok(found.into_inner().files),
        // Nothing was written yet.
        Ok(Err(status)) if status.code() == Code::NotFound => Ok(Vec::new()),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::unavailable(
            "The node that has the files is not responding.",
        )),
    }
}

/// The list.
pub(super) fn card(job: &Job, wanted: &FileQuery, files: &Result<Vec<FileInfo>, Status>) -> Markup {
    let outputs = job
        .spec
        .as_ref()
        .map_or(&[][..], |spec| &spec.output_directories);
    let root = |output: &str| FileQuery {
        output: output.to_owned(),
        attempt: wanted.attempt,
        ..FileQuery::default()
    };
    let is_here = |output: &str| (wanted.output == output).then_some("true");
    html! {
        @if !outputs.is_empty() {
            p.tabs {
                a href=(root("").address(&job.name, "", "")) aria-current=[is_here("")] { "Logs" } " "
                @for output in outputs {
                    a href=(root(&output.id).address(&job.name, "", "")) aria-current=[is_here(&output.id)] { (output.id) } " "
                }
            }
        }
        @if !wanted.directory.is_empty() {
            p { a href=(root(&wanted.output).address(&job.name, "", "")) { "Up" } " " code { (wanted.directory) } }
        }
        @match files {
            Err(status) => (refused(status)),
            Ok(files) if files.is_empty() => p.quiet { "There are no files yet." },
            Ok(files) => {
                table.plain {
                    tbody { @for file in files.iter().take(FILES) { (row(job, wanted, file)) } }
                }
                @if files.len() > FILES { p.quiet { "And " (files.len() - FILES) " more: see " code { "trainyard job file list" } "." } }
            },
        }
    }
}

fn row(job: &Job, wanted: &FileQuery, file: &FileInfo) -> Markup {
    html! {
        tr {
            td.name {
                @if file.is_directory {
                    a href=(wanted.below(&file.name).address(&job.name, "", "")) { (file.name) "/" }
                } @else {
                    a href=(format!("{}#log", wanted.address(&job.name, "", &file.name))) title="Show this file" { (file.name) }
                }
            }
            td.number { @if !file.is_directory { (bytes(file.size_bytes)) } }
            td { @if !file.is_directory {
                a href=(wanted.address(&job.name, "/file", &file.name)) download=(file.name)
                    aria-label=(format!("Download {}", file.name)) { "Download" }
            } }
        }
    }
}

/// Sends a file as it is.
pub(crate) async fn download(
    visitor: Visitor,
    Path(ids): Path<Ids>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, Failure> {
    let job = name(&ids)?;
    let wanted = FileQuery::read(&query, &Job::default());
    let mut client = JobServiceClient::new(visitor.calls());
    // A refusal is told before the first byte.
    let mut pieces = client
        .stream_logs(wanted.request(&job, 0, false))
        .await?
        .into_inner();
    let mut next = pieces.message().await?.map(Ok);
    let (sender, receiver) = mpsc::channel::<Result<_, io::Error>>(1);
    spawn::spawn(async move {
        let mut offset = 0;
        let mut resumed = 0;
        loop {
            let piece = match next.take() {
                Some(piece) => piece.map(Some),
                None => pieces.message().await,
            };
            let error = match piece {
                Ok(None) => return,
                Ok(Some(StreamLogsResponse {
                    offset: at, data, ..
                })) => {
                    offset = at + data.len() as u64;
                    if sender.send(Ok(data)).await.is_err() {
                        return;
                    }
                    continue;
                }
                Err(status) => status,
            };
            // The browser must see a broken download, and never a short file.
            if !is_broken(&error) || resumed == RESUMED {
                let _ = sender
                    .send(Err(io::Error::other(error.message().to_owned())))
                    .await;
                return;
            }
            resumed += 1;
            tokio::time::sleep(Duration::from_millis(500)).await;
            let request = wanted.request(&job, offset, false);
            match client.stream_logs(request).await {
                Ok(again) => pieces = again.into_inner(),
                // The old stream would now say that it has ended, as if the file were whole.
                Err(status) => next = Some(Err(status)),
            }
        }
    });
    let mut response = Body::from_stream(ReceiverStream::new(receiver)).into_response();
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    headers.insert(CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    Ok(response)
}
