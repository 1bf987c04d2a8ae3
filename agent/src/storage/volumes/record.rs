//! Records the agent's mounts in `DATA/mounted.json`. Nothing is unmounted unless it is recorded
//! there.
//!
//! An entry is written before the mount, so an agent that dies meanwhile leaves no unknown mount,
//! and is removed after the unmount. A mount that already existed belongs to an administrator: the
//! agent uses it and leaves it in place.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::known::KnownMounts;
use super::remote::Daemon;
use crate::os::file::{load_json, replace_json};
use crate::os::mountinfo::MountEntry;

/// Detached file systems that are remembered.
const DETACHED_MAX: usize = 1_000;

/// File systems that automatically mount the server's nested exports on access.
const NESTING: [&str; 4] = ["nfs", "nfs4", "cifs", "smb3"];

/// What there is at a mount point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountOrigin {
    /// A symbolic link of the agent's.
    Link,
    /// What the agent mounted there and below. `None`: it was about to, where nothing was, so that
    /// whatever is there is it.
    Mount(Option<Vec<FileSystem>>),
    /// An empty directory: the mount ended with an earlier boot.
    Directory,
    /// An administrator's mount.
    Found,
}

/// A file system at its mount point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSystem {
    target: PathBuf,
    kind: String,
    device: String,
}

impl From<MountEntry> for FileSystem {
    fn from(mounted: MountEntry) -> FileSystem {
        FileSystem {
            target: mounted.target,
            kind: mounted.kind,
            device: mounted.device,
        }
    }
}

