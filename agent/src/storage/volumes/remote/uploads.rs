//! Waits until rclone has uploaded the files in its cache, and rescues them if it cannot.
//!
//! rclone uploads a file some time after it is closed, and drops its queue at an unmount. For each
//! cached file it keeps a note below `vfsMeta`, which is `Dirty` from the first write to the end of
//! the upload. Unlike rclone's queue, the notes cover files that are still being closed, and
//! outlast a crash. This module reads only the node's own disk, never the mount.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde::Deserialize;
use trainyard_shared::text::{escape, plural, size};

use super::daemon::Daemon;
use super::rclone::{self, FailedUpload};
use super::renames::Renames;
use super::{Fault, check};
use crate::os::file::replace;
use crate::os::user::Credentials;
use crate::os::{mountinfo, processes};

/// Fewer bytes may be only repeated requests.
const PROGRESS_BYTES: u64 = 256 << 10;
/// Failed tries after which a responding store has refused an upload.
const TRIES: u32 = 5;
/// Lists the files that an earlier job has reported as not uploaded.
const REPORTED: &str = "reported.json";

#[derive(Deserialize)]
struct Note {
    #[serde(rename = "Dirty")]
    is_dirty: bool,
}

/// A file that the store does not have yet.
#[derive(Debug, Clone)]
pub(super) struct Unsent {
    /// Below `vfs` in the cache: rclone's name for the store, the bucket, and the key.
    path: PathBuf,
    bytes: u64,
    modified: SystemTime,
    /// Set if the file was uploaded under its name before a rename: whether that cannot be
    /// repaired.
    is_lost: Option<bool>,
}

impl Unsent {
    /// Moves it from the cache to its key below `tree`, and returns that path. rclone discards a
    /// note without a file.
    pub(super) fn move_to(&self, daemon: &Daemon, tree: &Path) -> io::Result<PathBuf> {
        let path = tree.join(self.path.iter().skip(2).collect::<PathBuf>());
        fs::create_dir_all(path.parent().unwrap_or(tree))?;
        fs::rename(daemon.cache().join("vfs").join(&self.path), &path)?;
        Ok(path)
    }

    fn version(&self) -> String {
        format!("{} {:?}", self.path.display(), self.modified)
    }
}

/// One wait for the uploads of a mount.
#[derive(Debug, Clone)]
pub(crate) struct Uploads {
    daemon: Daemon,
    target: PathBuf,
    /// For a mount that others use too: files that are written after this time are theirs.
    shared_since: Option<SystemTime>,
    files: Vec<Unsent>,
    pause: Duration,
    progressed: Instant,
    /// The daemon's count of written bytes at the last progress, and the count beyond which it only
    /// repeats itself.
    sent: u64,
    sent_max: u64,
    /// The last failed try, and whether the store responded afterwards.
    failure: Option<(FailedUpload, bool)>,
}

impl Uploads {
    pub(crate) fn new(daemon: Daemon, target: &Path, is_shared: bool) -> Self {
        Self {
            daemon,
            target: target.to_owned(),
            shared_since: is_shared.then(SystemTime::now),
            files: Vec::new(),
            pause: Duration::ZERO,
            progressed: Instant::now(),
            sent: 0,
            sent_max: 0,
            failure: None,
        }
    }

    /// Waits a moment, and returns whether the store has everything. An error says why it never
    /// will, or that there was no progress for `patience`.
    pub(crate) async fn poll(&mut self, patience: Duration) -> Result<bool, String> {
        tokio::time::sleep(self.pause).await;
        let (copy, started) = (self.clone(), Instant::now());
        let files = blocking(move || copy.unsent()).await;
        let files = files.map_err(|error| format!("cannot read rclone's cache: {error}"))?;
        self.pause = (self.pause * 3 / 2)
            .clamp(Duration::from_millis(30), Duration::from_millis(500))
            .max(started.elapsed());
        let before = std::mem::replace(&mut self.files, files).len();
        if self.files.is_empty() {
            return Ok(true);
        }
        if self.files.iter().all(|file| file.is_lost == Some(true)) {
            let name = escape::bounded(&self.files[0].path.to_string_lossy(), 200);
            return Err(format!(
                "{name} was renamed during its upload, and the store has it at most under its old name"
            ));
        }
        let sent = processes::written_bytes_of(self.daemon.pid().ok_or("rclone has exited")?);
        if let Some(reason) = self.refusal().await {
            return Err(format!("the store refused the upload ({reason})"));
        }
        if before != self.files.len() {
            self.sent_max = sent.saturating_add(self.bytes().saturating_mul(3));
        }
        if before != self.files.len() || (self.sent + PROGRESS_BYTES..self.sent_max).contains(&sent)
        {
            (self.sent, self.progressed) = (sent, Instant::now());
        }
        if self.progressed.elapsed() > patience {
            return Err(format!(
                "the upload made no progress for {} s",
                self.progressed.elapsed().as_secs()
            ));
        }
        Ok(false)
    }

    /// The store's message, if an upload keeps failing although the store responded before and
    /// after the last try. A failure in the log alone may date from an outage.
    async fn refusal(&mut self) -> Option<String> {
        let failed = rclone::failed_upload(&self.daemon.log())?;
        let is_pending = self.files.iter().any(|it| it.path.ends_with(&failed.file));
        let is_known = matches!(&self.failure, Some((known, _)) if *known == failed);
        if !is_pending || is_known || failed.tries < TRIES - 1 {
            return None;
        }
        let daemon = self.daemon.clone();
        let checked = tokio::task::spawn_blocking(move || check(&daemon))
            .await
            .ok()?;
        let responds = !matches!(checked, Err(Fault::Outage(_)));
        let (_, responded) = self.failure.replace((failed.clone(), responds))?;
        (responded && responds && failed.tries >= TRIES).then_some(failed.reason)
    }

