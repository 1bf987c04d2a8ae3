//! What a mount knows about names and inodes. Sends no request, and reads no clock.
//!
//! An object that another node has replaced gets a new inode. Neither the kernel's cache nor an
//! open file can therefore mix two versions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::time::{Duration, Instant, SystemTime};

use crate::draft::Draft;
use crate::kept::Kept;
use crate::store::{Version, seconds};

pub(crate) type Inode = u64;
pub(crate) const ROOT: Inode = 1;
/// Ends the key of a symbolic link. rclone uses it too.
pub(crate) const LINK_SUFFIX: &str = ".rclonelink";
/// A store renames a directory object by object. Meanwhile an empty object with the new name and
/// this suffix hides the directory, so that a crash never leaves half a checkpoint in view.
pub(crate) const INCOMPLETE: &str = ".trainyard-incomplete";
/// S3 and Azure allow 1,024 bytes with the prefix and our suffixes. A longer key would fail only at
/// its upload, and with it the job.
const PATH_MAX: usize = 900;
/// How long the absence of a name is remembered at least. No response takes longer.
const MISSING_KEPT: Duration = Duration::from_secs(600);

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

/// An `open` that has met an outdated version, and that the kernel is about to repeat.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RepeatedOpen {
    pub(crate) thread: u32,
    /// The file then counts as open for writing, so that no other thread's lookup replaces it.
    pub(crate) writes: bool,
    pub(crate) until: Instant,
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
    /// Whether it is newer than the mount or is the job's own, and so may well change.
    pub(crate) is_recent: bool,
    pub(crate) fetched_for: Vec<RepeatedOpen>,
    /// Whether the kernel may open it without another lookup.
    pub(crate) is_name_cached: bool,
    /// Whether the mount has its own complete copy.
    pub(crate) is_local: bool,
    /// `None`: it was never open for writing.
    pub(crate) draft: Option<Box<Draft>>,
    /// The kernel's references, its open files, and those that are open for writing.
    pub(crate) lookups: u64,
    pub(crate) opens: u32,
    pub(crate) writers: u32,
}

impl Node {
    /// The key of this version.
    pub(crate) fn key(&self) -> String {
        let suffix = self.draft.as_ref().map_or("", |draft| &draft.suffix);
        self.kind.key(&self.path) + suffix
    }

    pub(crate) fn draft(&mut self) -> &mut Draft {
        self.draft.get_or_insert_default()
    }

    /// Whether it is an event file of TensorBoard, which opens and closes it for every record.
    pub(crate) fn is_event_file(&self) -> bool {
        split(&self.path).1.contains(".tfevents.")
    }
}

#[derive(Debug, Default)]
pub(crate) struct Directory {
    pub(crate) listed: Option<Instant>,
    /// Whether it is not listed for one of its names, because it has too many or that has failed.
    pub(crate) is_large: bool,
    pub(crate) entries: BTreeMap<String, Inode>,
    /// When the newest listing was requested, and each later request that found nothing. A slow
    /// response to an earlier request must not bring a deleted name back.
    pub(crate) asked: Option<Instant>,
    missing: BTreeMap<String, Instant>,
}

impl Directory {
    /// Records that all names of a listing have been observed.
    pub(crate) fn set_listed(&mut self, asked: Instant, now: Instant) {
        (self.listed, self.asked) = (Some(now), self.asked.max(Some(asked)));
        self.missing.retain(|_, since| *since > asked);
    }

