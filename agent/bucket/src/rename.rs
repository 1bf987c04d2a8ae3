//! Renames files and directories, which a store can only copy and delete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use std::{fs, io};

use parking_lot::Mutex;

use crate::bucket::{Bucket, in_parallel};
use crate::locks::Claim;
use crate::store::{Condition, Upload, Version, seconds};
use crate::tree::{INCOMPLETE, Inode, Kind, check_new, errno, is_name, is_stale, is_within, join};

/// How often an object is copied that another writer keeps changing.
const COPIES_MAX: usize = 8;

/// The keys below a directory.
#[derive(Default)]
struct Keys {
    objects: Vec<(String, Version)>,
    /// Each before those below it.
    directories: Vec<String>,
}

/// An object that has been copied.
#[derive(Debug, Clone)]
struct Copied {
    from: String,
    to: String,
    /// The version that was copied. `None`: unknown, because the source has been deleted since.
    source: Option<Version>,
    /// The ETag of the copy.
    tag: Option<Box<str>>,
}

impl Bucket {
    /// Copies before it deletes, so that the data has at least one name at every moment.
    pub(crate) fn rename(
        self: &Arc<Self>,
        old: (Inode, &str),
        new: (Inode, &str),
    ) -> io::Result<()> {
        let (from, to) = (self.path(old.0, old.1)?, self.path(new.0, new.1)?);
        let kind = self.known(&from).ok_or(errno(libc::ENOENT))?.kind;
        check_new(&to, kind)?;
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
        let mut keys = Keys::default();
        let copies = if kind == Kind::Directory {
            self.collect(&from, &mut keys)?;
            // Another node may have renamed it.
            if keys.objects.is_empty() && self.ask_for(&from)?.is_none() {
                return Err(errno(libc::ENOENT));
            }
            self.copy_directory(&keys, &from, &to)?
        } else {
            let node = self.known(&from).ok_or(errno(libc::ENOENT))?;
            let copy = self.copy(&node.key(), &kind.key(&to), node.stored)?;
            if let Some(other) = replaced.filter(|node| node.kind != kind) {
                self.request(&to, |store| {
                    store.delete(&other.kind.key(&to), &Condition::Any)
                })?;
            }
            vec![copy]
        };
        let moved = Mutex::new(BTreeMap::new());
        in_parallel(&copies, |copy| {
            let copy = self.delete_source(copy.clone())?;
            moved.lock().insert(copy.from.clone(), copy);
            Ok(())
        })?;
        self.delete_directories(&keys)?;
        let (mut tree, moved) = (self.tree.lock(), moved.into_inner());
        for node in tree.subtree(&from) {
            let (copy, node) = (moved.get(&node.key()), tree.node(node.inode)?);
            // Cached data stays valid only if it is what was copied.
            if let (Some(copy), Some(stored)) = (copy, &mut node.stored)
                && copy.source.as_ref().is_some_and(|it| it.matches(stored))
            {
                (stored.tag, stored.modified) = (copy.tag.clone(), None);
            }
            if let Some(draft) = node.draft.as_mut().filter(|_| kind != Kind::Directory) {
                draft.suffix.clear();
            }
        }
        self.remove_name(&mut tree, &to);
        tree.touch_parent(&from, SystemTime::now(), Instant::now());
        tree.rename(&from, &to, Instant::now());
        drop(tree);
        self.sweep();
        Ok(())
    }

    fn stat(&self, key: &str) -> io::Result<Option<Version>> {
        let found = self.request(key, |store| store.stat(key))?;
        Ok(found.map(|object| object.version))
    }

    /// Copies until the source is the same before and after. `source`: what it was last seen to be.
    fn copy(&self, from: &str, to: &str, mut source: Option<Version>) -> io::Result<Copied> {
        for _ in 0..COPIES_MAX {
            let size = source.as_ref().map(|version| version.size);
            let copied = self.request(from, |store| store.copy(from, to, size));
            let after = self.stat(from)?;
            let tag = match copied {
                Err(error) if is_stale(&error) => continue,
                // Not every store answers 404 for a missing source.
                Err(_) if after.is_none() => return Err(errno(libc::ENOENT)),
                copied => copied?.ok_or(errno(libc::ENOENT))?,
            };
            let is_same = |after: &Version| source.as_ref().is_some_and(|it| it.matches(after));
            let is_done = after.as_ref().is_none_or(is_same);
            source = after;
            if is_done {
                let (from, to) = (from.to_owned(), to.to_owned());
                return Ok(Copied {
                    from,
                    to,
                    source,
                    tag,
                });
            }
        }
        Err(errno(libc::EBUSY))
    }

