//! Downloads a selection: directories first, then files and links, and last the attributes of the directories, which writing into them
//! would change.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use trainyard_proto::v1::FileAttributes;
use trainyard_shared::text::file_name;

use super::destination::Destination;
use super::progress::Progress;
use super::selection::{Item, Selection};
use super::source::Source;
use super::transfer::all;
use super::warnings::{SPECIAL_BITS, has_special_bits};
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
    let count = files.len();
    let steps = files.into_iter().map(|(path, item)| {
        let (source, destination, progress) =
            (source.clone(), Arc::clone(&destination), progress.clone());
        async move {
            let applied = copy(&source, &item, &destination, &path, &progress).await?;
            Ok((!applied).then_some(path))
        }
    });
    let mut refused: Vec<PathBuf> = all("files", steps, &progress)
        .await?
        .into_iter()
        .flatten()
        .collect();
    progress.stop();
    for (path, item) in directories.into_iter().rev() {
        if !destination.put_directory(&path, item.info.attributes)? {
            refused.push(path);
        }
    }
    for path in refused {
        warnings.add(path, "did not keep its permissions or modification time, because the local file system refused them");
    }
    warnings.print();
    progress.finish(count);
    Ok(())
}

/// Copies a file or link. Returns false if the file system refused its attributes.
async fn copy(
    source: &impl Source,
    item: &Item,
    destination: &Destination,
    path: &Path,
    progress: &Progress,
) -> Result<bool, Error> {
    if let Some(link) = &item.info.link {
        let target = file_name::decode(&link.target);
        return destination.put_link(path, &target, &link.attributes.unwrap_or_default());
    }
    progress.name(&item.remote);
    let part = destination.begin_file(path, item.info.attributes.is_some())?;
    match source.fetch(&item.remote, &part, progress).await {
        Ok(()) => part.finish(item.info.attributes),
        Err(error) => {
            part.abandon();
            Err(error)
        }
    }
}
