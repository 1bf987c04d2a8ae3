//! Reports when the host cannot start processes, or takes seconds for each, because it is short of memory or has too many processes.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::process::Command;
use trainyard_proto::v1::NodeCondition;

use crate::node::condition::{error, warning};
use crate::session::observed::ObservedState;

const INTERVAL: Duration = Duration::from_secs(60);
/// While something is wrong.
const SOON: Duration = Duration::from_secs(10);
/// Usual are some milliseconds.
const SLOW: Duration = Duration::from_secs(3);
const DEADLINE: Duration = Duration::from_secs(30);

/// Tries it for ever, with this program.
pub(super) async fn watch(program: std::path::PathBuf, observed: ObservedState) {
    let mut before = None;
    loop {
        let found = look(&program, DEADLINE).await;
        // As long as it lasts it is told in the same words.
        let same = |one: &NodeCondition, other: &NodeCondition| one.severity == other.severity;
        before = match (before, found) {
            (Some(old), Some(new)) if same(&old, &new) => Some(old),
            (_, found) => found,
        };
        let pause = if before.is_some() { SOON } else { INTERVAL };
        observed.set_conditions("processes", before.clone().into_iter().collect());
        tokio::time::sleep(pause).await;
    }
}

async fn look(program: &Path, deadline: Duration) -> Option<NodeCondition> {
    let started = Instant::now();
    let mut command = Command::new(program);
    command
        .arg("--version")
        .env_clear()
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    let why = match tokio::time::timeout(deadline, command.status()).await {
        Ok(Ok(_)) if started.elapsed() < SLOW => return None,
        Ok(Ok(_)) => {
            let took = started.elapsed().as_secs();
            let message =
                format!("it took {took} s to start a process: check what is overloading this host");
            return Some(warning("ProcessesStartSlowly", message));
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("timed out after {} s", deadline.as_secs()),
    };
    let message = format!("no process can be started ({why}): check what is overloading this host");
    Some(error("ProcessesFail", message))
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
