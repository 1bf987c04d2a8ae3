//! Finds the outages that running jobs may be waiting for: the host's own network mounts, such as
//! `/home`, and the directory service.
//!
//! A script can use any mount without naming it, so all of them are checked. That happens only
//! while a job stands still, so that a node with healthy jobs starts no helpers, and its automounts
//! expire.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use trainyard_shared::health::outage::USER_LOOKUP_FAILS;

use super::storage::{self, Storage};
use super::volumes::{RESPONSE_TIMEOUT, VolumeRequest, failure};
use crate::isolation::paths::UserPath;
use crate::node::host::Host;
use crate::observed::condition::warning;
use crate::os::mountinfo::{self, MountEntry};
use crate::process::helper::Helper;

/// Types of file systems that depend on a server, besides `fuse.*`.
const NETWORK_KINDS: [&str; 14] = [
    "nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "gpfs", "beegfs", "wekafs", "panfs", "afs",
    "9p", "virtiofs", "fuse",
];
/// Most mounts that are checked.
const MAX_MOUNTS: usize = 64;
/// Shortest pause between two checks.
const PAUSE: Duration = Duration::from_secs(5);
/// The user of the checks.
const ROOT: u32 = 0;

/// Checks on request, and reports the directory service.
pub(super) async fn watch(host: Arc<Host>) {
    let (checks, owners) = (&host.hung_storage.checks, &host.facts.owners);
    let checking = async {
        loop {
            checks.requested.notified().await;
            *checks.started.lock() = Some(Instant::now());
            let mut mounts = network_mounts(&host);
            mounts.retain(|mount| !is_reported(&host, mount));
            tokio::join!(failing(&host, mounts), owners.check_service(&host.helper));
            *checks.started.lock() = None;
            sleep(PAUSE).await;
        }
    };
    let report = |outage: Option<String>| {
        let condition = outage.map(|message| warning(USER_LOOKUP_FAILS, message));
        host.observed
            .set_conditions("users", Vec::from_iter(condition));
    };
    tokio::join!(checking, owners.probe(&host.helper, report));
}

/// The name of a network mount of the host that holds one of these paths and does not work. It is
/// reported until it does.
pub(crate) async fn failing_mount_of(host: &Arc<Host>, paths: &[UserPath]) -> Option<String> {
    let mut mounts = network_mounts(host);
    mounts.retain(|mount| paths.iter().any(|path| path.starts_with(&mount.target)));
    match mounts.iter().find(|mount| is_reported(host, mount)) {
        Some(mount) => Some(storage_of(mount).name),
        None => failing(host, mounts).await,
    }
}

/// Checks the mounts at the same time, reports those that do not work, and returns the name of one.
async fn failing(host: &Arc<Host>, mut mounts: Vec<MountEntry>) -> Option<String> {
    let mut file_systems = BTreeSet::new();
    mounts.retain(|mount| file_systems.insert(mount.number.clone()));
    let mut checks = JoinSet::new();
    for mount in mounts.into_iter().take(MAX_MOUNTS) {
        let helper = host.helper.clone();
        checks.spawn(async move {
            let works = works(&helper, mount.target.clone(), RESPONSE_TIMEOUT).await;
            (!works).then_some(mount)
        });
    }
    let mut name = None;
    for mount in checks.join_all().await.into_iter().flatten() {
        name = Some(storage_of(&mount).name);
        // A required mount has its own check and its own condition.
        if !host.hooks.config().required_mounts.contains(&mount.target) {
            report(host, mount);
        }
    }
    name
}

/// Reports a mount until it works again, or was unmounted or replaced.
fn report(host: &Arc<Host>, mount: MountEntry) {
    let helper = host.helper.clone();
    storage::probe(host, storage_of(&mount), move |deadline| {
        let (helper, mount) = (helper.clone(), mount.clone());
        async move {
            let is_mounted = || matches!(mountinfo::find(&mount.target), Ok(Some(now)) if now.number == mount.number);
            let unmounted = async {
                while is_mounted() {
                    sleep(PAUSE).await;
                }
            };
            let has_recovered = tokio::select! {
                works = works(&helper, mount.target.clone(), deadline) => works,
                () = unmounted => true,
            };
            // A mount that fails answers at once.
            if !has_recovered {
                sleep(PAUSE).await;
            }
            has_recovered
        }
    });
}

async fn works(helper: &Helper, path: PathBuf, deadline: Duration) -> bool {
    failure(
        &helper
            .ask_within(VolumeRequest { path, daemon: None }, deadline)
            .await,
    )
    .is_none()
}

fn is_reported(host: &Host, mount: &MountEntry) -> bool {
    host.hung_storage.contains(&storage_of(mount)) || host.hooks.has_failed(&mount.target)
}

fn storage_of(mount: &MountEntry) -> Storage {
    Storage {
        name: format!(
            "the storage at {} ({})",
            mount.target.display(),
            mount.device
        ),
        uid: ROOT,
    }
}

/// Without the volumes that the agent has mounted, which [`super::volumes`] checks.
fn network_mounts(host: &Host) -> Vec<MountEntry> {
    let mut mounts = mountinfo::table().unwrap_or_default();
    mounts.retain(|mount| is_network(mount) && !mount.target.starts_with(&host.dirs.data));
    mounts
}

/// A user's own FUSE mount does not count: its user could make it hang.
fn is_network(mount: &MountEntry) -> bool {
    let has_server = NETWORK_KINDS.contains(&&*mount.kind) || mount.kind.starts_with("fuse.");
    has_server && mount.user.is_none_or(|user| user == ROOT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_administrators_network_mounts_are_checked() {
        let table = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
                     2 1 0:51 / /home rw - nfs4 nas:/home rw\n\
                     3 1 0:52 / /data rw - fuse.juicefs data rw,user_id=0\n\
                     4 2 0:53 / /home/ann/laptop rw - fuse.sshfs laptop: rw,user_id=2001\n\
                     5 1 0:54 / /net rw - autofs auto.net rw\n";
        let mounts = mountinfo::parse_table(table).into_iter().filter(is_network);
        let names: Vec<String> = mounts.map(|mount| storage_of(&mount).name).collect();
        assert_eq!(
            names,
            [
                "the storage at /home (nas:/home)",
                "the storage at /data (data)"
            ]
        );
    }
}
