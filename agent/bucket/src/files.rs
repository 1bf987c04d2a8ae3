//! Opens, reads, writes and uploads files.

use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use crate::bucket::{Bucket, PARALLEL_REQUESTS, in_parallel};
use crate::content::{BLOCK_BYTES, Content};
use crate::store::{Version, seconds};
use crate::tree::{Inode, Kind, Node, Tree, errno};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    /// As with `O_TRUNC`.
    Replace,
}

impl Bucket {
    /// After `ESTALE`, the kernel looks the name up again and opens the new version.
    pub(crate) fn open(self: &Arc<Self>, inode: Inode, access: Access) -> io::Result<()> {
        if access == Access::Write && !self.node(inode)?.is_recent {
            // Appending to an outdated copy would lose another node's data.
            self.check(inode)?;
        }
        let writes = access != Access::Read;
        self.with_space(|| self.add_open(&mut self.tree.lock(), inode, writes))?;
        let opened = match access {
            Access::Read => self.download(inode, 0..1),
            Access::Write => Ok(()),
            Access::Replace => self.resize(inode, 0),
        };
        if opened.is_err() {
            self.remove_open(inode, writes);
            self.release(inode)?;
            self.check(inode)?;
        }
        opened
    }

    pub(crate) fn add_open(&self, tree: &mut Tree, inode: Inode, writes: bool) -> io::Result<()> {
        let (number, is_linked) = (tree.next_number(), tree.is_linked(inode));
        let node = tree.node(inode)?;
        // Data that is written to a replaced version would never be uploaded.
        if !is_linked && (node.opens == 0 || writes && node.writers == 0) {
            return Err(errno(libc::ESTALE));
        }
        if node.content.is_none() {
            let content = Content::create(self.record.copy(number), node.size)?;
            node.content = Some(Arc::new(content));
        }
        node.opens += 1;
        node.writers += u32::from(writes);
        tree.pin(inode);
        Ok(())
    }

    /// Never blocks. [`Self::release`] must follow.
    pub(crate) fn remove_open(&self, inode: Inode, writes: bool) {
        if let Ok(node) = self.tree.lock().node(inode) {
            node.opens = node.opens.saturating_sub(1);
            node.writers = node.writers.saturating_sub(writes.into());
        }
    }

    /// Uploads what `close` has not, such as the pages of a mapping, and trims the cache.
    pub(crate) fn release(&self, inode: Inode) -> io::Result<()> {
        let node = self.node(inode)?;
        if node.writers == 0 {
            self.upload(inode)?;
        }
        let status = node
            .content
            .and_then(|content| content.path.metadata().ok());
        let mut tree = self.tree.lock();
        tree.unpin(inode, status.map_or(0, |status| status.blocks() * 512));
        let _evicted = tree.evict(self.settings.cache_bytes);
        // Deleting a large file takes time.
        drop(tree);
        Ok(())
    }

    /// Opens a file for the duration of `work`.
    pub(crate) fn while_open<T>(
        self: &Arc<Self>,
        inode: Inode,
        access: Access,
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        self.open(inode, access)?;
        let result = work();
        self.remove_open(inode, access != Access::Read);
        self.release(inode).and(result)
    }

    fn content(&self, inode: Inode) -> io::Result<Arc<Content>> {
        let content = self.tree.lock().node(inode)?.content.clone();
        content.ok_or(errno(libc::ESTALE))
    }

    pub(crate) fn read(
        self: &Arc<Self>,
        inode: Inode,
        offset: u64,
        size: u32,
    ) -> io::Result<Vec<u8>> {
        self.download(inode, offset..offset.saturating_add(size.into()))?;
        let mut data = vec![0; size as usize];
        let length = self.content(inode)?.open()?.read_at(&mut data, offset)?;
        data.truncate(length);
        Ok(data)
    }

