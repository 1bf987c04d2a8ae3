//! Why the queued jobs of a page wait, and when they are expected to start.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use trainyard_http::Calls;
use trainyard_proto::v1::{GetClusterQueueRequest, JobRow, QueuedJob};
use trainyard_shared::job::displayed_state::DisplayedState;

use crate::data::waiting::{self, ReasonCache};

/// Most clusters whose queues are read.
const CLUSTERS: usize = 8;
/// An explanation walks the whole queue. After the first few jobs, a page therefore asks only for
/// as long as [`BUDGET`] lasts. The answers are cached, so the next update of the page gets
/// further.
const ALWAYS_ASKED: usize = 3;
const BUDGET: Duration = Duration::from_millis(50);

/// What is known of the queued jobs, by resource name.
#[derive(Debug, Default)]
pub(super) struct Reasons {
    pub(super) labels: BTreeMap<String, &'static str>,
    pub(super) queued: BTreeMap<String, QueuedJob>,
}

/// Asks about the queued jobs among the rows. A request that fails leaves its jobs without a
/// reason.
pub(super) async fn of(calls: &Calls, cache: &ReasonCache, rows: &[JobRow]) -> Reasons {
    let waiting = waiting_rows(rows);
    let (labels, queued) = tokio::join!(labels(calls, cache, &waiting), queued(calls, &waiting));
    Reasons { labels, queued }
}

fn waiting_rows(rows: &[JobRow]) -> Vec<&JobRow> {
    rows.iter()
        .filter(|row| row.state == DisplayedState::Queued.word() && row.jobs == 1)
        .collect()
}

async fn labels(
    calls: &Calls,
    cache: &ReasonCache,
    waiting: &[&JobRow],
) -> BTreeMap<String, &'static str> {
    let started = Instant::now();
    let mut labels = BTreeMap::new();
    for (index, row) in waiting.iter().enumerate() {
        if index >= ALWAYS_ASKED && started.elapsed() > BUDGET {
            break;
        }
        if let Ok(label) = waiting::label_of(calls, cache, &row.name).await {
            labels.insert(row.name.clone(), label);
        }
    }
    labels
}

async fn queued(calls: &Calls, waiting: &[&JobRow]) -> BTreeMap<String, QueuedJob> {
    let mut clusters: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for row in waiting {
        clusters
            .entry(&row.cluster)
            .or_default()
            .push(row.name.clone());
    }
    let mut client = calls.clusters();
    let mut queued = BTreeMap::new();
    for (cluster, jobs) in clusters.into_iter().take(CLUSTERS) {
        let request = GetClusterQueueRequest {
            name: cluster.to_owned(),
            jobs,
            ..GetClusterQueueRequest::default()
        };
        if let Ok(queue) = client.get_cluster_queue(request).await {
            let jobs = queue.into_inner().jobs.into_iter();
            queued.extend(jobs.map(|job| (job.job.clone(), job)));
        }
    }
    queued
}
