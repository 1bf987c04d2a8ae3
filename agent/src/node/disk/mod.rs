//! Monitors the disk of the data directory, and sets a node condition when jobs would fail there.
//!
//! Nothing is removed here. The supervisor frees space when the disk is full, and runners ask
//! whether the disk explains a failure.
//!
//! Condition `DiskFails` (error): The
//! [disk](docs/admin/disks.md#when-an-agents-disk-is-full-or-fails) of the agent's `data_dir` is
//! read-only or returns I/O errors. Fix: Check the kernel log, then repair or remount the file
//! system.
//!
//! Condition `DiskFull` (error): That disk has less than 64 MiB or 1,000 inodes free. Fix: The
//! agent [frees what it safely can](docs/admin/disks.md#when-an-agents-disk-is-full-or-fails), and
//! the message lists the results that remain. The condition clears when twice that much is free.

pub(crate) mod space;
mod speed;
pub(crate) mod state;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use trainyard_proto::v1::NodeCondition;
use trainyard_shared::names::JobName;
use trainyard_shared::text::plural;

use crate::node::host::Host;
use crate::observed::condition::error;
use crate::os::clock;

pub use space::Amount;
use space::MIN_FREE;
pub(crate) use space::{Space, size};
pub use state::Disk;
pub(crate) use state::KeptWorkdir;
pub(crate) use usage::usage;

const INTERVAL: Duration = Duration::from_secs(5);
/// A full disk recovers with twice the least space, so that the node does not come and go.
const ENOUGH: Amount = Amount {
    bytes: 2 * MIN_FREE.bytes,
    files: 2 * MIN_FREE.files,
};
/// Most jobs that the condition names.
const NAMED_MAX: usize = 3;
/// Smaller results are not worth naming.
const NAMED_MIN: Amount = Amount {
    bytes: 1 << 20,
    files: 100,
};

/// Checks the disk for as long as the runtime lives.
pub async fn watch(host: Arc<Host>) {
    speed::start(&host);
    loop {
        tokio::time::sleep(INTERVAL).await;
        probe(&host).await;
    }
}

/// Checks the disk now, also by creating a file, and updates the node's condition. Returns whether
/// it cannot be written at all.
pub async fn probe(host: &Host) -> bool {
    let dirs = host.dirs.clone();
    let space = tokio::task::spawn_blocking(move || Space::worst(&dirs, true)).await;
    let Ok(Some(space)) = space else {
        return false;
    };
    let fails = space.failure.is_some();
    note(host, space);
    fails
}

/// Updates the node's condition at once if the disk is short of space. Cheap enough for the end of
/// every attempt.
pub(crate) fn check_space(host: &Host) {
    let space = Space::worst(&host.dirs, false);
    if let Some(space) = space.filter(|space| shortage(space, false).is_some()) {
        note(host, space);
    }
}

fn note(host: &Host, space: Space) {
    let disk = &host.disk;
    let was_full = disk.shortage.borrow().is_some();
    let lacking = shortage(&space, was_full);
    let mut known = disk.known.lock();
    let found = condition(&space, lacking, &known.kept);
    if space.refuses() {
        known.refused = Some((clock::boottime_ns(), space));
    }
    drop(known);
    host.observed
        .set_conditions("disk", found.into_iter().collect());
    if was_full || lacking.is_some() {
        disk.shortage.send_replace(lacking);
    }
}

/// What a disk lacks before a node that was full accepts jobs again.
pub(crate) fn lacks_to_recover(space: &Space) -> Option<Amount> {
    shortage(space, true)
}

/// What must be freed; `None` if the disk is not full, or if freeing cannot help.
fn shortage(space: &Space, was_full: bool) -> Option<Amount> {
    let least = if was_full { ENOUGH } else { MIN_FREE };
    let is_full = space.free.bytes < least.bytes || space.free.files < least.files;
    (is_full && space.failure.is_none()).then(|| Amount {
        bytes: ENOUGH.bytes.saturating_sub(space.free.bytes),
        files: ENOUGH.files.saturating_sub(space.free.files),
    })
}

/// The message has no current figures: each change of it is an entry in the schedulers' log.
fn condition(
    space: &Space,
    lacking: Option<Amount>,
    kept: &[KeptWorkdir],
) -> Option<NodeCondition> {
    let directory = space.directory.display();
    if let Some(failure) = space.failure {
        let why = failure.desc();
        let message = format!(
            "the disk of {directory} cannot be written ({why}): check the kernel's log, then repair or remount the file system"
        );
        return Some(error("DiskFails", message));
    }
    let by_bytes = lacking?.bytes > 0;
    let mut message = if by_bytes {
        format!(
            "the disk of {directory} is full: jobs need {} of free space",
            size(ENOUGH.bytes)
        )
    } else {
        format!(
            "the disk of {directory} is out of inodes: jobs need {} free inodes",
            ENOUGH.files
        )
    };
    let weight = |amount: Amount| if by_bytes { amount.bytes } else { amount.files };
    let mut largest: Vec<&KeptWorkdir> = kept.iter().collect();
    largest.retain(|kept| weight(kept.size) >= weight(NAMED_MIN));
    largest.sort_by_key(|kept| std::cmp::Reverse(weight(kept.size)));
    for kept in largest.into_iter().take(NAMED_MAX) {
        let Ok(job) = kept.job.parse::<JobName>() else {
            continue;
        };
        let amount = if by_bytes {
            size(kept.size.bytes)
        } else {
            plural::count(kept.size.files, "file")
        };
        let (workspace, experiment) = (job.workspace(), job.experiment());
        let (workspace, experiment, job) = (workspace.id(), experiment.id(), job.id());
        message.push_str(&format!(
            "; job {job} keeps {amount} of results there, which you can remove with `trainyard job delete -n {workspace}/{experiment}/{job}`"
        ));
    }
    Some(error("DiskFull", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(mib: u64, files: u64) -> Space {
        Space {
            directory: "/data".into(),
            free: Amount {
                bytes: mib << 20,
                files,
            },
            ..Space::default()
        }
    }

    #[test]
    fn a_disk_is_full_until_there_is_twice_the_room() {
        let lacks = |mib, files, was_full| {
            shortage(&space(mib, files), was_full).map(|it| (it.bytes >> 20, it.files))
        };
        assert_eq!(lacks(64, 5_000, false), None);
        assert_eq!(lacks(63, 5_000, false), Some((65, 0)));
        assert_eq!(lacks(100, 5_000, true), Some((28, 0)));
        assert_eq!(lacks(128, 5_000, true), None);
        assert_eq!(lacks(500, 999, false), Some((0, 1_001)));
    }

    #[test]
    fn the_condition_names_the_results_that_fill_the_disk() {
        let kept = |id: &str, mib: u64, files| KeptWorkdir {
            job: format!("workspaces/w/experiments/e/jobs/{id}"),
            size: Amount {
                bytes: mib << 20,
                files,
            },
        };
        let kept = [kept("many", 0, 9_000), kept("large", 200, 1)];
        let said = |space: Space| {
            condition(&space, shortage(&space, false), &kept)
                .unwrap()
                .message
        };
        assert_eq!(
            said(space(1, 5_000)),
            "the disk of /data is full: jobs need 134 MB of free space; job large keeps 210 MB of results there, \
             which you can remove with `trainyard job delete -n w/e/large`"
        );
        let inodes = said(space(500, 0));
        assert!(
            inodes.contains("job many keeps 9000 files") && !inodes.contains("large"),
            "{inodes}"
        );
    }
}
