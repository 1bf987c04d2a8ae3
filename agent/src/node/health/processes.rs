//! Reports when the host cannot start processes, or takes seconds for each, because it is short of
//! memory or has too many processes.
//!
//! Condition `ProcessesFail` (error): The host cannot start a process, or takes more than 30
//! seconds to start one. A job that fails meanwhile is queued again and keeps its retries. Fix:
//! Find what is exhausting the host's memory or its process limit (`ulimit -u`, `pids.max`).
//!
//! Condition `ProcessesStartSlowly` (warning): The host takes more than 3 seconds to start a
//! process. Fix: Find what is overloading the host.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::process::Command;
use trainyard_proto::v1::NodeCondition;
use trainyard_runtime::daemon::program::{self, Keep};

use crate::observed::ObservedState;
use crate::observed::condition::{error, warning};
use crate::process::helper::Helper;

/// Name of the condition.
pub(crate) const PROCESSES_FAIL: &str = "ProcessesFail";
const INTERVAL: Duration = Duration::from_secs(60);
/// While something is wrong.
const SOON: Duration = Duration::from_secs(10);
/// While helpers keep failing to start.
const LEAST_PAUSE: Duration = Duration::from_secs(1);
/// Usual are some milliseconds.
const SLOW: Duration = Duration::from_secs(3);
const DEADLINE: Duration = Duration::from_secs(30);

/// Whether a process could not be started because the host is short of processes or memory.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::ENOMEM))
}

/// Starts this program regularly, and whenever a helper could not be started.
pub(super) async fn watch(helper: Helper, observed: ObservedState) {
    let mut before = None;
    loop {
        let found = look(helper.program().path(), DEADLINE).await;
        // A lasting condition keeps its message.
        let same = |one: &NodeCondition, other: &NodeCondition| one.severity == other.severity;
        before = match (before, found) {
            (Some(old), Some(new)) if same(&old, &new) => Some(old),
            (_, found) => found,
        };
        let pause = if before.is_some() { SOON } else { INTERVAL };
        observed.set_conditions("processes", before.clone().into_iter().collect());
        tokio::time::sleep(LEAST_PAUSE).await;
        let _ = tokio::time::timeout(pause, helper.start_has_failed()).await;
    }
}

async fn look(program: &Path, deadline: Duration) -> Option<NodeCondition> {
    let started = Instant::now();
    let mut command = Command::new(program);
    command.arg("--version").env_clear().current_dir("/");
    let finished = program::run(&mut command, deadline, Keep::Nothing).await;
    let why = match finished.map(|finished| finished.status) {
        Ok(Some(_)) if started.elapsed() < SLOW => return None,
        Ok(Some(_)) => {
            let took = started.elapsed().as_secs();
            let message =
                format!("it took {took} s to start a process: check what is overloading this host");
            return Some(warning("ProcessesStartSlowly", message));
        }
        Err(error) => error.to_string(),
        Ok(None) => format!("timed out after {} s", deadline.as_secs()),
    };
    let message = format!("no process can be started ({why}): check what is overloading this host");
    Some(error(PROCESSES_FAIL, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[tokio::test]
    async fn a_host_that_starts_no_process_says_so() {
        assert_eq!(look(Path::new("/bin/true"), DEADLINE).await, None);
        let found = look(Path::new("/no/such"), DEADLINE).await.unwrap();
        assert!(found.message.starts_with("no process can be started"));
        let directory = tempfile::tempdir().unwrap();
        let slow = directory.path().join("slow");
        std::fs::write(&slow, "#!/bin/sh\nexec sleep 100\n").unwrap();
        std::fs::set_permissions(&slow, std::fs::Permissions::from_mode(0o755)).unwrap();
        let found = look(&slow, Duration::from_secs(1)).await.unwrap();
        assert!(found.message.contains("timed out after 1 s"), "{found:?}");
    }
}
