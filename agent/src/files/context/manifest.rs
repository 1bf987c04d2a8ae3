//! The record of what a context had when it was unpacked, by which its unchanged files are found
//! after its archive has expired.
//!
//! The file has one record for each entry: `KIND SIZE MODE MODIFIED CRC32 PATH`, and a zero byte.
//! `isolation::snapshot` reads the kinds and paths too.

use std::ffi::OsStr;
use std::io::{self, BufRead, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, PathBuf};

pub(crate) use trainyard_shared::job::storage::CONTEXT_STATE as STATE;

/// The name of the file, in the directory [`STATE`].
pub(crate) const MANIFEST: &str = "manifest";
/// Longer than any record, because paths are limited.
const RECORD_BYTES: u64 = 8192;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Directory,
    File,
    Link,
}

/// One entry of a context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) kind: Kind,
    pub(crate) size: u64,
    pub(crate) mode: u32,
    /// Seconds since 1970.
    pub(crate) modified: u64,
    /// Of a file's content, or of a link's target.
    pub(crate) crc32: u32,
    pub(crate) path: PathBuf,
}

impl Record {
    /// Describes an entry of an archive, except for the checksum of a file. `None`: the entry is of
    /// another kind, such as a hard link.
    pub(super) fn of(entry: &tar::Entry<'_, impl Read>) -> io::Result<Option<Self>> {
        let header = entry.header();
        let kind = match header.entry_type() {
            tar::EntryType::Directory => Kind::Directory,
            tar::EntryType::Regular if !entry.path_bytes().ends_with(b"/") => Kind::File,
            tar::EntryType::Symlink => Kind::Link,
            _ => return Ok(None),
        };
        let path = entry.path()?;
        let path = path.components().filter(|it| *it != Component::CurDir);
        Ok(Some(Self {
            kind,
            size: entry.size(),
            mode: header.mode().unwrap_or(0o644) & 0o777,
            // Some programs take the time 0 for a missing file.
            modified: header.mtime().unwrap_or(0).max(1),
            crc32: crc32fast::hash(&entry.link_name_bytes().unwrap_or_default()),
            path: path.collect(),
        }))
    }

    pub(super) fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let kind = match self.kind {
            Kind::Directory => 'd',
            Kind::File => 'f',
            Kind::Link => 'l',
        };
        let (size, mode, modified, crc32) = (self.size, self.mode, self.modified, self.crc32);
        write!(to, "{kind} {size} {mode} {modified} {crc32} ")?;
        to.write_all(self.path.as_os_str().as_bytes())?;
        to.write_all(b"\0")
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut fields = bytes.strip_suffix(b"\0")?.splitn(6, |byte| *byte == b' ');
        let kind = match fields.next()? {
            b"d" => Kind::Directory,
            b"f" => Kind::File,
            b"l" => Kind::Link,
            _ => return None,
        };
        let mut number = || str::from_utf8(fields.next()?).ok()?.parse::<u64>().ok();
        Some(Self {
            kind,
            size: number()?,
            mode: number()?.try_into().ok()?,
            modified: number()?,
            crc32: number()?.try_into().ok()?,
            path: OsStr::from_bytes(fields.next()?).into(),
        })
    }
}

/// The next record of a manifest. `None` at its end.
pub(crate) fn next_record(manifest: &mut impl BufRead) -> io::Result<Option<Record>> {
    let mut bytes = Vec::new();
    if manifest.take(RECORD_BYTES).read_until(0, &mut bytes)? == 0 {
        return Ok(None);
    }
    let damaged = || io::Error::other("the record of the context's files is damaged");
    Record::parse(&bytes).map(Some).ok_or_else(damaged)
}

/// The record of an entry of an archive, for a context without a manifest.
pub(crate) fn record_of(mut entry: tar::Entry<'_, impl Read>) -> io::Result<Option<Record>> {
    let mut record = Record::of(&entry)?;
    if let Some(record) = record.as_mut().filter(|it| it.kind == Kind::File) {
        record.crc32 = copy(&mut entry, &mut io::sink(), &mut vec![0; 64 << 10])?;
    }
    Ok(record)
}

/// Copies all data through `block`, and returns its checksum.
pub(crate) fn copy(from: &mut impl Read, to: &mut impl Write, block: &mut [u8]) -> io::Result<u32> {
    let mut checksum = crc32fast::Hasher::new();
    while let count @ 1.. = from.read(block)? {
        checksum.update(&block[..count]);
        to.write_all(&block[..count])?;
    }
    Ok(checksum.finalize())
}
