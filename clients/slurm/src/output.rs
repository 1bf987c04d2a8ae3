//! Writes to stdout and stderr. A closed pipe, as in `squeue | head`, is not an error.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{ErrorKind, Write};
use std::sync::{Mutex, OnceLock, PoisonError};

use trainyard_shared::text::escape;

use crate::error::Error;

static COMMAND: OnceLock<&str> = OnceLock::new();
static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Sets the name with which messages start.
pub(crate) fn set_command(name: &'static str) {
    let _ = COMMAND.set(name);
}

/// Writes text to stdout as it is.
pub(crate) fn print(text: &str) -> Result<(), Error> {
    let mut stdout = std::io::stdout().lock();
    match stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush())
    {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(Error::failure(format!("cannot write to stdout: {error}")))
        }
        _ => Ok(()),
    }
}

/// Writes `COMMAND: MESSAGE` to stderr.
pub(crate) fn note(message: impl Display) {
    let command = COMMAND.get().unwrap_or(&"trainyard-slurm");
    let line = format!("{command}: {}\n", escape::lines(&message.to_string()));
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Writes `COMMAND: warning: MESSAGE` to stderr, once for each message.
pub(crate) fn warn(message: impl Display) {
    let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    if warned.insert(message.to_string()) {
        note(format_args!("warning: {message}"));
    }
}

/// Writes `COMMAND: error: MESSAGE` to stderr.
pub(crate) fn error(message: impl Display) {
    note(format_args!("error: {message}"));
}
