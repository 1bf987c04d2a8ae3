//! Says when the agent's own disk is so full that jobs would fail for it.

use std::path::Path;

use nix::sys::statvfs::statvfs;
use trainyard_proto::v1::NodeCondition;

use crate::condition::error;

/// A job needs some room for its state and its logs.
const LEAST_BYTES: u64 = 64 << 20;
/// And some files.
const LEAST_FILES: u64 = 1_000;

/// What is wrong with the disk of a directory. It is well again once there is twice as much room, so that the node does not come and go.
pub(super) fn look(directory: &Path, before: Option<&NodeCondition>) -> Option<NodeCondition> {
    let disk = statvfs(directory).ok()?;
    let bytes = disk.blocks_available().saturating_mul(disk.fragment_size());
    // Some file systems do not count files.
    let files = match disk.files() {
        0 => u64::MAX,
        _ => disk.files_available(),
    };
    judge(bytes, files, directory, before)
}

fn judge(
    bytes: u64,
    files: u64,
    directory: &Path,
    before: Option<&NodeCondition>,
) -> Option<NodeCondition> {
    let factor = if before.is_some() { 2 } else { 1 };
    let what = if bytes < LEAST_BYTES * factor {
        format!("less than {} MiB", LEAST_BYTES >> 20)
    } else if files < LEAST_FILES * factor {
        format!("fewer than {LEAST_FILES} files")
    } else {
        return None;
    };
    // As long as it lasts it is told in the same words, or each look would be news.
    let message = format!(
        "the disk of {} has room for {what}: free some",
        directory.display()
    );
    before.cloned().or(Some(error("DiskFull", message)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_full_until_there_is_twice_the_room() {
        let at = |mib: u64, files, before: Option<&NodeCondition>| {
            judge(mib << 20, files, Path::new("/data"), before)
        };
        assert_eq!(at(64, 5_000, None), None);
        let full = at(63, 5_000, None).unwrap();
        assert_eq!(
            full.message,
            "the disk of /data has room for less than 64 MiB: free some"
        );
        assert_eq!(at(100, 5_000, Some(&full)).as_ref(), Some(&full));
        assert_eq!(at(128, 5_000, Some(&full)), None);
        assert!(at(64, 999, None).unwrap().message.contains("1000 files"));
    }
}
