//! Reports storage that did not respond to an attempt, until it responds again.
//!
//! The condition is a warning, because the path belongs to one user and other jobs may not need it.
//! One probe repeats the request that hung, and further attempts wait for that probe, so that
//! blocked helper processes do not pile up.
//!
//! Condition `StorageHangs` (warning): Storage that a job needs [does not
//! respond](docs/admin/outages.md#unresponsive-storage). The message names the mount. Fix: Check
//! the file server and the network.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use trainyard_runtime::daemon::spawn;

use crate::node::health::outage_checks::Checks;
use crate::node::host::Host;
use crate::observed::condition::warning;

/// Deadline of the first probe. Each further one gets twice as long.
const FIRST_PROBE: Duration = Duration::from_secs(30);
/// Deadline of a probe at most.
const LONGEST_PROBE: Duration = Duration::from_secs(600);
/// A volume that could not be mounted is reported for this long after the last try.
const MOUNT_REPORTED: Duration = Duration::from_secs(120);
/// Most storages that are reported at a time.
const MAX_REPORTED: usize = 16;

/// Storage as one account uses it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Storage {
    /// Its mounts, for messages.
    pub(crate) name: String,
    pub(crate) uid: u32,
}

/// The storage that is reported, each with the time of its last failure.
#[derive(Debug, Default)]
pub struct HungStorage {
    reported: watch::Sender<BTreeMap<Storage, Instant>>,
    /// The search for further outages.
    pub(crate) checks: Checks,
}

impl HungStorage {
    pub(crate) fn is_empty(&self) -> bool {
        self.reported.borrow().is_empty()
    }

    pub(crate) fn contains(&self, storage: &Storage) -> bool {
        self.reported.borrow().contains_key(storage)
    }

    /// Returns when the storage is no longer reported.
    pub(crate) async fn answered(&self, storage: &Storage) {
        let mut hung = self.reported.subscribe();
        let _ = hung.wait_for(|hung| !hung.contains_key(storage)).await;
    }
}

/// Reports the storage until `probe`, which gets a deadline, returns `true`.
pub(crate) fn probe<F>(
    host: &Arc<Host>,
    storage: Storage,
    probe: impl Fn(Duration) -> F + Send + 'static,
) where
    F: Future<Output = bool> + Send,
{
    if !add(host, &storage) {
        return;
    }
    let host = Arc::clone(host);
    spawn::spawn(async move {
        let mut deadline = FIRST_PROBE;
        while !probe(deadline).await {
            deadline = (deadline * 2).min(LONGEST_PROBE);
        }
        clear(&host, &storage);
    });
}

/// Reports a volume whose mount timed out. The next attempts that mount it are the probe.
pub(crate) fn mount_timed_out(host: &Arc<Host>, storage: Storage) {
    if !add(host, &storage) {
        return;
    }
    let host = Arc::clone(host);
    spawn::spawn(async move {
        let left = || {
            let last = host.hung_storage.reported.borrow().get(&storage).copied()?;
            MOUNT_REPORTED.checked_sub(last.elapsed())
        };
        while let Some(left) = left() {
            sleep(left).await;
        }
        clear(&host, &storage);
    });
}

/// The storage has answered.
pub(crate) fn clear(host: &Host, storage: &Storage) {
    let hung = &host.hung_storage.reported;
    if hung.send_if_modified(|hung| hung.remove(storage).is_some()) {
        info!("{} is no longer reported as hung", storage.name);
        report(host);
    }
}

/// Returns whether the storage is reported from now on.
fn add(host: &Host, storage: &Storage) -> bool {
    let is_new = host.hung_storage.reported.send_if_modified(|hung| {
        let has_room = hung.len() < MAX_REPORTED || hung.contains_key(storage);
        has_room && hung.insert(storage.clone(), Instant::now()).is_none()
    });
    if is_new {
        warn!("{} is not responding", storage.name);
        report(host);
    }
    is_new
}

fn report(host: &Host) {
    let hung = host.hung_storage.reported.borrow();
    let names: BTreeSet<&str> = hung.keys().map(|storage| storage.name.as_str()).collect();
    let conditions = names.into_iter().map(|name| {
        let message = format!(
            "{name} is not responding, and the jobs that need it are waiting: check its server and the network"
        );
        warning("StorageHangs", message)
    });
    host.observed
        .set_conditions("storage", conditions.collect());
}
