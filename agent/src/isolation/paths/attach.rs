//! Mounts a directory by its descriptor, in this mount namespace or in one that the process enters
//! later.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2, readlinkat};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, fchmod, fstat, mkdirat, stat};

use super::{AsUser, UserPath, beneath};
use crate::os::sys;
use crate::os::user::Credentials;

/// Most dangling links of an image that are followed within each other.
pub(super) const LINKS_MAX: u32 = 4;

/// A bind mount of a directory and of the mounts below it that is not attached anywhere yet.
#[derive(Debug)]
pub(crate) struct Detached(OwnedFd);

impl Detached {
    pub(crate) fn of(directory: &OwnedFd) -> io::Result<Self> {
        sys::clone_tree(directory.as_fd()).map(Self)
    }

    /// A small, empty file system in memory that only root can write to.
    pub(crate) fn tmpfs() -> io::Result<Self> {
        use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags};
        let context = mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        mount::fsconfig_set_string(&context, "mode", "755")?;
        mount::fsconfig_set_string(&context, "size", "1m")?;
        mount::fsconfig_create(&context)?;
        let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
        Ok(Self(mount::fsmount(
            &context,
            FsMountFlags::FSMOUNT_CLOEXEC,
            attributes,
        )?))
    }

    /// Its top directory.
    pub(crate) fn root(&self) -> &OwnedFd {
        &self.0
    }

    /// Makes it and all mounts below it read-only.
    pub(crate) fn make_read_only(&self) -> io::Result<()> {
        sys::make_read_only(self.0.as_fd()).map_err(|error| match error.raw_os_error() {
            Some(libc::ENOSYS) => io::Error::other("read-only mounts need Linux 5.12"),
            _ => error,
        })
    }

    /// Attaches it onto an open directory.
    pub(crate) fn attach(&self, target: &OwnedFd) -> io::Result<()> {
        sys::move_mount(self.0.as_fd(), target.as_fd())
    }
}

/// Directories of the host that are to appear under the same paths in another mount namespace.
#[derive(Debug)]
pub(crate) struct Binds {
    trees: Vec<(UserPath, Detached)>,
    /// The host's `/proc/self/fd`, since the other namespace may have any `/proc`.
    descriptors: OwnedFd,
}

impl Binds {
    /// Opens the directories as the user. One that does not exist is left out: an image may have
    /// it, or the job preparation may create it.
    pub(crate) fn open(user: &Credentials, directories: &[UserPath]) -> io::Result<Self> {
        let descriptors = beneath::open_root("/proc/self/fd".as_ref())?;
        let mut trees: Vec<(UserPath, Detached)> = Vec::new();
        for path in directories {
            let directory = match AsUser::during(user, |user| user.open_directory(path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.map_err(|error| path.error(error))?,
            };
            if is_root_directory(&directory)? {
                // The host's `/proc` would come with it.
                let text = "it leads to the host's root directory; choose a directory below it";
                return Err(path.error(io::Error::other(text)));
            }
            let is_covered =
                |path: &UserPath| trees.iter().any(|(above, _)| path.0.starts_with(&above.0));
            // A directory below another mounted one is already visible, unless a link leads
            // elsewhere: then it is mounted at the link's target.
            let place = if is_covered(path) {
                readlinkat(&descriptors, directory.as_raw_fd().to_string().as_str())?.into()
            } else {
                path.clone()
            };
            if !is_covered(&place) {
                trees.push((place, Detached::of(&directory)?));
            }
        }
        Ok(Self { trees, descriptors })
    }

    /// Adds directories that the administrator chose, each with its path in the other namespace.
    /// They are attached first.
    pub(crate) fn prepend(&mut self, trees: Vec<(UserPath, Detached)>) {
        self.trees.splice(..0, trees);
    }

    /// Leaves a directory out.
    pub(crate) fn remove(&mut self, directory: &UserPath) {
        self.trees.retain(|(path, _)| path != directory);
    }

    /// Attaches the directories whose paths start with `base`. `root` is the open directory at
    /// `base`. Root creates the mount points in it, so it must hold nothing of the host's and must
    /// not pass mounts on. Changes the working directory.
    pub(crate) fn attach(
        &self,
        base: &str,
        root: &OwnedFd,
        resolve: ResolveFlag,
    ) -> io::Result<()> {
        // All mount points first: afterwards a link could lead root into a directory of the host.
        let mut planned = Vec::new();
        for (path, tree) in &self.trees {
            if let Some(rest) = path.strip_prefix(base) {
                let target = mount_point(root, &rest.0, resolve, LINKS_MAX)
                    .map_err(|error| path.error(error))?;
                planned.push((path, tree, target));
            }
        }
        nix::unistd::fchdir(&self.descriptors)?;
        for (path, tree, target) in planned {
            tree.attach(&target).map_err(|error| path.error(error))?;
            // What the job mounts in there must not appear on the host.
            let (name, none) = (tree.0.as_raw_fd().to_string(), None::<&str>);
            let flags = MsFlags::MS_REC | MsFlags::MS_SLAVE;
            mount(none, name.as_str(), none, flags, none).map_err(|error| path.error(error))?;
        }
        Ok(())
    }
}

fn is_root_directory(directory: &OwnedFd) -> io::Result<bool> {
    let (found, root) = (fstat(directory)?, stat("/")?);
    Ok((found.st_dev, found.st_ino) == (root.st_dev, root.st_ino))
}

/// Opens a directory below `root`, and creates what is missing of it, also behind at most `links`
/// dangling links.
pub(crate) fn mount_point(
    root: &OwnedFd,
    path: &Path,
    resolve: ResolveFlag,
    links: u32,
) -> io::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(resolve | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let mode = Mode::from_bits_truncate(0o755);
    let (mut directory, mut so_far) = (root.try_clone()?, PathBuf::new());
    for name in path {
        so_far.push(name);
        directory = match (openat2(root, &so_far, how), readlinkat(&directory, name)) {
            (Err(Errno::ENOENT), Ok(target)) if links > 0 => {
                mount_point(root, &so_far.with_file_name(target), resolve, links - 1)?
            }
            (Err(Errno::ENOENT), _) => {
                let made = mkdirat(&directory, name, mode);
                // Tasks that start together create the same mount points.
                if made == Err(Errno::EEXIST) {
                    openat2(root, &so_far, how)?
                } else {
                    made?;
                    let created = openat2(root, &so_far, how)?;
                    fchmod(&created, mode)?;
                    created
                }
            }
            (opened, _) => opened?,
        };
    }
    Ok(directory)
}
