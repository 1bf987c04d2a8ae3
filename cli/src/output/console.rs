//! Progress messages on stderr, with a spinner below them on a terminal, and confirmation prompts.
//! Log output also goes through this module, so that the spinner never appears in the middle of a
//! line. It must never panic on a closed pipe, and only a job's own output may send control
//! sequences to the terminal.

use std::io::{self, BufRead, IsTerminal, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::error::Error;
use crate::output::merged::{Merged, Stream};
use crate::output::text::terminal_safe;

/// The spinner's frame interval.
const TICK_EVERY: Duration = Duration::from_millis(120);

pub(crate) struct Console {
    stdout: Box<dyn Write + Send>,
    stderr: Box<dyn Write + Send>,
    is_terminal: bool,
    /// Exists if stdout and stderr lead to the same place.
    merged: Option<Merged>,
    /// Exists only during a wait, because it is redrawn after each line.
    spinner: Option<ProgressBar>,
    /// The last thing waited for, so that a pipe gets a line only when it changes.
    waiting: String,
}

impl Console {
    pub(crate) fn standard() -> Self {
        Self {
            stdout: Box::new(Stream::Out),
            stderr: Box::new(Stream::Err),
            is_terminal: io::stderr().is_terminal(),
            merged: is_merged().then(Merged::default),
            spinner: None,
            waiting: String::new(),
        }
    }

    /// On these writers, without a terminal.
    #[cfg(test)]
    pub(crate) fn plain(stdout: Box<dyn Write + Send>, stderr: Box<dyn Write + Send>) -> Self {
        Self {
            stdout,
            stderr,
            is_terminal: false,
            merged: None,
            spinner: None,
            waiting: String::new(),
        }
    }

    /// Whether a user can see and answer a prompt.
    pub(crate) fn is_terminal(&self) -> bool {
        self.is_terminal && io::stdin().is_terminal()
    }

    /// Prints a permanent line to stderr.
    pub(crate) fn line(&mut self, text: &str) {
        // A failure of stderr cannot be reported.
        let _ = self.write_merged(Merged::end_line);
        let _ = self.err(format!("{}\n", terminal_safe(text)).as_bytes());
    }

    /// Shows what the command is waiting for: in the spinner or, without a terminal, as a line
    /// whenever the text changes.
    pub(crate) fn waiting(&mut self, text: &str) {
        if self.waiting == text {
            return;
        }
        text.clone_into(&mut self.waiting);
        if self.is_terminal {
            let spinner = self.spinner.get_or_insert_with(new_spinner);
            spinner.set_message(terminal_safe(text).into_owned());
            spinner.enable_steady_tick(TICK_EVERY);
        } else {
            self.line(text);
        }
    }

    /// Like [`waiting`](Self::waiting), but prints nothing without a terminal.
    pub(crate) fn waiting_on_terminal(&mut self, text: &str) {
        if self.is_terminal {
            self.waiting(text);
        }
    }

    /// Removes the spinner.
    pub(crate) fn done_waiting(&mut self) {
        self.waiting.clear();
        if let Some(spinner) = self.spinner.take() {
            spinner.finish_and_clear();
        }
    }

    /// Bytes of a job's log. They may wait for the end of a line of the other stream.
    pub(crate) fn log(&mut self, stream: Stream, data: &[u8]) -> Result<(), Error> {
        match stream {
            _ if self.merged.is_some() => self.write_merged(|merged| merged.push(stream, data)),
            Stream::Out => self.out(data),
            Stream::Err => self.err(data),
        }
    }

    /// Prints the bytes of a log that have waited since the last call.
    pub(crate) fn tick(&mut self) -> Result<(), Error> {
        self.write_merged(Merged::tick)
    }

    fn write_merged(&mut self, ready: impl FnOnce(&mut Merged) -> Vec<u8>) -> Result<(), Error> {
        match self.merged.as_mut().map(ready) {
            Some(ready) if !ready.is_empty() => self.out(&ready),
            _ => Ok(()),
        }
    }

    /// Bytes for stdout. Fails when they cannot be written, as when the reader has gone.
    pub(crate) fn out(&mut self, data: &[u8]) -> Result<(), Error> {
        write_through(self.spinner.as_ref(), &mut self.stdout, data)
    }

    /// Bytes for stderr. Fails when they cannot be written.
    pub(crate) fn err(&mut self, data: &[u8]) -> Result<(), Error> {
        write_through(self.spinner.as_ref(), &mut self.stderr, data)
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.write_merged(Merged::release);
        self.done_waiting();
    }
}

fn is_merged() -> bool {
    let identity = |stream: &dyn AsFd| {
        let status = nix::sys::stat::fstat(stream.as_fd()).ok()?;
        Some((status.st_dev, status.st_ino))
    };
    identity(&io::stdout()).is_some_and(|out| Some(out) == identity(&io::stderr()))
}

fn new_spinner() -> ProgressBar {
    let spinner = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {wide_msg} {elapsed}") {
        spinner.set_style(style);
    }
    spinner
}

fn write_through(
    spinner: Option<&ProgressBar>,
    to: &mut dyn Write,
    data: &[u8],
) -> Result<(), Error> {
    let mut write = || Ok(to.write_all(data).and_then(|()| to.flush())?);
    match spinner {
        Some(spinner) => spinner.suspend(write),
        None => write(),
    }
}

/// Prints a line to stderr: a warning or a note.
pub(crate) fn note(text: &str) {
    let _ = Stream::Err.write_all(format!("{}\n", terminal_safe(text)).as_bytes());
}

/// Prints the warnings of a response on stderr.
pub(crate) fn warn(warnings: &[String]) {
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
}

/// Asks before something is deleted. True without asking when `yes` is given or there is no
/// terminal to ask on.
fn is_confirmed(yes: bool, question: &str) -> Result<bool, Error> {
    if yes || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(true);
    }
    let mut stderr = io::stderr().lock();
    write!(stderr, "{} [y/N] ", terminal_safe(question))?;
    stderr.flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    Ok(matches!(
        answer.trim().to_ascii_lowercase().as_str(),
        "y" | "yes"
    ))
}

/// Asks a question on a terminal, and fails with `refusal` if the user declines.
pub(crate) fn confirm(yes: bool, question: &str, refusal: &str) -> Result<(), Error> {
    if !is_confirmed(yes, question)? {
        return Err(Error::failure(refusal));
    }
    Ok(())
}

/// Asks for confirmation, and fails if the user declines.
pub(crate) fn confirm_delete(yes: bool, name: &str) -> Result<(), Error> {
    let refusal = format!("{name} was not deleted");
    confirm(yes, &format!("Delete {name}?"), &refusal)
}
