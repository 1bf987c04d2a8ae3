//! Looks up, lists, creates, deletes and renames.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::bucket::{Bucket, in_parallel};
use crate::content::Content;
use crate::locks::Claim;
use crate::store::{Version, seconds};
use crate::tree::{Inode, Kind, LINK_SUFFIX, Node, Tree, errno, is_within, join, split};

/// A store renames a directory object by object. Meanwhile an empty object with the new name and
/// this suffix hides the directory, so that a crash never leaves half a checkpoint in view.
const INCOMPLETE: &str = ".trainyard-incomplete";
/// S3 and Azure allow 1,024 bytes with the prefix and our suffixes. A longer key would fail only at
/// its upload, and with it the job.
const PATH_MAX: usize = 900;

/// The keys below a directory.
#[derive(Default)]
struct Keys {
    objects: Vec<String>,
    /// Each before those below it.
    directories: Vec<String>,
}

fn is_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '\0'])
}

/// Refuses a path that the store would not return unchanged.
fn check_new(path: &str) -> io::Result<()> {
    let (_, name) = split(path);
    if path.len() > PATH_MAX || name.len() > 255 {
        return Err(errno(libc::ENAMETOOLONG));
    }
    if name.contains(char::is_control) || name.ends_with(LINK_SUFFIX) || name.ends_with(INCOMPLETE)
    {
        return Err(errno(libc::EINVAL));
    }
    Ok(())
}

impl Bucket {
    /// How long a node counts as unchanged.
    pub(crate) fn refresh_time(&self, node: &Node) -> Duration {
        if node.is_recent {
            return self.settings.refresh_recent;
        }
        self.settings.refresh_old
    }

    fn path(&self, parent: Inode, name: &str) -> io::Result<String> {
        Ok(join(&self.tree.lock().node(parent)?.path, name))
    }

    fn known(&self, path: &str) -> Option<Node> {
        self.tree.lock().find(path).cloned()
    }

    fn is_listed(&self, directory: &str, within: Duration) -> bool {
        let listed = self.tree.lock().directory(directory).listed;
        listed.is_some_and(|listed| listed.elapsed() < within)
    }

    /// Finds a name, and counts a reference of the kernel.
    pub(crate) fn lookup(&self, parent: Inode, name: &str) -> io::Result<Node> {
        let path = self.path(parent, name)?;
        let directory = split(&path).0;
        let is_fresh = |node: &Node| node.checked.elapsed() < self.refresh_time(node);
        // One listing checks all old files of a directory.
        let known = self.known(&path);
        let lists = !known.is_some_and(|node| node.is_recent || is_fresh(&node))
            && !self.is_listed(directory, self.settings.refresh_old);
        if lists {
            self.refresh(directory)?;
        }
        match self.known(&path) {
            Some(node) if node.is_recent && (lists || !is_fresh(&node)) => {
                self.check(node.inode)?
            }
            None if !lists && !self.is_listed(directory, self.settings.refresh_recent) => {
                self.search(&path)?;
            }
            _ => {}
        }
        // Programs sort their checkpoints by the times of directories, which take a listing.
        if self
            .known(&path)
            .is_some_and(|node| node.kind == Kind::Directory)
            && !self.settings.stores_times
            && !self.is_listed(&path, Duration::MAX)
        {
            // The keys may allow only the names below it.
            let _ = self.refresh(&path);
        }
        let mut tree = self.tree.lock();
        let inode = tree.find(&path).ok_or(errno(libc::ENOENT))?.inode;
        let node = tree.node(inode)?;
        node.lookups += 1;
        Ok(node.clone())
    }

    /// Compares a file with the store, unless its inode is gone.
    pub(crate) fn check(&self, inode: Inode) -> io::Result<()> {
        self.hold(inode)
            .map_or(Ok(()), |(node, _guard)| self.compare(&node))
    }

    /// The caller has claimed the path.
    fn compare(&self, node: &Node) -> io::Result<()> {
        if !self.tree.lock().is_written(node) {
            let asked = Instant::now();
            let found = self.request(|store| store.stat(&node.kind.key(&node.path)))?;
            let found = found.map(|version| (node.kind, version));
            self.tree.lock().observe(&node.path, found, asked);
        }
        Ok(())
    }

