//! Where the node's cache of object stores is, and how the agent empties it. The daemons of the
//! mounts fill it.
//!
//! Its blocks are never synced, so each boot has its own.

use std::path::{Path, PathBuf};

use trainyard_bucket::Cache;

use crate::os::clock;
use crate::os::removal::remove_tree;

/// `root`: the directory of all daemons.
pub(super) fn directory(root: &Path) -> PathBuf {
    root.join("cache").join(clock::boot_id())
}

/// Evicts all blocks. Jobs that are reading download them again.
pub(crate) fn empty(root: &Path) {
    Cache::new(directory(root)).trim_to(0);
}

pub(crate) fn remove_earlier(root: &Path) {
    let (current, all) = (directory(root), std::fs::read_dir(root.join("cache")));
    let all = all
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    for earlier in all.filter(|path| *path != current) {
        let _ = remove_tree(&earlier);
    }
}
