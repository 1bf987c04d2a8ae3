//! Stops the tasks of all attempts before the host shuts down, and notifies the schedulers.
//!
//! A stopping agent normally leaves its tasks running. During a shutdown they would be signalled
//! only after the network and all mounts are gone, which is too late to save anything and delays
//! the shutdown. The agent therefore stops them first, and waits for their uploads.
//!
//! The supervisor stops them as it does for a drain, so steps, logs and epilogs still work. The
//! schedulers requeue the jobs as soon as they are notified, so they are notified only if every
//! task is known to be dead. Otherwise the lease or the next boot ID proves it.

use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{info, warn};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::health::reboot::SHUTTING_DOWN;

use crate::layout::Dirs;
use crate::node::host::Host;
use crate::observed::condition::error;
use crate::os::systemd;
use crate::process::shim::{self, Adopted, ExitRecord, Leftover};
use crate::storage::volumes::remote::uploads;
use crate::supervisor::Event;

/// Longest waits for tasks to stop, for them to be killed, and for the schedulers. The unit's
/// `TimeoutStopSec` is more than their sum.
const STOP_MAX: Duration = Duration::from_secs(40);
const KILL_MAX: Duration = Duration::from_secs(5);
const TELL_MAX: Duration = Duration::from_secs(4);
/// How long after the longest wait for tasks their uploads may continue. Includes `KILL_MAX`.
const UPLOAD_MAX: Duration = Duration::from_secs(10);
/// The longest grace time of a job. Slurm enforces its own limit.
const GRACE_MAX: Duration = Duration::from_secs(3_600);

/// If the host or its Slurm allocation ends, has the supervisor stop all attempts and waits for
/// them. Returns whether it did.
pub(super) async fn stop_attempts(
    host: &Host,
    supervisor: &mpsc::Sender<Event>,
    is_allocated: bool,
) -> bool {
    host.observed.freeze();
    if !is_allocated && !systemd::host_goes_down().await {
        return false;
    }
    if !host.observed.attempts().is_empty() {
        let condition = error(SHUTTING_DOWN, "the host is shutting down".to_owned());
        host.observed.set_conditions("shutdown", vec![condition]);
    }
    if is_allocated {
        info!("the allocation is ending; stopping its tasks");
        // A shim that gets Slurm's SIGTERM first knows that its task has the signal already.
        tokio::time::sleep(shim::SLURM_SIGNAL_SPREAD).await;
    } else {
        info!("the host is shutting down; stopping its tasks");
        // The leader now stops the attempts on all their nodes, if it can be reached.
        let _ = timeout(TELL_MAX, cleaned(host)).await;
    }
    let _ = supervisor.send(Event::Leave).await;
    let _ = timeout(
        if is_allocated { GRACE_MAX } else { STOP_MAX },
        cleaned(host),
    )
    .await;
    true
}

async fn cleaned(host: &Host) {
    let mut changes = host.observed.changes();
    while host.observed.uncleaned() > 0 && changes.changed().await.is_ok() {}
}

/// Kills what the supervisor could not stop in time, and reports the shutdown over the session
/// whose events these are.
pub(super) async fn leave(host: &Host, mut events: mpsc::Receiver<Event>) {
    let (lost, mut is_lost) = watch::channel(false);
    // The session renews the lease only while its events are taken.
    spawn::spawn(async move {
        while let Some(event) = events.recv().await {
            if let Event::Desired(desired) = event {
                lost.send_replace(desired.lost);
            }
        }
    });
    let deadline = Instant::now() + UPLOAD_MAX;
    let killed = timeout(KILL_MAX, kill_tasks(&host.dirs)).await;
    finish_uploads(host, deadline).await;
    if killed != Ok(true) {
        warn!(
            "some tasks may still be running; their jobs will be queued again when the lease expires or the host has rebooted"
        );
        return;
    }
    host.observed.set_shut_down();
    let told = timeout(TELL_MAX, is_lost.wait_for(|lost| *lost)).await;
    if told.is_ok_and(|told| told.is_ok()) {
        info!("the schedulers were notified that the host is shutting down")
    } else {
        info!("no scheduler confirmed the shutdown")
    }
}

/// Waits until the object stores have what the tasks saved. Uploads that miss the deadline are
/// cancelled, because they could replace the files of the next attempt.
async fn finish_uploads(host: &Host, deadline: Instant) {
    for target in host.mounted.targets() {
        let daemon = host.mounted.daemon(&target);
        let _ = timeout_at(
            deadline,
            uploads::finish(&daemon, uploads::Files::All, || STOP_MAX),
        )
        .await;
        if let Some(files) = uploads::describe(&daemon) {
            daemon.kill();
            warn!(target = %target.display(), "{files} did not reach the object store before the shutdown");
        }
    }
}

/// Kills the tasks of all attempts and waits for them. Returns whether all are dead.
async fn kill_tasks(dirs: &Dirs) -> bool {
    let is_dead = |record: ExitRecord| !record.leftover.iter().any(Leftover::is_alive);
    let mut all_dead = true;
    let mut ending = JoinSet::new();
    for task in tasks(dirs) {
        match shim::adopt(&task).await {
            Ok(Adopted::Running(mut handle)) => {
                handle.kill();
                ending.spawn(async move { handle.wait().await.ok().is_none_or(is_dead) });
            }
            Ok(Adopted::Ended(record)) => all_dead &= is_dead(record),
            Ok(Adopted::Lost(_) | Adopted::NeverStarted) => {}
            Err(_) => all_dead = false,
        }
    }
    while let Some(ended) = ending.join_next().await {
        all_dead &= ended.unwrap_or(false);
    }
    all_dead
}

/// The state directories of tasks, of those that have ended too.
fn tasks(dirs: &Dirs) -> Vec<PathBuf> {
    let entries = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries(dirs.attempts())
        .flat_map(|attempt| entries(attempt.path().join("tasks")))
        .map(|task| task.path())
        .collect()
}
