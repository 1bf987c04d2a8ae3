//! The jobs of each set, and the sets that wait for nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trainyard_proto::v1::Job;
use trainyard_shared::job::set;

use crate::model::job::{cluster_of, has_several_clusters, is_startable, order_key};
use crate::model::maps::remove_nested;
use crate::model::sets::{rejoins_set, starts_with_set};
use crate::state::jobs::shared_job::SharedJob;

/// The jobs that start together, by index.
pub(crate) type ReadyJobs = BTreeMap<u32, SharedJob>;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Sets {
    /// The names of each set's jobs, by index.
    jobs: BTreeMap<String, BTreeMap<u32, Arc<str>>>,
    /// The set of each job.
    sets: BTreeMap<Arc<str>, String>,
    /// By `Job.sequence`, which the jobs of a set share.
    ready: BTreeMap<u64, ReadyJobs>,
    /// Those of them whose jobs name more than one cluster.
    spanning: BTreeSet<u64>,
    /// The queued jobs that restart alone, with their sequences.
    rejoining: BTreeMap<Arc<str>, u64>,
}

impl Sets {
    /// To be called after any change of a job.
    pub(crate) fn note(&mut self, name: &Arc<str>, job: &SharedJob) {
        let Some(set) = set::name(job.model()) else {
            return;
        };
        let (sequence, index) = job.order_key();
        if !self.sets.contains_key(name) {
            self.sets.insert(Arc::clone(name), set.to_owned());
            let jobs = self.jobs.entry(set.to_owned()).or_default();
            jobs.insert(index, Arc::clone(name));
        }
        self.leave_queue(job);
        if starts_with_set(job) && is_startable(job) {
            self.ready
                .entry(sequence)
                .or_default()
                .insert(index, job.clone());
            self.note_clusters(sequence);
        } else if rejoins_set(job) && is_startable(job) {
            self.rejoining.insert(Arc::clone(name), sequence);
        }
    }

    pub(crate) fn leave_queue(&mut self, job: &Job) {
        self.rejoining.remove(&*job.name);
        let (sequence, index) = order_key(job);
        remove_nested(&mut self.ready, &sequence, &index);
        self.note_clusters(sequence);
    }

    fn note_clusters(&mut self, sequence: u64) {
        let mut jobs = (self.ready.get(&sequence).into_iter()).flat_map(BTreeMap::values);
        let first = jobs.clone().next().map(|job| cluster_of(job));
        if jobs.any(|job| has_several_clusters(job) || Some(cluster_of(job)) != first) {
            self.spanning.insert(sequence);
        } else {
            self.spanning.remove(&sequence);
        }
    }

    pub(crate) fn remove(&mut self, job: &Job) {
        if let Some(set) = self.sets.remove(&*job.name) {
            remove_nested(&mut self.jobs, &set, &order_key(job).1);
            self.leave_queue(job);
        }
    }

    /// Resource name of the set of the job with this name.
    pub(crate) fn of(&self, job: &str) -> Option<&str> {
        self.sets.get(job).map(String::as_str)
    }

    /// The names of a set's jobs, in order.
    pub(crate) fn jobs<'a>(&'a self, set: &str) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
        self.jobs.get(set).into_iter().flat_map(BTreeMap::values)
    }

    /// The jobs with which this one starts, including itself. `None` if it starts alone.
    pub(crate) fn starting_with(&self, job: &Job) -> Option<&ReadyJobs> {
        starts_with_set(job).then(|| self.ready.get(&job.sequence))?
    }

    /// The names and sequences of the queued jobs that restart alone.
    pub(crate) fn rejoining(&self) -> impl Iterator<Item = (&str, u64)> {
        (self.rejoining.iter()).map(|(name, sequence)| (&**name, *sequence))
    }

    /// Whether the job starts with a set that waits in several clusters.
    pub(crate) fn is_spanning(&self, job: &Job) -> bool {
        self.spanning.contains(&job.sequence)
    }

    /// The sets that wait in several clusters, oldest first.
    pub(crate) fn spanning(&self) -> impl Iterator<Item = &ReadyJobs> {
        (self.spanning.iter()).filter_map(|sequence| self.ready.get(sequence))
    }
}
