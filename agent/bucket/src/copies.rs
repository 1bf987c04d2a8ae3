//! The private copies of the files that a mount changes. Such a file is *local*: all of it is on
//! the node's disk. The last few stay after their upload, so that an append needs no download.

use std::fs::{self, File};
use std::io::{self, Read};
use std::sync::Arc;

use parking_lot::MutexGuard;

use crate::bucket::Bucket;
use crate::cache::space;
use crate::tree::{Inode, Tree};

impl Bucket {
    /// No descriptor is kept, because all processes of a job can open more files than one may.
    pub(crate) fn open_copy(&self, inode: Inode) -> io::Result<File> {
        let mut options = File::options();
        options.read(true).write(true).open(self.record.copy(inode))
    }

    /// Makes a file local, with at most `keep` bytes. It stays so until [`Self::keep_if_stored`].
    pub(crate) fn make_local(self: &Arc<Self>, inode: Inode, keep: u64) -> io::Result<()> {
        let gate = self.gate(inode)?;
        let _filling = gate.filling.lock();
        self.tree.lock().kept.remove(inode);
        let node = self.node(inode)?;
        if node.is_local {
            return Ok(());
        }
        self.with_scratch(|mut file, path| {
            let (mut offset, size) = (0, keep.min(node.size));
            while offset < size {
                let part = self.part(inode, offset)?.file;
                match io::copy(&mut part.take(size - offset), &mut file)? {
                    0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                    length => offset += length,
                }
            }
            let mut tree = self.tree.lock();
            let node = tree.node(inode)?;
            fs::rename(path, self.record.copy(inode))?;
            node.is_local = true;
            Ok(())
        })
    }

    /// Lets a copy be deleted, if the store has it and nobody may write to it.
    pub(crate) fn keep_if_stored(&self, inode: Inode) {
        let mut tree = self.tree.lock();
        if let Some(node) = tree.get(inode).filter(|_| tree.is_spare(inode)) {
            let bytes = space(node.size.max(1));
            if bytes > self.working_bytes() {
                return self.delete_copies(tree, [inode]);
            }
            tree.kept.add(inode, bytes);
        }
        let surplus = tree.kept.surplus(self.working_bytes());
        self.delete_copies(tree, surplus);
    }

    /// Leaves those that have been opened for writing again.
    pub(crate) fn delete_copies(
        &self,
        mut tree: MutexGuard<'_, Tree>,
        inodes: impl IntoIterator<Item = Inode>,
    ) {
        let mut opened = Vec::new();
        for inode in inodes {
            if tree.is_spare(inode)
                && let Ok(node) = tree.node(inode)
            {
                node.is_local = false;
                // Freeing a large file takes long, and happens only when this is closed.
                if node.size > self.block_bytes {
                    opened.push(self.open_copy(inode));
                }
                let _ = fs::remove_file(self.record.copy(inode));
            }
        }
        drop(tree);
    }

    /// Deletes the copies of files that nobody can reach any more.
    pub(crate) fn sweep(&self) {
        let unreachable = std::mem::take(&mut self.tree.lock().unreachable);
        for inode in unreachable {
            self.tree.lock().kept.remove(inode);
            let _ = fs::remove_file(self.record.copy(inode));
        }
    }

    /// Repeats work that has found the node's disk full, after emptying the cache.
    pub(crate) fn with_space<T>(&self, work: impl Fn() -> io::Result<T>) -> io::Result<T> {
        match work() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                self.sweep();
                let mut tree = self.tree.lock();
                let kept = tree.kept.surplus(0);
                self.delete_copies(tree, kept);
                self.cache.trim_to(0);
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
