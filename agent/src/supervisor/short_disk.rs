//! Makes room on a disk that is short of space: caches first, and then results, oldest first.
//!
//! Results go only if jobs need the space, which is while one runs, or if the node accepts none
//! because its disk is full. They are selected once by their sizes, because some file systems show
//! freed space late.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use super::Supervisor;
use super::retention::{self, Surplus};
use crate::layout::AttemptKey;
use crate::node::disk::{self, Amount, Space};
use crate::os::clock;
use crate::storage::volumes::remote::cache;

/// Time between two checks of the disk, and between the steps of making room.
const INTERVAL: Duration = Duration::from_secs(5);
const STEP: Duration = Duration::from_millis(200);
/// The reason that users are given.
const SHORT: &str = "the node's disk was nearly full";

/// What is removed next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The cache of object stores is being emptied.
    Blocks,
    /// Also working directories without results.
    Caches,
    Results,
}

impl Supervisor {
    /// Checks the disk, and takes the next step if it is short of space.
    pub(super) fn make_room(&mut self) {
        // A full disk is left to `reclaim`.
        let is_due = self.stage.is_none() && !self.is_disk_full && !self.host.trash.is_pending();
        if is_due && !self.is_idle() && self.lacks(1).is_some() {
            let device = |path: PathBuf| path.metadata().ok().map(|found| found.dev());
            if device(self.host.mounted.remote_root()) == device(self.host.dirs.jobs()) {
                self.remove_blocks(cache::empty);
            }
            self.stage = Some(Stage::Blocks);
        }
        while let Some(stage) = self.stage.filter(|_| !self.is_removing()) {
            self.stage = match (stage, self.lacks(2)) {
                (_, None) => None,
                // Nothing else goes unless the disk would be short without any block.
                (Stage::Blocks, Some(_)) => self.lacks(1).map(|_| Stage::Caches),
                (Stage::Caches, Some(_)) => {
                    let ended = self.ended.all().into_iter();
                    let unchanged = ended.filter(|it| it.is_unchanged && it.left_bytes.is_some());
                    let surplus = Surplus {
                        left: unchanged.map(|it| it.key).collect(),
                        ..Surplus::default()
                    };
                    self.remove(&surplus, true, Some(SHORT));
                    Some(Stage::Results)
                }
                (Stage::Results, Some(lacking)) => {
                    self.remove(&self.oldest_results(lacking), false, Some(SHORT));
                    None
                }
            };
        }
        self.next_check = Instant::now() + self.stage.map_or(INTERVAL, |_| STEP);
    }

    /// The results that go from a full disk: none, unless the node then accepts jobs again.
    pub(super) fn results_for_full_disk(&self) -> Surplus {
        let space = Space::of(&self.host.dirs.jobs()).filter(|_| self.keep.free_part > 0);
        let Some(least) = space.as_ref().and_then(disk::lacks_to_recover) else {
            return Surplus::default();
        };
        if retention::enough(&self.results().1, least).is_none() {
            return Surplus::default();
        }
        let wanted = self.lacks(2).unwrap_or_default();
        self.oldest_results(Amount {
            bytes: wanted.bytes.max(least.bytes),
            files: wanted.files.max(least.files),
        })
    }

    /// See [`retention::lacking`]. Working directories may have their own disk.
    fn lacks(&self, parts: u64) -> Option<Amount> {
        retention::lacking(&Space::of(&self.host.dirs.jobs())?, self.keep, parts)
    }

    fn oldest_results(&self, lacking: Amount) -> Surplus {
        let (mut left, sizes) = self.results();
        left.truncate(retention::enough(&sizes, lacking).unwrap_or(usize::MAX));
        Surplus {
            left,
            ..Surplus::default()
        }
    }

    /// The working directories that no unfinished attempt needs, oldest first, and their sizes.
    fn results(&self) -> (Vec<AttemptKey>, Vec<Amount>) {
        let (mut ended, used) = (self.ended.all(), self.used_directories());
        ended.sort_by_key(|ended| ended.epoch);
        let results = ended.into_iter().filter_map(|ended| {
            let size = Amount {
                bytes: ended.left_bytes?,
                files: self.host.observed.files(&ended.key)?.borrow().left_files,
            };
            (!used.contains(&self.host.scratch_of(&ended.key))).then_some((ended.key, size))
        });
        results.unzip()
    }

    /// Renames the caches that no unfinished attempt uses, so that a job that starts during their
    /// removal gets a new one. Returns their paths. Only users without a home have a cache here.
    pub(super) fn set_caches_aside(&self) -> Vec<PathBuf> {
        let alive = self.host.observed.files_where(|_, files| files.alive);
        let accounts = alive.into_iter().filter_map(|(_, files)| files.credentials);
        let used: BTreeSet<String> = accounts.map(|account| account.uid.to_string()).collect();
        let caches = std::fs::read_dir(self.host.dirs.caches());
        let caches: Vec<_> = caches.into_iter().flatten().flatten().collect();
        let unused = caches
            .into_iter()
            .filter(|cache| !used.contains(&*cache.file_name().to_string_lossy()));
        let set_aside = |cache: std::fs::DirEntry| {
            let path = cache.path();
            let aside = path.with_extension(clock::unix_ms().to_string());
            // A full disk may refuse even this.
            std::fs::rename(&path, &aside).map_or(path, |()| aside)
        };
        unused.map(set_aside).collect()
    }

    /// `remove` gets the directory of the mounts' daemons.
    pub(super) fn remove_blocks(&mut self, remove: fn(&Path)) {
        let root = self.host.mounted.remote_root();
        if root.join("cache").exists() {
            self.removals
                .push(tokio::task::spawn_blocking(move || remove(&root)));
        }
    }

    pub(super) fn is_removing(&self) -> bool {
        self.host.trash.is_pending() || self.removals.iter().any(|removal| !removal.is_finished())
    }
}
