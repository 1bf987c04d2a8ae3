//! Samples the host and serves the samples through `NodeMetricsService`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tonic::{Request, Response, Status};
use trainyard_proto::v1::node_metrics_service_server::NodeMetricsService;
use trainyard_proto::v1::{
    AttemptMetrics, AttemptNodePhase, GetNodeMetricsRequest, GpuMetrics, NodeMetrics,
    ObservedAttempt,
};
use trainyard_shared::daemon::spawn;

use super::{measure, times};
use crate::node::host::Host;
use crate::os::{clock, sys};
use crate::rpc::callers::admit_member;
use crate::supervisor::reconcile::AttemptKey;

/// Between two looks.
const INTERVAL: Duration = Duration::from_secs(10);

/// Notes how long the logs of running jobs are.
async fn look_at_logs(host: &Arc<Host>) {
    let host = Arc::clone(host);
    let now_s = clock::unix_ms() / 1_000;
    let look = move || {
        for attempt in host.observed.attempts() {
            let status = attempt.status.as_ref();
            if status.is_none_or(|it| it.phase() != AttemptNodePhase::Running) {
                continue;
            }
            let key = key(&attempt);
            let spool = host.dirs.spool_dir(&key.uid, key.attempt);
            times::note(&spool, &host.node, now_s);
        }
    };
    let _ = tokio::task::spawn_blocking(look).await;
}

fn key(attempt: &ObservedAttempt) -> AttemptKey {
    AttemptKey {
        uid: attempt.uid.clone(),
        attempt: attempt.attempt,
    }
}

fn now_ms() -> u64 {
    clock::boottime_ns() / 1_000_000
}

/// Begins to look, and goes on for as long as the runtime lives.
pub fn start(host: &Arc<Host>) {
    let host = Arc::clone(host);
    spawn::spawn(async move {
        let mut pace = tokio::time::interval(INTERVAL);
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            pace.tick().await;
            look_at_logs(&host).await;
            let keys: Vec<AttemptKey> = host.observed.attempts().iter().map(key).collect();
            let tasks = keys.iter().map(|key| {
                let state = host.dirs.state_dir(&key.uid, key.attempt);
                state.join("tasks")
            });
            let tasks: Vec<_> = tasks.collect();
            let seen = match tasks.is_empty() {
                true => Vec::new(),
                false => {
                    let look = move || {
                        let tasks: Vec<_> = tasks.iter().map(|tasks| tasks.as_path()).collect();
                        measure::tasks(&tasks)
                    };
                    // Many processes take some milliseconds, in which heartbeats must not wait.
                    tokio::task::spawn_blocking(look).await.unwrap_or_default()
                }
            };
            let attempts = keys.into_iter().zip(seen).collect();
            let loads = host.driver.loads();
            let mut tally = host.metrics.tally();
            tally.take(now_ms(), measure::totals(), attempts);
            tally.take_gpus(now_ms(), &loads);
            sys::trim_heap();
        }
    });
}

/// The service.
#[derive(Debug)]
pub struct Service {
    host: Arc<Host>,
    cluster_id: String,
}

impl Service {
    /// `cluster_id`: the group of schedulers whose members may call.
    #[must_use]
    pub fn new(host: Arc<Host>, cluster_id: String) -> Self {
        Self { host, cluster_id }
    }

    fn metrics(&self) -> NodeMetrics {
        let now = now_ms();
        let loads = self.host.driver.loads();
        let offer = self.host.driver.offer();
        let offered = offer.and_then(|offer| offer.borrow().clone());
        let tally = self.host.metrics.tally();
        let gpus = offered.iter().flat_map(|offer| &offer.gpus);
        let gpus = gpus.filter_map(|gpu| {
            let load = loads.iter().find(|load| load.uuid == gpu.uuid)?;
            Some(GpuMetrics {
                index: gpu.index,
                busy_percent: load.busy_percent,
                memory_bytes: load.memory_bytes,
                total_memory_bytes: gpu.memory_bytes,
                idle_seconds: tally.idle_ms(&gpu.uuid, now).unwrap_or(0) / 1_000,
                job: String::new(),
            })
        });
        let attempts = self.host.observed.attempts().into_iter();
        let attempts = attempts.filter_map(|attempt| {
            let used = tally.of(&key(&attempt))?;
            Some(AttemptMetrics {
                cpus: used.cpus,
                average_cpus: used.average_cpus(),
                memory_bytes: used.memory_bytes,
                peak_memory_bytes: used.peak_memory_bytes,
                processes: u32::try_from(used.processes).unwrap_or(u32::MAX),
                job: attempt.job,
                attempt: attempt.attempt,
            })
        });
        NodeMetrics {
            node: format!("nodes/{}", self.host.node),
            time: Some(SystemTime::now().into()),
            cpus: tally.cpus,
            memory_bytes: tally.memory_bytes(),
            gpus: gpus.collect(),
            attempts: attempts.collect(),
            ..NodeMetrics::default()
        }
    }
}

#[tonic::async_trait]
impl NodeMetricsService for Service {
    async fn get_node_metrics(
        &self,
        request: Request<GetNodeMetricsRequest>,
    ) -> Result<Response<NodeMetrics>, Status> {
        admit_member(&request, &self.cluster_id, "NodeMetricsService")?;
        Ok(Response::new(self.metrics()))
    }
}
