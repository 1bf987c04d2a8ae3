//! Uploads local files and directories to a storage: directories first, then files and links, and
//! last the attributes of the directories, which writing into them would change.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{FileInfo, FileLink, WriteFiles};
use trainyard_runtime::copy::batch::{attributes, changed_nanos};
use trainyard_runtime::copy::{Flaw, has_log_name, source_mark};
use trainyard_shared::text::file_name;

use super::changes::{GROWING, MIXED};
use super::client::Storage;
use super::progress::Progress;
use super::spool::{Item, Spool};
use super::transfer::{Tally, Transfer};
use super::tree::{self, Entry, Everything, Kind, failed};
use super::upload_batch::{Batch, Outcome};
use super::warnings::Warnings;
use crate::error::Error;

/// The entries to upload.
#[derive(Debug, Default)]
pub(crate) struct Entries {
    directories: Spool,
    files: Spool,
    tally: Tally,
}

impl Entries {
    /// Adds what uploading `local` to the path `remote` needs. A link that is named here is
    /// followed. So is a link in the directory to a file outside it, such as the files of a Hugging
    /// Face snapshot.
    pub(crate) fn add(&mut self, local: &Path, remote: &Path) -> Result<(), Error> {
        let unreadable = |error| failed(local, &error);
        let Some(top) = Entry::following(local, Path::new(""))? else {
            let text = format!("{} is not a regular file or a directory", local.display());
            return Err(Error::failure(text));
        };
        self.push(&top, remote, &local.metadata().map_err(unreadable)?)?;
        if top.kind == Kind::File {
            return Ok(());
        }
        let root = local.canonicalize().map_err(unreadable)?;
        let is_included = |below: &Path| root.join(below).is_file() || root.join(below).is_dir();
        let content = |link: &Entry, _: &Path, real: &Path, _: &mut Warnings| {
            let file = Entry::following(real, &link.below)?.filter(|it| it.kind == Kind::File);
            Ok(file.map(|file| vec![file]))
        };
        let mut warnings = Warnings::default();
        tree::visit(
            &root,
            &mut Everything,
            &mut warnings,
            &mut |found, warnings| {
                let (entry, status) = match found {
                    Ok(found) => found,
                    Err(error) => {
                        self.tally.failed.push(error.to_string());
                        return Ok(());
                    }
                };
                for entry in tree::adapt_link(&root, entry, is_included, warnings, content)? {
                    let followed = status.is_symlink().then(|| entry.source.metadata().ok());
                    self.push(
                        &entry,
                        remote,
                        followed.flatten().as_ref().unwrap_or(status),
                    )?;
                }
                Ok(())
            },
        )?;
        self.tally.warnings.append(warnings);
        Ok(())
    }

    fn push(&mut self, entry: &Entry, top: &Path, status: &Metadata) -> Result<(), Error> {
        let link = match &entry.kind {
            Kind::Link(target) => Some(FileLink {
                target: file_name::encode(target),
                attributes: Some(entry.attributes),
            }),
            Kind::Directory | Kind::File => None,
        };
        let info = FileInfo {
            is_directory: entry.kind == Kind::Directory,
            size_bytes: entry.size,
            attributes: Some(entry.attributes),
            changed_nanos: changed_nanos(status.ctime(), status.ctime_nsec()),
            source_mark: source_mark::of_local(status),
            link,
            ..FileInfo::default()
        };
        let remote: PathBuf = top.iter().chain(&entry.below).collect();
        let item = Item::new(&entry.source, file_name::encode(remote), info);
        if item.info.is_directory {
            self.directories.push(item)
        } else {
            self.files.push(item)
        }
    }
}

#[derive(Debug, Default)]
struct Files {
    /// Local files whose change has been reported.
    changing: BTreeSet<PathBuf>,
    /// The first remote path that did not keep its attributes, and the number of all.
    plain: Option<(String, usize)>,
}

/// One upload. Cheap to clone.
#[derive(Clone)]
struct Upload {
    storage: Storage,
    /// The remote path that has all entries.
    top: String,
    transfer: Transfer<Files>,
}

/// Uploads the entries, which are at or below `top`, and prints the warnings and a summary.
pub(crate) async fn upload(
    storage: &Storage,
    top: &Path,
    mut entries: Entries,
    ignore_times: bool,
) -> Result<usize, Error> {
    let transfer = Transfer::begin("sent", &entries.files, entries.tally, Files::default());
    let upload = Upload {
        storage: storage.clone(),
        top: file_name::encode(top.iter().collect::<PathBuf>()),
        transfer: transfer.clone(),
    };
    for batch in entries.directories.batches() {
        upload.directories(batch?, false).await?;
    }
    let batch = |items| upload.clone().files(items, ignore_times);
    transfer.each(entries.files.batches(), batch).await?;
    let mut singles = transfer.take_singles();
    transfer
        .each(singles.items(), |item| upload.clone().single(item))
        .await?;
    for batch in entries.directories.batches().rev() {
        upload
            .directories(batch?.into_iter().rev().collect(), true)
            .await?;
    }
    let mut state = transfer.lock();
    let (tally, files) = &mut *state;
    if tally.has_transferred && entries.directories.count + entries.files.count > 1 {
        let mut changed = Warnings::default();
        for item in entries.directories.items().chain(entries.files.items()) {
            let item = item?;
            if !files.changing.contains(item.local()) && has_changed(&item) {
                changed.add(item.local(), MIXED);
            }
        }
        tally.warnings.prepend(changed);
    }
    if let Some((first, count)) = &files.plain {
        let others = match count - 1 {
            0 => String::new(),
            count => format!("and {count} more "),
        };
        let text =
            "did not keep permissions and modification times, because the storage refused them";
        (tally.warnings).add(file_name::decode(first), &format!("{others}{text}"));
    }
    drop(state);
    transfer.finish()
}

