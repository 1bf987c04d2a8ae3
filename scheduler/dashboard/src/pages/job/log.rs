//! A job's live log: its card on the page, and the event stream that fills it.
//!
//! Each event carries text and the offset after it, so a browser that lost its connection can resume on any scheduler. The page renders
//! colours and progress bars (`assets/job.js`).

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{Path, Query};
use axum::response::sse::Event;
use http::HeaderMap;
use maud::{Markup, html};
use tokio::sync::mpsc;
use tonic::{Code, Status};
use trainyard_http::Calls;
use trainyard_proto::v1::job_service_client::JobServiceClient;
use trainyard_proto::v1::{FileInfo, Job};
use trainyard_shared::daemon::spawn;

use super::files::FileQuery;
use super::lookup::{Ids, is_live, name};
use crate::auth::visitor::Visitor;
use crate::data::calls::is_broken;
use crate::failure::Failure;
use crate::live::{self, Events};
use crate::view::text::bytes;

/// What is shown of the end of a long file.
const TAIL: u64 = 256 * 1024;
/// When a browser asks again for a log that too many read.
const LATER: Duration = Duration::from_secs(5);
/// When it asks again for one that is not there yet, or after the loss of a scheduler.
const SOON: Duration = Duration::from_secs(1);

/// The place of the log. The script fills it.
pub(super) fn card(job: &Job, wanted: &FileQuery, files: &Result<Vec<FileInfo>, Status>) -> Markup {
    let files = files.as_ref().map_or(&[][..], Vec::as_slice);
    let shown = shown(files, &wanted.file);
    let file = shown.map_or(wanted.file.as_str(), |file| &file.name);
    let size = shown.map_or(0, |file| file.size_bytes);
    let from = size.saturating_sub(TAIL);
    let follow = format!("{}&from={from}", wanted.address(&job.name, "/follow", file));
    html! {
        section.card.log #log {
            div.title {
                h2 { "Log " @if !file.is_empty() { code { (file) } } }
                span.space {}
                span #log-state.quiet role="status" {}
                label { input #log-follow type="checkbox" checked; " Follow" }
                @if !file.is_empty() { a href=(wanted.address(&job.name, "/file", file)) download=(file) { "Download" } }
            }
            @if from > 0 { p.quiet { "Showing the last " (bytes(TAIL)) " of " (bytes(size)) "." } }
            @if job.attempts.is_empty() && !is_live(job) { p.quiet { "The job never ran." } }
            @else {
                pre.terminal #terminal tabindex="0" role="log" aria-live="off" aria-label="Log" data-source=(follow) {}
                noscript { p { "The live log needs JavaScript. You can download the log without it." } }
            }
        }
    }
}

/// The file of this name; for an empty one, the first stdout.
pub(super) fn shown<'a>(files: &'a [FileInfo], name: &str) -> Option<&'a FileInfo> {
    let named = |name: &str| files.iter().find(|file| file.name == name);
    match name {
        "" => named("stdout.txt")
            .or_else(|| files.iter().find(|file| file.name.starts_with("stdout"))),
        name => named(name),
    }
}

/// Streams it.
pub(crate) async fn follow(
    visitor: Visitor,
    Path(ids): Path<Ids>,
    headers: HeaderMap,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Events, Failure> {
    let job = name(&ids)?;
    let wanted = FileQuery::read(&query, &Job::default());
    let number = |text: &str| text.parse::<u64>().ok();
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok());
    let from = query.iter().find(|(key, _)| key == "from");
    let offset = last
        .and_then(number)
        .or_else(|| from.and_then(|(_, from)| number(from)))
        .unwrap_or_default();
    let (sender, receiver) = mpsc::channel(1);
    spawn::spawn(async move {
        let gone = sender.clone();
        let reader = Reader {
            calls: visitor.calls(),
            page: sender,
            offset,
        };
        tokio::select! {
            () = gone.closed() => {}
            () = reader.run(&job, &wanted) => {}
        }
    });
    Ok(live::events(receiver))
}

/// One page that reads.
struct Reader {
    calls: Calls,
    page: mpsc::Sender<Result<Event, Infallible>>,
    /// Behind what was sent.
    offset: u64,
}

impl Reader {
    async fn run(mut self, job: &str, wanted: &FileQuery) {
        let end = self.read(job, wanted).await;
        let event = match end {
            Ok(()) => Event::default().event("end").data("ended"),
            Err(status) => {
                let (said, retry) = match status.code() {
                    Code::NotFound => ("no output yet".to_owned(), SOON),
                    _ if is_broken(&status) => ("reconnecting".to_owned(), SOON),
                    _ => (status.message().replace(['\r', '\n'], " "), LATER),
                };
                Event::default().event("pause").data(said).retry(retry)
            }
        };
        // Who has left needs no reason.
        let _ = self.page.send(Ok(event)).await;
    }

    async fn read(&mut self, job: &str, wanted: &FileQuery) -> Result<(), Status> {
        let mut client = JobServiceClient::new(self.calls.clone());
        let request = wanted.request(job, self.offset, true);
        let mut pieces = client.stream_logs(request).await?.into_inner();
        let mut text = Utf8::default();
        while let Some(piece) = pieces.message().await? {
            let said = text.take(&piece.data);
            self.offset = piece.offset + piece.data.len() as u64 - text.rest.len() as u64;
            let event = Event::default().id(self.offset.to_string());
            // As JSON, since a progress bar is made of carriage returns, which end a line of an event.
            let event = event.data(serde_json::Value::from(said).to_string());
            if self.page.send(Ok(event)).await.is_err() {
                return Ok(());
            }
        }
        Ok(())
    }
}

/// Pieces of bytes as text: a character that is cut in two waits for its other half.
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

/// Whether these bytes may be the begin of a character.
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
    fn what_is_no_text_holds_nothing_up() {
        let mut text = Utf8::default();
        assert_eq!(text.take(b"a\xff\xfe"), "a\u{fffd}\u{fffd}");
        assert_eq!(text.take(b"\x80b\xe2"), "\u{fffd}b");
        assert_eq!(text.take(b"c"), "\u{fffd}c");
    }
}
