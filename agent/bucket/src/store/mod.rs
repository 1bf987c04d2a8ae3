//! The requests that the file system sends to an object store.

mod address;
mod azure;
mod client;
mod copying;
mod errors;
mod keys;
mod link;
mod signing;
mod transport;
mod unfinished;

use std::fs::File;
use std::ops::Range;
use std::time::SystemTime;

pub use address::{Address, Service};
pub use client::Client;
pub use errors::Error;
pub(crate) use errors::Retries;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Identifies the contents of an object.
#[derive(Debug, Clone, Default)]
pub(crate) struct Version {
    pub(crate) size: u64,
    pub(crate) modified: Option<SystemTime>,
    /// The ETag, without quotes.
    pub(crate) tag: Option<Box<str>>,
}

impl Version {
    pub(crate) fn matches(&self, other: &Version) -> bool {
        self.size == other.size
            && match (&self.tag, &other.tag) {
                (Some(one), Some(other)) => one == other,
                _ => self.has_time_of(other),
            }
    }

    /// Also true if a time is unknown. A listing can have milliseconds that a header lacks.
    pub(crate) fn has_time_of(&self, other: &Version) -> bool {
        let times = self.modified.zip(other.modified);
        times.is_none_or(|(one, other)| seconds(one) == seconds(other))
    }

    pub(crate) fn condition(&self) -> Condition {
        self.tag.clone().map_or(Condition::Any, Condition::Tag)
    }
}

pub(crate) fn seconds(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH);
    elapsed.unwrap_or_default().as_secs()
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Object {
    pub(crate) version: Version,
    /// [`Upload::id`], if a mount has written it.
    pub(crate) upload_id: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// A name without a version is a directory.
    pub(crate) entries: Vec<(String, Option<Version>)>,
    /// Whether the limit has left names out.
    pub(crate) is_partial: bool,
}

/// What the store must have for a request to take effect. Some stores ignore it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Condition {
    Any,
    Absent,
    Tag(Box<str>),
}

/// The first `size` bytes of a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Upload<'a> {
    pub(crate) file: &'a File,
    pub(crate) size: u64,
    pub(crate) modified: SystemTime,
    /// Stored with the object, so that an upload whose response was lost can recognise it.
    pub(crate) id: &'a str,
}

/// An object store. Keys are relative to the mounted prefix, and every request is safe to repeat.
pub(crate) trait Store: Send + Sync {
    /// Has at least the names that begin with `start`.
    fn list(&self, directory: &str, start: &str, limit: usize) -> Result<Listing>;
    fn stat(&self, key: &str) -> Result<Object>;
    /// Copies a range of one version to the start of `to`, and returns that version.
    fn get(&self, key: &str, range: Range<u64>, of: Option<&Version>, to: &File)
    -> Result<Version>;
    /// Leaves the earlier object in place if it fails.
    fn put(&self, key: &str, upload: Upload<'_>, condition: &Condition) -> Result<Version>;
    /// Returns the ETag of the copy. `size`: that which the object was last seen to have.
    fn copy(&self, from: &str, to: &str, size: Option<u64>) -> Result<Option<Box<str>>>;
    fn delete(&self, key: &str, condition: &Condition) -> Result<()>;
    fn create_directory(&self, directory: &str) -> Result<()>;
    fn delete_directory(&self, directory: &str) -> Result<()>;
    /// Checks the server, the keys and the bucket, with one request that is not repeated.
    fn probe(&self) -> Result<()>;
    /// Aborts the uploads that processes of this node have left unfinished.
    fn abort_abandoned(&self) -> Result<()>;
}
