//! Opens files below a directory without ever leaving it, whatever links a job has placed there.
//!
//! Used by helper processes and, for the agent's own spool, by the file service.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{FileStat, SFlag, fstat};
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};

/// Links followed for one path, as the kernel does.
const LINKS_MAX: usize = 40;

/// Whether a path from outside stays below the directory it is taken from: relative, without `..`.
#[must_use]
pub fn is_below(path: &Path) -> bool {
    path.components().all(|part| match part {
        Component::Normal(_) | Component::CurDir => true,
        Component::ParentDir | Component::RootDir | Component::Prefix(_) => false,
    })
}

/// Opens `path` below the open directory `root`. Links may lead anywhere inside, never outside;
/// never blocks on a pipe or device.
///
/// # Errors
/// The system's; `EXDEV` for a path that leads outside.
pub fn open(root: &OwnedFd, path: &Path, flags: OFlag) -> io::Result<OwnedFd> {
    let path = if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    };
    // openat2 refuses flags that mean nothing, as these do for a mere place in the tree.
    let harmless = if flags.contains(OFlag::O_PATH) {
        OFlag::empty()
    } else {
        OFlag::O_NONBLOCK | OFlag::O_NOCTTY
    };
    let how = OpenHow::new()
        .flags(flags | harmless | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    refuse_proc(openat2(root, path, how)?)
}

/// Refuses a file in `/proc`, which shows the processes of other users outside a job's sandbox.
pub(super) fn refuse_proc(opened: OwnedFd) -> io::Result<OwnedFd> {
    // Files in /proc have no blocks. Checking that first spares most other files a request to their
    // server.
    if fstat(&opened)?.st_blocks == 0
        && fstatfs(&opened).is_ok_and(|found| found.filesystem_type() == PROC_SUPER_MAGIC)
    {
        let text =
            "it leads into /proc, which only the job's own processes can read; choose another path";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
    }
    Ok(opened)
}

/// Opens an entry of any kind below `root` as a place in the tree. No link is followed.
pub(in crate::isolation) fn open_entry(root: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    refuse_proc(openat2(root, path, how)?)
}

/// Opens a directory below `root` as a place in the tree. No link is followed.
///
/// # Errors
/// A file operation fails.
pub fn open_without_links(root: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    openat2(root, path, how).map_err(|error| match error {
        nix::Error::ELOOP => io::Error::new(
            io::ErrorKind::PermissionDenied,
            "a symbolic link is not followed here; replace it with a directory",
        ),
        error => error.into(),
    })
}

/// Rewrites a path so that it has no absolute links, which [`open`] refuses. A link into `names`,
/// the paths by which a job knows the directory, counts as inside. Any other path is returned
/// unchanged. The result must still be opened with [`open`].
#[must_use]
pub fn inside(root: &OwnedFd, names: &[&Path], path: &Path) -> PathBuf {
    let mut done = PathBuf::new();
    let mut rest: Vec<OsString> = parts(path);
    let mut links = 0;
    while let Some(part) = rest.pop() {
        if part == ".." {
            if !done.pop() {
                return path.to_owned();
            }
            continue;
        }
        let here = done.join(&part);
        let Ok(target) = nix::fcntl::readlinkat(root, &here) else {
            done = here;
            continue;
        };
        links += 1;
        let target = PathBuf::from(target);
        let below = if target.is_absolute() {
            done = PathBuf::new();
            let known = names.iter().find_map(|name| target.strip_prefix(name).ok());
            known.map(Path::to_owned)
        } else {
            Some(target)
        };
        match below {
            Some(below) if links <= LINKS_MAX => rest.extend(parts(&below)),
            _ => return path.to_owned(),
        }
    }
    done
}

/// The parts of a relative path, the last one first.
fn parts(path: &Path) -> Vec<OsString> {
    path.components()
        .rev()
        .filter(|part| !matches!(part, Component::CurDir))
        .map(|part| part.as_os_str().to_owned())
        .collect()
}

