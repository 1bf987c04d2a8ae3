//! Downloads a batch of files in one stream from each node. A file that is large, changes meanwhile
//! or does not arrive is left to a request of its own.

use std::collections::{BTreeMap, HashMap};

use ring::digest::{Context as Digest, SHA256};
use tokio::task::spawn_blocking;
use tonic::Code;
use trainyard_proto::v1::{FileBatch, FilePiece, ReadFiles};
use trainyard_runtime::copy::batch::MAX_FILE_BYTES;
use trainyard_runtime::copy::{Flaw, has_log_name};
use trainyard_shared::text::file_name;

use super::client::{CopyFailure, Retries};
use super::destination::{Destination, PartialFile};
use super::download_report::{Download, Outcome, mark_of};
use super::source::Source;
use super::spool::Item;
use super::transfer::unexpected;
use super::tree::failed;
use crate::error::Error;

pub(super) async fn copy(
    source: impl Source,
    items: Vec<Item>,
    destination: Destination,
    download: Download,
    ignore_times: bool,
) -> Result<(), Error> {
    let mut receiver = Receiver {
        origin: source.origin(),
        destination,
        download,
        items: Vec::new(),
        current: None,
    };
    let sorting = spawn_blocking(move || (receiver.sort(items, ignore_times), receiver));
    let (by_node, mut receiver) = sorting.await.map_err(unexpected)?;
    for (node, mut items) in by_node? {
        let mut tries = Retries::new();
        while !items.is_empty() {
            let (top, files) = relative_paths(&items);
            let request = ReadFiles { depth: 0, files };
            // The request for a single file finds other nodes, and explains a failure.
            let mut batches = match source.read_files(&top, &node, request.clone()).await {
                Ok(Some(batches)) => batches,
                Ok(None) | Err(_) => break,
            };
            let count = items.len();
            receiver.items = items.into_iter().map(Some).collect();
            let positions: HashMap<String, usize> = request.files.into_iter().zip(0..).collect();
            let broken = loop {
                let batch = match batches.next().await {
                    Ok(Some(batch)) => batch,
                    ended => break ended.err(),
                };
                let failures = batch.failures.iter();
                let failed: Vec<_> = failures
                    .map(|it| positions.get(&it.name).copied())
                    .collect();
                let taking = spawn_blocking(move || (receiver.take(batch, &failed), receiver));
                let taken;
                (taken, receiver) = taking.await.map_err(unexpected)?;
                taken?;
            };
            receiver.discard()?;
            items = receiver.items.drain(..).flatten().collect();
            match broken.map(CopyFailure::from) {
                Some(broken @ CopyFailure::Connection(_)) => {
                    tries.again(broken, items.len() < count).await?;
                }
                _ => break,
            }
        }
        for item in items {
            receiver.download.lock().0.singles.push(item)?;
        }
    }
    Ok(())
}

/// The deepest directory that has all the files, and their paths below it.
fn relative_paths(items: &[Item]) -> (String, Vec<String>) {
    let mut top = items.first().map_or("", |item| &item.remote);
    let below = |item: &Item, top: &str| match top {
        "" => Some(item.remote.clone()),
        _ => Some(item.remote.strip_prefix(top)?.strip_prefix('/')?.to_owned()),
    };
    loop {
        top = top.rsplit_once('/').unwrap_or_default().0;
        if let Some(paths) = items.iter().map(|item| below(item, top)).collect() {
            return (top.to_owned(), paths);
        }
    }
}

/// Writes the files of one request. Blocks.
struct Receiver {
    origin: String,
    destination: Destination,
    download: Download,
    /// `None` once a file is settled.
    items: Vec<Option<Item>>,
    current: Option<(u32, PartialFile, Digest)>,
}

impl Receiver {
    /// Creates the links, skips unchanged files, and returns the others by their nodes.
    fn sort(
        &mut self,
        items: Vec<Item>,
        ignore_times: bool,
    ) -> Result<BTreeMap<String, Vec<Item>>, Error> {
        let mut by_node: BTreeMap<String, Vec<Item>> = BTreeMap::new();
        for item in items {
            let mark = mark_of(&self.origin, &item);
            if let Some(link) = &item.info.link {
                let target = file_name::decode(&link.target);
                let attributes = link.attributes.unwrap_or_default();
                let put = self
                    .destination
                    .put_link(item.local(), &target, &attributes);
                let linked = |has_attributes| Outcome::Linked { has_attributes };
                self.record(&item, put.map_or_else(Outcome::from, linked));
            } else if !ignore_times && self.destination.has_copy(item.local(), &item.info, &mark) {
                self.download.progress.skip(item.size());
                let is_log = has_log_name(&item.remote);
                self.record(&item, Outcome::Unchanged { is_log });
            } else if item.size() > MAX_FILE_BYTES {
                self.download.lock().0.singles.push(item)?;
            } else {
                by_node
                    .entry(item.info.node.clone())
                    .or_default()
                    .push(item);
            }
        }
        Ok(by_node)
    }

    fn record(&self, item: &Item, outcome: Outcome) {
        self.download.record(&self.destination, item, outcome);
    }

    /// `failed` has the position of the file of each of the batch's failures.
    fn take(&mut self, batch: FileBatch, failed: &[Option<usize>]) -> Result<(), Error> {
        for piece in batch.pieces {
            self.write(piece)?;
        }
        for (failure, position) in batch.failures.into_iter().zip(failed) {
            if let Some(item) = position.and_then(|at| self.items.get_mut(at)?.take()) {
                let outcome = match Code::from(failure.code) {
                    Code::NotFound => Outcome::Deleted,
                    _ => Outcome::Failed(failure.message),
                };
                self.record(&item, outcome);
            }
        }
        Ok(())
    }

    fn write(&mut self, piece: FilePiece) -> Result<(), Error> {
        if self
            .current
            .as_ref()
            .is_some_and(|(index, ..)| *index != piece.index)
        {
            self.discard()?;
        }
        let position = piece.index as usize;
        let Some(Some(item)) = self.items.get(position) else {
            return Ok(());
        };
        let (_, part, digest) = match &mut self.current {
            Some(current) => current,
            None => {
                let part = match self.destination.begin_file(item.local()) {
                    Ok(part) => part,
                    Err(error) => {
                        self.download.record(&self.destination, item, error.into());
                        self.items[position] = None;
                        return Ok(());
                    }
                };
                part.clear()?;
                self.download.progress.name(&item.remote);
                self.current
                    .insert((piece.index, part, Digest::new(&SHA256)))
            }
        };
        if let Err(error) = part.append(&piece.data) {
            let error = failed(&part.path, &error);
            return self.discard().and(Err(error));
        }
        digest.update(&piece.data);
        self.download.progress.add(piece.data.len());
        let Some(check) = piece.check else {
            return Ok(());
        };
        let is_whole =
            Flaw::of(&check).is_none() && digest.clone().finish().as_ref() == check.sha256;
        let Some(item) = self.items[position].take() else {
            return Ok(());
        };
        let Some((_, part, _)) = self.current.take_if(|_| is_whole) else {
            self.discard()?;
            return self.download.lock().0.singles.push(item);
        };
        let mark = mark_of(&self.origin, &item);
        self.record(&item, Outcome::finish(part, &mark, piece.attributes, check));
        Ok(())
    }

    /// Removes the file that has not ended.
    fn discard(&mut self) -> Result<(), Error> {
        if let Some((_, part, _)) = self.current.take() {
            part.clear()?;
            part.abandon();
        }
        Ok(())
    }
}
