//! Downloads the blocks of files as they are read, and keeps the cache within its size.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Instant;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::bucket::{Bucket, PARALLEL_REQUESTS};
use crate::cache::{Cache, State};
use crate::tree::{Inode, Node, errno};

/// The least space that a file takes on a disk.
const PAGE_BYTES: u64 = if cfg!(test) { 1 } else { 4096 };

/// Keeps blocks from being evicted.
struct Pin<'a>(&'a Bucket, Inode, Range<u64>);

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        self.0.cache.lock().unpin(self.1, &self.2);
    }
}

impl Bucket {
    /// No descriptor is kept, because all processes of a job can open more files than one may.
    pub(crate) fn open_copy(&self, number: u64) -> io::Result<File> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        options.open(self.record.copy(number))
    }

    fn range(&self, block: u64, size: u64) -> Range<u64> {
        block * self.block_bytes..size.min((block + 1) * self.block_bytes)
    }

    fn claim(&self, cache: &mut Cache, inode: Inode, block: u64, size: u64, is_unread: bool) {
        let range = self.range(block, size);
        let bytes = (range.end - range.start).next_multiple_of(PAGE_BYTES);
        cache.claim(inode, block, bytes, is_unread);
    }

    pub(crate) fn read(
        self: &Arc<Self>,
        inode: Inode,
        offset: u64,
        size: u32,
    ) -> io::Result<Vec<u8>> {
        let end = offset.saturating_add(size.into());
        let mut data = vec![0; end.min(self.size(inode)?).saturating_sub(offset) as usize];
        if !data.is_empty() {
            let _pin = self.download(inode, offset..end)?;
            let length = File::open(self.record.copy(inode))?.read_at(&mut data, offset)?;
            data.truncate(length);
        }
        Ok(data)
    }

    fn size(&self, inode: Inode) -> io::Result<u64> {
        Ok(self.tree.lock().node(inode)?.size)
    }

    /// Shows that the store still has this version, unless the cache has its start.
    pub(crate) fn download_start(self: &Arc<Self>, inode: Inode) -> io::Result<()> {
        self.download(inode, 0..1).map(drop)
    }

    /// Returns when the disk has these bytes. Sequential reads also start the next blocks.
    fn download(self: &Arc<Self>, inode: Inode, bytes: Range<u64>) -> io::Result<Pin<'_>> {
        let size = self.size(inode)?;
        let blocks = bytes.start / self.block_bytes..bytes.end.min(size).div_ceil(self.block_bytes);
        self.cache.lock().pin(inode, blocks.clone());
        let pin = Pin(self, inode, blocks.clone());
        for block in blocks {
            self.read_ahead(inode, block, size);
            let mut cache = self.cache.lock();
            loop {
                match cache.state(inode, block) {
                    State::Present => break cache.touch(inode, block, true),
                    State::Loading => self.arrived.wait(&mut cache),
                    State::Missing => {
                        self.claim(&mut cache, inode, block, size, false);
                        drop(cache);
                        self.download_block(inode, block)?;
                        cache = self.cache.lock();
                    }
                }
            }
        }
        Ok(pin)
    }

    fn read_ahead(self: &Arc<Self>, inode: Inode, block: u64, size: u64) {
        let mut cache = self.cache.lock();
        if block == 0 || cache.state(inode, block - 1) == State::Missing {
            return;
        }
        for next in (block + 1..size.div_ceil(self.block_bytes)).take(PARALLEL_REQUESTS) {
            // More would evict blocks before they are read.
            let has_room = cache.unread_bytes + self.block_bytes <= self.settings.cache_bytes / 2;
            if has_room && cache.state(inode, next) == State::Missing {
                self.claim(&mut cache, inode, next, size, true);
                let bucket = Arc::clone(self);
                let download = move || bucket.download_block(inode, next);
                if std::thread::Builder::new().spawn(download).is_err() {
                    cache.remove(inode, next);
                }
            }
        }
    }

    /// The caller has claimed the block.
    fn download_block(&self, inode: Inode, block: u64) -> io::Result<()> {
        self.trim();
        let result = self.with_space(|| {
            let ((node, _guard), file) = (self.hold(inode)?, self.open_copy(inode)?);
            let version = node.stored.as_ref().ok_or(errno(libc::ESTALE))?;
            let (key, range) = (node.key(), self.range(block, version.size));
            // The file was truncated after the read began.
            if range.is_empty() {
                return Ok(());
            }
            let found =
                self.request(|store| store.get(&key, range.clone(), Some(version), &file))?;
            found.map(drop).ok_or(errno(libc::ESTALE))
        });
        let mut cache = self.cache.lock();
        if result.is_ok() && cache.state(inode, block) == State::Loading {
            cache.touch(inode, block, false);
        } else {
            self.evict(&mut cache, inode, block);
        }
        self.arrived.notify_all();
        result
    }

    /// Fetches the start of whatever version has replaced a file. The kernel repeats a failed
    /// `open` only once, and that must succeed even if the file is replaced all the time.
    pub(crate) fn download_successor(&self, inode: Inode) -> io::Result<()> {
        let ((node, _guard), number) = (self.hold(inode)?, self.tree.lock().next_number());
        let (key, asked) = (node.kind.key(&node.path), Instant::now());
        let found = self.open_copy(number).and_then(|file| {
            self.request(|store| store.get(&key, 0..self.block_bytes, None, &file))
        });
        if let Ok(Some(version)) = &found {
            let mut tree = self.tree.lock();
            tree.observe(&node.path, Some((node.kind, version.clone())), asked);
            let is_it = |node: &&Node| node.stored.as_ref().is_some_and(|it| it.matches(version));
            if let Some(inode) = tree.find(&node.path).filter(is_it).map(|node| node.inode) {
                tree.node(inode)?.skips_lookup = true;
                let (mut cache, copy) = (self.cache.lock(), self.record.copy(number));
                if !cache.has_file(inode) && fs::rename(copy, self.record.copy(inode)).is_ok() {
                    self.claim(&mut cache, inode, 0, version.size, false);
                    cache.touch(inode, 0, true);
                }
            }
        }
        let _ = fs::remove_file(self.record.copy(number));
        self.trim();
        match found {
            Ok(Some(_)) => Ok(()),
            _ => self.compare(&node),
        }
    }

    /// Makes a file local, with at most `keep` bytes.
    pub(crate) fn make_local(self: &Arc<Self>, inode: Inode, keep: u64) -> io::Result<()> {
        if self.cache.lock().is_local(inode) {
            return Ok(());
        }
        let (_pin, size) = (self.download(inode, 0..keep)?, self.size(inode)?);
        self.with_space(|| {
            let mut cache = self.cache.lock();
            self.arrived
                .wait_while(&mut cache, |cache| cache.is_loading(inode));
            if !cache.is_local(inode) {
                set_size(&self.open_copy(inode)?, keep.min(size))?;
                cache.reset(inode, true);
            }
            Ok(())
        })
    }

    /// Lets a local file be evicted, if it is stored and nobody may write to it.
    pub(crate) fn cache_if_stored(&self, inode: Inode) {
        let mut tree = self.tree.lock();
        let is_stored = tree.is_linked(inode) && !tree.unsent.contains(&inode);
        if let Ok(node) = tree.node(inode)
            && is_stored
            && node.writers == 0
            && let mut cache = self.cache.lock()
            && cache.is_local(inode)
        {
            cache.reset(inode, false);
            for block in 0..node.size.div_ceil(self.block_bytes) {
                self.claim(&mut cache, inode, block, node.size, false);
                cache.touch(inode, block, true);
            }
            if node.size == 0 {
                let _ = fs::remove_file(self.record.copy(inode));
            }
        }
        drop(tree);
        self.trim();
    }

    /// Deletes the copies of files that nobody can reach any more.
    pub(crate) fn sweep(&self) {
        let unreachable = std::mem::take(&mut self.tree.lock().unreachable);
        for inode in unreachable {
            self.cache.lock().reset(inode, false);
            self.arrived.notify_all();
            let _ = fs::remove_file(self.record.copy(inode));
        }
    }

    /// The cache leaves at least as much of the disk free as it takes.
    fn trim(&self) {
        let disk = statvfs(&self.settings.directory);
        let free = disk.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        let half = self.cache.lock().bytes.saturating_add(free) / 2;
        self.trim_to(half.min(self.settings.cache_bytes));
    }

    fn trim_to(&self, limit: u64) {
        loop {
            let mut cache = self.cache.lock();
            let Some((inode, block)) = cache.victim(limit) else {
                return;
            };
            self.evict(&mut cache, inode, block);
        }
    }

    fn evict(&self, cache: &mut Cache, inode: Inode, block: u64) {
        cache.remove(inode, block);
        if !cache.has_file(inode) {
            let _ = fs::remove_file(self.record.copy(inode));
        } else if let Ok(file) = self.open_copy(inode) {
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let _ = fallocate(file, mode, block * self.block_bytes, self.block_bytes);
        }
    }

    /// Repeats work that has found the node's disk full, after emptying the cache.
    pub(crate) fn with_space<T>(&self, work: impl Fn() -> io::Result<T>) -> io::Result<T> {
        match work() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                self.sweep();
                self.trim_to(0);
                work()
            }
            result => result,
        }
    }
}

pub(crate) fn set_size(file: &File, size: u64) -> io::Result<()> {
    // ext4 writes a file to the disk when it is closed after a truncation to 0.
    if file.metadata()?.len() == size {
        return Ok(());
    }
    file.set_len(size)
}
