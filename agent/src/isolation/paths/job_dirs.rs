//! Creates the directories of a job below a path prefix that many users may share.
//!
//! ```text
//! PREFIX / workspaces/W/experiments/E/jobs / J / UUID / outputs/SUFFIX
//! ```
//!
//! | part | opened | created by | owner |
//! |---|---|---|---|
//! | prefix | as the user, with links | the user, or root where the user could | root in a directory that several users can write to, else the user |
//! | down to `J` | as the user, without links | root | root; the user in a directory that only the user can write to |
//! | `UUID` and below | as the user, without links | the user | the user |
//!
//! Root only ever creates one name in a directory that the user has opened. It does so where the
//! user could do the same, or with the fixed names of the segment: at the top of an export or host
//! path, in a root-owned directory on a volume, and in a tree that an agent started. The sticky bit
//! marks such a tree. If the server squashes root, the shared directories are sticky and
//! world-writable instead.
//!
//! Any directory may have been renamed to an expected name. Root therefore changes the owner of a
//! directory only if its contents show that an agent created it, and a job accepts an existing
//! directory only by its [`identity`].

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{FileStat, Mode, fchmod, fstat, mkdirat, umask};
use nix::unistd::{AccessFlags, Gid, Uid, faccessat, fchown};
use serde::{Deserialize, Serialize};

use super::identity::{self, STICKY, creates_files_as, has_only, is_local, others_can_write};
use super::{AsUser, UserPath, beneath, open_following_links};

const SET_GROUP: u32 = 0o2000;

/// A directory of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDirectory {
    /// Field of the job file that has the prefix, for messages.
    pub field: String,
    /// The path prefix, absolute.
    pub prefix: UserPath,
    /// Mount point of the volume that the prefix starts with.
    pub volume: Option<PathBuf>,
    /// Whether an operator chose the volume's top directory, and not a user by `sourceDirectory`, a
    /// binding or a mount command.
    pub is_top_trusted: bool,
    /// The path segment. Its last directory is the user's own; all jobs share the others.
    pub segment: PathBuf,
    /// The path below the segment.
    pub rest: UserPath,
    /// Whether the last directory of the segment gets the marker of its [`identity`], as a job's
    /// does.
    pub is_marked: bool,
    /// Who owns the directories.
    pub sharing: Sharing,
}

/// How a node shares directories among its users.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sharing {
    /// Whether jobs run under more than one account. If not, root creates only what that account
    /// cannot.
    pub several_accounts: bool,
    /// Mode of the last directory of the segment.
    pub mode: u32,
    /// The node's shared account, whose trees root takes over wherever they are: it ran all jobs
    /// before users got their own.
    pub shared_uid: Option<u32>,
}

impl Default for Sharing {
    fn default() -> Self {
        Self {
            several_accounts: false,
            mode: 0o755,
            shared_uid: None,
        }
    }
}

impl JobDirectory {
    /// The whole path.
    #[must_use]
    pub fn path(&self) -> UserPath {
        self.prefix.join(&self.segment).join(self.rest.clone())
    }

    /// The directory `outputs` that this one is in, if it is an output directory.
    pub(crate) fn outputs(&self) -> Option<UserPath> {
        let is_output = self.rest.starts_with("outputs");
        is_output.then(|| self.prefix.join(&self.segment).join("outputs"))
    }
}

/// Whether a walk changes anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    Check,
    Create,
}

/// Checks that the directories could be created. Changes nothing.
///
/// # Errors
/// The field, the first directory that is in the way, and the reason.
pub fn check(user: &AsUser<'_>, wanted: &[JobDirectory]) -> io::Result<()> {
    walk_all(user, wanted, Pass::Check)
}

/// Creates the directories, once all of them have passed [`check`].
///
/// # Errors
/// As [`check`].
pub fn create(user: &AsUser<'_>, wanted: &[JobDirectory]) -> io::Result<()> {
    check(user, wanted)?;
    walk_all(user, wanted, Pass::Create)
}

