//! The running, queued and held jobs of a cluster, with the estimates of [`super::queues`] and the
//! reasons of [`State::explain`].

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_proto::v1::{ClusterSchedule, GetClusterQueueRequest, Job, ScheduledJob};
use trainyard_shared::job::stall;
use trainyard_shared::text::duration;

use crate::model::job::{cluster_of, is_queued, is_startable, limit_s};
use crate::state::State;

/// Entries of each list.
const LISTED: usize = 100;
/// Explained jobs at the front of the queue, and again among those without an estimate. Each costs
/// a walk along the queue.
const EXPLAINED: usize = 5;
/// Most clusters in [`State::queue_lengths`].
const MAX_QUEUES: usize = 10_000;

impl State {
    /// The unfinished jobs of a cluster. `unresponsive` nodes count as unusable. `None`: no such
    /// cluster.
    pub fn cluster_schedule(
        &self,
        cluster: &str,
        unresponsive: &BTreeSet<String>,
        now: &Timestamp,
    ) -> Option<ClusterSchedule> {
        let request = GetClusterQueueRequest {
            name: cluster.to_owned(),
            limit: LISTED as u32,
            ..GetClusterQueueRequest::default()
        };
        let queue = self.cluster_queue(&request, unresponsive, now)?;
        let Some(unfinished) = self.indexes.unfinished.get(cluster) else {
            return Some(ClusterSchedule::default());
        };
        let reason = |job: &str| {
            let explanation = self.explain(job, unresponsive, now)?;
            explanation.blockers.into_iter().next()
        };

        let mut running: Vec<ScheduledJob> = (self.indexes.runs.names())
            .filter(|name| unfinished.contains(&***name))
            .filter_map(|name| Some((name, self.jobs.model(name)?)))
            .filter(|(_, job)| !is_queued(job))
            .map(|(name, job)| ScheduledJob {
                start_time: job.attempts.last().and_then(|attempt| attempt.start_time),
                stalled: stall::of(job).is_some(),
                ..describe(name, job)
            })
            .collect();
        running.sort_by(|a, b| (deadline(a), &a.job).cmp(&(deadline(b), &b.job)));
        let running_count = running.len() as u64;
        running.truncate(LISTED);

        let (mut queued, mut without_estimate) = (Vec::new(), 0);
        for entry in queue.jobs {
            let Some(job) = self.jobs.model(&entry.job) else {
                continue;
            };
            without_estimate += usize::from(entry.estimated_start.is_none());
            let is_explained = queued.len() < EXPLAINED
                || entry.estimated_start.is_none() && without_estimate <= EXPLAINED;
            queued.push(ScheduledJob {
                position: entry.position,
                blocker: is_explained.then(|| reason(&entry.job)).flatten(),
                estimated_start: entry.estimated_start,
                ..describe(&entry.job, job)
            });
        }

        // Without blocked jobs, nothing is searched.
        let blocked_count = (unfinished.len() as u64).saturating_sub(running_count + queue.length);
        let blocked = (unfinished.iter())
            .filter_map(|name| Some((name, self.jobs.model(name)?)))
            .filter(|(_, job)| is_queued(job) && !is_startable(job))
            .take(blocked_count.min(LISTED as u64) as usize)
            .map(|(name, job)| ScheduledJob {
                blocker: reason(name),
                ..describe(name, job)
            })
            .collect();
        Some(ClusterSchedule {
            running,
            running_count,
            queued,
            queued_count: queue.length,
            blocked,
            blocked_count,
        })
    }

    /// The numbers of queued jobs, with those that are held or wait for dependencies, of the
    /// clusters that have any and that `includes` accepts.
    pub fn queue_lengths(&self, includes: impl Fn(&str) -> bool) -> BTreeMap<String, u64> {
        let mut running: BTreeMap<&str, usize> = BTreeMap::new();
        let jobs = self
            .indexes
            .runs
            .names()
            .filter_map(|it| self.jobs.model(it));
        for job in jobs.filter(|job| !is_queued(job)) {
            *running.entry(cluster_of(job)).or_default() += 1;
        }
        (self.indexes.unfinished.iter())
            .map(|(cluster, jobs)| {
                let running = running.get(cluster.as_str()).copied().unwrap_or(0);
                (cluster, jobs.len().saturating_sub(running) as u64)
            })
            .filter(|(cluster, length)| *length > 0 && includes(cluster))
            .take(MAX_QUEUES)
            .map(|(cluster, length)| (cluster.clone(), length))
            .collect()
    }
}

/// `job` may be the model that the jobs of an array share, so its name is passed separately.
fn describe(name: &str, job: &Job) -> ScheduledJob {
    let spec = job.spec.as_ref();
    ScheduledJob {
        job: name.to_owned(),
        user: job.user.clone(),
        node_count: spec.map_or(0, |spec| spec.node_count),
        gpus_per_node: spec.and_then(|spec| spec.resources_per_node.as_ref()?.gpus),
        priority: spec.map_or(0, |spec| spec.scheduling_priority),
        time_limit: Some(duration::from_seconds(limit_s(job).cast_signed())),
        held: job.held,
        ..ScheduledJob::default()
    }
}

fn deadline(job: &ScheduledJob) -> i64 {
    let start = job.start_time.unwrap_or_default().seconds;
    start.saturating_add(job.time_limit.unwrap_or_default().seconds)
}
