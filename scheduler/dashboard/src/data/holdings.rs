//! Who holds which GPUs, and whether they work. An idle GPU is one at 0 % utilisation, as in
//! `trainyard usage gpus`.

use std::collections::{HashMap, HashSet};

use prost_types::Timestamp;
use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::{
    AllocatedGpu, GpuAllocation, ListGpuAllocationsRequest, ListJobsRequest, Node,
};
use trainyard_shared::job::stall;

use crate::data::calls::{self, ANYWHERE};

/// Pages of allocations that are read. Each has about 8,000 GPUs.
const PAGES: usize = 10;
/// Stalled jobs that are marked.
const STALLED: u32 = 200;

/// The GPUs of one job.
#[derive(Debug)]
pub(crate) struct Holding {
    pub(crate) allocation: GpuAllocation,
    /// When the job last made progress, if it is stalled.
    pub(crate) stalled_since: Option<Timestamp>,
    /// Whether one of its nodes does not respond, so that no one knows if it runs.
    pub(crate) is_silent: bool,
    pub(crate) totals: Totals,
}

/// Counts of held GPUs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) jobs: u64,
    pub(crate) gpus: u64,
    pub(crate) idle: u64,
    /// GPUs of stalled jobs that are not idle.
    pub(crate) stalled: u64,
    measured: u64,
    percent_sum: u64,
}

impl Totals {
    pub(crate) fn of<'a>(holdings: impl IntoIterator<Item = &'a Holding>) -> Self {
        let mut sum = Self::default();
        for holding in holdings {
            sum.add(&holding.totals);
        }
        sum
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.jobs += other.jobs;
        self.gpus += other.gpus;
        self.idle += other.idle;
        self.stalled += other.stalled;
        self.measured += other.measured;
        self.percent_sum += other.percent_sum;
    }

    /// Mean utilisation of the measured GPUs, if there are any.
    pub(crate) fn percent(&self) -> Option<u64> {
        self.percent_sum.checked_div(self.measured)
    }
}

/// Whether the GPU is known to be idle.
pub(crate) fn is_idle(gpu: &AllocatedGpu) -> bool {
    gpu.busy_percent == Some(0)
}

impl Holding {
    /// Counts the GPUs of an allocation.
    pub(crate) fn new(allocation: GpuAllocation, stalled_since: Option<Timestamp>) -> Self {
        let gpus = allocation.gpus.len() as u64;
        let idle = allocation.gpus.iter().filter(|gpu| is_idle(gpu)).count() as u64;
        let measured = allocation.gpus.iter().filter_map(|gpu| gpu.busy_percent);
        let totals = Totals {
            jobs: 1,
            gpus,
            idle,
            stalled: stalled_since.map_or(0, |_| gpus - idle),
            measured: measured.clone().count() as u64,
            percent_sum: measured.map(u64::from).sum(),
        };
        Self {
            allocation,
            stalled_since,
            is_silent: false,
            totals,
        }
    }

    /// For how long all of the job's idle GPUs have been idle.
    pub(crate) fn idle_seconds(&self) -> Option<u64> {
        let idle = self.allocation.gpus.iter().filter(|gpu| is_idle(gpu));
        idle.map(|gpu| gpu.idle_seconds).min()
    }

    /// Whether the job is stalled or has idle GPUs.
    pub(crate) fn is_wasteful(&self) -> bool {
        self.totals.idle + self.totals.stalled > 0
    }
}

/// The jobs that hold GPUs in a workspace, or in all that the visitor can read (empty). Most idle
/// and stalled GPUs first, then the largest.
pub(crate) async fn list(calls: &Calls, workspace: &str) -> Result<Vec<Holding>, Status> {
    let stalled = ListJobsRequest {
        parent: ANYWHERE.to_owned(),
        page_size: STALLED,
        filter: "state = stalled".to_owned(),
        ..ListJobsRequest::default()
    };
    let (allocations, stalled) =
        tokio::try_join!(allocations(calls, workspace), calls::jobs(calls, stalled))?;
    let stalled: HashMap<&str, Timestamp> = (stalled.jobs.iter())
        .filter_map(|job| Some((job.name.as_str(), stall::of(job)?.since?)))
        .collect();
    let holding = |allocation: GpuAllocation| {
        let since = stalled.get(allocation.job.as_str()).copied();
        Holding::new(allocation, since)
    };
    let mut holdings: Vec<Holding> = allocations.into_iter().map(holding).collect();
    holdings
        .sort_by_key(|it| std::cmp::Reverse((it.totals.idle + it.totals.stalled, it.totals.gpus)));
    Ok(holdings)
}

/// Marks the jobs that have a silent node.
pub(crate) fn mark_silent(holdings: &mut [Holding], nodes: &[Node]) {
    let silent = nodes.iter().filter(|node| node.silent_since.is_some());
    let silent: HashSet<&str> = silent.map(|node| node.name.as_str()).collect();
    for holding in holdings {
        holding.is_silent = (holding.allocation.gpus.iter()).any(|gpu| silent.contains(&*gpu.node));
    }
}

async fn allocations(calls: &Calls, workspace: &str) -> Result<Vec<GpuAllocation>, Status> {
    let mut client = calls.usage();
    let (mut all, mut page_token) = (Vec::new(), String::new());
    for _ in 0..PAGES {
        let request = ListGpuAllocationsRequest {
            parent: workspace.to_owned(),
            page_token,
        };
        let page = client.list_gpu_allocations(request).await?.into_inner();
        all.extend(page.allocations);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unmeasured_gpu_is_not_idle_and_no_gpu_counts_twice() {
        let gpu = |busy_percent, idle_seconds| AllocatedGpu {
            busy_percent,
            idle_seconds,
            ..AllocatedGpu::default()
        };
        let allocation = GpuAllocation {
            gpus: vec![
                gpu(Some(0), 90),
                gpu(Some(0), 60),
                gpu(Some(90), 0),
                gpu(None, 0),
            ],
            ..GpuAllocation::default()
        };
        let holding = Holding::new(allocation, Some(Timestamp::default()));
        assert_eq!((holding.totals.idle, holding.totals.stalled), (2, 2));
        assert_eq!(
            (holding.totals.percent(), holding.idle_seconds()),
            (Some(30), Some(60))
        );
    }
}
