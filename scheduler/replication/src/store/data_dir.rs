//! Prepares the data directory of a stopped member: initialises an empty directory with the
//! identity that the running members assigned, or moves damaged data aside.
//!
//! Nothing here deletes data. An interrupted operation leaves a directory that is either still
//! unused or refused at the next start. It must never leave a directory that starts empty under an
//! old identity.

use std::fs::File;
use std::path::{Path, PathBuf};

use trainyard_runtime::private_dir;

use crate::error::{StartError, StoreError};
use crate::membership::{Roster, member_of};
use crate::store::{LogStore, Owner, SledDisk, mark_of, owner, take_lock};

/// The files of a store, apart from the owner file.
const PARTS: [&str; 2] = ["log", "high-water"];

/// Whether no member has ever run on this directory.
pub fn is_unused(data_dir: &Path) -> bool {
    let there = |name: &str| data_dir.join(name).exists();
    let complete = match mark_of(data_dir) {
        Ok(Some(mark)) => mark > 0,
        Ok(None) => there("log/db"),
        Err(_) => true,
    };
    !there(owner::NAME) && !complete
}

/// Creates the store of a member that [`crate::Change::Join`] has admitted. The member can then be
/// started.
pub fn join(
    data_dir: &Path,
    cluster_id: &str,
    raft_id: u64,
    roster: Roster,
) -> Result<(), StartError> {
    let owner = Owner {
        cluster_id: cluster_id.to_owned(),
        member_id: member_of(raft_id),
    };
    let disk = SledDisk::open(data_dir)?;
    LogStore::join(disk, &owner, raft_id, roster)?;
    owner::note(data_dir, &owner)
        .map_err(|error| StoreError::io(format!("writing to {}", data_dir.display()), &error))?;
    Ok(())
}

/// Refuses a directory whose member runs. Creates a directory that was lost with its disk.
pub fn check_idle(data_dir: &Path) -> Result<(), StartError> {
    let created = private_dir::create(data_dir);
    created.map_err(|error| StoreError::io(format!("creating {}", data_dir.display()), &error))?;
    take_lock(data_dir).map(drop)
}

/// Moves the data of a stopped member into a subdirectory, and returns its path. The owner file
/// stays, so that no member starts here before [`join`].
pub fn set_aside(data_dir: &Path) -> Result<PathBuf, StartError> {
    let _lock = take_lock(data_dir)?;
    let mut number = 1;
    let aside = loop {
        let path = data_dir.join(format!("set-aside-{number}"));
        if !path.exists() {
            break path;
        }
        number += 1;
    };
    let fail = |error: std::io::Error| {
        StoreError::io(
            format!("moving the data in {} aside", data_dir.display()),
            &error,
        )
    };
    std::fs::create_dir(&aside).map_err(fail)?;
    for part in PARTS.iter().filter(|part| data_dir.join(part).exists()) {
        std::fs::rename(data_dir.join(part), aside.join(part)).map_err(fail)?;
    }
    for directory in [aside.as_path(), data_dir] {
        let opened = File::open(directory);
        opened.and_then(|opened| opened.sync_all()).map_err(fail)?;
    }
    Ok(aside)
}

/// The highest term or log index in the data that [`set_aside`] has just moved to `aside`. 0 for
/// the data of another cluster.
pub fn highest_position(aside: &Path, cluster_id: &str) -> Result<u64, StartError> {
    let owner = aside.parent().and_then(owner::read);
    let Some(owner) = owner.filter(|owner| owner.cluster_id == cluster_id) else {
        return Ok(0);
    };
    let (_, stored) = LogStore::open(SledDisk::open(aside)?, &owner, &[])?;
    let last = stored.entries.last().map(|entry| entry.index);
    let index = last.unwrap_or(stored.truncated.index);
    Ok(index.max(stored.hard_state.term))
}
