//! Sends the text of a log to its page: an event stream that follows the file, and earlier or later
//! parts on request.
//!
//! Each event carries text and the offset after it, so a browser that lost its connection can
//! resume on any scheduler.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query};
use axum::response::sse::Event;
use http::HeaderMap;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tonic::{Code, Status};
use trainyard_http::Calls;
use trainyard_runtime::daemon::spawn;

use super::address::{FileQuery, number, value};
use super::lookup::{Ids, name};
use super::read::{self, partial_line};
use crate::auth::visitor::Visitor;
use crate::data::calls::is_broken;
use crate::failure::Failure;
use crate::live::{self, Events};

/// Bytes that are loaded at a time.
pub(super) const PAGE: u64 = 128 * 1024;
/// Reconnection delay when a log has too many readers.
const LATER: Duration = Duration::from_secs(5);
/// Reconnection delay when the log does not exist yet, or a scheduler was lost.
const SOON: Duration = Duration::from_secs(1);

/// The whole lines before the offset `to`, or from the offset `from`.
pub(crate) async fn part(
    visitor: Visitor,
    Path(ids): Path<Ids>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Json<Value>, Failure> {
    let (job, wanted) = (name(&ids)?, FileQuery::read(&query));
    let to = number(&query, "to");
    let from = to.map_or(number(&query, "from").unwrap_or(0), |to| {
        to.saturating_sub(PAGE)
    });
    let data = read::bytes(
        &visitor.calls(),
        &job,
        &wanted,
        from,
        to.map_or(PAGE, |to| to - from),
    )
    .await?;
    let is_end = to.is_none() && (data.len() as u64) < PAGE;
    let start = if to.is_some() && from > 0 {
        partial_line(&data)
    } else {
        0
    };
    let last_line = data
        .iter()
        .rposition(|byte| *byte == b'\n')
        .filter(|_| to.is_none() && !is_end);
    let end = last_line.map_or(data.len(), |at| at + 1);
    Ok(Json(json!({
        "from": from.saturating_add(start as u64),
        "to": from.saturating_add(end as u64),
        "isEnd": is_end,
        "text": String::from_utf8_lossy(data.get(start..end).unwrap_or_default()),
    })))
}

/// Follows a file from the offset `from`. With `align`, the text starts at the next whole line.
pub(crate) async fn follow(
    visitor: Visitor,
    Path(ids): Path<Ids>,
    headers: HeaderMap,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Events, Failure> {
    let job = name(&ids)?;
    let wanted = FileQuery::read(&query);
    let last = headers
        .get("last-event-id")
        .and_then(|id| id.to_str().ok()?.parse::<u64>().ok());
    let offset = last.or(number(&query, "from")).unwrap_or_default();
    let aligns = last.is_none() && offset > 0 && !value(&query, "align").is_empty();
    let (sender, receiver) = mpsc::channel(1);
    spawn::spawn(async move {
        let gone = sender.clone();
        let reader = Reader {
            calls: visitor.calls(),
            page: sender,
            offset,
            aligns,
        };
        tokio::select! {
            () = gone.closed() => {}
            () = reader.run(&job, &wanted) => {}
        }
    });
    Ok(live::events(receiver))
}

/// Streams a log to one page.
struct Reader {
    calls: Calls,
    page: mpsc::Sender<Result<Event, !>>,
    /// The offset after the last byte sent.
    offset: u64,
    /// The incomplete line at the start is still to be skipped.
    aligns: bool,
}

impl Reader {
    async fn run(mut self, job: &str, wanted: &FileQuery) {
        let end = self.read(job, wanted).await;
        let event = match end {
            Ok(false) => Event::default().event("end").data("ended"),
            Ok(true) => Event::default().event("end").data("copy"),
            Err(status) => {
                let (said, retry) = match status.code() {
                    Code::NotFound => ("no output yet".to_owned(), SOON),
                    _ if is_broken(&status) => ("reconnecting".to_owned(), SOON),
                    _ => (status.message().replace(['\r', '\n'], " "), LATER),
                };
                Event::default().event("pause").data(said).retry(retry)
            }
        };
        // The page may have been closed.
        let _ = self.page.send(Ok(event)).await;
    }

    /// Returns whether the end came from a copy on the share that may be incomplete.
    async fn read(&mut self, job: &str, wanted: &FileQuery) -> Result<bool, Status> {
        let request = wanted.request(job, self.offset, true);
        let mut pieces = self.calls.jobs().stream_logs(request).await?.into_inner();
        let (mut text, mut is_copy) = (Utf8::default(), false);
        // A browser drops an event that has no data. If the page has left, the caller stops
        // reading.
        let _ = self
            .page
            .send(Ok(Event::default().event("ready").data("live")))
            .await;
        while let Some(piece) = pieces.message().await? {
            is_copy = piece.may_be_incomplete;
            let mut skipped = 0;
            if std::mem::take(&mut self.aligns) {
                skipped = partial_line(&piece.data);
                let start = (piece.offset + skipped as u64).to_string();
                let _ = self
                    .page
                    .send(Ok(Event::default().event("start").id(&start).data(&start)))
                    .await;
            }
            let said = text.take(piece.data.get(skipped..).unwrap_or_default());
            self.offset = piece.offset + piece.data.len() as u64 - text.rest.len() as u64;
            let event = Event::default().id(self.offset.to_string());
            // As JSON, since a progress bar is made of carriage returns, which end a line of an
            // event.
            let event = event.data(serde_json::Value::from(said).to_string());
            if self.page.send(Ok(event)).await.is_err() {
                break;
            }
        }
        Ok(is_copy)
    }
}

/// An incremental UTF-8 decoder, which buffers a character that is split between chunks.
#[derive(Debug, Default)]
struct Utf8 {
    rest: Vec<u8>,
}

impl Utf8 {
    fn take(&mut self, data: &[u8]) -> String {
        self.rest.extend_from_slice(data);
        let cut = match self.rest.utf8_chunks().last() {
            Some(last) if self.rest.ends_with(last.invalid()) && is_begin(last.invalid()) => {
                self.rest.len() - last.invalid().len()
            }
            _ => self.rest.len(),
        };
        let rest = self.rest.split_off(cut);
        let text = String::from_utf8_lossy(&self.rest).into_owned();
        self.rest = rest;
        text
    }
}

/// Whether these bytes may be the start of a character.
fn is_begin(bytes: &[u8]) -> bool {
    let wanted = match bytes.first() {
        Some(0xc2..=0xdf) => 2,
        Some(0xe0..=0xef) => 3,
        Some(0xf0..=0xf4) => 4,
        _ => 0,
    };
    bytes.len() < wanted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_character_that_is_cut_in_two_arrives_whole() {
        let all = "a█é🚂z".as_bytes();
        for size in 1..=all.len() {
            let mut text = Utf8::default();
            let said: String = all.chunks(size).map(|piece| text.take(piece)).collect();
            assert_eq!(said, "a█é🚂z", "{size}");
            assert!(text.rest.is_empty());
        }
    }

    #[test]
    fn binary_data_blocks_nothing() {
        let mut text = Utf8::default();
        assert_eq!(text.take(b"a\xff\xfe"), "a\u{fffd}\u{fffd}");
        assert_eq!(text.take(b"\x80b\xe2"), "\u{fffd}b");
        assert_eq!(text.take(b"c"), "\u{fffd}c");
    }
}
