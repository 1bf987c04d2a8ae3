//! Checks that the node's volumes respond, and that its cluster's volumes have free space.
//!
//! Each volume is checked by a separate helper process, because the check hangs if the server is
//! down. A hung helper is left waiting and no second one is started, so helpers do not pile up. The
//! volume is healthy again when that helper responds.
//!
//! A failed cluster volume keeps new jobs off the node. A failed volume of a single job is only
//! reported, because other jobs do not need it.
//!
//! Condition `VolumeFails` (error): A volume of the node's cluster returns errors, or has not
//! responded for 15 seconds. The message names the server and its export. Fix: Check the file
//! server and the network. An export that was recreated (`Stale file handle`) is remounted
//! automatically.
//!
//! Condition `JobVolumeFails` (warning): An NFS volume or [remote
//! storage](docs/admin/remote-storage.md) that only one job has mounted returns errors or does not
//! respond, or a storage is [not mounted](docs/admin/faults.md#required-mounts). Other jobs do not
//! need that volume. Fix: Check the file server and the network, or mount the storage.
//!
//! Condition `VolumeFull` (warning): A volume of the node's cluster has less than 20 GiB and less
//! than 5% of its space free. Fix: Free some space. The condition clears when twice that much is
//! free.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::Instant;
use trainyard_proto::v1::{NodeCondition, NodeConditionSeverity};

use crate::layout::MountPoint;
use crate::node::host::Host;
use crate::observed::condition::{error, warning};
use crate::process::helper::{Failure, HelperError, Request};
use crate::storage::volumes::remote::{self, Daemon, Fault};
use crate::storage::volumes::{self, MountError, MountOrigin};

/// Between two looks.
const INTERVAL: Duration = Duration::from_secs(60);
/// While a volume fails.
const SOON: Duration = Duration::from_secs(10);
/// A volume that takes longer is of no use to jobs.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// After this a helper is given up and another one sent.
const HELPER_MAX: Duration = Duration::from_secs(3_600);
/// A volume is full when it has less room than this, and less than one part in so many.
const MIN_FREE_BYTES: u64 = 20 << 30;
const MIN_FREE_PART: u64 = 20;

/// Checks one volume.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VolumeRequest {
    pub(super) path: PathBuf,
    /// For a volume that the agent has mounted.
    pub(super) daemon: Option<Daemon>,
}

/// What a volume says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Volume {
    /// How much it can hold, and how much more; 0 and 0: it does not tell.
    Works { size: u64, free: u64 },
    /// The system's words.
    Fails(String),
    /// Its server knows it no more by the handle that the mount has. It never will again, but may
    /// know another mount.
    Stale,
    /// Its daemon has exited, or its credentials are refused. Another mount may work.
    Dead(String),
}

type Answer = Result<Volume, HelperError>;

impl Request for VolumeRequest {
    type Answer = Volume;
    const KIND: &'static str = "volume";

    fn what(&self) -> String {
        format!("checking {}", self.path.display())
    }

    fn perform(self) -> Result<Volume, Failure> {
        self.daemon.iter().for_each(Daemon::trim_log);
        match self.daemon.as_ref().map(remote::check) {
            Some(Err(Fault::Outage(why))) => return Ok(Volume::Fails(why)),
            Some(Err(Fault::Lasting(why))) => return Ok(Volume::Dead(why)),
            Some(Ok(())) | None => {}
        }
        Ok(match statvfs(&self.path) {
            Ok(found) => Volume::Works {
                size: found.blocks().saturating_mul(found.fragment_size()),
                free: found
                    .blocks_available()
                    .saturating_mul(found.fragment_size()),
            },
            Err(Errno::ESTALE) => Volume::Stale,
            // These errors affect all users. Others may only mean that the agent lacks permission.
            Err(errno @ (Errno::EIO | Errno::ENOTCONN | Errno::ETIMEDOUT | Errno::EHOSTDOWN)) => {
                Volume::Fails(errno.desc().to_owned())
            }
            Err(_) => Volume::Works { size: 0, free: 0 },
        })
    }
}

