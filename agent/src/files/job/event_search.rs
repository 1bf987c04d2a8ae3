//! Finds the TensorBoard event files that changed below a directory since an attempt started. Runs
//! in the helper process, as the job's user.
//!
//! A new file changes its directory, so changed directories are searched first, however many
//! earlier runs lie beside them. The others follow from the top down, because any of them may have
//! a changed directory below it. The search follows no link and enters no mount.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use nix::dir::{Dir, Type};
use nix::fcntl::{AtFlags, OFlag};
use nix::sys::stat::{SFlag, fstatat};

use super::checkpoints::open;
use crate::isolation::paths::beneath;

/// Part of the name of every event file.
pub(crate) const NAME_PART: &str = ".tfevents.";
/// Like hidden directories, these are searched only if they changed.
const LIBRARIES: [&str; 2] = ["site-packages", "node_modules"];
/// The link count of a directory without subdirectories. File systems that do not count report 1,
/// and FUSE file systems may report 2 for any directory.
const LEAF_LINKS: libc::nlink_t = 2;

/// Passes the path and inode of each such file to `found`. Returns whether the search was complete.
pub(super) fn find(
    root: &OwnedFd,
    since: SystemTime,
    deadline: Instant,
    mut found: impl FnMut(PathBuf, u64),
) -> bool {
    let since = since.duration_since(UNIX_EPOCH).unwrap_or_default();
    let since = since.as_secs().cast_signed();
    let counts_links = nix::sys::statfs::fstatfs(root)
        .is_ok_and(|it| it.filesystem_type() != nix::sys::statfs::FUSE_SUPER_MAGIC);
    let mut waiting = VecDeque::from([PathBuf::new()]);
    while let Some(path) = waiting.pop_front() {
        let opened = open(root, &path.join("."), OFlag::O_DIRECTORY);
        let Some((entries, directory)) = opened
            .ok()
            .and_then(|it| Some((Dir::from_fd(it.try_clone().ok()?).ok()?, it)))
        else {
            continue;
        };
        for entry in entries.into_iter().map_while(Result::ok) {
            if Instant::now() >= deadline {
                return false;
            }
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            let text = name.to_string_lossy();
            let is_event_file = text.contains(NAME_PART) && !text.starts_with('.');
            // Some file systems do not report the type.
            let may_be_directory = entry.file_type().is_none_or(|it| it == Type::Directory);
            if !(is_event_file || may_be_directory) || name == "." || name == ".." {
                continue;
            }
            let Ok(status) = fstatat(&directory, name, AtFlags::AT_SYMLINK_NOFOLLOW) else {
                continue;
            };
            let has_changed = status.st_mtime >= since;
            let is_leaf = counts_links && status.st_nlink == LEAF_LINKS;
            match beneath::kind(&status) {
                SFlag::S_IFREG if is_event_file && has_changed => {
                    found(path.join(name), status.st_ino);
                }
                SFlag::S_IFDIR if has_changed => waiting.push_front(path.join(name)),
                SFlag::S_IFDIR
                    if is_leaf || text.starts_with('.') || LIBRARIES.contains(&&*text) => {}
                SFlag::S_IFDIR => waiting.push_back(path.join(name)),
                _ => {}
            }
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_new_run_is_found_first_below_old_directories_and_beside_many_runs() {
        let root = tempfile::tempdir().unwrap();
        let run = |path: &str| {
            let directory = root.path().join(path);
            fs::create_dir_all(&directory).unwrap();
            File::create(directory.join("events.out.tfevents.1.host.7")).unwrap();
            directory
        };
        for number in 0..1_200 {
            let directory = run(&format!("a/b/{number}/logs"));
            let file = directory.join("events.out.tfevents.1.host.7");
            for old in file.ancestors().take(5) {
                File::open(old).unwrap().set_modified(UNIX_EPOCH).unwrap();
            }
        }
        run("a/b/new/1/2/3/4/5/6/7/8");
        let (opened, since) = (
            File::open(&root).unwrap().into(),
            UNIX_EPOCH + Duration::from_secs(9),
        );
        let mut found = Vec::new();
        let later = Instant::now() + Duration::from_secs(600);
        assert!(find(&opened, since, later, |path, _| found.push(path)));
        assert_eq!(
            found,
            [PathBuf::from(
                "a/b/new/1/2/3/4/5/6/7/8/events.out.tfevents.1.host.7"
            )]
        );
        assert!(!find(&opened, since, Instant::now(), |_, _| {}));
    }
}
