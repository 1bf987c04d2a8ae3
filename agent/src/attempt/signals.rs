//! Forwards a rescheduled time-limit warning, and signals sent by users, to the shims of an attempt.

use std::path::PathBuf;
use std::sync::Arc;

use trainyard_proto::v1::{Assignment, RetryCause};
use trainyard_shared::text::signals;

use super::problem::Problem;
use super::runner::Runner;
use super::timing::limit_s;
use crate::process::shim::{SignalFile, Warning};

impl Runner {
    /// Adds to the status that the tasks exited after the warning signal, if the job is to be retried after a timeout.
    pub(super) fn report_warned_exit(&mut self) {
        let spec = self.assignment.spec.as_ref();
        let constraints = spec.and_then(|spec| spec.constraints.as_ref());
        let is_retried =
            constraints.is_some_and(|it| it.retry_on().any(|on| on == RetryCause::Wallclock));
        if std::mem::take(&mut self.warned) && is_retried {
            let problem = Problem::exited_after_warning(&self.assignment);
            self.log.line(&problem.error.message);
            self.progress.status.errors.push((&problem.error).into());
        }
    }

    pub(super) fn signal_path(&self) -> PathBuf {
        let dir = self.host.dirs.state_dir(&self.key.uid, self.key.attempt);
        dir.join("signals.json")
    }

    /// Updates the signal file from the newest assignment. Most attempts have neither a warning nor signals, and never get the file.
    pub(super) fn forward_signals(&mut self) {
        let assignment = Arc::clone(&self.goal.borrow().assignment);
        let sent = assignment.signals.iter();
        let wanted = SignalFile {
            warning: warning(&assignment, self.progress.begun_ns),
            sent: sent
                .filter_map(|it| Some((it.number, signals::number(&it.signal)?)))
                .collect(),
        };
        if wanted == self.signals {
            return;
        }
        if let Err(error) = wanted.write(&self.signal_path()) {
            self.log
                .line(&format!("cannot forward signals to the tasks: {error}"));
            return;
        }
        self.signals = wanted;
        self.tasks.reload_signals();
    }
}

/// The warning before the time limit, which counts from the start of the attempt.
pub(super) fn warning(assignment: &Assignment, begun_ns: Option<u64>) -> Option<Warning> {
    let constraints = assignment.spec.as_ref()?.constraints.as_deref()?;
    let before = constraints.warning_time.as_ref()?.seconds;
    let after = u64::try_from(limit_s(Some(constraints)).saturating_sub(before)).ok()?;
    let signal = match constraints.warning_signal.as_str() {
        "" => "SIGUSR1",
        named => named,
    };
    Some(Warning {
        signal: signals::number(signal)?,
        at_ns: begun_ns?.saturating_add(after.saturating_mul(1_000_000_000)),
    })
}
