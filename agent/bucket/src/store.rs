//! The requests that the file system sends to an object store, and when a failed one is repeated.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use crate::messages::is_outage;

/// How long a responding store may fail one request with a temporary error, such as HTTP 503.
const TEMPORARY_ERROR_MAX: Duration = Duration::from_secs(90);

/// Identifies the contents of an object. Listings leave out what would cost a request per object.
#[derive(Debug, Clone, Default)]
pub(crate) struct Version {
    pub(crate) size: u64,
    pub(crate) modified: Option<SystemTime>,
    pub(crate) hash: Option<String>,
}

impl Version {
    pub(crate) fn matches(&self, other: &Version) -> bool {
        fn agree<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
            one.zip(other).is_none_or(|(one, other)| one == other)
        }
        // A listing can have milliseconds that an object's own header lacks.
        agree(self.modified.map(seconds), other.modified.map(seconds))
            && agree(self.hash.as_ref(), other.hash.as_ref())
            && self.size == other.size
    }
}

pub(crate) fn seconds(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH);
    elapsed.unwrap_or_default().as_secs()
}

/// The names in a directory. A name without a version is a directory.
pub(crate) type Listing = Vec<(String, Option<Version>)>;

#[derive(Debug)]
pub(crate) enum Error {
    NotFound,
    /// With the store's message.
    Failed(String),
    /// An error of the node's own disk.
    Local(io::Error),
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// An object store. Keys are relative to the mounted prefix, and every request is safe to repeat.
pub(crate) trait Store: Send + Sync {
    fn list(&self, directory: &str) -> Result<Listing>;
    fn stat(&self, key: &str) -> Result<Version>;
    /// Copies a range to the same offsets of `to`, and returns the version that it is from.
    fn get(&self, key: &str, range: Range<u64>, to: &File) -> Result<Version>;
    /// Leaves the earlier object in place if it fails.
    fn put(&self, key: &str, from: &Path) -> Result<()>;
    fn copy(&self, from: &str, to: &str) -> Result<()>;
    fn delete(&self, key: &str) -> Result<()>;
    fn create_directory(&self, directory: &str) -> Result<()>;
    fn delete_directory(&self, directory: &str) -> Result<()>;
}

/// Tells an outage, which is waited out as on a hard NFS mount, from a refusal.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    /// The first of the failures in a row after which the store has responded.
    since: Option<Instant>,
}

impl Retries {
    /// Records a failure. `responds`: the store has answered another request afterwards. The first
    /// such failure may still date from an outage.
    pub(crate) fn is_refusal(&mut self, message: &str, responds: bool, now: Instant) -> bool {
        let earlier = self.since.filter(|_| responds);
        self.since = responds.then(|| earlier.unwrap_or(now));
        earlier.is_some_and(|since| !is_outage(message) || now - since >= TEMPORARY_ERROR_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused_at(message: &str, responds: impl Fn(u64) -> bool) -> Option<u64> {
        let (mut retries, start) = (Retries::default(), Instant::now());
        (0..10_000).find(|second| {
            let now = start + Duration::from_secs(*second);
            retries.is_refusal(message, responds(*second), now)
        })
    }

    #[test]
    fn only_a_responding_store_refuses() {
        assert_eq!(refused_at("StatusCode: 403", |_| true), Some(1));
        assert_eq!(refused_at("StatusCode: 503", |_| true), Some(90));
        assert_eq!(refused_at("StatusCode: 503", |at| at >= 500), Some(590));
        assert_eq!(refused_at("StatusCode: 503", |at| at % 60 > 0), None);
        assert_eq!(refused_at("StatusCode: 403", |_| false), None);
    }
}
