//! What a mount knows about names and inodes. Sends no request, and reads no clock.
//!
//! An object that another node has replaced gets a new inode. Neither the kernel's cache nor an
//! open file can therefore mix two versions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use crate::content::Content;
use crate::store::{Version, seconds};

pub(crate) type Inode = u64;
pub(crate) const ROOT: Inode = 1;
/// Ends the key of a symbolic link, as with `rclone --links`.
pub(crate) const LINK_SUFFIX: &str = ".rclonelink";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Directory,
    File,
    Link,
}

impl Kind {
    pub(crate) fn key(self, path: &str) -> String {
        match self {
            Kind::Link => format!("{path}{LINK_SUFFIX}"),
            Kind::Directory | Kind::File => path.to_owned(),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) inode: Inode,
    pub(crate) path: String,
    pub(crate) kind: Kind,
    /// The size and the modification time that programs see.
    pub(crate) size: u64,
    pub(crate) modified: SystemTime,
    /// `None`: a file that was never uploaded.
    pub(crate) stored: Option<Version>,
    /// When the store was last known to agree.
    pub(crate) checked: Instant,
    /// Whether the file is newer than the mount or is the job's own, and so may well change.
    pub(crate) is_recent: bool,
    pub(crate) content: Option<Arc<Content>>,
    /// The kernel's references, its open files, and those that are open for writing.
    pub(crate) lookups: u64,
    pub(crate) opens: u32,
    pub(crate) writers: u32,
    /// Its key in `Tree::closed`.
    closed_as: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Directory {
    pub(crate) listed: Option<Instant>,
    pub(crate) entries: BTreeMap<String, Inode>,
    /// When the newest listing was requested, and each later request that found nothing. A slow
    /// response to an earlier request must not bring a deleted name back.
    asked: Option<Instant>,
    missing: BTreeMap<String, Instant>,
}

impl Directory {
    /// Records that all names of a listing have been observed.
    pub(crate) fn set_listed(&mut self, asked: Instant, now: Instant) {
        (self.listed, self.asked) = (Some(now), self.asked.max(Some(asked)));
        self.missing.retain(|_, since| *since > asked);
    }
}

#[derive(Debug)]
pub(crate) struct Tree {
    nodes: HashMap<Inode, Node>,
    /// By path, so that a directory keeps working while the store lacks it.
    directories: BTreeMap<String, Directory>,
    /// The files with data that the store does not have.
    pub(crate) unsent: BTreeSet<Inode>,
    /// The closed files with a local copy and its size, from the least recently used.
    closed: BTreeMap<u64, (Inode, u64)>,
    closed_bytes: u64,
    counter: u64,
    pub(crate) began: SystemTime,
    own_directory: Option<String>,
}

pub(crate) fn join(directory: &str, name: &str) -> String {
    if directory.is_empty() {
        return name.to_owned();
    }
    format!("{directory}/{name}")
}

/// The directory and the name.
pub(crate) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

pub(crate) fn is_within(path: &str, top: &str) -> bool {
    let rest = path.strip_prefix(top);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub(crate) fn errno(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

impl Tree {
    pub(crate) fn new(began: SystemTime, now: Instant, own_directory: Option<String>) -> Self {
        let mut tree = Self {
            nodes: HashMap::new(),
            directories: BTreeMap::new(),
            unsent: BTreeSet::new(),
            closed: BTreeMap::new(),
            closed_bytes: 0,
            counter: ROOT - 1,
            began,
            own_directory,
        };
        tree.insert("", Kind::Directory, None, now).lookups = u64::MAX;
        tree.directories.clear();
        tree
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(crate) fn node(&mut self, inode: Inode) -> io::Result<&mut Node> {
        self.nodes.get_mut(&inode).ok_or(errno(libc::ESTALE))
    }

    pub(crate) fn directory(&mut self, path: &str) -> &mut Directory {
        self.directories.entry(path.to_owned()).or_default()
    }

    pub(crate) fn find(&self, path: &str) -> Option<&Node> {
        let (parent, name) = split(path);
        self.nodes
            .get(self.directories.get(parent)?.entries.get(name)?)
    }

    /// Whether the inode still has its name.
    pub(crate) fn is_linked(&self, inode: Inode) -> bool {
        let named = self
            .nodes
            .get(&inode)
            .and_then(|node| self.find(&node.path));
        named.is_some_and(|node| node.inode == inode)
    }

    /// Whether this mount's version of the file counts, whatever the store has.
    pub(crate) fn is_written(&self, node: &Node) -> bool {
        node.writers > 0 || self.unsent.contains(&node.inode)
    }

    /// The nodes at and below a path.
    pub(crate) fn subtree(&self, top: &str) -> Vec<Node> {
        // `0` is the character after `/`.
        let below = self.directories.range(format!("{top}/")..format!("{top}0"));
        let directories = self.directories.get_key_value(top).into_iter().chain(below);
        let inodes = directories.flat_map(|(_, directory)| directory.entries.values());
        let nodes = inodes.filter_map(|inode| self.nodes.get(inode));
        self.find(top).into_iter().chain(nodes).cloned().collect()
    }

    /// Adds a node. The path must be free.
    pub(crate) fn insert(
        &mut self,
        path: &str,
        kind: Kind,
        stored: Option<Version>,
        now: Instant,
    ) -> &mut Node {
        let (inode, (parent, name)) = (self.next_number(), split(path));
        self.directory(parent)
            .entries
            .insert(name.to_owned(), inode);
        let modified = stored.as_ref().and_then(|version| version.modified);
        let modified = modified.unwrap_or(self.began);
        let is_own = parent
            .split('/')
            .any(|name| Some(name) == self.own_directory.as_deref());
        self.nodes.entry(inode).or_insert(Node {
            inode,
            path: path.to_owned(),
            kind,
            size: stored.as_ref().map_or(0, |version| version.size),
            modified,
            stored,
            checked: now,
            is_recent: kind != Kind::Directory
                && (is_own || seconds(modified) >= seconds(self.began)),
            content: None,
            lookups: 0,
            opens: 0,
            writers: 0,
            closed_as: 0,
        })
    }

    /// Records what a request that was sent at `asked` has found at a path.
    pub(crate) fn observe(&mut self, path: &str, found: Option<(Kind, Version)>, asked: Instant) {
        let known = self.find(path).map(|node| node.inode);
        if let Some(node) = known.and_then(|inode| self.nodes.get_mut(&inode))
            && let (Some((kind, version)), Some(stored)) = (&found, &mut node.stored)
            && node.kind == *kind
            && stored.matches(version)
        {
            if let (None, Some(modified)) = (stored.modified, version.modified) {
                (stored.modified, node.modified) = (Some(modified), modified);
            }
            stored.hash = stored.hash.take().or_else(|| version.hash.clone());
            node.checked = node.checked.max(asked);
            return;
        }
        if known.is_some() {
            let is_newer = |node: &Node| node.checked > asked || self.is_written(node);
            if self.subtree(path).iter().any(is_newer) {
                return;
            }
            self.remove(path);
        }
        let (parent, name) = split(path);
        let directory = self.directory(parent);
        let newest = directory.missing.get(name).copied().max(directory.asked);
        match found {
            _ if known.is_none() && newest > Some(asked) => {}
            None => drop(directory.missing.insert(name.to_owned(), asked)),
            Some((kind, version)) => {
                let node = self.insert(path, kind, Some(version), asked);
                node.is_recent |= known.is_some() && kind != Kind::Directory;
            }
        }
    }

    /// Takes the names at and below a path away, and returns their nodes.
    fn unlink(&mut self, top: &str) -> Vec<Node> {
        let nodes = self.subtree(top);
        for node in &nodes {
            let (parent, name) = split(&node.path);
            if let Some(directory) = self.directories.get_mut(parent) {
                directory.entries.remove(name);
            }
            self.directories.remove(&node.path);
        }
        nodes
    }

    pub(crate) fn remove(&mut self, top: &str) {
        for node in self.unlink(top) {
            self.unsent.remove(&node.inode);
            self.forget(node.inode, 0);
        }
    }

    /// The new path must be free.
    pub(crate) fn rename(&mut self, from: &str, to: &str, now: Instant) {
        for Node { inode, path, .. } in self.unlink(from) {
            let path = format!("{to}{}", &path[from.len()..]);
            let (parent, name) = split(&path);
            self.directory(parent)
                .entries
                .insert(name.to_owned(), inode);
            if let Ok(node) = self.node(inode) {
                (node.path, node.checked) = (path, now);
                node.is_recent = node.kind != Kind::Directory;
            }
        }
    }

    /// Drops references of the kernel, and whatever can no longer be reached.
    pub(crate) fn forget(&mut self, inode: Inode, lookups: u64) {
        let is_linked = self.is_linked(inode);
        let Ok(node) = self.node(inode) else { return };
        node.lookups = node.lookups.saturating_sub(lookups);
        if !is_linked && node.opens == 0 {
            let is_unused = node.lookups == 0;
            node.content = None;
            self.pin(inode);
            if is_unused {
                self.nodes.remove(&inode);
            }
        }
    }

    /// Keeps a file's local copy from being evicted.
    pub(crate) fn pin(&mut self, inode: Inode) {
        let key = self.node(inode).map_or(0, |node| node.closed_as);
        self.closed_bytes -= self.closed.remove(&key).map_or(0, |(_, bytes)| bytes);
    }

    /// Lets a file's local copy be evicted, if the file is closed and stored.
    pub(crate) fn unpin(&mut self, inode: Inode, bytes: u64) {
        self.pin(inode);
        let (key, is_unsent) = (self.next_number(), self.unsent.contains(&inode));
        if let Ok(node) = self.node(inode)
            && node.opens == 0
            && !is_unsent
        {
            node.closed_as = key;
            self.closed.insert(key, (inode, bytes));
            self.closed_bytes += bytes;
        }
        self.forget(inode, 0);
    }

    /// Takes the least recently used copies, until those of closed files fit into `bytes`. Dropping
    /// them deletes their files.
    pub(crate) fn evict(&mut self, bytes: u64) -> Vec<Arc<Content>> {
        let mut evicted = Vec::new();
        while self.closed_bytes > bytes
            && let Some((_, (inode, freed))) = self.closed.pop_first()
        {
            self.closed_bytes -= freed;
            evicted.extend(self.node(inode).ok().and_then(|node| node.content.take()));
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_slow_response_brings_no_deleted_name_back() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let file = || Some((Kind::File, Version::default()));
        let mut tree = Tree::new(SystemTime::now(), start, None);
        tree.observe("a", None, at(2));
        tree.observe("a", file(), at(1));
        assert!(tree.find("a").is_none());
        tree.directory("").set_listed(at(4), at(5));
        assert!(tree.directory("").missing.is_empty());
        tree.observe("a", file(), at(3));
        assert!(tree.find("a").is_none());
        tree.observe("a", file(), at(5));
        assert!(tree.find("a").is_some());
    }
}
