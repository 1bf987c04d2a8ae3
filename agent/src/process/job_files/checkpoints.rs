//! Finds when a job last saved a checkpoint, from the times of its files. Runs in the helper process, as the job's user.
//!
//! In a job's own directory, every file counts that is not a log or a picture. In a directory that other jobs may use too, the path
//! must look like that of a checkpoint. The search reads no file, follows no link and enters no mount.

use std::collections::BinaryHeap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use nix::dir::Dir;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{SFlag, fstatat};
use serde::{Deserialize, Serialize};

use crate::isolation::paths::{AsUser, UserPath};

/// Entries that are examined below one root, and in one directory.
const ENTRIES_MAX: usize = 4_000;
const DIRECTORY_ENTRIES_MAX: usize = 1_000;
/// Time for the search below one root.
const SEARCH_TIME: Duration = Duration::from_millis(500);
/// A file from further in the future has a wrong time.
const CLOCK_SKEW: Duration = Duration::from_secs(60);
/// Directories without checkpoints.
const SKIPPED: [&str; 4] = ["site-packages", "node_modules", "__pycache__", "wandb"];
/// Extensions of files that a job cannot resume from.
const OTHER_EXTENSIONS: [&str; 12] = [
    "log", "out", "err", "jsonl", "csv", "tmp", "part", "lock", "png", "jpg", "svg", "html",
];
/// Extensions of checkpoints.
const EXTENSIONS: [&str; 6] = ["pt", "pth", "safetensors", "h5", "keras", "distcp"];

/// Where to search.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Search {
    /// Directories of this job alone.
    pub own: Vec<UserPath>,
    /// Directories that other jobs may use too.
    pub shared: Vec<UserPath>,
}

/// The time of the newest checkpoint. Directories that cannot be read are left out.
pub(super) fn find(user: &AsUser<'_>, search: &Search) -> Option<SystemTime> {
    let own = search.own.iter().map(|root| (root, true));
    let roots = own.chain(search.shared.iter().map(|root| (root, false)));
    let found = roots.map(|(root, is_own)| newest(&user.open_own_directory(root).ok()?, is_own));
    found.max().flatten()
}

fn newest(root: &OwnedFd, is_own: bool) -> Option<SystemTime> {
    let files = files(root).into_iter();
    let found = files.filter(|(_, path)| is_checkpoint(&path.to_string_lossy(), is_own));
    found.map(|(time, _)| time).max()
}

/// Opens a path below `root` for reading.
pub(super) fn open(root: &OwnedFd, path: &Path, flags: OFlag) -> nix::Result<OwnedFd> {
    let resolve = ResolveFlag::RESOLVE_BENEATH
        | ResolveFlag::RESOLVE_NO_SYMLINKS
        | ResolveFlag::RESOLVE_NO_XDEV;
    let flags = flags | OFlag::O_RDONLY | OFlag::O_CLOEXEC;
    openat2(root, path, OpenHow::new().flags(flags).resolve(resolve))
}

/// The files below `root`, with the times of their last changes. Searches the directories that changed last first.
pub(super) fn files(root: &OwnedFd) -> Vec<(SystemTime, PathBuf)> {
    let (deadline, latest) = (Instant::now() + SEARCH_TIME, SystemTime::now() + CLOCK_SKEW);
    let mut directories = BinaryHeap::from([(None, PathBuf::from("."))]);
    let (mut found, mut left) = (Vec::new(), ENTRIES_MAX);
    while let Some((_, path)) = directories.pop().filter(|_| left > 0) {
        let Ok(mut directory) = open(root, &path, OFlag::O_DIRECTORY).and_then(Dir::from_fd) else {
            continue;
        };
        let entries = directory.iter().take(DIRECTORY_ENTRIES_MAX).flatten();
        let names = entries.map(|it| it.file_name().to_string_lossy().into_owned());
        let names = names.filter(|name| !name.starts_with('.') && !SKIPPED.contains(&&**name));
        for name in names.take(left).collect::<Vec<_>>() {
            if Instant::now() >= deadline {
                return found;
            }
            left -= 1;
            let Ok(stat) = fstatat(&directory, name.as_str(), AtFlags::AT_SYMLINK_NOFOLLOW) else {
                continue;
            };
            let time = u64::try_from(stat.st_mtime).ok().and_then(|seconds| {
                let nanos = u32::try_from(stat.st_mtime_nsec).ok()?;
                SystemTime::UNIX_EPOCH.checked_add(Duration::new(seconds, nanos))
            });
            let kind = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT;
            let path = path.join(name);
            if kind == SFlag::S_IFDIR {
                directories.push((time, path));
            } else if kind == SFlag::S_IFREG {
                found.extend(time.filter(|time| *time <= latest).map(|time| (time, path)));
            }
        }
    }
    found
}

fn is_checkpoint(path: &str, is_own: bool) -> bool {
    let path = path.to_lowercase();
    let name = path.rsplit('/').next().unwrap_or_default();
    let (stem, extension) = name.rsplit_once('.').unwrap_or((name, ""));
    let is_other = OTHER_EXTENSIONS.contains(&extension)
        || name.contains(".tfevents.")
        || matches!(stem, "log" | "metrics")
        || stem.starts_with("stdout")
        || stem.starts_with("stderr");
    let is_named = path.contains("checkpoint") || path.contains("ckpt");
    !is_other && (is_own || is_named || EXTENSIONS.contains(&extension))
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn logs_links_and_other_jobs_files_are_not_checkpoints() {
        let dir = tempfile::tempdir().unwrap();
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        std::fs::create_dir_all(dir.path().join("out/checkpoint-2")).unwrap();
        for (name, seconds) in [
            ("model.pt", 10),
            ("out/checkpoint-2/state.json", 20),
            ("step", 30),
            ("train.log", 40),
            ("out/events.out.tfevents.1.host", 40),
            ("future.pt", 1 << 33),
        ] {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_modified(at(seconds)).unwrap();
        }
        std::os::unix::fs::symlink("train.log", dir.path().join("link.pt")).unwrap();
        let root = File::open(dir.path()).unwrap().into();
        assert_eq!(newest(&root, true), Some(at(30)));
        assert_eq!(newest(&root, false), Some(at(20)));
    }
}
