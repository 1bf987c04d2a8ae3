//! Handles files that change while they are copied: tries again for a short time, and reports what
//! is not whole.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use trainyard_proto::v1::{FileCheck, FileInfo};
use trainyard_runtime::copy::Flaw;

use super::source::{Source, join};
use super::warnings::Warnings;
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

/// The warning for an entry that was listed, and was gone when its turn came.
pub(super) const DELETED: &str = "is skipped, because it was deleted or renamed during the copy";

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

/// Fails with these sentences about files that were not copied, if there are any. `total` counts
/// all files of the copy.
pub(super) fn refuse(mut flawed: Warnings, total: usize) -> Result<(), Error> {
    if flawed.0.is_empty() {
        return Ok(());
    }
    flawed.0.sort();
    Err(Error::failure(format!(
        "{}\n{} of {total} files copied; run the same command again when the writing has finished",
        flawed.0.join("\n"),
        total - flawed.0.len()
    )))
}

/// What a download listed before it started.
#[derive(Debug, Default)]
pub(super) struct Before {
    /// The directories that are copied with all their entries, and the names of those entries.
    pub(super) directories: BTreeMap<String, BTreeSet<String>>,
    /// The files to compare by path, and whether each is a log.
    pub(super) files: BTreeMap<String, (FileInfo, bool)>,
}

impl Before {
    /// Lists the directories again, and warns about new and changed entries. Each file may be
    /// whole, and yet the shards of a checkpoint may come from different steps.
    pub(super) async fn compare(&self, source: &impl Source, warnings: &mut Warnings) {
        let parents = self
            .files
            .keys()
            .map(|path| path.rsplit_once('/').unwrap_or_default().0);
        let directories: BTreeSet<&str> = parents
            .chain(self.directories.keys().map(String::as_str))
            .collect();
        for directory in directories {
            let listing = match source.entries(directory).await {
                Ok(listing) => listing,
                Err(error) => {
                    warnings.add(
                        join(".", directory),
                        &format!("may have changed during the copy: {error}"),
                    );
                    continue;
                }
            };
            for now in listing.files {
                let path = join(directory, &now.name);
                if self
                    .directories
                    .get(directory)
                    .is_some_and(|names| !names.contains(&now.name))
                {
                    warnings.add(path, "was created during the copy and is not part of it; copy the changed directory again");
                } else if self
                    .files
                    .get(&path)
                    .is_some_and(|(before, is_log)| has_changed(before, &now, *is_log))
                {
                    warnings.add(path, MIXED);
                }
            }
        }
    }
}

fn has_changed(before: &FileInfo, now: &FileInfo, is_log: bool) -> bool {
    let version = |file: &FileInfo| (file.size_bytes, file.modified_seconds, file.attributes);
    version(before) != version(now) && !(is_log && now.size_bytes > before.size_bytes)
}
