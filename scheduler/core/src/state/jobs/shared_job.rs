//! A job as shared between the job table and the indexes.
//!
//! The queued jobs of a large array differ only in their index and in text fields with parameter
//! values. Such a job is stored as those differences plus a reference to a base job, and its
//! message is built when it is first read. Indexes do not trigger this, because every field that
//! they use is the same in [`SharedJob::model`].

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use prost::Message;
use trainyard_proto::v1::{ExecutionState, Job, JobSpec};
use trainyard_shared::job::array_uids::member_uid;
use trainyard_shared::job::trial;

use crate::model::job::{OrderKey, QueueKey, derived_segment, is_derived, order_key, queue_key};
use crate::state::jobs::overrides;

/// A shared reference to a job. Reading it as a job builds the message and caches it.
#[derive(Clone, Default)]
pub(crate) struct SharedJob {
    /// The job itself, or one that [`leads`] and has the rest.
    model: Arc<Job>,
    alike: Option<Arc<ArrayMember>>,
}

/// A job of an array that waits and has not run yet: what it has of its own.
struct ArrayMember {
    name: Arc<str>,
    /// Place in the array.
    index: u32,
    /// Encoded fields of the spec in place of those of the model: see [`overrides`].
    own: Box<[u8]>,
    made: OnceLock<Box<Job>>,
}

impl SharedJob {
    /// A job that has this place in the array of another one, which [`leads`], and these fields of
    /// its own.
    pub(crate) fn alike(model: &Arc<Job>, index: u32, own: Vec<u8>) -> Self {
        let array = model.name.rsplit_once('-').map_or("", |(array, _)| array);
        let alike = ArrayMember {
            name: format!("{array}-{index}").into(),
            index,
            own: own.into(),
            made: OnceLock::new(),
        };
        Self {
            model: Arc::clone(model),
            alike: Some(Arc::new(alike)),
        }
    }

    /// A job that has in common with this one all that indexes note, but for name, number and place
    /// in the array. Costs nothing.
    pub(crate) fn model(&self) -> &Job {
        &self.model
    }

    /// Whether the job's message has been built and cached.
    #[cfg(test)]
    pub(crate) fn was_made(&self) -> bool {
        let alike = self.alike.as_ref();
        alike.is_some_and(|alike| alike.made.get().is_some())
    }

    /// Its name. Costs nothing.
    pub(crate) fn name(&self) -> &str {
        match &self.alike {
            Some(alike) => &alike.name,
            None => &self.model.name,
        }
    }

    /// Its number. Costs nothing.
    pub(crate) fn number(&self) -> u32 {
        match &self.alike {
            Some(alike) => number_at(&self.model, alike.index),
            None => self.model.number,
        }
    }

    /// Its name, to be shared.
    pub(crate) fn shared_name(&self) -> Arc<str> {
        match &self.alike {
            Some(alike) => Arc::clone(&alike.name),
            None => self.model.name.as_str().into(),
        }
    }

    /// The job, without caching its message. For readers of many jobs.
    pub(crate) fn read(&self) -> Cow<'_, Job> {
        match &self.alike {
            None => Cow::Borrowed(&self.model),
            Some(alike) => match alike.made.get() {
                Some(job) => Cow::Borrowed(job),
                None => Cow::Owned(alike.make(&self.model)),
            },
        }
    }

    /// The job, to be changed.
    pub(crate) fn make_mut(&mut self) -> &mut Job {
        if let Some(alike) = self.alike.take() {
            self.model = Arc::new(alike.make(&self.model));
        }
        Arc::make_mut(&mut self.model)
    }

    /// The job alone.
    pub(crate) fn into_job(self) -> Job {
        match self.alike {
            Some(alike) => alike.make(&self.model),
            None => Arc::unwrap_or_clone(self.model),
        }
    }

    /// See [`order_key`].
    pub(crate) fn order_key(&self) -> OrderKey {
        let (sequence, index) = order_key(&self.model);
        (
            sequence,
            self.alike.as_ref().map_or(index, |alike| alike.index),
        )
    }

    /// See [`trial::is_awaited`]. Costs nothing for the later jobs of an array.
    pub(crate) fn awaits_trial(&self) -> bool {
        self.order_key().1 == 0 && trial::is_awaited(&self.read())
    }

    /// See [`queue_key`].
    pub(crate) fn queue_key(&self) -> QueueKey {
        let (rank, ..) = queue_key(&self.model);
        let (sequence, index) = self.order_key();
        (rank, sequence, index)
    }
}

impl ArrayMember {
    fn make(&self, model: &Job) -> Job {
        let mut job = model.clone();
        job.name = self.name.to_string();
        job.number = number_at(model, self.index);
        if let Some(array) = &mut job.array {
            array.index = self.index;
            job.uid = member_uid(&array.uid, self.index);
        }
        job.job_output_directory_path_segment = derived_segment(&job);
        if let Some(spec) = &mut job.spec {
            overrides::put(self.own(), spec);
        }
        job
    }

    /// They were encoded here, or have been decoded before.
    fn own(&self) -> JobSpec {
        JobSpec::decode(&*self.own).unwrap_or_default()
    }
}

/// The number of the job at this place in the array of `job`; 0 if that has none.
fn number_at(job: &Job, index: u32) -> u32 {
    match job.number {
        0 => 0,
        number => number.wrapping_sub(order_key(job).1).wrapping_add(index),
    }
}

impl Deref for SharedJob {
    type Target = Job;

