//! Lists and reads a job's logs and output files for clients.
//!
//! Files that tasks write to the stdouterr directory are read from the agent's spool, which no file
//! server can block. Other files, and logs that have left the spool, are read by helper processes
//! ([`crate::files::job`]). A task never waits for a reader, because they share only the file.
//! Nothing outside the directories of the requested attempt is ever read.

mod relay;
mod shared_storage;
mod sieve;
mod spool;
mod trees;
mod zeros;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::metadata::MetadataValue;
use trainyard_proto::v1::{
    FileChunk, ListNodeFilesRequest, ListNodeFilesResponse, ReadNodeFileRequest, SharedDirectory,
};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::files::{NAMED_WORKDIR, REMOVED, WORKDIR};
use trainyard_shared::text::file_name::decode;

use self::relay::{ResponseSender, relay, relay_verified};
use crate::files::job::{Access, FileStream, JobFilesError, JobFilesHelper, ReadMode, Root};
use crate::files::listing::{Entry, PAGE_ENTRIES, Page, list_at};
use crate::files::tail::Tail;
use crate::isolation::paths::{UserPath, beneath};
use crate::layout::{AttemptKey, Dirs, NodeFacts};
use crate::observed::{AttemptFiles, ObservedState};
use crate::os::inotify::Watcher;
use crate::permits::Permits;
use crate::process::helper::Helper;
use crate::process::log_gaps::kept_name;
use crate::storage::on_demand::Mounter;
use crate::storage::volumes;
pub use relay::CHUNK_MAX;
pub(crate) use trees::Batches;

/// Most chunks that are queued for one reader.
const CHUNKS_QUEUED: usize = 4;
/// How long a list of logs waits for the other files on the share. The schedulers must get it
/// before their own deadline.
const OTHER_FILES_MAX: std::time::Duration = std::time::Duration::from_secs(3);
/// Readers at a time, over all files.
const READERS_MAX: usize = 512;
/// Helper processes at a time.
const HELPERS_MAX: usize = 32;
/// When there are too many of either.
const BUSY: &str = "too many files are being read from this node; try again later";
/// The reserved id of the directory of logs.
const STDOUTERR: &str = "stdouterr";

/// The files of all attempts that this node can reach.
pub struct Files {
    node: String,
    observed: ObservedState,
    share: JobFilesHelper,
    watcher: Watcher,
    readers: Permits,
    helpers: Permits,
    shared: Option<shared_storage::SharedStorage>,
}

pub(crate) type Chunks = ReceiverStream<Result<FileChunk, Status>>;

impl Files {
    /// `node`: `nodes/NAME`.
    #[must_use]
    pub fn new(
        node: String,
        observed: ObservedState,
        share: JobFilesHelper,
        watcher: Watcher,
    ) -> Files {
        Files {
            node,
            observed,
            share,
            watcher,
            readers: Permits::new(READERS_MAX, BUSY),
            helpers: Permits::new(HELPERS_MAX, BUSY),
            shared: None,
        }
    }

    /// Also serves what jobs of other nodes wrote to storage that this node shares with them.
    #[must_use]
    pub(crate) fn with_shared(
        mut self,
        dirs: Dirs,
        facts: NodeFacts,
        mounter: Arc<dyn Mounter>,
    ) -> Files {
        self.shared = Some(shared_storage::SharedStorage {
            dirs,
            facts,
            mounter,
        });
        self
    }

    async fn list(&self, asked: ListNodeFilesRequest) -> Result<Page, Status> {
        let key = key(asked.uid, asked.attempt);
        let id = asked.output_directory_id;
        let (files, _) = self.files(&key, &id, asked.shared.as_ref()).await?;
        let files = files.borrow().clone();
        let directory = below(&asked.directory)?;
        let wanted = Wanted {
            id: &id,
            include_private: asked.include_private,
        };
        if id != STDOUTERR || !directory.as_os_str().is_empty() {
            return self
                .list_share(&key, &files, wanted, &directory, &asked.after)
                .await;
        }
        let (spool, after) = (files.spool.clone(), asked.after.clone());
        let listed = tokio::task::spawn_blocking(move || {
            list_at(
                &beneath::open_root(&spool)?,
                &[],
                Path::new(""),
                &after,
                PAGE_ENTRIES,
            )
        });
        // An attempt that never started has no spool.
        let mut page = listed.await.map_err(internal)?.unwrap_or_default();
        // The spool's files are private to the agent. A download gets the mode of the copies on the
        // share.
        page.set_mode(0o644);
        // Adds the files that the job wrote there directly. A hung share hides only those.
        let listing = self.list_share(&key, &files, wanted, &directory, &asked.after);
        match tokio::time::timeout(OTHER_FILES_MAX, listing).await {
            Ok(Ok(others)) => page.extend(others),
            Ok(Err(_)) => {}
            Err(_) => page.is_partial = true,
        }
        if page.entries.is_empty() && asked.after.is_empty() && files.removed.logs.is_some() {
            return Err(no_directory(&id));
        }
        Ok(page)
    }

