//! Opens, changes and closes files.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use parking_lot::MutexGuard;

use crate::bucket::Bucket;
use crate::closer::Closing;
use crate::copies::set_size;
use crate::draft::Gate;
use crate::store::seconds;
use crate::tree::{Inode, Kind, Node, Tree, errno, is_stale};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    /// As with `O_APPEND`.
    Append,
    /// As with `O_TRUNC`.
    Replace,
}

#[derive(Debug, Clone, Copy)]
enum Change<'a> {
    Write(u64, &'a [u8]),
    Resize(u64),
}

impl Change<'_> {
    /// The first byte that it affects.
    fn start(self) -> u64 {
        let (Change::Write(start, _) | Change::Resize(start)) = self;
        start
    }

    fn apply(self, file: &File) -> io::Result<()> {
        match self {
            Change::Write(offset, data) => file.write_all_at(data, offset),
            Change::Resize(size) => set_size(file, size),
        }
    }
}

impl Bucket {
    /// Opens a file for reading, if that needs no waiting.
    pub(crate) fn try_open(&self, inode: Inode) -> bool {
        let is_ready = |node: Node| {
            node.fetched_for.is_empty()
                && !self.is_overdue(&self.tree.lock(), &node)
                && self.has_start(&node)
        };
        !self.settings.is_for_requests
            && self.node(inode).is_ok_and(is_ready)
            && add_open(&mut self.tree.lock(), inode, Access::Read).is_ok()
    }

    /// After `ESTALE`, the kernel looks the name up again and opens the new version. `caller`: the
    /// thread that opens it.
    pub(crate) fn open(
        self: &Arc<Self>,
        inode: Inode,
        access: Access,
        caller: u32,
    ) -> io::Result<()> {
        let node = self.node(inode)?;
        let is_overdue = self.is_overdue(&self.tree.lock(), &node);
        // A change to an outdated version would be a conflict, and a download declares nothing.
        if node.is_name_cached && (access != Access::Read || self.settings.is_for_requests) {
            self.check(inode)?;
        } else if is_overdue {
            self.revalidate(&node)?;
        }
        if access == Access::Replace {
            self.tree.lock().check_replaceable(&node)?;
        }
        let added = {
            let mut tree = self.tree.lock();
            (tree.node(inode)?.fetched_for).retain(|open| open.thread != caller);
            add_open(&mut tree, inode, access)
        };
        let opened = added.and_then(|()| {
            let opened = match access {
                Access::Read | Access::Write => self.download_start(inode),
                // The first write may come when the store no longer has this version.
                Access::Append => self.make_local(inode, u64::MAX),
                Access::Replace => self.resize(inode, 0),
            };
            if opened.is_err() {
                self.remove_open(inode, access != Access::Read);
                self.release(inode)?;
            }
            opened
        });
        if opened.as_ref().is_err_and(is_stale) {
            self.download_successor(inode, caller, access != Access::Read)?;
        }
        opened
    }

    /// Never blocks. Returns whether [`Self::release`] must follow.
    pub(crate) fn remove_open(&self, inode: Inode, writes: bool) -> bool {
        let mut tree = self.tree.lock();
        if let Ok(node) = tree.node(inode) {
            node.opens = node.opens.saturating_sub(1);
            node.writers = node.writers.saturating_sub(writes.into());
        }
        tree.forget(inode, 0);
        writes || !tree.unreachable.is_empty()
    }

    /// Uploads what `close` has not, such as the pages of a mapping.
    pub(crate) fn release(&self, inode: Inode) -> io::Result<()> {
        self.sweep();
        if self.node(inode).is_ok_and(|node| node.writers == 0) && !self.defers(inode) {
            self.upload(inode)?;
        }
        self.keep_if_stored(inode);
        Ok(())
    }

    /// Opens a file for the duration of `work`.
    pub(crate) fn while_open<T>(
        self: &Arc<Self>,
        inode: Inode,
        access: Access,
        caller: u32,
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        self.open(inode, access, caller)?;
        let result = work();
        self.remove_open(inode, access != Access::Read);
        self.release(inode).and(result)
    }

    pub(crate) fn gate(&self, inode: Inode) -> io::Result<Arc<Gate>> {
        Ok(Arc::clone(&self.tree.lock().node(inode)?.draft().gate))
    }

    /// Writes only if that needs no waiting for the store.
    pub(crate) fn try_write(
        &self,
        inode: Inode,
        offset: u64,
        data: &[u8],
    ) -> Option<io::Result<()>> {
        let gate = self.gate(inode).ok()?;
        let is_local = self.tree.lock().get(inode)?.is_local;
        let frozen = gate.frozen.try_lock();
        let frozen = frozen.filter(|frozen| is_local && offset >= **frozen)?;
        Some(self.apply(inode, Change::Write(offset, data), &frozen))
    }

