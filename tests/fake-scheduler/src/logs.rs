//! Serves the growing log files of the fake scheduler's jobs.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};
use trainyard_proto::v1::{FileInfo, StreamLogsRequest, StreamLogsResponse};
use trainyard_shared::rpc::reason::{DOMAIN, NODE_UNREACHABLE};

use crate::script::Messages;

const CHUNK: usize = 10_000;

#[derive(Debug, Clone, Default)]
struct LogFile {
    data: Vec<u8>,
    is_complete: bool,
}

/// Log files that a test writes while clients read them.
#[derive(Clone, Default)]
pub struct Logs {
    /// By attempt and name.
    files: watch::Sender<BTreeMap<(u32, String), LogFile>>,
    /// The offset at which the next stream breaks.
    break_at: Arc<Mutex<Option<u64>>>,
    is_unreachable: Arc<AtomicBool>,
}

impl Logs {
    /// Appends to a file, and creates it if necessary.
    pub fn write(&self, attempt: u32, file: &str, data: &str) {
        self.append(attempt, file, data.as_bytes());
    }

    pub(crate) fn append(&self, attempt: u32, file: &str, data: &[u8]) {
        self.files.send_modify(|files| {
            files
                .entry((attempt, file.into()))
                .or_default()
                .data
                .extend_from_slice(data);
        });
    }

    /// Ends the streams that follow the attempt's files.
    pub fn complete(&self, attempt: u32) {
        self.files.send_modify(|files| {
            for ((number, _), file) in files.iter_mut() {
                file.is_complete |= *number == attempt;
            }
        });
    }

    /// The next stream breaks after that byte.
    pub fn break_once_at(&self, offset: u64) {
        *self.break_at.lock().unwrap() = Some(offset);
    }

    /// Whether new streams fail because the node does not respond.
    pub fn set_unreachable(&self, is_unreachable: bool) {
        self.is_unreachable.store(is_unreachable, Ordering::Relaxed);
    }

    pub(crate) fn list(&self, attempt: u32) -> Vec<FileInfo> {
        let files = self.files.borrow();
        let of_attempt = files.iter().filter(|((number, _), _)| *number == attempt);
        of_attempt
            .map(|((_, name), file)| FileInfo {
                name: name.clone(),
                size_bytes: file.data.len() as u64,
                ..FileInfo::default()
            })
            .collect()
    }

    pub(crate) fn stream(
        &self,
        request: StreamLogsRequest,
    ) -> Result<Messages<StreamLogsResponse>, Status> {
        if self.is_unreachable.load(Ordering::Relaxed) {
            return Err(Status::with_error_details(
                Code::Unavailable,
                "node-1 does not respond",
                ErrorDetails::with_error_info(NODE_UNREACHABLE, DOMAIN, HashMap::new()),
            ));
        }
        let mut files = self.files.subscribe();
        let key = match files.borrow().keys().next_back() {
            Some(newest) if request.attempt == 0 && request.file.is_empty() => newest.clone(),
            _ => (request.attempt, request.file.clone()),
        };
        if !files.borrow().contains_key(&key) {
            return Err(Status::with_error_details(
                Code::FailedPrecondition,
                "there is no such file yet",
                ErrorDetails::with_error_info("NO_FILE", "", HashMap::new()),
            ));
        }
        let break_at = self.break_at.lock().unwrap().take();
        let (sender, receiver) = mpsc::channel(4);
        tokio::spawn(async move {
            let mut offset = request.offset;
            if let Some(lines) = request.tail_lines {
                offset = start_of_tail(&files.borrow()[&key].data, lines);
                let first = StreamLogsResponse {
                    offset,
                    is_tail: true,
                    attempt: key.0,
                    file: key.1.clone(),
                    ..Default::default()
                };
                let _ = sender.send(Ok(first)).await;
            }
            loop {
                let file = files.borrow_and_update().get(&key).cloned().unwrap();
                let start = usize::try_from(offset).unwrap();
                let end = break_at.map_or(file.data.len(), |at| {
                    file.data.len().min(usize::try_from(at).unwrap())
                });
                for data in file.data.get(start..end).unwrap_or_default().chunks(CHUNK) {
                    let chunk = StreamLogsResponse {
                        offset,
                        data: data.to_vec().into(),
                        attempt: key.0,
                        file: key.1.clone(),
                        ..Default::default()
                    };
                    offset += data.len() as u64;
                    if sender.send(Ok(chunk)).await.is_err() {
                        return;
                    }
                }
                if break_at == Some(offset) {
                    let status = Status::unavailable("the leader has changed");
                    let _ = sender.send(Err(status)).await;
                    return;
                }
                if file.is_complete || !request.follow || files.changed().await.is_err() {
                    return;
                }
            }
        });
        Ok(Box::pin(ReceiverStream::new(receiver)))
    }
}

fn start_of_tail(data: &[u8], lines: u64) -> u64 {
    let last = data.split_inclusive(|byte| *byte == b'\n').rev();
    let last = last.take(usize::try_from(lines).unwrap());
    (data.len() - last.map(<[u8]>::len).sum::<usize>()) as u64
}
