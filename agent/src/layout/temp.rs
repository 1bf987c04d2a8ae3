//! The `TMPDIR` of an attempt: a directory in its scratch directory, with a path that is short
//! enough for Unix sockets below it.
//!
//! Jobs must not share `/tmp`: Open MPI keeps one directory there for all runs of a user, and a run
//! fails if it starts while another run removes that directory. If the data directory has a long
//! path, `TMPDIR` is a short link to the attempt's directory.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, Uid, access};
use ring::digest::{SHA256, digest};

/// Name of the directory in the scratch directory.
pub(super) const NAME: &str = "tmp";
/// Longest `TMPDIR` if a link is possible. The path of a socket has at most 107 bytes, and Ray adds
/// up to 70.
pub(super) const PATH_MAX: usize = 36;
/// Longest `TMPDIR` if no link is possible. It leaves room for the sockets of Python's
/// `multiprocessing`.
const UNLINKED_MAX: usize = 64;
/// Directories for the links, in order of preference. In `/run` no user can take their names, and
/// nothing removes old files.
const LINK_DIRS: [&str; 2] = ["/run", "/tmp"];

/// The directory for links, if this process can write to one.
#[must_use]
pub fn link_dir() -> Option<PathBuf> {
    let writable = |dir: &&str| access(*dir, AccessFlags::W_OK).is_ok();
    LINK_DIRS.into_iter().find(writable).map(PathBuf::from)
}

/// The temporary directory of one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobTemp {
    /// The real directory.
    pub(crate) dir: PathBuf,
    /// Its short name, if it needs one.
    link: Option<PathBuf>,
}

impl JobTemp {
    /// The `TMPDIR` for this scratch directory. `None`: the path is too long, and there is no
    /// directory for a link.
    #[must_use]
    pub fn of(scratch: &Path, link_dir: Option<&Path>) -> Option<JobTemp> {
        let dir = scratch.join(NAME);
        let longest = link_dir.map_or(UNLINKED_MAX, |_| PATH_MAX);
        if dir.as_os_str().len() <= longest {
            return Some(JobTemp { dir, link: None });
        }
        // By the whole path: several agents of one host may have parts of the same attempt.
        let hash = digest(&SHA256, dir.as_os_str().as_encoded_bytes());
        let name = hex::encode(&hash.as_ref()[..8]);
        let link = Some(link_dir?.join(format!("trainyard-tmp-{name}")));
        Some(JobTemp { dir, link })
    }

    /// The value of `TMPDIR`.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.link.as_ref().unwrap_or(&self.dir)
    }

    /// Makes the link, if one is needed and missing.
    pub(super) fn link(&self) -> io::Result<()> {
        let Some(link) = self.link.as_ref().filter(|link| !self.is_own(link)) else {
            return Ok(());
        };
        std::os::unix::fs::symlink(&self.dir, link).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => io::Error::new(
                error.kind(),
                "this name is taken by a file that the agent did not create; remove that file",
            ),
            _ => error,
        })
    }

    /// Removes the link, if the agent made it.
    pub(crate) fn unlink(&self) -> io::Result<()> {
        match &self.link {
            Some(link) if self.is_own(link) => std::fs::remove_file(link),
            _ => Ok(()),
        }
    }

    /// A link of another user could lead elsewhere a moment later.
    fn is_own(&self, link: &Path) -> bool {
        let owner = link.symlink_metadata().map(|found| found.uid());
        owner.is_ok_and(|owner| owner == Uid::effective().as_raw())
            && link.read_link().is_ok_and(|target| target == self.dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn long(node: &str) -> PathBuf {
        Path::new("/srv")
            .join("x".repeat(UNLINKED_MAX))
            .join(node)
            .join("jobs/0d1e2f304152-1")
    }

    #[test]
    fn only_a_long_path_gets_a_link_and_each_its_own() {
        let links = Some(Path::new("/run"));
        let path = |scratch: &Path, links| JobTemp::of(scratch, links).map(|t| t.path().to_owned());
        let fits = PathBuf::from(format!("/{}", "x".repeat(PATH_MAX - "//tmp".len())));
        assert_eq!(path(&fits, links), Some(fits.join("tmp")));
        assert_eq!(path(&fits, None), Some(fits.join("tmp")));
        let [one, two] = ["n1", "n2"].map(|node| path(&long(node), links).unwrap());
        assert!(one.starts_with("/run") && one.as_os_str().len() <= PATH_MAX);
        assert_ne!(one, two);
        assert_eq!(path(&long("n1"), None), None);
    }

    #[test]
    fn the_default_data_directory_leaves_room_for_the_sockets_of_ray() {
        let scratch = Path::new("/var/lib/trainyard/agent/jobs/0d1e2f304152-1");
        let socket = "ray/session_2026-01-01_12-00-00_123456_4194304/sockets/plasma_store.1";
        let temp = JobTemp::of(scratch, Some(Path::new("/run"))).unwrap();
        assert!(temp.path().join(socket).as_os_str().len() <= 107);
        let unlinked = JobTemp::of(scratch, None).unwrap();
        assert_eq!(unlinked.path(), scratch.join("tmp"));
    }

    #[test]
    fn a_link_is_made_and_removed_twice_without_harm() {
        let links = tempfile::tempdir().unwrap();
        let temp = JobTemp::of(&long("n1"), Some(links.path())).unwrap();
        temp.link().unwrap();
        temp.link().unwrap();
        assert_eq!(temp.path().read_link().unwrap(), long("n1").join("tmp"));
        temp.unlink().unwrap();
        temp.unlink().unwrap();
        assert!(!temp.path().is_symlink());
    }

    #[test]
    fn a_foreign_link_is_neither_used_nor_removed() {
        let links = tempfile::tempdir().unwrap();
        let temp = JobTemp::of(&long("n1"), Some(links.path())).unwrap();
        let refused = || {
            let error = temp.link().unwrap_err();
            assert!(
                error.to_string().contains("the agent did not create"),
                "{error}"
            );
            temp.unlink().unwrap();
            std::fs::remove_file(temp.path()).unwrap();
        };
        std::os::unix::fs::symlink("/elsewhere", temp.path()).unwrap();
        refused();
        if Uid::effective().is_root() {
            temp.link().unwrap();
            std::os::unix::fs::lchown(temp.path(), Some(65_534), None).unwrap();
            refused();
        }
    }
}
