//! Which jobs have the same files because one continues another, and which of them has them now.

use std::borrow::Cow;
use std::sync::Arc;

use trainyard_proto::v1::Job;
use trainyard_shared::job::continuation::{files_uid, keep_current_members, output_segment};
use trainyard_shared::job::set;

use crate::model::levels::Feature;
use crate::model::outcome::Refusal;
use crate::state::State;
use crate::state::jobs::Scan;

/// What `ifExists: continue` takes the files from.
#[derive(Debug)]
pub enum Predecessor {
    /// A single job, or one job of a sweep or a set.
    Job(Box<Job>),
    /// The array with this resource name, and the current job of each of its places.
    Sweep(String, Vec<Job>),
    /// The jobs of a set.
    Set(Vec<Job>),
}

impl State {
    /// What the user continues by submitting this name. `None` if they have nothing with that name.
    pub fn predecessor(&self, user: &str, name: &str) -> Option<Predecessor> {
        let mut meant = self.name_meant(user, name)?;
        if self.level.has(Feature::SUCCESSORS) {
            meant = self.current_name(&meant).unwrap_or(meant);
        }
        let job = self.job_or_member(&meant)?;
        // A deleted user's name may have been given to another person.
        if job.user != user || self.is_orphan(&job) {
            return None;
        }
        Some(match set::name(&job) {
            _ if job.name == meant => {
                Predecessor::Job(Box::new(self.jobs.get(&meant)?.into_owned()))
            }
            Some(set) => Predecessor::Set(self.jobs_of_set(set)),
            None => {
                let jobs = self.jobs_of_sweep(&meant);
                Predecessor::Sweep(meant, jobs)
            }
        })
    }

    /// The jobs of the set that a set with `ifExists: continue` takes the files from.
    ///
    /// # Errors
    /// The name refers to a single job or an array.
    pub fn set_to_continue(&self, user: &str, name: &str) -> Result<Vec<Job>, Refusal> {
        match self.predecessor(user, name) {
            None => Ok(Vec::new()),
            Some(Predecessor::Set(jobs)) => Ok(jobs),
            Some(Predecessor::Job(job))
                if set::name(&job).is_some()
                    && job.name != name
                    && !self.level.has(Feature::SUCCESSORS) =>
            {
                Ok(self.jobs_of_set(set::name(&job).unwrap_or_default()))
            }
            Some(Predecessor::Job(_) | Predecessor::Sweep(..)) => {
                let text = format!("{name} is not a set, so a set cannot continue it; pass --new");
                Err(Refusal::precondition(name, text))
            }
        }
    }

    /// The newest job of each place of an array, in order.
    pub(crate) fn jobs_of_sweep(&self, array: &str) -> Vec<Job> {
        let records = self.records_of_sweep(array, Scan::default());
        let jobs = records.filter_map(|(name, _)| self.jobs.get(name));
        let mut jobs = jobs.map(Cow::into_owned).collect();
        keep_current_members(&mut jobs);
        jobs
    }

    /// The names of the jobs that have the files with this path segment, oldest first.
    pub(crate) fn names_with_files<'a>(
        &'a self,
        segment: &str,
    ) -> impl DoubleEndedIterator<Item = &'a Arc<str>> + use<'a> {
        let (first, uid) = segment.rsplit_once('/').unwrap_or_default();
        let is_first = |job: &Job| job.uid == uid && set::name(job).is_none();
        let first = self.jobs.slot(first);
        let first = first.filter(|(name, slot)| slot.job(name).is_some_and(|job| is_first(&job)));
        let later = self.indexes.continuing.get(uid).into_iter().flatten();
        (first.map(|(name, _)| name).into_iter()).chain(later.map(|(_, name)| name))
    }

    /// The newest job that has the files with this path segment.
    pub(crate) fn newest_with_files(&self, segment: &str) -> Option<Cow<'_, Job>> {
        self.jobs.lean(self.names_with_files(segment).next_back()?)
    }

    /// The newest stored job that has taken over the files of this job.
    pub fn continued_by(&self, job: &Job) -> Option<String> {
        let later = self.indexes.continuing.get(files_uid(job))?;
        let (_, last) = (later.last_key_value()).filter(|(key, _)| key.0 > job.sequence)?;
        let namesake = (self.indexes.sets.of(last).zip(set::member(job))).and_then(|(set, own)| {
            let name = format!("{set}-{}", set::member_id(&own.entry, own.replica));
            (self.indexes.sets.of(&name) == Some(set)).then_some(name)
        });
        Some(namesake.unwrap_or_else(|| last.to_string()))
    }

    /// The job or set that has taken the place of the one with this resource name.
    pub(crate) fn current_name(&self, name: &str) -> Option<String> {
        let job = self.job_or_member(name)?;
        let later = self.continued_by(&job)?;
        if job.name == name {
            Some(later)
        } else {
            self.indexes.sets.of(&later).map(str::to_owned)
        }
    }

    /// Why the job's files are not its own although no stored job has continued it.
    pub(crate) fn lost_files(&self, job: &Job) -> Option<String> {
        let is_lost = !job.continued_by.is_empty() && self.continued_by(job).is_none();
        is_lost.then(|| {
            format!(
                "{} was continued by {}, which changed its files and was then deleted",
                job.name, job.continued_by
            )
        })
    }

    /// The first job that had this job's files, if it is still stored.
    pub(crate) fn first_with_files(&self, job: &Job) -> Option<Cow<'_, Job>> {
        self.jobs
            .lean(self.names_with_files(output_segment(job)).next()?)
    }
}
