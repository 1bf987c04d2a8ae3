//! Creates the directories of an attempt on the node's own disk.
//!
//! The scratch directory belongs to root and is sticky, so the job's user can write in it but
//! cannot move the agent's entries. An access control list admits that user alone. A resumed
//! attempt may be running, so root works in there by descriptors only, and changes no entry that it
//! has not just created.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{Mode, fchmod, fstat, mkdirat};
use nix::unistd::{Gid, Uid, fchown, symlinkat};

use super::dirs::make_directory;
use super::{Layout, RUN_PROGRAM, temp};
use crate::isolation::paths::{UserPath, beneath};
use crate::os::sys;

impl Layout {
    /// Creates the local directories and the host file. What exists already stays as it is.
    ///
    /// # Errors
    /// A file operation fails; the error names the path.
    pub fn create_local_dirs(&self) -> io::Result<()> {
        let named = |path: &Path, error: io::Error| UserPath::from(path).error(error);
        for (path, mode) in [
            (&self.state_dir, 0o700),
            (&self.spool_dir, 0o700),
            (&self.mount_root, 0o755),
        ] {
            make_directory(path, mode).map_err(|error| named(path, error))?;
        }
        self.make_scratch()
            .map_err(|error| named(&self.job_root, error))?;
        if let Some(cache) = &self.cache {
            self.make_cache(cache)
                .map_err(|error| named(cache, error))?;
        }
        if let Some(temp) = &self.temp {
            temp.link().map_err(|error| named(temp.path(), error))?;
        }
        Ok(())
    }

    fn make_scratch(&self) -> io::Result<()> {
        if !self.job_root.exists() {
            make_directory(&self.job_root, 0o1700)?;
        }
        let scratch = OwnedFd::from(File::open(&self.job_root)?);
        create_directory(&scratch, name(&self.job_mounts), 0o755)?;
        match &self.shared_target {
            Some(target) => create_link(&scratch, name(&self.shared_temp), &target.to_string())?,
            None => self.create_for_user(&scratch, name(&self.shared_temp))?,
        }
        if self.temp.is_some() {
            self.create_for_user(&scratch, temp::NAME.as_ref())?;
        }
        if self.home != self.job_root {
            self.create_for_user(&scratch, name(&self.home))?;
        }
        create_file(&scratch, name(&self.hostfile), &self.hostfile_text, 0o644)?;
        if let Some(text) = &self.run_program
            && let Some(programs) = agent_directory(&scratch, name(&self.programs))?
        {
            create_file(&programs, RUN_PROGRAM.as_ref(), text, 0o755)?;
            // Scripts that reach the job's nodes by ssh keep working.
            create_link(&programs, "ssh".as_ref(), RUN_PROGRAM)?;
        }
        let user = &self.user.credentials;
        if Uid::effective().is_root()
            && !user.is_root()
            && sys::admit_user(scratch.as_fd(), user.uid).is_err()
        {
            // `trainyard status` names a file system without access control lists.
            fchown(&scratch, None, Some(Gid::from_raw(user.gid)))?;
            fchmod(&scratch, Mode::from_bits_truncate(0o1770))?;
        }
        Ok(())
    }

    /// Writes the copy of a Slurm job's script, which only the job's user can read.
    pub(crate) fn write_script(&self, script: &[u8]) -> io::Result<()> {
        let (scratch, path) = (File::open(&self.job_root)?, self.script_path());
        let _ = nix::unistd::unlinkat(
            &scratch,
            name(&path),
            nix::unistd::UnlinkatFlags::NoRemoveDir,
        );
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
        let mut file = File::from(openat(&scratch, name(&path), flags, Mode::S_IRWXU)?);
        file.write_all(script)?;
        let user = &self.user.credentials;
        if Uid::effective().is_root() {
            std::os::unix::fs::fchown(&file, Some(user.uid), Some(user.gid))?;
        }
        Ok(())
    }

    fn make_cache(&self, cache: &Path) -> io::Result<()> {
        let caches = File::open(cache.parent().unwrap_or(cache))?;
        self.create_for_user(&caches.into(), name(cache))
    }

    fn create_for_user(&self, parent: &OwnedFd, name: &Path) -> io::Result<()> {
        let user = &self.user.credentials;
        if let Some(created) = create_directory(parent, name, 0o700)?
            && Uid::effective().is_root()
        {
            fchown(
                created,
                Some(Uid::from_raw(user.uid)),
                Some(Gid::from_raw(user.gid)),
            )?;
        }
        Ok(())
    }
}

fn name(path: &Path) -> &Path {
    path.file_name().map_or(path, Path::new)
}

/// Returns the new directory. `None`: the name exists.
fn create_directory(parent: &OwnedFd, name: &Path, mode: u32) -> io::Result<Option<OwnedFd>> {
    let mode = Mode::from_bits_truncate(mode);
    match mkdirat(parent, name, mode) {
        Err(Errno::EEXIST) => return Ok(None),
        created => created?,
    }
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let directory = openat(parent, name, flags, Mode::empty())?;
    fchmod(&directory, mode)?;
    Ok(Some(directory))
}

/// Opens a directory of the agent's, and creates it if it is missing. `None`: the user has taken
/// the name.
pub(super) fn agent_directory(parent: &OwnedFd, name: &Path) -> io::Result<Option<OwnedFd>> {
    create_directory(parent, name, 0o755)?;
    let is_agents =
        |found: &OwnedFd| fstat(found).is_ok_and(|it| it.st_uid == Uid::effective().as_raw());
    Ok(beneath::open_without_links(parent, name)
        .ok()
        .filter(is_agents))
}

fn create_file(parent: &OwnedFd, name: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mode = Mode::from_bits_truncate(mode);
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
    let mut file = match openat(parent, name, flags, mode) {
        Err(Errno::EEXIST) => return Ok(()),
        created => File::from(created?),
    };
    fchmod(&file, mode)?;
    file.write_all(text.as_bytes())
}

pub(super) fn create_link(parent: &OwnedFd, name: &Path, target: &str) -> io::Result<()> {
    match symlinkat(target, parent, name) {
        Ok(()) | Err(Errno::EEXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
