//! Cleans up the working directories of jobs, and keeps the files that a job left there until the
//! node needs the space.
//!
//! The working directory is the attempt's scratch directory. Cleanup removes the agent's entries;
//! the rest belongs to the user and is kept until [`crate::supervisor`] removes it. Nothing is
//! moved or copied, so the files may have any size. Cleanup runs in a helper process, as root in a
//! directory that the job's user wrote to, so no link is followed. The agent itself removes only a
//! directory that contains nothing but its own entries, and reads nothing in it.

use std::ffi::OsStr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::mount::{MntFlags, umount2};
use nix::sys::stat::{Mode, SFlag, fstatat};
use serde::{Deserialize, Serialize};
use trainyard_shared::job::storage::CONTEXT_STATE;
use trainyard_shared::text::plural;

use crate::isolation::paths::{UserPath, beneath, identity};
use crate::isolation::sandbox::{SHM_NAME, TMP_NAME};
use crate::layout::{HOME_NAME, Layout};
use crate::os::removal::{remove_shallow, remove_tree};
use crate::os::user::Credentials;
use crate::process::helper::{Failure, Helper, HelperError, Request};
use crate::storage::trash::{Bin, Trash};
use crate::storage::volumes;

/// Id by which its files are listed and read, like those of an output directory.
pub const ID: &str = trainyard_shared::job::files::WORKDIR;
/// What programs put there for themselves where the user has no home: they can make it again.
const CACHES: &[&str] = &[".cache", ".nv", ".triton", "__pycache__"];
/// Most names in a message.
const NAMES_MAX: usize = 5;
/// Directories within each other that are looked into.
const DEPTH_MAX: usize = 64;

/// Time for removing a directory: local disks do not hang, but a job may leave millions of files.
const REMOVE_DEADLINE: Duration = Duration::from_secs(600);

/// What a job left.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptFiles {
    /// Files in it and below, directories apart.
    pub files: u64,
    /// Bytes that they take on the disk.
    pub bytes: u64,
    /// Some names at the top, in order.
    pub names: Vec<String>,
    /// Foreign mounts, which are kept.
    #[serde(default)]
    pub mounted: Vec<PathBuf>,
    /// Whether all files are as the job preparation left them, such as an unpacked context.
    #[serde(default)]
    pub is_unchanged: bool,
    /// When a file outside of caches last changed, in Unix milliseconds.
    #[serde(skip)]
    changed_ms: u64,
}

impl KeptFiles {
    /// A summary for the user.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut names = self.names.join(", ");
        if self.names.len() == NAMES_MAX {
            names.push_str(", ...");
        }
        let files = plural::count(self.files, "file");
        let size = trainyard_shared::text::size::format(self.bytes);
        format!("{files}, {size} ({names})")
    }
}

/// Removes a directory of the agent's, see [`remove_tree`]. `user`: whose job had it; what he
/// mounted there goes with it. Returns the mount points of others, which stay.
///
/// # Errors
/// The file system refuses.
pub async fn remove(
    helper: &Helper,
    path: &Path,
    user: Option<&Credentials>,
) -> Result<Vec<PathBuf>, HelperError> {
    let request = RemoveRequest {
        path: path.to_owned(),
        user: user.map(|user| user.uid),
    };
    helper.ask_within(request, REMOVE_DEADLINE).await
}

/// Removes all but what a job's user left in the working directory. What he mounted there goes too.
///
/// # Errors
/// The file system refuses.
pub(crate) async fn tidy(
    helper: &Helper,
    trash: &Trash,
    layout: &Layout,
    user: &Credentials,
    prepared_ms: Option<u64>,
) -> Result<KeptFiles, HelperError> {
    let mut own = layout.own_names();
    own.extend(link_to_workdir(layout));
    // Most jobs leave nothing, and need no process for it. Apart from the agent's only thread: a
    // file may be large.
    let (path, mut names) = (layout.job_root.clone(), own.clone());
    names.push(HOME_NAME.to_owned());
    let shallow = tokio::task::spawn_blocking(move || remove_shallow(&path, &names));
    if shallow.await.unwrap_or(false) {
        return Ok(KeptFiles::default());
    }
    let request = TidyRequest {
        path: layout.job_root.clone(),
        own,
        prepared_ms,
        logs: layout.stdouterr_dir.clone(),
        user: Some(user.uid),
        bin: Bin::beside(&layout.job_root),
    };
    request.send(helper, trash).await
}

/// Counts what is left in the scratch directory of a finished attempt, and removes it if that is
/// nothing.
pub(crate) async fn recount(
    helper: &Helper,
    trash: &Trash,
    path: &Path,
) -> Result<KeptFiles, HelperError> {
    let request = TidyRequest {
        path: path.to_owned(),
        own: Vec::new(),
        prepared_ms: None,
        logs: UserPath::default(),
        user: None,
        bin: Bin::beside(path),
    };
    request.send(helper, trash).await
}

