//! Handles files that change while they are copied: tries again for a short time, and reports what
//! is not whole.

use std::time::{Duration, Instant};

use trainyard_proto::v1::FileCheck;
use trainyard_runtime::copy::Flaw;

use super::source::Source;
use crate::api::errors::is_no_file;
use crate::error::Error;

/// How long a changing file is tried. It is tried at least twice.
const PATIENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(500);

/// The warning for a log that grew during the copy.
pub(super) const GROWING: &str = "is still being written; the copy has what was written so far";
/// The warning for a change to one part of a multi-file copy.
pub(super) const MIXED: &str =
    "changed during the copy, so the copied files may not belong together; copy them again";

/// The error for an entry that was listed, and was gone when its turn came.
pub(super) const DELETED: &str =
    "was not copied, because it was deleted or renamed during the copy";
/// The error for a directory that is gone at the end. Its removal may have begun before the
/// listing.
pub(super) const DELETED_LATER: &str =
    "may be incomplete, because it was deleted or renamed during the copy";

/// Whether `error` means that a listed entry has been deleted. A deleted job or storage gives the
/// same error, so a directory above the entry must still exist.
pub(super) async fn is_deleted(source: &impl Source, mut path: &str, error: &Error) -> bool {
    let is_missing = |error: &Error| matches!(error, Error::Remote(status) if is_no_file(status));
    while is_missing(error) && !path.is_empty() {
        path = path.rsplit_once('/').unwrap_or_default().0;
        match source.entries(path).await {
            Err(error) if is_missing(&error) => {}
            listed => return listed.is_ok(),
        }
    }
    false
}

/// The tries of one file.
pub(super) struct Tries {
    start: Instant,
    is_first: bool,
}

impl Tries {
    pub(super) fn new() -> Self {
        Self {
            start: Instant::now(),
            is_first: true,
        }
    }

    /// Waits for the next try. Returns false if the copy is whole or the time is up.
    pub(super) async fn again(&mut self, check: &FileCheck) -> bool {
        let has_time = std::mem::take(&mut self.is_first) || self.start.elapsed() < PATIENCE;
        let again = has_time && Flaw::of(check).is_some();
        if again {
            tokio::time::sleep(PAUSE).await;
        }
        again
    }
}
