//! Removes the remains of abandoned uploads from a directory: incomplete files, and pieces that
//! were never joined.
//!
//! Listings omit these files, and an upload with different content does not reuse them, so they
//! would otherwise stay forever. Must never touch a file that is being written, or any other file.

use std::ffi::CStr;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::time::{Duration, SystemTime};

use nix::dir::Dir;
use nix::fcntl::{Flock, FlockArg, OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::files::channel::{Abort, AgentChannel};
use crate::files::listing::is_part;

/// The entries that the upload of a single file examines, so that its cost does not grow with its
/// directory. A listing and the upload of the directory examine all.
pub(super) const FEW: usize = 500;
/// How long an interrupted upload can be resumed. Azure keeps blocks equally long.
const KEPT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Removes the abandoned uploads among the first `most` entries of a directory. Failures are
/// harmless and ignored.
pub(super) fn remove(
    directory: &OwnedFd,
    most: usize,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    // The one that is given may be good for paths only.
    let Ok(mut entries) = Dir::openat(directory, ".", flags, Mode::empty()) else {
        return Ok(());
    };
    for entry in entries.iter().take(most).filter_map(Result::ok) {
        channel.report_progress(0)?;
        let name = entry.file_name();
        if name.to_str().is_ok_and(is_part)
            && let Some(_locked) = stale(directory, name)
        {
            let _ = unlinkat(directory, name, UnlinkatFlags::NoRemoveDir);
        }
    }
    Ok(())
}

/// Opens the file if it is abandoned. An active upload holds a lock.
fn stale(directory: &OwnedFd, name: &CStr) -> Option<Flock<File>> {
    let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let file = File::from(openat(directory, name, flags, Mode::empty()).ok()?);
    let changed = file.metadata().ok()?.modified().ok()?;
    let rested = SystemTime::now().duration_since(changed).ok()?;
    let is_stale = rested > KEPT;
    is_stale.then(|| Flock::lock(file, FlockArg::LockSharedNonblock).ok())?
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_abandoned_upload_is_removed_after_a_week() {
        let temporary = tempfile::tempdir().unwrap();
        let old = SystemTime::now() - KEPT - Duration::from_secs(60);
        let make = |name: &str, at: SystemTime| {
            let file = File::create(temporary.path().join(name)).unwrap();
            file.set_modified(at).unwrap();
            file
        };
        make(".trainyard-1-2.part", old);
        make(".trainyard-1-3.part", SystemTime::now());
        make("model.part", old);
        make(".trainyard", old);
        let written = make(".trainyard-1-4.part", old);
        let written = Flock::lock(written, FlockArg::LockExclusive).unwrap();
        let directory = OwnedFd::from(File::open(temporary.path()).unwrap());
        remove(&directory, FEW, &mut AgentChannel::default()).unwrap();
        let left = || {
            let entries = fs::read_dir(temporary.path()).unwrap();
            let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let mut names = names.collect::<Vec<_>>();
            names.sort();
            names
        };
        let kept = [".trainyard", ".trainyard-1-3.part", "model.part"];
        assert_eq!(left(), [kept[0], kept[1], ".trainyard-1-4.part", kept[2]]);
        drop(written);
        remove(&directory, FEW, &mut AgentChannel::default()).unwrap();
        assert_eq!(left(), kept);
    }
}
