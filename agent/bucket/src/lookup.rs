//! Looks up names, lists directories, and decides how long the answers hold.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::bucket::{Bucket, in_parallel};
use crate::locks::Claim;
use crate::store::{Listing, Version};
use crate::tree::{
    INCOMPLETE, Inode, Kind, LINK_SUFFIX, Node, Tree, check_new, errno, is_name, join, split,
};

/// The longest time for which the kernel reuses a response, except in a data set.
pub(crate) const KERNEL_CACHE: Duration = Duration::from_secs(1);
/// A directory with more names is not listed to find one of them.
const LARGE: usize = if cfg!(test) { 50 } else { 5_000 };

/// Which listing of a directory a call needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// One that has begun after the call.
    Current,
    /// One that has ended after the call began.
    Recent,
    /// As `Recent`, but only the start of a large directory.
    Start,
}

/// The entries of a listing. `None`: a directory that is hidden.
fn entries(listing: Listing) -> BTreeMap<String, Option<(Kind, Version)>> {
    let mut found = BTreeMap::new();
    for (name, version) in listing.entries {
        let (name, kind) = match (&version, name.strip_suffix(LINK_SUFFIX)) {
            // The rest of the listing may hide it.
            (None, _) if listing.is_partial => continue,
            (None, _) => (name, Kind::Directory),
            (Some(_), Some(link)) => (link.to_owned(), Kind::Link),
            (Some(_), None) => (name, Kind::File),
        };
        // A store can have an object and a directory with one name.
        if is_name(&name) && (kind == Kind::Directory || !found.contains_key(&name)) {
            found.insert(name, Some((kind, version.unwrap_or_default())));
        }
    }
    let markers = found.extract_if(.., |name, _| name.ends_with(INCOMPLETE));
    for (marker, _) in markers.collect::<Vec<_>>() {
        if let Some(hidden) = found.get_mut(marker.trim_end_matches(INCOMPLETE)) {
            hidden.take_if(|(kind, _)| *kind == Kind::Directory);
        }
    }
    found
}

impl Bucket {
    /// Until when a node counts as unchanged.
    fn expiry(&self, tree: &Tree, node: &Node) -> Instant {
        if node.is_recent {
            return node.checked + self.settings.refresh_recent;
        }
        let directory = tree.parent(&node.path);
        // A long listing would otherwise expire before it has ended.
        let listed = directory.and_then(|directory| directory.listed);
        let checked = node.checked.max(listed.unwrap_or(node.checked));
        let has_changed =
            node.kind != Kind::Directory && directory.is_some_and(|it| it.has_changed);
        if tree.is_in_data_set(node) && !has_changed {
            return checked + self.settings.refresh_data_set;
        }
        checked + self.settings.refresh_old
    }

    /// How long the kernel may reuse the node's name.
    pub(crate) fn kernel_cache_time(&self, tree: &Tree, node: &Node) -> Duration {
        let left = self
            .expiry(tree, node)
            .saturating_duration_since(Instant::now());
        if tree.is_in_data_set(node) {
            return left;
        }
        left.min(KERNEL_CACHE)
    }

    /// Whether the kernel opens it after an answer that no longer holds, for example because the
    /// job has changed the file since.
    pub(crate) fn is_overdue(&self, tree: &Tree, node: &Node) -> bool {
        node.is_name_cached && self.expiry(tree, node) <= Instant::now()
    }

    fn is_listed(&self, directory: &str, within: Duration) -> bool {
        let listed = self.tree.lock().directory(directory).listed;
        listed.is_some_and(|listed| listed.elapsed() < within)
    }

    fn is_large(&self, directory: &str) -> bool {
        self.tree.lock().directory(directory).is_large
    }

    /// Finds a name, and counts a reference of the kernel.
    pub(crate) fn lookup(&self, parent: Inode, name: &str) -> io::Result<Node> {
        let path = self.path(parent, name)?;
        let directory = split(&path).0;
        let lists = self.known(&path).is_none()
            && !self.is_large(directory)
            && !self.is_listed(directory, self.settings.refresh_old);
        let is_listed = lists && self.refresh(directory, Need::Start)?;
        match self.known(&path) {
            Some(node) if node.skips_lookup && node.checked.elapsed() < KERNEL_CACHE => {}
            Some(node) => {
                let expiry = self.expiry(&self.tree.lock(), &node);
                if expiry <= Instant::now() {
                    self.revalidate(&node)?;
                }
            }
            None if is_listed || self.is_listed(directory, self.settings.refresh_recent) => {}
            None => self.search(&path)?,
        }
        // Programs sort their checkpoints by the times of directories, which take a listing.
        if self
            .known(&path)
            .is_some_and(|node| node.kind == Kind::Directory)
            && !self.settings.is_for_requests
            && !self.is_listed(&path, Duration::MAX)
            && !self.is_large(&path)
        {
            // The keys may allow only the names below it.
            let _ = self.refresh(&path, Need::Start);
        }
        let mut tree = self.tree.lock();
        let node = tree.find(&path).ok_or(errno(libc::ENOENT))?;
        let (inode, valid) = (node.inode, self.kernel_cache_time(&tree, node));
        let node = tree.node(inode)?;
        node.is_name_cached = !valid.is_zero();
        (node.lookups, node.skips_lookup) = (node.lookups + 1, false);
        Ok(node.clone())
    }

