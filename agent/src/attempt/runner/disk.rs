//! Decides whether a full or failing disk of the node explains the end of an attempt, and whether
//! the job filled it.
//!
//! | the disk refuses writes, and | the attempt |
//! |---|---|
//! | the job filled it and failed | fails as it did; its error says so |
//! | the job did not fill it and failed | ends with `NodeError`, so the job is queued again |
//! | the job did not fail | keeps its result |
//!
//! In each case, it gets the warning `DiskFull`, because output may be missing. A job has not
//! filled a disk that has room again once the temporary files of earlier jobs are deleted.

use trainyard_proto::v1::{AttemptNodeStatus, BatchAiError};
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::error_code::ErrorCode;

use super::Runner;
use crate::attempt::problem::{Problem, node_name};
use crate::layout::AttemptKey;
use crate::node::disk::{self, Amount, Space};
use crate::os::clock;

/// Value of the detail `cause` when the disk was full.
const DISK_FULL: &str = ErrorCode::DiskFull.as_str();
/// Value of the detail `cause` where the job failed on a disk that it did not fill.
const NODE_DISK: &str = "NodeDisk";
/// How long a full disk still explains a failure: the job that filled it may be cleaned up before
/// its neighbours exit.
const RECENT_NS: u64 = 30_000_000_000;
/// A job that holds less than one part in so many of a disk has met a disk that was nearly full.
const LARGE_PART: u64 = 20;

/// What tells whether a job filled a disk, in the unit that has run out: bytes or inodes.
#[derive(Debug, Clone, Copy, Default)]
struct Evidence {
    total: u64,
    free_at_start: u64,
    /// Held by the job in the agent's directories.
    own: u64,
    /// Held there by the largest other job that is running.
    other: u64,
    /// Written by the job, anywhere.
    written: u64,
    is_first_attempt: bool,
}

impl Evidence {
    /// Weaker evidence counts from the second attempt on, or a job that fills `/tmp` would fill
    /// every node in turn.
    fn is_against_job(self) -> bool {
        let half = (self.free_at_start / 2).max(1);
        let holds_most = self.own >= half && self.own >= self.other;
        if self.is_first_attempt {
            holds_most && self.own >= self.total / LARGE_PART
        } else {
            holds_most || self.written >= half && self.other < half
        }
    }
}

/// Whether what an attempt left may be removed from a full disk: the job filled the disk, or was
/// queued again because of it.
pub(crate) fn is_expendable(status: &AttemptNodeStatus) -> bool {
    let mut details = status.errors.iter().flat_map(|error| &error.details);
    details.any(|it| it.name == "cause" && [DISK_FULL, NODE_DISK].contains(&it.value.as_str()))
}

impl Runner {
    /// Changes a failure if the disk or a lack of processes explains it, and returns whether it
    /// does. `written`: bytes that the task wrote.
    pub(super) async fn blame_disk(&self, problem: &mut Problem, written: u64) -> bool {
        // First of all: the node's condition reaches the schedulers no later than the failure.
        disk::probe(&self.host).await;
        let recently = clock::boottime_ns().saturating_sub(RECENT_NS);
        let refusing = self.refusing_disk(recently);
        let Some(space) = refusing.filter(|_| problem.error.code != ErrorCode::NodeLost) else {
            return self.blame_processes(problem);
        };
        let filled = self.filled(&space, written).await;
        let error = &mut problem.error;
        match filled {
            Some(sentence) => {
                error.message = format!("{} {sentence}", error.message);
                error.details.push(detail("cause", DISK_FULL));
            }
            None => {
                error.code = ErrorCode::NodeError.into();
                error.message = format!("{}. {}", self.disk_fault(&space), error.message);
                error.details.push(detail("cause", NODE_DISK));
            }
        }
        true
    }

    /// Warns a job that ran on a full disk. To be called before its directories are removed.
    pub(super) async fn say_disk_full(&mut self) {
        disk::check_space(&self.host);
        let Some(space) = self.refusing_disk(0).filter(|_| self.progress.launched) else {
            return;
        };
        let mut details = vec![detail("node", node_name(&self.assignment))];
        // Otherwise the attempt's error already says who filled the disk.
        let filled = if is_expendable(&self.progress.status.to_proto()) {
            None
        } else {
            self.filled(&space, 0).await
        };
        let cause = match filled {
            Some(sentence) => {
                details.push(detail("cause", DISK_FULL));
                sentence
            }
            None => format!("{} while the job was running.", self.disk_fault(&space)),
        };
        let warning = BatchAiError {
            code: ErrorCode::DiskFull.into(),
            message: format!("{cause} Its logs and files may be incomplete."),
            details,
        };
        self.log.line(&warning.message);
        self.progress.status.errors.push((&warning).into());
    }

