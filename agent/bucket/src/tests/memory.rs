//! An object store in memory, with outages and refusals.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};

use crate::store::{Error, Listing, Result, Store, Version};

/// The key of a directory ends with `/`.
pub(super) type Objects = BTreeMap<String, (Vec<u8>, Version)>;

#[derive(Default)]
pub(super) struct State {
    pub(super) objects: Objects,
    /// The objects before each change: what a power cut at that moment would leave.
    pub(super) history: Vec<Objects>,
    pub(super) requests: usize,
    /// How many further requests fail.
    pub(super) outage: usize,
    pub(super) refuses_uploads: bool,
    /// Whether new objects seem older than any mount.
    pub(super) is_in_the_past: bool,
}

impl State {
    fn set(&mut self, key: &str, data: Option<Vec<u8>>) -> Result<()> {
        self.history.push(self.objects.clone());
        let Some(data) = data else {
            return self.objects.remove(key).map(drop).ok_or(Error::NotFound);
        };
        let start = if self.is_in_the_past { 0 } else { 1 << 33 };
        let seconds = Duration::from_secs(start + self.history.len() as u64);
        let version = Version {
            size: data.len() as u64,
            modified: Some(SystemTime::UNIX_EPOCH + seconds),
            hash: None,
        };
        self.objects.insert(key.to_owned(), (data, version));
        Ok(())
    }
}

#[derive(Clone, Default)]
pub(super) struct Memory(pub(super) Arc<Mutex<State>>);

impl Memory {
    fn reach(&self) -> Result<MutexGuard<'_, State>> {
        let mut state = self.0.lock();
        state.requests += 1;
        if state.outage > 0 {
            state.outage -= 1;
            return Err(Error::Failed("dial tcp: connection refused".into()));
        }
        Ok(state)
    }

    fn object(&self, key: &str) -> Result<(Vec<u8>, Version)> {
        self.reach()?
            .objects
            .get(key)
            .cloned()
            .ok_or(Error::NotFound)
    }
}

impl Store for Memory {
    fn list(&self, directory: &str) -> Result<Listing> {
        let (state, prefix) = (self.reach()?, crate::tree::join(directory, ""));
        let mut names = BTreeMap::new();
        for (key, (_, version)) in &state.objects {
            names.extend(
                key.strip_prefix(&prefix)
                    .map(|rest| match rest.split_once('/') {
                        Some((name, _)) => (name.to_owned(), None),
                        None => (rest.to_owned(), Some(version.clone())),
                    }),
            );
        }
        if names.is_empty() {
            return Err(Error::NotFound);
        }
        Ok(names.into_iter().collect())
    }

    fn stat(&self, key: &str) -> Result<Version> {
        Ok(self.object(key)?.1)
    }

    fn get(&self, key: &str, range: Range<u64>, to: &File) -> Result<Version> {
        let (data, version) = self.object(key)?;
        let part = data.get(range.start as usize..range.end as usize);
        to.write_all_at(part.ok_or(Error::NotFound)?, range.start)
            .unwrap();
        Ok(version)
    }

    fn put(&self, key: &str, from: &Path) -> Result<()> {
        let (mut state, data) = (self.reach()?, std::fs::read(from).unwrap());
        if state.refuses_uploads && !data.is_empty() {
            return Err(Error::Failed("StatusCode: 403, QuotaExceeded".into()));
        }
        state.set(key, Some(data))
    }

    fn copy(&self, from: &str, to: &str) -> Result<()> {
        let (data, _) = self.object(from)?;
        self.reach()?.set(to, Some(data))
    }

    fn delete(&self, key: &str) -> Result<()> {
        self.reach()?.set(key, None)
    }

    fn create_directory(&self, directory: &str) -> Result<()> {
        self.reach()?
            .set(&format!("{directory}/"), Some(Vec::new()))
    }

    fn delete_directory(&self, directory: &str) -> Result<()> {
        self.delete(&format!("{directory}/"))
    }
}
