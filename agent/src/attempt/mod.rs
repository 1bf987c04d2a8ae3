//! One attempt on this node, from mounting its volumes to its cleanup.
//!
//! ```text
//! mount ─► directories ─► preparation ─► PREPARED ═barrier═► launch ─► RUNNING ─► EXITED ─┐
//!   └──────────┴──────────────┴─ a step fails ─────────────────┴──► FAILED ──────────────┤ STOP
//!                                                                                        ▼
//!                           CLEANED ◄─ remove ◄─ unmount ◄─ last bytes of the log ◄─ end tasks
//! ```
//!
//! The node's prolog runs before the mounts, and its epilog after the tasks have exited.
//!
//! A runner handles one attempt until only its logs remain. The runner's state is on disk
//! ([`record`]), so a restarted agent resumes at the same step while the tasks keep running under
//! their shims. A runner never decides whether an attempt should exist; it follows its [`Goal`].
//!
//! | modules | contents |
//! |---|---|
//! | `runner` | the sequence above, with one file for each subject |
//! | `monitor`, `tasks`, `ending`, `failures` | how every task starts, and how its exit counts |
//! | `steps`, `remote_run`, `exec` | the tasks of `srun`, `trainyard-run` and `job exec` |
//! | `usage`, `metrics`, `progress`, `stacks` | what the tasks use and print, and whether they hang |

pub mod ending;
mod exception;
pub(crate) mod exec;
pub mod failures;
pub mod goal;
mod input_pipe;
mod interrupt;
mod login_paths;
mod lost_peer;
mod metrics;
pub(crate) mod monitor;
pub(crate) mod problem;
pub(crate) mod progress;
mod ranks;
pub(crate) mod reach;
pub mod record;
pub mod registry;
pub mod remote_run;
pub(crate) mod runner;
pub(crate) mod stacks;
pub mod steps;
mod tasks;
pub mod traces;
pub mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use trainyard_proto::v1::{Assignment, AttemptNodeStatus, ObservedAttempt};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::inputs;
use trainyard_shared::job::storage::is_on_node;

use crate::attempt::goal::Goal;
use crate::attempt::record::{Found, Progress, Status};
use crate::attempt::registry::Registry;
use crate::layout::{AttemptKey, Layout};
use crate::node::host::Host;
use crate::observed::AttemptFiles;
use crate::storage::removed::Removed;

use runner::{account, gpus, idle_gpus, register_mounts, task_user, timing};

/// A runner at work. Dropping it leaves the tasks running.
#[derive(Debug)]
pub struct Attempt {
    goal: watch::Sender<Goal>,
    runner: JoinHandle<()>,
}

impl Attempt {
    /// Starts an attempt, or resumes it from `found`. Must be called within the runtime.
    #[must_use]
    pub fn begin(
        host: &Arc<Host>,
        registry: &Registry,
        assignment: Assignment,
        found: Option<Progress>,
    ) -> Attempt {
        let key = AttemptKey::of(&assignment);
        show(host, &assignment, found.as_ref(), true);
        let had_secrets = found.as_ref().is_some_and(|found| found.has_secrets);
        let goal = watch::Sender::new(Goal::new(assignment, had_secrets));
        let idle_gpus = idle_gpus::watch(
            Arc::clone(host),
            registry.metrics.clone(),
            key.clone(),
            goal.subscribe(),
        );
        let runner = account::runner(host, registry.clone(), key, goal.subscribe(), found);
        Attempt {
            goal,
            runner: spawn::spawn(async move {
                tokio::select! {
                    () = async { runner.await.run().await } => {}
                    never = idle_gpus => match never {},
                }
            }),
        }
    }

    /// Hands over the newest form of the assignment.
    pub fn tell(&self, assignment: &Assignment) {
        self.goal.send_if_modified(|goal| {
            if *goal.assignment == *assignment {
                return false;
            }
            goal.assign(assignment.clone());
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
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.runner.abort();
    }
}

/// Registers an attempt that was found on the disk for the volumes of its cluster, so that no other
/// attempt's end unmounts them.
pub fn register(host: &Host, assignment: &Assignment) {
    // An attempt without a usable layout fails before it mounts anything.
    if let Ok(layout) = Layout::new(&host.dirs, assignment, &host.facts) {
        register_mounts(host, assignment, &layout);
    }
}

/// The GPUs of attempts that were found on the disk.
pub(crate) fn recorded_gpus(attempts: &[Found]) -> BTreeMap<AttemptKey, Vec<u32>> {
    let assignments = attempts.iter().map(|found| &found.assignment);
    assignments
        .map(|assignment| (AttemptKey::of(assignment), gpus::held(assignment).to_vec()))
        .collect()
}

/// See [`AttemptFiles::uses`]. An attempt needs its own job's until it has taken their output.
fn jobs_in_use(assignment: &Assignment, found: Option<&Progress>) -> BTreeSet<String> {
    if found.is_some_and(|progress| progress.status.phase == cleaned_phase()) {
        return BTreeSet::new();
    }
    let local = (assignment.inputs.iter()).filter(|input| is_on_node(&input.path_prefix));
    let inputs = local.flat_map(inputs::outputs).map(|output| output.uid);
    let mut outputs = assignment
        .spec
        .iter()
        .flat_map(|spec| &spec.output_directories);
    let needs_own = found.is_none_or(|progress| progress.directories.is_empty())
        && outputs.any(|output| is_on_node(&output.path_prefix));
    inputs
        .chain(needs_own.then(|| assignment.uid.clone()))
        .collect()
}

/// Shows an attempt in the observed state as its record has it.
pub fn show(host: &Host, assignment: &Assignment, found: Option<&Progress>, reported: bool) {
    let status = found.map_or_else(Status::default, |progress| progress.status.clone());
    let cleaned = found.is_some_and(|p| p.status.phase == cleaned_phase());
    let started_as = found.and_then(|p| p.user.clone());
    let files = AttemptFiles {
        views: Vec::new(),
        scratch: host.dirs.scratch_of(assignment),
        uses: jobs_in_use(assignment, found),
        spool: host.dirs.spool_dir(&assignment.uid, assignment.attempt),
        directories: found.map(|p| p.directories.clone()).unwrap_or_default(),
        credentials: Some(
            started_as
                .unwrap_or_else(|| task_user(&host.facts, assignment))
                .credentials,
        ),
        closed: found
            .map(|p| p.closed_files.iter().cloned().collect())
            .unwrap_or_default(),
        alive: !cleaned,
        earlier_uid: None,
        left_bytes: found
            .and_then(|p| p.left.as_ref())
            .filter(|_| cleaned)
            .map(|left| left.bytes),
        is_left_unchanged: found
            .and_then(|p| p.left.as_ref())
            .is_some_and(|left| left.is_unchanged),
        removed: Removed::default(),
        export: None,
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
            time_limit_seconds: Some(timing::limit_of(assignment)),
            ..status.to_proto()
        }),
    };
    host.observed.put(observed, reported, files);
}

fn cleaned_phase() -> &'static str {
    trainyard_proto::v1::AttemptNodePhase::Cleaned.as_str_name()
}
