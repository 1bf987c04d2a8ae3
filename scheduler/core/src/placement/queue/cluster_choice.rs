//! Jobs that are queued in several clusters. Such a job starts in at most one: the first cluster in
//! its list that can run it now, unless a cluster is already stopping other jobs for it.
//!
//! A plan walks one queue after another. When a walk reaches a job that a preferred cluster would
//! start later in the same plan, that walk stops, and the next plan continues it. There always is a
//! next plan, because the last cluster that is waited for does start a job.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Job};
use trainyard_store::v1::Start;

use super::position::queue_position;
use super::preemption::preempts;
use super::walk::{Decision, Walk};
use crate::model::job::{cluster_of, clusters_of, has_several_clusters};
use crate::model::sets::starts_with_set;
use crate::placement::MAX_STARTS;
use crate::placement::nodes::cluster_size::ClusterSize;
use crate::placement::nodes::selection::Selection;
use crate::rules::admission::Admission;
use crate::state::State;
use crate::state::jobs::shared_job::SharedJob;

/// What a walk does with the job that it has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Turn {
    /// It considers the job.
    Consider,
    /// It skips the job, which starts in another cluster.
    Skip,
    /// It stops, because a preferred cluster can take the job.
    Stop,
}

/// What one plan knows of the jobs that wait in several clusters.
pub(crate) struct Alternatives<'a> {
    state: &'a State,
    now: &'a Timestamp,
    absent: &'a dyn Fn(&str) -> bool,
    /// The jobs of the plan's starts, as far as they have been read.
    started: BTreeSet<String>,
    /// Clusters whose walk has reached such a job, and whether it was stopped.
    walked: BTreeMap<&'a str, bool>,
    /// The jobs that a cluster would start if it were walked now.
    would_start: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

impl<'a> Alternatives<'a> {
    pub(crate) fn new(
        state: &'a State,
        now: &'a Timestamp,
        absent: &'a dyn Fn(&str) -> bool,
    ) -> Self {
        Self {
            state,
            now,
            absent,
            started: BTreeSet::new(),
            walked: BTreeMap::new(),
            would_start: BTreeMap::new(),
        }
    }

    /// To be asked for each job of a walk. `starts` are those of the plan so far.
    pub(crate) fn turn(
        &mut self,
        cluster: &'a str,
        job: &'a SharedJob,
        starts: &[Start],
        admission: &Admission,
    ) -> Turn {
        if !has_several_clusters(job.model()) || starts_with_set(job.model()) {
            return Turn::Consider;
        }
        let unread = starts.iter().skip(self.started.len());
        self.started.extend(unread.map(|start| start.job.clone()));
        if self.started.contains(job.name()) {
            return Turn::Skip;
        }
        if let Some(bound) = claiming_cluster(self.state, job.model(), self.absent, admission) {
            return if bound.name == cluster {
                Turn::Consider
            } else {
                Turn::Skip
            };
        }
        let mut preferred = clusters_of(job.model()).take_while(|named| *named != cluster);
        let stops = preferred.any(|other| {
            // Two walks that stop for each other would leave the plan empty.
            let walked = self.walked.get(other);
            walked.is_none_or(|stopped| *stopped && !starts.is_empty())
                && self.starts_in(other, job, admission)
        });
        self.walked.insert(cluster, stops);
        if stops { Turn::Stop } else { Turn::Consider }
    }

    /// Whether a job that waits may preempt others in this cluster. It does so only in the first of
    /// its clusters that preempts and can hold it, and not if another cluster has room for it.
    pub(crate) fn may_preempt(
        &mut self,
        cluster: &str,
        job: &'a SharedJob,
        admission: &Admission,
    ) -> bool {
        let (state, model) = (self.state, job.model());
        if !has_several_clusters(model) {
            return true;
        }
        let mut clusters = clusters_of(model).filter_map(|name| state.clusters.get(name));
        let first = clusters.find(|it| preempts(state, it) && can_hold(state, it, model));
        first.is_some_and(|first| first.name == cluster)
            && !self.starts_elsewhere(cluster, job, admission)
    }

