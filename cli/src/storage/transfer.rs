//! Runs the steps of a copy, a few at a time, and says at the end what is missing. A file that
//! cannot be copied does not stop the others; any other failure does.

use std::future::Future;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::task::JoinSet;
use tonic::Code;
use tonic_types::StatusExt;

use super::progress::Progress;
use super::spool::Spool;
use super::warnings::Warnings;
use crate::error::Error;
use crate::output::console::note;

/// Concurrent streams.
const AT_ONCE: usize = 4;

/// What has become of a copy's files so far.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// What the summary starts with.
    pub(super) label: String,
    /// Files and links that the destination has now.
    pub(super) copied: usize,
    /// Whether any of them was not there before.
    pub(super) has_transferred: bool,
    pub(super) warnings: Warnings,
    /// Entries that changed or were deleted during the copy.
    pub(super) flawed: Warnings,
    /// Files and directories that could not be read or written.
    pub(super) failed: Warnings,
    /// Files that need a request of their own.
    pub(super) singles: Spool,
}

/// What the steps of one copy share. Cheap to clone.
#[derive(Debug)]
pub(super) struct Transfer<T> {
    state: Arc<Mutex<(Tally, T)>>,
    pub(super) progress: Progress,
    /// The number of files and links.
    total: usize,
}

impl<T> Clone for Transfer<T> {
    fn clone(&self) -> Self {
        Self {
            state: Arc::clone(&self.state),
            progress: self.progress.clone(),
            total: self.total,
        }
    }
}

impl<T> Transfer<T> {
    /// `verb` describes the bytes in the summary, such as `sent`.
    pub(super) fn begin(verb: &'static str, files: &Spool, tally: Tally, own: T) -> Self {
        let progress = Progress::begin(verb);
        progress.expect(files.data_bytes);
        Self {
            state: Arc::new(Mutex::new((tally, own))),
            progress,
            total: files.count,
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, (Tally, T)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn take_singles(&self) -> Spool {
        std::mem::take(&mut self.lock().0.singles)
    }

    /// Runs a step for each input.
    pub(super) async fn each<I, F>(
        &self,
        mut inputs: impl Iterator<Item = Result<I, Error>>,
        step: impl Fn(I) -> F,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let mut running = JoinSet::new();
        let interrupted = tokio::signal::ctrl_c();
        tokio::pin!(interrupted);
        let error = loop {
            while running.len() < AT_ONCE
                && let Some(input) = inputs.next()
            {
                running.spawn(step(input?));
            }
            let ended = tokio::select! {
                ended = running.join_next() => ended,
                _ = &mut interrupted => break Error::Interrupted,
            };
            match ended {
                Some(Ok(Ok(()))) => {}
                Some(Ok(Err(error))) if self.total < 2 => break error,
                Some(Ok(Err(error))) => {
                    let count = self.count(&self.lock().0);
                    break Error::failure(format!(
                        "{error}\n{count}; run the same command again to copy the rest"
                    ));
                }
                Some(Err(error)) => break unexpected(error),
                None => return Ok(()),
            }
        };
        self.progress.stop();
        Err(error)
    }

    /// Records the error of one file's own request, unless it concerns the whole copy. A node's
    /// refusal has no details, unlike a scheduler's.
    pub(super) fn fail_one(&self, path: &Path, error: Error) -> Result<(), Error> {
        let is_of_file = matches!(&error, Error::Remote(status)
            if matches!(status.code(), Code::PermissionDenied | Code::FailedPrecondition)
                && status.get_details_error_info().is_none());
        if !is_of_file || self.total < 2 {
            return Err(error);
        }
        (self.lock().0.failed).add(path, &format!("was not copied: {error}"));
        Ok(())
    }

    fn count(&self, tally: &Tally) -> String {
        match self.total {
            // A directory is missing, whose files are not known.
            total if total == tally.copied => format!("{total} other files copied"),
            total => format!("{} of {total} files copied", tally.copied),
        }
    }

    /// Prints the warnings, and the summary or what is missing. Returns the number of files and
    /// links that the destination has now.
    pub(super) fn finish(&self) -> Result<usize, Error> {
        self.progress.stop();
        let mut tally = std::mem::take(&mut self.lock().0);
        let count = self.count(&tally);
        tally.warnings.print();
        let when = match (tally.failed.0.is_empty(), tally.flawed.0.is_empty()) {
            (true, true) => {
                note(&(tally.label + &self.progress.summary(tally.copied)));
                return Ok(tally.copied);
            }
            (true, false) => "the writing has finished",
            (false, _) => "that is fixed",
        };
        tally.failed.append(tally.flawed);
        Err(Error::failure(format!(
            "{}\n{count}; run the same command again when {when}",
            tally.failed.lines()
        )))
    }
}

/// The error for a task that panicked.
pub(super) fn unexpected(error: tokio::task::JoinError) -> Error {
    Error::failure(format!("a copy failed unexpectedly: {error}"))
}
