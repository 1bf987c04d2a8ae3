//! Lets filters such as `tee` write their last lines after the task's first process has exited.
//!
//! A filter is a process that reads its stdin from a pipe. It exits when that pipe's writers have,
//! so the other processes are killed first.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::protocol::TaskSpec;
use crate::os::processes::{Name, Process, descendants, signal_all};

/// How long all processes continue, because a new filter may not have its stdin yet.
const START: Duration = Duration::from_millis(200);
/// How long filters continue at most.
const LONGEST: Duration = Duration::from_secs(5);

/// The wait for the filters of one task.
pub(super) struct Filters {
    is_wanted: bool,
    /// The inode of the task's own stdin, which all of its processes inherit.
    input: Option<u64>,
    since: Option<Instant>,
    /// A filter that was still running when the time was up.
    overdue: Option<Name>,
}

impl Filters {
    pub(super) fn new(spec: &TaskSpec, input: Option<&File>) -> Self {
        Self {
            is_wanted: spec.has_logs || spec.slurm.is_some(),
            input: input.and_then(|pipe| Some(pipe.metadata().ok()?.ino())),
            since: None,
            overdue: None,
        }
    }

    /// Kills the processes that are no filters once that is due, and returns when to call this
    /// again. `None`: the wait is over.
    pub(super) fn wait(
        &mut self,
        now: Instant,
        living: impl FnOnce() -> Vec<Process>,
    ) -> Option<Instant> {
        let since = *self.since.get_or_insert(now);
        if !self.is_wanted {
            return None;
        }
        if since + LONGEST <= now {
            let filter = living().into_iter().find(|it| self.is_filter(it));
            (self.is_wanted, self.overdue) = (false, filter.map(|it| it.name));
            return None;
        }
        if now < since + START {
            return Some(since + START);
        }
        let living = living();
        let mut others = living.clone();
        for filter in living.iter().filter(|process| self.is_filter(process)) {
            let children = descendants(&living, filter.pid, None);
            others.retain(|it| {
                it.pid != filter.pid && children.iter().all(|child| child.pid != it.pid)
            });
        }
        self.is_wanted = others.len() < living.len();
        signal_all(&others, Signal::SIGKILL);
        self.is_wanted.then(|| now + START)
    }

    /// As [`Self::wait`], for a task whose other processes keep running.
    pub(super) fn wait_without_killing(
        &mut self,
        now: Instant,
        living: impl FnOnce() -> Vec<Process>,
    ) -> Option<Instant> {
        let since = *self.since.get_or_insert(now);
        let has_filter = || living().iter().any(|process| self.is_filter(process));
        let waits =
            self.is_wanted && (now < since + START || now < since + LONGEST && has_filter());
        waits.then(|| now + START)
    }

    /// The line for the task's stderr if a filter was killed.
    pub(super) fn notice(&self) -> Option<String> {
        Some(format!(
            "trainyard: output may be missing, because an output filter (process {:?}) was killed {} s after the command exited; make the script wait for it\n",
            self.overdue?,
            LONGEST.as_secs()
        ))
    }

    /// Whether the process's stdin is a pipe other than the task's own stdin.
    pub(super) fn is_filter(&self, process: &Process) -> bool {
        // Following the link could wait for a file system that hangs.
        let stdin = std::fs::read_link(format!("/proc/{}/fd/0", process.pid)).unwrap_or_default();
        let pipe = stdin
            .to_str()
            .and_then(|it| it.strip_prefix("pipe:[")?.strip_suffix(']'));
        pipe.is_some_and(|inode| inode.parse().ok() != self.input)
    }
}
