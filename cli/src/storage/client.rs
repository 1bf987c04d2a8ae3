//! The client for a workspace's storage: list, read, write and delete. A copy resumes after a lost
//! connection. The file gets its final name only when it is complete and its checksum matches.

use std::collections::VecDeque;
use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use ring::digest::{Context as Digest, SHA256};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use trainyard_grpc::storage_service_client::StorageServiceClient;
use trainyard_proto::v1::{
    ArchivePieces, ByteRange, FileCheck, ReadFiles, StorageDelete, StorageList, StorageRead,
    StorageRequest, StorageResponse, StorageStart, StorageWrite, storage_request,
    storage_response::Kind, storage_start::Operation,
};
use trainyard_runtime::copy::batch::attributes;
use trainyard_runtime::copy::{CheckedReader, Flaw, source_mark};
use trainyard_runtime::rpc::overload;

use super::changes::Tries;
use super::destination::PartialFile;
use super::progress::Progress;
use super::source::Listing;
use super::tree::failed;
use crate::api::Api;
use crate::error::Error;

/// Maximum bytes of data in one message.
const CHUNK_BYTES: usize = 64 * 1024;
/// Capacity of the request channel.
const QUEUED: usize = 16;
/// How long a copy is retried without progress.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a locked file. A file server keeps a dead host's lock for 90 seconds.
const LOCKED: Duration = Duration::from_secs(150);
/// Delay between retries.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(crate) struct Storage {
    api: Api,
    start: StorageStart,
}

/// Why one try of a copy ended.
pub(super) enum CopyFailure {
    /// The connection failed, and the copy can resume.
    Connection(Status),
    /// Another client is writing the file, or this copy's lost connection still holds the lock.
    Locked(Status),
    /// The file no longer has the bytes that were copied.
    Changed,
    /// A retry cannot help.
    Fatal(Error),
}

impl From<Status> for CopyFailure {
    fn from(status: Status) -> Self {
        // A connection error has a source, whatever its code.
        let broken = std::error::Error::source(&status).is_some();
        match status.code() {
            Code::Unavailable | Code::Unknown | Code::Cancelled => Self::Connection(status),
            _ if broken || overload::delay(&status).is_some() => Self::Connection(status),
            Code::Aborted => Self::Locked(status),
            Code::DataLoss | Code::OutOfRange => Self::Changed,
            _ => Self::Fatal(status.into()),
        }
    }
}

impl From<io::Error> for CopyFailure {
    fn from(error: io::Error) -> Self {
        Self::Fatal(Error::failure(error.to_string()))
    }
}

/// The retry state of one copy.
pub(super) struct Retries {
    last: Instant,
    /// Whether a connection broke.
    broke: bool,
}

impl Retries {
    pub(super) fn new() -> Self {
        Self {
            last: Instant::now(),
            broke: false,
        }
    }