/// Creates the directories of `segment` in a storage that is open already. `is_top_trusted`: see
/// [`JobDirectory`]. The last one is named after the user and outlives jobs, so it goes to the
/// user's present account.
///
/// # Errors
/// The first directory that is in the way, and the reason.
pub fn create_in(
    user: &AsUser<'_>,
    storage: &OwnedFd,
    is_top_trusted: bool,
    segment: &Path,
    sharing: Sharing,
) -> io::Result<()> {
    let mut walk = Walk {
        user,
        sharing,
        pass: Pass::Create,
        directory: storage.try_clone()?,
        path: UserPath::default(),
        on_volume: true,
        is_volume_top: is_top_trusted,
        root_may_create: false,
        reclaims: true,
        marks: false,
    };
    let walked = walk.segment(segment);
    walked.map(drop).map_err(|error| walk.path.error(error))
}

fn walk_all(user: &AsUser<'_>, wanted: &[JobDirectory], pass: Pass) -> io::Result<()> {
    for directory in wanted {
        let mut place = directory.prefix.clone();
        let walked = Walk::start(user, directory, pass).and_then(|(mut walk, missing)| {
            let walked = walk.finish(&missing, directory);
            place = walk.path;
            walked
        });
        walked.map_err(|error| {
            let text = format!("{}: {place}: {error}", directory.field);
            io::Error::new(error.kind(), text)
        })?;
    }
    Ok(())
}

/// The way from a prefix down to a directory. Steps return whether the walk continues: a check
/// stops at the first missing directory.
struct Walk<'a> {
    user: &'a AsUser<'a>,
    sharing: Sharing,
    pass: Pass,
    /// The directory reached so far.
    directory: OwnedFd,
    /// The directory that the current step is about.
    path: UserPath,
    on_volume: bool,
    is_volume_top: bool,
    /// Whether root creates names of the segment also where the user may not write.
    root_may_create: bool,
    /// Whether the last directory of the segment has the user's contexts, which follow the user to
    /// a new account.
    reclaims: bool,
    /// See [`JobDirectory::is_marked`].
    marks: bool,
}

impl<'a> Walk<'a> {
    /// Opens the part of the prefix that exists. Also returns the rest.
    fn start(
        user: &'a AsUser<'a>,
        wanted: &JobDirectory,
        pass: Pass,
    ) -> io::Result<(Self, PathBuf)> {
        let prefix = user.path(&wanted.prefix);
        for existing in prefix.ancestors() {
            let directory = match open_following_links(existing) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            let volume = wanted.volume.as_deref();
            let below = volume.and_then(|volume| depth_below(volume, existing, &directory));
            let walk = Walk {
                user,
                sharing: wanted.sharing,
                pass,
                directory,
                path: existing.into(),
                on_volume: below.is_some(),
                is_volume_top: below == Some(0) && wanted.is_top_trusted,
                root_may_create: false,
                reclaims: false,
                marks: wanted.is_marked,
            };
            let missing = prefix.strip_prefix(existing).unwrap_or(prefix);
            return Ok((walk, missing.to_owned()));
        }
        Err(io::ErrorKind::NotFound.into())
    }

    fn finish(&mut self, missing: &Path, wanted: &JobDirectory) -> io::Result<()> {
        for name in missing {
            if !self.prefix_directory(name)? {
                return Ok(());
            }
        }
        if !self.segment(&wanted.segment)? {
            return Ok(());
        }
        for name in self.user.path(&wanted.rest) {
            self.path = self.path.join(name);
            if let Some(found) = self.open(name)? {
                self.directory = found;
            } else if self.pass == Pass::Check {
                break;
            } else {
                self.create_as_user(name, 0o777)?;
                self.enter(name)?;
            }
        }
        Ok(())
    }

    /// A missing directory of the prefix. In a directory of several users it belongs to root, or
    /// its first user could redirect the jobs of all.
    fn prefix_directory(&mut self, name: &OsStr) -> io::Result<bool> {
        self.path = self.path.join(name);
        self.check_writable()?;
        if self.pass == Pass::Check {
            return Ok(false);
        }
        let parent = fstat(&self.directory)?;
        let mode = parent.st_mode & (SET_GROUP | 0o777) | STICKY;
        let is_common = self.sharing.several_accounts && self.is_common(&parent);
        if !(is_common && self.create_as_root(name, mode, Some(parent.st_gid))?) {
            self.create_as_user(name, 0o777)?;
        }
        self.is_volume_top = false;
        self.enter(name)?;
        Ok(true)
    }

