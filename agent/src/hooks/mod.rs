//! The administrator's prolog and epilog, and the mounts that a node requires. A failure here is the node's, never the job's.
//!
//! Before the prolog starts, a [`Pending`] record in the data directory says that the attempt needs an epilog. It is removed when the
//! epilog has succeeded, so it outlasts restarts of the agent and of the host. A failed epilog is retried until then.

mod mounts;
mod run;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::{info, warn};
use trainyard_shared::daemon::spawn;

use crate::condition::error;
use crate::config::HookConfig;
use crate::environment::Environment;
use crate::host::Host;
use crate::os::file::replace;
use crate::reconcile::AttemptKey;
pub(crate) use mounts::MountCheckRequest;
pub(crate) use run::HookRequest;

/// Pause before a failed epilog runs again.
const RETRY: Duration = Duration::from_secs(30);

/// The settings in force, and what currently keeps jobs off the node.
#[derive(Debug, Default)]
pub struct Hooks {
    config: watch::Sender<HookConfig>,
    faults: Mutex<Faults>,
}

#[derive(Debug, Default)]
struct Faults {
    /// Messages, by mount point.
    mounts: BTreeMap<PathBuf, String>,
    /// By the path of the record.
    epilogs: BTreeMap<PathBuf, Pending>,
}

/// An attempt whose epilog has not succeeded yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Pending {
    job: String,
    variables: Environment,
    /// How the last run failed; `None`: the epilog has not run.
    failure: Option<String>,
}

impl Hooks {
    /// With these settings.
    #[must_use]
    pub fn new(config: HookConfig) -> Hooks {
        Hooks {
            config: watch::Sender::new(config),
            faults: Mutex::default(),
        }
    }

    /// Replaces the settings, retries failed epilogs and checks the mounts. Returns the previous settings.
    pub fn reload(&self, config: HookConfig) -> HookConfig {
        self.config.send_replace(config)
    }

    pub(crate) fn config(&self) -> HookConfig {
        self.config.borrow().clone()
    }

    fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Faults {
    fn epilog_message(&self) -> Option<String> {
        let pending = self.epilogs.values().next()?;
        Some(format!(
            "the epilog of {} failed: {}; see the agent's log. It is retried every {} s and when the agent is reloaded, and the node \
             accepts jobs again once it succeeds",
            pending.job,
            pending.failure.as_deref().unwrap_or("it has not run"),
            RETRY.as_secs()
        ))
    }
}

/// Changes the faults and reports them as conditions.
fn update(host: &Host, change: impl FnOnce(&mut Faults)) {
    let mut faults = host.hooks.faults();
    change(&mut faults);
    // Schedulers of every release keep jobs away for this name, however many nodes report it.
    let mounts = faults.mounts.values();
    let mounts = mounts.map(|message| error("VolumeFails", message.clone()));
    let epilog = faults.epilog_message().map(|it| error("EpilogFails", it));
    host.observed
        .set_conditions("hooks", mounts.chain(epilog).collect());
}

/// Starts to watch the required mounts and to retry failed epilogs. Epilogs that failed earlier are reported when this returns.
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
pub(crate) async fn obstacle(host: &Arc<Host>) -> Option<String> {
    let known = {
        let faults = host.hooks.faults();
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
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory(host))?;
    let pending = Pending {
        job: job.to_owned(),
        variables: variables.clone(),
        failure: None,
    };
    replace(&record(host, key), &serde_json::to_vec(&pending)?)
}

/// Runs the prolog of a registered attempt. `None`: there is no prolog. Dropping the future kills it.
pub(crate) async fn prolog(host: &Host, key: &AttemptKey) -> Option<Result<(), String>> {
    let path = record(host, key);
    let Some(pending) = read(&path) else {
        return Some(Err(format!("{} cannot be read", path.display())));
    };
    run::hook(host, "prolog", host.hooks.config().prolog, &path, &pending).await
}

/// Runs the epilog of an attempt. `None`: there is no epilog, the attempt was never registered, or its epilog is being retried.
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
            warn!(path = %path.display(), %error, "the record of an epilog cannot be removed");
        }
        let _ = fs::remove_file(lock_of(&path));
        update(host, |faults| drop(faults.epilogs.remove(&path)));
    }
    outcome
}

fn fail(host: &Host, path: PathBuf, mut pending: Pending, failure: String) {
    pending.failure = Some(failure);
    let text = serde_json::to_vec(&pending).map_err(io::Error::from);
    if let Err(error) = text.and_then(|text| replace(&path, &text)) {
        warn!(path = %path.display(), %error, "the failure of an epilog cannot be stored");
    }
    update(host, |faults| drop(faults.epilogs.insert(path, pending)));
}

async fn retry_epilogs(host: Arc<Host>) {
    let mut reloads = host.hooks.config.subscribe();
    loop {
        let failed = host.hooks.faults().epilogs.clone();
        for (path, pending) in failed {
            let job = pending.job.clone();
            if settle(&host, path, pending).await.is_none() {
                info!(job, "the failed epilog is dropped: no epilog is set");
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

/// The file that is locked while a hook of an attempt runs.
fn lock_of(record: &Path) -> PathBuf {
    record.with_extension("lock")
}

fn read(path: &Path) -> Option<Pending> {
    let pending = fs::read(path).and_then(|text| Ok(serde_json::from_slice(&text)?));
    pending
        .inspect_err(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                warn!(path = %path.display(), %error, "the record of an epilog cannot be read");
            }
        })
        .ok()
}
