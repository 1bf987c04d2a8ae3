//! An object store in memory, with outages, refusals, lost responses and other writers.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};

use crate::store::{Condition, Error, Listing, Object, Result, Store, Upload, Version};

/// The key of a directory ends with `/`.
pub(super) type Objects = BTreeMap<String, (Vec<u8>, Object)>;
type Refusal = fn(String) -> Error;
type Hook = Box<dyn FnOnce() + Send>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Conditions {
    #[default]
    Honoured,
    Ignored,
    AlwaysRefused,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) objects: Objects,
    /// The objects before each change: what a power cut at that moment would leave.
    pub(super) history: Vec<Objects>,
    pub(super) requests: Vec<&'static str>,
    /// How many further requests fail.
    pub(super) outage: usize,
    /// How many further changes succeed, but seem to fail.
    pub(super) lost_responses: usize,
    /// Makes one request in eight fail before it has any effect, and another afterwards.
    pub(super) errors: Option<fastrand::Rng>,
    /// Requests of this kind fail for good, with this error.
    pub(super) refused: Option<(&'static str, Refusal)>,
    pub(super) refuses_uploads: bool,
    pub(super) has_no_bucket: bool,
    pub(super) conditions: Conditions,
    /// Whether new objects seem older than any mount.
    pub(super) is_in_the_past: bool,
    /// Runs just before the next request of that kind.
    hook: Option<(&'static str, Hook)>,
}

impl State {
    fn check(&self, key: &str, condition: &Condition) -> Result<()> {
        let tag = self
            .objects
            .get(key)
            .and_then(|(_, object)| object.version.tag.as_ref());
        let holds = match (self.conditions, condition) {
            (Conditions::Ignored, _) | (_, Condition::Any) => true,
            (Conditions::AlwaysRefused, _) => false,
            (_, Condition::Absent) => tag.is_none(),
            (_, Condition::Tag(wanted)) => tag == Some(wanted),
        };
        holds.then_some(()).ok_or(Error::Changed)
    }

    fn set(&mut self, key: &str, data: Vec<u8>, upload_id: Option<String>) -> Version {
        self.history.push(self.objects.clone());
        let start = if self.is_in_the_past { 0 } else { 1 << 33 };
        let seconds = Duration::from_secs(start + self.history.len() as u64);
        let version = Version {
            size: data.len() as u64,
            modified: Some(SystemTime::UNIX_EPOCH + seconds),
            tag: Some(self.history.len().to_string().into()),
        };
        let object = Object {
            version: version.clone(),
            upload_id,
        };
        self.objects.insert(key.to_owned(), (data, object));
        Version {
            modified: None,
            ..version
        }
    }

    fn is_unlucky(&mut self) -> bool {
        self.errors
            .as_mut()
            .is_some_and(|random| random.u8(..8) == 0)
    }

    /// Returns the result of a change, unless its response is lost.
    fn respond<T>(&mut self, result: T) -> Result<T> {
        if self.lost_responses == 0 && !self.is_unlucky() {
            return Ok(result);
        }
        self.lost_responses = self.lost_responses.saturating_sub(1);
        Err(Error::Temporary("connection reset".into()))
    }

    fn object(&self, key: &str) -> Result<(Vec<u8>, Object)> {
        self.objects.get(key).cloned().ok_or(Error::NotFound)
    }
}

#[derive(Clone, Default)]
pub(super) struct Memory(pub(super) Arc<Mutex<State>>);

impl Memory {
    /// Writes as another tool would.
    pub(super) fn write(&self, key: &str, text: &str) {
        self.0.lock().set(key, text.into(), None);
    }

    pub(super) fn texts(&self) -> BTreeMap<String, String> {
        let objects = self.0.lock().objects.clone().into_iter();
        objects
            .map(|(key, (data, _))| (key, String::from_utf8(data).unwrap()))
            .collect()
    }

    pub(super) fn before(&self, kind: &'static str, work: impl FnOnce() + Send + 'static) {
        self.0.lock().hook = Some((kind, Box::new(work)));
    }

    pub(super) fn requests_of(&self, work: impl FnOnce()) -> Vec<&'static str> {
        self.0.lock().requests.clear();
        work();
        self.0.lock().requests.clone()
    }

    fn reach(&self, kind: &'static str) -> Result<MutexGuard<'_, State>> {
        let hook = self.0.lock().hook.take_if(|hook| hook.0 == kind);
        hook.into_iter().for_each(|(_, work)| work());
        std::thread::yield_now();
        let mut state = self.0.lock();
        state.requests.push(kind);
        if state.outage > 0 {
            state.outage -= 1;
            return Err(Error::Temporary("connection refused".into()));
        }
        if state.is_unlucky() {
            return Err(Error::Temporary("HTTP 503 SlowDown".into()));
        }
        if let Some((_, error)) = state.refused.filter(|it| [kind, "all"].contains(&it.0)) {
            return Err(error("HTTP 4xx".into()));
        }
        match (state.has_no_bucket, kind) {
            (false, _) => Ok(state),
            (true, "stat") => Err(Error::NotFound),
            (true, _) => Err(Error::NoBucket),
        }
    }
}

impl Store for Memory {
    fn list(&self, directory: &str, start: &str, limit: usize) -> Result<Listing> {
        let (state, prefix) = (self.reach("list")?, crate::tree::join(directory, ""));
        let mut names = BTreeMap::new();
        for (key, (_, object)) in &state.objects {
            names.extend(
                key.strip_prefix(&prefix)
                    .filter(|rest| rest.starts_with(start))
                    .map(|rest| match rest.split_once('/') {
                        Some((name, _)) => (name.to_owned(), None),
                        None => (rest.to_owned(), Some(object.version.clone())),
                    }),
            );
        }
        if names.is_empty() {
            return Err(Error::NotFound);
        }
        Ok(Listing {
            is_partial: names.len() >= limit,
            entries: names.into_iter().take(limit).collect(),
        })
    }

    fn stat(&self, key: &str) -> Result<Object> {
        Ok(self.reach("stat")?.object(key)?.1)
    }

    fn get(
        &self,
        key: &str,
        range: Range<u64>,
        of: Option<&Version>,
        to: &File,
    ) -> Result<Version> {
        let (data, Object { version, .. }) = self.reach("get")?.object(key)?;
        if of.is_some_and(|of| !of.matches(&version)) || range.start >= version.size {
            return Err(Error::Changed);
        }
        let part = &data[range.start as usize..data.len().min(range.end as usize)];
        to.write_all_at(part, 0).unwrap();
        Ok(version)
    }

    fn put(&self, key: &str, upload: Upload<'_>, condition: &Condition) -> Result<Version> {
        let (mut state, mut data) = (self.reach("put")?, vec![0; upload.size as usize]);
        upload.file.read_exact_at(&mut data, 0).unwrap();
        if state.refuses_uploads && !data.is_empty() {
            return Err(Error::Refused("HTTP 403 QuotaExceeded".into()));
        }
        state.check(key, condition)?;
        let version = state.set(key, data, Some(upload.id.to_owned()));
        state.respond(version)
    }

    fn copy(&self, from: &str, to: &str, _: Option<u64>) -> Result<Option<Box<str>>> {
        let mut state = self.reach("copy")?;
        // As SeaweedFS answers.
        let missing = |_| Error::Refused("HTTP 400 InvalidArgument".into());
        let (data, object) = state.object(from).map_err(missing)?;
        let copy = state.set(to, data, object.upload_id);
        state.respond(copy.tag)
    }

    fn delete(&self, key: &str, condition: &Condition) -> Result<()> {
        let mut state = self.reach("delete")?;
        state.check(key, condition)?;
        state.object(key)?;
        let before = state.objects.clone();
        state.history.push(before);
        state.objects.remove(key);
        state.respond(())
    }

    fn create_directory(&self, directory: &str) -> Result<()> {
        self.reach("put")?
            .set(&format!("{directory}/"), Vec::new(), None);
        Ok(())
    }

    fn delete_directory(&self, directory: &str) -> Result<()> {
        self.delete(&format!("{directory}/"), &Condition::Any)
    }

    fn probe(&self) -> Result<()> {
        self.reach("probe").map(drop)
    }

    fn abort_abandoned(&self) -> Result<()> {
        Ok(())
    }
}
