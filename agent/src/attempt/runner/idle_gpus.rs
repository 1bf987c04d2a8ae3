//! The node's part in a cluster's idle-GPU policy: reports when all or some of an attempt's GPUs
//! have been idle for the warning time, and writes the schedulers' notices to the execution log.
//!
//! The report changes only when that time is reached and when the GPUs are used again, so samples
//! cause no entries in the Raft log. The idle time starts again after a pause of the site, after an
//! outage, and after a long time without a scheduler.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::Runner;
use crate::attempt::goal::Goal;
use crate::attempt::usage::Metrics;
use crate::layout::AttemptKey;
use crate::node::host::Host;

/// Without a sample for this long, the use of the GPUs is checked again: it may have become
/// unknown.
const STALE_CHECK: Duration = Duration::from_secs(5);
/// A longer time without a scheduler is more than a change of leader, and a job may have waited for
/// it.
const DISCONNECTED_MAX: Duration = Duration::from_secs(10);

/// Keeps the report of an attempt up to date until it is dropped.
pub(in crate::attempt) async fn watch(
    host: Arc<Host>,
    metrics: Metrics,
    key: AttemptKey,
    mut goal: watch::Receiver<Goal>,
) -> ! {
    let mut samples = metrics.samples();
    let (mut paced, mut is_idle, mut count) = (0, false, 0);
    let (mut was_suspended, mut disconnected) = (false, None);
    loop {
        let (seconds, is_suspended) = {
            let assignment = &goal.borrow_and_update().assignment;
            (assignment.idle_warning_seconds, assignment.is_suspended)
        };
        let was_cut_off =
            disconnected.is_some_and(|since: Instant| since.elapsed() > DISCONNECTED_MAX);
        disconnected = (seconds > 0 && !metrics.is_connected())
            .then(|| disconnected.unwrap_or_else(Instant::now));
        let has_resumed = std::mem::replace(&mut was_suspended, is_suspended);
        if is_suspended || has_resumed || was_cut_off || host.observed.has_outage() {
            metrics.restart_idle_time(&key);
        }
        if std::mem::replace(&mut paced, seconds) != seconds {
            metrics.set_idle_warning(&key, seconds);
        }
        let idle_for = metrics.gpus_idle_for(&key);
        if seconds > 0 && idle_for.is_some() {
            host.hung_storage.checks.request();
        }
        is_idle = seconds > 0
            && idle_for.is_some_and(|it| it.as_secs() >= seconds.into())
            && (is_idle || !host.hung_storage.checks.is_slow());
        let idle_count = metrics.idle_gpu_count(&key, seconds);
        count = if seconds == 0 || is_idle {
            0
        } else if host.hung_storage.checks.is_slow() {
            idle_count.min(count)
        } else {
            idle_count
        };
        host.observed
            .set_gpus_idle(&key, if is_idle { seconds } else { 0 }, count);
        tokio::select! {
            Ok(()) = goal.changed() => {}
            Ok(()) = samples.changed(), if seconds > 0 => {}
            () = tokio::time::sleep(STALE_CHECK), if is_idle || count > 0 => {}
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