/// Opens a directory whose path the agent or an administrator chose.
///
/// # Errors
/// A file operation fails.
pub fn open_root(path: &Path) -> io::Result<OwnedFd> {
    nix::fcntl::open(
        path,
        OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC,
        nix::sys::stat::Mode::empty(),
    )
    .map_err(io::Error::from)
}

/// Opens a regular file below a directory for reading.
///
/// # Errors
/// The system's; `InvalidInput` for anything but a regular file.
pub fn open_file(root: &OwnedFd, path: &Path) -> io::Result<File> {
    let file = open(root, path, OFlag::O_RDONLY)?;
    let status = fstat(&file).map_err(io::Error::from)?;
    if kind(&status) == SFlag::S_IFREG {
        Ok(File::from(file))
    } else {
        Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "not a regular file",
        ))
    }
}

/// The kind bits of a status.
#[must_use]
pub fn kind(status: &FileStat) -> SFlag {
    SFlag::from_bits_truncate(status.st_mode & SFlag::S_IFMT.bits())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn nothing_leads_outside() {
        for path in ["..", "a/../../b", "/etc/passwd", "../x"] {
            assert!(!is_below(Path::new(path)), "{path}");
        }
        for path in ["", ".", "a", "a/b", "./a"] {
            assert!(is_below(Path::new(path)), "{path}");
        }
        let dir = tempfile::tempdir().unwrap();
        let inside = dir.path().join("in");
        std::fs::create_dir(&inside).unwrap();
        std::fs::write(dir.path().join("secret"), "s").unwrap();
        std::fs::write(inside.join("file"), "f").unwrap();
        symlink("../secret", inside.join("out")).unwrap();
        symlink(dir.path().join("secret"), inside.join("absolute")).unwrap();
        symlink("file", inside.join("alias")).unwrap();
        let root = open_root(&inside).unwrap();
        assert!(open_file(&root, Path::new("file")).is_ok());
        assert!(open_file(&root, Path::new("alias")).is_ok());
        for path in ["out", "absolute", "../secret"] {
            assert!(open_file(&root, Path::new(path)).is_err(), "{path}");
        }
    }

    #[test]
    fn whole_paths_that_stay_inside_are_followed() {
        let dir = tempfile::tempdir().unwrap();
        let inside_dir = dir.path().join("in");
        std::fs::create_dir_all(inside_dir.join("runs/1")).unwrap();
        std::fs::write(dir.path().join("secret"), "s").unwrap();
        std::fs::write(inside_dir.join("runs/1/model-10.pt"), "weights").unwrap();
        let known = Path::new("/mnt/as/the/job/knows/it");
        let link = |target: &Path, name: &str| symlink(target, inside_dir.join(name)).unwrap();
        link(&inside_dir.join("runs/1/model-10.pt"), "latest.pt");
        link(&known.join("runs/1"), "run");
        link(Path::new("latest.pt"), "best.pt");
        link(&inside_dir.join("../secret"), "out");
        link(Path::new("/etc/passwd"), "passwd");
        link(&inside_dir.join("loop"), "loop");
        let root = open_root(&inside_dir).unwrap();
        let opened = |path: &str| {
            let path = inside(&root, &[&inside_dir, known], Path::new(path));
            open_file(&root, &path)
        };
        for path in [
            "latest.pt",
            "run/model-10.pt",
            "best.pt",
            "runs/../latest.pt",
        ] {
            assert!(opened(path).is_ok(), "{path}");
        }
        for path in ["out", "passwd", "loop", "missing", "../secret"] {
            assert!(opened(path).is_err(), "{path}");
        }
    }

    #[test]
    fn proc_is_refused_from_above() {
        let root = open_root(Path::new("/")).unwrap();
        let error = open_file(&root, Path::new("proc/1/cmdline")).unwrap_err();
        assert!(error.to_string().contains("leads into /proc"), "{error}");
    }

    #[test]
    fn a_pipe_is_refused_without_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let mode = nix::sys::stat::Mode::S_IRWXU;
        nix::unistd::mkfifo(&dir.path().join("pipe"), mode).unwrap();
        let root = open_root(dir.path()).unwrap();
        let error = open_file(&root, Path::new("pipe")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }
}
