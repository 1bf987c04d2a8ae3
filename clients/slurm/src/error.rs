//! Errors of the commands, and their exit statuses.

use tonic::{Code, Status};
use trainyard_runtime::client::is_outage;

/// Printed to stderr as `COMMAND: error: MESSAGE`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Error {
    pub(crate) message: String,
    pub(crate) exit_status: u8,
    /// No scheduler responded.
    pub(crate) is_outage: bool,
}

impl Error {
    pub(crate) fn new(message: impl Into<String>, exit_status: u8) -> Error {
        Error {
            message: message.into(),
            exit_status,
            is_outage: false,
        }
    }

    /// A request that was understood and failed.
    pub(crate) fn failure(message: impl Into<String>) -> Error {
        Error::new(message, 1)
    }

    /// An unknown option, or a value that cannot be read.
    pub(crate) fn usage(message: impl Into<String>) -> Error {
        Error::new(message, 255)
    }

    /// Not a failure: the command prints this text to stdout and exits with status 0, as for
    /// `--help`.
    pub(crate) fn finished(text: impl Into<String>) -> Error {
        Error::new(text, 0)
    }

    /// Puts a place, such as `job.sh, line 3`, in front of the message, unless the place is empty.
    pub(crate) fn at(mut self, place: &str) -> Error {
        if !place.is_empty() {
            self.message = format!("{place}: {}", self.message);
        }
        self
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        if status.code() == Code::Unimplemented {
            return Error::failure(
                "the site is older than this command; ask an administrator to upgrade it",
            );
        }
        Error {
            is_outage: is_outage(&status),
            ..Error::failure(status.message())
        }
    }
}
