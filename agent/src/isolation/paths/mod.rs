//! The one rule for paths: root never resolves a path that a user supplied.
//!
//! Such a path is a [`UserPath`]. It is not an `AsRef<Path>`, so no function of `std` or `nix`
//! accepts it. Only an [`AsUser`] opens it, and an `AsUser` exists only while the process has the
//! user's rights. Root then works with the resulting descriptor: [`job_dirs`] creates directories
//! and [`attach`] mounts them. A plain `Path` in the agent was chosen by the agent or an
//! administrator.
//!
//! A user can signal a process that has their IDs, and a user's path may hang. Only helper
//! processes and shims therefore create an `AsUser`, never the daemon.

pub(super) mod attach;
pub mod beneath;
pub(crate) mod identity;
pub mod job_dirs;
pub(super) mod targets;

use std::ffi::OsStr;
use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::{Mode, fstat};
use nix::unistd::{Gid, Uid, getgroups, setgroups};
use serde::{Deserialize, Serialize};

use crate::os::sys;
use crate::os::user::Credentials;

/// A path that a user supplied, in whole or in part, or that leads through a directory that a user
/// can write to.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UserPath(PathBuf);

impl<P: AsRef<Path>> From<P> for UserPath {
    fn from(path: P) -> Self {
        Self(path.as_ref().to_owned())
    }
}

impl PartialEq<PathBuf> for UserPath {
    fn eq(&self, other: &PathBuf) -> bool {
        self.0 == *other
    }
}

impl fmt::Display for UserPath {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(out)
    }
}

impl UserPath {
    /// The path with `rest` appended. As with [`Path::join`], an absolute `rest` replaces it.
    #[must_use]
    pub fn join(&self, rest: impl Into<UserPath>) -> UserPath {
        let rest = rest.into().0;
        if rest.as_os_str().is_empty() {
            self.clone()
        } else {
            UserPath(self.0.join(rest))
        }
    }

    /// Whether the text of the path starts with `base`. Links may still lead elsewhere.
    #[must_use]
    pub fn starts_with(&self, base: impl Into<UserPath>) -> bool {
        self.0.starts_with(base.into().0)
    }

    /// The rest of the path after `base`.
    #[must_use]
    pub fn strip_prefix(&self, base: impl Into<UserPath>) -> Option<UserPath> {
        self.0.strip_prefix(base.into().0).ok().map(UserPath::from)
    }

    /// The directory and the name in it.
    #[must_use]
    pub fn split(&self) -> Option<(UserPath, &OsStr)> {
        Some((self.0.parent()?.into(), self.0.file_name()?))
    }

    /// The error with this path in front.
    #[must_use]
    pub fn error(&self, error: impl Into<io::Error>) -> io::Error {
        let error = error.into();
        if error.raw_os_error() == Some(libc::EXDEV) {
            let text = format!("{self}: a symbolic link leads out of the directory");
            return io::Error::new(io::ErrorKind::PermissionDenied, text);
        }
        io::Error::new(error.kind(), format!("{self}: {error}"))
    }

    /// The process must have the user's rights.
    fn open_directory(&self) -> io::Result<OwnedFd> {
        let Some((prefix, segment)) = self.at_segment() else {
            return open_following_links(&self.0);
        };
        beneath::open_without_links(&open_following_links(&prefix)?, &segment.join("."))
    }

    /// Splits the path of a job's directory before `workspaces/W/experiments/E/jobs`, and that of a
    /// cluster's before `workspaces/W/clusters`.
    fn at_segment(&self) -> Option<(PathBuf, PathBuf)> {
        let parts: Vec<&OsStr> = self.0.iter().collect();
        let is = |index: usize, name: &str| parts.get(index).is_some_and(|part| *part == name);
        let start = (0..parts.len()).rfind(|at| {
            is(*at, "workspaces")
                && (is(at + 2, "clusters") || is(at + 2, "experiments") && is(at + 4, "jobs"))
        })?;
        let (prefix, segment) = parts.split_at(start);
        Some((prefix.iter().collect(), segment.iter().collect()))
    }

    /// Splits a path in a job's own directory into the directory above, the job's UUID, and the
    /// rest.
    pub(crate) fn at_job(&self) -> Option<(UserPath, &OsStr, UserPath)> {
        let (prefix, segment) = self.at_segment()?;
        segment.iter().nth(2).filter(|kind| *kind != "clusters")?;
        let mut parts = self.0.iter();
        let above: PathBuf = parts.by_ref().take(prefix.iter().count() + 6).collect();
        Some((above.into(), parts.next()?, parts.as_path().into()))
    }
}

/// Proof that the process has the rights of a job's user.
#[derive(Debug)]
pub struct AsUser<'a> {
    credentials: &'a Credentials,
    /// The agent's group, while the process can still become root again.
    agent_group: Option<Gid>,
}

