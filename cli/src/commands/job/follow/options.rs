//! What a command wants from following a job.

use crate::commands::job::logs::start::Start;

/// Which runs of the job are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attempts {
    All,
    /// The attempt that is current at the start, and all later ones.
    Latest,
    /// The attempt with this number.
    Only(u32),
}

/// What to follow and what to return.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Options {
    /// `None`: no files at all.
    pub(super) logs: Option<Attempts>,
    /// Whether the exit status is the job's own.
    pub(super) own_exit_status: bool,
    /// Where to start reading files that already exist.
    pub(super) start: Start,
    /// Whether each line starts with its time.
    pub(super) has_times: bool,
    /// Whether Ctrl-C prompts the user, on a terminal.
    pub(super) asks: bool,
    /// Whether the steps that every job has leave no line.
    pub(super) is_quiet: bool,
    /// Whether the job's result is printed at the end.
    pub(super) has_result: bool,
}

impl Options {
    /// Prints all attempts' output, and exits with the job's status.
    pub(crate) fn whole_job() -> Self {
        Self {
            logs: Some(Attempts::All),
            own_exit_status: true,
            start: Start::Whole,
            has_times: false,
            asks: false,
            is_quiet: false,
            has_result: true,
        }
    }

    /// Prints only state changes, and exits with the job's status.
    pub(crate) fn states_only() -> Self {
        Self {
            logs: None,
            ..Self::whole_job()
        }
    }

    /// Prints the output of `attempts` from `start`. Exits with 0 unless the end of the last
    /// attempt's output cannot be read.
    pub(crate) fn of_logs(attempts: Attempts, start: Start, has_times: bool) -> Self {
        Self {
            logs: Some(attempts),
            own_exit_status: false,
            start,
            has_times,
            ..Self::whole_job()
        }
    }

    /// For the command that has submitted the job.
    pub(crate) fn quiet(self) -> Self {
        Self {
            is_quiet: true,
            ..self
        }
    }

    /// For a command that reports the results itself.
    pub(crate) fn without_result(self) -> Self {
        Self {
            has_result: false,
            ..self
        }
    }

    /// Makes Ctrl-C ask whether to detach, cancel the job, or continue.
    pub(crate) fn asking(self) -> Self {
        Self { asks: true, ..self }
    }
}