    /// Asks for a name that the last listing lacks. A listing would take long in a large directory.
    fn search(&self, path: &str) -> io::Result<()> {
        if check_new(path).is_err() {
            return Ok(());
        }
        let _guard = self.locks.take(Claim::Use(path.to_owned()));
        let (asked, entry) = (Instant::now(), Mutex::new(None));
        in_parallel(&[Kind::File, Kind::Link, Kind::Directory], |kind| {
            let found = if *kind == Kind::Directory {
                let exists = self.request(|store| store.list(path))?.is_some();
                let marker = format!("{path}{INCOMPLETE}");
                let is_shown = exists && self.request(|store| store.stat(&marker))?.is_none();
                is_shown.then(Version::default)
            } else {
                self.request(|store| store.stat(&kind.key(path)))?
            };
            if let Some(version) = found {
                *entry.lock() = Some((*kind, version));
            }
            Ok(())
        })?;
        self.tree.lock().observe(path, entry.into_inner(), asked);
        Ok(())
    }

    fn refresh(&self, directory: &str) -> io::Result<()> {
        let (_guard, asked) = (
            self.locks.take(Claim::Use(directory.to_owned())),
            Instant::now(),
        );
        let listing = self.request(|store| store.list(directory))?;
        let mut found = BTreeMap::new();
        for (name, version) in listing.unwrap_or_default() {
            let (name, kind) = match (&version, name.strip_suffix(LINK_SUFFIX)) {
                (None, _) => (name, Kind::Directory),
                (Some(_), Some(link)) => (link.to_owned(), Kind::Link),
                (Some(_), None) => (name, Kind::File),
            };
            // A store can have an object and a directory with one name.
            if is_name(&name) && (kind == Kind::Directory || !found.contains_key(&name)) {
                found.insert(name, Some((kind, version.unwrap_or_default())));
            }
        }
        let markers: Vec<String> = found
            .keys()
            .filter(|name| name.ends_with(INCOMPLETE))
            .cloned()
            .collect();
        for marker in markers {
            found.remove(&marker);
            if let Some(hidden) = found.get_mut(marker.trim_end_matches(INCOMPLETE)) {
                hidden.take_if(|(kind, _)| *kind == Kind::Directory);
            }
        }
        let mut tree = self.tree.lock();
        let newest = found
            .values()
            .flatten()
            .filter_map(|(_, version)| version.modified)
            .max();
        let undated = tree
            .find(directory)
            .filter(|node| node.modified == tree.began);
        if let Some((inode, newest)) = undated.map(|node| node.inode).zip(newest) {
            tree.node(inode)?.modified = newest;
        }
        for name in tree.directory(directory).entries.keys() {
            found.entry(name.clone()).or_default();
        }
        for (name, entry) in found {
            tree.observe(&join(directory, &name), entry, asked);
        }
        tree.directory(directory).set_listed(asked, Instant::now());
        Ok(())
    }

    pub(crate) fn list(&self, inode: Inode) -> io::Result<Vec<(String, Inode, Kind)>> {
        let path = self.node(inode)?.path;
        if !self.is_listed(&path, self.settings.refresh_recent) {
            self.refresh(&path)?;
        }
        let mut tree = self.tree.lock();
        let entries = tree.directory(&path).entries.clone().into_iter();
        entries
            .map(|(name, inode)| Ok((name, inode, tree.node(inode)?.kind)))
            .collect()
    }

    /// Creates a file or a link that is open for writing, with a reference of the kernel.
    pub(crate) fn create(
        self: &Arc<Self>,
        parent: Inode,
        name: &str,
        kind: Kind,
    ) -> io::Result<Node> {
        self.check_writable()?;
        let inode = self.with_space(|| {
            let mut tree = self.tree.lock();
            let path = join(&tree.node(parent)?.path, name);
            check_new(&path)?;
            self.remove_name(&mut tree, &path);
            let node = tree.insert(&path, kind, None, Instant::now());
            node.lookups = 1;
            let inode = node.inode;
            self.add_open(&mut tree, inode, true).map(|()| inode)
        })?;
        let created = self.resize(inode, 0);
        created.inspect_err(|_| self.remove_open(inode, true))?;
        self.node(inode)
    }

