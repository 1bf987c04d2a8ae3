//! Why a set cannot start: what its other jobs wait for, and sets that can never fit.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::{Blocker, Job, SetPhase, WaitingForSet};
use trainyard_shared::job::accessors::{clusters, has_ended, set_clusters};
use trainyard_shared::job::set;
use trainyard_shared::names::{JobName, last_segment};
use trainyard_shared::validate::{FieldViolation, violation};

use super::{blocker, limits, summary};
use crate::model::capacity::{Part, count};
use crate::model::job::{cluster_of, is_queued, is_unblocked};
use crate::model::sets::{awaits_retry, starts_with_set};
use crate::placement::nodes::packing::{could_start, first_choice};
use crate::placement::queue::cluster_choice::likeliest_cluster;
use crate::placement::queue::position::queue_position;
use crate::rules::admission::Request;
use crate::rules::admission::sets::most_gpus;
use crate::state::State;

/// Other entries of a set whose place in their queue is looked up.
const ENTRIES: usize = 8;

const TOGETHER: &str = "the jobs of a set start together";

fn waits_for(job: Option<&Job>, message: String, remedy: &str) -> Blocker {
    let job = job.map(|job| job.name.clone()).unwrap_or_default();
    blocker(
        Reason::WaitingForSet(WaitingForSet { job, message }),
        remedy,
    )
}

impl State {
    /// Why the set of a job is not in the queue.
    pub(super) fn unready_set(&self, job: &Job, now: &Timestamp) -> Option<Blocker> {
        let set = set::name(job).filter(|_| job.set_phase() == SetPhase::Waiting)?;
        let mut others = self
            .indexes
            .sets
            .jobs(set)
            .filter_map(|name| self.jobs.lean(name));
        let other = others.find(|other| {
            other.name != job.name
                && (awaits_retry(other)
                    || other.set_phase() != SetPhase::Unspecified
                        && !is_unblocked(other)
                        && !has_ended(other))
        })?;
        let id = last_segment(&other.name);
        if awaits_retry(&other) {
            let remedy = format!(
                "run `trainyard job retry {}`",
                trainyard_shared::names::ids(set)
            );
            return Some(waits_for(
                Some(&other),
                format!(
                    "{id} of its set {}",
                    if trainyard_shared::job::accessors::is_cancelled(&other) {
                        "was cancelled"
                    } else {
                        "has failed"
                    }
                ),
                &remedy,
            ));
        }
        let own =
            is_queued(&other).then(|| self.own_blockers(&other, None, &BTreeSet::new(), None, now));
        Some(match own.unwrap_or_default().first() {
            Some(first) => waits_for(
                Some(&other),
                format!("{id} of its set cannot start: {}", summary(first)),
                TOGETHER,
            ),
            None => waits_for(
                Some(&other),
                format!("{id} of its set is still stopping"),
                TOGETHER,
            ),
        })
    }

    /// Why a job's set is in the queue and does not start, if the job's own blockers do not say.
    pub(super) fn waiting_set(
        &self,
        job: &Job,
        own: &[Blocker],
        unresponsive: &BTreeSet<String>,
        now: &Timestamp,
    ) -> Option<Blocker> {
        let is_specific = |blocker: &Blocker| {
            !matches!(
                blocker.reason,
                Some(Reason::BehindOthers(_) | Reason::RoomKept(_) | Reason::WaitingForSet(_))
            )
        };
        if !starts_with_set(job) || own.iter().any(is_specific) {
            return None;
        }
        let absent = |node: &str| unresponsive.contains(node);
        let others = self.open_jobs_of_set(job).filter(|other| {
            let is_first = set::member(other).is_some_and(|it| it.replica.unwrap_or(0) == 0);
            is_first && starts_with_set(other) && other.name != job.name
        });
        for other in others.take(ENTRIES) {
            let cluster = likeliest_cluster(self, other, absent, now);
            let position =
                cluster.and_then(|it| queue_position(self, it, &other.name, absent, now));
            let blockers = self.own_blockers(other, cluster, unresponsive, position.as_ref(), now);
            let is_elsewhere = cluster_of(other) != cluster_of(job) && own.is_empty();
            if let Some(first) = blockers.iter().find(|it| is_elsewhere || is_specific(it)) {
                let message = format!(
                    "{} of its set cannot start: {}",
                    last_segment(&other.name),
                    summary(first)
                );
                return Some(waits_for(Some(other), message, TOGETHER));
            }
        }
        if !could_start(self, job, now) {
            let message = "the jobs of its set do not fit on the usable nodes at the same time";
            return Some(waits_for(
                None,
                message.to_owned(),
                "`trainyard node list` shows the nodes that are down or drained",
            ));
        }
        let message = "each job of its set has room, but not all at the same time";
        own.is_empty()
            .then(|| waits_for(None, message.to_owned(), TOGETHER))
    }

    /// Why a set with these jobs could never start. Each is given with the index of its entry, and
    /// only its name, user and spec are read. Wrong clusters are left to the create.
    pub fn impossible_set(&self, entries: &[(usize, Job)]) -> Option<FieldViolation> {
        // Nothing is known before the first agent has reported.
        self.nodes.values().next()?;
        let mut jobs = Vec::new();
        for (index, job) in entries {
            let is_first = set::member(job).is_some_and(|it| it.replica.unwrap_or(0) == 0);
            let warnings = if is_first {
                self.warnings(job)
            } else {
                Vec::new()
            };
            if let Some(reason) = warnings
                .into_iter()
                .find(|it| it.starts_with(super::impossible::CANNOT_START))
            {
                return Some(violation(format!("jobs[{index}]"), reason));
            }
            let (workspace, mut job) = (job.name.parse::<JobName>().ok()?.workspace(), job.clone());
            let spec = job.spec.as_mut()?;
            let mut named = clusters(spec).to_vec();
            for cluster in &mut named {
                cluster.id = self.cluster_meant(&workspace, &cluster.id).ok()?;
                self.clusters.get(&cluster.id)?;
            }
            set_clusters(spec, named);
            self.apply_job_limits(spec).ok()?;
            jobs.push(job);
        }
        let jobs: Vec<&Job> = jobs.iter().collect();
        if first_choice(self, &jobs, |_| true).is_none() {
            let mut specs = jobs.iter().flat_map(|job| &job.spec);
            let remedy = if specs.any(|spec| Part::of(spec).whole_node) {
                "a job without resourcesPerNode.gpus takes whole nodes, so set that, or add nodes"
            } else {
                "request fewer GPUs or CPUs or less memory, or add nodes"
            };
            let text = format!("each job fits its cluster, but not all at the same time; {remedy}");
            return Some(violation("jobs", text));
        }
        let gpus = jobs.iter().filter_map(|job| most_gpus(self, job));
        let request = Request {
            jobs: count(jobs.len()),
            ..Request::of(jobs.first()?, gpus.fold(0, u32::saturating_add))
        };
        let over = request.impossible(self).next()?;
        let text = format!(
            "the jobs together exceed a quota: {}; {}",
            limits::summary(&over),
            limits::remedy(&over)
        );
        Some(violation("jobs", text))
    }
}