    pub(crate) fn write(
        self: &Arc<Self>,
        inode: Inode,
        offset: u64,
        data: &[u8],
    ) -> io::Result<()> {
        self.make_local(inode, u64::MAX)?;
        self.change(inode, Change::Write(offset, data))
    }

    pub(crate) fn resize(self: &Arc<Self>, inode: Inode, size: u64) -> io::Result<()> {
        self.check_writable()?;
        self.make_local(inode, size)?;
        self.change(inode, Change::Resize(size)).inspect_err(|_| {
            let mut tree = self.tree.lock();
            // The copy is already cut short, and the store has the whole file.
            if !tree.unsent.contains(&inode)
                && tree.is_linked(inode)
                && let Ok(node) = tree.node(inode)
            {
                node.is_local = false;
                let _ = std::fs::remove_file(self.record.copy(inode));
            }
        })
    }

    pub(crate) fn set_time(
        self: &Arc<Self>,
        inode: Inode,
        time: SystemTime,
        caller: u32,
    ) -> io::Result<()> {
        let node = self.node(inode)?;
        let set = || {
            self.tree
                .lock()
                .node(inode)
                .map(|node| node.modified = time)
        };
        if !self.settings.is_for_requests
            || node.kind != Kind::File
            || seconds(node.modified) == seconds(time)
        {
            return set();
        }
        self.while_open(inode, Access::Write, caller, || {
            self.write(inode, 0, &[]).and_then(|()| set())
        })
    }

    fn change(&self, inode: Inode, change: Change<'_>) -> io::Result<()> {
        let gate = self.gate(inode)?;
        let mut frozen = gate.frozen.lock();
        gate.thawed
            .wait_while(&mut frozen, |frozen| change.start() < *frozen);
        self.apply(inode, change, &frozen)
    }

    fn apply(&self, inode: Inode, change: Change<'_>, _: &MutexGuard<'_, u64>) -> io::Result<()> {
        self.check_writable()?;
        let file = self.open_copy(inode)?;
        self.with_space(|| {
            let mut tree = self.tree.lock();
            if !tree.unsent.contains(&inode) && tree.is_linked(inode) {
                self.record.add_unsent(inode, &tree.node(inode)?.path)?;
                tree.unsent.insert(inode);
            }
            Ok(())
        })?;
        let result = self.with_space(|| change.apply(&file));
        let (size, mut tree) = (file.metadata()?.len(), self.tree.lock());
        let node = tree.node(inode)?;
        (node.size, node.modified, node.is_recent) = (size, SystemTime::now(), true);
        let draft = node.draft();
        draft.changed.get_or_insert_with(Instant::now);
        draft.is_written = !matches!(change, Change::Resize(0));
        if !draft.is_written {
            draft.is_rewritten = true;
            draft.suffix.clear();
        }
        result
    }

    /// Whether a `close` leaves the upload to the background: only for an append to an event file.
    fn defers(&self, inode: Inode) -> bool {
        let is_deferred = |node: &Node| {
            let mut draft = node.draft.iter();
            node.is_event_file()
                && node.stored.is_some()
                && draft.any(|draft| draft.is_appended && !draft.is_rewritten)
        };
        !self.settings.is_for_requests && self.tree.lock().get(inode).is_some_and(is_deferred)
    }

    /// Whether a `close` has nothing to wait for.
    pub(crate) fn try_flush(&self, inode: Inode, access: Access) -> bool {
        let is_unsent = self.tree.lock().unsent.contains(&inode);
        // After a failure, `close` reports it.
        !is_unsent
            || access == Access::Append && self.check_writable().is_ok() && self.defers(inode)
    }

    /// For each `close` of a descriptor that is open for writing.
    pub(crate) fn flush(
        &self,
        inode: Inode,
        closing: impl FnOnce(&Node) -> Closing,
    ) -> io::Result<()> {
        let node = self.node(inode)?;
        match closing(&node) {
            Closing::Inherited | Closing::Duplicate => return Ok(()),
            Closing::Killed => self.keep_apart(inode)?,
            Closing::Last => {}
        }
        self.upload(inode)
    }
}

pub(crate) fn add_open(tree: &mut Tree, inode: Inode, access: Access) -> io::Result<()> {
    let (is_linked, is_unsent) = (tree.is_linked(inode), tree.unsent.contains(&inode));
    let (node, writes) = (tree.node(inode)?, access != Access::Read);
    // Data that is written to a replaced version would never be uploaded.
    if !is_linked && (node.opens == 0 || writes && node.writers == 0) {
        return Err(errno(libc::ESTALE));
    }
    node.opens += 1;
    if !writes {
        let path = node.path.clone();
        tree.denied.remove(&path);
        return Ok(());
    }
    node.writers += 1;
    let is_first = node.writers == 1;
    let draft = node.draft();
    draft.is_rewritten &= !is_first || is_unsent;
    draft.is_appended = access == Access::Append || draft.is_appended && !is_first;
    Ok(())
}