impl MountOrigin {
    /// Whether a mount is the agent's.
    pub(super) fn includes(&self, mounted: &MountEntry) -> bool {
        match self {
            MountOrigin::Mount(None) => true,
            MountOrigin::Mount(Some(known)) => {
                let by_itself = |volume: &FileSystem| {
                    NESTING.contains(&volume.kind.as_str())
                        && volume.kind == mounted.kind
                        && mounted.target != volume.target
                        && mounted.target.starts_with(&volume.target)
                };
                known.contains(&mounted.clone().into()) || known.iter().any(by_itself)
            }
            MountOrigin::Link | MountOrigin::Directory | MountOrigin::Found => false,
        }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Entries {
    /// Mounts end with their boot.
    boot_id: String,
    made: BTreeMap<PathBuf, MountOrigin>,
    /// File systems that were detached while something used them, by the number that the kernel
    /// gave them.
    detached: BTreeMap<String, PathBuf>,
}

/// The record, on the disk at every moment.
#[derive(Debug)]
pub struct MountRecord {
    path: PathBuf,
    entries: Mutex<Entries>,
    /// Held for reading by each mount that is under way.
    pub(super) mounting: tokio::sync::RwLock<()>,
    /// The host's own mounts that hold storages. They have a file beside this record.
    pub(crate) known: Arc<KnownMounts>,
}

impl MountRecord {
    /// Reads the record. One that is missing or damaged is empty.
    #[must_use]
    pub fn open(path: PathBuf, boot_id: &str) -> MountRecord {
        let mut entries: Entries = load_json(&path).unwrap_or_default();
        if entries.boot_id != boot_id {
            entries.boot_id = boot_id.to_owned();
            entries.detached.clear();
            entries.made.retain(|_, made| *made != MountOrigin::Found);
            for made in entries.made.values_mut() {
                if matches!(made, MountOrigin::Mount(_)) {
                    *made = MountOrigin::Directory;
                }
            }
        }
        MountRecord {
            known: Arc::new(KnownMounts::open(path.with_file_name("known-mounts.json"))),
            path,
            entries: Mutex::new(entries),
            mounting: tokio::sync::RwLock::default(),
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut Entries) -> T) -> io::Result<T> {
        let mut entries = self.entries.lock();
        let result = change(&mut entries);
        replace_json(&self.path, &*entries)?;
        Ok(result)
    }

    /// What is at a mount point, as far as the agent had to do with it.
    #[must_use]
    pub fn get(&self, target: &Path) -> Option<MountOrigin> {
        self.entries.lock().made.get(target).cloned()
    }

    /// The agent's data directory.
    pub(super) fn data_dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// The directory of the FUSE daemons that the agent starts.
    pub(crate) fn remote_root(&self) -> PathBuf {
        self.path.with_file_name("remote")
    }

    /// The daemon of a mount point, which exists only for remote storage.
    pub(crate) fn daemon(&self, target: &Path) -> Daemon {
        Daemon::new(&self.remote_root(), target)
    }

    /// How many volumes are mounted.
    #[must_use]
    pub fn mounts(&self) -> usize {
        let entries = self.entries.lock();
        let made = entries.made.values();
        made.filter(|made| matches!(made, MountOrigin::Mount(_)))
            .count()
    }

    /// All mount points.
    #[must_use]
    pub fn targets(&self) -> Vec<PathBuf> {
        self.entries.lock().made.keys().cloned().collect()
    }

    pub(super) fn put(&self, target: &Path, made: MountOrigin) -> io::Result<()> {
        if self.get(target).as_ref() == Some(&made) {
            return Ok(());
        }
        self.change(|entries| drop(entries.made.insert(target.to_owned(), made)))
    }

    pub(super) fn forget(&self, target: &Path) -> io::Result<()> {
        self.change(|entries| drop(entries.made.remove(target)))
    }

    /// Records a file system that is detached but still in use.
    pub(super) fn detached(&self, mounted: &MountEntry) -> io::Result<()> {
        self.change(|entries| {
            if entries.detached.len() < DETACHED_MAX {
                let target = mounted.target.clone();
                entries.detached.insert(mounted.number.clone(), target);
            }
        })
    }

    /// Whether something may still use a file system that was detached.
    pub(super) fn is_detached(&self, number: &str) -> bool {
        self.entries.lock().detached.contains_key(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounted(device: &str) -> MountEntry {
        MountEntry {
            id: String::new(),
            target: "/d/x".into(),
            kind: "nfs4".into(),
            device: device.into(),
            number: "0:40".into(),
            ..MountEntry::default()
        }
    }

    #[test]
    fn it_outlives_the_agent_and_its_mounts_end_with_the_boot() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("mounted.json");
        let record = MountRecord::open(path.clone(), "boot-1");
        let own = MountOrigin::Mount(Some(vec![mounted("nas:/a").into()]));
        record.put(Path::new("/d/x"), own.clone()).unwrap();
        record.put(Path::new("/d/link"), MountOrigin::Link).unwrap();
        record
            .put(Path::new("/d/theirs"), MountOrigin::Found)
            .unwrap();
        record.detached(&mounted("nas:/a")).unwrap();

        let again = MountRecord::open(path.clone(), "boot-1");
        assert_eq!(again.get(Path::new("/d/x")), Some(own.clone()));
        assert!(own.includes(&mounted("nas:/a")) && !own.includes(&mounted("nas:/b")));
        let mut below = mounted("nas:/a/home");
        below.target.push("home");
        assert!(own.includes(&below));
        below.kind = "ext4".into();
        assert!(!own.includes(&below));
        assert!(again.is_detached("0:40"));
        let rebooted = MountRecord::open(path.clone(), "boot-2");
        assert_eq!(
            rebooted.get(Path::new("/d/x")),
            Some(MountOrigin::Directory)
        );
        assert_eq!(rebooted.get(Path::new("/d/link")), Some(MountOrigin::Link));
        assert_eq!(rebooted.get(Path::new("/d/theirs")), None);
        assert!(!rebooted.is_detached("0:40"));

        std::fs::write(&path, "torn").unwrap();
        assert!(MountRecord::open(path, "boot-1").targets().is_empty());
    }
}
