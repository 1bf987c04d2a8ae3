//! The state of a mount, and how its threads send requests.
//!
//! Locks are taken in this order: a file's `filling` or `sending`, one path claim, the claim of a
//! block, the file's `frozen`, the tree. The last two are never locked during a request.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::cache::{Cache, Name};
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
    /// The directory of the node's [`Cache`], on the same file system as `directory`.
    pub cache: PathBuf,
    /// Mounts share blocks only if this is the same.
    pub cache_scope: String,
    /// The size that this mount wants the cache to have.
    pub cache_bytes: u64,
    /// How long a file that is older than the mount counts as unchanged.
    pub refresh: Duration,
    /// The names of the directories whose files never count as old, because the job rewrites them.
    pub own_directories: Vec<String>,
}

pub(crate) struct Bucket {
    pub(crate) settings: Settings,
    pub(crate) record: Record,
    pub(crate) tree: Mutex<Tree>,
    pub(crate) locks: Locks,
    pub(crate) cache: Cache,
    /// The blocks that were requested ahead of any read, and whether that request has ended.
    pub(crate) unread: Mutex<BTreeMap<Name, bool>>,
    pub(crate) began: Instant,
    /// How long programs have waited to learn that old files are unchanged. `None`: the job has
    /// been told.
    pub(crate) vain_wait: Mutex<Option<Duration>>,
    /// How much one request downloads.
    pub(crate) block_bytes: u64,
    store: Box<dyn Store>,
    has_failed: Mutex<bool>,
}

/// A request that the store has kept failing.
#[derive(Debug)]
struct GivenUp {
    key: String,
    why: Error,
}

impl fmt::Display for GivenUp {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.why.fmt(formatter)
    }
}

impl std::error::Error for GivenUp {}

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
        let cache = Cache::new(settings.cache.clone());
        cache.join(Name::of(&settings.cache_scope), settings.cache_bytes)?;
        Ok(Self {
            tree: Mutex::new(Tree::new(
                SystemTime::now(),
                Instant::now(),
                settings.own_directories.clone(),
            )),
            block_bytes: block_bytes(settings.cache_bytes),
            settings,
            record,
            cache,
            unread: Mutex::default(),
            began: Instant::now(),
            vain_wait: Mutex::new(Some(Duration::ZERO)),
            locks: Locks::default(),
            store,
            has_failed: Mutex::new(false),
        })
    }

    /// The disk space with which reading and appending are still fast.
    pub(crate) fn working_bytes(&self) -> u64 {
        self.settings.cache_bytes.min(16 * self.block_bytes)
    }

    pub(crate) fn abort_abandoned_uploads(&self) {
        // The next mount tries again.
        let _ = self.store.abort_abandoned();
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

    /// Sends a request about `key` until the store accepts or refuses it. `None`: there is no such
    /// object. `ESTALE`: it is another version than the request names.
    pub(crate) fn request<T>(
        &self,
        key: &str,
        send: impl Fn(&dyn Store) -> store::Result<T>,
    ) -> io::Result<Option<T>> {
        let (mut retries, mut pause) = (Retries::default(), Duration::ZERO);
        let mut was_accepting = false;
        loop {
            let error = match send(&*self.store) {
                Ok(response) => return Ok(Some(response)),
                Err(Error::NotFound) => return Ok(None),
                Err(Error::Changed) => return Err(errno(libc::ESTALE)),
                Err(Error::Local(error)) => return Err(error),
                Err(error) => error,
            };
            let probed = self.store.probe();
            let is_down = matches!(probed, Err(Error::Temporary(_)));
            if retries.is_refusal(&error, !is_down, Instant::now()) {
                let kind = match error {
                    // It is about this object, because others were accepted before and after it.
                    Error::Denied(_) if probed.is_ok() => {
                        was_accepting.then_some(io::ErrorKind::PermissionDenied)
                    }
                    _ => Some(io::ErrorKind::Other),
                };
                if let Some(kind) = kind {
                    let key = key.to_owned();
                    return Err(io::Error::new(kind, GivenUp { key, why: error }));
                }
            }
            was_accepting = probed.is_ok();
            std::thread::sleep(std::mem::replace(&mut pause, RETRY_PAUSE));
        }
    }

    /// The error number that a program gets. Programs take many errors for a missing file, and
    /// would replace it or succeed without it, so anything but a denial fails the mount. The
    /// errors of the mount's own requests do not come here.
    pub(crate) fn code(&self, error: &io::Error) -> i32 {
        let Some(GivenUp { key, why }) = error.get_ref().and_then(|it| it.downcast_ref()) else {
            return error.raw_os_error().unwrap_or(libc::EIO);
        };
        let name = if key.is_empty() {
            "the top directory"
        } else {
            key
        };
        if error.kind() != io::ErrorKind::PermissionDenied {
            let message = format!("the store failed a request for {name} ({why})");
            self.stop_changes(|| self.record.set_store_error(&message));
            return libc::EIO;
        }
        self.record.set_refusal(&why.to_string());
        if self.tree.lock().denied.insert(key.clone()) {
            (self.record).add_note(&format!("the store denied a request for {name} ({why})"));
        }
        libc::EACCES
    }

    /// Refuses all further changes. Many programs ignore an error of `close`, and would go on to
    /// delete their previous checkpoint.
    pub(crate) fn fail(&self, message: &str) -> io::Error {
        self.stop_changes(|| self.record.set_failure(message));
        errno(libc::EIO)
    }

    /// Returns only when the agent can read the first cause.
    fn stop_changes(&self, record: impl FnOnce() -> io::Result<()>) {
        let mut has_failed = self.has_failed.lock();
        if !std::mem::replace(&mut *has_failed, true) && record().is_err() {
            // The agent would otherwise wait for an upload, or let the job succeed.
            std::process::exit(1);
        }
    }

    pub(crate) fn check_writable(&self) -> io::Result<()> {
        if *self.has_failed.lock() {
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
