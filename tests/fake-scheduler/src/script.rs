//! Prepared responses and faults of the fake scheduler, and the requests that it has received.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio_stream::Stream;
use tonic::{Response, Status};
use trainyard_proto::v1::{Job, StreamLogsRequest, WatchEvent, WatchRequest};

pub(crate) type Messages<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
type SharedList<T> = Arc<Mutex<Vec<T>>>;

/// Each request uses up one prepared response. When none is left, the scheduler responds from its
/// state. Clones share their lists and counters.
#[derive(Clone, Default)]
pub struct Script {
    /// Errors for `ListMembers`, `DeleteJob`, `TerminateJobs` and `ChangeJobs`.
    pub refusals: SharedList<Status>,
    /// Whether those methods hang after the refusals.
    pub silent: bool,
    /// How often those methods were called.
    pub calls: Arc<AtomicUsize>,
    /// The addresses that `ListMembers` announces in its metadata.
    pub schedulers: Arc<Mutex<String>>,
    /// The content of `stdout.txt` of attempt 3.
    pub log: Arc<Vec<u8>>,
    /// Bytes by which each log stream starts too early.
    pub overlap: u64,
    /// Bytes by which each log stream starts too late.
    pub gap: u64,
    /// The `StreamLogs` requests so far.
    pub log_requests: SharedList<StreamLogsRequest>,
    /// Whole streams for `WatchJob`.
    pub watches: SharedList<Vec<Job>>,
    /// Whole streams or errors for `Watch`.
    pub changes: SharedList<Result<Vec<WatchEvent>, Status>>,
    /// The `Watch` requests so far.
    pub change_requests: SharedList<WatchRequest>,
}

impl Script {
    /// Counts a call, and refuses it or hangs if the script says so.
    pub(crate) async fn admit(&self) -> Result<(), Status> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        match take_first(&self.refusals) {
            Some(status) => Err(status),
            None if self.silent => std::future::pending().await,
            None => Ok(()),
        }
    }
}

pub(crate) fn take_first<T>(list: &Mutex<Vec<T>>) -> Option<T> {
    let mut list = list.lock().unwrap();
    (!list.is_empty()).then(|| list.remove(0))
}

pub(crate) fn stream_of<T: Send + 'static>(messages: Vec<T>) -> Response<Messages<T>> {
    Response::new(Box::pin(tokio_stream::iter(messages.into_iter().map(Ok))))
}
