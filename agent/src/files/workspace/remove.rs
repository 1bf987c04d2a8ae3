//! Deletes a file or directory in the storage. Links are followed only in the path that leads to
//! it.

use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{Mode, fchmod, fstat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use tonic::Code;

use super::common::parent;
use crate::files::channel::{Abort, AgentChannel, Failure};

pub(super) fn remove(
    storage: &OwnedFd,
    path: &Path,
    recursive: bool,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let (directory, name) = parent(storage, path, false)?;
    let name = CString::new(name.as_os_str().as_encoded_bytes())
        .map_err(|error| Failure::at(path, &error.into()))?;
    let mut removal = Removal {
        path,
        recursive,
        channel,
        done: 0,
    };
    removal.remove(&directory, &name)
}

struct Removal<'a> {
    /// The path in the request.
    path: &'a Path,
    recursive: bool,
    channel: &'a mut AgentChannel,
    done: u64,
}

impl Removal<'_> {
    fn failed(&self, error: Errno) -> Abort {
        match error {
            Errno::ENOTEMPTY | Errno::EEXIST if !self.recursive => {
                let path = self.path.display();
                let text = format!(
                    "{path} is a directory that is not empty; use `-r` to delete it with its contents"
                );
                Failure::new(Code::FailedPrecondition, text).into()
            }
            error => Failure::at(self.path, &error.into()).into(),
        }
    }

    fn remove(&mut self, directory: &OwnedFd, name: &CString) -> Result<(), Abort> {
        self.done += 1;
        self.channel.report_progress(self.done)?;
        match unlinkat(directory, name.as_c_str(), UnlinkatFlags::NoRemoveDir) {
            Ok(()) => return Ok(()),
            Err(Errno::EISDIR) => {}
            Err(error) => return Err(self.failed(error)),
        }
        if self.recursive {
            self.clear(directory, name)?;
        }
        let removed = unlinkat(directory, name.as_c_str(), UnlinkatFlags::RemoveDir);
        removed.map_err(|error| self.failed(error))
    }

    fn clear(&mut self, above: &OwnedFd, name: &CString) -> Result<(), Abort> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let opened = openat(above, name.as_c_str(), flags, Mode::empty());
        let directory = opened.map_err(|error| self.failed(error))?;
        // An uploaded directory can be read-only. Only its owner can change that; for other users
        // the removal below fails.
        if let Ok(status) = fstat(&directory)
            && status.st_mode & 0o300 != 0o300
        {
            let _ = fchmod(&directory, Mode::from_bits_truncate(status.st_mode | 0o300));
        }
        let listed = directory
            .try_clone()
            .map_err(|error| Failure::at(self.path, &error))?;
        let mut listed = Dir::from_fd(listed).map_err(|error| self.failed(error))?;
        let names = listed.iter().filter_map(|entry| {
            let name = entry.ok()?.file_name().to_owned();
            (!matches!(name.to_bytes(), b"." | b"..")).then_some(name)
        });
        for name in names.collect::<Vec<_>>() {
            self.remove(&directory, &name)?;
        }
        Ok(())
    }
}
