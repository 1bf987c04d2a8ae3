//! The helper's connection to the agent over stdin and stdout, and the errors that end an
//! operation.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{
    StorageRequest, StorageResponse, StorageStart, StorageWork, storage_request,
};

use crate::os::user::Credentials;
use trainyard_runtime::rpc::frame;

/// Maximum size of a message.
pub(super) const CHUNK_BYTES: usize = 64 * 1024;

/// Interval between two progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Why something cannot be done.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) code: Code,
    pub(super) message: String,
}

impl Failure {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Failure {
        let message = message.into();
        Failure { code, message }
    }

    /// Describes the error of a path, with the remedy if there is one.
    pub(super) fn at(path: &Path, error: &io::Error) -> Failure {
        Failure::of_user(Credentials::own().uid, path, error)
    }

    /// As [`Self::at`], for the uid `own`.
    pub(super) fn of_user(own: u32, path: &Path, error: &io::Error) -> Failure {
        let path = match path.as_os_str().is_empty() {
            true => "the storage root".to_owned(),
            false => path.display().to_string(),
        };
        let (code, message) = match error.kind() {
            io::ErrorKind::NotFound => (Code::NotFound, format!("{path} does not exist")),
            io::ErrorKind::PermissionDenied => (
                Code::PermissionDenied,
                format!(
                    "{path}: permission denied for user {own}, which acts for your credential on that node"
                ),
            ),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => (
                Code::FailedPrecondition,
                format!(
                    "{path}: the storage is full; free some space and send the file again to resume the upload"
                ),
            ),
            _ if error.raw_os_error() == Some(libc::EXDEV) => (
                Code::PermissionDenied,
                format!("{path} leads out of the storage"),
            ),
            _ => (Code::FailedPrecondition, format!("{path}: {error}")),
        };
        Failure::new(code, message)
    }
}

/// Why this process ends early.
#[derive(Debug)]
pub(super) enum Abort {
    /// Reported to the agent.
    Failed(Failure),
    /// The agent has disconnected.
    Disconnected,
}

impl From<Failure> for Abort {
    fn from(failure: Failure) -> Abort {
        Abort::Failed(failure)
    }
}

/// The conversation with the agent.
#[derive(Debug, Default)]
pub(super) struct AgentChannel {
    reported: Option<Instant>,
}

impl AgentChannel {
    pub(super) fn start(&mut self) -> Result<StorageStart, Abort> {
        match self.next()? {
            storage_request::Kind::Start(start) => Ok(start),
            storage_request::Kind::Data(_) => Err(Abort::Disconnected),
        }
    }

    pub(super) fn next(&mut self) -> Result<storage_request::Kind, Abort> {
        let request: io::Result<StorageRequest> = frame::receive_blocking(&mut io::stdin().lock());
        request
            .ok()
            .and_then(|request| request.kind)
            .ok_or(Abort::Disconnected)
    }

    /// The next bytes of a file that is written.
    pub(super) fn data(&mut self) -> Result<Vec<u8>, Abort> {
        match self.next()? {
            storage_request::Kind::Data(data) => Ok(data),
            storage_request::Kind::Start(_) => Err(Abort::Disconnected),
        }
    }

    pub(super) fn send(&mut self, kind: Kind) -> Result<(), Abort> {
        let response = StorageResponse { kind: Some(kind) };
        let mut stdout = io::stdout().lock();
        let said = stdout.write_all(&frame::encode(&response));
        said.and_then(|()| stdout.flush())
            .map_err(|_| Abort::Disconnected)
    }

    /// Reports progress periodically.
    pub(super) fn report_progress(&mut self, done: u64) -> Result<(), Abort> {
        let since = self.reported.get_or_insert_with(Instant::now);
        if since.elapsed() < PROGRESS_INTERVAL {
            return Ok(());
        }
        self.reported = None;
        self.send(Kind::Work(StorageWork { done }))
    }
}
