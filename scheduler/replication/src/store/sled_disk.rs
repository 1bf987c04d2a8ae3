//! The real disk: a sled database with our own sync.
//!
//! sled's `flush` calls `sync_file_range`, which survives a killed process but not a power cut, so
//! we then call `fdatasync` on our own descriptor of sled's single data file. sled is unaware of
//! this and treats flushed data as safe: after it finishes a segment, it overwrites older locations
//! whose content that segment replaces. Every segment must therefore be synced, and a large batch
//! is synced in parts. Values under 30 KiB and a large segment size keep every page, up to a full
//! leaf of such values, inside the data file: nothing may ever appear under `blobs/`.
//!
//! When the [journal](super::journal) is enabled, small batches wait only for the journal.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use nix::fcntl::{Flock, FlockArg};
use trainyard_runtime::private_dir;

use super::disk::{Disk, DiskReader, RecordVisitor};
use super::high_water::MarkFile;
use super::journal::{self, Change, Journal, Pass};
use super::{preallocate, sled_files};
use crate::error::{StartError, StoreError, is_full};

/// A page above a quarter of a segment would become a file of its own: 1 MiB holds a leaf with 34
/// of our largest values, and sled splits a leaf at 16.
const SEGMENT_BYTES: usize = 4 * 1024 * 1024;
/// Bytes of values after which a sync is due within a batch. What sled writes for them, moved pages
/// included, stays below a segment.
const PIECE_BYTES: usize = 512 * 1024;
/// The estimated overhead of a change, in addition to its value.
const CHANGE_BYTES: usize = 128;
/// Most removals that are deferred to the next batch, which they delay.
const REMOVALS: usize = 64;
/// Entries are served from our own memory; sled's cache only has to hold the end of the log.
const CACHE_BYTES: u64 = 64 * 1024 * 1024;

/// What sled's index file needs at most.
const INDEX_BYTES: u64 = 1024 * 1024;

const MARK: &str = "high-water";

/// A sled database in a data directory.
#[derive(Debug)]
pub struct SledDisk {
    directory: PathBuf,
    db: sled::Db,
    data: File,
    /// Bytes that were put into the database since its last sync.
    unsynced: usize,
    /// The end of sled's log at the last sync, in its own count.
    synced_end: i64,
    mark: MarkFile,
    opened_mark: u64,
    /// Whether the journal may be used.
    may_journal: bool,
    journal: Option<Journal>,
    /// Changes since the last sync that are to go into the journal.
    waiting: Vec<Change>,
    waiting_bytes: usize,
    /// Whether changes bypass the journal until the next sync.
    direct: bool,
    _lock: Flock<File>,
}

impl SledDisk {
    /// Opens the data directory, or makes it. Refuses one that another process uses, and one whose
    /// files are damaged.
    pub fn open(data_dir: &Path) -> Result<Self, StartError> {
        make_directory(data_dir)?;
        let lock = take_lock(data_dir)?;
        let log = data_dir.join("log");
        let had_data = log.join("db").exists();
        let mark = open_mark(data_dir, had_data)?;
        make_directory(&log)?;
        let data = sled_files::prepare(data_dir, &log, mark.value() > 0)?;
        let db = open_sled(data_dir, &data, mark.value())?;
        sled_files::sync(data_dir, &log)?;
        let mut disk = SledDisk {
            directory: data_dir.to_owned(),
            synced_end: end_of(&db),
            db,
            data,
            unsynced: 0,
            opened_mark: mark.value(),
            mark,
            may_journal: false,
            journal: None,
            waiting: Vec::new(),
            waiting_bytes: 0,
            direct: true,
            _lock: lock,
        };
        disk.take_in(Pass::read(&log.join(journal::NAME))?)?;
        Ok(disk)
    }

    /// Says whether small writes use the journal.
    #[must_use]
    pub fn journaled(self, may_journal: bool) -> Self {
        SledDisk {
            may_journal,
            ..self
        }
    }