    async fn list_share(
        &self,
        key: &AttemptKey,
        files: &AttemptFiles,
        wanted: Wanted<'_>,
        directory: &Path,
        after: &str,
    ) -> Result<Page, Status> {
        let root = wanted.root(files)?;
        let credentials = (files.credentials.as_ref()).ok_or_else(|| no_directory(wanted.id))?;
        let _permit = self.helpers.take(&key.to_string())?;
        self.share
            .list(credentials, &root, directory, after)
            .await
            .map_err(status)
    }

    async fn read(&self, asked: ReadNodeFileRequest) -> Result<Chunks, Status> {
        let mode = read_mode(&asked);
        let key = key(asked.uid, asked.attempt);
        let id = asked.output_directory_id;
        let (files, was_here) = self.files(&key, &id, asked.shared.as_ref()).await?;
        let directory = below(&asked.directory)?;
        let name = file_name(&asked.file)?;
        let reader = self.readers.take(&key.to_string())?;
        let (sender, receiver) = mpsc::channel(CHUNKS_QUEUED);
        let mut out = ResponseSender {
            sender,
            offset: asked.offset,
            after_gap: false,
            _permit: reader,
        };
        let (spool, alive) = {
            let files = files.borrow();
            (files.spool.clone(), files.alive)
        };
        // Logs of ended attempts may be gone from it.
        let mut in_spool = id == STDOUTERR
            && directory.as_os_str().is_empty()
            && (alive && self.writes(&key, &name) || is_spooled(&spool, &name).await);
        let mut tail = asked.tail_lines.map(Tail::new);
        if in_spool && let Some(tail) = &mut tail {
            *tail = spool::find_tail(&spool, &name, *tail).await;
            // Without enough lines, the search continues where the log's start is.
            out.offset = if tail.lines == 0 { tail.offset } else { 0 };
        }
        in_spool = in_spool && !spool::has_freed(&spool, &name, out.offset).await;
        if in_spool {
            let reading = spool::SpoolReader {
                files,
                name,
                follow: asked.follow,
                watcher: self.watcher.clone(),
            };
            if !asked.follow && !reading.exists().await {
                return Err(Status::not_found(format!("{} does not exist", asked.file)));
            }
            out.announce_tail(tail.is_some());
            spawn::spawn(reading.run(out));
        } else {
            let helper = self.helpers.take(&key.to_string())?;
            let wanted = Wanted {
                id: &id,
                include_private: asked.include_private,
            };
            let mut path = directory.join(decode(&name));
            if !(was_here && alive) && id == STDOUTERR {
                let now = files.borrow().clone();
                let attempts = (key.attempt, asked.other_attempt);
                path = self.path_of_log(&now, wanted, path, attempts).await?;
            }
            if let Some(tail) = tail {
                let now = files.borrow().clone();
                out.offset = match self.find_tail(&now, wanted, &path, tail).await {
                    Err(error) if error.code() == tonic::Code::NotFound => 0,
                    found => found?,
                };
                out.announce_tail(true);
            }
            let mut files = files;
            let sending = loop {
                let now = files.borrow_and_update().clone();
                // An unknown ID fails at once; a directory that does not exist yet is awaited.
                let opened = self.open_share(&now, wanted, &path, mode, out.offset).await;
                match opened {
                    Ok(sending) => break sending,
                    Err(error) if error.code() == tonic::Code::NotFound => {
                        let awaited = asked.follow && now.alive && (now.directories.is_empty());
                        if !awaited || files.changed().await.is_err() {
                            return Err(error);
                        }
                    }
                    Err(error) => return Err(error),
                }
            };
            if mode == ReadMode::Verify {
                spawn::spawn(relay_verified(sending, name, helper, out));
            } else {
                spawn::spawn(relay(sending, files, name, helper, out));
            }
        }
        Ok(ReceiverStream::new(receiver))
    }

