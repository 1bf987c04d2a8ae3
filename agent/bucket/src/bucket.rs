//! The state of a mount, and how its threads send requests.
//!
//! Locks are taken in this order: a file's `sending`, one path claim, its `frozen`, the tree, the
//! cache. The last three are never locked during a request.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

use crate::cache::Cache;
use crate::locks::{Claim, Guard, Locks};
use crate::record::Record;
use crate::store::{self, Error, Retries, Store};
use crate::tree::{Inode, Node, Tree, errno};

/// How many requests one call sends at a time.
pub(crate) const PARALLEL_REQUESTS: usize = 8;
const RETRY_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 2_000 });

/// How a store is mounted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The mount point.
    pub target: PathBuf,
    /// See [`Record`].
    pub directory: PathBuf,
    /// The user and the group of all files. No other user has access.
    pub owner: (u32, u32),
    /// Whether the owner may differ from the user of this process, which must then be root.
    pub allow_other: bool,
    /// The permissions of all files.
    pub file_mode: u16,
    /// Whether changes are refused.
    pub read_only: bool,
    /// Whether it serves `trainyard file` and the like. A new modification time is then stored at
    /// once, which uploads the file again, and no `close` leaves its upload to the background.
    pub is_for_requests: bool,
    /// The disk space for data that the store has.
    pub cache_bytes: u64,
    /// How long directories, and files that are older than the mount, count as unchanged.
    pub refresh_old: Duration,
    /// As `refresh_old`, for the files of a data set.
    pub refresh_data_set: Duration,
    /// The name of the directory whose files never count as old, because the job rewrites them.
    pub own_directory: Option<String>,
    /// As `refresh_old`, for all other files, for missing names, and for a program's listings.
    pub refresh_recent: Duration,
}

pub(crate) struct Bucket {
    pub(crate) settings: Settings,
    pub(crate) record: Record,
    pub(crate) tree: Mutex<Tree>,
    pub(crate) locks: Locks,
    pub(crate) cache: Mutex<Cache>,
    /// Signals the end of a download.
    pub(crate) arrived: Condvar,
    /// How much one request downloads.
    pub(crate) block_bytes: u64,
    store: Box<dyn Store>,
    has_failed: AtomicBool,
}

/// A small cache gets small blocks, so that several readers fit into it.
fn block_bytes(cache_bytes: u64) -> u64 {
    if cfg!(test) {
        return 16;
    }
    1 << (cache_bytes / 16).clamp(128 << 10, 8 << 20).ilog2()
}

impl Bucket {
    pub(crate) fn new(settings: Settings, store: Box<dyn Store>) -> io::Result<Self> {
        let record = Record(settings.directory.clone());
        record.create()?;
        Ok(Self {
            tree: Mutex::new(Tree::new(
                SystemTime::now(),
                Instant::now(),
                settings.own_directory.clone(),
            )),
            block_bytes: block_bytes(settings.cache_bytes),
            settings,
            record,
            cache: Mutex::default(),
            arrived: Condvar::new(),
            locks: Locks::default(),
            store,
            has_failed: AtomicBool::new(false),
        })
    }

    pub(crate) fn node(&self, inode: Inode) -> io::Result<Node> {
        self.tree.lock().node(inode).cloned()
    }

    /// Returns a node whose path stays the same while the guard exists.
    pub(crate) fn hold(&self, inode: Inode) -> io::Result<(Node, Guard<'_>)> {
        loop {
            let path = self.node(inode)?.path;
            let guard = self.locks.take(Claim::Use(path.clone()));
            let node = self.node(inode)?;
            if node.path == path {
                return Ok((node, guard));
            }
        }
    }

    /// Sends a request until the store accepts or refuses it. `None`: there is no such object.
    /// `ESTALE`: it is another version than the request names.
    pub(crate) fn request<T>(
        &self,
        send: impl Fn(&dyn Store) -> store::Result<T>,
    ) -> io::Result<Option<T>> {
        let (mut retries, mut pause) = (Retries::default(), Duration::ZERO);
        loop {
            let error = match send(&*self.store) {
                Ok(response) => return Ok(Some(response)),
                Err(Error::NotFound) => return Ok(None),
                Err(Error::Changed) => return Err(errno(libc::ESTALE)),
                Err(Error::Local(error)) => return Err(error),
                Err(error) => error,
            };
            let is_down = matches!(self.store.probe(), Err(Error::Temporary(_)));
            if retries.is_refusal(&error, !is_down, Instant::now()) {
                let message = error.to_string();
                self.record.set_refusal(&message);
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
            }
            std::thread::sleep(std::mem::replace(&mut pause, RETRY_PAUSE));
        }
    }

    /// Refuses all further changes. Many programs ignore an error of `close`, and would go on to
    /// delete their previous checkpoint.
    pub(crate) fn fail(&self, message: &str) -> io::Error {
        if !self.has_failed.swap(true, Ordering::SeqCst)
            && self.record.set_failure(message).is_err()
        {
            // The agent would otherwise wait for this upload.
            std::process::exit(1);
        }
        errno(libc::EIO)
    }

    pub(crate) fn check_writable(&self) -> io::Result<()> {
        if self.has_failed.load(Ordering::SeqCst) {
            return Err(errno(libc::EIO));
        }
        Ok(())
    }
}

/// Calls `work` for each item on several threads, and returns an error if any call does.
pub(crate) fn in_parallel<T: Sync>(
    items: &[T],
    work: impl Fn(&T) -> io::Result<()> + Sync,
) -> io::Result<()> {
    let queue = Mutex::new(items.iter());
    let drain = || std::iter::from_fn(|| queue.lock().next()).try_for_each(&work);
    std::thread::scope(|scope| {
        // A job at its process limit gets fewer threads.
        let start = |_| std::thread::Builder::new().spawn_scoped(scope, drain).ok();
        let threads: Vec<_> = (1..items.len().min(PARALLEL_REQUESTS))
            .filter_map(start)
            .collect();
        drain()?;
        let mut threads = threads.into_iter();
        threads.try_for_each(|thread| thread.join().unwrap_or(Err(errno(libc::EIO))))
    })
}
