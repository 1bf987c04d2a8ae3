//! Returns the old parts of a log to the disk, and finds such gaps. A log keeps its length, so that
//! offsets stay valid.
//!
//! A gap whose bytes exist nowhere else is followed by a line that says so. Every reader that skips
//! the gap therefore passes the notice on, and the notice tells this kind of gap from bytes that
//! have only moved to the share.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::fstatvfs;
use nix::unistd::{Whence, lseek};

/// Newest bytes of a stream that stay on a disk with enough room.
pub(crate) const KEPT: u64 = 256 << 20;
/// Bytes that stay after they were sent to the caller of a remote command, which may ask for them
/// again after a broken connection.
pub(crate) const KEPT_FOR_CALLER: u64 = 16 << 20;
/// How the line after a gap starts. Files of running jobs contain it, so it must not change.
pub(crate) const NOTICE: &[u8] = b"\ntrainyard: output left out: ";
/// Gaps end at a multiple of this, which is a whole number of blocks on all file systems.
const ALIGNMENT: u64 = 64 << 10;
/// The smallest limit of a stream.
const LEAST: u64 = 1 << 20;
/// Growth that is always allowed, so that a quiet task loses nothing when something else fills the
/// disk.
const SLACK: u64 = 1 << 20;
/// Free bytes that no log in a log directory takes beyond the limit of a stream.
const RESERVE: u64 = 1 << 30;

/// The space on a disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Room {
    pub(crate) free: u64,
    total: u64,
}

impl Room {
    /// Of the disk that holds this file. `None` if the file system reports no size.
    pub(crate) fn of(file: &File) -> Option<Self> {
        let disk = fstatvfs(file).ok().filter(|disk| disk.blocks() > 0)?;
        Some(Self {
            free: disk.blocks_available().saturating_mul(disk.fragment_size()),
            total: disk.blocks().saturating_mul(disk.fragment_size()),
        })
    }

    /// What one stream may hold: a third of what is free beyond a quarter of the disk, or a small
    /// part if the disk is fuller than that. The limit falls as streams grow, so that they cannot
    /// fill the disk together.
    pub(crate) fn most_bytes(self) -> u64 {
        let spare = self.free.saturating_sub(self.total / 4);
        let small = (self.total / 512).min(self.free / 64);
        (spare / 3).max(small).max(LEAST)
    }

    /// What a log in its log directory may hold. That is its last copy, so it may also use a fuller
    /// disk as long as much remains free.
    pub(crate) fn most_bytes_of_copy(self) -> u64 {
        (self.free.saturating_sub(RESERVE) / 4).max(self.most_bytes())
    }
}

/// A log as it was when it was last within its limit. The limit falls when something else fills the
/// disk. The log then keeps the space that it has, and never loses more than it writes later.
#[derive(Debug, Default)]
pub(crate) struct Accepted {
    length: u64,
    held: u64,
}

impl Accepted {
    /// The number of bytes at the start of the log that must go, if it holds more than `most`.
    pub(crate) fn excess(&mut self, log: &File, length: u64, most: u64) -> Option<u64> {
        let held = length.saturating_sub(first_byte(log, 0));
        if held <= most {
            *self = Self { length, held };
        }
        let is_over = length >= self.length.saturating_add(SLACK) && can_free(log, length);
        is_over.then(|| length - self.held.max(most / 2))
    }
}

/// Frees a part of a file. Where the file system cannot do that, nothing changes.
pub(crate) fn free(file: &File, from: u64, to: u64) -> bool {
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let length = to.saturating_sub(from);
    fallocate(file, flags, from.cast_signed(), length.cast_signed()).is_ok()
}

/// Whether [`free`] works on this file, which has this length.
fn can_free(file: &File, length: u64) -> bool {
    let unused = length + (1 << 40);
    free(file, unused, unused + 1)
}

/// Frees about the first `end` bytes, which exist nowhere else, and overwrites the next ones with
/// the notice. Returns where that starts. The file must not be open for appending, and must support
/// [`free`].
pub(crate) fn leave_out(file: &File, end: u64) -> u64 {
    let end = end - end % ALIGNMENT;
    let first = first_byte(file, 0);
    if end <= first {
        return first;
    }
    let text = format!(
        "output before byte {end} was removed, so that it does not fill the node's disk. All output is kept only while it can be written to a share.\n"
    );
    let write = || file.write_all_at(&[NOTICE, text.as_bytes()].concat(), end);
    // First, so that no reader finds the gap without it. A full disk may accept it only afterwards.
    let written = write();
    free(file, 0, end);
    let _ = written.or_else(|_| write());
    end
}

/// Adds the notice to each log in a spool whose start has moved to a copy that is not kept.
pub(crate) fn give_up_moved(spool: &Path) {
    for entry in std::fs::read_dir(spool).into_iter().flatten().flatten() {
        let Ok(file) = File::options().read(true).write(true).open(entry.path()) else {
            continue;
        };
        let first = first_byte(&file, 0);
        if first > 0 && !is_left_out(&file, 0) {
            leave_out(&file, first + ALIGNMENT);
        }
    }
}

