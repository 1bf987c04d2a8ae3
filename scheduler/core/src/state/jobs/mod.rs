//! The table of all jobs, by resource name.
//!
//! A job that may still change is stored as a message. A finished job is [`Sealed`] and stored
//! separately, so a long history is cheap and does not slow down access to the other jobs. Only
//! [`JobTable::edit`] changes a sealed job.
//!
//! Captured copies of the table share their jobs, and a job is copied when it changes. Most queued
//! jobs of an array have no message yet: see [`SharedJob`].
//!
//! A job of an array is stored without its [`Variables`]. The views that decisions use
//! ([`JobTable::open`], [`JobTable::lean`] and every index) omit them. The views that leave the
//! state ([`JobTable::get`], [`JobTable::spec`]) include them.
//!
//! The savings:
//!
//! - An array's common variables are stored once, because no decision reads them, and a queued
//!   member is only its index and its own strings. Ten thousand jobs with fifty variables take 0.6
//!   MB instead of 27 MB. Snapshots do this from levels 6 and 7, and for secrets from 13.
//! - A finished job is encoded and compressed against its neighbour: under 1 KiB with its index
//!   entries. From level 9, large snapshots hold compressed blocks.

pub(crate) mod blocks;
pub(crate) mod groups;
pub(crate) mod overrides;
pub(crate) mod sealed;
pub(crate) mod shared_job;
pub(crate) mod variables;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use prost::Message;
use trainyard_proto::v1::{Attempt, ExecutionState, Job, JobSpec};
use trainyard_shared::job::accessors::reported_state;

use crate::model::iterators::{interleave, is_empty, merge};
use crate::model::job::{OrderKey, is_derived, is_over, order_key};
use crate::model::wire_fields::without;
use crate::state::jobs::blocks::Blocks;
use crate::state::jobs::groups::Group;
use crate::state::jobs::sealed::{SEGMENT, Sealed};
use crate::state::jobs::shared_job::{GroupBase, SharedJob};
use crate::state::jobs::variables::Variables;

/// All jobs, both unfinished and sealed, by resource name.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct JobTable {
    open: OrdMap<Arc<str>, (SharedJob, Variables)>,
    sealed: OrdMap<Arc<str>, (Sealed, Variables)>,
    open_order: BTreeMap<OrderKey, Arc<str>>,
    sealed_order: BTreeMap<OrderKey, Arc<str>>,
}

/// A job as it is kept.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Slot<'a> {
    Open(&'a SharedJob, &'a Variables),
    Sealed(&'a Sealed, &'a Variables),
}

/// Which jobs a walk through the table meets, and from which end.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Scan {
    pub(crate) only_open: bool,
    pub(crate) descending: bool,
}

impl Scan {
    /// Only the open jobs, in ascending order.
    pub(crate) const OPEN: Self = Self {
        only_open: true,
        descending: false,
    };
}

impl JobTable {
    /// All jobs as they are now, without their order of creation.
    pub(crate) fn capture(&self) -> Self {
        Self {
            open: self.open.clone(),
            sealed: self.sealed.clone(),
            ..Self::default()
        }
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.open.len() + self.sealed.len()
    }

    /// The job as it is kept, with its name as the table keeps it.
    pub(crate) fn slot(&self, name: &str) -> Option<(&Arc<str>, Slot<'_>)> {
        if let Some((key, (job, variables))) = self.open.get_key_value(name) {
            return Some((key, Slot::Open(job, variables)));
        }
        let (key, (job, variables)) = self.sealed.get_key_value(name)?;
        Some((key, Slot::Sealed(job, variables)))
    }