    /// Compares a node with the store. One listing does that for all old files of a directory.
    pub(crate) fn revalidate(&self, node: &Node) -> io::Result<()> {
        let directory = split(&node.path).0;
        let is_in_data_set = self.tree.lock().is_in_data_set(node);
        let is_worth_listing =
            !self.is_large(directory) || is_in_data_set && self.is_listed(directory, Duration::MAX);
        if !node.is_recent && is_worth_listing {
            self.refresh(directory, Need::Recent).map(drop)
        } else if node.kind == Kind::Directory {
            self.search(&node.path)
        } else {
            self.check(node.inode)
        }
    }

    /// Compares a file with the store, unless its inode is gone.
    pub(crate) fn check(&self, inode: Inode) -> io::Result<()> {
        self.hold(inode)
            .map_or(Ok(()), |(node, _guard)| self.compare(&node))
    }

    /// The caller has claimed the path.
    pub(crate) fn compare(&self, node: &Node) -> io::Result<()> {
        let asked = Instant::now();
        if !self.tree.lock().is_written(node, asked) {
            let found = self.request(|store| store.stat(&node.kind.key(&node.path)))?;
            if found.is_none() {
                // S3 gives the same answer if the whole bucket is missing.
                self.request(|store| store.probe())?;
            }
            let found = found.map(|object| (node.kind, object.version));
            self.tree.lock().observe(&node.path, found, asked);
        }
        Ok(())
    }

    /// Asks for one name. A listing would take long in a large directory.
    fn search(&self, path: &str) -> io::Result<()> {
        if check_new(path, Kind::File).is_err() {
            return Ok(());
        }
        let _guard = self.locks.take(Claim::Use(path.to_owned()));
        let (asked, entry) = (Instant::now(), Mutex::new(None));
        let ask = |kind: &Kind| {
            let found = if *kind == Kind::Directory {
                let exists = self.request(|store| store.list(path, 1))?.is_some();
                let marker = format!("{path}{INCOMPLETE}");
                let is_shown = exists && self.request(|store| store.stat(&marker))?.is_none();
                is_shown.then(Version::default)
            } else {
                let found = self.request(|store| store.stat(&kind.key(path)))?;
                found.map(|object| object.version)
            };
            let mut entry = entry.lock();
            if let Some(version) = found.filter(|_| *kind == Kind::Directory || entry.is_none()) {
                *entry = Some((*kind, version));
            }
            Ok(())
        };
        let mut kinds = &[Kind::File, Kind::Link, Kind::Directory][..];
        // There it is most likely a file of a data set.
        if self.is_large(split(path).0) && split(path).1.contains('.') && self.known(path).is_none()
        {
            ask(&Kind::File)?;
            kinds = if entry.lock().is_some() {
                &[]
            } else {
                &kinds[1..]
            };
        }
        in_parallel(kinds, ask)?;
        self.tree.lock().observe(path, entry.into_inner(), asked);
        Ok(())
    }

    /// Lists a directory, unless another thread has meanwhile. Returns whether the tree has all
    /// names that existed when this call began.
    pub(crate) fn refresh(&self, directory: &str, need: Need) -> io::Result<bool> {
        let began = Instant::now();
        let _guard = self.locks.take(Claim::List(directory.to_owned()));
        let (asked, mut tree) = (Instant::now(), self.tree.lock());
        let known = tree.directory(directory);
        let is_current = known.asked > Some(began);
        if is_current
            || need != Need::Current && known.listed > Some(began)
            || need == Need::Start && known.is_large
        {
            return Ok(is_current);
        }
        drop(tree);
        let limit = if need == Need::Start {
            LARGE
        } else {
            usize::MAX
        };
        let listing = self.request(|store| store.list(directory, limit))?;
        let listing = listing.unwrap_or_default();
        let (is_large, is_partial) = (listing.entries.len() >= LARGE, listing.is_partial);
        let mut found = entries(listing);
        let mut tree = self.tree.lock();
        let versions = found.values().flatten();
        let newest = versions.filter_map(|(_, version)| version.modified).max();
        if let Some((inode, newest)) = tree.find(directory).map(|node| node.inode).zip(newest) {
            let (began, node) = (tree.began, tree.node(inode)?);
            if node.modified == began || newest > node.modified && node.lookups == 0 {
                node.modified = newest;
            }
        }
        if !is_partial {
            for name in tree.directory(directory).entries.keys() {
                found.entry(name.clone()).or_default();
            }
        }
        for (name, entry) in found {
            tree.observe(&join(directory, &name), entry, asked);
        }
        let directory = tree.directory(directory);
        directory.is_large = is_large;
        if !is_partial {
            directory.set_listed(asked, Instant::now());
        }
        Ok(!is_partial)
    }

    pub(crate) fn list(&self, inode: Inode) -> io::Result<Vec<(String, Inode, Kind)>> {
        let path = self.node(inode)?.path;
        if !self.is_listed(&path, self.settings.refresh_recent) {
            self.refresh(&path, Need::Current)?;
        }
        let mut tree = self.tree.lock();
        let entries = tree.directory(&path).entries.clone().into_iter();
        entries
            .map(|(name, inode)| Ok((name, inode, tree.node(inode)?.kind)))
            .collect()
    }
}
