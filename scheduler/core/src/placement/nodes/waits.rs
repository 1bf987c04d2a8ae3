//! The waits that failures cause, and how `job explain` words them. Each has an end.

use prost_types::Timestamp;
use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::{Blocker, WaitingAfterFailures};
use trainyard_shared::names::last_segment;

use crate::verdicts::retries::Evidence;

/// A node with some of its GPUs. Without GPUs, it stands for the whole node.
pub(crate) type NodeGpus<'a> = (&'a str, Vec<u32>);

/// A place that a job does not use for some time.
#[derive(Debug, Clone)]
pub(crate) struct Wait<'a> {
    pub(crate) place: NodeGpus<'a>,
    /// In seconds.
    pub(crate) end: i64,
    pub(crate) cause: WaitCause,
}

/// Why a job does not use a place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitCause {
    /// Jobs keep failing there.
    Pause,
    /// The job that started after the pause has no result yet.
    Trial,
    Evidence(Evidence),
    /// Another job of the sweep tries the node before this job's last retry.
    Sweep,
    /// A better node is being set up.
    Setup,
    /// The node is quarantined for the job's user.
    Quarantine,
}

/// The delay of a retry, as a reason why it waits.
pub(crate) fn delay(end: i64) -> Reason {
    let message = "the retry is delayed, because the last attempt failed within a minute";
    waiting(end, "", message.to_owned())
}

/// A node that is held for the restart of `job`, as a blocker of another job.
pub(crate) fn held(job: &str, node: &str, end: i64) -> Blocker {
    let (job, name) = (last_segment(job), last_segment(node));
    let message = format!("{name} is held for the retry of {job}");
    Blocker {
        reason: Some(waiting(end, node, message)),
        remedy: "this job starts when that one has finished, or on another node".to_owned(),
    }
}

impl Wait<'_> {
    pub(crate) fn blocker(&self) -> Blocker {
        let advice = match self.cause {
            WaitCause::Pause => {
                ". If you have fixed the jobs, end the pause by holding and releasing all that are queued"
            }
            _ => "",
        };
        Blocker {
            reason: Some(self.reason()),
            remedy: format!("it can start on another node meanwhile{advice}"),
        }
    }

    pub(crate) fn reason(&self) -> Reason {
        let node = last_segment(self.place.0);
        let message = match self.cause {
            WaitCause::Pause => {
                format!("jobs keep failing on {node}, so this user's jobs pause there")
            }
            WaitCause::Trial => {
                format!(
                    "jobs kept failing on {node}, so this user's jobs wait for the one that tries it again"
                )
            }
            WaitCause::Evidence(Evidence::Stalls) => {
                format!("the job has stalled twice on {node}, so it waits for another node")
            }
            WaitCause::Evidence(Evidence::NodeError) => {
                format!("{node} could not run the last attempt, so the job waits for another node")
            }
            WaitCause::Sweep => format!(
                "this is the job's last retry, so another job of its user tries {node} first"
            ),
            WaitCause::Setup => {
                format!(
                    "attempts have failed on {node}, so the job waits for the setup of another node"
                )
            }
            WaitCause::Quarantine => format!("{node} is quarantined for this user's jobs"),
        };
        waiting(self.end, self.place.0, message)
    }
}

fn waiting(seconds: i64, node: &str, message: String) -> Reason {
    Reason::WaitingAfterFailures(WaitingAfterFailures {
        end_time: Some(Timestamp { seconds, nanos: 0 }),
        node: node.to_owned(),
        message,
    })
}
