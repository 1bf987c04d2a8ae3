//! What a download knows about each local path, in about 50 bytes.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use trainyard_proto::v1::FileInfo;

/// By a 128-bit hash of the path below the destination.
#[derive(Debug, Default)]
pub(super) struct Index {
    facts: BTreeMap<[u64; 2], Facts>,
    hashers: [RandomState; 2],
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Facts {
    pub(super) kind: Option<Kind>,
    /// A pattern or an argument has selected something below the path.
    pub(super) is_above_selected: bool,
    /// The listing after the copy has the path.
    pub(super) is_listed_again: bool,
    /// Set once the file is copied: whether it is a log.
    pub(super) is_log: Option<bool>,
    pub(super) size: u64,
    /// A hash of the size and the attributes.
    pub(super) version: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    File,
    Link,
    /// A directory that was gone when its turn came.
    Deleted,
}

impl Index {
    fn key(&self, path: &Path) -> [u64; 2] {
        self.hashers.each_ref().map(|it| it.hash_one(path))
    }

    pub(super) fn get(&self, path: &Path) -> Facts {
        self.facts.get(&self.key(path)).copied().unwrap_or_default()
    }

    pub(super) fn entry(&mut self, path: &Path) -> &mut Facts {
        self.facts.entry(self.key(path)).or_default()
    }
}

/// See [`Facts::version`].
pub(super) fn version(file: &FileInfo) -> u32 {
    let attributes = file.attributes.unwrap_or_default();
    let numbers = [
        file.size_bytes,
        file.modified_seconds.cast_unsigned(),
        attributes.modified_nanos.into(),
        attributes.mode.into(),
    ];
    crc32fast::hash(numbers.map(u64::to_le_bytes).as_flattened())
}