    /// Whether a job may start out of turn in this cluster: no other starts it, or has stopped jobs
    /// for it. `starts` are those of the plan so far.
    pub(crate) fn is_unplaced(
        &mut self,
        cluster: &str,
        job: &'a SharedJob,
        starts: &[Start],
        admission: &Admission,
    ) -> bool {
        !has_several_clusters(job.model())
            || starts.iter().all(|start| start.job != job.name())
                && claiming_cluster(self.state, job.model(), self.absent, admission).is_none()
                && !self.starts_elsewhere(cluster, job, admission)
    }

    /// Whether another of the job's clusters has room for it.
    pub(crate) fn starts_elsewhere(
        &mut self,
        cluster: &str,
        job: &'a SharedJob,
        admission: &Admission,
    ) -> bool {
        clusters_of(job.model())
            .any(|other| other != cluster && self.starts_in(other, job, admission))
    }

    fn starts_in(&mut self, cluster: &'a str, job: &SharedJob, admission: &Admission) -> bool {
        let (state, now, absent) = (self.state, self.now, self.absent);
        let jobs = self.would_start.entry(cluster).or_insert_with(|| {
            let mut jobs = BTreeSet::new();
            let Some(cluster) = state.clusters.get(cluster) else {
                return jobs;
            };
            let mut walk = Walk::new(state, cluster, now, absent);
            if walk.fits_nobody() {
                return jobs;
            }
            let mut admission = admission.clone();
            for waits in walk.queue(now) {
                if jobs.len() >= MAX_STARTS || walk.is_done(&admission) {
                    break;
                }
                if let Decision::Starts(_) = walk.next(&waits, &mut admission) {
                    jobs.insert(waits.job.name());
                }
            }
            jobs
        });
        jobs.contains(job.name())
    }
}

/// The cluster in which jobs were preempted for this one, while it can still start on their nodes.
fn claiming_cluster<'a>(
    state: &'a State,
    job: &Job,
    absent: &dyn Fn(&str) -> bool,
    admission: &Admission,
) -> Option<&'a Cluster> {
    clusters_of(job).find_map(|name| {
        let mut stored = state.queue_reservations.get(name)?.reservations.iter();
        let claim = stored.find(|it| it.is_claim && it.job == job.name)?;
        let mut walk = Walk::new(state, state.clusters.get(name)?, admission.now(), absent);
        let waits = walk.queued(&claim.job, claim.sequence)?;
        walk.renew_claim(&waits);
        let is_valid = walk.claimed_by(&waits).is_some()
            && walk.could_run(&waits, admission)
            && !claim.nodes.iter().any(|node| absent(node));
        is_valid.then_some(walk.cluster)
    })
}

/// Whether the cluster can ever have the nodes that the job needs.
fn can_hold(state: &State, cluster: &Cluster, job: &Job) -> bool {
    let spec = job.spec.as_ref();
    spec.is_some_and(|spec| !ClusterSize::of(state, cluster).exclude(spec))
        && !Selection::new(state, cluster).excludes(spec)
}

/// The cluster in which a waiting job is expected to start first.
pub(crate) fn likeliest_cluster<'a>(
    state: &'a State,
    job: &Job,
    absent: impl Fn(&str) -> bool,
    now: &Timestamp,
) -> Option<&'a Cluster> {
    if !has_several_clusters(job) {
        return state.clusters.get(cluster_of(job));
    }
    if let Some(bound) = claiming_cluster(state, job, &absent, &Admission::new(state, now)) {
        return Some(bound);
    }
    let clusters = clusters_of(job).filter_map(|name| state.clusters.get(name));
    clusters.min_by_key(|cluster| {
        let start =
            queue_position(state, cluster, &job.name, &absent, now).and_then(|queue_position| {
                match queue_position.found {
                    Decision::Starts(_) => Some(i64::MIN),
                    _ => Some(queue_position.estimate?.time?.seconds),
                }
            });
        (!can_hold(state, cluster, job), start.unwrap_or(i64::MAX))
    })
}
