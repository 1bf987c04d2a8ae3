//! Streams one log file to the printer, with back-pressure: a slow printer slows the stream down.

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tonic::Status;
use trainyard_proto::v1::{StreamLogsRequest, StreamLogsResponse};
use trainyard_runtime::rpc::overload::is_refused_for;
use trainyard_shared::rpc::reason::NODE_UNREACHABLE;

use crate::api::Api;
use crate::api::errors::is_no_file;
use crate::commands::job::logs::since;
use crate::commands::job::logs::stamps::Stamps;
use crate::commands::job::logs::start::Start;

/// How often to check for an announced file that does not exist yet. Its creation causes no event.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A file of an attempt.
pub(super) type Key = (u32, String);

/// What happens to a file.
#[derive(Debug)]
pub(super) enum Event {
    /// Its next bytes. The first event has only their offset.
    Data(StreamLogsResponse),
    /// The times of the lines that it had when it was opened.
    Times(Option<Stamps>),
    /// All of it has been sent.
    End,
    /// All that reached the share has been sent. Its node may have had more.
    EndOfCopy,
    /// Its node does not respond. The pump keeps trying.
    Delayed(Status),
    /// The rest of the file cannot be read.
    Broken(Status),
}

/// An event with its file, and the epoch of the file's writer.
pub(super) type Message = (Key, u64, Event);

/// Sends a file from `start` to its end. `search` has the job and any text to find. Once `ended` is
/// true, a missing file is no longer waited for.
pub(super) async fn pump(
    api: Api,
    search: StreamLogsRequest,
    key: Key,
    epoch: u64,
    (start, has_times): (Start, bool),
    events: mpsc::Sender<Message>,
    mut ended: watch::Receiver<bool>,
) {
    let mut request = StreamLogsRequest {
        file: key.1.clone(),
        attempt: key.0,
        follow: true,
        ..search
    };
    // If the offset is unknown, read the whole file rather than skip a part.
    request.offset = start.offset(&api, &request).await.unwrap_or(0);
    // Fails only if the printer has stopped, which aborts this task.
    let send = async |event| drop(events.send((key.clone(), epoch, event)).await);
    if has_times {
        let stamps = since::stamps(&api, &request).await;
        send(Event::Times(stamps.ok().flatten())).await;
    }
    let first = StreamLogsResponse {
        offset: request.offset,
        ..StreamLogsResponse::default()
    };
    send(Event::Data(first)).await;
    let (mut any, mut is_delayed, mut is_copy) = (false, false, false);
    loop {
        let was_ended = *ended.borrow();
        let mut chunks = api.client().stream_logs(request.clone());
        loop {
            match chunks.message().await {
                Ok(Some(chunk)) => {
                    (any, is_delayed, is_copy) = (true, false, chunk.may_be_incomplete);
                    request.offset = chunk.offset.saturating_add(chunk.data.len() as u64);
                    send(Event::Data(chunk)).await;
                }
                Ok(None) if is_copy => return send(Event::EndOfCopy).await,
                Ok(None) => return send(Event::End).await,
                Err(status) if is_no_file(&status) && !any => break,
                // The job continues while an agent is down for minutes.
                Err(status) if is_refused_for(&status, NODE_UNREACHABLE) && !was_ended => {
                    if !std::mem::replace(&mut is_delayed, true) {
                        send(Event::Delayed(status)).await;
                    }
                    break;
                }
                Err(status) => return send(Event::Broken(status)).await,
            }
        }
        if was_ended {
            return send(Event::End).await;
        }
        let _ = tokio::time::timeout(POLL_INTERVAL, ended.changed()).await;
    }
}