/// The first byte from `offset` on that the file still has.
pub(crate) fn first_byte(file: &File, offset: u64) -> u64 {
    lseek(file, offset.cast_signed(), Whence::SeekData).map_or(offset, i64::cast_unsigned)
}

/// Whether this byte is in a gap that [`leave_out`] made.
pub(crate) fn is_left_out(file: &File, offset: u64) -> bool {
    let mut found = [0; NOTICE.len()];
    loop {
        let first = first_byte(file, offset);
        let is_notice = file.read_exact_at(&mut found, first).is_ok() && found == NOTICE;
        // The gap may have grown meanwhile.
        if first == first_byte(file, offset) {
            return first > offset && is_notice;
        }
    }
}

/// Reads the first bytes from `offset` on that the file still has. Returns their offset and their
/// number.
pub(crate) fn read_after_gap(
    file: &File,
    buffer: &mut [u8],
    mut offset: u64,
) -> std::io::Result<(u64, usize)> {
    loop {
        let length = file.read_at(buffer, offset)?;
        // After the read, because the bytes may be freed at any time.
        match first_byte(file, offset) {
            first if first == offset => return Ok((offset, length)),
            first => offset = first,
        }
    }
}

/// Whether a log no longer has this byte, since it is on the share.
pub(crate) fn is_freed(file: &File, offset: u64) -> bool {
    first_byte(file, offset) > offset && !is_left_out(file, offset)
}

/// Renames the log that run number `attempt` of the task left to `NAME.attempt-N`, if there is one.
pub(crate) fn set_log_aside(
    directory: &OwnedFd,
    name: &OsStr,
    attempt: u32,
) -> std::io::Result<()> {
    let kept = kept_name(name, attempt);
    match nix::fcntl::renameat(directory, name, directory, kept.as_os_str()) {
        Ok(()) | Err(nix::Error::ENOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Whether [`set_log_aside`] has kept a log of this attempt.
pub(crate) fn is_set_aside(directory: &OwnedFd, name: &OsStr, attempt: u32) -> bool {
    let flags = nix::fcntl::AtFlags::AT_SYMLINK_NOFOLLOW;
    nix::sys::stat::fstatat(directory, kept_name(name, attempt).as_os_str(), flags).is_ok()
}

/// The name that [`set_log_aside`] gives a log.
pub(crate) fn kept_name(name: &OsStr, attempt: u32) -> OsString {
    let mut kept = name.to_owned();
    kept.push(format!(".attempt-{attempt}"));
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_stays_whole_on_a_large_disk_that_is_mostly_used() {
        let room = |free| Room {
            free,
            total: 250 << 30,
        };
        assert!(room(40 << 30).most_bytes() < 1 << 30);
        assert!(room(40 << 30).most_bytes_of_copy() > 9 << 30);
        assert_eq!(room(1 << 30).most_bytes_of_copy(), 16 << 20);
    }

    #[test]
    fn any_number_of_streams_leaves_room_for_other_jobs() {
        for (total, used) in [(1 << 30, 0), (1 << 30, 600 << 20), (1 << 40, 1_000 << 30)] {
            for streams in [1, 2, 16, 64] {
                let mut room = Room {
                    free: total - used,
                    total,
                };
                // Each stream takes its limit and keeps it.
                for _ in 0..streams {
                    room.free -= room.most_bytes();
                }
                assert!(room.free >= (total - used) / 8, "{streams}: {room:?}");
            }
        }
    }

    #[test]
    fn the_rest_of_a_log_stays_readable_without_its_copy() {
        let spool = tempfile::tempdir().unwrap();
        let [long, short] = ["stdout.txt", "stderr.txt"]
            .map(|name| File::create_new(spool.path().join(name)).unwrap());
        long.write_all_at(&vec![b'x'; 2 << 20], 0).unwrap();
        short.write_all_at(b"whole", 0).unwrap();
        assert!(free(&long, 0, 1 << 20));
        give_up_moved(spool.path());
        assert!(is_left_out(&long, 0));
        assert_eq!(
            std::fs::read(spool.path().join("stderr.txt")).unwrap(),
            b"whole"
        );
    }

    #[test]
    fn a_reader_that_skips_a_gap_finds_the_notice() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&vec![b'x'; 4 << 20], 0).unwrap();
        assert!(can_free(&file, 4 << 20) && free(&file, 0, 1 << 20));
        assert!(!is_left_out(&file, 0));

        assert_eq!(leave_out(&file, (2 << 20) + 7), 2 << 20);
        assert!(is_left_out(&file, 5) && !is_left_out(&file, 2 << 20));
        let mut buffer = [0; 200];
        assert_eq!(
            read_after_gap(&file, &mut buffer, 5).unwrap(),
            (2 << 20, 200)
        );
        assert!(buffer.starts_with(NOTICE) && buffer.ends_with(b"xx"));
        assert_eq!(file.metadata().unwrap().len(), 4 << 20);
    }
}