    /// The whole job, decoded if it is sealed.
    pub(crate) fn get(&self, name: &str) -> Option<Cow<'_, Job>> {
        let (_, slot) = self.slot(name)?;
        Some(slot.complete(slot.job(name)?))
    }

    /// The same without the variables that a job of an array shares.
    pub(crate) fn lean(&self, name: &str) -> Option<Cow<'_, Job>> {
        self.slot(name)?.1.job(name)
    }

    /// All that was asked for with a job that is not sealed.
    pub(crate) fn spec(&self, name: &str) -> Option<JobSpec> {
        let (job, variables) = self.open.get(name)?;
        let mut spec = match job.read() {
            Cow::Borrowed(job) => job.spec.clone(),
            Cow::Owned(job) => job.spec,
        };
        variables.restore(spec.as_mut());
        spec
    }

    /// A job that is not sealed. Needs no decoding.
    pub(crate) fn open(&self, name: &str) -> Option<&Job> {
        self.open.get(name).map(|(job, _)| &**job)
    }

    /// How many jobs hold a message that was made to be read.
    #[cfg(test)]
    pub(crate) fn made(&self) -> usize {
        self.open.values().filter(|(job, _)| job.was_made()).count()
    }

    /// A job that is not sealed, without making its message.
    pub(crate) fn kept(&self, name: &str) -> Option<&SharedJob> {
        self.open.get(name).map(|(job, _)| job)
    }

    /// What indexes note of a job that is not sealed: see [`SharedJob::model`].
    pub(crate) fn model(&self, name: &str) -> Option<&Job> {
        self.open.get(name).map(|(job, _)| job.model())
    }

    /// What indexes note of all jobs that are not sealed, in order of name.
    pub(crate) fn all_models(&self) -> impl Iterator<Item = (&Arc<str>, &Job)> {
        self.open.iter().map(|(name, (job, _))| (name, job.model()))
    }

    /// As [`JobTable::open`], to change it.
    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut Job> {
        self.open.get_mut(name).map(|(job, _)| job.make_mut())
    }

    /// The latest attempt of a job that is not sealed.
    pub(crate) fn attempt(&self, name: &str) -> Option<&Attempt> {
        self.open(name)?.attempts.last()
    }

    pub(crate) fn attempt_mut(&mut self, name: &str) -> Option<&mut Attempt> {
        self.get_mut(name)?.attempts.last_mut()
    }

    /// Changes a job, sealed or not. Name and sequence must stay.
    pub(crate) fn edit<R>(&mut self, name: &str, change: impl FnOnce(&mut Job) -> R) -> Option<R> {
        if let Some(job) = self.get_mut(name) {
            return Some(change(job));
        }
        let (sealed, _) = self.sealed.get_mut(name)?;
        let mut job = sealed.job(name)?;
        let result = change(&mut job);
        *sealed = Sealed::new(job, Some(sealed));
        Some(result)
    }

    /// Whether there is such a job.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.slot(name).is_some()
    }

    /// The name as the table keeps it, to be shared by indexes.
    pub(crate) fn key(&self, name: &str) -> Option<Arc<str>> {
        self.slot(name).map(|(key, _)| Arc::clone(key))
    }

    /// The job as [`JobTable::lean`] gives it, with its name as the table keeps it: for indexes.
    pub(crate) fn entry(&self, name: &str) -> Option<(Arc<str>, SharedJob)> {
        let (key, slot) = self.slot(name)?;
        let job = match slot {
            Slot::Open(job, _) => job.clone(),
            Slot::Sealed(job, _) => job.job(name)?.into(),
        };
        Some((Arc::clone(key), job))
    }

    /// Adds a new job without its variables. Gives the name as the table keeps it.
    pub(crate) fn insert(&mut self, job: SharedJob, variables: Variables) -> Arc<str> {
        let order = job.order_key();
        let name = self.insert_unordered(job, variables);
        self.open_order.insert(order, Arc::clone(&name));
        name
    }

    /// The same for a job that [`JobTable::put_in_order`] brings into the order of creation, and
    /// that is not sealed before.
    pub(crate) fn insert_unordered(&mut self, job: SharedJob, variables: Variables) -> Arc<str> {
        let name = job.shared_name();
        self.open.insert(Arc::clone(&name), (job, variables));
        name
    }

    /// The same for a job that is sealed already.
    pub(crate) fn insert_sealed(&mut self, name: Arc<str>, job: Sealed, variables: Variables) {
        self.sealed.insert(name, (job, variables));
    }

    /// Brings many jobs into the order of creation.
    pub(crate) fn put_in_order(
        &mut self,
        open: BTreeMap<OrderKey, Arc<str>>,
        sealed: BTreeMap<OrderKey, Arc<str>>,
    ) {
        merge(&mut self.open_order, open);
        merge(&mut self.sealed_order, sealed);
    }

    /// Takes a job out, and gives it without the variables that it shares.
    pub(crate) fn remove(&mut self, name: &str) -> Option<Job> {
        let (job, order) = match self.open.remove(name) {
            Some((job, _)) => (job.into_job(), &mut self.open_order),
            None => (
                self.sealed.remove(name)?.0.job(name)?,
                &mut self.sealed_order,
            ),
        };
        order.remove(&order_key(&job));
        Some(job)
    }

    /// Seals a job that has ended and whose attempts have; any other is left as it is.
    pub(crate) fn seal(&mut self, name: &str) {
        if self.model(name).is_some_and(is_over)
            && let Some((key, (job, variables))) = self.open.remove_with_key(name)
        {
            let order = job.order_key();
            self.open_order.remove(&order);
            self.sealed_order.insert(order, Arc::clone(&key));
            let beside = self.sealed.get_prev(name);
            let beside = beside.or_else(|| self.sealed.get_next(name));
            let job = Sealed::new(job.into_job(), beside.map(|(_, (job, _))| job));
            self.sealed.insert(key, (job, variables));
        }
    }

    /// Opens a job that was sealed, so that it may change again.
    pub(crate) fn unseal(&mut self, name: &str) {
        if let Some(job) = self.sealed.get(name).and_then(|(job, _)| job.job(name))
            && let Some((key, (_, variables))) = self.sealed.remove_with_key(name)
        {
            let order = order_key(&job);
            self.sealed_order.remove(&order);
            self.open_order.insert(order, Arc::clone(&key));
            self.open.insert(key, (job.into(), variables));
        }
    }

    /// Names within bounds, in order.
    pub(crate) fn range(
        &self,
        from: Bound<&str>,
        to: Bound<&str>,
    ) -> impl Iterator<Item = &Arc<str>> {
        self.by_name(from, to, Scan::default())
            .map(|(name, _)| name)
    }

    /// Jobs within bounds, in order of name.
    pub(crate) fn by_name(
        &self,
        from: Bound<&str>,
        to: Bound<&str>,
        scan: Scan,
    ) -> impl Iterator<Item = (&Arc<str>, Slot<'_>)> + use<'_> {
        let any = !is_empty(from, to);
        let open = any.then(|| self.open.range::<_, str>((from, to)));
        let sealed = (any && !scan.only_open).then(|| self.sealed.range::<_, str>((from, to)));
        let (open, sealed) = (open.into_iter().flatten(), sealed.into_iter().flatten());
        interleave(
            open.map(|(name, (job, variables))| (name, Slot::Open(job, variables))),
            sealed.map(|(name, (job, variables))| (name, Slot::Sealed(job, variables))),
            scan.descending,
        )
    }

    /// Order and names of jobs within bounds, in order of creation.
    pub(crate) fn by_creation(
        &self,
        from: Bound<OrderKey>,
        to: Bound<OrderKey>,
        scan: Scan,
    ) -> impl Iterator<Item = (&OrderKey, &Arc<str>)> {
        let any = !is_empty(from, to);
        let open = any.then(|| self.open_order.range((from, to)));
        let sealed = (any && !scan.only_open).then(|| self.sealed_order.range((from, to)));
        let (open, sealed) = (open.into_iter().flatten(), sealed.into_iter().flatten());
        interleave(open, sealed, scan.descending)
    }

    fn all(&self) -> impl Iterator<Item = (&Arc<str>, Slot<'_>)> {
        self.by_name(Bound::Unbounded, Bound::Unbounded, Scan::default())
    }

    /// Appends every job as the field `tag` of a protobuf message.
    pub(crate) fn encode_all(&self, tag: u32, into: &mut Blocks<'_>) {
        let mut scratch = Vec::new();
        for (name, slot) in self.all() {
            scratch.clear();
            slot.encode(name, &mut scratch);
            into.append(tag, &scratch);
        }
    }

    /// The same with jobs of arrays in groups, which are the field `groups` and hold once what the
    /// jobs share; with `alike` the jobs that wait, too. Equal tables give equal bytes, however
    /// their jobs share it.
    pub(crate) fn encode_grouped(&self, tag: u32, groups: u32, alike: bool, into: &mut Blocks<'_>) {
        let mut scratch = Vec::new();
        let mut group: Option<Group> = None;
        for (name, slot) in self.all() {
            let waits = match slot {
                Slot::Open(job, variables) if alike => Some((job, variables)),
                Slot::Open(..) | Slot::Sealed(..) => None,
            };
            if let (Some(group), Some((job, variables))) = (&mut group, waits)
                && group.add_alike(job, variables)
            {
                continue;
            }
            scratch.clear();
            let Some((array, variables)) = slot.encode_lean(name, &mut scratch) else {
                Group::end(&mut group, groups, into);
                scratch.clear();
                slot.encode(name, &mut scratch);
                into.append(tag, &scratch);
                continue;
            };
            let changes = group
                .as_ref()
                .and_then(|group| group.changes_of(&array, variables));
            let changes = changes.unwrap_or_else(|| {
                Group::end(&mut group, groups, into);
                group = Some(Group::new(array, variables));
                Vec::new()
            });
            if let Some(group) = &mut group {
                group.add(
                    &scratch,
                    changes,
                    waits.and_then(|(job, _)| GroupBase::new(job)),
                );
            }
        }
        Group::end(&mut group, groups, into);
    }
}

