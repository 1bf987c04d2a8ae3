//! Records what this process does to the files below one directory: every write and every sync, in
//! order.
//!
//! The functions of the C library by which Rust's standard library changes files are defined here
//! once more, and the linker takes these. Each makes the same system call and writes down what it
//! did, under one lock, so that the order is the true one. While a recording runs nothing waits for
//! a real disk: a sync is written down and done. No privileges, tracers or preloaded libraries are
//! needed.
#![allow(unsafe_code)] // Each function has the contract of the one that it stands for.

use std::ffi::{CStr, OsStr, c_char, c_int, c_uint, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use libc::{mode_t, off64_t, size_t, ssize_t, syscall};

/// What happened to the files, in order.
#[derive(Debug, Clone)]
pub(crate) enum Event {
    Create(PathBuf),
    Directory(PathBuf),
    Write {
        path: PathBuf,
        at: u64,
        bytes: Vec<u8>,
    },
    /// A file was truncated or extended.
    Length(PathBuf, u64),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
    Sync(PathBuf),
    /// The member acknowledged something to a peer or client.
    Promise(Promise),
}

/// A fact that must survive any later power cut.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Promise {
    /// The log holds everything up to this index.
    Stored(u64),
    /// The entry at this index is committed; the checksum of its command.
    Committed(u64, u32),
    /// The member has taken part in this term.
    Term(u64),
}

struct Recording {
    below: PathBuf,
    events: Vec<Event>,
}

static ACTIVE: AtomicBool = AtomicBool::new(false);
static RECORDING: Mutex<Option<Recording>> = Mutex::new(None);
/// Whether syncs do nothing: for directories that need not outlive the test.
static WITHOUT_SYNC: AtomicBool = AtomicBool::new(false);

fn lock() -> MutexGuard<'static, Option<Recording>> {
    RECORDING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records all changes below a directory while `work` runs. One at a time.
pub(crate) fn record(below: &Path, work: impl FnOnce()) -> Vec<Event> {
    let below = below.canonicalize().unwrap();
    let events = Vec::new();
    *lock() = Some(Recording { below, events });
    ACTIVE.store(true, Ordering::SeqCst);
    work();
    ACTIVE.store(false, Ordering::SeqCst);
    lock().take().unwrap().events
}

/// From now on no sync of this process reaches a disk.
pub(crate) fn never_sync() {
    WITHOUT_SYNC.store(true, Ordering::SeqCst);
}

/// Records an acknowledgement.
pub(crate) fn promise(promise: Promise) {
    if let Some(recording) = &mut *lock() {
        recording.events.push(Event::Promise(promise));
    }
}

impl Recording {
    /// The path below the recorded directory, if it is there.
    fn relative(&self, path: &Path) -> Option<PathBuf> {
        path.strip_prefix(&self.below).ok().map(Path::to_owned)
    }

    fn path_of(&self, file: c_int) -> Option<PathBuf> {
        let link = std::fs::read_link(format!("/proc/self/fd/{file}")).ok()?;
        self.relative(&link)
    }
}

/// Makes a system call and, if it succeeds, records the event from `describe`.
fn observe(
    call: impl FnOnce() -> i64,
    describe: impl FnOnce(&Recording, i64) -> Option<Event>,
) -> i64 {
    if !ACTIVE.load(Ordering::Relaxed) {
        return call();
    }
    let mut guard = lock();
    let result = call();
    if result >= 0
        && let Some(recording) = &mut *guard
    {
        // SAFETY: errno belongs to this thread.
        let errno = unsafe { *libc::__errno_location() };
        if let Some(event) = describe(recording, result) {
            recording.events.push(event);
        }
        // SAFETY: as above.
        unsafe { *libc::__errno_location() = errno };
    }
    result
}

fn path(name: *const c_char) -> PathBuf {
    // SAFETY: the caller passes a path as the C library wants it.
    let name = unsafe { CStr::from_ptr(name) };
    PathBuf::from(OsStr::from_bytes(name.to_bytes()))
}

