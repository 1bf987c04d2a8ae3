//! Prints a task's stdout and stderr in the order that its node has recorded.

use std::time::Duration;

use prost::bytes::Bytes;
use tokio::time::timeout;
use trainyard_proto::v1::StreamLogsRequest;
use trainyard_shared::job::files::ORDER_PREFIX;

use super::since;
use super::start::Start;
use crate::api::Api;
use crate::commands::job::follow::{Label, Lines};
use crate::error::Error;
use crate::output::console::Console;

/// Only the node has the record, and the logs may be readable without it.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);

/// One log, and how far it has been printed.
pub(super) struct Log {
    pub(super) label: Label,
    pub(super) lines: Lines,
    pub(super) request: StreamLogsRequest,
    pub(super) start: Start,
}

/// Prints the first two logs as far as their order is known, if they belong to one task. The
/// caller prints the rest, and meets any error again. Returns false if the node does not respond.
pub(super) async fn interleave(
    api: &Api,
    logs: &mut [Log],
    console: &mut Console,
) -> Result<bool, Error> {
    let logs = match logs {
        [out, err, ..] if out.request.file == err.request.file.replacen("stderr", "stdout", 1) => {
            [out, err]
        }
        _ => return Ok(true),
    };
    let mut request = logs[0].request.clone();
    request.file.insert_str(0, ORDER_PREFIX);
    request.containing.clear();
    let start = match logs[0].start {
        // The record has a line for each change between the logs, also in the middle of a line.
        Start::Lines(lines) => Start::Lines(lines.saturating_mul(8)),
        _ => Start::Whole,
    };
    let read = async {
        request.offset = start.offset(api, &request).await?;
        since::read(api, request).await
    };
    let record = match timeout(RECORD_TIMEOUT, read).await {
        Ok(Ok(record)) => record,
        failed => return Ok(failed.is_ok()),
    };
    let mut readers = Vec::new();
    for log in logs {
        let Ok(offset) = log.start.offset(api, &log.request).await else {
            return Ok(true);
        };
        let chunks = api.client().stream_logs(StreamLogsRequest {
            offset,
            ..log.request.clone()
        });
        readers.push((log, chunks, offset, Bytes::new()));
    }
    for line in record.lines() {
        let ends = line.split(' ').map_while(|end| end.parse::<u64>().ok());
        for ((log, chunks, offset, unread), end) in readers.iter_mut().zip(ends) {
            while *offset < end {
                if unread.is_empty() {
                    let Ok(Some(chunk)) = chunks.message().await else {
                        return Ok(true);
                    };
                    (*offset, *unread) = (chunk.offset, chunk.data);
                    if chunk.skipped_lines.is_some() {
                        log.start = Start::Offset(*offset);
                        log.label.write(console, &log.lines.finish())?;
                    }
                    continue;
                }
                let data = unread.split_to(unread.len().min((end - *offset) as usize));
                *offset += data.len() as u64;
                log.start = Start::Offset(*offset);
                log.label.write(
                    console,
                    &log.lines.at(*offset - data.len() as u64).push(&data),
                )?;
            }
        }
    }
    Ok(true)
}
