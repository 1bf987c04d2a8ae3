//! Opens a directory of a job for a client. Runs in the helper process.
//!
//! The client reads with the rights of the job's account. It must therefore never get a directory
//! that was put in the place of the job's ([`crate::isolation::paths::identity`]), and a client
//! that may not enter the job must never get its home, its temporary files, or files whose modes
//! close them to other users.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::fcntl::AtFlags;
use nix::sys::stat::fstatat;
use serde::{Deserialize, Serialize};
use trainyard_proto::v1::ReadFiles;
use trainyard_shared::job::files::{is_hidden, is_private};
use trainyard_shared::text::file_name;

use crate::files::channel::{Abort, AgentChannel};
use crate::files::listing::{PAGE_ENTRIES, Page, list_at};
use crate::files::tail::Tail;
use crate::files::tree::Tree;
use crate::isolation::paths::{AsUser, UserPath, beneath};
use crate::os::user::Credentials;

/// A directory of a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Root {
    /// The current path.
    pub path: UserPath,
    /// The path by which the job knew it, and which its links may name.
    pub known_as: UserPath,
    /// The export of this node that it is in. Root opens that, since the directories above may be
    /// closed to users.
    pub export: Option<PathBuf>,
    /// The node's shared account, if the job may have run under it before its user got an account.
    pub earlier_uid: Option<u32>,
    /// Which files the client may read.
    pub access: Access,
}

/// Which files the client may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// Everything, if it is the job's own directory.
    Own,
    /// The results in a scratch directory: see [`is_private`].
    Results,
    /// The results in a working directory on a storage: see [`is_hidden`].
    Visible,
    /// Whatever is at the path, because the client may enter the job.
    Any,
}

impl Access {
    pub(super) fn is_limited(self) -> bool {
        matches!(self, Self::Results | Self::Visible)
    }
}

impl Root {
    /// Opens the directory. Also returns whose rights apply in it. The process must have the
    /// agent's rights.
    pub(super) fn open(&self, account: &Credentials) -> io::Result<(OwnedFd, Credentials)> {
        let export = self.export.as_deref().map(beneath::open_root).transpose()?;
        // Below an export, no link is followed.
        let open =
            |user: &AsUser<'_>, path: &UserPath| match export.as_ref().zip(self.export.as_ref()) {
                Some((export, top)) => {
                    let below = path.strip_prefix(top).ok_or(io::ErrorKind::InvalidInput)?;
                    beneath::open_without_links(export, &user.path(&below).join("."))
                }
                None => user.open_directory(path),
            };
        let job = self.path.at_job().filter(|_| self.access != Access::Any);
        let Some((parent, uuid, rest)) = job else {
            let directory = AsUser::during(account, |user| open(user, &self.path))?;
            return Ok((directory, account.clone()));
        };
        let (job, trust) = AsUser::during(account, |user| {
            user.open_job(&open(user, &parent)?, uuid, self.earlier_uid)
        })?;
        let reader = trust.reader(account);
        let directory = AsUser::during(&reader, |user| {
            beneath::open_without_links(&job, &user.path(&rest).join("."))
        })?;
        Ok((directory, reader))
    }

    /// Where `path` leads in the open directory, if the client may read there.
    pub(super) fn resolve(
        &self,
        user: &AsUser<'_>,
        opened: &OwnedFd,
        path: &Path,
    ) -> io::Result<PathBuf> {
        let inside = beneath::inside(opened, &self.names(user), path);
        self.check(opened, &inside).map(|()| inside)
    }

    /// Refuses a path without links that the client may not read.
    fn check(&self, opened: &OwnedFd, inside: &Path) -> io::Result<()> {
        let is_withheld = match self.access {
            Access::Results => is_private(inside) || is_closed(opened, inside),
            Access::Visible => is_hidden(inside) || is_closed(opened, inside),
            Access::Own | Access::Any => false,
        };
        if is_withheld {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "only users who may run commands in the job can read its home, temporary and hidden files, and those whose modes close them to others",
            ));
        }
        Ok(())
    }

    /// Responds to `ReadFiles` for `path` in the open directory.
    pub(super) fn send_tree(
        &self,
        user: &AsUser<'_>,
        opened: &OwnedFd,
        path: &Path,
        request: &ReadFiles,
        channel: &mut AgentChannel,
    ) -> Result<(), Abort> {
        let check = |inside: &Path| self.check(opened, inside);
        let tree = Tree {
            root: opened,
            names: &self.names(user),
            check: self.access.is_limited().then_some(&check),
        };
        tree.send(path, request, channel)
    }

    /// Continues the search for the last lines of a file.
    pub(super) fn find_tail(
        &self,
        account: &Credentials,
        path: &Path,
        tail: Tail,
    ) -> io::Result<Tail> {
        let (opened, reader) = self.open(account)?;
        AsUser::during(&reader, |user| {
            let inside = self.resolve(user, &opened, path)?;
            tail.search(&beneath::open_file(&opened, &inside)?)
        })
    }

    /// Lists the page of `directory` that starts after the name `after`.
    pub(super) fn list(
        &self,
        account: &Credentials,
        directory: &Path,
        after: &str,
    ) -> io::Result<Page> {
        let (opened, reader) = self.open(account)?;
        AsUser::during(&reader, |user| {
            let directory = self.resolve(user, &opened, directory)?;
            let mut page = list_at(&opened, &self.names(user), &directory, after, PAGE_ENTRIES)?;
            if self.access.is_limited() {
                // Also the links to such files: one that is listed and cannot be read would stop a
                // download.
                page.entries.retain(|entry| {
                    let path = directory.join(file_name::decode(&entry.name));
                    self.resolve(user, &opened, &path).is_ok()
                });
            }
            Ok(page)
        })
    }

    fn names<'a>(&'a self, user: &'a AsUser<'_>) -> [&'a Path; 2] {
        [user.path(&self.path), user.path(&self.known_as)]
    }
}

/// Whether others lack the permission to read `path`, or to enter a directory on the way to it.
fn is_closed(root: &OwnedFd, path: &Path) -> bool {
    path.ancestors().any(|part| {
        let needed = if part == path {
            libc::S_IROTH
        } else {
            libc::S_IXOTH
        };
        fstatat(root, part, AtFlags::AT_SYMLINK_NOFOLLOW)
            .is_ok_and(|found| found.st_mode & needed == 0)
    })
}
