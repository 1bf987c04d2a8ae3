//! The node's part in a cluster's idle-GPU policy: reports when an attempt's GPUs have been idle for the warning time, and writes the
//! schedulers' notices to the execution log.
//!
//! The report changes only when that time is reached and when the GPUs are used again, so samples cause no entries in the Raft log.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::runner::Runner;
use crate::node::host::Host;
use crate::supervisor::reconcile::{AttemptKey, Goal};

/// Without a sample for this long, the use of the GPUs is checked again: it may have become unknown.
const STALE_CHECK: Duration = Duration::from_secs(5);

/// Keeps the report of an attempt up to date until it is dropped.
pub(super) async fn watch(
    host: Arc<Host>,
    key: AttemptKey,
    mut goal: watch::Receiver<Goal>,
) -> Infallible {
    let mut samples = host.metrics.samples();
    let mut paced = 0;
    loop {
        let seconds = goal.borrow_and_update().assignment.idle_warning_seconds;
        if std::mem::replace(&mut paced, seconds) != seconds {
            host.metrics.set_idle_warning(&key, seconds);
        }
        let idle_for = host.metrics.gpus_idle_for(&key);
        let is_idle = seconds > 0 && idle_for.is_some_and(|it| it.as_secs() >= seconds.into());
        host.observed
            .set_gpus_idle(&key, if is_idle { seconds } else { 0 });
        tokio::select! {
            Ok(()) = goal.changed() => {}
            Ok(()) = samples.changed(), if seconds > 0 => {}
            () = tokio::time::sleep(STALE_CHECK), if is_idle => {}
            else => std::future::pending().await,
        }
    }
}

impl Runner {
    /// Writes a changed notice to the execution log.
    pub(super) fn log_idle_notice(&mut self) {
        let goal = self.goal.borrow().clone();
        let notice = &goal.assignment.idle_notice;
        if *notice == self.idle_notice {
            return;
        }
        match notice.as_str() {
            "" if goal.stop => {}
            "" => self
                .log
                .line("the warning about idle GPUs no longer applies"),
            notice => self.log.line(notice),
        }
        self.idle_notice.clone_from(notice);
    }
}
