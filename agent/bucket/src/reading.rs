//! Reads a file from its local copy, or through the node's cache from the store.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::bucket::{Bucket, PARALLEL_REQUESTS};
use crate::cache::Name;
use crate::copies::set_size;
use crate::store::Version;
use crate::tree::{Inode, Node, RepeatedOpen, errno, is_stale};

/// How soon the kernel repeats an `open` that has met an outdated version.
const REPEATED_WITHIN: Duration = Duration::from_secs(1);
const SUCCESSORS_MAX: usize = 8;

/// A file on the node's disk, and where it starts in the mount's file.
pub(crate) struct Part {
    pub(crate) file: File,
    start: u64,
}

impl Bucket {
    fn range(&self, block: u64, size: u64) -> Range<u64> {
        size.min(block * self.block_bytes)..size.min((block + 1) * self.block_bytes)
    }

    /// Only a mount that has seen this version can know the name.
    fn name(&self, key: &str, version: &Version, block: u64) -> Name {
        let (scope, range) = (&self.settings.cache_scope, self.range(block, version.size));
        let version = match &version.tag {
            Some(tag) => format!("{tag:?} {}", version.size),
            // A size and a time in seconds are too little evidence for another job.
            None => format!("{:?} {version:?}", self.began),
        };
        Name::of(&format!("{scope:?} {key:?} {version} {range:?}"))
    }

    fn name_in(&self, node: &Node, block: u64) -> Option<Name> {
        Some(self.name(&node.key(), node.stored.as_ref()?, block))
    }

    pub(crate) fn read(
        self: &Arc<Self>,
        inode: Inode,
        offset: u64,
        size: u32,
    ) -> io::Result<Vec<u8>> {
        let end = offset.saturating_add(size.into());
        let mut data = vec![0; end.min(self.node(inode)?.size).saturating_sub(offset) as usize];
        let mut done = 0;
        while done < data.len() {
            let at = offset + done as u64;
            let part = self.part(inode, at)?;
            match part.file.read_at(&mut data[done..], at - part.start)? {
                // The file was truncated after the read began.
                0 => data.truncate(done),
                length => done += length,
            }
        }
        Ok(data)
    }

    /// The part that has this byte. Sequential reads also start the next blocks.
    pub(crate) fn part(self: &Arc<Self>, inode: Inode, offset: u64) -> io::Result<Part> {
        let (node, block) = (self.node(inode)?, offset / self.block_bytes);
        if !node.is_local && node.size > self.block_bytes {
            self.read_ahead(&node, block, offset.is_multiple_of(self.block_bytes));
        }
        match self.on_disk(&node, block) {
            Some(part) => Ok(part),
            None => self.download(inode, block),
        }
    }

    fn on_disk(&self, node: &Node, block: u64) -> Option<Part> {
        if node.is_local {
            let file = File::open(self.record.copy(node.inode)).ok()?;
            return Some(Part { file, start: 0 });
        }
        let file = self.cache.open(self.name_in(node, block)?)?;
        let Range { start, end } = self.range(block, node.stored.as_ref()?.size);
        let is_whole = file.metadata().ok()?.len() == end - start;
        is_whole.then_some(Part { file, start })
    }

    /// Whether the node's disk has the start of the file.
    pub(crate) fn has_start(&self, node: &Node) -> bool {
        let is_cached = || self.name_in(node, 0).is_some_and(|it| self.cache.has(it));
        node.is_local || node.size == 0 || is_cached()
    }

    /// Shows that the store still has this version, unless the node has its start.
    pub(crate) fn download_start(&self, inode: Inode) -> io::Result<()> {
        if self.has_start(&self.node(inode)?) {
            return Ok(());
        }
        self.download(inode, 0).map(drop)
    }

    fn read_ahead(self: &Arc<Self>, node: &Node, block: u64, is_at_start: bool) {
        let is_cached = |name: &Name| self.cache.has(*name);
        let name = |block| self.name_in(node, block);
        name(block).inspect(|name| _ = self.unread.lock().remove(name));
        if !is_at_start || !block.checked_sub(1).and_then(name).iter().any(is_cached) {
            return;
        }
        // More would evict blocks before they are read.
        let most = (self.cache_limit() / 2 / self.block_bytes) as usize;
        let mut unread = self.unread.lock();
        if unread.len() >= most {
            unread.retain(|name, has_arrived| !*has_arrived || is_cached(name));
        }
        let next = (block + 1..node.size.div_ceil(self.block_bytes)).take(PARALLEL_REQUESTS);
        for (next, name) in next.filter_map(|next| Some((next, name(next)?))) {
            if unread.len() >= most || unread.contains_key(&name) || is_cached(&name) {
                continue;
            }
            let (bucket, inode) = (Arc::clone(self), node.inode);
            // The program's own read reports a failure.
            let download = move || {
                let _ = bucket.download(inode, next);
                (bucket.unread.lock().entry(name)).and_modify(|has_arrived| *has_arrived = true);
            };
            if std::thread::Builder::new().spawn(download).is_ok() {
                unread.insert(name, false);
            }
        }
    }