    /// Returns when the local copy has these bytes. Sequential reads also start the next blocks.
    pub(crate) fn download(self: &Arc<Self>, inode: Inode, bytes: Range<u64>) -> io::Result<()> {
        let content = self.content(inode)?;
        let blocks = bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES);
        for block in blocks.take_while(|_| !content.is_complete()) {
            if block > 0 && content.has(block - 1) {
                let ahead = (block + 1..).take(PARALLEL_REQUESTS);
                for next in ahead.filter(|next| content.claim(*next)) {
                    let (bucket, copy) = (Arc::clone(self), Arc::clone(&content));
                    let download = move || bucket.download_block(inode, &copy, next);
                    if std::thread::Builder::new().spawn(download).is_err() {
                        content.finish(next, false);
                    }
                }
            }
            while !content.has(block) {
                if content.claim(block) {
                    self.download_block(inode, &content, block)?;
                }
                content.wait(block);
            }
        }
        Ok(())
    }

    fn download_block(&self, inode: Inode, content: &Content, block: u64) -> io::Result<()> {
        let result = self.with_space(|| {
            let ((node, _guard), file) = (self.hold(inode)?, content.open()?);
            let key = node.kind.key(&node.path);
            let found = self.request(|store| store.get(&key, content.range(block), &file))?;
            let mut source = content.source.lock();
            let same = found.filter(|version| version.matches(&source));
            *source = same.ok_or(errno(libc::ESTALE))?;
            Ok(())
        });
        content.finish(block, result.is_ok());
        result
    }

    /// Writes only if that needs no waiting for the store.
    pub(crate) fn try_write(
        &self,
        inode: Inode,
        offset: u64,
        data: &[u8],
    ) -> Option<io::Result<()>> {
        let content = self.content(inode).ok().filter(|copy| copy.is_complete())?;
        let _changing = content.changing.try_lock()?;
        Some(self.change(inode, &content, |file| file.write_all_at(data, offset)))
    }

    pub(crate) fn write(
        self: &Arc<Self>,
        inode: Inode,
        offset: u64,
        data: &[u8],
    ) -> io::Result<()> {
        self.download(inode, 0..u64::MAX)?;
        let content = self.content(inode)?;
        let _changing = content.changing.lock();
        self.change(inode, &content, |file| file.write_all_at(data, offset))
    }

    pub(crate) fn resize(self: &Arc<Self>, inode: Inode, size: u64) -> io::Result<()> {
        self.download(inode, 0..size)?;
        let content = self.content(inode)?;
        let _changing = content.changing.lock();
        self.change(inode, &content, |file| {
            content.detach();
            // ext4 writes a file to the disk when it is closed after a truncation to 0.
            if file.metadata()?.len() == size {
                return Ok(());
            }
            file.set_len(size)
        })
    }

    pub(crate) fn set_time(self: &Arc<Self>, inode: Inode, time: SystemTime) -> io::Result<()> {
        let node = self.node(inode)?;
        let set = || {
            self.tree
                .lock()
                .node(inode)
                .map(|node| node.modified = time)
        };
        if !self.settings.stores_times
            || node.kind != Kind::File
            || seconds(node.modified) == seconds(time)
        {
            return set();
        }
        self.while_open(inode, Access::Write, || {
            self.write(inode, 0, &[]).and_then(|()| set())
        })
    }

    /// The caller holds `content.changing`.
    fn change(
        &self,
        inode: Inode,
        content: &Content,
        apply: impl Fn(&std::fs::File) -> io::Result<()>,
    ) -> io::Result<()> {
        self.check_writable()?;
        let file = content.open()?;
        let result = self.with_space(|| {
            let mut tree = self.tree.lock();
            if !tree.unsent.contains(&inode) && tree.is_linked(inode) {
                self.record
                    .add_unsent(&content.path, &tree.node(inode)?.path)?;
                tree.unsent.insert(inode);
            }
            drop(tree);
            apply(&file)
        });
        let (size, mut tree) = (file.metadata()?.len(), self.tree.lock());
        let node = tree.node(inode)?;
        (node.size, node.modified, node.is_recent) = (size, SystemTime::now(), true);
        result
    }

    /// For each `close` of a descriptor that is open for writing.
    pub(crate) fn flush(&self, inode: Inode) -> io::Result<()> {
        let node = self.node(inode)?;
        // For `>`, a shell truncates the file and closes a copy of the descriptor. That must not
        // replace the object before its new contents exist.
        if node.size == 0 && node.stored.is_some() {
            return Ok(());
        }
        self.upload(inode)
    }

    /// Returns when the store has everything that was written to the file.
    pub(crate) fn upload(&self, inode: Inode) -> io::Result<()> {
        let is_unsent = || self.tree.lock().unsent.contains(&inode);
        let Some(content) = self.content(inode).ok().filter(|_| is_unsent()) else {
            return Ok(());
        };
        let _changing = content.changing.lock();
        // The file may have been uploaded or deleted meanwhile.
        let Some((node, _guard)) = self.hold(inode).ok().filter(|_| is_unsent()) else {
            return Ok(());
        };
        self.check_writable()?;
        let key = node.kind.key(&node.path);
        let put = || {
            content.open()?.set_modified(node.modified)?;
            let sent = self.request(|store| store.put(&key, &content.path))?;
            sent.ok_or(io::Error::from(io::ErrorKind::NotFound))
        };
        put()
            .map_err(|why| self.fail(&format!("the store refused the upload of {key} ({why})")))?;
        self.adopt_version(&node);
        self.record.remove_unsent(&content.path);
        self.tree.lock().unsent.remove(&inode);
        Ok(())
    }

    /// Uploads the unsent files that `is_due` selects.
    pub(crate) fn upload_all(&self, is_due: impl Fn(&Node) -> bool) -> io::Result<()> {
        let mut due: Vec<Inode> = self.tree.lock().unsent.iter().copied().collect();
        due.retain(|inode| self.node(*inode).is_ok_and(|node| is_due(&node)));
        in_parallel(&due, |inode| self.upload(*inode))?;
        self.check_writable()
    }

    /// Asks for the version of an object that this mount has just written, to keep its copy valid.
    pub(crate) fn adopt_version(&self, node: &Node) {
        let found = self.request(|store| store.stat(&node.kind.key(&node.path)));
        let version = found.ok().flatten().unwrap_or(Version {
            // Matches no object, so that the file is downloaded again.
            modified: Some(SystemTime::UNIX_EPOCH),
            ..Version::default()
        });
        if let Some(content) = &node.content {
            content.source.lock().modified = None;
        }
        let size = node.size;
        if let Ok(node) = self.tree.lock().node(node.inode) {
            (node.stored, node.checked) = (Some(Version { size, ..version }), Instant::now());
        }
    }
}
