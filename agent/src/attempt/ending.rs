//! Classifies how a task of an attempt ended, by the same rules for every kind of task. Pure.

use prost_types::Timestamp;
use trainyard_proto::v1::Assignment;

use super::problem::Problem;
use crate::process::shim::{ExitReason, ExitRecord, TaskLost};

/// The exit record of a task, or why there is none.
pub type End = Result<ExitRecord, TaskLost>;

/// Who started a task, and therefore who gets its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The agent, for the job's toolkit or preparation. Its failure fails the attempt.
    Launcher,
    /// The client of a step, such as `srun`.
    Step {
        /// Number of the step.
        number: u32,
        /// Rank of the task.
        rank: u32,
    },
    /// `trainyard-run`.
    Command,
    /// A user, with `job exec`. It never affects the job.
    Exec,
    /// The agent, for the tasks of a step. Only their results count.
    MpiServer,
}

impl Origin {
    /// Whether the result goes to a process of the job, so that a failure counts only if the job
    /// then fails.
    #[must_use]
    pub fn is_subtask(self) -> bool {
        match self {
            Origin::Step { .. } | Origin::Command => true,
            Origin::Launcher | Origin::Exec | Origin::MpiServer => false,
        }
    }

    /// The number of the task's step.
    #[must_use]
    pub fn step(self) -> Option<u32> {
        match self {
            Origin::Step { number, .. } => Some(number),
            Origin::Launcher | Origin::Command | Origin::Exec | Origin::MpiServer => None,
        }
    }
}

/// How a task ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// It exited with status 0.
    Succeeded,
    /// It was stopped or refused on behalf of the job, so its status says nothing about the node.
    Cancelled,
    /// It exited with this other status.
    Exited(i32),
    /// Part of its output did not reach the process that started it.
    OutputLost,
    /// Its program could not be started.
    NotStarted,
    /// Its shim could not be started.
    NoSupervisor,
    /// The node could not set it up.
    NodeFailed,
    /// Trainyard lost it, so its result is unknown.
    Lost,
    /// The node's lease expired.
    LeaseExpired,
    /// Something other than Trainyard told its shim to stop it.
    KilledFromOutside,
}

impl Ending {
    /// `cancelled_ms`: when a subtask was first told to stop, in Unix milliseconds.
    #[must_use]
    pub fn of(origin: Origin, end: &End, cancelled_ms: Option<u64>) -> Ending {
        let Ok(record) = end else {
            return Ending::Lost;
        };
        let was_running = cancelled_ms.is_some_and(|time| time <= record.time_ms);
        match record.reason {
            ExitReason::Lease => Ending::LeaseExpired,
            ExitReason::NotStarted => Ending::NotStarted,
            _ if was_running => Ending::Cancelled,
            // The agent wrote this record in place of the shim.
            ExitReason::Killed if record.exit_code < 0 => Ending::Lost,
            ExitReason::Stopped | ExitReason::Killed if cancelled_ms.is_none() => {
                Ending::KilledFromOutside
            }
            _ if origin.is_subtask() && record.share_error.is_some() => Ending::OutputLost,
            _ if record.exit_code == 0 => Ending::Succeeded,
            _ => Ending::Exited(record.exit_code),
        }
    }

    /// Takes the attempt's orders into account: a subtask that the agent kills for a fence, while
    /// the job still runs, is lost to the lease.
    #[must_use]
    pub fn under_orders(self, fence: bool, stop: bool) -> Ending {
        if self == Ending::Cancelled && fence && !stop {
            return Ending::LeaseExpired;
        }
        self
    }

    /// Whether the node or Trainyard is at fault, whatever the job does.
    #[must_use]
    pub fn is_node_failure(self) -> bool {
        match self {
            Ending::NoSupervisor
            | Ending::NodeFailed
            | Ending::Lost
            | Ending::LeaseExpired
            | Ending::KilledFromOutside => true,
            Ending::Succeeded
            | Ending::Cancelled
            | Ending::Exited(_)
            | Ending::OutputLost
            | Ending::NotStarted => false,
        }
    }
}

