//! Uploads a batch of entries in one stream: the node compares them with what it has, and gets the
//! data of the files that differ.

use std::fs::File;
use std::sync::Arc;

use prost::Message;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tonic::{Code, Status};
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{
    FileInfo, FilePiece, FilePieces, FileResult, StorageRequest, WriteFiles, storage_request,
};
use trainyard_runtime::copy::Flaw;
use trainyard_runtime::copy::batch::{MAX_FILE_BYTES, PIECE_BYTES, read_pieces};

use super::client::{CopyFailure, Retries, Storage, examine};
use super::progress::Progress;
use super::spool::Item;
use super::transfer::unexpected;
use crate::error::Error;

/// What the storage made of one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The storage had it already, or it has no data.
    Present,
    Sent,
    WithoutAttributes,
    /// The first part of a log was uploaded.
    Growing,
    /// The file changed, and was not uploaded.
    Flawed(Flaw),
    /// It cannot be read or written.
    Failed(String),
    /// It needs a request of its own: it is large or changing.
    Single,
}

/// One batch, and what is known of each of its entries.
pub(super) struct Batch {
    pub(super) items: Arc<Vec<Item>>,
    pub(super) outcomes: Vec<Outcome>,
}

impl Batch {
    pub(super) fn new(items: Vec<Item>) -> Self {
        Self {
            outcomes: vec![Outcome::Single; items.len()],
            items: Arc::new(items),
        }
    }

    /// `top` is a path above all entries, and `request` has the options.
    pub(super) async fn upload(
        &mut self,
        storage: &Storage,
        top: &str,
        mut request: WriteFiles,
        progress: &Progress,
    ) -> Result<(), Error> {
        let entry = |item: &Item| {
            let below = item.remote.strip_prefix(top).unwrap_or(&item.remote);
            FileInfo {
                name: below.trim_start_matches('/').to_owned(),
                ..item.info.clone()
            }
        };
        request.entries = self.items.iter().map(entry).collect();
        let mut tries = Retries::new();
        loop {
            self.outcomes.fill(Outcome::Single);
            match self
                .try_upload(storage, top, request.clone(), progress)
                .await
            {
                Ok(()) => return Ok(()),
                Err(broken) => {
                    tries
                        .again(broken, self.outcomes.contains(&Outcome::Sent))
                        .await?
                }
            }
        }
    }

    async fn try_upload(
        &mut self,
        storage: &Storage,
        top: &str,
        request: WriteFiles,
        progress: &Progress,
    ) -> Result<(), CopyFailure> {
        let (to, mut answers) = storage.call(top, Operation::WriteFiles(request)).await?;
        let mut sender = Some(Sender {
            to,
            items: Arc::clone(&self.items),
            progress: progress.clone(),
            message: FilePieces::default(),
            bytes: 0,
        });
        let (mut wanted, mut compared, mut sending) = (Vec::new(), 0, None);
        loop {
            let results = match answers.message().await?.map(|answer| answer.kind) {
                Some(Some(Kind::Results(results))) => results.results,
                Some(Some(Kind::End(_))) => break,
                Some(_) => continue,
                None => return Err(Status::unavailable("the connection ended early").into()),
            };
            for result in results {
                let is_first = compared < self.items.len();
                compared += 1;
                if result.is_wanted {
                    wanted.push(result);
                } else if let Some(outcome) = self.outcomes.get_mut(result.index as usize) {
                    if is_first {
                        progress.skip(self.items[result.index as usize].size());
                    }
                    *outcome = outcome_of(result, is_first);
                }
            }
            if let Some(sender) = sender.take_if(|_| compared >= self.items.len()) {
                let wanted = std::mem::take(&mut wanted);
                sending = Some(spawn_blocking(move || sender.send_all(&wanted)));
            }
        }
        if let Some(sending) = sending {
            let noted = sending
                .await
                .map_err(|it| CopyFailure::Fatal(unexpected(it)))?;
            for (index, outcome) in noted {
                if outcome != Outcome::Growing || self.outcomes[index] == Outcome::Sent {
                    self.outcomes[index] = outcome;
                }
            }
        }
        Ok(())
    }
}

fn outcome_of(result: FileResult, is_first: bool) -> Outcome {
    match result.failure {
        // That request waits for another writer, and tries a changing file again.
        Some(failure) if matches!(Code::from(failure.code), Code::Aborted | Code::DataLoss) => {
            Outcome::Single
        }
        Some(failure) => Outcome::Failed(failure.message),
        None if result.lacks_attributes => Outcome::WithoutAttributes,
        None if is_first => Outcome::Present,
        None => Outcome::Sent,
    }
}

/// Reads and sends the wanted files. Blocks.
struct Sender {
    to: mpsc::Sender<StorageRequest>,
    items: Arc<Vec<Item>>,
    progress: Progress,
    message: FilePieces,
    bytes: usize,
}

impl Sender {
    /// Returns what only this side knows about the files.
    fn send_all(mut self, wanted: &[FileResult]) -> Vec<(usize, Outcome)> {
        let (items, mut noted) = (Arc::clone(&self.items), Vec::new());
        for result in wanted {
            let index = result.index as usize;
            let Some(item) = items.get(index).filter(|_| !self.to.is_closed()) else {
                break;
            };
            match self.send(item, result) {
                Ok(false) => {}
                Ok(true) => noted.push((index, Outcome::Growing)),
                Err(error) => noted.push((index, Outcome::Failed(error.to_string()))),
            }
        }
        self.message.is_last = true;
        self.flush();
        noted
    }

    /// Returns whether the file is still being written.
    fn send(&mut self, item: &Item, wanted: &FileResult) -> std::io::Result<bool> {
        let file = File::open(item.local())?;
        if item.size() > MAX_FILE_BYTES {
            return Ok(false);
        }
        self.progress.name(&item.remote);
        if !wanted.sha256.is_empty() {
            let (_, write, check) = examine(item.local())?;
            if check.sha256 == wanted.sha256 {
                let is_growing = check.is_being_written;
                self.progress.skip(item.size());
                self.push(FilePiece {
                    index: wanted.index,
                    check: Some(check),
                    attributes: write.attributes,
                    ..FilePiece::default()
                });
                return Ok(is_growing);
            }
        }
        let mut is_growing = false;
        read_pieces(&file, &item.remote, wanted.index, |piece| {
            is_growing = piece.check.as_ref().is_some_and(|it| it.is_being_written);
            self.progress.add(piece.data.len());
            self.push(piece)
        })?;
        Ok(is_growing)
    }

    /// False if the stream has ended.
    fn push(&mut self, piece: FilePiece) -> bool {
        self.bytes += piece.encoded_len();
        self.message.pieces.push(piece);
        self.bytes < PIECE_BYTES || self.flush()
    }

    fn flush(&mut self) -> bool {
        self.bytes = 0;
        let kind = Some(storage_request::Kind::Pieces(std::mem::take(
            &mut self.message,
        )));
        self.to.blocking_send(StorageRequest { kind }).is_ok()
    }
}
