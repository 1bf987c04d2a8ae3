//! Reports a step of an attempt's cleanup that does not finish, since the attempt holds its part of
//! the node until then.
//!
//! Condition `CleanupStuck` (warning): A finished attempt is not cleaned up after 45 seconds,
//! because its processes hang in the kernel, its uploads to an object store are not complete, or a
//! volume cannot be unmounted. Fix: See the job's `execution.log`. Usually a file server must
//! respond again, or the host needs a reboot.

use std::pin::pin;
use std::time::Duration;

use trainyard_proto::v1::NodeCondition;
use trainyard_shared::health::reboot::PROCESSES_STUCK;

use crate::layout::AttemptKey;
use crate::node::host::Host;
use crate::observed::condition::warning;

/// A step that takes longer is reported.
const STUCK: Duration = Duration::from_secs(45);

/// Runs the step. The node has the warning `CleanupStuck` while it is overdue.
pub(super) async fn reported(
    host: &Host,
    key: &AttemptKey,
    job: &str,
    step: impl Future<Output = ()>,
) {
    let message = format!(
        "attempt {} of {job} has finished but cannot be cleaned up, and still holds its resources on the node; see its execution.log for the reason",
        key.attempt
    );
    while_overdue(host, key, warning("CleanupStuck", message), step).await;
}

/// As [`reported`], for the wait for killed processes, which also asks for a reboot.
pub(super) async fn processes(
    host: &Host,
    key: &AttemptKey,
    job: &str,
    exit: impl Future<Output = ()>,
) {
    let message = format!(
        "killed processes of {job} do not exit; unless they wait for a file server, run `trainyard node reboot`"
    );
    while_overdue(
        host,
        key,
        warning(PROCESSES_STUCK, message),
        reported(host, key, job, exit),
    )
    .await;
}

async fn while_overdue(
    host: &Host,
    key: &AttemptKey,
    condition: NodeCondition,
    step: impl Future<Output = ()>,
) {
    let mut step = pin!(step);
    if tokio::time::timeout(STUCK, &mut step).await.is_ok() {
        return;
    }
    let finder = format!("{} {key}", condition.name);
    host.observed.set_conditions(&finder, vec![condition]);
    step.await;
    host.observed.set_conditions(&finder, Vec::new());
}