    fn download(&self, inode: Inode, block: u64) -> io::Result<Part> {
        let (node, _guard) = self.hold(inode)?;
        let name = self.name_in(&node, block);
        // Without it, the block may merely be downloaded twice.
        let _claim = name.map(|name| self.cache.claim(name));
        if let Some(part) = self.on_disk(&node, block) {
            return Ok(part);
        }
        let version = node.stored.as_ref().ok_or(errno(libc::ESTALE))?;
        let Range { start, end } = self.range(block, version.size);
        if start == end {
            let file = File::open("/dev/null")?;
            return Ok(Part { file, start });
        }
        let fetched = self.fetch(&node.key(), block, Some(version));
        let fetched = fetched.and_then(|found| found.ok_or(errno(libc::ESTALE)));
        if fetched.as_ref().is_err_and(is_stale) {
            // Whatever the user has declared, the next `open` must ask.
            self.tree.lock().node(inode)?.is_recent = true;
        }
        let (file, _) = fetched?;
        Ok(Part { file, start })
    }

    /// Downloads a block of one version, or of any, and offers it to the cache. `None`: there is no
    /// such object.
    fn fetch(
        &self,
        key: &str,
        block: u64,
        of: Option<&Version>,
    ) -> io::Result<Option<(File, Version)>> {
        let range = self.range(block, of.map_or(u64::MAX, |version| version.size));
        self.with_scratch(|file, path| {
            let found = self.request(key, |store| store.get(key, range.clone(), of, file))?;
            let Some(found) = found else {
                return Ok(None);
            };
            let version = of.cloned().unwrap_or(found);
            let (name, range) = (
                self.name(key, &version, block),
                self.range(block, version.size),
            );
            // A repeated request may have followed a part of a longer version.
            set_size(file, range.end - range.start)?;
            if !self.cache.has(name) {
                let _ = self.cache.insert(name, path, range.end - range.start);
                // A block is read in many pieces, so the newest always stays.
                self.cache.trim_to(self.cache_limit().max(self.block_bytes));
            }
            Ok(Some((file.try_clone()?, version)))
        })
    }

    /// Fetches the start of whatever version has replaced a file. The kernel repeats a failed
    /// `open` only once, and that must succeed even if the file is replaced all the time. `caller`:
    /// the thread that is opening it.
    pub(crate) fn download_successor(
        &self,
        inode: Inode,
        caller: u32,
        writes: bool,
    ) -> io::Result<()> {
        let (node, _guard) = self.hold(inode)?;
        // Another thread may find a later version meanwhile, or still be opening the outdated one.
        for _ in 0..SUCCESSORS_MAX {
            let asked = Instant::now();
            let Ok(Some((_, version))) = self.fetch(&node.kind.key(&node.path), 0, None) else {
                break;
            };
            let mut tree = self.tree.lock();
            tree.observe(&node.path, Some((node.kind, version.clone())), asked);
            let is_it = |node: &&Node| {
                tree.is_written(node) && node.is_local
                    || !node.fetched_for.is_empty()
                    || node.stored.as_ref().is_some_and(|it| it.matches(&version))
            };
            if let Some(inode) = tree.find(&node.path).filter(is_it).map(|node| node.inode) {
                tree.node(inode)?.fetched_for.push(RepeatedOpen {
                    thread: caller,
                    writes,
                    until: Instant::now() + REPEATED_WITHIN,
                });
                return Ok(());
            }
        }
        self.compare(&node)
    }

    fn cache_limit(&self) -> u64 {
        self.cache.limit(self.working_bytes())
    }

    /// Gives `work` a new file, which is deleted afterwards unless it has been moved.
    pub(crate) fn with_scratch<T>(
        &self,
        work: impl Fn(&File, &Path) -> io::Result<T>,
    ) -> io::Result<T> {
        self.with_space(|| {
            let number = self.tree.lock().next_number();
            let path = self.record.copy(number);
            let result = work(&File::create_new(&path)?, &path);
            let _ = fs::remove_file(path);
            result
        })
    }
}