    /// Polls until the store has everything.
    pub(crate) async fn finish(&mut self, patience: Duration) -> Result<(), String> {
        while !self.poll(patience).await? {}
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.files
            .iter()
            .fold(0, |sum, file| sum.saturating_add(file.bytes))
    }

    /// The files that were left at the last poll, for messages.
    pub(crate) fn describe(&self) -> String {
        let largest = self.files.iter().max_by_key(|file| file.bytes);
        let name = largest
            .and_then(|file| file.path.file_name())
            .unwrap_or_default();
        format!(
            "{} ({}, including {})",
            plural::count(self.files.len() as u64, "file"),
            size::format(self.bytes()),
            escape::bounded(&name.to_string_lossy(), 100)
        )
    }

    fn unsent(&self) -> io::Result<Vec<Unsent>> {
        let mut files = dirty_files(&self.daemon.cache())?;
        if self.daemon.has_cache() {
            let stranded = Renames::read(&self.daemon)?.stranded.into_iter();
            files.extend(stranded.map(|file| Unsent {
                path: file.to.into(),
                bytes: 0,
                modified: SystemTime::UNIX_EPOCH,
                is_lost: Some(file.is_lost),
            }));
        }
        if let Some(since) = self.shared_since.filter(|_| !files.is_empty()) {
            let (open, reported) = (open_files(&self.target), self.reported());
            let later = since..SystemTime::now();
            files.retain(|file| {
                let is_written =
                    |(path, writes): &(PathBuf, bool)| *writes && file.path.ends_with(path);
                !later.contains(&file.modified)
                    && !open.iter().any(is_written)
                    && !reported.contains(&file.version())
            });
        }
        Ok(files)
    }

    fn reported(&self) -> BTreeSet<String> {
        let bytes = fs::read(self.daemon.directory.join(REPORTED)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Lets later users of a shared mount finish without the remaining files, which rclone keeps
    /// retrying.
    pub(crate) fn leave(&self) -> io::Result<()> {
        let mut reported = self.reported();
        reported.extend(self.files.iter().map(Unsent::version));
        replace(
            &self.daemon.directory.join(REPORTED),
            &serde_json::to_vec(&reported)?,
        )
    }

    /// Moves the remaining files into a new directory `to` of `user`. The tree is built out of the
    /// user's reach, and appears with one rename.
    pub(crate) async fn rescue(self, to: PathBuf, user: Credentials) -> io::Result<()> {
        blocking(move || {
            let tree = self.daemon.directory.join("rescued");
            for file in self.files.iter().filter(|file| file.is_lost.is_none()) {
                let path = file.move_to(&self.daemon, &tree)?;
                for part in path.ancestors().take_while(|part| part.starts_with(&tree)) {
                    lchown(part, Some(user.uid), Some(user.gid))?;
                }
            }
            if !tree.exists() {
                return Err(io::Error::other("it has left the cache"));
            }
            fs::rename(tree, to)
        })
        .await
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
}

/// rclone removes files from its cache at any time.
fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub(super) fn dirty_files(cache: &Path) -> io::Result<Vec<Unsent>> {
    let (mut found, mut directories) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(directory) = directories.pop() {
        let entries = if_present(fs::read_dir(cache.join("vfsMeta").join(&directory)))?;
        for entry in entries.into_iter().flatten() {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            if entry.path().is_dir() {
                directories.push(path);
            } else if let Some(note) = if_present(fs::read(entry.path()))?
                // A note that is being rewritten counts as dirty.
                && !serde_json::from_slice::<Note>(&note).is_ok_and(|note| !note.is_dirty)
                && let Some(status) = if_present(fs::metadata(cache.join("vfs").join(&path)))?
            {
                found.push(Unsent {
                    path,
                    bytes: status.len(),
                    modified: status.modified()?,
                    is_lost: None,
                });
            }
        }
    }
    Ok(found)
}

/// The files of a mount that any process has open, each with whether it is open for writing. A path
/// is relative to the mount, or is only the file's name if the process sees the mount elsewhere.
pub(crate) fn open_files(target: &Path) -> Vec<(PathBuf, bool)> {
    let number = mountinfo::find(target)
        .ok()
        .flatten()
        .map(|mount| mount.number);
    let list = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
    let descriptors = list("/proc".into()).flat_map(|process| list(process.path().join("fd")));
    let found = descriptors.filter_map(|descriptor| {
        let path = fs::read_link(descriptor.path())
            .ok()
            .filter(|path| path.is_absolute())?;
        let relative = match path.strip_prefix(target) {
            Ok(relative) => relative,
            Err(_) => {
                // With these flags, no server is asked.
                let status = statx(
                    CWD,
                    descriptor.path(),
                    AtFlags::STATX_DONT_SYNC,
                    StatxFlags::empty(),
                )
                .ok()?;
                let device = Some(format!("{}:{}", status.stx_dev_major, status.stx_dev_minor));
                Path::new(path.file_name().filter(|_| device == number)?)
            }
        };
        Some((
            relative.to_owned(),
            descriptor.metadata().ok()?.mode() & 0o200 != 0,
        ))
    });
    found.collect()
}
