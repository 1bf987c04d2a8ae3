//! Fetches the expected start times of the queued jobs in a list, with one request per cluster
//! rather than per job.

use std::collections::BTreeMap;

use trainyard_proto::v1::{ExecutionState, GetClusterQueueRequest, Job, StartEstimate};
use trainyard_shared::job::accessors::clusters;

use crate::api::Api;

/// Maximum number of clusters to query.
const CLUSTERS: usize = 16;
/// Maximum number of jobs in one request.
const JOBS: usize = 1_000;

/// Estimates by resource name of the job.
pub(super) type StartEstimates = BTreeMap<String, StartEstimate>;

/// Fetches estimates for the queued jobs. Errors are ignored, because the list is useful without
/// estimates.
pub(super) async fn starts(api: &Api, jobs: &[Job]) -> StartEstimates {
    let mut waiting: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for job in jobs {
        let queued = job
            .spec
            .iter()
            .filter(|_| job.execution_state() == ExecutionState::Queued);
        for cluster in queued.flat_map(clusters) {
            let names = waiting.entry(&cluster.id).or_default();
            names.push(job.name.clone());
        }
    }
    let mut starts = StartEstimates::new();
    for (cluster, mut jobs) in waiting.into_iter().take(CLUSTERS) {
        jobs.truncate(JOBS);
        let request = GetClusterQueueRequest {
            name: cluster.to_owned(),
            jobs,
            ..GetClusterQueueRequest::default()
        };
        let Ok(queue) = api.get_cluster_queue(request).await else {
            continue;
        };
        let known = queue.jobs.into_iter();
        for (job, estimate) in known.filter_map(|job| Some((job.job, job.estimated_start?))) {
            // A job that waits in several clusters starts in the one that is first.
            let seconds = |it: &StartEstimate| it.time.map(|time| time.seconds);
            if starts
                .get(&job)
                .is_none_or(|other| seconds(&estimate) < seconds(other))
            {
                starts.insert(job, estimate);
            }
        }
    }
    starts
}