    /// Replays changes from the journal that the database lacks.
    fn take_in(&mut self, pass: Pass) -> Result<(), StoreError> {
        let taken = journal::taken(pass.name);
        let known = read(&self.db, &self.place(), &taken.key)?;
        if pass.changes.is_empty() || known.as_deref() == taken.value.as_deref() {
            return Ok(());
        }
        for change in pass.changes {
            self.write(change)?;
        }
        self.write(taken)?;
        self.make_durable()
    }

    /// Puts a change into the database.
    fn write(&mut self, change: Change) -> Result<(), StoreError> {
        self.begin()?;
        let written = match change.value {
            Some(value) => {
                let bytes = value.len();
                self.db.insert(change.key, value).map(|_| bytes)
            }
            None => {
                let removed = self.db.remove(change.key);
                removed.map(|value| value.map_or(0, |value| value.len()))
            }
        };
        let bytes = written.map_err(|error| sled_error(&self.place(), "writing to", error))?;
        self.wrote(bytes)
    }

    /// Takes a change that is durable after the next sync.
    fn change(&mut self, change: Change) -> Result<(), StoreError> {
        if self.direct {
            return self.write(change);
        }
        let removes = change.value.is_none();
        self.waiting_bytes += change.bytes();
        self.waiting.push(change);
        let piled_up = removes && self.waiting.len() > REMOVALS;
        if piled_up || self.waiting_bytes > journal::BATCH_BYTES {
            self.pass_by()
        } else {
            Ok(())
        }
    }

    /// Bypasses the journal until the next sync. Ends the journal's current pass, so that a replay
    /// cannot overwrite newer changes.
    fn pass_by(&mut self) -> Result<(), StoreError> {
        self.direct = true;
        self.waiting_bytes = 0;
        let ended = self.journal.as_mut().and_then(Journal::end_pass);
        let waiting = std::mem::take(&mut self.waiting);
        ended
            .into_iter()
            .chain(waiting)
            .try_for_each(|change| self.write(change))
    }

    /// Whether the journal is available. If there is no space to create it, batches go to the
    /// database.
    fn has_journal(&mut self) -> bool {
        if self.journal.is_none() && self.may_journal {
            match Journal::open(&self.directory.join("log").join(journal::NAME)) {
                Ok(journal) => self.journal = Some(journal),
                Err(error) => {
                    tracing::warn!(%error, "cannot create a journal, so small writes will be slower");
                    self.may_journal = false;
                }
            }
        }
        self.journal.is_some()
    }

    /// Makes the buffered changes durable through the journal.
    fn write_journal(&mut self) -> Result<(), StoreError> {
        let Some(journal) = &mut self.journal else {
            return Ok(());
        };
        if self.waiting.is_empty() {
            return Ok(());
        }
        journal.append(&self.waiting)?;
        let is_long = journal.is_long();
        self.waiting_bytes = 0;
        for change in std::mem::take(&mut self.waiting) {
            self.write(change)?;
        }
        if is_long {
            self.pass_by()?;
            self.make_durable()?;
            self.direct = false;
        }
        Ok(())
    }

    /// Before the first write after a sync, reserves space for all writes until the next one.
    fn begin(&self) -> Result<(), StoreError> {
        match self.unsynced {
            0 => preallocate::ensure(&self.data, &self.directory),
            _ => Ok(()),
        }
    }

    /// Counts a write or removal, and syncs once [`PIECE_BYTES`] have accumulated.
    fn wrote(&mut self, bytes: usize) -> Result<(), StoreError> {
        self.unsynced += bytes + CHANGE_BYTES;
        // sled may have written more than we did, since it moves old pages.
        let moved = end_of(&self.db) - self.synced_end >= PIECE_BYTES as i64;
        if self.unsynced >= PIECE_BYTES || moved {
            self.make_durable()?;
        }
        Ok(())
    }

    fn make_durable(&mut self) -> Result<(), StoreError> {
        self.db
            .flush()
            .map_err(|error| sled_error(&self.place(), "flushing", error))?;
        let end = end_of(&self.db);
        self.data
            .sync_data()
            .map_err(|error| StoreError::io(format!("fdatasync of {}", self.place()), &error))?;
        self.synced_end = end;
        self.unsynced = 0;
        Ok(())
    }
}