    /// Deletes only the version that was copied. A later one is copied first.
    fn delete_source(&self, mut copy: Copied) -> io::Result<Copied> {
        let mut refused = None;
        for _ in 0..COPIES_MAX {
            let Some(condition) = copy.source.as_ref().map(Version::condition) else {
                return Ok(copy);
            };
            // The store's conditions are faulty if it refuses one that holds.
            let sent = Some(&condition).filter(|it| refused.as_ref() != Some(*it));
            let sent = sent.unwrap_or(&Condition::Any);
            match self.request(&copy.from, |store| store.delete(&copy.from, sent)) {
                Err(error) if is_stale(&error) => refused = Some(condition),
                deleted => return deleted.map(|_| copy),
            }
            // A delete whose response was lost is refused when it is repeated.
            if self.stat(&copy.from)?.is_none() {
                return Ok(copy);
            }
            copy = match self.copy(&copy.from, &copy.to, copy.source.clone()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(copy),
                again => again?,
            };
        }
        Err(errno(libc::EBUSY))
    }

    fn delete_directories(&self, keys: &Keys) -> io::Result<()> {
        for directory in keys.directories.iter().rev() {
            self.request(directory, |store| store.delete_directory(directory))?;
        }
        Ok(())
    }

    /// Lists the store again, because other nodes have written their shards there.
    fn collect(&self, directory: &str, keys: &mut Keys) -> io::Result<()> {
        let listing = self.request(directory, |store| store.list(directory, "", usize::MAX))?;
        keys.directories.push(directory.to_owned());
        let mut below = BTreeSet::new();
        for (name, version) in listing.unwrap_or_default().entries {
            match version {
                _ if !is_name(&name) => {}
                Some(version) => keys.objects.push((join(directory, &name), version)),
                // Azure can list a directory twice: as a blob, and as a prefix.
                None => drop(below.insert(join(directory, &name))),
            }
        }
        below.iter().try_for_each(|path| self.collect(path, keys))
    }

    fn copy_directory(&self, keys: &Keys, from: &str, to: &str) -> io::Result<Vec<Copied>> {
        let renamed = |key: &str| format!("{to}{}", &key[from.len()..]);
        let delete = |key: &str| {
            self.request(key, |store| store.delete(key, &Condition::Any))
                .map(drop)
        };
        let marker = format!("{to}{INCOMPLETE}");
        // A newer marker may be that of another node, which is doing the same rename.
        let earlier = self.stat(&marker)?.and_then(|version| version.modified);
        let mut left = Keys::default();
        if earlier.is_some_and(|time| seconds(time) < seconds(self.tree.lock().began)) {
            self.collect(to, &mut left)?;
            let wanted: BTreeSet<String> = keys.objects.iter().map(|it| renamed(&it.0)).collect();
            left.objects.retain(|(key, _)| !wanted.contains(key));
            // Some stores delete a directory with its files.
            left.directories
                .retain(|directory| !wanted.iter().any(|key| is_within(key, directory)));
            in_parallel(&left.objects, |(key, _)| delete(key))?;
            self.delete_directories(&left)?;
        }
        let empty = Upload {
            file: &fs::File::open("/dev/null")?,
            size: 0,
            modified: SystemTime::now(),
            id: "marker",
        };
        self.request(to, |store| store.put(&marker, empty, &Condition::Any))?;
        in_parallel(&keys.directories, |directory| {
            self.request(to, |store| store.create_directory(&renamed(directory)))
                .map(drop)
        })?;
        let copies = Mutex::new(Vec::new());
        let copied = in_parallel(&keys.objects, |(key, version)| {
            let copy = self.copy(key, &renamed(key), Some(version.clone()))?;
            copies.lock().push(copy);
            Ok(())
        });
        // If an object is missing, another node may have completed the same rename.
        if copied
            .as_ref()
            .err()
            .is_none_or(|error| error.kind() == io::ErrorKind::NotFound)
        {
            delete(&marker)?;
        }
        copied.map(|()| copies.into_inner())
    }
}
