//! Downloads a selection: directories first, then files and links, and last the attributes of the
//! directories, which writing into them would change.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use trainyard_proto::v1::{FileAttributes, FileCheck};
use trainyard_runtime::copy::Flaw;
use trainyard_shared::text::file_name;

use super::changes::{self, Before, DELETED, GROWING, Tries};
use super::destination::{Destination, incomplete_name};
use super::progress::Progress;
use super::selection::{Item, Selection};
use super::source::Source;
use super::transfer::all;
use super::warnings::{SPECIAL_BITS, Warnings, has_special_bits};
use crate::error::Error;

/// Downloads the selected entries into the directory `to`, and prints the warnings and a summary.
pub(crate) async fn download(
    source: &impl Source,
    mut selection: Selection,
    to: &Path,
) -> Result<(), Error> {
    selection.adapt_links(source).await?;
    let Selection {
        items,
        mut warnings,
        directories: listed,
    } = selection;
    let unknown = items
        .iter()
        .find(|(_, item)| item.info.attributes.is_none() && item.info.link.is_none());
    if let Some((first, _)) = unknown {
        warnings.add(
            first,
            "comes from an older release, which does not report permissions, exact times, symbolic links, names that are not UTF-8, \
             or more than 10,000 entries of a directory; upgrade the schedulers and the node for an exact copy",
        );
    }
    let (directories, files): (Vec<_>, Vec<_>) = items
        .into_iter()
        .partition(|(_, item)| item.info.is_directory && item.info.link.is_none());
    let contents = || files.iter().filter(|(_, item)| item.info.link.is_none());
    for (path, item) in contents() {
        if item
            .info
            .attributes
            .is_some_and(|it| has_special_bits(it.mode))
        {
            warnings.add(path, SPECIAL_BITS);
        }
    }
    let destination = Arc::new(Destination::open(to)?);
    for (path, item) in &directories {
        let writable = |it: FileAttributes| FileAttributes {
            mode: it.mode | 0o700,
            ..it
        };
        destination.put_directory(path, item.info.attributes.map(writable))?;
    }
    let progress = Progress::begin("received");
    progress.expect(
        contents()
            .map(|(_, item)| item.info.size_bytes)
            .fold(0, u64::saturating_add),
    );
    let steps = files.into_iter().map(|(path, item)| {
        let (source, destination, progress) =
            (source.clone(), Arc::clone(&destination), progress.clone());
        async move {
            let outcome = copy(&source, &item, &destination, &path, &progress).await?;
            Ok((path, item, outcome))
        }
    });
    let outcomes = all("files", steps, &progress).await?;
    progress.stop();
    let count = outcomes
        .iter()
        .filter(|(.., outcome)| !matches!(outcome, Outcome::Deleted))
        .count();
    let selected: BTreeSet<&PathBuf> = outcomes.iter().map(|(path, ..)| path).collect();
    for (path, _, outcome) in &outcomes {
        if matches!(outcome, Outcome::Copied { .. }) && !selected.contains(&incomplete_name(path)) {
            destination.remove_incomplete(path);
        }
    }
    let (mut refused, flawed) = review(source, outcomes, listed, &mut warnings).await;
    for (path, item) in directories.into_iter().rev() {
        if !destination.put_directory(&path, item.info.attributes)? {
            refused.push(path);
        }
    }
    for path in refused {
        warnings.add(path, "did not keep its permissions or modification time, because the local file system refused them");
    }
    let has_deleted = warnings.0.iter().any(|warning| warning.ends_with(DELETED));
    warnings.print();
    if count == 0 && has_deleted {
        return Err(Error::failure(
            "all selected files were deleted or renamed during the copy; list the files again",
        ));
    }
    changes::refuse(flawed, count)?;
    progress.finish(count);
    Ok(())
}

/// What became of a file or link.
enum Outcome {
    /// The entry was written under its final name. A link has no check.
    Copied {
        has_attributes: bool,
        check: Option<FileCheck>,
    },
    /// The file was not copied, for this reason.
    Flawed(String),
    /// The file no longer exists.
    Deleted,
}

