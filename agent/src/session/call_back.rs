//! Whether the leader can connect to this agent: a node condition, and a file in the data directory
//! for `trainyard-agent join`. The file contains the problem, or nothing.
//!
//! Condition `AgentUnreachable` (error): The leader cannot connect to the agent's port. It tries at
//! each registration and every five minutes. Only a warning if another scheduler relays the node's
//! session. Fix: Open the [port](docs/admin/install.md#check-the-requirements), or correct
//! `address`. The node returns within ten seconds.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use trainyard_proto::v1::CallBack;
use trainyard_runtime::daemon::atomic_file;

use crate::observed::ObservedState;
use crate::observed::condition::{error, warning};

const CONDITION: &str = "AgentUnreachable";
const FILE: &str = "call-back";
/// How long the first result may take. It follows the first query of the GPU driver.
const WAIT: Duration = Duration::from_secs(60);

/// Sets the condition. A node whose session is relayed keeps accepting jobs, because the same
/// probably holds for all nodes.
pub(super) fn report(observed: &ObservedState, result: CallBack) {
    let condition = if result.is_relayed { warning } else { error };
    let found = (!result.problem.is_empty()).then(|| condition(CONDITION, result.problem));
    observed.set_conditions(CONDITION, Vec::from_iter(found));
}

/// Writes the first result to the file.
pub(crate) async fn publish(observed: ObservedState, data_dir: PathBuf) {
    if let Some(conditions) = poll(|| {
        observed
            .has_reported(CONDITION)
            .then(|| observed.conditions())
    })
    .await
    {
        let found = conditions.iter().find(|it| it.name == CONDITION);
        write(&data_dir, found.map_or("", |it| &it.message));
    }
}

/// Writes the file. If that fails, `join` says that it has no result.
pub(crate) fn write(data_dir: &Path, problem: &str) {
    let _ = atomic_file::replace(&data_dir.join(FILE), problem.as_bytes(), 0o600);
}

/// Removes the result of an earlier agent.
pub(crate) fn clear(data_dir: &Path) {
    let _ = std::fs::remove_file(data_dir.join(FILE));
}

/// Waits for the contents of the file.
pub(crate) async fn wait(data_dir: &Path) -> Option<String> {
    poll(|| std::fs::read_to_string(data_dir.join(FILE)).ok()).await
}

async fn poll<T>(find: impl Fn() -> Option<T>) -> Option<T> {
    let found = async {
        loop {
            match find() {
                Some(found) => return found,
                None => sleep(Duration::from_millis(100)).await,
            }
        }
    };
    timeout(WAIT, found).await.ok()
}
