//! How a command fails: one clear sentence on stderr that includes the remedy, and an exit status.
//! It must never print to stdout, or panic when stderr is closed.

use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use tonic::Status;
use tonic_types::StatusExt as _;
use trainyard_shared::names::NameError;
use trainyard_shared::validate::FieldViolation;

use crate::api::errors;
use crate::output::json_line;
use crate::output::text::terminal_safe;

/// Exit status of a failure.
pub(crate) const FAILURE: u8 = 1;
/// Exit status of wrong usage.
pub(crate) const USAGE: u8 = 2;
/// Exit status after Ctrl-C, as shells have it (128 + SIGINT).
pub(crate) const INTERRUPTED: u8 = 130;
/// Exit status when a wait has timed out, as `timeout` has it.
const TIMED_OUT: u8 = 124;
/// Exit status after SIGTERM (128 + SIGTERM).
const TERMINATED: u8 = 143;
/// Exit status when the reader of stdout has gone (128 + SIGPIPE).
const CLOSED_PIPE: u8 = 141;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The command line is invalid.
    #[error("{0}")]
    Usage(String),
    /// Any other failure, with its message, which may have several lines.
    #[error("{0}")]
    Failure(String),
    /// A file is refused: lines `FILE:LINE:COL: field: message`, as editors find them.
    #[error("{0}")]
    File(String),
    /// A scheduler refused, or none answered.
    #[error("{}", errors::describe(.0))]
    Remote(Box<Status>),
    /// The output could not be written.
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
    /// Ctrl-C. No further message is printed.
    #[error("interrupted")]
    Interrupted,
    /// A search by name found no job.
    #[error("{0}")]
    NotFound(String),
    /// SIGTERM. No further message is printed.
    #[error("terminated")]
    Terminated,
    /// The time that the user gave for a wait is over.
    #[error("{0}")]
    TimedOut(String),
}

/// Whether errors are printed as JSON.
static ARE_JSON: AtomicBool = AtomicBool::new(false);

/// Prints all further errors as JSON.
pub(crate) fn use_json() {
    ARE_JSON.store(true, Ordering::Relaxed);
}

impl Error {
    pub(crate) fn failure(message: impl Display) -> Self {
        Self::Failure(message.to_string())
    }

    pub(crate) fn usage(message: impl Display) -> Self {
        Self::Usage(message.to_string())
    }

    /// Whether the reader of stdout has gone, as after `| head`.
    fn is_closed_pipe(&self) -> bool {
        matches!(self, Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }

    /// Prints the error to stderr, except after Ctrl-C or a closed pipe.
    pub(crate) fn print(&self) {
        if self.is_closed_pipe() || matches!(self, Self::Interrupted | Self::Terminated) {
            return;
        }
        let text = if ARE_JSON.load(Ordering::Relaxed) {
            json_line(&json!({"error": self.to_json()}))
        } else {
            format!("{}\n", terminal_safe(&self.rendered()))
        };
        // A failure of stderr cannot be reported.
        let _ = io::stderr().lock().write_all(text.as_bytes());
    }

    /// The codes and keys are documented, and must not change.
    fn to_json(&self) -> Value {
        let code = match self {
            Self::Usage(_) => "USAGE",
            Self::File(_) => "INVALID_FILE",
            Self::NotFound(_) => "NOT_FOUND",
            Self::TimedOut(_) => "DEADLINE_EXCEEDED",
            Self::Remote(status) => errors::code_name(status.code()),
            Self::Failure(_) | Self::Output(_) | Self::Interrupted | Self::Terminated => "FAILED",
        };
        let mut value = json!({"code": code, "message": self.to_string()});
        if let Self::Remote(status) = self {
            if let Some(info) = status.get_details_error_info() {
                value["reason"] = info.reason.into();
            }
            let fields = errors::violations(status);
            if !fields.is_empty() {
                let fields = fields.into_iter();
                value["fields"] = fields
                    .map(|(field, message)| json!({"field": field, "message": message}))
                    .collect();
            }
        }
        value
    }

    /// Prefixes each line with `error: `, except for errors that start with a file position.
    fn rendered(&self) -> String {
        let text = self.to_string();
        if matches!(self, Self::File(_)) {
            return text;
        }
        text.lines()
            .map(|line| format!("error: {line}"))
            .collect::<Vec<_>>()
            .join("\n")
    }

    pub(crate) fn exit_status(&self) -> u8 {
        match self {
            Self::Usage(_) => USAGE,
            Self::Interrupted => INTERRUPTED,
            Self::Terminated => TERMINATED,
            Self::TimedOut(_) => TIMED_OUT,
            Self::Output(_) if self.is_closed_pipe() => CLOSED_PIPE,
            Self::Failure(_)
            | Self::NotFound(_)
            | Self::File(_)
            | Self::Remote(_)
            | Self::Output(_) => FAILURE,
        }
    }
}

/// Turns the error of an operation on a file into a sentence.
pub(crate) fn cannot<E: Display>(verb: &str, path: &Path) -> impl FnOnce(E) -> Error {
    move |error| Error::failure(format!("cannot {verb} {}: {error}", path.display()))
}

/// Fails with a usage error that has a line for each violation, if there is any.
pub(crate) fn refuse(violations: &[FieldViolation]) -> Result<(), Error> {
    if violations.is_empty() {
        return Ok(());
    }
    let lines = violations
        .iter()
        .map(|violation| format!("{}: {}", violation.field, violation.message));
    Err(Error::Usage(lines.collect::<Vec<_>>().join("\n")))
}

impl From<NameError> for Error {
    fn from(error: NameError) -> Self {
        Self::usage(error)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Remote(Box::new(status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_statuses() {
        assert_eq!(Error::usage("x").exit_status(), 2);
        assert_eq!(Error::failure("x").exit_status(), 1);
        assert_eq!(Error::from(Status::not_found("x")).exit_status(), 1);
        let closed = Error::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(closed.exit_status(), 141);
    }

    #[test]
    fn file_positions_start_their_lines() {
        let in_file = Error::File("job.json:3:7: nodeCount: must be at least 1".into());
        assert!(in_file.rendered().starts_with("job.json:3:7: "));
        assert_eq!(
            Error::failure("a: x\nb: y").rendered(),
            "error: a: x\nerror: b: y"
        );
    }
}
