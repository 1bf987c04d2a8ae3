//! Remembers the mount points that hold the node's storages, so that nothing uses the bare
//! directory below one, where the returning mount would hide the files.
//!
//! Only the path of a mount point counts, because device numbers and servers change. Only the mount
//! table is read, so no check can hang.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tracing::{info, warn};

use crate::os::file::{load_json, replace_durably};
use crate::os::mountinfo::{self, MountEntry};

/// A missing mount is reported for this long after it was last needed.
const REPORTED: Duration = Duration::from_secs(120);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Memory {
    /// The mount point that the paths in a directory need. That directory is the mount point
    /// itself, unless a symbolic link leads to it.
    mounts: BTreeMap<PathBuf, PathBuf>,
    /// The last `node accept`.
    accept_epoch: u64,
}

impl Memory {
    fn missing(&self, path: &Path, table: &[MountEntry]) -> Option<&PathBuf> {
        let mut needed = path.ancestors().filter_map(|above| self.mounts.get(above));
        needed.find(|mount| !is_mounted(mount, table))
    }

    /// `real`: the path without links. Returns whether anything has changed.
    fn learn(&mut self, path: &Path, real: &Path, table: &[MountEntry]) -> bool {
        let Some(mount) = holder(real, table).filter(|_| self.missing(path, table).is_none())
        else {
            return false;
        };
        let directory = if path.starts_with(mount) { mount } else { path };
        let before = self.mounts.insert(directory.to_owned(), mount.to_owned());
        before.as_deref() != Some(mount)
    }
}

fn is_mounted(mount: &Path, table: &[MountEntry]) -> bool {
    table.iter().any(|entry| entry.target == mount)
}

/// The administrator's mount point without which a path would lead elsewhere.
fn holder<'a>(path: &Path, table: &'a [MountEntry]) -> Option<&'a Path> {
    let above = table.iter().filter(|mount| path.starts_with(&mount.target));
    // A directory that is bound onto itself, for example to make it read-only, hides nothing.
    let is_on_itself = |mount: &MountEntry| {
        above.clone().any(|other| {
            let rest = mount.target.strip_prefix(&other.target);
            other.target != mount.target
                && other.number == mount.number
                && rest
                    .is_ok_and(|rest| Path::new(&other.root).join(rest) == Path::new(&mount.root))
        })
    };
    let candidates = above.clone().filter(|mount| {
        mount.target != Path::new("/")
            && mount.user.is_none_or(|user| user == 0)
            && !is_on_itself(mount)
    });
    // The mounts of autofs expire, and it never shows the directory below them.
    let mount = candidates.clone().find(|mount| mount.kind == "autofs");
    // An NFS client also mounts the nested exports of its server on demand.
    let is_nested = |mount: &MountEntry| {
        mount.kind.starts_with("nfs")
            && above.clone().any(|other| {
                other.target != mount.target
                    && mount.target.starts_with(&other.target)
                    && other.device.split(":/").next() == mount.device.split(":/").next()
            })
    };
    let lasting = candidates.filter(|mount| !is_nested(mount));
    let mount = mount.or_else(|| lasting.max_by_key(|mount| mount.target.as_os_str().len()));
    mount.map(|mount| mount.target.as_path())
}

/// The mount points that storages were seen on, in any boot.
#[derive(Debug)]
pub(crate) struct KnownMounts {
    file: PathBuf,
    memory: Mutex<Memory>,
    /// When each missing mount was last needed.
    wanted: Mutex<BTreeMap<PathBuf, Instant>>,
    /// Wakes when a missing mount is needed.
    pub(crate) refused: Notify,
}

impl KnownMounts {
    pub(super) fn open(file: PathBuf) -> Self {
        Self {
            memory: Mutex::new(load_json(&file).unwrap_or_default()),
            file,
            wanted: Mutex::default(),
            refused: Notify::new(),
        }
    }

    /// Notes the mount point of a storage that has just been used. `real`: its path without links.
    pub(crate) fn learn(&self, path: &Path, real: &Path) {
        // The agent's own mounts come and go.
        let is_own = (self.file.parent()).is_some_and(|data| real.starts_with(data));
        let table = mountinfo::table().unwrap_or_default();
        let mut memory = self.memory.lock();
        if !is_own && memory.learn(path, real, &table) {
            self.store(&memory);
        }
    }

    /// Why a path must not be used on this node now, if its mount is missing.
    pub(crate) fn refusal(&self, path: &Path, node: &str) -> Option<String> {
        let memory = self.memory.lock();
        // Without a table, every known mount is missing.
        memory.missing(path, &[])?;
        let mount = memory.missing(path, &mountinfo::table().ok()?)?;
        self.wanted.lock().insert(mount.clone(), Instant::now());
        self.refused.notify_one();
        Some(sentence(mount, node))
    }

