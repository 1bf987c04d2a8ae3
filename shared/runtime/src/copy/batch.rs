//! What both ends of a copy of many files share: its sizes, the rule by which a file is skipped,
//! and how files become pieces.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;

use trainyard_proto::v1::{FileAttributes, FileInfo, FilePiece};

use super::CheckedReader;

/// Most entries of one request.
pub const MAX_ENTRIES: usize = 10_000;
/// Larger files travel alone, so that their copies can resume in the middle.
pub const MAX_FILE_BYTES: u64 = 16 << 20;
/// Most bytes of data in a piece, and about those of a message.
pub const PIECE_BYTES: usize = 256 << 10;
/// Files up to this size are always compared by content. Variants of a configuration file often
/// have one size, and get one time from a checkout.
const COMPARED_BYTES: u64 = 4096;

/// The attributes of a local file.
#[must_use]
pub fn attributes(status: &Metadata) -> FileAttributes {
    FileAttributes {
        mode: status.mode() & 0o777,
        modified_seconds: status.mtime(),
        modified_nanos: u32::try_from(status.mtime_nsec()).unwrap_or(0),
    }
}

/// `FileInfo.changed_nanos` of a file with this status change time.
#[must_use]
pub fn changed_nanos(seconds: i64, nanos: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}

/// Whether the regular file `copy` has the content of `source`, judged without reading either. The
/// status change times reveal a program that restores the modification time. The copy must also
/// have the source's [mark](super::source_mark).
#[must_use]
pub fn is_unchanged(source: &FileInfo, copy: &FileInfo) -> bool {
    let preserved = |file: &FileInfo| {
        let attributes = file.attributes?;
        let mode = attributes.mode & 0o777;
        Some((file.size_bytes, FileAttributes { mode, ..attributes }))
    };
    source.size_bytes > COMPARED_BYTES
        && (1..copy.changed_nanos).contains(&source.changed_nanos)
        && preserved(source).is_some_and(|version| Some(version) == preserved(copy))
}

/// Reads a file in pieces, the last of which has the check. `send` returns false to stop.
///
/// # Errors
/// The file cannot be read.
pub fn read_pieces(
    file: &File,
    name: &str,
    index: u32,
    mut send: impl FnMut(FilePiece) -> bool,
) -> io::Result<()> {
    let mut reader = CheckedReader::new(file)?;
    let (mut left, attributes) = (reader.status().len(), attributes(reader.status()));
    let piece = |data: Vec<u8>| FilePiece {
        index,
        data: data.into(),
        ..FilePiece::default()
    };
    let last = loop {
        let mut data = vec![0; usize::try_from(left).map_or(PIECE_BYTES, |it| it.min(PIECE_BYTES))];
        let count = reader.read(&mut data)?;
        data.truncate(count);
        left -= count as u64;
        if left == 0 || count == 0 {
            break data;
        }
        if !send(piece(data)) {
            return Ok(());
        }
    };
    send(FilePiece {
        check: Some(reader.finish(name, drop)?),
        attributes: Some(attributes),
        ..piece(last)
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_skipped_only_if_nothing_suggests_a_change() {
        let file = |size_bytes, mode, modified_nanos, changed_nanos| FileInfo {
            size_bytes,
            changed_nanos,
            attributes: Some(FileAttributes {
                mode,
                modified_seconds: 1,
                modified_nanos,
            }),
            ..FileInfo::default()
        };
        let copy = file(8_000, 0o644, 5, 20);
        for (source, expected) in [
            (file(8_000, 0o644, 5, 10), true),
            (file(8_000, 0o4644, 5, 10), true),
            (file(8_001, 0o644, 5, 10), false),
            (file(8_000, 0o600, 5, 10), false),
            (file(8_000, 0o644, 6, 10), false),
            (file(8_000, 0o644, 5, 20), false),
            (file(8_000, 0o644, 5, 0), false),
        ] {
            assert_eq!(is_unchanged(&source, &copy), expected, "{source:?}");
        }
        assert!(!is_unchanged(&file(90, 0, 0, 1), &file(90, 0, 0, 2)));
    }

    #[test]
    fn only_the_last_piece_has_the_check() {
        for (size, expected) in [(0, 1), (PIECE_BYTES, 1), (PIECE_BYTES + 1, 2)] {
            let file = tempfile::tempfile().unwrap();
            file.set_len(size as u64).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
            let mut pieces = Vec::new();
            let collect = |piece| {
                pieces.push(piece);
                true
            };
            read_pieces(&file, "data.bin", 7, collect).unwrap();
            assert_eq!(pieces.iter().map(|it| it.data.len()).sum::<usize>(), size);
            let last = pieces.iter().position(|it| it.check.is_some());
            assert_eq!((pieces.len(), last), (expected, Some(expected - 1)));
        }
    }
}
