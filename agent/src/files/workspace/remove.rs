//! Deletes a file or directory in the storage. Links are followed only in the path that leads to
//! it, and a file system that is mounted in it stays.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::stat::{SFlag, fstatat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use tonic::Code;
use trainyard_shared::text::plural;

use super::common::parent;
use crate::files::channel::{Abort, AgentChannel, Failure};
use crate::isolation::paths::beneath;
use crate::os::removal::{Outcome, Purpose, Removal};

pub(super) fn remove(
    storage: &OwnedFd,
    path: &Path,
    recursive: bool,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let (directory, name) = parent(storage, path, false)?;
    let failed = |error: Errno| Abort::from(Failure::at(path, &error.into()));
    let status = fstatat(&directory, &name, AtFlags::AT_SYMLINK_NOFOLLOW).map_err(failed)?;
    if recursive {
        return remove_trees(&directory, &[path.to_owned()], Purpose::Remove, channel).map(drop);
    }
    let flags = match beneath::kind(&status) {
        SFlag::S_IFDIR => UnlinkatFlags::RemoveDir,
        _ => UnlinkatFlags::NoRemoveDir,
    };
    unlinkat(&directory, &name, flags).map_err(|error| match error {
        Errno::ENOTEMPTY | Errno::EEXIST => {
            let path = path.display();
            let text = format!(
                "{path} is a directory that is not empty; use `-r` to delete it with its contents"
            );
            Failure::new(Code::FailedPrecondition, text).into()
        }
        error => failed(error),
    })
}

/// Removes the last parts of `paths`, which are in the open `directory`. Whatever stays is an
/// error, except for empty directories if anything was removed: the directories above a job's own
/// belong to root.
pub(super) fn remove_trees(
    directory: &OwnedFd,
    paths: &[PathBuf],
    purpose: Purpose,
    channel: &mut AgentChannel,
) -> Result<Outcome, Abort> {
    let mut progress = |visited| channel.report_progress(visited).is_ok();
    let mut removal = Removal::new(purpose, &mut progress);
    for path in paths {
        removal.remove(directory, path);
    }
    let outcome = removal.outcome;
    if outcome.is_stopped {
        return Err(Abort::Disconnected);
    }
    let has_removed = outcome.files + outcome.directories > 0;
    let kept_directory = outcome.kept_directory.as_ref().filter(|_| !has_removed);
    // The size of a job is that of the files that would be removed.
    let mount = (outcome.mounts.first()).filter(|_| purpose != Purpose::Measure);
    let mut failure = match (mount, outcome.problem.as_ref().or(kept_directory)) {
        (Some(mount), _) => {
            let text = format!(
                "{} is a mount point, so it was kept with its contents; unmount it first",
                mount.display()
            );
            Failure::new(Code::FailedPrecondition, text)
        }
        (None, Some((path, error))) => Failure::at(path, &(*error).into()),
        (None, None) => return Ok(outcome),
    };
    if outcome.files > 0 && purpose != Purpose::Measure {
        let files = plural::count(outcome.files, "other file");
        failure.message += &format!("; deleted {files}");
    }
    failure.removed = Some((outcome.files, outcome.bytes));
    Err(failure.into())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use nix::mount::{MntFlags, MsFlags, mount, umount2};

    use super::*;

    #[test]
    #[ignore = "needs permission to mount"]
    fn a_data_set_that_is_mounted_in_a_directory_stays() {
        let storage = tempfile::tempdir().unwrap();
        let at = |path: &str| storage.path().join(path);
        for (directory, file) in [("set", "set/cat.jpg"), ("job/data", "job/model.pt")] {
            fs::create_dir_all(at(directory)).unwrap();
            fs::write(at(file), "x").unwrap();
        }
        let (source, target, none) = (at("set"), at("job/data"), None::<&str>);
        mount(Some(&source), &target, none, MsFlags::MS_BIND, none).unwrap();
        let root = beneath::open_root(storage.path()).unwrap();
        let removed = remove(&root, "job".as_ref(), true, &mut AgentChannel::default());
        umount2(&target, MntFlags::MNT_DETACH).unwrap();
        assert!(at("set/cat.jpg").exists() && !at("job/model.pt").exists());
        let Err(Abort::Failed(Failure { message, .. })) = removed else {
            panic!("{removed:?}");
        };
        assert!(message.starts_with("job/data is a mount"), "{message}");
        assert!(message.ends_with("deleted 1 other file"), "{message}");
    }
}