/// A task that has ended, or will never start.
#[derive(Debug, Clone)]
pub struct Ended {
    /// Name of the task and of its directory.
    pub name: String,
    /// Who started it.
    pub origin: Origin,
    /// How it ended.
    pub ending: Ending,
    /// What its shim recorded.
    pub end: End,
    /// When it ended.
    pub time: Timestamp,
    /// The node's indexes of its GPUs, if it had its own.
    pub gpus: Vec<u32>,
    /// Whether it is known to have run outside any container.
    pub is_on_host: bool,
    /// Whether a subtask failed only because another rank had disappeared.
    pub has_lost_peer: bool,
}

impl Ended {
    /// What there is to say beyond its exit status.
    #[must_use]
    pub fn message(&self) -> &str {
        match &self.end {
            Err(lost) => &lost.message,
            Ok(record) if self.ending == Ending::OutputLost => {
                record.share_error.as_deref().unwrap_or_default()
            }
            Ok(_) if self.ending == Ending::KilledFromOutside => {
                "stopped by something other than Trainyard on its host"
            }
            Ok(record) => &record.message,
        }
    }

    /// The error of this end, before the node is searched for a cause. `stderr`: the name of the
    /// task's log, if it has one.
    pub(super) fn problem(&self, assignment: &Assignment, stderr: &str) -> Option<Problem> {
        let task = match self.origin {
            Origin::Step { number, rank } => format!("{rank} of step {number}"),
            Origin::Command => format!("{} of trainyard-run", self.name),
            Origin::Launcher | Origin::Exec | Origin::MpiServer => self.name.clone(),
        };
        let message = self.message();
        Some(match self.ending {
            Ending::Succeeded | Ending::Cancelled => return None,
            Ending::Exited(code) => Problem::job_failed(assignment, &task, stderr, code, self.time),
            Ending::OutputLost => Problem::output_lost(assignment, &task, message),
            Ending::NotStarted | Ending::NoSupervisor => {
                Problem::launch(assignment, format!("task {task}: {message}"))
            }
            Ending::NodeFailed => Problem::node(assignment, &format!("task {task}"), &message),
            Ending::Lost => Problem::task_lost(assignment, &task, message),
            Ending::LeaseExpired => Problem::node_lost(
                assignment,
                "the node was cut off from the schedulers for longer than its lease, so its tasks were killed",
            ),
            // A service manager does this when it stops the agent's whole unit.
            Ending::KilledFromOutside => Problem::node_lost(
                assignment,
                &format!(
                    "task {task} was killed by something other than Trainyard on its host; run `trainyard-agent check-config` to see \
                     whether stopping the agent's systemd unit kills tasks"
                ),
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(reason: ExitReason, exit_code: i32) -> End {
        Ok(ExitRecord::new(reason, exit_code, 100))
    }

    #[test]
    fn a_subtask_is_cancelled_only_if_it_was_still_running() {
        use ExitReason::{Exited, Killed, Lease, NotStarted, Stopped};
        for (reason, exit_code, cancelled_ms, expected) in [
            (Exited, 0, None, Ending::Succeeded),
            (Exited, 3, None, Ending::Exited(3)),
            (Exited, 143, Some(99), Ending::Cancelled),
            (Exited, 3, Some(101), Ending::Exited(3)),
            // Only its background processes were killed.
            (Killed, 0, Some(101), Ending::Succeeded),
            (Stopped, 143, Some(100), Ending::Cancelled),
            (Stopped, 143, None, Ending::KilledFromOutside),
            (Killed, -1, None, Ending::Lost),
            (Lease, 137, Some(99), Ending::LeaseExpired),
            (NotStarted, 2, Some(99), Ending::NotStarted),
        ] {
            let ending = Ending::of(Origin::Command, &record(reason, exit_code), cancelled_ms);
            assert_eq!(ending, expected, "{reason:?} {exit_code} {cancelled_ms:?}");
        }
    }

    #[test]
    fn incomplete_output_fails_a_subtask_but_not_a_task_with_a_log() {
        let end = record(ExitReason::Exited, 0).map(|record| ExitRecord {
            share_error: Some("the disk is full".to_owned()),
            ..record
        });
        assert_eq!(Ending::of(Origin::Command, &end, None), Ending::OutputLost);
        assert_eq!(Ending::of(Origin::Launcher, &end, None), Ending::Succeeded);
    }
}
