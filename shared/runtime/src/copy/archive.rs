//! Cuts the archive of a context into the pieces of [`ArchivePieces`]. A file's header and its
//! content are separate pieces, so that a file that was moved or touched is not sent again.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};

use trainyard_proto::v1::ArchivePieces;

/// The unit of a tar archive.
pub const BLOCK_BYTES: u64 = 512;
const PIECE_BYTES: u64 = 32 << 10;
/// So many fit into one request.
const MAX_PIECES: usize = 100_000;
/// Where a header has the size of the content.
const SIZE_FIELD: std::ops::Range<usize> = 124..136;

/// Reads the first pieces of an archive, which may be damaged. `tick` is called after each.
///
/// # Errors
/// The file cannot be read.
pub fn pieces(mut archive: &File, mut tick: impl FnMut()) -> io::Result<ArchivePieces> {
    archive.rewind()?;
    let mut archive = BufReader::with_capacity(256 << 10, archive);
    let (mut pieces, mut buffer) = (ArchivePieces::default(), vec![0; PIECE_BYTES as usize]);
    let mut content_bytes: u64 = 0;
    while pieces.blocks.len() < MAX_PIECES {
        let length = content_bytes.clamp(BLOCK_BYTES, PIECE_BYTES);
        let piece = &mut buffer[..length as usize];
        match archive.read_exact(piece) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            read => read?,
        }
        content_bytes = match content_bytes {
            0 => announced_bytes(piece).unwrap_or(0),
            left => left - length,
        };
        let mut adler = simd_adler32::Adler32::new();
        adler.write(piece);
        let checksum = u64::from(crc32fast::hash(piece)) << 32 | u64::from(adler.finish());
        pieces.blocks.push((length / BLOCK_BYTES) as u32);
        pieces.checksums.push(checksum);
        tick();
    }
    Ok(pieces)
}

/// The size of the content after a header, with its padding.
fn announced_bytes(header: &[u8]) -> Option<u64> {
    let digits = str::from_utf8(header.get(SIZE_FIELD)?).ok()?;
    let size = u64::from_str_radix(digits.trim_matches([' ', '\0']), 8).ok()?;
    Some(size.next_multiple_of(BLOCK_BYTES))
}
