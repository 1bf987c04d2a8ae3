//! Records what became of each file of a download, and warns about what changed meanwhile.

use std::path::Path;

use trainyard_proto::v1::{FileAttributes, FileCheck, FileInfo};
use trainyard_runtime::copy::source_mark;
use trainyard_shared::text::file_name::decode;

use super::changes::{DELETED, DELETED_LATER, GROWING, MIXED, is_deleted};
use super::destination::{Destination, PartialFile, incomplete_name};
use super::index::{Index, Kind, version};
use super::listing::list;
use super::selection::Listed;
use super::source::{Source, join};
use super::spool::{Item, Spool};
use super::transfer::Transfer;
use super::warnings::Warnings;
use crate::error::Error;

pub(super) const NO_ATTRIBUTES: &str =
    "did not keep its permissions or modification time, because the local file system refused them";

pub(super) type Download = Transfer<Files>;

#[derive(Debug, Default)]
pub(super) struct Files {
    pub(super) index: Index,
    /// What changed during the download.
    pub(super) changed: Warnings,
    /// Whether the listing after the copy may lack entries that still exist.
    pub(super) is_listing_partial: bool,
    /// Whether a file came without a check, as a node's own copy of a task's output does.
    pub(super) has_unchecked: bool,
}

/// What became of a file or link.
pub(super) enum Outcome {
    /// The file was written under its final name.
    Copied {
        has_attributes: bool,
        check: FileCheck,
    },
    Linked {
        has_attributes: bool,
    },
    /// The destination has it already.
    Unchanged {
        is_log: bool,
    },
    /// The file changed, and was not copied.
    Flawed(String),
    /// The node cannot read it, or it cannot get its local name.
    Failed(String),
    /// The file no longer exists.
    Deleted,
}

impl From<Error> for Outcome {
    fn from(error: Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl Outcome {
    /// Gives a whole file its mark, name and attributes.
    pub(super) fn finish(
        part: PartialFile,
        mark: &[u8],
        attributes: Option<FileAttributes>,
        check: FileCheck,
    ) -> Self {
        source_mark::set(&part.file, mark);
        part.finish(attributes)
            .map_or_else(Self::from, |has_attributes| Self::Copied {
                has_attributes,
                check,
            })
    }
}

fn parent(local: &Path) -> &Path {
    local.parent().unwrap_or(local)
}

/// The mark of the listed version of a file in the source `origin`.
pub(super) fn mark_of(origin: &str, item: &Item) -> Vec<u8> {
    source_mark::of(&join(origin, &item.remote), item.info.changed_nanos)
}

impl Download {
    pub(super) fn record(&self, destination: &Destination, item: &Item, outcome: Outcome) {
        let path = item.local();
        let mut state = self.lock();
        let (tally, files) = &mut *state;
        let (has_attributes, is_log) = match &outcome {
            Outcome::Deleted => return tally.flawed.add(path, DELETED),
            Outcome::Flawed(text) => return tally.flawed.add(path, text),
            Outcome::Failed(why) => {
                return tally.failed.add(path, &format!("was not copied: {why}"));
            }
            Outcome::Unchanged { is_log } => (true, Some(*is_log)),
            Outcome::Linked { has_attributes } => (*has_attributes, None),
            Outcome::Copied {
                has_attributes,
                check,
            } => {
                tally.has_transferred = true;
                files.has_unchecked |= check.sha256.is_empty();
                if check.is_being_written {
                    tally.warnings.add(path, GROWING);
                }
                (*has_attributes, Some(check.is_log))
            }
        };
        tally.copied += 1;
        files.index.entry(path).is_log = is_log;
        if !has_attributes {
            tally.warnings.add(path, NO_ATTRIBUTES);
        }
        let is_copied = matches!(outcome, Outcome::Copied { .. });
        if is_copied && files.index.get(&incomplete_name(path)).kind.is_none() {
            drop(state);
            destination.remove_incomplete(path);
        }
    }
}

impl Files {
    /// Repeats a listing, and warns about new and changed entries. Each file may be whole, and yet
    /// the shards of a checkpoint may come from different steps.
    pub(super) async fn compare(&mut self, source: &impl Source, listed: &Listed) {
        let listing = list(source, &listed.remote, listed.depth, |batch| {
            // A node that does not respond causes a warning.
            self.is_listing_partial |= !batch.warnings.is_empty();
            if let Some(now) = batch.requested.filter(|_| listed.depth == 0) {
                self.compare_one(&listed.local, &listed.remote, &now);
            }
            for now in batch.files {
                let local = listed.local.join(decode(&now.name));
                self.compare_one(&local, &join(&listed.remote, &now.name), &now);
            }
            Ok(())
        });
        match listing.await {
            // The directory of a single file is not part of the copy.
            Ok(()) if listed.depth == 0 => self.note_listed(parent(&listed.local)),
            Ok(()) => self.note_listed(&listed.local),
            Err(error) if listed.depth > 0 && is_deleted(source, &listed.remote, &error).await => {}
            Err(error) => {
                self.is_listing_partial = true;
                let text = format!("may have changed during the copy: {error}");
                self.changed.add(join(".", &listed.remote), &text);
            }
        }
    }

    fn note_listed(&mut self, local: &Path) {
        self.index.entry(local).is_listed_again = true;
    }

    /// After all comparisons, reports the directories that have gone. A directory that is being
    /// removed looks complete in a listing, although it already lacks files.
    pub(super) fn find_deleted(
        &mut self,
        (directories, files): (&mut Spool, &mut Spool),
        errors: &mut Warnings,
    ) -> Result<(), Error> {
        if self.is_listing_partial {
            return Ok(());
        }
        for item in directories.items().chain(files.items()) {
            let item = item?;
            let own = self.index.get(item.local());
            let directory = match own.kind {
                _ if own.is_listed_again => continue,
                Some(Kind::Directory) => item.local(),
                Some(Kind::File | Kind::Link) => parent(item.local()),
                Some(Kind::Deleted) | None => continue,
            };
            let facts = self.index.entry(directory);
            if !std::mem::replace(&mut facts.is_listed_again, true) {
                errors.add(Path::new(".").join(directory), DELETED_LATER);
            }
        }
        Ok(())
    }

    fn compare_one(&mut self, local: &Path, remote: &str, now: &FileInfo) {
        let before = self.index.get(local);
        if before.kind.is_some() || before.is_above_selected {
            self.note_listed(local);
        }
        let parent = self.index.get(parent(local));
        if before.kind.is_none() && parent.kind == Some(Kind::Directory) {
            let text = "was created during the copy and is not part of it; copy the changed directory again";
            self.changed.add(remote, text);
            // Another node may list it too.
            self.index.entry(local).kind = Some(Kind::File);
        } else if let Some(is_log) = before.is_log {
            // The first node's file was copied.
            self.index.entry(local).is_log = None;
            if version(now) != before.version && !(is_log && now.size_bytes > before.size) {
                self.changed.add(remote, MIXED);
            }
        }
    }
}
