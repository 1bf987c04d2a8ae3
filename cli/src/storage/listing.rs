//! Lists a remote tree in one stream, or, for a job's logs, one directory at a time.

use tonic::Code;
use trainyard_proto::v1::{FileBatch, FileFailure, FileInfo, ReadFiles};

use super::changes::is_deleted;
use super::client::Retries;
use super::destination::outside;
use super::source::{Source, join};
use crate::error::Error;

/// The depth of a listing that has everything.
pub(super) const WHOLE_TREE: u32 = u32::MAX;

/// Passes the parts of the listing to `take`. An entry may come twice, from two nodes or after a
/// broken connection. Refuses a name that leads out of the directory.
pub(super) async fn list(
    source: &impl Source,
    directory: &str,
    depth: u32,
    mut take: impl FnMut(FileBatch) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut take = |batch: FileBatch| {
        let names = batch
            .files
            .iter()
            .chain(&batch.unreadable)
            .map(|it| &it.name);
        match names
            .into_iter()
            .find(|name| name.split('/').any(is_no_name))
        {
            Some(name) => Err(outside(name.as_ref())),
            None => take(batch),
        }
    };
    let request = ReadFiles {
        depth,
        files: Vec::new(),
    };
    let mut tries = Retries::new();
    while let Some(mut batches) = source.read_files(directory, "", request.clone()).await? {
        let broken = loop {
            match batches.next().await {
                Ok(Some(batch)) => take(batch)?,
                Ok(None) => return Ok(()),
                Err(status) => break status,
            }
        };
        tries.again(broken.into(), false).await?;
    }
    if depth == 0 {
        let requested = describe(source, directory).await?;
        return take(FileBatch {
            requested,
            ..FileBatch::default()
        });
    }
    let mut waiting = vec![(String::new(), depth)];
    while let Some((below, depth)) = waiting.pop() {
        let batch = list_one(source, directory, &below).await?;
        let directories = batch
            .files
            .iter()
            .filter(|it| it.is_directory && it.link.is_none());
        waiting.extend(
            directories
                .filter(|_| depth > 1)
                .map(|it| (it.name.clone(), depth - 1)),
        );
        take(batch)?;
    }
    Ok(())
}

/// Finds a file or directory in the listing of its parent.
async fn describe(source: &impl Source, path: &str) -> Result<Option<FileInfo>, Error> {
    let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
    let mut entries = source.entries(above).await?.files.into_iter();
    Ok(entries.find(|file| file.name == name))
}

fn is_no_name(part: &str) -> bool {
    matches!(part, "" | "." | "..")
}

/// The entries of the directory `below` of the tree at `top`.
async fn list_one(source: &impl Source, top: &str, below: &str) -> Result<FileBatch, Error> {
    let directory = join(top, below);
    let mut batch = FileBatch::default();
    match source.entries(&directory).await {
        Err(error) if !below.is_empty() && is_deleted(source, &directory, &error).await => {
            batch.failures.push(FileFailure {
                name: below.to_owned(),
                code: Code::NotFound.into(),
                message: error.to_string(),
            });
        }
        listing => {
            let listing = listing?;
            (batch.files, batch.unreadable) = (listing.files, listing.unreadable);
            batch.warnings = listing.warnings;
        }
    }
    for file in batch.files.iter_mut().chain(&mut batch.unreadable) {
        if is_no_name(&file.name) || file.name.contains('/') {
            return Err(outside(file.name.as_ref()));
        }
        file.name = join(below, &file.name);
    }
    Ok(batch)
}