    /// Waits before the next attempt, or returns the final error.
    pub(super) async fn again(&mut self, broken: CopyFailure, moved: bool) -> Result<(), Error> {
        match broken {
            CopyFailure::Fatal(error) => return Err(error),
            CopyFailure::Changed => {
                return Err(Error::failure(format!("the file {}", Flaw::Changed)));
            }
            CopyFailure::Locked(status) if !self.broke => return Err(status.into()),
            CopyFailure::Connection(ref status) | CopyFailure::Locked(ref status) => {
                self.broke = true;
                let patience = match broken {
                    CopyFailure::Locked(_) => LOCKED,
                    _ => RESUME_TIMEOUT,
                };
                if moved {
                    self.last = Instant::now();
                } else if self.last.elapsed() > patience {
                    let text = format!(
                        "{}; run the same command again to resume, or use `--node` to go through another node",
                        status.message()
                    );
                    return Err(Error::failure(text));
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }
}

type RequestSender = mpsc::Sender<StorageRequest>;

impl Storage {
    /// `node` is the node that accesses the storage. Empty means any suitable node.
    pub(crate) fn new(api: Api, workspace: String, storage: &str, node: &str) -> Self {
        let start = StorageStart {
            workspace,
            storage: storage.to_owned(),
            node: node.to_owned(),
            ..StorageStart::default()
        };
        Self { api, start }
    }

    /// The workspace and the name of the storage.
    pub(crate) fn name(&self) -> String {
        format!("{}/storages/{}", self.start.workspace, self.start.storage)
    }

    pub(super) async fn call(
        &self,
        path: &str,
        operation: Operation,
    ) -> Result<(RequestSender, Streaming<StorageResponse>), Status> {
        let changes = !matches!(
            operation,
            Operation::List(_) | Operation::Read(_) | Operation::ReadFiles(_)
        );
        let deletes = matches!(operation, Operation::Delete(_));
        let start = StorageStart {
            path: path.to_owned(),
            operation: Some(operation),
            ..self.start.clone()
        };
        let call = |channel| {
            let first = StorageRequest {
                kind: Some(storage_request::Kind::Start(start.clone())),
            };
            async move {
                let (to, requests) = mpsc::channel(QUEUED);
                // The channel is new, so this cannot block.
                let _ = to.send(first).await;
                let requests = ReceiverStream::new(requests);
                let mut storage = StorageServiceClient::new(channel);
                let answers = if changes {
                    storage.change_storage(requests).await?
                } else {
                    storage.read_storage(requests).await?
                };
                Ok(answers.map(|answers| (to, answers)))
            }
        };
        if deletes {
            // A repeat could delete a file that a job has written meanwhile.
            self.api.client().update(call).await
        } else {
            self.api.client().unary(call).await
        }
    }

    /// What is in a directory, or the file itself.
    pub(crate) async fn list(&self, path: &str, recursive: bool) -> Result<Listing, Error> {
        let operation = Operation::List(StorageList { recursive });
        let (to, mut answers) = self.call(path, operation).await?;
        drop(to);
        let mut listing = Listing::default();
        while let Some(answer) = answers.message().await? {
            if let Some(Kind::Files(part)) = answer.kind {
                listing.files.extend(part.files);
                listing.unreadable.extend(part.unreadable);
            }
        }
        Ok(listing)
    }

    /// Whether the path exists.
    pub(crate) async fn has(&self, path: &str) -> Result<bool, Error> {
        match self.open(path).await {
            Ok(()) => Ok(true),
            // FAILED_PRECONDITION means that a parent of the path is a file.
            Err(Error::Remote(status))
                if matches!(status.code(), Code::NotFound | Code::FailedPrecondition) =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Fails if the path cannot be read.
    pub(crate) async fn open(&self, path: &str) -> Result<(), Error> {
        let operation = Operation::ReadFiles(ReadFiles::default());
        let (_, mut answers) = self.call(path, operation).await?;
        Ok(answers.message().await.map(drop)?)
    }

    pub(crate) async fn delete(&self, path: &str, recursive: bool) -> Result<(), Error> {
        // Finds a scheduler and a node that respond, with a request that can be retried.
        let probe = self.call(path, Operation::ReadFiles(ReadFiles::default()));
        if let Err(status) = probe.await
            && status.code() == Code::Unavailable
        {
            return Err(status.into());
        }
        let operation = Operation::Delete(StorageDelete { recursive });
        let (to, mut answers) = self.call(path, operation).await?;
        drop(to);
        while answers.message().await?.is_some() {}
        Ok(())
    }

    /// Performs an operation that sends no data and can be repeated. Returns whether the attributes
    /// in it were applied.
    pub(crate) async fn change(&self, path: &str, operation: Operation) -> Result<bool, Error> {
        let once = async |operation| -> Result<bool, CopyFailure> {
            let (_to, mut answers) = self.call(path, operation).await?;
            while let Some(answer) = answers.message().await? {
                if let Some(Kind::End(end)) = answer.kind {
                    return Ok(end.attributes_applied);
                }
            }
            Err(Status::unavailable("the connection ended early").into())
        };
        let mut tries = Retries::new();
        loop {
            match once(operation.clone()).await {
                Ok(applied) => return Ok(applied),
                Err(broken) => tries.again(broken, false).await?,
            }
        }
    }

    /// Uploads the archive of a context. Returns whether only its user can read it.
    pub(crate) async fn put_context(
        &self,
        file: &File,
        sha256: &[u8],
        pieces: &ArchivePieces,
        progress: &Progress,
    ) -> Result<bool, Error> {
        let remote = "the context";
        let unreadable = |error: io::Error| Error::failure(format!("{remote}: {error}"));
        let mut asked = write_request(&file.metadata().map_err(unreadable)?, sha256.to_vec());
        asked.context = true;
        // The first try fails if an earlier archive or the rest of an earlier upload is damaged.
        for pieces in [Some(pieces.clone()), None] {
            asked.pieces = pieces;
            if let Some(applied) = self.put_version(file, remote, &asked, progress).await? {
                return Ok(applied);
            }
        }
        Err(Error::failure(format!(
            "{remote} does not match its checksum after the upload; check the storage"
        )))
    }

    /// Like [`Self::put_open`], for a file that may change. Nothing was uploaded if the check has a
    /// [`Flaw`].
    pub(crate) async fn put_file(
        &self,
        path: &Path,
        remote: &str,
        progress: &Progress,
    ) -> Result<(bool, FileCheck), Error> {
        let mut tries = Tries::new();
        loop {
            let owned = path.to_owned();
            let examined = tokio::task::spawn_blocking(move || examine(&owned)).await;
            let examined = examined.unwrap_or_else(|error| Err(error.into()));
            let (file, asked, mut check) = examined.map_err(|error| failed(path, &error))?;
            if Flaw::of(&check).is_none() {
                match self.put_version(&file, remote, &asked, progress).await? {
                    Some(applied) => return Ok((applied, check)),
                    None => check.is_changed = true,
                }
            }
            if !tries.again(&check).await {
                return Ok((false, check));
            }
        }
    }

    /// Uploads the bytes that `asked` describes. `None`: the file no longer has them.
    async fn put_version(
        &self,
        file: &File,
        remote: &str,
        asked: &StorageWrite,
        progress: &Progress,
    ) -> Result<Option<bool>, Error> {
        let mut tries = Retries::new();
        loop {
            let mut moved = 0;
            match self
                .put_once(file, remote, asked.clone(), progress, &mut moved)
                .await
            {
                Ok(applied) => {
                    progress.skip(asked.size.saturating_sub(moved));
                    return Ok(Some(applied));
                }
                Err(CopyFailure::Changed) => return Ok(None),
                Err(broken) => tries.again(broken, moved > 0).await?,
            }
        }
    }

    async fn put_once(
        &self,
        file: &File,
        remote: &str,
        asked: StorageWrite,
        progress: &Progress,
        moved: &mut u64,
    ) -> Result<bool, CopyFailure> {
        let size = asked.size;
        let (to, mut answers) = self.call(remote, Operation::Write(asked)).await?;
        let mut answer = async || match answers.message().await? {
            Some(answer) => Ok(answer.kind),
            None => Err(Status::unavailable("the connection ended early")),
        };
        let begin = loop {
            match answer().await? {
                Some(Kind::Begin(begin)) => break begin,
                Some(Kind::End(end)) => return Ok(end.attributes_applied),
                _ => {}
            }
        };
        let sending = async {
            let mut unsent = gaps(begin.offset, &begin.skipped, size);
            while !unsent.is_empty() {
                let data = read_next(file, &mut unsent)?;
                let count = data.len();
                let kind = Some(storage_request::Kind::Data(data.into()));
                // If the receiver is gone, the response stream reports the reason.
                if to.send(StorageRequest { kind }).await.is_err() {
                    break;
                }
                *moved += count as u64;
                progress.add(count);
            }
            std::future::pending().await
        };
        let ending = async {
            loop {
                if let Some(Kind::End(end)) = answer().await? {
                    return Ok(end.attributes_applied);
                }
            }
        };
        tokio::select! {
            biased;
            end = ending => end,
            failure = sending => failure,
        }
    }
    /// Downloads a file, resuming after the data that `part` already has.
    pub(crate) async fn get(
        &self,
        remote: &str,
        part: &PartialFile,
        progress: &Progress,
    ) -> Result<FileCheck, Error> {
        let mut tries = Retries::new();
        loop {
            let mut moved = 0;
            match self.get_once(remote, part, progress, &mut moved).await {
                Ok(check) => return Ok(check),
                Err(CopyFailure::Changed) => {
                    return Ok(FileCheck {
                        is_changed: true,
                        ..FileCheck::default()
                    });
                }
                Err(broken) => tries.again(broken, moved > 0).await?,
            }
        }
    }

    async fn get_once(
        &self,
        remote: &str,
        part: &PartialFile,
        progress: &Progress,
        moved: &mut u64,
    ) -> Result<FileCheck, CopyFailure> {
        let local = |error| CopyFailure::Fatal(failed(&part.path, &error));
        let (mut digest, offset) = sha256_of(&part.file).map_err(local)?;
        let (to, mut answers) = self
            .call(remote, Operation::Read(StorageRead { offset }))
            .await?;
        drop(to);
        loop {
            match answers.message().await?.and_then(|answer| answer.kind) {
                Some(Kind::Data(data)) => {
                    part.append(&data).map_err(local)?;
                    digest.update(&data);
                    *moved += data.len() as u64;
                    progress.add(data.len());
                }
                Some(Kind::End(end)) if digest.clone().finish().as_ref() == end.sha256 => {
                    return Ok(end.check.unwrap_or_default());
                }
                Some(Kind::End(_)) => return Err(CopyFailure::Changed),
                Some(_) => {}
                None => return Err(Status::unavailable("the connection ended early").into()),
            }
        }
    }
}

/// The ranges between `offset` and `size` that are not skipped.
fn gaps(offset: u64, skipped: &[ByteRange], size: u64) -> VecDeque<Range<u64>> {
    let starts = std::iter::once(offset).chain(skipped.iter().map(|range| range.end));
    let ends = skipped.iter().map(|range| range.start).chain([size]);
    let gaps = starts.zip(ends).map(|(start, end)| start..end.min(size));
    gaps.filter(|gap| !gap.is_empty()).collect()
}

/// Takes the data of one message from the start of `unsent`.
fn read_next(file: &File, unsent: &mut VecDeque<Range<u64>>) -> Result<Vec<u8>, CopyFailure> {
    let mut data = Vec::new();
    while let Some(gap) = unsent.front_mut().filter(|_| data.len() < CHUNK_BYTES) {
        let filled = data.len();
        let count = (gap.end - gap.start).min((CHUNK_BYTES - filled) as u64);
        data.resize(filled + count as usize, 0);
        match file.read_exact_at(&mut data[filled..], gap.start) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(CopyFailure::Changed);
            }
            read => read?,
        }
        gap.start += count;
        unsent.pop_front_if(|gap| gap.is_empty());
    }
    Ok(data)
}

fn write_request(status: &Metadata, sha256: Vec<u8>) -> StorageWrite {
    StorageWrite {
        size: status.len(),
        sha256,
        executable: status.permissions().mode() & 0o100 != 0,
        attributes: Some(attributes(status)),
        context: false,
        pieces: None,
        source_mark: source_mark::of_local(status),
    }
}

/// Opens a local file, and computes its checksum. Blocks.
pub(super) fn examine(path: &Path) -> io::Result<(File, StorageWrite, FileCheck)> {
    let file = File::open(path)?;
    let mut reader = CheckedReader::new(&file)?;
    let status = reader.status().clone();
    reader.skip_to(status.len(), drop)?;
    let check = reader.finish(&path.to_string_lossy(), drop)?;
    Ok((file, write_request(&status, check.sha256.clone()), check))
}

/// The SHA-256 state after reading the whole file, and the size of the file.
pub(crate) fn sha256_of(file: &File) -> io::Result<(Digest, u64)> {
    let mut digest = Digest::new(&SHA256);
    let mut block = vec![0; 16 * CHUNK_BYTES];
    let mut offset = 0;
    loop {
        let count = file.read_at(&mut block, offset)?;
        if count == 0 {
            return Ok((digest, offset));
        }
        digest.update(&block[..count]);
        offset += count as u64;
    }
}