/// Checks the volumes periodically.
pub(super) async fn watch(host: Arc<Host>) {
    let mut looks: JoinSet<(PathBuf, Answer)> = JoinSet::new();
    // Since when each look is under way.
    let mut asked: BTreeMap<PathBuf, Instant> = BTreeMap::new();
    let mut found: BTreeMap<PathBuf, NodeCondition> = BTreeMap::new();
    loop {
        let (begun, volumes) = (Instant::now(), watched(&host));
        found.retain(|path, _| volumes.contains(path));
        for path in volumes {
            if let Entry::Vacant(entry) = asked.entry(path.clone()) {
                entry.insert(begun);
                let helper = host.helper.clone();
                let daemon = Some(host.mounted.daemon(&path));
                // A waiting helper would prevent the unmount of a job's volume.
                let most = if path.starts_with(host.dirs.mounts()) {
                    HELPER_MAX
                } else {
                    RESPONSE_TIMEOUT
                };
                looks.spawn(async move {
                    let request = VolumeRequest {
                        path: path.clone(),
                        daemon,
                    };
                    (path, helper.ask_within(request, most).await)
                });
            }
        }
        let mut is_over = false;
        while !is_over {
            let pause = if found.values().any(is_error) {
                SOON
            } else {
                INTERVAL
            };
            let late = asked.values().map(|since| *since + RESPONSE_TIMEOUT);
            let late = late.filter(|late| *late > Instant::now()).min();
            let next = begun + pause;
            tokio::select! {
                Some(Ok((path, answer))) = looks.join_next() => {
                    asked.remove(&path);
                    let is_clusters = path.starts_with(host.dirs.mounts());
                    if is_clusters && matches!(answer, Ok(Volume::Stale | Volume::Dead(_))) {
                        host.cluster_mounts.say_stale(&path);
                    }
                    let before = found.remove(&path);
                    let now = judge(&path, answer, before);
                    found.extend(now.and_then(|now| told(&host, path, now)));
                }
                () = host.cluster_mounts.suspects() => is_over = true,
                () = tokio::time::sleep_until(late.map_or(next, |late| late.min(next))) => {
                    is_over = Instant::now() >= next;
                }
            }
            for (path, since) in &asked {
                let known = found.get(path).map_or("", |known| &known.name);
                if since.elapsed() >= RESPONSE_TIMEOUT && matches!(known, "" | "VolumeFull") {
                    let silent = fails(path, "is not responding");
                    found.extend(told(&host, path.clone(), silent));
                }
            }
            let conditions = found.values().cloned().collect();
            host.observed.set_conditions("volumes", conditions);
        }
    }
}

/// The volumes of the cluster that the node is set up for, or whose jobs run there; and what single
/// jobs have mounted by NFS or through a binding, each file system once. (A helper that waits for
/// another file system may not even die.)
fn watched(host: &Host) -> BTreeSet<PathBuf> {
    let (of_clusters, of_jobs) = (host.dirs.mounts(), host.dirs.jobs());
    let mut seen = BTreeSet::new();
    let mut is_watched = |path: &PathBuf| match host.mounted.get(path) {
        None | Some(MountOrigin::Directory) => false,
        Some(_) if path.starts_with(&of_clusters) => true,
        Some(MountOrigin::Mount(_)) if path.starts_with(&of_jobs) => {
            let device = volumes::device_at(path);
            let has_daemon = host.mounted.daemon(path).exists();
            device.is_some_and(|device| (device.is_in_kernel || has_daemon) && seen.insert(device))
        }
        Some(_) => false,
    };
    let mut targets = host.mounted.targets();
    targets.retain(|path| is_watched(path));
    targets.into_iter().collect()
}

/// Checks the volumes of a job whose task has failed, and returns the first error.
pub(crate) async fn broken(host: &Host, points: Vec<MountPoint>) -> Option<MountError> {
    let mut looks = JoinSet::new();
    for point in points {
        let helper = host.helper.clone();
        let request = VolumeRequest {
            path: point.target.clone(),
            daemon: Some(host.mounted.daemon(&point.target)),
        };
        looks.spawn(async move { (point, helper.ask_within(request, RESPONSE_TIMEOUT).await) });
    }
    while let Some(looked) = looks.join_next().await {
        let Ok((point, answer)) = looked else {
            continue;
        };
        if let Some(why) = failure(&answer) {
            host.cluster_mounts.mark_suspect();
            return Some(MountError::broken(&point, &why));
        }
    }
    None
}