    fn segment(&mut self, segment: &Path) -> io::Result<bool> {
        let names: Vec<&OsStr> = segment.iter().collect();
        let Some((own, shared)) = names.split_last() else {
            return Ok(true);
        };
        let prefix = fstat(&self.directory)?;
        self.root_may_create = self.on_volume && (self.is_volume_top || prefix.st_uid == 0);
        for (index, name) in shared.iter().enumerate() {
            if !self.shared_directory(name, index == 0, &shared[index + 1..])? {
                return Ok(false);
            }
        }
        self.own_directory(own)
    }

    /// A directory of the segment that all jobs share. `below`: the shared names that follow.
    fn shared_directory(
        &mut self,
        name: &OsStr,
        is_top: bool,
        below: &[&OsStr],
    ) -> io::Result<bool> {
        self.path = self.path.join(name);
        if let Some(found) = self.open(name)? {
            let status = fstat(&found)?;
            if status.st_uid != 0 && !self.is_own(&status) {
                self.take_over(name, &found, below)?;
            }
            // A server that squashes root shows another owner for what root has created.
            let is_marked =
                status.st_mode & STICKY != 0 && (status.st_uid == 0 || !is_local(&found));
            self.root_may_create |= is_marked || self.on_volume && status.st_uid == 0;
            self.directory = found;
            return Ok(true);
        }
        let writable = self.check_writable();
        if self.pass == Pass::Check {
            return self.or_by_root(writable).map(|()| false);
        }
        let parent = fstat(&self.directory)?;
        let is_in_own =
            self.is_own(&parent) && !self.is_common(&parent) && !(is_top && self.is_volume_top);
        if writable.is_ok() && (is_in_own || !self.sharing.several_accounts) {
            // A private tree stays closed, so that no job of another user makes root take it over.
            let is_closed = is_top && self.sharing.several_accounts;
            self.create_as_user(name, if is_closed { self.sharing.mode } else { 0o777 })?;
        } else {
            let may_write = writable.is_ok();
            self.or_by_root(writable)?;
            // In the last one the user may write, and so can remove the job's directory.
            let (mode, group) = if below.is_empty() {
                (STICKY | 0o775, Some(self.user.credentials.gid))
            } else {
                (STICKY | 0o755, None)
            };
            if !self.create_as_root(name, mode, group)? {
                if !may_write {
                    return Err(self.squashed());
                }
                without_umask(|| self.create_as_user(name, STICKY | 0o777))?;
            }
            self.root_may_create = true;
        }
        self.enter(name)?;
        Ok(true)
    }

    /// Old data: gives root a shared directory that belongs to another user, as earlier releases
    /// left it on volumes.
    fn take_over(&mut self, name: &OsStr, found: &OwnedFd, below: &[&OsStr]) -> io::Result<()> {
        let status = fstat(found)?;
        // In a directory of a user, only a tree that this workspace has used: anything else may
        // just have the same name.
        let is_in_use = |next: &&OsStr| beneath::open_without_links(found, next.as_ref()).is_ok();
        let is_agents = self.on_volume || self.sharing.shared_uid == Some(status.st_uid);
        let is_file = |name: &OsStr| {
            let opened = beneath::open_without_links(found, name.as_ref());
            opened.is_err_and(|error| error.kind() == io::ErrorKind::NotADirectory)
        };
        let is_expected = |name: &OsStr| is_archive(name) || !is_file(name);
        let is_tree = below.first().is_some_and(is_in_use)
            || self.root_may_create && has_only(found, is_expected).unwrap_or(false);
        if is_agents && is_tree {
            self.root_may_create = true;
            // A group's project directory stays its owner's.
            let is_project = others_can_write(&status)
                && status.st_mode & STICKY == 0
                && self.sharing.shared_uid != Some(status.st_uid);
            if self.pass == Pass::Create && !is_project {
                // A server that squashes root refuses. The directory then stays as it is.
                let _ = self.user.as_root(|| {
                    let directory = reopen(found)?;
                    fchown(&directory, Some(Uid::from_raw(0)), None)?;
                    fchmod(
                        &directory,
                        bits(status.st_mode & (SET_GROUP | 0o755) | STICKY),
                    )
                });
            }
            return Ok(());
        }
        if self.user.agent_group.is_none() || !is_local(found) {
            return Ok(());
        }
        Err(denied(format!(
            "it belongs to user {}, who could redirect the job's files; choose another prefix, or ask an administrator to make root \
             the owner of `{}` and of the directories down to `jobs`, with mode 1755",
            status.st_uid,
            name.display()
        )))
    }