    fn deref(&self) -> &Job {
        match &self.alike {
            Some(alike) => alike.made.get_or_init(|| Box::new(alike.make(&self.model))),
            None => &self.model,
        }
    }
}

impl From<Arc<Job>> for SharedJob {
    fn from(job: Arc<Job>) -> Self {
        Self {
            model: job,
            alike: None,
        }
    }
}

impl From<Job> for SharedJob {
    fn from(job: Job) -> Self {
        Arc::new(job).into()
    }
}

/// What they are counts, and not how they are kept.
impl PartialEq for SharedJob {
    fn eq(&self, other: &Self) -> bool {
        let same = match (&self.alike, &other.alike) {
            (Some(one), Some(other)) => Arc::ptr_eq(one, other),
            (None, None) => Arc::ptr_eq(&self.model, &other.model),
            _ => false,
        };
        same || self.read() == other.read()
    }
}

impl fmt::Debug for SharedJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.read().fmt(f)
    }
}

/// Whether others may be kept as jobs like this one.
pub(crate) fn leads(job: &Job) -> bool {
    let Some(array) = job.array.as_ref().filter(|array| array.set.is_empty()) else {
        return false;
    };
    let place = job.name.rsplit_once('-').map(|(_, place)| place);
    job.execution_state() == ExecutionState::Queued
        && job.attempts.is_empty()
        && is_derived(job)
        && place.is_some_and(|place| place == array.index.to_string())
        && job.uid == member_uid(&array.uid, array.index)
}

/// A job by which others are told in a snapshot.
pub(crate) struct GroupBase {
    kept: SharedJob,
    job: Job,
}

impl GroupBase {
    /// `None`: this one does not lead.
    pub(crate) fn new(kept: &SharedJob) -> Option<Self> {
        let job = kept.read();
        leads(&job).then(|| Self {
            kept: kept.clone(),
            job: job.into_owned(),
        })
    }

    /// Place and fields of a job that is like this one. Depends on nothing but what both hold.
    pub(crate) fn tell(&self, kept: &SharedJob) -> Option<(u32, JobSpec)> {
        let leader = self.job.spec.as_ref()?;
        if let Some(alike) = &kept.alike
            && Arc::ptr_eq(&kept.model, &self.kept.model)
        {
            let mut spec = overrides::fields(kept.model.spec.as_ref()?);
            overrides::put(alike.own(), &mut spec);
            return Some((alike.index, overrides::changes(&spec, leader)?));
        }
        let job = kept.read();
        if !leads(&job) || !is_rest_equal(&job, &self.job) {
            return None;
        }
        let own = overrides::changes(job.spec.as_ref()?, leader)?;
        Some((job.array.as_ref()?.index, own))
    }
}

/// Whether two jobs that lead differ in nothing but name, UUID, place, and fields that a job may
/// have of its own.
fn is_rest_equal(one: &Job, other: &Job) -> bool {
    // No `..`, so that a new field must be handled here.
    let Job {
        name: _,
        uid: _,
        number,
        job_output_directory_path_segment: _,
        spec,
        creation_time,
        provisioning_state,
        execution_state,
        execution_state_transition_time,
        execution_info,
        tool_type,
        attempts,
        etag,
        sequence,
        user,
        waiting_for,
        size,
        retry_count,
        array,
        avoided_nodes,
        ended_by,
        held,
        held_by_suspension,
        held_by_operator,
        hold_reason,
        operator_limits,
        only_workspace,
        awaits_recovery,
        awaits_begin_time,
        continuation,
        inputs,
        // The jobs of a set never lead.
        set_phase: _,
        // Only of finished jobs.
        continued_by: _,
        // Never stored.
        short_name: _,
        retried_dependents: _,
        warnings: _,
    } = one;
    let same_array = match (array, &other.array) {
        (Some(one), Some(other)) => {
            one.uid == other.uid
                && one.size == other.size
                && one.number == other.number
                && one.max_running_jobs == other.max_running_jobs
                && one.max_failed_jobs == other.max_failed_jobs
                && one.cancel_running_jobs == other.cancel_running_jobs
        }
        _ => false,
    };
    let same_spec = match (spec, &other.spec) {
        (Some(one), Some(other)) => overrides::is_rest_equal(one, other),
        _ => false,
    };
    let names = (one.name.rsplit_once('-'), other.name.rsplit_once('-'));
    let same_name = names.0.map(|(array, _)| array) == names.1.map(|(array, _)| array);
    same_array
        && same_spec
        && same_name
        && *size == other.size
        && *number == number_at(other, order_key(one).1)
        && *creation_time == other.creation_time
        && *provisioning_state == other.provisioning_state
        && *execution_state == other.execution_state
        && *execution_state_transition_time == other.execution_state_transition_time
        && *execution_info == other.execution_info
        && *tool_type == other.tool_type
        && *attempts == other.attempts
        && *etag == other.etag
        && *sequence == other.sequence
        && *user == other.user
        && *waiting_for == other.waiting_for
        && *retry_count == other.retry_count
        && *avoided_nodes == other.avoided_nodes
        && *ended_by == other.ended_by
        && *held == other.held
        && *held_by_suspension == other.held_by_suspension
        && *held_by_operator == other.held_by_operator
        && *hold_reason == other.hold_reason
        && *operator_limits == other.operator_limits
        && *only_workspace == other.only_workspace
        && *awaits_recovery == other.awaits_recovery
        && *awaits_begin_time == other.awaits_begin_time
        && *continuation == other.continuation
        && *inputs == other.inputs
}
