//! A helper's connection to the agent over stdin and stdout, and the errors that end an
//! operation.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use prost::bytes::Bytes;
use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{
    FileFailure, StorageEnd, StorageFailure, StorageRequest, StorageResponse, StorageStart,
    StorageWork, storage_request,
};

use crate::os::user::Credentials;
use trainyard_runtime::rpc::frame;

/// Maximum size of a message.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;

/// Interval between two progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Why something cannot be done.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// Whether the storage is full, so that further writes would fail too.
    pub(crate) is_full: bool,
    /// The files and bytes that a failed removal has removed.
    pub(crate) removed: Option<(u64, u64)>,
}

impl Failure {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Failure {
        Failure {
            code,
            message: message.into(),
            is_full: false,
            removed: None,
        }
    }

    /// The failure of one entry of a copy.
    pub(crate) fn of_entry(self, name: String) -> FileFailure {
        FileFailure {
            name,
            code: self.code.into(),
            message: self.message,
        }
    }

    /// Describes the error of a path, with the remedy if there is one.
    pub(crate) fn at(path: &Path, error: &io::Error) -> Failure {
        Failure::of_user(Credentials::own().uid, path, error)
    }

    /// As [`Self::at`], for the uid `own`.
    pub(crate) fn of_user(own: u32, path: &Path, error: &io::Error) -> Failure {
        let path = if path.as_os_str().is_empty() {
            "the storage root".to_owned()
        } else {
            path.display().to_string()
        };
        let is_full = matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        );
        let (code, message) = match error.kind() {
            io::ErrorKind::NotFound => (Code::NotFound, format!("{path} does not exist")),
            io::ErrorKind::PermissionDenied if error.raw_os_error().is_none() => {
                (Code::PermissionDenied, format!("{path}: {error}"))
            }
            io::ErrorKind::PermissionDenied => (
                Code::PermissionDenied,
                format!(
                    "{path}: permission denied for user {own}, which acts for your credential on that node"
                ),
            ),
            _ if is_full => (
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
        Failure {
            code,
            message,
            is_full,
            removed: None,
        }
    }
}

/// Why this process ends early.
#[derive(Debug)]
pub(crate) enum Abort {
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
pub(crate) struct AgentChannel {
    reported: Option<Instant>,
}

impl AgentChannel {
    pub(crate) fn start(&mut self) -> Result<StorageStart, Abort> {
        match self.next()? {
            storage_request::Kind::Start(start) => Ok(start),
            _ => Err(Abort::Disconnected),
        }
    }

    pub(crate) fn next(&mut self) -> Result<storage_request::Kind, Abort> {
        let request: io::Result<StorageRequest> = frame::receive_blocking(&mut io::stdin().lock());
        request
            .ok()
            .and_then(|request| request.kind)
            .ok_or(Abort::Disconnected)
    }

    /// The next bytes of a file that is written.
    pub(crate) fn data(&mut self) -> Result<Bytes, Abort> {
        match self.next()? {
            storage_request::Kind::Data(data) => Ok(data),
            _ => Err(Abort::Disconnected),
        }
    }

    pub(crate) fn send(&mut self, kind: Kind) -> Result<(), Abort> {
        let response = StorageResponse { kind: Some(kind) };
        let mut stdout = io::stdout().lock();
        let said = stdout.write_all(&frame::encode(&response));
        said.and_then(|()| stdout.flush())
            .map_err(|_| Abort::Disconnected)
    }

    /// Tells the agent why the operation failed, if it did.
    pub(crate) fn conclude(&mut self, result: Result<(), Abort>) -> Result<(), Abort> {
        match result {
            Err(Abort::Failed(failure)) => self.send(Kind::Failure(StorageFailure {
                code: failure.code.into(),
                message: failure.message,
                removed: failure
                    .removed
                    .map(|(removed_files, removed_bytes)| StorageEnd {
                        removed_files,
                        removed_bytes,
                        ..StorageEnd::default()
                    }),
            })),
            result => result,
        }
    }

    /// True periodically. The caller must then send a message, or the agent takes it for hung.
    pub(crate) fn is_report_due(&mut self) -> bool {
        let since = self.reported.get_or_insert_with(Instant::now);
        let is_due = since.elapsed() >= PROGRESS_INTERVAL;
        self.reported.take_if(|_| is_due).is_some()
    }

    /// Reports progress periodically.
    pub(crate) fn report_progress(&mut self, done: u64) -> Result<(), Abort> {
        if self.is_report_due() {
            self.send(Kind::Work(StorageWork { done }))?;
        }
        Ok(())
    }
}