impl<'a> AsUser<'a> {
    /// Runs `action` as the user, then takes the agent's rights back. An agent that is not root
    /// stays what it is.
    ///
    /// # Errors
    /// `action` fails, or the kernel refuses the change of user.
    pub fn during<T>(
        credentials: &'a Credentials,
        action: impl FnOnce(&AsUser<'a>) -> io::Result<T>,
    ) -> io::Result<T> {
        let agent_group = Uid::effective().is_root().then(Gid::effective);
        let user = AsUser {
            credentials,
            agent_group,
        };
        let Some(agent_group) = agent_group else {
            return action(&user);
        };
        let agent_groups = getgroups()?;
        let groups = credentials.groups.iter().copied().map(Gid::from_raw);
        setgroups(&groups.collect::<Vec<_>>())?;
        let result = user.lower().and_then(|()| action(&user));
        sys::regain_root(agent_group.as_raw())?;
        setgroups(&agent_groups)?;
        result
    }

    /// Drops to the user irreversibly.
    ///
    /// # Errors
    /// The kernel refuses; the process must then exit.
    pub fn permanently(credentials: &'a Credentials) -> io::Result<AsUser<'a>> {
        credentials.assume()?;
        Ok(AsUser {
            credentials,
            agent_group: None,
        })
    }

    fn lower(&self) -> io::Result<()> {
        sys::act_as(self.credentials.uid, self.credentials.gid)
    }

    /// Runs `action`, which may use descriptors and single names only, as root. `None`: the process
    /// cannot become root.
    fn as_root<T>(&self, action: impl FnOnce() -> nix::Result<T>) -> io::Result<Option<T>> {
        let Some(group) = self.agent_group else {
            return Ok(None);
        };
        sys::regain_root(group.as_raw())?;
        let result = action();
        self.lower()?;
        Ok(Some(result?))
    }

    /// The path for any system call, for as long as the process is the user.
    #[must_use]
    pub fn path<'p>(&'p self, path: &'p UserPath) -> &'p Path {
        &path.0
    }

    /// Opens a directory that the user may enter. From a job's path segment on no link is followed,
    /// since other users may have replaced a directory there. `/proc` is refused, because this
    /// process may see more of it than the job does.
    ///
    /// # Errors
    /// A file operation fails.
    pub fn open_directory(&self, path: &UserPath) -> io::Result<OwnedFd> {
        beneath::refuse_proc(path.open_directory()?)
    }

    /// Opens a directory or any other file that the user can reach, to mount it. The process must
    /// be in the job's sandbox.
    pub(crate) fn open_source(&self, path: &UserPath) -> io::Result<OwnedFd> {
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
        match path.open_directory() {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                Ok(openat2(AT_FDCWD, &path.0, how)?)
            }
            opened => opened,
        }
    }

    /// Opens or creates a file wherever the user may, relative to `directory`. The process must be
    /// in the job's sandbox.
    ///
    /// # Errors
    /// A file operation fails.
    pub fn open_file(
        &self,
        directory: &OwnedFd,
        path: &UserPath,
        flags: OFlag,
    ) -> io::Result<File> {
        let mut how = OpenHow::new()
            .flags(flags | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
        if flags.contains(OFlag::O_CREAT) {
            how = how.mode(Mode::from_bits_truncate(0o666));
        }
        Ok(openat2(directory, &path.0, how)?.into())
    }

    /// Opens a log for writing, and creates it if it is missing. Refuses a link, and a file or
    /// directory that another user put there.
    ///
    /// # Errors
    /// A file operation fails.
    pub fn open_log(&self, directory: &OwnedFd, name: &OsStr) -> io::Result<File> {
        let flags = OFlag::O_WRONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        let mode = Mode::from_bits_truncate(0o644);
        let file = File::from(openat(directory, name, flags | OFlag::O_CREAT, mode)?);
        let found = file.metadata()?;
        // Not compared with the user's id: some file systems show one owner for all files.
        let owner = fstat(directory)?.st_uid;
        if found.is_file() && found.nlink() <= 1 && (owner == 0 || owner == found.uid()) {
            return Ok(file);
        }
        Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "another user has replaced the log or its directory",
        ))
    }
}

/// Links in `/proc` are refused: they would lead to the descriptors that this process opened as
/// root.
fn open_following_links(path: &Path) -> io::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
    // The dot makes the kernel check that the user may enter the last directory too.
    Ok(openat2(AT_FDCWD, &path.join("."), how)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_segment_of_a_job_or_cluster_is_found_in_a_path() {
        let split = |path: &str| {
            let (prefix, segment) = UserPath::from(path).at_segment()?;
            Some(format!("{} {}", prefix.display(), segment.display()))
        };
        let job = "workspaces/w/experiments/e/jobs/j/u/outputs";
        assert_eq!(
            split(&format!("/workspaces/x/{job}")),
            Some(format!("/workspaces/x {job}"))
        );
        assert_eq!(
            split("/logs/workspaces/w/clusters/c/u").as_deref(),
            Some("/logs workspaces/w/clusters/c/u")
        );
        assert_eq!(split("/workspaces/project/src"), None);
        let path = UserPath::from(format!("/x/{job}/a"));
        let above = "/x/workspaces/w/experiments/e/jobs/j".into();
        assert_eq!(
            path.at_job(),
            Some((above, "u".as_ref(), "outputs/a".into()))
        );
        assert_eq!(
            UserPath::from("/workspaces/w/clusters/c/u/a/b/c").at_job(),
            None
        );
    }
}