impl<'a> Slot<'a> {
    /// Costs nothing.
    pub(crate) fn state(self) -> ExecutionState {
        match self {
            Self::Open(job, _) => job.model().execution_state(),
            Self::Sealed(job, _) => job.state(),
        }
    }

    /// See [`reported_state`]. Costs nothing.
    pub(crate) fn reported_state(self) -> ExecutionState {
        match self {
            Self::Open(job, _) => reported_state(job.model()),
            Self::Sealed(job, _) => job.state(),
        }
    }

    /// Whether the job belongs to an array or a set. Costs nothing.
    pub(crate) fn is_of_array(self) -> bool {
        match self {
            Self::Open(job, _) => job.model().array.is_some(),
            Self::Sealed(job, _) => job.is_of_array,
        }
    }

    /// Whether a continuation has taken the job's place. Costs nothing.
    pub(crate) fn is_continued(self) -> bool {
        matches!(self, Self::Sealed(job, _) if job.is_continued())
    }

    /// Without the variables that are kept apart.
    pub(crate) fn job(self, name: &str) -> Option<Cow<'a, Job>> {
        match self {
            Self::Open(job, _) => Some(job.read()),
            Self::Sealed(job, _) => job.job(name).map(Cow::Owned),
        }
    }

    /// Adds those to what [`Slot::job`] gave.
    pub(crate) fn complete(self, mut job: Cow<'a, Job>) -> Cow<'a, Job> {
        let (Self::Open(_, variables) | Self::Sealed(_, variables)) = self;
        if !variables.is_empty() {
            variables.restore(job.to_mut().spec.as_mut());
        }
        job
    }

    /// The whole job.
    fn encode(self, name: &str, into: &mut Vec<u8>) {
        match self {
            Self::Open(job, _) => encode(&self.complete(job.read()), into),
            Self::Sealed(job, variables) if variables.is_empty() => job.encode(name, into),
            Self::Sealed(..) => {
                let whole = self.complete(self.job(name).unwrap_or_default());
                Sealed::new(whole.into_owned(), None).encode(name, into);
            }
        }
    }

    /// A job of an array as it stands in a group, and what it is grouped by. `None`: it stands
    /// alone.
    fn encode_lean(self, name: &str, into: &mut Vec<u8>) -> Option<(String, &'a Variables)> {
        match self {
            Self::Open(job, variables) => {
                let job = job.read();
                let array = job.array.as_ref().filter(|_| is_derived(&job))?;
                into.extend(without(&job.encode_to_vec(), &[SEGMENT]));
                Some((array.uid.clone(), variables))
            }
            Self::Sealed(job, variables) => Some((job.encode_for_group(name, into)?, variables)),
        }
    }
}

