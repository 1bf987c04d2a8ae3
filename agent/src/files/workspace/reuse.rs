//! Finds the pieces of a new context in the earlier archives of its user, so that the client sends
//! only the rest.
//!
//! The earlier archives are read again each time, so a damaged one only has fewer of the pieces.
//! Checksums of pieces are a hint: the caller verifies the digest of the whole archive.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ffi::CString;
use std::fs::File;
use std::os::fd::OwnedFd;

use nix::dir::Dir;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstatat};
use trainyard_proto::v1::{ArchivePieces, ByteRange};
use trainyard_runtime::copy::archive::{self, BLOCK_BYTES};

use crate::files::channel::AgentChannel;
use crate::isolation::paths::beneath;

/// How many bytes of an earlier archive are read to save the client one.
const READ_PER_MISSING_BYTE: u64 = 16;

/// A range of the new archive that an earlier one has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) range: ByteRange,
    /// The index in [`Reuse::archives`], and the offset there.
    pub(super) source: (usize, u64),
}

#[derive(Debug, Default)]
pub(super) struct Reuse {
    pub(super) archives: Vec<File>,
    /// In the order of the new archive.
    pub(super) found: Vec<Found>,
}

impl Reuse {
    /// Searches `directory` for the pieces that lie within `wanted`, the rest of the new archive.
    pub(super) fn search(
        directory: &OwnedFd,
        pieces: &ArchivePieces,
        wanted: ByteRange,
        channel: &mut AgentChannel,
    ) -> Self {
        let is_wanted = |(range, _): &(ByteRange, u64)| {
            wanted.start <= range.start && range.start < range.end && range.end <= wanted.end
        };
        let mut missing: Vec<_> = ranges(pieces).filter(is_wanted).collect();
        let mut reuse = Self::default();
        for (name, size) in candidates(directory, wanted.end) {
            let missing_bytes: u64 = missing.iter().map(|(range, _)| length(*range)).sum();
            if size / READ_PER_MISSING_BYTE >= missing_bytes {
                continue;
            }
            let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
            let opened = openat(directory, name.as_c_str(), flags, Mode::empty()).map(File::from);
            let Ok(file) = opened else {
                continue;
            };
            if let Ok(known) = archive::pieces(&file, || drop(channel.report_progress(0))) {
                reuse.add(file, &known, &mut missing);
            }
        }
        reuse.found.sort_by_key(|found| found.range.start);
        reuse.found.dedup_by(|next, last| {
            let continues = next.range.start == last.range.end
                && next.source == (last.source.0, last.source.1 + length(last.range));
            if continues {
                last.range.end = next.range.end;
            }
            continues
        });
        reuse
    }

    fn add(&mut self, file: File, known: &ArchivePieces, missing: &mut Vec<(ByteRange, u64)>) {
        let key = |range, checksum| (length(range), checksum);
        let offsets: HashMap<_, _> = ranges(known)
            .map(|(range, checksum)| (key(range, checksum), range.start))
            .collect();
        missing.retain(|&(range, checksum)| {
            let offset = offsets.get(&key(range, checksum));
            self.found.extend(offset.map(|offset| Found {
                range,
                source: (self.archives.len(), *offset),
            }));
            offset.is_none()
        });
        self.archives.push(file);
    }

    /// The ranges that the client leaves out.
    pub(super) fn skipped(&self) -> Vec<ByteRange> {
        let runs = self.found.chunk_by(|a, b| a.range.end == b.range.start);
        let joined = |run: &[Found]| {
            Some(ByteRange {
                start: run.first()?.range.start,
                end: run.last()?.range.end,
            })
        };
        runs.filter_map(joined).collect()
    }
}

fn length(range: ByteRange) -> u64 {
    range.end - range.start
}

/// The place and the checksum of each piece.
fn ranges(pieces: &ArchivePieces) -> impl Iterator<Item = (ByteRange, u64)> {
    let ranges = pieces.blocks.iter().scan(0_u64, |end, blocks| {
        let start = *end;
        *end = start.saturating_add(u64::from(*blocks) * BLOCK_BYTES);
        Some(ByteRange { start, end: *end })
    });
    ranges.zip(pieces.checksums.iter().copied())
}