/// The name of the link in the scratch directory that leads to a working directory on a volume, as
/// with `--context`. It is not a result.
fn link_to_workdir(layout: &Layout) -> Option<String> {
    layout.output_dir(ID)?;
    let (parent, name) = layout.work_dir.split()?;
    let job_root = UserPath::from(&layout.job_root);
    let is_link = parent == job_root && layout.job_root.join(name).is_symlink();
    is_link.then(|| name.to_string_lossy().into_owned())
}

/// See [`remove`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RemoveRequest {
    path: PathBuf,
    user: Option<u32>,
}

impl Request for RemoveRequest {
    type Answer = Vec<PathBuf>;
    const KIND: &'static str = "remove";

    fn what(&self) -> String {
        format!("removing {}", self.path.display())
    }

    fn perform(self) -> Result<Vec<PathBuf>, Failure> {
        if let Some(user) = self.user {
            volumes::unmount_of_user(&self.path, user)?;
        }
        remove_tree(&self.path).map_err(|error| Failure::new(format!("cannot remove {error}")))
    }
}

/// See [`tidy`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TidyRequest {
    path: PathBuf,
    own: Vec<String>,
    logs: UserPath,
    prepared_ms: Option<u64>,
    user: Option<u32>,
    bin: Bin,
}

impl TidyRequest {
    async fn send(self, helper: &Helper, trash: &Trash) -> Result<KeptFiles, HelperError> {
        let bin = self.bin.clone();
        let left = helper.ask_within(self, REMOVE_DEADLINE).await;
        trash.empty(helper, bin);
        left
    }
}

impl Request for TidyRequest {
    type Answer = KeptFiles;
    const KIND: &'static str = "tidy";

    fn what(&self) -> String {
        format!("cleaning up {}", self.path.display())
    }

    fn perform(self) -> Result<KeptFiles, Failure> {
        if let Some(user) = self.user {
            volumes::unmount_of_user(&self.path, user)?;
        }
        let tidied = tidy_directory(
            &self.path,
            &self.own,
            &self.logs,
            self.prepared_ms,
            &self.bin,
        );
        tidied.map_err(|error| {
            Failure::new(format!("cannot clean up {}: {error}", self.path.display()))
        })
    }
}

/// In the helper. Removes what is the agent's (`own`: names) and what is no work, then tells what
/// is left. A directory without any file is removed, also one that has nothing but the job's logs
/// (`logs`), of which the agent has a copy.
///
/// # Errors
/// A file operation fails.
fn tidy_directory(
    directory: &Path,
    own: &[String],
    logs: &UserPath,
    prepared_ms: Option<u64>,
    bin: &Bin,
) -> io::Result<KeptFiles> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(KeptFiles::default()),
        entries => entries?,
    };
    let mut left = KeptFiles::default();
    let mounts = volumes::mounts_below(directory)?
        .into_iter()
        .map(UserPath::from);
    let passed_over: Vec<UserPath> = mounts.chain([logs.clone()]).collect();
    let top = beneath::open_root(directory)?;
    if let Ok(home) = beneath::open_without_links(&top, HOME_NAME.as_ref()) {
        // By its descriptor, because the user can replace the directory with a link.
        let home = PathBuf::from(format!("/proc/self/fd/{}", home.as_raw_fd()));
        for cache in CACHES {
            // That path does not show the mounts below it.
            if volumes::mounts_below(&directory.join(HOME_NAME).join(cache))?.is_empty() {
                remove_entry(&home.join(cache), bin)?;
            }
        }
    }
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if own.contains(&name) || CACHES.contains(&name.as_str()) {
            left.mounted.extend(remove_entry(&entry.path(), bin)?);
            continue;
        }
        // The record of a context is no result, but a job that continues this one needs it.
        if name == CONTEXT_STATE {
            continue;
        }
        let before = left.files;
        count(&top, &entry.path().into(), &passed_over, &mut left, 0)?;
        if left.files > before {
            left.names.push(name);
        }
    }
    if left.files == 0 {
        left.mounted = remove_entry(directory, bin)?;
    }
    left.is_unchanged = prepared_ms.is_some_and(|ms| left.changed_ms <= ms);
    left.names.sort();
    left.names.truncate(NAMES_MAX);
    Ok(left)
}