fn written(recording: &Recording, file: c_int, at: u64, from: *const c_void, count: i64) -> Event {
    let bytes = match count {
        0 => Vec::new(),
        // SAFETY: the system has just read these bytes.
        count => unsafe { std::slice::from_raw_parts(from.cast(), count as usize) }.to_vec(),
    };
    let path = recording.path_of(file).unwrap_or_default();
    Event::Write { path, at, bytes }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn open64(name: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    let created = flags & libc::O_CREAT != 0;
    let was_there = created && ACTIVE.load(Ordering::Relaxed) && path(name).exists();
    let call = || unsafe { syscall(libc::SYS_openat, libc::AT_FDCWD, name, flags, mode) };
    let opened = observe(call, |recording, _| {
        let path = recording.relative(&path(name))?;
        if created && !was_there {
            return Some(Event::Create(path));
        }
        (flags & libc::O_TRUNC != 0).then_some(Event::Length(path, 0))
    });
    opened as c_int
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mkdir(name: *const c_char, mode: mode_t) -> c_int {
    let call = || unsafe { syscall(libc::SYS_mkdirat, libc::AT_FDCWD, name, mode) };
    observe(call, |recording, _| {
        Some(Event::Directory(recording.relative(&path(name))?))
    }) as c_int
}

#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    let at = libc::AT_FDCWD;
    let call = || unsafe { syscall(libc::SYS_renameat2, at, from, at, to, 0) };
    observe(call, |recording, _| {
        let (from, to) = (path(from), path(to));
        Some(Event::Rename(
            recording.relative(&from)?,
            recording.relative(&to)?,
        ))
    }) as c_int
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(name: *const c_char) -> c_int {
    let call = || unsafe { syscall(libc::SYS_unlinkat, libc::AT_FDCWD, name, 0) };
    observe(call, |recording, _| {
        Some(Event::Remove(recording.relative(&path(name))?))
    }) as c_int
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(file: c_int, from: *const c_void, count: size_t) -> ssize_t {
    let call = || unsafe { syscall(libc::SYS_write, file, from, count) };
    observe(call, |recording, count| {
        recording.path_of(file)?;
        let end = unsafe { syscall(libc::SYS_lseek, file, 0, libc::SEEK_CUR) };
        let at = (end - count).max(0) as u64;
        Some(written(recording, file, at, from, count))
    }) as ssize_t
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(
    file: c_int,
    from: *const c_void,
    count: size_t,
    at: off64_t,
) -> ssize_t {
    let call = || unsafe { syscall(libc::SYS_pwrite64, file, from, count, at) };
    observe(call, |recording, count| {
        recording.path_of(file)?;
        Some(written(recording, file, at as u64, from, count))
    }) as ssize_t
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ftruncate64(file: c_int, length: off64_t) -> c_int {
    let call = || unsafe { syscall(libc::SYS_ftruncate, file, length) };
    observe(call, |recording, _| {
        Some(Event::Length(recording.path_of(file)?, length as u64))
    }) as c_int
}

fn sync(number: i64, file: c_int) -> c_int {
    let call = || {
        if ACTIVE.load(Ordering::Relaxed) || WITHOUT_SYNC.load(Ordering::Relaxed) {
            0
        } else {
            unsafe { syscall(number, file) }
        }
    };
    observe(call, |recording, _| {
        Some(Event::Sync(recording.path_of(file)?))
    }) as c_int
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(file: c_int) -> c_int {
    sync(libc::SYS_fsync, file)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(file: c_int) -> c_int {
    sync(libc::SYS_fdatasync, file)
}

/// Gives no durability, because the disk's cache may still lose the writes.
#[unsafe(no_mangle)]
unsafe extern "C" fn sync_file_range(
    file: c_int,
    at: off64_t,
    count: off64_t,
    flags: c_uint,
) -> c_int {
    if ACTIVE.load(Ordering::Relaxed) || WITHOUT_SYNC.load(Ordering::Relaxed) {
        0
    } else {
        unsafe { syscall(libc::SYS_sync_file_range, file, at, count, flags) as c_int }
    }
}