/// A vector grows, so that encoding into it cannot fail.
fn encode(job: &Job, into: &mut Vec<u8>) {
    let encoded = job.encode(into);
    debug_assert!(encoded.is_ok());
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_proto::v1::{Attempt, AttemptPhase};

    fn job(name: &str, state: ExecutionState) -> Job {
        Job {
            name: name.to_owned(),
            uid: format!("uid of {name}"),
            job_output_directory_path_segment: format!("{name}/uid of {name}"),
            execution_state: state.into(),
            sequence: 7,
            ..Job::default()
        }
    }

    fn insert(table: &mut JobTable, mut job: Job) {
        let variables = Variables::take(&mut job);
        table.insert(job.into(), variables);
    }

    #[test]
    fn a_sealed_job_comes_back_as_it_was() {
        for segment in ["", "elsewhere", "j/uid of j"] {
            let mut table = JobTable::default();
            let ended = Job {
                job_output_directory_path_segment: segment.to_owned(),
                ..job("j", ExecutionState::Failed)
            };
            insert(&mut table, ended.clone());
            table.seal("j");
            assert!(table.open("j").is_none() && table.get_mut("j").is_none());
            assert_eq!(table.get("j").as_deref(), Some(&ended));
            table.edit("j", |j| j.etag = "9".to_owned());
            assert_eq!(table.get("j").unwrap().etag, "9");
            table.unseal("j");
            assert_eq!(table.open("j").unwrap().etag, "9");
            table.seal("j");
            assert_eq!(table.remove("j").unwrap().etag, "9");
            assert_eq!(table, JobTable::default());
        }
    }

    #[test]
    fn what_may_still_change_is_not_sealed() {
        let mut table = JobTable::default();
        insert(&mut table, job("queued", ExecutionState::Queued));
        let mut ending = job("ending", ExecutionState::Failed);
        ending.attempts.push(Attempt {
            phase: AttemptPhase::Stop.into(),
            ..Attempt::default()
        });
        insert(&mut table, ending);
        for name in ["queued", "ending"] {
            table.seal(name);
            assert!(table.get_mut(name).is_some(), "{name}");
        }
    }

    #[test]
    fn all_jobs_encode_as_fields_of_a_message_that_gives_them_back() {
        let mut table = JobTable::default();
        let jobs = [
            job("a", ExecutionState::Succeeded),
            job("b", ExecutionState::Queued),
        ];
        for job in &jobs {
            insert(&mut table, job.clone());
            table.seal(&job.name);
        }
        let mut bytes = Vec::new();
        table.encode_all(7, &mut Blocks::new(&mut bytes, false));
        let read = trainyard_store::v1::Snapshot::decode(bytes.as_slice()).unwrap();
        assert_eq!(read.jobs, jobs);
    }
}