    /// The path of an attempt's log on the share, where later attempts rename it. For `other`, see
    /// `ReadNodeFileRequest.other_attempt`.
    async fn path_of_log(
        &self,
        files: &AttemptFiles,
        wanted: Wanted<'_>,
        path: PathBuf,
        (attempt, other): (u32, u32),
    ) -> Result<PathBuf, Status> {
        let kept = |attempt| PathBuf::from(kept_name(path.as_os_str(), attempt));
        let exists = async |path: PathBuf| {
            let opened = self.open_share(files, wanted, &path, ReadMode::Plain, 0);
            opened.await.is_ok()
        };
        if other > attempt || exists(kept(attempt)).await {
            Ok(kept(attempt))
        } else if other == 0 || exists(kept(other)).await {
            Ok(path)
        } else {
            let text = format!("{} is the log of attempt {other}", path.display());
            Err(Status::not_found(text))
        }
    }

    /// The offset of the last lines of a file on the share.
    async fn find_tail(
        &self,
        files: &AttemptFiles,
        wanted: Wanted<'_>,
        path: &Path,
        tail: Tail,
    ) -> Result<u64, Status> {
        let root = wanted.root(files)?;
        let credentials = (files.credentials.as_ref()).ok_or_else(|| no_directory(wanted.id))?;
        let found = self.share.find_tail(credentials, &root, path, tail).await;
        let found = found.map_err(status)?;
        Ok(if found.lines == 0 { found.offset } else { 0 })
    }

    async fn open_share(
        &self,
        files: &AttemptFiles,
        wanted: Wanted<'_>,
        path: &Path,
        mode: ReadMode,
        offset: u64,
    ) -> Result<FileStream, Status> {
        let root = wanted.root(files)?;
        let credentials = (files.credentials.as_ref()).ok_or_else(|| no_directory(wanted.id))?;
        let mode = if mode == ReadMode::Follow && !files.alive {
            ReadMode::Plain
        } else {
            mode
        };
        self.share
            .read(credentials, &root, path, offset, mode)
            .await
            .map_err(status)
    }

    /// Whether this node writes a file of that name, now or later.
    fn writes(&self, key: &AttemptKey, name: &str) -> bool {
        self.observed
            .files_of_node(key)
            .iter()
            .any(|file| file == name)
    }

    /// What is known of an attempt's files, and whether it was on this node.
    async fn files(
        &self,
        key: &AttemptKey,
        id: &str,
        shared: Option<&SharedDirectory>,
    ) -> Result<(tokio::sync::watch::Receiver<AttemptFiles>, bool), Status> {
        let Some(own) = self.observed.files(key) else {
            // The dropped sender tells readers that the files are complete.
            let (_, files) = tokio::sync::watch::channel(self.find(key, id, shared).await?);
            return Ok((files, false));
        };
        let known = own.borrow().clone();
        if known.alive || reachable(&known, id).is_some() {
            return Ok((own, true));
        }
        // The job's volume is unmounted, but this node may reach the same storage in another way.
        let finding = self.find(key, id, shared);
        let found = if id != STDOUTERR && shared.is_some_and(|it| it.remote.is_some()) {
            Some(finding.await?)
        } else if shared.is_some_and(|it| it.remote.is_some()) && known.removed.logs.is_none() {
            // The spool has the logs, also during an outage.
            tokio::time::timeout(OTHER_FILES_MAX, finding)
                .await
                .ok()
                .and_then(Result::ok)
        } else {
            finding.await.ok()
        };
        let Some(found) = found else {
            return Ok((own, true));
        };
        let (_, files) = tokio::sync::watch::channel(AttemptFiles {
            directories: found.directories,
            export: found.export,
            ..known
        });
        Ok((files, true))
    }

    /// The directory on storage that this node shares with the attempt's nodes.
    async fn find(
        &self,
        key: &AttemptKey,
        id: &str,
        shared: Option<&SharedDirectory>,
    ) -> Result<AttemptFiles, Status> {
        let missing = || Status::not_found(format!("{} has no files of attempt {key}", self.node));
        let (finder, shared) = self.shared.as_ref().zip(shared).ok_or_else(missing)?;
        // This node may never have run a job of that user.
        let helper = Helper::new(&self.share.program, self.share.deadline);
        finder.facts.owners.learn(&helper, &shared.user).await;
        finder.find(id, shared, &self.observed.exports()).await
    }

    /// Replaces a NOT_FOUND by the reason, if this node removed the directory.
    fn explain(&self, key: &AttemptKey, id: &str, error: Status) -> Status {
        let files = self.observed.files(key);
        let removed = files.and_then(|files| files.borrow().removed.of(id).cloned());
        match removed.filter(|_| error.code() == tonic::Code::NotFound) {
            Some(sentence) => {
                let mut error = Status::not_found(sentence);
                error
                    .metadata_mut()
                    .insert(REMOVED, MetadataValue::from_static("true"));
                error
            }
            None => error,
        }
    }

