//! The list of a copy's entries, in batches that each fit into one request. A long list is kept in
//! a temporary file, so that it does not take memory.

use std::ffi::OsStr;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use prost::Message;
use tempfile::SpooledTempFile;
use trainyard_proto::v1::FileInfo;
use trainyard_runtime::copy::batch::MAX_FILE_BYTES;

use crate::error::Error;

/// A batch ends at this many entries, bytes of their descriptions, or bytes of their data.
const BATCH_ENTRIES: usize = 2_500;
const BATCH_BYTES: usize = 512 << 10;
const BATCH_DATA: u64 = 64 << 20;
const MEMORY_BYTES: usize = 8 << 20;

/// One directory, file or link of a copy.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Item {
    /// For a download, the path below the destination.
    #[prost(bytes = "vec", tag = "1")]
    pub(super) local: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(super) remote: String,
    /// With `link` set, the entry is copied as a link.
    #[prost(message, required, tag = "3")]
    pub(super) info: FileInfo,
    /// False for a link that dangles or leads outside.
    #[prost(bool, tag = "4")]
    pub(super) is_readable: bool,
}

impl Item {
    pub(super) fn new(local: &Path, remote: String, info: FileInfo) -> Self {
        Self {
            local: local.as_os_str().as_bytes().to_vec(),
            remote,
            info: FileInfo {
                name: String::new(),
                ..info
            },
            is_readable: true,
        }
    }

    pub(super) fn local(&self) -> &Path {
        OsStr::from_bytes(&self.local).as_ref()
    }

    /// The bytes of data to copy.
    pub(super) fn size(&self) -> u64 {
        self.info.link.as_ref().map_or(self.info.size_bytes, |_| 0)
    }
}

#[derive(Clone, PartialEq, Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    items: Vec<Item>,
}

#[derive(Debug)]
pub(super) struct Spool {
    file: SpooledTempFile,
    /// The offset and length of each batch in the file.
    stored: Vec<(u64, usize)>,
    last: Batch,
    /// Of the descriptions and of the data in the last batch.
    last_bytes: (usize, u64),
    pub(super) count: usize,
    pub(super) data_bytes: u64,
}

impl Default for Spool {
    fn default() -> Self {
        Self {
            file: SpooledTempFile::new(MEMORY_BYTES),
            stored: Vec::new(),
            last: Batch::default(),
            last_bytes: (0, 0),
            count: 0,
            data_bytes: 0,
        }
    }
}

impl Spool {
    pub(super) fn push(&mut self, item: Item) -> Result<(), Error> {
        self.count += 1;
        self.data_bytes = self.data_bytes.saturating_add(item.size());
        self.last_bytes.0 += item.encoded_len();
        self.last_bytes.1 += Some(item.size())
            .filter(|size| *size <= MAX_FILE_BYTES)
            .unwrap_or(0);
        self.last.items.push(item);
        let (bytes, data) = self.last_bytes;
        if self.last.items.len() >= BATCH_ENTRIES || bytes >= BATCH_BYTES || data >= BATCH_DATA {
            let encoded = std::mem::take(&mut self.last).encode_to_vec();
            let offset = self.file.seek(SeekFrom::End(0)).map_err(failed)?;
            self.file.write_all(&encoded).map_err(failed)?;
            self.stored.push((offset, encoded.len()));
            self.last_bytes = (0, 0);
        }
        Ok(())
    }

    pub(super) fn batches(&mut self) -> impl DoubleEndedIterator<Item = Result<Vec<Item>, Error>> {
        let Self {
            file, stored, last, ..
        } = self;
        let stored = stored.iter().map(|(offset, length)| {
            let mut encoded = vec![0; *length];
            file.seek(SeekFrom::Start(*offset))?;
            file.read_exact(&mut encoded)?;
            Ok(Batch::decode(&encoded[..])?.items)
        });
        let last = (!last.items.is_empty()).then(|| Ok(last.items.clone()));
        stored.chain(last).map(|batch| batch.map_err(failed))
    }

    pub(super) fn items(&mut self) -> impl DoubleEndedIterator<Item = Result<Item, Error>> {
        self.batches().flat_map(|batch| match batch {
            Ok(items) => items.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        })
    }
}

fn failed(error: io::Error) -> Error {
    Error::failure(format!(
        "cannot keep the list of files in a temporary file: {error}; set TMPDIR to a directory with space"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_larger_than_its_memory_is_read_in_both_directions() {
        let mut spool = Spool::default();
        let name = |number: usize| format!("{number:0>1000}");
        for number in 0..10_000 {
            let item = Item::new("x".as_ref(), name(number), FileInfo::default());
            spool.push(item).unwrap();
        }
        assert!(spool.file.is_rolled());
        let remote = |item: Result<Item, Error>| item.unwrap().remote;
        assert!(spool.items().map(remote).eq((0..10_000).map(name)));
        assert!(
            spool
                .items()
                .rev()
                .map(remote)
                .eq((0..10_000).rev().map(name))
        );
    }
}
