//! The administrator's prolog and epilog, and the node's required mounts. A failure here is the
//! node's fault, never the job's.
//!
//! Before the prolog starts, a [`Pending`] record in the data directory notes that the attempt
//! needs an epilog. The record is removed only when the epilog has succeeded, so it survives
//! restarts of the agent and the host. A failed epilog is retried until then.
//!
//! Condition `EpilogFails` (error): The [epilog](docs/admin/job-defaults.md#prolog-and-epilog) of
//! an attempt failed. Fix: Read the agent's log and fix the cause. The condition clears when a
//! retry of the epilog succeeds.
//!
//! Condition `VolumeFails` (error): A [required mount](docs/admin/faults.md#required-mounts) is not
//! mounted, returns errors or does not respond. The message names it. Fix: Mount it, or check its
//! server.

mod mounts;
mod run;
pub(crate) mod state;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use tracing::{info, warn};
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::private_dir;

use crate::layout::AttemptKey;
use crate::layout::environment::Environment;
use crate::node::host::Host;
use crate::observed::condition::error;
use crate::os::file::replace_json;

pub(crate) use mounts::MountCheckRequest;
pub(crate) use run::HookRequest;
pub use state::Hooks;
use state::{Faults, Pending, RETRY, lock_of};

/// Changes the faults and reports them as conditions.
fn update(host: &Host, change: impl FnOnce(&mut Faults)) {
    let mut faults = host.hooks.faults.lock();
    change(&mut faults);
    // Schedulers of every release keep jobs away for this name, however many nodes report it.
    let mounts = faults.mounts.values();
    let mounts = mounts.map(|message| error("VolumeFails", message.clone()));
    let epilog = faults.epilog_message().map(|it| error("EpilogFails", it));
    host.observed
        .set_conditions("hooks", mounts.chain(epilog).collect());
}

/// Starts to watch the required mounts and to retry failed epilogs. Epilogs that failed earlier are
/// reported when this returns.
pub fn start(host: &Arc<Host>) {
    let records = fs::read_dir(directory(host)).into_iter().flatten();
    for path in records.flatten().map(|entry| entry.path()) {
        if path.extension().is_some_and(|it| it == "json")
            && let Some(pending) = read(&path)
            && pending.failure.is_some()
        {
            update(host, |faults| drop(faults.epilogs.insert(path, pending)));
        }
    }
    spawn::spawn(mounts::watch(Arc::clone(host)));
    spawn::spawn(retry_epilogs(Arc::clone(host)));
}

/// Why no attempt may start on the node now, if there is a reason.
pub(crate) async fn blocking_reason(host: &Arc<Host>) -> Option<String> {
    let known = {
        let faults = host.hooks.faults.lock();
        let mount = faults.mounts.values().next().cloned();
        mount.or_else(|| faults.epilog_message())
    };
    match known {
        Some(known) => Some(known),
        None => mounts::check_all(host).await,
    }
}

/// Records that an attempt needs an epilog.
pub(crate) fn register(
    host: &Host,
    key: &AttemptKey,
    job: &str,
    variables: &Environment,
) -> io::Result<()> {
    private_dir::create(directory(host))?;
    let pending = Pending {
        job: job.to_owned(),
        variables: variables.clone(),
        failure: None,
    };
    replace_json(&record(host, key), &pending)
}

/// Runs the prolog of a registered attempt. `None`: there is no prolog. Dropping the future kills
/// it.
pub(crate) async fn prolog(host: &Host, key: &AttemptKey) -> Option<Result<(), String>> {
    let path = record(host, key);
    let Some(pending) = read(&path) else {
        return Some(Err(format!("{} cannot be read", path.display())));
    };
    run::hook(host, "prolog", host.hooks.config().prolog, &path, &pending).await
}

/// Runs the epilog of an attempt. `None`: there is no epilog, the attempt was never registered, or
/// its epilog is being retried.
pub(crate) async fn epilog(host: &Host, key: &AttemptKey) -> Option<Result<(), String>> {
    let path = record(host, key);
    let pending = read(&path).filter(|pending| pending.failure.is_none())?;
    settle(host, path, pending).await
}

/// Leaves the epilog of an attempt that has no runner to the retry loop.
pub(crate) fn abandon(host: &Host, key: &AttemptKey) {
    let path = record(host, key);
    if let Some(pending) = read(&path) {
        let failure = "the attempt's record was damaged before it ran".to_owned();
        fail(host, path, pending, failure);
    }
}

async fn settle(host: &Host, path: PathBuf, pending: Pending) -> Option<Result<(), String>> {
    let outcome = run::hook(host, "epilog", host.hooks.config().epilog, &path, &pending).await;
    if let Some(Err(failure)) = &outcome {
        fail(host, path, pending, failure.clone());
    } else {
        if let Err(error) = fs::remove_file(&path) {
            warn!(path = %path.display(), %error, "cannot remove the record of an epilog");
        }
        let _ = fs::remove_file(lock_of(&path));
        update(host, |faults| drop(faults.epilogs.remove(&path)));
    }
    outcome
}

fn fail(host: &Host, path: PathBuf, mut pending: Pending, failure: String) {
    pending.failure = Some(failure);
    if let Err(error) = replace_json(&path, &pending) {
        warn!(path = %path.display(), %error, "cannot record the failure of an epilog");
    }
    update(host, |faults| drop(faults.epilogs.insert(path, pending)));
}

async fn retry_epilogs(host: Arc<Host>) {
    let mut reloads = host.hooks.config.subscribe();
    loop {
        let failed = host.hooks.faults.lock().epilogs.clone();
        for (path, pending) in failed {
            let job = pending.job.clone();
            if settle(&host, path, pending).await.is_none() {
                info!(
                    job,
                    "not retrying the failed epilog, because no epilog is configured"
                );
            }
        }
        let _ = tokio::time::timeout(RETRY, reloads.changed()).await;
    }
}

fn directory(host: &Host) -> PathBuf {
    host.dirs.data.join("hooks")
}

fn record(host: &Host, key: &AttemptKey) -> PathBuf {
    let state = host.dirs.state_dir(&key.uid, key.attempt);
    let mut name = state.file_name().unwrap_or_default().to_owned();
    name.push(".json");
    directory(host).join(name)
}

fn read(path: &Path) -> Option<Pending> {
    let pending = fs::read(path).and_then(|text| Ok(serde_json::from_slice(&text)?));
    pending
        .inspect_err(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                warn!(path = %path.display(), %error, "cannot read the record of an epilog");
            }
        })
        .ok()
}
