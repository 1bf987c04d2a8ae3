//! Creates and deletes files, links and directories.

use std::io;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use crate::bucket::Bucket;
use crate::files::{Access, add_open};
use crate::locks::Claim;
use crate::lookup::Need;
use crate::store::{Condition, Version};
use crate::tree::{INCOMPLETE, Inode, Kind, Node, Tree, check_new, errno, is_within, join};

impl Bucket {
    pub(crate) fn path(&self, parent: Inode, name: &str) -> io::Result<String> {
        Ok(join(&self.tree.lock().node(parent)?.path, name))
    }

    pub(crate) fn known(&self, path: &str) -> Option<Node> {
        self.tree.lock().find(path).cloned()
    }

    /// Creates a file or a link that is open for writing, with a reference of the kernel.
    pub(crate) fn create(
        self: &Arc<Self>,
        parent: Inode,
        name: &str,
        kind: Kind,
        access: Access,
    ) -> io::Result<Node> {
        self.check_writable()?;
        let inode = {
            let mut tree = self.tree.lock();
            let path = join(&tree.node(parent)?.path, name);
            check_new(&path, kind)?;
            self.remove_name(&mut tree, &path);
            let node = tree.insert(&path, kind, None, Instant::now());
            node.lookups = 1;
            let inode = node.inode;
            add_open(&mut tree, inode, access).map(|()| inode)?
        };
        let created = self.resize(inode, 0);
        created.inspect_err(|_| _ = self.remove_open(inode, true))?;
        let mut tree = self.tree.lock();
        let node = tree.node(inode)?;
        node.draft().is_rewritten = access == Access::Replace;
        Ok(node.clone())
    }

    pub(crate) fn create_link(
        self: &Arc<Self>,
        parent: Inode,
        name: &str,
        target: &[u8],
    ) -> io::Result<Node> {
        let inode = self
            .create(parent, name, Kind::Link, Access::Replace)?
            .inode;
        let written = self.write(inode, 0, target);
        self.remove_open(inode, true);
        self.release(inode).and(written)?;
        self.node(inode)
    }

    pub(crate) fn create_directory(&self, parent: Inode, name: &str) -> io::Result<Node> {
        let path = self.path(parent, name)?;
        check_new(&path, Kind::Directory).and(self.check_writable())?;
        let _guard = self.locks.take(Claim::Change(vec![path.clone()]));
        self.request(&path, |store| store.create_directory(&path))?;
        self.request(&path, |store| {
            store.delete(&format!("{path}{INCOMPLETE}"), &Condition::Any)
        })?;
        let mut tree = self.tree.lock();
        if tree.find(&path).is_some() {
            return Err(errno(libc::EEXIST));
        }
        tree.touch_parent(&path, SystemTime::now(), Instant::now());
        let node = tree.insert(
            &path,
            Kind::Directory,
            Some(Version::default()),
            Instant::now(),
        );
        (node.lookups, node.modified, node.is_recent) = (1, SystemTime::now(), true);
        Ok(node.clone())
    }

    /// Uploads what must reach the store before `moved` is renamed, or `lost` is deleted or
    /// replaced: all closed data, and also all open files if stored data is about to be lost.
    pub(crate) fn prepare_change(
        self: &Arc<Self>,
        moved: Option<&str>,
        lost: Option<&Node>,
    ) -> io::Result<()> {
        lost.map_or(Ok(()), |node| self.tree.lock().check_replaceable(node))?;
        let loses_data = lost
            .and_then(|node| node.stored.as_ref())
            .is_some_and(|stored| stored.size > 0);
        self.upload_all(|node| {
            let is_moved = moved.is_some_and(|top| is_within(&node.path, top));
            let is_lost = lost.is_some_and(|lost| lost.inode == node.inode);
            !is_lost && (node.writers == 0 || node.is_event_file() || is_moved || loses_data)
        })?;
        match lost {
            Some(node) if node.kind == Kind::Directory => {
                self.refresh(&node.path, Need::Current)?;
                if !self.tree.lock().directory(&node.path).entries.is_empty() {
                    return Err(errno(libc::ENOTEMPTY));
                }
            }
            // Its readers continue with the local copy, or get `ESTALE`.
            Some(node) if node.opens > 0 => drop(self.make_local(node.inode, u64::MAX)),
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn remove_name(&self, tree: &mut Tree, path: &str) {
        if let Some(node) = tree.find(path) {
            self.record.remove_unsent(node.inode);
        }
        tree.remove(path);
        tree.touch_parent(path, SystemTime::now(), Instant::now());
    }

    /// Deletes a file, a link or an empty directory.
    pub(crate) fn delete(self: &Arc<Self>, parent: Inode, name: &str) -> io::Result<()> {
        let node = self
            .known(&self.path(parent, name)?)
            .ok_or(errno(libc::ENOENT))?;
        self.prepare_change(None, Some(&node))?;
        let _guard = self.locks.take(Claim::Change(vec![node.path.clone()]));
        self.check_unmoved(parent, name, &node.path)?;
        self.request(&node.path, |store| match node.kind {
            Kind::Directory => store.delete_directory(&node.path),
            kind => store.delete(&kind.key(&node.path), &Condition::Any),
        })?;
        self.remove_name(&mut self.tree.lock(), &node.path);
        self.sweep();
        Ok(())
    }

    /// Makes the kernel repeat a call that has waited for the rename of a directory above it.
    pub(crate) fn check_unmoved(&self, parent: Inode, name: &str, path: &str) -> io::Result<()> {
        if self.path(parent, name)? != path {
            return Err(errno(libc::ESTALE));
        }
        Ok(())
    }
}
