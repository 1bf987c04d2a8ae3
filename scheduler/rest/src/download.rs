//! The body of a download. Its length is announced before the file is read, so the last piece is
//! held back until the file is known to be unchanged. A client then sees a broken download, and
//! never a complete response with a torn file.

use axum::body::{Body, Bytes};
use axum::http::{
    HeaderMap, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_RANGE, IF_RANGE},
};
use axum::response::{IntoResponse, Response};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::Status;
use trainyard_proto::v1::{FileCheck, FileInfo};
use trainyard_runtime::copy::{Flaw, has_log_name};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::text::time;

use crate::error::ApiError;

/// The next bytes of a file, or the node's check after the last bytes.
pub(crate) type Piece = Result<(Bytes, Option<FileCheck>), Status>;

/// The bytes of a file that a response announces.
pub(crate) struct Download {
    pub(crate) listed: FileInfo,
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// Whether the pieces end with a check that is worth waiting for.
    pub(crate) awaits_check: bool,
}

impl Download {
    /// `current` lists the file again, for a download without a check.
    pub(crate) async fn body(
        self,
        pieces: impl Stream<Item = Piece> + Send + Unpin + 'static,
        current: impl Future<Output = Option<FileInfo>> + Send + 'static,
    ) -> Result<Body, Status> {
        let (sender, mut receiver) = mpsc::channel(1);
        spawn::spawn(async move {
            let last = tokio::select! {
                last = self.send(pieces, current, &sender) => last,
                () = sender.closed() => return,
            };
            let _ = sender.send(last).await;
        });
        // The failure of a small file can still be an error response.
        let first = receiver.recv().await.transpose()?;
        Ok(Body::from_stream(
            tokio_stream::iter(first.map(Ok)).chain(ReceiverStream::new(receiver)),
        ))
    }

    /// Sends all pieces but the last, which it returns.
    async fn send(
        self,
        mut pieces: impl Stream<Item = Piece> + Unpin,
        current: impl Future<Output = Option<FileInfo>>,
        sender: &mpsc::Sender<Result<Bytes, Status>>,
    ) -> Result<Bytes, Status> {
        let (mut left, mut last, mut check, mut has_more) =
            (self.end - self.start, Bytes::new(), None, false);
        while (left > 0 || self.awaits_check)
            && let Some(piece) = pieces.next().await
        {
            let mut data;
            (data, check) = piece?;
            has_more |= data.len() as u64 > left;
            data.truncate(usize::try_from(left).unwrap_or(usize::MAX));
            left -= data.len() as u64;
            match (data.is_empty(), left) {
                (true, _) => {}
                (false, 0) => last = data,
                (false, _) => drop(sender.send(Ok(data)).await),
            }
        }
        let listed = &self.listed;
        let flaw = match check {
            _ if left > 0 => Some(Flaw::Changed),
            Some(check) => {
                Flaw::of(&check).or((has_more && !check.is_log).then_some(Flaw::Changed))
            }
            None if has_log_name(&listed.name) => None,
            None => {
                let is_text = !last.contains(&0);
                let is_intact = |now: FileInfo| {
                    tag(&now) == tag(listed) || is_text && now.size_bytes > listed.size_bytes
                };
                (!current.await.is_some_and(is_intact)).then_some(Flaw::Changed)
            }
        };
        match flaw {
            Some(flaw) => Err(Status::aborted(format!(
                "{} {flaw}; download it again later",
                listed.name
            ))),
            None => Ok(last),
        }
    }
}

/// The entity tag of this version of a file.
pub(crate) fn tag(file: &FileInfo) -> String {
    let nanos = file
        .attributes
        .map_or(0, |attributes| attributes.modified_nanos);
    format!(
        "\"0x{:X}{nanos:08X}{:08X}\"",
        file.modified_seconds, file.size_bytes
    )
}

/// The response with a file of `size` bytes, or with the `part` of it from a start up to an end.
pub(crate) fn file_response(body: Body, part: Option<(u64, u64)>, size: u64) -> Response {
    let Some((start, end)) = part else {
        return ([(CONTENT_LENGTH, size)], body).into_response();
    };
    let range = format!("bytes {start}-{}/{size}", end.saturating_sub(1));
    let length = (end - start).to_string();
    let headers = [(CONTENT_LENGTH, length), (CONTENT_RANGE, range)];
    (StatusCode::PARTIAL_CONTENT, headers, body).into_response()
}

/// Whether a list of entity tags, as in `If-Match`, includes the file's.
pub(crate) fn has_tag(file: &FileInfo, tags: &str) -> bool {
    let own = tag(file);
    tags.split(',')
        .any(|other| [own.trim_matches('"'), "*"].contains(&other.trim().trim_matches('"')))
}

/// Whether a range may be sent to a client that has other parts of the file. If not, it gets the
/// whole file or, with `If-Match`, an error.
pub(crate) fn may_continue(headers: &HeaderMap, file: &FileInfo) -> Result<bool, ApiError> {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let matches = |tags: &str| has_tag(file, tags);
    // Clients read a large file in parts, between which a log grows.
    if !has_log_name(&file.name) && !header("if-match").is_none_or(matches) {
        let text = format!("{} {}; download it again", file.name, Flaw::Changed);
        return Err(ApiError::new(
            StatusCode::PRECONDITION_FAILED,
            "ConditionNotMet",
            text,
        ));
    }
    Ok(header(IF_RANGE.as_str())
        .is_none_or(|known| matches(known) || known == time::http(file.modified_seconds)))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    /// The body for a file that was listed with four bytes, and has gone since. `None`: it breaks.
    async fn body(data: &[&'static str], check: Option<FileCheck>) -> Option<Bytes> {
        let mut pieces: Vec<Piece> = data
            .iter()
            .map(|text| Ok((Bytes::from(*text), None)))
            .collect();
        pieces.push(Ok((Bytes::new(), check)));
        let download = Download {
            listed: FileInfo::default(),
            start: 0,
            end: 4,
            awaits_check: true,
        };
        let body = download
            .body(tokio_stream::iter(pieces), async { None })
            .await
            .ok()?;
        Some(body.collect().await.ok()?.to_bytes())
    }

    #[tokio::test]
    async fn only_an_unchanged_file_or_a_growing_log_arrives() {
        let check = |is_changed, is_log| {
            Some(FileCheck {
                is_changed,
                is_log,
                ..FileCheck::default()
            })
        };
        assert_eq!(
            body(&["ab", "cd"], check(false, false)).await.unwrap(),
            "abcd"
        );
        assert_eq!(
            body(&["ab", "cde"], check(false, true)).await.unwrap(),
            "abcd"
        );
        assert_eq!(body(&["ab", "cde"], check(false, false)).await, None);
        assert_eq!(body(&["ab", "cd"], check(true, true)).await, None);
        assert_eq!(body(&["ab"], check(false, false)).await, None);
        assert_eq!(body(&["ab", "cd"], None).await, None);
    }

    #[test]
    fn parts_of_another_version_are_not_sent() {
        let old = FileInfo::default();
        let new = FileInfo {
            size_bytes: 1,
            ..FileInfo::default()
        };
        let mut headers = HeaderMap::new();
        headers.insert(IF_RANGE, tag(&old).parse().unwrap());
        assert_eq!(may_continue(&headers, &new).ok(), Some(false));
        headers.insert("if-match", tag(&old).parse().unwrap());
        assert_eq!(may_continue(&headers, &old).ok(), Some(true));
        assert!(may_continue(&headers, &new).is_err());
    }
}