/// Warns about what changed during the download. Returns the paths whose attributes were refused,
/// and the files that are not whole.
async fn review(
    source: &impl Source,
    outcomes: Vec<(PathBuf, Item, Outcome)>,
    directories: BTreeMap<String, BTreeSet<String>>,
    warnings: &mut Warnings,
) -> (Vec<PathBuf>, Warnings) {
    let (mut refused, mut flawed, mut changed) =
        (Vec::new(), Warnings::default(), Warnings::default());
    let mut before = Before {
        directories,
        ..Before::default()
    };
    let has_several = outcomes.len() > 1;
    for (path, item, outcome) in outcomes {
        match outcome {
            Outcome::Deleted => changed.add(&path, DELETED),
            Outcome::Flawed(text) => flawed.add(&path, &text),
            Outcome::Copied {
                has_attributes,
                check,
            } => {
                if check.as_ref().is_some_and(|check| check.is_being_written) {
                    warnings.add(&path, GROWING);
                }
                // Only a second listing shows the change of a file that the node has not checked.
                if let Some(check) = check.filter(|check| has_several || check.sha256.is_empty()) {
                    before.files.insert(item.remote, (item.info, check.is_log));
                }
                refused.extend((!has_attributes).then_some(path));
            }
        }
    }
    before.compare(source, &mut changed).await;
    // First, because only some warnings are shown.
    warnings.0.splice(..0, changed.0);
    (refused, flawed)
}

/// Copies a file or link.
async fn copy(
    source: &impl Source,
    item: &Item,
    destination: &Destination,
    path: &Path,
    progress: &Progress,
) -> Result<Outcome, Error> {
    if let Some(link) = &item.info.link {
        let target = file_name::decode(&link.target);
        let has_attributes =
            destination.put_link(path, &target, &link.attributes.unwrap_or_default())?;
        return Ok(Outcome::Copied {
            has_attributes,
            check: None,
        });
    }
    progress.name(&item.remote);
    let part = destination.begin_file(path, item.info.attributes.is_some())?;
    let mut tries = Tries::new();
    let check = loop {
        let check = match source.fetch(&item.remote, &part, progress).await {
            Ok(check) => check,
            Err(error) if changes::is_deleted(source, &item.remote, &error).await => {
                part.clear()?;
                part.abandon();
                return Ok(Outcome::Deleted);
            }
            Err(error) => {
                part.abandon();
                return Err(error);
            }
        };
        if check.is_changed {
            part.clear()?;
        }
        if !tries.again(&check).await {
            break check;
        }
    };
    Ok(match Flaw::of(&check) {
        None => Outcome::Copied {
            has_attributes: part.finish(item.info.attributes)?,
            check: Some(check),
        },
        Some(flaw @ Flaw::Changed) => {
            part.abandon();
            Outcome::Flawed(format!("{flaw}, so the copy was discarded"))
        }
        Some(flaw @ Flaw::Unfinished) => match part.keep_incomplete() {
            Ok(kept) => {
                let kept = file_name::encode(kept.as_path());
                Outcome::Flawed(format!("{flaw}; what it has so far is in {kept}"))
            }
            Err(error) => {
                part.clear()?;
                part.abandon();
                Outcome::Flawed(format!("{flaw}, and the copy was discarded: {error}"))
            }
        },
    })
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::FileInfo;

    use super::*;
    use crate::storage::destination::PartialFile;
    use crate::storage::source::Listing;

    /// Lists a file that exists, and a file and a directory that do not.
    #[derive(Clone)]
    struct Rotating {
        is_job_deleted: bool,
    }

    fn missing() -> Error {
        tonic::Status::not_found("missing").into()
    }

    impl Source for Rotating {
        async fn entries(&self, directory: &str) -> Result<Listing, Error> {
            if self.is_job_deleted || !directory.is_empty() {
                return Err(missing());
            }
            let files = ["kept", "old-file", "old-directory"].map(|name| FileInfo {
                name: name.into(),
                is_directory: name.ends_with("directory"),
                ..FileInfo::default()
            });
            Ok(Listing {
                files: files.into(),
                ..Listing::default()
            })
        }

        async fn fetch(
            &self,
            path: &str,
            _: &PartialFile,
            _: &Progress,
        ) -> Result<FileCheck, Error> {
            (path == "kept")
                .then(FileCheck::default)
                .ok_or_else(missing)
        }
    }

    #[tokio::test]
    async fn deleted_files_are_skipped_unless_nothing_is_left_or_the_job_is_gone() {
        for (pattern, is_job_deleted, succeeds) in [
            ("*", false, true),
            ("old-*", false, false),
            ("*", true, false),
        ] {
            let (mut selection, to) = (Selection::default(), tempfile::tempdir().unwrap());
            let before = Rotating {
                is_job_deleted: false,
            };
            selection
                .add_matches(&before, "", pattern, Path::new(""))
                .await
                .unwrap();
            assert_eq!(selection.warnings.0, [format!("old-directory {DELETED}")]);
            let result = download(&Rotating { is_job_deleted }, selection, to.path()).await;
            assert_eq!(result.is_ok(), succeeds, "{pattern}: {result:?}");
            if succeeds {
                let copied = std::fs::read_dir(&to).unwrap();
                let names: Vec<_> = copied.map(|entry| entry.unwrap().file_name()).collect();
                assert_eq!(names, ["kept"]);
            }
        }
    }
}