/// Up to where sled has written its log.
fn end_of(db: &sled::Db) -> i64 {
    db.context.pagecache.log.stable_offset()
}

fn make_directory(path: &Path) -> Result<(), StoreError> {
    private_dir::create(path).map_err(|error| {
        StoreError::io(format!("creating the directory {}", path.display()), &error)
    })
}

/// Opens the high-water mark, or creates it if there is no database either. One without the other
/// is damage. Nothing is created then, so that the next start detects it too.
fn open_mark(data_dir: &Path, had_data: bool) -> Result<MarkFile, StoreError> {
    let path = data_dir.join(MARK);
    let damaged = |missing: &str, present: &str| StoreError::Damaged {
        place: data_dir.display().to_string(),
        record: format!("the file {missing}"),
        why: format!("it is missing, although {present} exists"),
    };
    match MarkFile::open(&path)? {
        None if had_data => Err(damaged("high-water", "log/db")),
        None => MarkFile::create(&path),
        Some(mark) if !had_data && mark.value() > 0 => Err(damaged("log/db", "high-water")),
        Some(mark) => Ok(mark),
    }
}

/// The high-water mark of a directory, if there is one.
pub(crate) fn mark_of(data_dir: &Path) -> Result<Option<u64>, StoreError> {
    let mark = MarkFile::open(&data_dir.join(MARK))?;
    Ok(mark.map(|mark| mark.value()))
}

/// Locks the directory for this process until the result is dropped.
pub(crate) fn take_lock(data_dir: &Path) -> Result<Flock<File>, StartError> {
    let path = data_dir.join("lock");
    let fail =
        |error: std::io::Error| StoreError::io(format!("locking {}", path.display()), &error);
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|error| match error.kind() {
            std::io::ErrorKind::PermissionDenied => StartError::Forbidden {
                path: data_dir.to_owned(),
                user: nix::unistd::geteuid(),
            },
            _ => StartError::Store(fail(error)),
        })?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(mut lock) => {
            // Record the PID as a hint for the error message of a second process.
            let _ = lock.set_len(0);
            let _ = write!(*lock, "{}", std::process::id());
            Ok(lock)
        }
        Err((mut file, nix::errno::Errno::EWOULDBLOCK)) => {
            let mut pid = String::new();
            let _ = file.read_to_string(&mut pid);
            let holder = match pid.trim().parse::<u32>() {
                Ok(pid) if pid == std::process::id() => "this process".to_owned(),
                Ok(pid) => format!("process {pid}"),
                Err(_) => "another process".to_owned(),
            };
            Err(StartError::InUse {
                path: data_dir.to_owned(),
                holder,
            })
        }
        Err((_, errno)) => Err(StartError::Store(fail(errno.into()))),
    }
}

