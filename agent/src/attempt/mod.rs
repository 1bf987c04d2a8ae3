//! One attempt on this node, from its mounts to its clean-up.
//!
//! ```text
//! mount ─► directories ─► preparation ─► PREPARED ═barrier═► launch ─► RUNNING ─► EXITED ─┐
//!   └──────────┴──────────────┴─ a step fails ─────────────────┴──► FAILED ──────────────┤ STOP
//!                                                                                        ▼
//!                           CLEANED ◄─ remove ◄─ unmount ◄─ last bytes of the log ◄─ end tasks
//! ```
//!
//! The node's prolog runs before the mounts, and its epilog when the tasks have ended.
//!
//! A runner attends to one attempt until nothing is left of it but its logs. What it knows is on the disk
//! ([`crate::record`]), so that the next life of the agent resumes at the same step; tasks live on under their shims.
//! A runner never decides whether an attempt should exist: it is told so through its [`Goal`].

mod cause;
mod cleanup;
pub(crate) mod contain;
pub(crate) mod disk;
mod enter;
mod event;
mod execute;
mod gpus;
mod hooks;
pub(crate) mod log;
mod mounts;
mod peers;
mod prepare;
pub(crate) mod problem;
mod runner;
mod signals;
mod step;
mod storage;
mod stuck;
mod tasks;
mod timing;

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use trainyard_proto::v1::{Assignment, AttemptNodeStatus, ObservedAttempt};
use trainyard_shared::daemon::spawn;

use crate::host::Host;
use crate::layout::{Facts, Layout};
use crate::observed::AttemptFiles;
use crate::os::user::TaskUser;
use crate::reconcile::{AttemptKey, Goal};
use crate::record::{Progress, Status};

/// A runner at work. Dropping it leaves the tasks running.
#[derive(Debug)]
pub struct Attempt {
    goal: watch::Sender<Goal>,
    runner: JoinHandle<()>,
}

impl Attempt {
    /// Begins an attempt (`found`: `None`) or resumes one. To be called within the runtime.
    #[must_use]
    pub fn begin(host: &Arc<Host>, assignment: Assignment, found: Option<Progress>) -> Attempt {
        let key = AttemptKey::of(&assignment);
        show(host, &assignment, found.as_ref(), true);
        let goal = watch::Sender::new(Goal {
            assignment: Arc::new(assignment),
            stop: false,
            fence: false,
        });
        let runner = runner::Runner::new(Arc::clone(host), key, goal.subscribe(), found);
        Attempt {
            goal,
            runner: spawn::spawn(Box::new(runner).run()),
        }
    }

    /// Hands over the newest form of the assignment.
    pub fn tell(&self, assignment: &Assignment) {
        self.goal.send_if_modified(|goal| {
            if *goal.assignment == *assignment {
                return false;
            }
            goal.assignment = Arc::new(assignment.clone());
            true
        });
    }

    /// Ends the attempt and cleans up.
    pub fn stop(&self) {
        self.goal
            .send_if_modified(|goal| !std::mem::replace(&mut goal.stop, true));
    }

    /// Kills the tasks at once; the attempt then waits for its end.
    pub fn fence(&self) {
        self.goal
            .send_if_modified(|goal| !std::mem::replace(&mut goal.fence, true));
    }

    /// Whether the runner is at its end: nothing is left to attend to.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.runner.is_finished()
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.runner.abort();
    }
}

/// Registers an attempt that was found on the disk for the volumes of its cluster, so that no other attempt's end unmounts them.
pub fn register(host: &Host, assignment: &Assignment) {
    // An attempt without a usable layout fails before it mounts anything.
    if let Ok(layout) = Layout::new(&host.dirs, assignment, &host.facts) {
        register_mounts(host, assignment, &layout);
    }
}

fn register_mounts(host: &Host, assignment: &Assignment, layout: &Layout) {
    let key = AttemptKey::of(assignment);
    for mount in layout.cluster_mounts(assignment) {
        host.cluster_mounts.register(&mount.target, &key);
    }
}

/// Shows an attempt in the observed state as its record has it.
pub fn show(host: &Host, assignment: &Assignment, found: Option<&Progress>, reported: bool) {
    let status = found.map_or_else(Status::default, |progress| progress.status.clone());
    let cleaned = found.is_some_and(|p| p.status.phase == cleaned_phase());
    let started_as = found.and_then(|p| p.user.clone());
    let files = AttemptFiles {
        spool: host.dirs.spool_dir(&assignment.uid, assignment.attempt),
        directories: found.map(|p| p.directories.clone()).unwrap_or_default(),
        credentials: Some(
            started_as
                .unwrap_or_else(|| user(&host.facts, assignment))
                .credentials,
        ),
        closed: found
            .map(|p| p.closed_files.iter().cloned().collect())
            .unwrap_or_default(),
        alive: !cleaned,
        left_bytes: found
            .and_then(|p| p.left.as_ref())
            .filter(|_| cleaned)
            .map(|left| left.bytes),
        left_files: found
            .and_then(|p| p.left.as_ref())
            .map_or(0, |left| left.files),
    };
    let observed = ObservedAttempt {
        job: assignment.job.clone(),
        uid: assignment.uid.clone(),
        attempt: assignment.attempt,
        epoch: assignment.epoch,
        status: Some(AttemptNodeStatus {
            time_limit_seconds: found
                .is_none_or(|p| p.adjustable)
                .then(|| timing::limit_of(assignment)),
            ..status.to_proto()
        }),
    };
    host.observed.put(observed, reported, files);
}

/// The user of a job.
fn user(facts: &Facts, assignment: &Assignment) -> TaskUser {
    // An attempt whose user this node does not allow fails before it touches anything.
    let user = facts.user_of(assignment);
    user.unwrap_or_else(|_| facts.task_user.clone())
}

fn cleaned_phase() -> &'static str {
    trainyard_proto::v1::AttemptNodePhase::Cleaned.as_str_name()
}