    pub(crate) fn create_link(
        self: &Arc<Self>,
        parent: Inode,
        name: &str,
        target: &[u8],
    ) -> io::Result<Node> {
        let inode = self.create(parent, name, Kind::Link)?.inode;
        let written = self.write(inode, 0, target);
        self.remove_open(inode, true);
        self.release(inode).and(written)?;
        self.node(inode)
    }

    pub(crate) fn create_directory(&self, parent: Inode, name: &str) -> io::Result<Node> {
        let path = self.path(parent, name)?;
        check_new(&path).and(self.check_writable())?;
        let _guard = self.locks.take(Claim::Change(vec![path.clone()]));
        self.request(|store| store.create_directory(&path))?;
        self.request(|store| store.delete(&format!("{path}{INCOMPLETE}")))?;
        let mut tree = self.tree.lock();
        if tree.find(&path).is_some() {
            return Err(errno(libc::EEXIST));
        }
        let node = tree.insert(
            &path,
            Kind::Directory,
            Some(Version::default()),
            Instant::now(),
        );
        (node.lookups, node.modified) = (1, std::time::SystemTime::now());
        Ok(node.clone())
    }

    /// Uploads what must reach the store before `moved` is renamed, or `lost` is deleted or
    /// replaced: all closed files, and also all open ones if stored data is about to be lost.
    fn prepare_change(
        self: &Arc<Self>,
        moved: Option<&str>,
        lost: Option<&Node>,
    ) -> io::Result<()> {
        let loses_data = lost
            .and_then(|node| node.stored.as_ref())
            .is_some_and(|stored| stored.size > 0);
        self.upload_all(|node| {
            let is_moved = moved.is_some_and(|top| is_within(&node.path, top));
            let is_lost = lost.is_some_and(|lost| lost.inode == node.inode);
            !is_lost && (node.writers == 0 || is_moved || loses_data)
        })?;
        match lost {
            Some(node) if node.kind == Kind::Directory => {
                self.refresh(&node.path)?;
                if !self.tree.lock().directory(&node.path).entries.is_empty() {
                    return Err(errno(libc::ENOTEMPTY));
                }
            }
            // Its readers continue with the local copy, or get `ESTALE`.
            Some(node) if node.opens > 0 => drop(self.download(node.inode, 0..u64::MAX)),
            _ => {}
        }
        Ok(())
    }

    fn remove_name(&self, tree: &mut Tree, path: &str) {
        if let Some(content) = tree.find(path).and_then(|node| node.content.as_ref()) {
            self.record.remove_unsent(&content.path);
        }
        tree.remove(path);
        // A directory that another tool has written vanishes with its last object, but `rm -r`
        // still expects it.
        let parent = tree.find(split(path).0).map(|node| node.inode);
        if let Some(node) = parent.and_then(|inode| tree.node(inode).ok()) {
            node.checked = Instant::now();
        }
    }

    /// Deletes a file, a link or an empty directory.
    pub(crate) fn delete(self: &Arc<Self>, parent: Inode, name: &str) -> io::Result<()> {
        let node = self
            .known(&self.path(parent, name)?)
            .ok_or(errno(libc::ENOENT))?;
        self.prepare_change(None, Some(&node))?;
        let _guard = self.locks.take(Claim::Change(vec![node.path.clone()]));
        self.check_unmoved(parent, name, &node.path)?;
        self.request(|store| match node.kind {
            Kind::Directory => store.delete_directory(&node.path),
            kind => store.delete(&kind.key(&node.path)),
        })?;
        self.remove_name(&mut self.tree.lock(), &node.path);
        Ok(())
    }

    /// Makes the kernel repeat a call that has waited for the rename of a directory above it.
    fn check_unmoved(&self, parent: Inode, name: &str, path: &str) -> io::Result<()> {
        if self.path(parent, name)? != path {
            return Err(errno(libc::ESTALE));
        }
        Ok(())
    }

