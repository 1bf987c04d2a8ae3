//! Looks up names, lists directories, and decides how long the answers hold.
//!
//! Each lookup of a file asks the store, unless the user has declared that old files do not change.
//! The kernel looks a name up for every `open`, so that gets the stored version.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use crate::bucket::Bucket;
use crate::locks::Claim;
use crate::store::{Listing, Version};
use crate::tree::{
    INCOMPLETE, Inode, Kind, LINK_SUFFIX, Node, RepeatedOpen, Tree, check_new, errno, is_name,
    join, split,
};

/// How long a directory is taken to exist. Every path leads through several.
const DIRECTORY_LIFETIME: Duration = Duration::from_secs(10);
/// How many names that begin like the wanted one are read before it is asked for in another way.
const SIMILAR: usize = if cfg!(test) { 10 } else { 100 };
/// A job is told about `refreshSeconds` when it has waited this long, and for a tenth of its time.
const VAIN_WAIT_MAX: Duration = Duration::from_secs(10);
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
    /// How long an answer about the node holds.
    pub(crate) fn lifetime(&self, node: &Node) -> Duration {
        let settings = &self.settings;
        let declared = if node.is_recent {
            Duration::ZERO
        } else {
            settings.refresh
        };
        match node.kind {
            Kind::Directory if settings.is_for_requests => settings.refresh,
            Kind::Directory => declared.max(DIRECTORY_LIFETIME),
            Kind::File | Kind::Link => declared,
        }
    }

    /// How much longer the node counts as unchanged.
    pub(crate) fn time_left(&self, tree: &Tree, node: &Node) -> Duration {
        // A long listing would otherwise expire before it has ended.
        let listed = tree
            .parent(&node.path)
            .and_then(|directory| directory.listed);
        let checked = node.checked.max(listed.unwrap_or(node.checked));
        self.lifetime(node).saturating_sub(checked.elapsed())
    }

    fn is_current(&self, node: &Node) -> bool {
        !self.time_left(&self.tree.lock(), node).is_zero()
    }

    /// Whether the kernel opens it after an answer that no longer holds, for example because the
    /// job has changed the file since.
    pub(crate) fn is_overdue(&self, tree: &Tree, node: &Node) -> bool {
        node.is_name_cached && self.time_left(tree, node).is_zero()
    }

    fn is_listed(&self, directory: &str) -> bool {
        self.tree.lock().directory(directory).listed.is_some()
    }

    fn is_large(&self, directory: &str) -> bool {
        self.tree.lock().directory(directory).is_large
    }

    /// Finds a file, if that needs no request.
    pub(crate) fn try_lookup(&self, parent: Inode, name: &str) -> Option<Node> {
        let path = self.path(parent, name).ok()?;
        let mut tree = self.tree.lock();
        let node = tree.find(&path).filter(|node| node.kind == Kind::File)?;
        let is_current = !self.time_left(&tree, node).is_zero();
        is_current.then(|| self.refer(&mut tree, &path).ok())?
    }

    /// Finds a name, and counts a reference of the kernel. `caller`: the thread that asks.
    pub(crate) fn lookup(&self, parent: Inode, name: &str, caller: u32) -> io::Result<Node> {
        let path = self.path(parent, name)?;
        let directory = split(&path).0;
        // The first listing of a directory also tells its old names from new ones.
        let is_listed = self.known(&path).is_none() && self.list_start(directory);
        let is_own = |open: &RepeatedOpen| open.thread == caller && Instant::now() < open.until;
        match self.known(&path) {
            Some(node) if node.fetched_for.iter().any(is_own) => {}
            Some(node) if self.is_current(&node) => {}
            Some(node) => self.revalidate(&node)?,
            None if is_listed => {}
            None => self.search(&path)?,
        }
        // Programs sort their checkpoints by the times of directories, which take a listing.
        let is_directory = |node: Node| node.kind == Kind::Directory;
        if self.known(&path).is_some_and(is_directory) && !self.settings.is_for_requests {
            self.list_start(&path);
        }
        self.refer(&mut self.tree.lock(), &path)
    }

    fn refer(&self, tree: &mut Tree, path: &str) -> io::Result<Node> {
        let node = tree.find(path).ok_or(errno(libc::ENOENT))?;
        let (inode, valid) = (node.inode, self.time_left(tree, node));
        let node = tree.node(inode)?;
        (node.lookups, node.is_name_cached) = (node.lookups + 1, !valid.is_zero());
        Ok(node.clone())
    }

    /// Lists a directory that no program has asked for, unless it is large or has been listed.
    /// Returns whether the tree has all names that existed when this call began.
    fn list_start(&self, directory: &str) -> bool {
        if self.is_large(directory) || self.is_listed(directory) {
            return false;
        }
        // The keys may allow only the names below it.
        self.refresh(directory, Need::Start).unwrap_or_else(|_| {
            self.tree.lock().directory(directory).is_large = true;
            false
        })
    }

    /// Compares a node with the store. One listing does that for all old files of a directory.
    pub(crate) fn revalidate(&self, node: &Node) -> io::Result<()> {
        let directory = split(&node.path).0;
        let is_all_listed = self.is_listed(directory);
        let is_worth_listing =
            !self.is_large(directory) || node.kind != Kind::Directory && is_all_listed;
        if is_worth_listing && !self.lifetime(node).is_zero() {
            let need = if is_all_listed {
                Need::Recent
            } else {
                Need::Start
            };
            let is_settled = || self.known(&node.path).is_none_or(|it| self.is_current(&it));
            // If it fails, the name is asked for.
            if self.refresh(directory, need).is_ok() && is_settled() {
                return Ok(());
            }
        }
        if let Some(known) = self
            .known(&node.path)
            .filter(|it| it.kind != Kind::Directory)
        {
            self.check(known.inode)?;
        }
        // Something of another kind may have taken the name, or the whole bucket may be missing.
        if self
            .known(&node.path)
            .is_none_or(|it| it.kind == Kind::Directory)
        {
            self.search(&node.path)?;
        }
        Ok(())
    }

    /// Compares a file with the store, unless its inode is gone.
    pub(crate) fn check(&self, inode: Inode) -> io::Result<()> {
        self.hold(inode)
            .map_or(Ok(()), |(node, _guard)| self.compare(&node))
    }

    /// The caller has claimed the path.
    pub(crate) fn compare(&self, node: &Node) -> io::Result<()> {
        let asked = Instant::now();
        if self.tree.lock().is_written(node) {
            return Ok(());
        }
        let key = node.kind.key(&node.path);
        let found = self.request(&key, |store| store.stat(&key))?;
        let found = found.map(|object| (node.kind, object.version));
        let mut tree = self.tree.lock();
        tree.observe(&node.path, found, asked);
        if !node.is_recent && self.settings.refresh.is_zero() && tree.is_linked(node.inode) {
            self.count_vain_wait(asked.elapsed());
        }
        Ok(())
    }

    pub(crate) fn count_vain_wait(&self, time: Duration) {
        let mut wait = self.vain_wait.lock();
        *wait = wait.map(|earlier| earlier + time);
        let is_long =
            |wait: &mut Duration| *wait >= VAIN_WAIT_MAX && *wait >= self.began.elapsed() / 10;
        if let Some(wait) = wait.take_if(is_long) {
            self.record.add_note(&format!(
                "the job has waited {} s to learn that files are unchanged; if they never change while it runs, declare that, as in --mount STORAGE:/PATH:refreshSeconds=3600",
                wait.as_secs()
            ));
        }
    }

    /// Asks for one name.
    fn search(&self, path: &str) -> io::Result<()> {
        if check_new(path, Kind::File).is_err() {
            return Ok(());
        }
        let _guard = self.locks.take(Claim::Use(path.to_owned()));
        let asked = Instant::now();
        let found = self.ask_for(path)?;
        self.tree.lock().observe(path, found, asked);
        Ok(())
    }

    /// What the store has at a path. The caller has claimed it.
    pub(crate) fn ask_for(&self, path: &str) -> io::Result<Option<(Kind, Version)>> {
        let (directory, name) = split(path);
        let stat = |kind: Kind| -> io::Result<_> {
            let found = self.request(path, |store| store.stat(&kind.key(path)))?;
            Ok(found.map(|object| (kind, object.version)))
        };
        // There it is most likely a file of a data set, and a listing costs more.
        let is_likely = self.is_large(directory) && self.known(path).is_none();
        if is_likely && let Some(file) = stat(Kind::File)? {
            return Ok(Some(file));
        }
        // One listing shows a file, a link, a directory, and the marker that hides a directory.
        let similar = self.request(path, |store| store.list(directory, name, SIMILAR));
        let similar = match similar {
            // The keys may allow only the names below the directory's.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            similar => Some(similar?.unwrap_or_default()),
        };
        if let Some(similar) = similar.filter(|it| !it.is_partial) {
            return match entries(similar).remove(name).flatten() {
                // The listing lacks the time that was stored with the file.
                Some((kind @ (Kind::File | Kind::Link), version)) if version.modified.is_none() => {
                    stat(kind)
                }
                found => Ok(found),
            };
        }
        let marker = format!("{path}{INCOMPLETE}");
        if self
            .request(path, |store| store.list(path, "", 1))?
            .is_some()
            && self.request(path, |store| store.stat(&marker))?.is_none()
        {
            return Ok(Some((Kind::Directory, Version::default())));
        }
        stat(Kind::File)?.map_or_else(|| stat(Kind::Link), |file| Ok(Some(file)))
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
        let listing = self.request(directory, |store| store.list(directory, "", limit))?;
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
        self.refresh(&path, Need::Current)?;
        let mut tree = self.tree.lock();
        tree.denied.remove(&path);
        let entries = tree.directory(&path).entries.clone().into_iter();
        entries
            .map(|(name, inode)| Ok((name, inode, tree.node(inode)?.kind)))
            .collect()
    }
}