/// Whether a local entry is no longer as it was listed. A log may grow.
fn has_changed(item: &Item) -> bool {
    let is_intact = |now: Metadata| {
        let size = if now.is_file() { now.len() } else { 0 };
        (size, Some(attributes(&now))) == (item.size(), item.info.attributes)
            || size > item.size() && has_log_name(&item.local().to_string_lossy())
    };
    item.info.link.is_none() && !item.local().metadata().is_ok_and(is_intact)
}

impl Upload {
    /// Creates directories in this order. `is_last`: with their final attributes.
    async fn directories(&self, mut items: Vec<Item>, is_last: bool) -> Result<(), Error> {
        // A repeat must be able to enter a directory that could not be read this time.
        let needed = if is_last { 0o500 } else { 0o700 };
        let attributes = items.iter_mut().flat_map(|it| &mut it.info.attributes);
        attributes.for_each(|attributes| attributes.mode |= needed);
        let request = WriteFiles {
            remove_leftovers: is_last && self.transfer.lock().0.has_transferred,
            ..WriteFiles::default()
        };
        let (mut batch, progress) = (Batch::new(items), &self.transfer.progress);
        batch
            .upload(&self.storage, &self.top, request, progress)
            .await?;
        for (item, outcome) in batch.items.iter().zip(batch.outcomes) {
            let outcome = match outcome {
                Outcome::Single => send(&self.storage, item, progress).await?,
                Outcome::Failed(why) if item.remote == self.top => return Err(Error::failure(why)),
                other => other,
            };
            if is_last && matches!(outcome, Outcome::WithoutAttributes | Outcome::Failed(_)) {
                self.record(item, outcome)?;
            }
        }
        Ok(())
    }

    async fn files(self, items: Vec<Item>, ignore_times: bool) -> Result<(), Error> {
        let request = WriteFiles {
            ignore_times,
            ..WriteFiles::default()
        };
        let (mut batch, progress) = (Batch::new(items), &self.transfer.progress);
        let uploaded = batch
            .upload(&self.storage, &self.top, request, progress)
            .await;
        for (item, outcome) in batch.items.iter().zip(batch.outcomes) {
            self.record(item, outcome)?;
        }
        uploaded
    }

    async fn single(self, item: Item) -> Result<(), Error> {
        match send(&self.storage, &item, &self.transfer.progress).await {
            Ok(outcome) => self.record(&item, outcome),
            Err(error) => self.transfer.fail_one(item.local(), error),
        }
    }

    fn record(&self, item: &Item, outcome: Outcome) -> Result<(), Error> {
        let mut state = self.transfer.lock();
        let (tally, files) = &mut *state;
        let local = item.local();
        if matches!(outcome, Outcome::Flawed(_) | Outcome::Growing) {
            files.changing.insert(local.to_owned());
        }
        match &outcome {
            Outcome::Single => return tally.singles.push(item.clone()),
            Outcome::Failed(why) => tally.failed.add(local, &format!("was not copied: {why}")),
            Outcome::Flawed(flaw) => {
                (tally.flawed).add(local, &format!("{flaw}, so it was not uploaded"));
            }
            Outcome::Present | Outcome::Sent => {}
            Outcome::Growing => tally.warnings.add(local, GROWING),
            Outcome::WithoutAttributes => {
                files
                    .plain
                    .get_or_insert_with(|| (item.remote.clone(), 0))
                    .1 += 1;
            }
        }
        if !item.info.is_directory && !matches!(outcome, Outcome::Failed(_) | Outcome::Flawed(_)) {
            tally.copied += 1;
            tally.has_transferred |= outcome != Outcome::Present;
        }
        Ok(())
    }
}

/// Uploads one entry with a request of its own.
async fn send(storage: &Storage, item: &Item, progress: &Progress) -> Result<Outcome, Error> {
    let remote = &item.remote;
    progress.name(remote);
    let operation = match item.info.link.clone() {
        Some(link) => Operation::Link(link),
        None if item.info.is_directory => {
            Operation::Directory(item.info.attributes.unwrap_or_default())
        }
        None => {
            let (applied, check) = storage.put_file(item.local(), remote, progress).await?;
            return Ok(match Flaw::of(&check) {
                Some(flaw) => Outcome::Flawed(flaw),
                None if check.is_being_written => Outcome::Growing,
                None if applied => Outcome::Sent,
                None => Outcome::WithoutAttributes,
            });
        }
    };
    Ok(if storage.change(remote, operation).await? {
        Outcome::Present
    } else {
        Outcome::WithoutAttributes
    })
}