    /// Copies before it deletes, so that the data has at least one name at every moment.
    pub(crate) fn rename(
        self: &Arc<Self>,
        old: (Inode, &str),
        new: (Inode, &str),
    ) -> io::Result<()> {
        let (from, to) = (self.path(old.0, old.1)?, self.path(new.0, new.1)?);
        check_new(&to)?;
        let kind = self.known(&from).ok_or(errno(libc::ENOENT))?.kind;
        if from == to {
            return Ok(());
        }
        let replaced = self.known(&to);
        self.prepare_change(Some(&from), replaced.as_ref())?;
        let _guard = self
            .locks
            .take(Claim::Change(vec![from.clone(), to.clone()]));
        self.check_unmoved(old.0, old.1, &from)?;
        self.check_unmoved(new.0, new.1, &to)?;
        // A local copy is valid after the rename only if it was valid before.
        let mut cached = self.tree.lock().subtree(&from);
        cached.retain(|node| node.content.is_some());
        in_parallel(&cached, |node| self.compare(node))?;
        let mut keys = Keys::default();
        if kind == Kind::Directory {
            self.collect(&from, &mut keys)?;
            self.copy_directory(&keys, &from, &to)?;
        } else {
            self.copy(&kind.key(&from), &kind.key(&to))?;
            let other_kind = replaced.filter(|node| node.kind != kind);
            keys.objects
                .extend(other_kind.map(|node| node.kind.key(&to)));
            keys.objects.push(kind.key(&from));
        }
        self.delete_all(&keys)?;
        let mut tree = self.tree.lock();
        self.remove_name(&mut tree, &to);
        tree.rename(&from, &to, Instant::now());
        let mut moved = tree.subtree(&to);
        drop(tree);
        moved.retain(|node| node.content.is_some() && node.stored.is_some());
        in_parallel(&moved, |node| {
            self.adopt_version(node);
            Ok(())
        })
    }

    fn delete_all(&self, keys: &Keys) -> io::Result<()> {
        in_parallel(&keys.objects, |key| {
            self.request(|store| store.delete(key)).map(drop)
        })?;
        for directory in keys.directories.iter().rev() {
            self.request(|store| store.delete_directory(directory))?;
        }
        Ok(())
    }

    fn copy(&self, from: &str, to: &str) -> io::Result<()> {
        let copied = self.request(|store| store.copy(from, to))?;
        copied.ok_or(errno(libc::ENOENT))
    }

    /// Lists the store again, because other nodes have written their shards there.
    fn collect(&self, directory: &str, keys: &mut Keys) -> io::Result<()> {
        let listing = self.request(|store| store.list(directory))?;
        keys.directories.push(directory.to_owned());
        for (name, version) in listing.ok_or(errno(libc::ENOENT))? {
            match version {
                _ if !is_name(&name) => {}
                Some(_) => keys.objects.push(join(directory, &name)),
                None => self.collect(&join(directory, &name), keys)?,
            }
        }
        Ok(())
    }

    fn copy_directory(&self, keys: &Keys, from: &str, to: &str) -> io::Result<()> {
        let renamed = |key: &str| format!("{to}{}", &key[from.len()..]);
        let (marker, number) = (format!("{to}{INCOMPLETE}"), self.tree.lock().next_number());
        // A newer marker may be that of another node, which is doing the same rename.
        let earlier = self
            .request(|store| store.stat(&marker))?
            .and_then(|version| version.modified);
        let mut left = Keys::default();
        if earlier.is_some_and(|time| seconds(time) < seconds(self.tree.lock().began))
            && self.collect(to, &mut left).is_ok()
        {
            let wanted: BTreeSet<String> = keys.objects.iter().map(|key| renamed(key)).collect();
            left.objects.retain(|key| !wanted.contains(key));
            // Some stores delete a directory with its files.
            left.directories
                .retain(|directory| !wanted.iter().any(|key| is_within(key, directory)));
            self.delete_all(&left)?;
        }
        let empty = Content::create(self.record.copy(number), 0)?;
        self.request(|store| store.put(&marker, &empty.path))?;
        in_parallel(&keys.directories, |directory| {
            self.request(|store| store.create_directory(&renamed(directory)))
                .map(drop)
        })?;
        let copied = in_parallel(&keys.objects, |key| self.copy(key, &renamed(key)));
        // If an object is missing, another node may have completed the same rename.
        if copied
            .as_ref()
            .err()
            .is_none_or(|error| error.kind() == io::ErrorKind::NotFound)
        {
            self.request(|store| store.delete(&marker))?;
        }
        copied
    }
}