    /// Waits for pending deletions if the disk has lost half of its free space during this attempt,
    /// because another job like it would not fit.
    pub(super) async fn wait_for_space(&mut self) {
        let free = Space::of(&self.host.dirs.jobs()).map(|space| space.free);
        let is_short = |(before, now): (Amount, Amount)| {
            now.bytes < before.bytes / 2 || now.files < before.files / 2
        };
        if self.host.trash.is_pending() && self.progress.free.zip(free).is_some_and(is_short) {
            self.log
                .line("deleting temporary files first, because the next job may need their space");
            self.host.trash.emptied().await;
        }
    }

    /// The disk as it was when it last refused writes during this attempt, and since this time.
    fn refusing_disk(&self, since_ns: u64) -> Option<Space> {
        let is_this_boot = self.progress.boot_id == self.host.boot_id;
        let begun_ns = self.progress.begun_ns.filter(|_| is_this_boot)?;
        self.host.disk.refused_since(begun_ns.max(since_ns))
    }

    fn disk_fault(&self, space: &Space) -> String {
        let state = match space.failure {
            Some(failure) => format!("could not be written ({})", failure.desc()),
            None if space.lacks_inodes() => "had no free inodes".to_owned(),
            None => "was full".to_owned(),
        };
        let (node, directory) = (node_name(&self.assignment), space.directory.display());
        format!("{node}: the disk of {directory} {state}")
    }

    /// A sentence for the job, if it filled the disk.
    async fn filled(&self, space: &Space, written: u64) -> Option<String> {
        let has_run = self.resumed || self.tasks.had_any();
        let free_at_start = self
            .progress
            .free
            .filter(|_| space.failure.is_none() && has_run)?;
        if self.host.trash.is_pending() {
            self.host.trash.emptied().await;
            disk::probe(&self.host).await;
        }
        if self
            .host
            .trash
            .was_pending_since(self.host.disk.last_refusal_ns())
        {
            return None;
        }
        let host = std::sync::Arc::clone(&self.host);
        let held = move |key: &AttemptKey| {
            let (uid, attempt) = (key.uid.as_str(), key.attempt);
            disk::usage(&[
                host.scratch_of(key),
                host.dirs.spool_dir(uid, attempt),
                host.dirs.state_dir(uid, attempt),
            ])
        };
        let by_inodes = space.lacks_inodes();
        let unit = move |amount: Amount| {
            if by_inodes {
                amount.files
            } else {
                amount.bytes
            }
        };
        let (key, attempts) = (self.key.clone(), self.host.observed.attempts());
        let measuring = tokio::task::spawn_blocking(move || {
            let keys = attempts
                .into_iter()
                .map(|it| AttemptKey::new(&it.uid, it.attempt));
            let others = keys
                .filter(|other| *other != key)
                .map(|other| unit(held(&other)));
            (unit(held(&key)), others.max().unwrap_or(0))
        });
        let (own, other) = measuring.await.ok()?;
        let evidence = Evidence {
            total: unit(space.total),
            free_at_start: unit(free_at_start),
            own,
            other,
            written: if by_inodes { 0 } else { written },
            is_first_attempt: self.key.attempt == 1,
        };
        let amount = if by_inodes {
            format!("{own} files")
        } else {
            disk::size(own.max(written))
        };
        let node = node_name(&self.assignment);
        evidence.is_against_job().then(|| {
            format!(
                "The job filled the disk of {node} by writing {amount}, so its working directory will be removed if the node needs the \
                 space. Write large outputs to an output directory on a share."
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_filled_the_disk_if_it_took_most_of_the_free_space() {
        // Free at its start, own, largest neighbour, written; the verdict in the first and in a
        // later attempt.
        for (free_at_start, own, other, written, verdicts) in [
            (900, 900, 0, 900, [true, true]),
            (900, 1, 899, 5_000, [false, false]),
            (900, 1, 0, 1, [false, false]),
            (100, 60, 840, 60, [false, false]),
            (10, 10, 0, 10, [false, true]),
            (900, 1, 0, 900, [false, true]),
            (0, 0, 0, 0, [false, false]),
        ] {
            let evidence = |is_first_attempt| Evidence {
                total: 1_000,
                free_at_start,
                own,
                other,
                written,
                is_first_attempt,
            };
            let found = [true, false].map(|first| evidence(first).is_against_job());
            assert_eq!(found, verdicts, "{:?}", evidence(true));
        }
    }
}