    fn set_missing(&mut self, name: &str, asked: Instant) {
        if self.missing.insert(name.to_owned(), asked).is_none()
            && self.missing.len().is_power_of_two()
        {
            self.missing
                .retain(|_, since| asked < *since + MISSING_KEPT);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Tree {
    nodes: HashMap<Inode, Node>,
    /// By path, so that a directory keeps working while the store lacks it.
    directories: BTreeMap<String, Directory>,
    /// The files with data that the store does not have.
    pub(crate) unsent: BTreeSet<Inode>,
    /// The files whose copies can be deleted.
    pub(crate) unreachable: Vec<Inode>,
    pub(crate) kept: Kept,
    /// The paths for which a program has got `EACCES`, and that none has read since.
    pub(crate) denied: BTreeSet<String>,
    counter: u64,
    pub(crate) began: SystemTime,
    own_directories: Vec<String>,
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

pub(crate) fn is_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '\0'])
}

/// Refuses a path that the store would not return unchanged.
pub(crate) fn check_new(path: &str, kind: Kind) -> io::Result<()> {
    let (_, name) = split(path);
    if path.len() > PATH_MAX || kind.key(name).len() > 255 {
        return Err(errno(libc::ENAMETOOLONG));
    }
    if name.contains(char::is_control) || name.ends_with(LINK_SUFFIX) || name.ends_with(INCOMPLETE)
    {
        return Err(errno(libc::EINVAL));
    }
    Ok(())
}

pub(crate) fn is_within(path: &str, top: &str) -> bool {
    let rest = path.strip_prefix(top);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub(crate) fn errno(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

pub(crate) fn is_stale(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ESTALE)
}

impl Tree {
    pub(crate) fn new(began: SystemTime, now: Instant, own_directories: Vec<String>) -> Self {
        let mut tree = Self {
            nodes: HashMap::new(),
            directories: BTreeMap::new(),
            unsent: BTreeSet::new(),
            unreachable: Vec::new(),
            kept: Kept::default(),
            denied: BTreeSet::new(),
            counter: ROOT - 1,
            began,
            own_directories,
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

    pub(crate) fn get(&self, inode: Inode) -> Option<&Node> {
        self.nodes.get(&inode)
    }

    /// The directory that contains a path, if anything is known about it.
    pub(crate) fn parent(&self, path: &str) -> Option<&Directory> {
        self.directories.get(split(path).0)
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

    /// Refuses to lose a file that a program may have taken for missing, because it was not allowed
    /// to see it.
    pub(crate) fn check_replaceable(&self, node: &Node) -> io::Result<()> {
        let hides = |denied: &String| denied.is_empty() || is_within(&node.path, denied);
        if node.draft.is_none() && self.denied.iter().any(hides) {
            return Err(errno(libc::EACCES));
        }
        Ok(())
    }

    /// Whether the mount has a copy of the file that it does not need.
    pub(crate) fn is_spare(&self, inode: Inode) -> bool {
        let is_stored = |node: &Node| node.is_local && !self.is_written(node);
        self.get(inode).is_some_and(is_stored) && self.is_linked(inode)
    }

    /// Gives the directory of a path a new time, and takes it as existing. A directory that another
    /// tool has written vanishes with its last object, but `rm -r` still expects it.
    pub(crate) fn touch_parent(&mut self, path: &str, time: SystemTime, now: Instant) {
        let parent = match split(path).0 {
            "" => Some(ROOT),
            parent => self.find(parent).map(|node| node.inode),
        };
        if let Some(node) = parent.and_then(|inode| self.nodes.get_mut(&inode)) {
            (node.modified, node.checked) = (time, now);
        }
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
        let directory = self.directory(parent);
        directory.entries.insert(name.to_owned(), inode);
        directory.missing.remove(name);
        // Whatever the clocks say.
        let is_new = directory.listed.is_some() || self.find(parent).is_some_and(|it| it.is_recent);
        let modified = stored.as_ref().and_then(|version| version.modified);
        let modified = modified.unwrap_or(self.began);
        let is_own =
            (path.split('/')).any(|name| self.own_directories.iter().any(|own| own == name));
        self.nodes.entry(inode).or_insert(Node {
            inode,
            path: path.to_owned(),
            kind,
            size: stored.as_ref().map_or(0, |version| version.size),
            modified,
            stored,
            checked: now,
            is_recent: is_new
                || is_own
                || kind != Kind::Directory && seconds(modified) >= seconds(self.began),
            fetched_for: Vec::new(),
            is_name_cached: false,
            is_local: false,
            draft: None,
            lookups: 0,
            opens: 0,
            writers: 0,
        })
    }

    /// Records what a request that was sent at `asked` has found at a path.
    pub(crate) fn observe(&mut self, path: &str, found: Option<(Kind, Version)>, asked: Instant) {
        let known = self.find(path).map(|node| node.inode);
        let is_written = self.find(path).is_some_and(|node| self.is_written(node));
        if let Some(node) = known.and_then(|inode| self.nodes.get_mut(&inode))
            && let (Some((kind, version)), Some(stored)) = (&found, &mut node.stored)
            && node.kind == *kind
            && stored.matches(version)
        {
            // A file that this mount has written keeps the time of its last change.
            let is_undated = stored.modified.is_none() && node.modified == self.began;
            if let Some(modified) = version.modified.filter(|_| node.writers == 0) {
                if is_undated || !stored.has_time_of(version) {
                    node.modified = modified;
                }
                stored.modified = Some(modified);
            }
            stored.tag = stored.tag.take().or_else(|| version.tag.clone());
            // The version that was stored beside the object has the same bytes.
            if let Some(draft) = node.draft.as_mut().filter(|_| !is_written) {
                draft.suffix.clear();
            }
            node.checked = node.checked.max(asked);
            return;
        }
        if known.is_some() {
            let is_awaited = |node: &Node| {
                node.fetched_for
                    .iter()
                    .any(|it| it.writes && asked < it.until)
            };
            let is_newer =
                |node: &Node| node.checked > asked || self.is_written(node) || is_awaited(node);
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
            None => directory.set_missing(name, asked),
            Some((kind, version)) => {
                let node = self.insert(path, kind, Some(version), asked);
                node.is_recent |= known.is_some();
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
                node.is_recent = true;
            }
        }
    }

    /// Drops references of the kernel, and whatever can no longer be reached.
    pub(crate) fn forget(&mut self, inode: Inode, lookups: u64) {
        let is_linked = self.is_linked(inode);
        let Ok(node) = self.node(inode) else { return };
        node.lookups = node.lookups.saturating_sub(lookups);
        if !is_linked && node.opens == 0 && inode != ROOT {
            if node.lookups == 0 {
                self.nodes.remove(&inode);
            }
            self.unreachable.push(inode);
        }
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
        let mut tree = Tree::new(SystemTime::now(), start, Vec::new());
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