    pub(crate) async fn list_files(
        &self,
        asked: ListNodeFilesRequest,
    ) -> Result<ListNodeFilesResponse, Status> {
        let (key, id) = (
            key(asked.uid.clone(), asked.attempt),
            asked.output_directory_id.clone(),
        );
        let page = self
            .list(asked)
            .await
            .map_err(|error| self.explain(&key, &id, error))?;
        let (files, unreadable) = page.entries.into_iter().partition(Entry::is_readable);
        let infos = |entries: Vec<Entry>| {
            let entries = entries.into_iter();
            entries.map(|entry| entry.into_info(&self.node)).collect()
        };
        Ok(ListNodeFilesResponse {
            files: infos(files),
            unreadable: infos(unreadable),
            continue_after: page.continue_after,
            is_partial: page.is_partial,
        })
    }

    pub(crate) async fn read_file(&self, asked: ReadNodeFileRequest) -> Result<Chunks, Status> {
        let (key, id) = (
            key(asked.uid.clone(), asked.attempt),
            asked.output_directory_id.clone(),
        );
        let (containing, end_offset) = (asked.containing.clone(), asked.end_offset);
        let chunks = self.read(asked).await;
        let chunks = chunks.map_err(|error| self.explain(&key, &id, error))?;
        Ok(sieve::apply(chunks, &containing, end_offset))
    }
}

fn read_mode(asked: &ReadNodeFileRequest) -> ReadMode {
    match (asked.follow, asked.verify) {
        (true, _) => ReadMode::Follow,
        (false, true) => ReadMode::Verify,
        (false, false) => ReadMode::Plain,
    }
}

async fn is_spooled(spool: &Path, name: &str) -> bool {
    tokio::fs::symlink_metadata(spool.join(name)).await.is_ok()
}

fn key(uid: String, attempt: u32) -> AttemptKey {
    AttemptKey { uid, attempt }
}

/// A directory from outside, below an output directory; `.` and empty are the directory itself.
fn below(directory: &str) -> Result<PathBuf, Status> {
    let path = decode(directory);
    if !beneath::is_below(&path) {
        return Err(Status::invalid_argument(format!(
            "directory: {directory:?} must be relative and without `..`"
        )));
    }
    Ok(path
        .components()
        .filter(|part| matches!(part, std::path::Component::Normal(_)))
        .collect())
}

fn file_name(name: &str) -> Result<String, Status> {
    if name.is_empty() || name.contains(['/', '\0']) || name == "." || name == ".." {
        return Err(Status::invalid_argument(format!(
            "file: {name:?} is not a file name; pass the directory in `directory`"
        )));
    }
    Ok(name.to_owned())
}

/// The directory that a request names.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    id: &'a str,
    /// Whether the client may enter the job.
    include_private: bool,
}

impl Wanted<'_> {
    fn root(self, files: &AttemptFiles) -> Result<Root, Status> {
        let (path, known_as) = reachable(files, self.id).ok_or_else(|| no_directory(self.id))?;
        let access = if self.id == NAMED_WORKDIR {
            Access::Any
        } else if self.id != WORKDIR || self.include_private {
            Access::Own
        } else if path.at_job().is_some() {
            // The output directory of `--context` has the same ID.
            Access::Visible
        } else {
            Access::Results
        };
        Ok(Root {
            path: path.clone(),
            known_as: known_as.clone(),
            export: files.export.clone(),
            earlier_uid: files.earlier_uid,
            access,
        })
    }
}

/// A directory's current path, and the path by which the job knew it.
fn reachable<'a>(files: &'a AttemptFiles, id: &str) -> Option<(&'a UserPath, &'a UserPath)> {
    let directory = files.directories.iter().find(|known| known.id == id)?;
    let mounted = || {
        let mount = directory.mount.as_ref()?;
        volumes::is_mounted(mount).then_some(&directory.path)
    };
    let known_as = directory.seen_as.as_ref().unwrap_or(&directory.path);
    Some((files.directory(id).or_else(mounted)?, known_as))
}

fn no_directory(id: &str) -> Status {
    Status::not_found(format!(
        "output directory {id:?} is not on this node: the job has no such ID, or its volume is not mounted"
    ))
}

fn status(error: JobFilesError) -> Status {
    let message = error.to_string();
    match error {
        JobFilesError::Deadline { .. } | JobFilesError::Helper(_) => Status::unavailable(message),
        JobFilesError::Missing(_) => Status::not_found(message),
        JobFilesError::Failed(_) => Status::failed_precondition(message),
    }
}

fn internal(error: tokio::task::JoinError) -> Status {
    Status::internal(error.to_string())
}
