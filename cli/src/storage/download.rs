//! Downloads a selection: directories first, then files and links, and last the attributes of the
//! directories, which writing into them would change.

use std::path::Path;

use trainyard_proto::v1::FileAttributes;
use trainyard_runtime::copy::Flaw;
use trainyard_shared::text::file_name;

use super::changes::{self, Tries};
use super::destination::Destination;
use super::download_batch;
use super::download_report::{Download, Files, NO_ATTRIBUTES, Outcome, mark_of};
use super::index::Kind;
use super::progress::Progress;
use super::selection::Selection;
use super::source::Source;
use super::spool::Item;
use crate::error::Error;
use crate::output::ordered;

/// The downloads of a sweep overlap only up to this size. A larger one has several streams, and
/// fills the line alone.
const SMALL_BYTES: u64 = 4 << 20;
const SMALL_FILES: usize = 100;

/// Downloads the selected entries into the directory `to`, and prints the warnings and a summary.
/// With `ignore_times`, also the files that seem to be there.
pub(crate) async fn download(
    source: &impl Source,
    mut selection: Selection,
    to: &Path,
    ignore_times: bool,
) -> Result<usize, Error> {
    selection.adapt_links(source).await?;
    let Selection {
        mut directories,
        mut files,
        index,
        listings,
        tally,
        ..
    } = selection;
    if files.data_bytes > SMALL_BYTES || files.count > SMALL_FILES {
        ordered::until_first().await;
    }
    let destination = Destination::open(to)?;
    for item in directories.items() {
        let item = item?;
        if index.get(item.local()).kind == Some(Kind::Directory) {
            // The last step reports a failure.
            let _ = destination.put_directory(item.local(), with_mode(&item, 0o700));
        }
    }
    let own = Files {
        index,
        ..Files::default()
    };
    let download = Download::begin("received", &files, tally, own);
    let parts = || (source.clone(), destination.clone(), download.clone());
    let batch = |items| {
        let (source, destination, download) = parts();
        download_batch::copy(source, items, destination, download, ignore_times)
    };
    download.each(files.batches(), batch).await?;
    let single = |item: Item| {
        let (source, destination, download) = parts();
        async move {
            match copy(&source, &item, &destination, &download.progress).await {
                Ok(outcome) => download.record(&destination, &item, outcome),
                Err(error) => download.fail_one(item.local(), error)?,
            }
            Ok(())
        }
    };
    download
        .each(download.take_singles().items(), single)
        .await?;
    download.progress.stop();
    let (mut own, has_transferred) = {
        let mut state = download.lock();
        (std::mem::take(&mut state.1), state.0.has_transferred)
    };
    // Only a second listing shows the change of a file that the node has not checked.
    if has_transferred && (files.count + directories.count > 1 || own.has_unchecked) {
        for listed in &listings {
            own.compare(source, listed).await;
        }
        own.find_deleted(
            (&mut directories, &mut files),
            &mut download.lock().0.flawed,
        )?;
    }
    let mut state = download.lock();
    let tally = &mut state.0;
    for item in directories.items().rev() {
        let item = item?;
        if own.index.get(item.local()).kind != Some(Kind::Directory) {
            continue;
        }
        // A repeat must be able to enter a directory that could not be read this time.
        match destination.put_directory(item.local(), with_mode(&item, 0o500)) {
            Ok(true) => {}
            Ok(false) => tally.warnings.add(item.local(), NO_ATTRIBUTES),
            Err(error) => (tally.failed).add(item.local(), &format!("was not copied: {error}")),
        }
    }
    tally.warnings.prepend(own.changed);
    drop(state);
    download.finish()
}

/// The attributes of an entry, with at least these permissions.
fn with_mode(item: &Item, needed: u32) -> Option<FileAttributes> {
    item.info.attributes.map(|it| FileAttributes {
        mode: it.mode | needed,
        ..it
    })
}

/// Copies a file with a request of its own.
async fn copy(
    source: &impl Source,
    item: &Item,
    destination: &Destination,
    progress: &Progress,
) -> Result<Outcome, Error> {
    progress.name(&item.remote);
    let part = match destination.begin_file(item.local()) {
        Ok(part) => part,
        Err(error) => return Ok(error.into()),
    };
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
        None => Outcome::finish(
            part,
            &mark_of(&source.origin(), item),
            item.info.attributes,
            check,
        ),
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
    use trainyard_proto::v1::{FileCheck, FileInfo};

    use super::*;
    use crate::storage::changes::DELETED;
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
    async fn a_download_whose_files_vanish_copies_the_rest_and_fails() {
        for (pattern, is_job_deleted, names) in [
            ("*", false, "kept"),
            ("old-*", false, ""),
            ("*", true, "kept"),
        ] {
            let (mut selection, to) = (Selection::default(), tempfile::tempdir().unwrap());
            let before = Rotating {
                is_job_deleted: false,
            };
            selection
                .add_matches(&before, "", pattern, Path::new(""))
                .await
                .unwrap();
            let result = download(&Rotating { is_job_deleted }, selection, to.path(), false).await;
            let error = result.unwrap_err().to_string();
            for name in ["old-file", "old-directory"] {
                let is_named = error.contains(&format!("{name} {DELETED}"));
                assert_eq!(is_named, !is_job_deleted, "{pattern}: {error}");
            }
            if !is_job_deleted {
                let copied = std::fs::read_dir(&to).unwrap();
                let copied = copied.map(|entry| entry.unwrap().file_name().into_string().unwrap());
                assert_eq!(copied.collect::<String>(), names);
            }
        }
    }

    /// Has these paths, of which those without a dot are directories. Any file can be read.
    #[derive(Clone)]
    struct Paths(&'static str);

    impl Source for Paths {
        async fn entries(&self, directory: &str) -> Result<Listing, Error> {
            if !directory.is_empty() && !self.0.split(' ').any(|path| path == directory) {
                return Err(missing());
            }
            let files = self.0.split(' ').filter_map(|path| {
                let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
                (above == directory).then(|| FileInfo {
                    name: name.into(),
                    is_directory: !name.contains('.'),
                    ..FileInfo::default()
                })
            });
            Ok(Listing {
                files: files.collect(),
                ..Listing::default()
            })
        }

        async fn fetch(&self, _: &str, _: &PartialFile, _: &Progress) -> Result<FileCheck, Error> {
            Ok(FileCheck::default())
        }
    }

    #[tokio::test]
    async fn a_directory_that_is_gone_after_the_copy_may_have_been_listed_in_part() {
        let before = "new new/1.pt new/2.pt old old/2.pt";
        for pattern in ["*", "*/*.pt", "???"] {
            for (after, succeeds) in [
                (before, true),
                ("new new/1.pt old old/2.pt", true),
                ("new new/1.pt new/2.pt", false),
            ] {
                let (mut selection, to) = (Selection::default(), tempfile::tempdir().unwrap());
                let source = Paths(before);
                let found = selection.add_matches(&source, "", pattern, Path::new(""));
                assert!(found.await.unwrap());
                let result = download(&Paths(after), selection, to.path(), false).await;
                assert_eq!(result.is_ok(), succeeds, "{pattern}, {after}: {result:?}");
            }
        }
    }
}