/// Returns the mount points that stay.
fn remove_entry(path: &Path, bin: &Bin) -> io::Result<Vec<PathBuf>> {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => bin.take(path),
        Ok(_) => fs::remove_file(path).map(|()| Vec::new()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Adds a file in the open directory `parent`, or all below a directory there, but for what is
/// passed over, such as mounts.
fn count(
    parent: &OwnedFd,
    path: &UserPath,
    passed_over: &[UserPath],
    left: &mut KeptFiles,
    depth: usize,
) -> io::Result<()> {
    let Some((_, name)) = path.split().filter(|_| !passed_over.contains(path)) else {
        return Ok(());
    };
    let status = fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
    match beneath::kind(&status) {
        SFlag::S_IFDIR if depth < DEPTH_MAX => {
            let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            let directory = openat(parent, name, flags, Mode::empty())?;
            let changed_ms = left.changed_ms;
            for entry in Dir::from_fd(directory.try_clone()?)?.iter() {
                let entry = entry?;
                let name = OsStr::from_bytes(entry.file_name().to_bytes());
                if name != "." && name != ".." && name != identity::MARKER {
                    count(&directory, &path.join(name), passed_over, left, depth + 1)?;
                }
            }
            if CACHES.iter().any(|cache| name == *cache) {
                left.changed_ms = changed_ms;
            }
        }
        SFlag::S_IFDIR | SFlag::S_IFREG | SFlag::S_IFLNK => {
            left.files += 1;
            // Unlike the modification time, a program cannot set this one.
            let seconds = status.st_ctime.unsigned_abs().saturating_mul(1_000);
            let changed_ms =
                seconds.saturating_add(status.st_ctime_nsec.unsigned_abs() / 1_000_000);
            left.changed_ms = left.changed_ms.max(changed_ms);
            left.bytes += status.st_blocks.unsigned_abs() * 512;
        }
        // Sockets and pipes are nothing without their processes.
        _ => {}
    }
    Ok(())
}

/// Removes the `/dev/shm` and `/tmp` of the attempt with this state directory, if it has any.
pub(crate) async fn remove_private_dirs(
    helper: &Helper,
    trash: &Trash,
    state_dir: &Path,
) -> io::Result<()> {
    let (shm, tmp) = (state_dir.join(SHM_NAME), state_dir.join(TMP_NAME));
    // Off the agent's only thread: freeing gigabytes takes a while.
    let unmount = move || match umount2(&shm, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
        Err(Errno::ENOENT) => Ok(()),
        // Removing the mount point also detaches the copies in the namespaces of other jobs.
        Ok(()) | Err(_) => std::fs::remove_dir(&shm),
    };
    tokio::task::spawn_blocking(unmount).await??;
    if tmp.exists() {
        let bin = Bin::beside(state_dir);
        let (taken, bin) = tokio::task::spawn_blocking(move || (bin.take(&tmp), bin)).await?;
        trash.empty(helper, bin);
        taken?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_files_stay_and_everything_else_goes() {
        let root = tempfile::tempdir().unwrap();
        let work = root.path().join("work");
        fs::create_dir_all(work.join("runs/1")).unwrap();
        fs::create_dir_all(work.join(".cache/pip")).unwrap();
        fs::create_dir_all(work.join(".home/.cache")).unwrap();
        fs::write(work.join(".home/.cache/model"), "x").unwrap();
        fs::create_dir(work.join("tmp")).unwrap();
        fs::write(work.join("tmp/x"), "x").unwrap();
        fs::write(work.join("hostfile"), "x").unwrap();
        fs::write(root.path().join("elsewhere"), "x").unwrap();
        std::os::unix::fs::symlink("../elsewhere", work.join("shared")).unwrap();
        let own = ["tmp", "hostfile", "shared", "mounts"].map(str::to_owned);

        let logs = work.join("segment/stdouterr");
        fs::write(work.join("model.pt"), vec![1; 10_000]).unwrap();
        fs::write(work.join("runs/1/loss"), "1").unwrap();
        let bin = Bin::beside(&work);
        let left = tidy_directory(&work, &own, &(&logs).into(), None, &bin).unwrap();
        assert_eq!(
            (left.files, left.names),
            (2, vec!["model.pt".to_owned(), "runs".to_owned()])
        );
        assert!(left.bytes >= 10_000);
        assert_eq!(fs::read_dir(work.join(".home")).unwrap().count(), 0);
        assert_eq!(fs::read_dir(&work).unwrap().count(), 3);
        assert!(root.path().join("elsewhere").exists());

        fs::create_dir_all(&logs).unwrap();
        fs::write(logs.join("stdout.txt"), "x").unwrap();
        fs::remove_file(work.join("model.pt")).unwrap();
        fs::remove_file(work.join("runs/1/loss")).unwrap();
        for _ in 0..2 {
            assert_eq!(
                tidy_directory(&work, &own, &(&logs).into(), None, &bin).unwrap(),
                KeptFiles::default()
            );
            assert!(!work.exists(), "empty directories are nobody's work");
        }
    }

    #[test]
    fn only_files_that_changed_after_the_preparation_are_results() {
        let work = tempfile::tempdir().unwrap();
        let context = work.path().join("context");
        fs::create_dir_all(context.join("__pycache__")).unwrap();
        fs::write(context.join("train.py"), "x").unwrap();
        let prepared_ms = crate::os::clock::unix_ms();
        std::thread::sleep(Duration::from_millis(30));
        let is_unchanged = |prepared_ms| {
            let bin = Bin::beside(work.path());
            let left = tidy_directory(work.path(), &[], &UserPath::default(), prepared_ms, &bin);
            left.unwrap().is_unchanged
        };
        fs::write(context.join("__pycache__/train.pyc"), "x").unwrap();
        assert!(is_unchanged(Some(prepared_ms)));
        assert!(!is_unchanged(None));
        fs::write(context.join("train.py"), "y").unwrap();
        assert!(!is_unchanged(Some(prepared_ms)));
    }
}