    /// The directory of this job alone.
    fn own_directory(&mut self, name: &OsStr) -> io::Result<bool> {
        self.path = self.path.join(name);
        let writable = self.check_writable();
        let exists = faccessat(&self.directory, name, AccessFlags::F_OK, OWN_NAME).is_ok();
        if self.pass == Pass::Check && !exists {
            return self.or_by_root(writable).map(|()| false);
        }
        if !exists && writable.is_ok() {
            without_umask(|| self.create_as_user(name, self.sharing.mode))?;
        } else if !exists {
            self.or_by_root(writable)?;
            if !self.create_as_root(name, self.sharing.mode, None)? {
                return Err(self.squashed());
            }
        }
        let found = beneath::open_without_links(&self.directory, name.as_ref())?;
        let is_below_root = !exists || fstat(&self.directory)?.st_uid == 0;
        let is_due = is_below_root && self.root_may_create && self.may_hand_over(&found)?;
        // Only now, because another node of the job may have handed it over meanwhile.
        let status = fstat(&found)?;
        let owner = status.st_uid;
        if is_due {
            if self.pass == Pass::Check {
                return Ok(false);
            }
            self.hand_to_user(&found)?;
        } else if owner != self.user.credentials.uid && !creates_files_as(&found, owner) {
            return Err(denied(format!(
                "it belongs to user {owner} and the job runs as user {}; remove it, or submit the job again",
                self.user.credentials.uid
            )));
        }
        if self.marks && self.pass == Pass::Create {
            if !exists || !others_can_write(&status) {
                // Most directories pass the next check without it.
                let _ = identity::mark(&found, name);
            }
            self.directory = self.user.open_job(&self.directory, name, None)?.0;
        } else {
            self.directory = found;
        }
        Ok(true)
    }

    /// Whether root has just created a directory for the user, on this node or on another one of
    /// the job, so that it is empty. A directory of contexts may also have archives, unless it is
    /// closed and belongs to a personal account.
    fn may_hand_over(&self, directory: &OwnedFd) -> io::Result<bool> {
        let (status, user) = (fstat(directory)?, self.user.credentials);
        let is_reclaimed = self.reclaims
            && (self.sharing.shared_uid == Some(status.st_uid) || identity::is_public(&status));
        if user.is_root() || status.st_uid == user.uid || !(status.st_uid == 0 || is_reclaimed) {
            return Ok(false);
        }
        let is_unused = || has_only(directory, |name| self.reclaims && is_archive(name));
        Ok(matches!(self.user.as_root(is_unused), Ok(Some(true))))
    }

    fn hand_to_user(&self, directory: &OwnedFd) -> io::Result<()> {
        let (user, status) = (self.user.credentials, fstat(directory)?);
        let group = (status.st_mode & SET_GROUP == 0).then_some(Gid::from_raw(user.gid));
        let given = || {
            let directory = reopen(directory)?;
            fchown(&directory, Some(Uid::from_raw(user.uid)), group)?;
            fchmod(
                &directory,
                bits(status.st_mode & SET_GROUP | self.sharing.mode),
            )
        };
        match self.user.as_root(given) {
            // Some file systems show one owner for everything.
            Err(_) if creates_files_as(directory, status.st_uid) => Ok(()),
            given => given.map(drop),
        }
    }