    /// The same for each mount that was needed lately, and is still missing.
    pub(crate) fn refusals(&self, node: &str) -> Vec<String> {
        let mut wanted = self.wanted.lock();
        if !wanted.is_empty() {
            let table = mountinfo::table().unwrap_or_default();
            wanted.retain(|mount, last| last.elapsed() < REPORTED && !is_mounted(mount, &table));
        }
        wanted.keys().map(|mount| sentence(mount, node)).collect()
    }

    /// Forgets the missing mounts, once for each `node accept`.
    pub(crate) fn accept(&self, epoch: u64) {
        let mut memory = self.memory.lock();
        if [0, memory.accept_epoch].contains(&epoch) {
            return;
        }
        let Ok(table) = mountinfo::table() else {
            return;
        };
        memory.accept_epoch = epoch;
        let is_missing = |_: &PathBuf, mount: &mut PathBuf| !is_mounted(mount, &table);
        for (_, mount) in memory.mounts.extract_if(.., is_missing) {
            info!("{} is no longer expected to be mounted", mount.display());
        }
        self.wanted.lock().clear();
        self.store(&memory);
    }

    fn store(&self, memory: &Memory) {
        let bytes = serde_json::to_vec(memory).map_err(std::io::Error::from);
        if let Err(error) = bytes.and_then(|bytes| replace_durably(&self.file, &bytes)) {
            warn!(%error, "cannot record the mount points of storages");
        }
    }
}

fn sentence(mount: &Path, node: &str) -> String {
    format!(
        "{} is not mounted on {node}, and holds a storage; mount it, or run `trainyard node accept -n {node}` if it was removed on purpose",
        mount.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n";

    fn table(more: &str) -> Vec<MountEntry> {
        mountinfo::parse_table(format!("{ROOT}{more}"))
    }

    #[test]
    fn a_storage_needs_its_mount_point_with_any_device() {
        let mut memory = Memory::default();
        let (files, link) = (Path::new("/nas/files"), Path::new("/link"));
        let mounted = table("2 1 0:51 / /nas rw - nfs4 a:/x rw");
        assert!(!memory.learn(files, files, &table("")));
        assert!(memory.learn(files, files, &mounted) && !memory.learn(files, files, &mounted));
        assert!(memory.learn(link, files, &mounted));
        let moved = table("7 1 8:17 / /nas rw - xfs /dev/sdb1 rw");
        for path in [files, link, Path::new("/nas/other")] {
            assert_eq!(memory.missing(path, &table("")), Some(&"/nas".into()));
            assert_eq!(memory.missing(path, &moved), None);
        }
        assert_eq!(memory.missing("/nasty".as_ref(), &table("")), None);
    }

    #[test]
    fn mounts_that_come_and_go_are_not_expected() {
        let holder = |more| holder("/a/b/c".as_ref(), &table(more)).map(Path::to_owned);
        let automatic = "2 1 0:40 / /a rw - autofs auto.a rw\n3 2 0:51 / /a/b rw - nfs4 s:/b rw";
        let nested = "2 1 0:50 / /a rw - nfs4 s:/ rw\n3 2 0:51 / /a/b rw - nfs4 s:/b rw";
        for more in [automatic, nested] {
            assert_eq!(holder(more), Some("/a".into()));
        }
        assert_eq!(holder("2 1 8:1 /a/b /a/b ro - ext4 /dev/sda1 rw"), None);
        let elsewhere = "2 1 8:1 /share /a/b rw - ext4 /dev/sda1 rw";
        assert_eq!(holder(elsewhere), Some("/a/b".into()));
        assert_eq!(
            holder("2 1 0:53 / /a rw - fuse.sshfs l: rw,user_id=7"),
            None
        );
    }

    #[test]
    fn a_missing_mount_outlasts_a_restart_until_it_is_accepted() {
        let data = tempfile::tempdir().unwrap();
        let open = || KnownMounts::open(data.path().join("known"));
        let path = Path::new("/no-such-nas");
        let mut memory = Memory::default();
        memory.learn(
            path,
            path,
            &table("2 1 0:51 / /no-such-nas rw - nfs4 a:/x rw"),
        );
        open().store(&memory);
        let known = open();
        known.accept(0);
        let refusal = known.refusal(path, "n1").unwrap();
        assert_eq!(known.refusals("n1"), [refusal]);
        known.accept(7);
        assert!(known.refusals("n1").is_empty() && open().refusal(path, "n1").is_none());
    }
}