/// Opens sled; its panics on damaged files become errors.
fn open_sled(data_dir: &Path, data: &File, mark: u64) -> Result<sled::Db, StoreError> {
    let log = data_dir.join("log");
    let config = sled::Config::new()
        .path(&log)
        .segment_size(SEGMENT_BYTES)
        .cache_capacity(CACHE_BYTES)
        .flush_every_ms(None);
    let opened = std::panic::catch_unwind(AssertUnwindSafe(|| open_released(&config)));
    let why = match opened {
        Ok(Ok(db)) => return Ok(db),
        // There was no space for the index file that sled writes at each start. The next start
        // removes the partial file.
        Ok(Err(sled::Error::Io(error))) if is_full(&error) => {
            return Err(preallocate::lacking(data, data_dir, INDEX_BYTES));
        }
        Ok(Err(sled::Error::Io(error))) if error.kind() != std::io::ErrorKind::UnexpectedEof => {
            return Err(StoreError::io(format!("opening {}", log.display()), &error));
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the storage engine could not read it".to_owned(),
    };
    Err(StoreError::Damaged {
        place: log.display().to_string(),
        record: format!("the database (log records up to {mark} at least)"),
        why,
    })
}

/// Opens sled, retrying while its own lock is held. We hold the directory lock, so the holder can
/// only be a background task of a database that this process just closed. sled offers no way to
/// await it.
fn open_released(config: &sled::Config) -> Result<sled::Db, sled::Error> {
    const ATTEMPTS: usize = 100;
    for _ in 0..ATTEMPTS {
        match config.open() {
            Err(sled::Error::Io(error)) if error.to_string().contains("could not acquire lock") => {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            other => return other,
        }
    }
    config.open()
}

fn sled_error(place: &str, what: &str, error: sled::Error) -> StoreError {
    match error {
        sled::Error::Io(error) => StoreError::io(format!("{what} {place}"), &error),
        sled::Error::Corruption { at, .. } => StoreError::Damaged {
            place: place.to_owned(),
            record: format!("a page of log/db (at {at:?})"),
            why: "its checksum does not match".to_owned(),
        },
        other => StoreError::Io {
            what: format!("{what} {place}"),
            why: other.to_string(),
        },
    }
}

impl Disk for SledDisk {
    fn place(&self) -> String {
        self.directory.display().to_string()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        match self.waiting.iter().rfind(|change| change.key == key) {
            Some(change) => Ok(change.value.as_deref().map(Bytes::copy_from_slice)),
            None => read(&self.db, &self.place(), key),
        }
    }

    fn put(&mut self, key: &[u8], value: Vec<u8>) -> Result<(), StoreError> {
        self.change(Change {
            key: key.to_vec(),
            value: Some(value),
        })
    }

    fn remove(&mut self, key: &[u8]) -> Result<(), StoreError> {
        self.change(Change {
            key: key.to_vec(),
            value: None,
        })
    }

    fn scan(&self, prefix: &[u8], visit: &mut RecordVisitor<'_>) -> Result<(), StoreError> {
        let waiting = self.waiting.iter();
        let waiting: BTreeMap<&[u8], Option<&[u8]>> = waiting
            .filter(|change| change.key.starts_with(prefix))
            .map(|change| (change.key.as_slice(), change.value.as_deref()))
            .collect();
        let mut waiting = waiting.into_iter().peekable();
        let mut visit = |key: &[u8], value: Option<&[u8]>| match value {
            Some(value) => visit(key, Bytes::copy_from_slice(value)),
            None => Ok(true),
        };
        for pair in self.db.scan_prefix(prefix) {
            let (key, value) = pair.map_err(|error| sled_error(&self.place(), "reading", error))?;
            while let Some((before, value)) = waiting.next_if(|(next, _)| **next < *key) {
                if !visit(before, value)? {
                    return Ok(());
                }
            }
            let newer = waiting.next_if(|(next, _)| **next == *key);
            if !visit(&key, newer.map_or(Some(&*value), |(_, newer)| newer))? {
                return Ok(());
            }
        }
        for (key, value) in waiting {
            if !visit(key, value)? {
                break;
            }
        }
        Ok(())
    }

    fn sync(&mut self, mark: u64) -> Result<(), StoreError> {
        if self.direct {
            if self.unsynced > 0 {
                self.make_durable()?;
            }
            self.direct = !self.has_journal();
        } else {
            self.write_journal()?;
        }
        self.mark.advance(mark)
    }

    fn mark(&self) -> u64 {
        self.opened_mark
    }

    fn reader(&self) -> Box<dyn DiskReader> {
        Box::new(SledReader {
            place: self.place(),
            tree: (*self.db).clone(),
        })
    }

    fn bytes(&self) -> u64 {
        self.data.metadata().map_or(0, |data| data.len())
    }
}

fn read(tree: &sled::Tree, place: &str, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
    let value = tree
        .get(key)
        .map_err(|error| sled_error(place, "reading", error))?;
    Ok(value.map(|value| Bytes::copy_from_slice(&value)))
}

struct SledReader {
    place: String,
    tree: sled::Tree,
}

impl DiskReader for SledReader {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        read(&self.tree, &self.place, key)
    }
}