    /// Opens a directory that the user may enter. `None`: it does not exist.
    fn open(&self, name: &OsStr) -> io::Result<Option<OwnedFd>> {
        match beneath::open_without_links(&self.directory, &Path::new(name).join(".")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn enter(&mut self, name: &OsStr) -> io::Result<()> {
        self.directory = self.open(name)?.ok_or(io::ErrorKind::NotFound)?;
        Ok(())
    }

    fn check_writable(&self) -> io::Result<()> {
        let rights = AccessFlags::W_OK | AccessFlags::X_OK;
        faccessat(&self.directory, ".", rights, AtFlags::AT_EACCESS).map_err(|error| {
            let (error, user) = (io::Error::from(error), self.user.credentials.uid);
            let text = format!(
                "user {user} cannot create it: {error}; give that user write access to the parent directory, or choose another prefix"
            );
            io::Error::new(error.kind(), text)
        })
    }

    /// Accepts a refusal for the user where root may step in.
    fn or_by_root(&self, writable: io::Result<()>) -> io::Result<()> {
        let steps_in = self.root_may_create && self.user.agent_group.is_some();
        match writable {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && steps_in => Ok(()),
            writable => writable,
        }
    }

    fn create_as_user(&self, name: &OsStr, mode: u32) -> io::Result<()> {
        match mkdirat(&self.directory, name, bits(mode)) {
            Ok(()) | Err(Errno::EEXIST) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether the directory exists now. With a `group`, the user must be able to write in
    /// it.
    fn create_as_root(&self, name: &OsStr, mode: u32, group: Option<u32>) -> io::Result<bool> {
        // Created with that group at once: jobs on other nodes may use it the next moment.
        let created = self.user.as_root(|| {
            if let Some(group) = group {
                nix::unistd::setegid(Gid::from_raw(group))?;
            }
            without_umask(|| mkdirat(&self.directory, name, bits(mode)))
        });
        match created {
            Ok(Some(())) => {}
            Ok(None) => return Ok(false),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(true),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(false),
            Err(error) => return Err(error),
        }
        let created = beneath::open_without_links(&self.directory, name.as_ref())?;
        let status = fstat(&created)?;
        if mode & STICKY != 0 && status.st_mode & STICKY == 0 {
            // Some FUSE file systems drop that bit in `mkdir`.
            let wanted = bits(status.st_mode & SET_GROUP | mode);
            let _ = self.user.as_root(|| fchmod(reopen(&created)?, wanted));
        }
        if group.is_some() && status.st_uid != 0 {
            // Root is squashed, and cannot give the next directory to the user. Only its own
            // directory lets it do this.
            let _ = self
                .user
                .as_root(|| fchmod(reopen(&created)?, bits(mode | 0o777)));
        }
        Ok(true)
    }

    fn is_own(&self, status: &FileStat) -> bool {
        status.st_uid == self.user.credentials.uid && status.st_uid != 0
    }

    /// Whether other users can write to a directory as this user can.
    fn is_common(&self, status: &FileStat) -> bool {
        let user = self.user.credentials;
        let is_personal_group = status.st_uid == user.uid && status.st_gid == user.gid;
        let is_member = status.st_gid == user.gid || user.groups.contains(&status.st_gid);
        status.st_mode & 0o002 != 0
            || status.st_mode & 0o020 != 0 && is_member && !is_personal_group
    }

    fn squashed(&self) -> io::Error {
        denied(format!(
            "neither the job's user nor root may create it (usually an NFS export with root_squash); give user {} write access there",
            self.user.credentials.uid
        ))
    }
}

/// Checks a name without following a link, with the user's rights.
const OWN_NAME: AtFlags = AtFlags::AT_EACCESS.union(AtFlags::AT_SYMLINK_NOFOLLOW);

/// How many names below a volume's top an open directory is, if no link on the way leads out of the
/// volume.
fn depth_below(volume: &Path, path: &Path, directory: &OwnedFd) -> Option<usize> {
    let rest = path.strip_prefix(volume).ok()?;
    let top = open_following_links(volume).ok()?;
    let inside = beneath::inside(&top, &[volume], rest);
    let found = fstat(beneath::open(&top, &inside, OFlag::O_PATH).ok()?).ok()?;
    let expected = fstat(directory).ok()?;
    let is_same = (found.st_dev, found.st_ino) == (expected.st_dev, expected.st_ino);
    is_same.then(|| inside.iter().count())
}

/// Whether a name is that of a context's archive, or of a file that an agent has left while it
/// wrote or removed one.
fn is_archive(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    let is_hash =
        |hash: &str| hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.strip_suffix(".tar").is_some_and(is_hash) || name.starts_with(".trainyard-")
}

/// A descriptor of the same directory that `fchown` and `fchmod` accept.
fn reopen(directory: &OwnedFd) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    openat(directory, ".", flags, Mode::empty())
}

fn without_umask<T>(action: impl FnOnce() -> T) -> T {
    let before = umask(Mode::empty());
    let result = action();
    umask(before);
    result
}

fn bits(mode: u32) -> Mode {
    Mode::from_bits_truncate(mode)
}

fn denied(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}
