//! Finds out when the script of a Slurm job has started.
//!
//! Its shim does not wait for the user's output files and working directory, which may hang. The
//! attempt must not be reported as running before they are open: the schedulers would take that as
//! proof that the nodes on which the job could not start are faulty.

use std::time::Duration;

use tokio::time::Instant;

use crate::os::processes;

/// Shortest time between two checks.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// After this time a start that hangs counts as running, so that stall detection and the policy for
/// idle GPUs apply to it.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// A script whose process exists, but may not have executed it yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct ScriptStart {
    shim_pid: i32,
    pid: i32,
    since: Instant,
}

impl ScriptStart {
    pub(super) fn new(shim_pid: i32, pid: i32) -> Self {
        Self {
            shim_pid,
            pid,
            since: Instant::now(),
        }
    }

    /// Whether the attempt counts as running. If the process has exited, its exit record decides.
    pub(super) fn is_running(self) -> bool {
        processes::has_executed(self.pid, self.shim_pid) || self.since.elapsed() >= WAIT_MAX
    }
}

/// Returns when the next check is due, and never without a start to check.
pub(super) async fn next_check(start: Option<ScriptStart>) {
    match start {
        Some(start) => tokio::time::sleep(PAUSE_MIN.max(start.since.elapsed() / 8)).await,
        None => std::future::pending().await,
    }
}