/// Why a volume is of no use.
pub(super) fn failure(answer: &Answer) -> Option<String> {
    match answer {
        Ok(Volume::Works { .. }) => None,
        Ok(Volume::Fails(why) | Volume::Dead(why)) => Some(why.clone()),
        Ok(Volume::Stale) => Some(Errno::ESTALE.desc().to_owned()),
        Err(HelperError::Deadline { .. }) => Some("no response".to_owned()),
        // The host itself is ill, and says so elsewhere.
        Err(_) => None,
    }
}

fn fails(path: &Path, how: &str) -> NodeCondition {
    let device = volumes::device_at(path).map(|device| format!(" ({})", device.name));
    let message = format!(
        "the volume at {}{} {how}: check its server and the network",
        path.display(),
        device.unwrap_or_default()
    );
    error("VolumeFails", message)
}

fn is_error(found: &NodeCondition) -> bool {
    found.severity() == NodeConditionSeverity::Error
}

/// A volume with the condition to report for it.
fn told(host: &Host, path: PathBuf, found: NodeCondition) -> Option<(PathBuf, NodeCondition)> {
    let found = if path.starts_with(host.dirs.mounts()) {
        Some(found)
    } else {
        of_a_job(found)
    };
    found.map(|found| (path, found))
}

/// What is wrong with a volume that a single job has mounted.
fn of_a_job(found: NodeCondition) -> Option<NodeCondition> {
    is_error(&found).then(|| warning("JobVolumeFails", found.message))
}

/// Evaluates a response. A full volume keeps its message until it has twice the minimum space.
fn judge(path: &Path, answer: Answer, before: Option<NodeCondition>) -> Option<NodeCondition> {
    match answer {
        Ok(Volume::Works { size, free }) => {
            let before = before.filter(|before| before.name == "VolumeFull");
            let factor = if before.is_some() { 2 } else { 1 };
            let is_full = free < MIN_FREE_BYTES * factor && free < size / MIN_FREE_PART * factor;
            let message = || {
                let (path, free) = (path.display(), trainyard_shared::text::size::format(free));
                format!("the volume at {path} is nearly full, with {free} left: free some space")
            };
            is_full.then(|| before.unwrap_or_else(|| warning("VolumeFull", message())))
        }
        Err(HelperError::Deadline { .. }) => Some(fails(path, "is not responding")),
        answer => failure(&answer).map(|why| fails(path, &format!("fails ({why})"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_full_until_there_is_twice_the_room() {
        let path = Path::new("/m/logs");
        let look = |free_gib: u64, before| {
            let (size, free) = (1_000 << 30, free_gib << 30);
            judge(path, Ok(Volume::Works { size, free }), before)
        };
        assert_eq!(look(20, None), None);
        let full = look(19, None).unwrap();
        assert_eq!(
            full.message,
            "the volume at /m/logs is nearly full, with 20 GB left: free some space"
        );
        assert_eq!(look(39, Some(full.clone())).as_ref(), Some(&full));
        assert_eq!(look(40, Some(full)), None);
        let small = Volume::Works {
            size: 10 << 30,
            free: 1 << 30,
        };
        assert_eq!(judge(path, Ok(small), None), None, "a tenth is left");
        let silent = Volume::Works { size: 0, free: 0 };
        assert_eq!(judge(path, Ok(silent), None), None);
    }

    #[test]
    fn one_that_fails_says_how() {
        let stale = Ok(Volume::Fails("Stale file handle".to_owned()));
        let found = judge(Path::new("/m/logs"), stale, None).unwrap();
        assert!(
            found.message.contains("fails (Stale file handle)"),
            "{found:?}"
        );
        assert_eq!(
            judge(Path::new("/m/logs"), Ok(Volume::Stale), None),
            Some(found.clone())
        );
        let told = of_a_job(found).unwrap();
        assert_eq!(told.severity(), NodeConditionSeverity::Warning);
        let there = VolumeRequest {
            path: "/".into(),
            daemon: None,
        }
        .perform()
        .ok()
        .unwrap();
        assert!(matches!(there, Volume::Works { size: 1.., .. }));
    }
}