/// The names and sizes of the archives to read: the one nearest in size, which finds the project
/// among a user's others, and the one that was used last.
fn candidates(directory: &OwnedFd, size: u64) -> Vec<(CString, u64)> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let Ok(mut entries) = Dir::openat(directory, ".", flags, Mode::empty()) else {
        return Vec::new();
    };
    let archive = |entry: nix::dir::Entry| {
        let name = Some(entry.file_name()).filter(|name| name.to_bytes().ends_with(b".tar"))?;
        let status = fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW).ok()?;
        (beneath::kind(&status) == SFlag::S_IFREG).then(|| (name.to_owned(), status))
    };
    let all: Vec<(CString, FileStat)> = entries.iter().flatten().filter_map(archive).collect();
    // Uploads set the modification time in whole seconds.
    let age = |status: &FileStat| Reverse((status.st_mtime, status.st_ctime, status.st_ctime_nsec));
    let bytes = |status: &FileStat| status.st_size.unsigned_abs();
    let nearest =
        (all.iter()).min_by_key(|(_, status)| (bytes(status).abs_diff(size), age(status)));
    let newest = all.iter().min_by_key(|(_, status)| age(status));
    let both = nearest.into_iter().chain(newest);
    let mut both: Vec<_> = both
        .map(|(name, status)| (name.clone(), bytes(status)))
        .collect();
    both.dedup();
    both
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Each file has its name, its time, the seed of its content, and its size.
    fn pack(path: &Path, files: &[(&str, u64, u64, usize)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for &(name, time, seed, size) in files {
            let mut data = vec![0; size];
            fastrand::Rng::with_seed(seed).fill(&mut data);
            let mut header = tar::Header::new_gnu();
            header.set_size(size as u64);
            header.set_mtime(time);
            builder.append_data(&mut header, name, &data[..]).unwrap();
        }
        let bytes = builder.into_inner().unwrap();
        std::fs::write(path, &bytes).unwrap();
        bytes
    }

    /// The bytes that the client sends from `start` on. Checks what the node would take.
    fn sent(store: &Path, files: &[(&str, u64, u64, usize)], start: u64) -> u64 {
        let path = store.join("new");
        let new = pack(&path, files);
        let pieces = archive::pieces(&File::open(path).unwrap(), || {}).unwrap();
        let end = new.len() as u64;
        let directory = File::open(store).unwrap().into();
        let wanted = ByteRange { start, end };
        let reuse = Reuse::search(&directory, &pieces, wanted, &mut AgentChannel::default());
        for Found { range, source } in &reuse.found {
            let mut old = vec![0; length(*range) as usize];
            std::os::unix::fs::FileExt::read_exact_at(
                &reuse.archives[source.0],
                &mut old,
                source.1,
            )
            .unwrap();
            assert!(range.start >= start && old == new[range.start as usize..range.end as usize]);
        }
        end - start - reuse.skipped().into_iter().map(length).sum::<u64>()
    }

    #[test]
    fn only_what_no_earlier_archive_has_is_sent() {
        let store = tempfile::tempdir().unwrap();
        let (store, large) = (store.path(), ("large", 1, 1, 200_000));
        let first = [("a", 1, 2, 100), large];
        assert_eq!(sent(store, &first, 0), 202_752);
        let mut earlier = pack(&store.join("1.tar"), &first);
        pack(&store.join("2.tar"), &[("other project", 1, 3, 90_000)]);
        assert_eq!(sent(store, &[("a", 2, 4, 600), large], 0), 1_536);
        assert_eq!(sent(store, &[("moved", 2, 1, 200_000)], 0), 512);
        // A resumed upload needs the rest of the piece in which it stopped.
        assert_eq!(sent(store, &first, 2_000), 1_536 + 32_768 - 2_000);
        earlier[100_000] ^= 1;
        std::fs::write(store.join("1.tar"), &earlier).unwrap();
        assert_eq!(sent(store, &first, 0), 32_768);
        std::fs::write(store.join("1.tar"), &earlier[..40_000]).unwrap();
        assert_eq!(sent(store, &first, 0), 202_752 - 1_536 - 32_768 - 1_024);
    }

    #[test]
    fn pieces_outside_the_archive_are_ignored() {
        let store = tempfile::tempdir().unwrap();
        pack(&store.path().join("1.tar"), &[("a", 1, 1, 100)]);
        let old = File::open(store.path().join("1.tar")).unwrap();
        let mut pieces = archive::pieces(&old, || {}).unwrap();
        pieces.blocks[..2].copy_from_slice(&[0, u32::MAX]);
        let directory = File::open(store.path()).unwrap().into();
        let wanted = ByteRange {
            start: 0,
            end: 2_048,
        };
        let reuse = Reuse::search(&directory, &pieces, wanted, &mut AgentChannel::default());
        assert_eq!(reuse.found, []);
    }
}
