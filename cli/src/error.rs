//! How a command fails: one clear sentence on stderr that includes the remedy, and an exit status.
//! It must never print to stdout, or panic when stderr is closed.

use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;

use tonic::Status;
use trainyard_shared::names::NameError;
use trainyard_shared::validate::FieldViolation;

use crate::api::errors;
use crate::output::text::terminal_safe;

/// Exit status of a failure.
pub(crate) const FAILURE: u8 = 1;
/// Exit status of wrong usage.
pub(crate) const USAGE: u8 = 2;
/// Exit status after Ctrl-C, as shells have it (128 + SIGINT).
pub(crate) const INTERRUPTED: u8 = 130;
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
        if self.is_closed_pipe() || matches!(self, Self::Interrupted) {
            return;
        }
        // A failure of stderr cannot be reported.
        let _ = writeln!(io::stderr().lock(), "{}", terminal_safe(&self.rendered()));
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
            Self::Output(_) if self.is_closed_pipe() => CLOSED_PIPE,
            Self::Failure(_) | Self::File(_) | Self::Remote(_) | Self::Output(_) => FAILURE,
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
