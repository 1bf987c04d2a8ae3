//! What single jobs use: the curves and the goodput of a job's attempts, and the GPUs that running
//! jobs hold.

use prost_types::Timestamp;
use trainyard_proto::v1::{
    AllocatedGpu, Goodput, GpuAllocation, JobAttemptUsage, JobUsage, ListGpuAllocationsResponse,
};
use trainyard_shared::job::accessors::held_nodes;
use trainyard_shared::job::goodput::parts;

use crate::model::goodput;
use crate::model::job::{cluster_of, workspace_of};
use crate::model::samples::Samples;
use crate::state::State;

/// A page of allocations ends after the job with which it has this many GPUs.
const PAGE_GPUS: usize = 8_192;

impl State {
    /// What a job has used until `now`. `None` if it does not exist.
    pub fn job_usage(&self, name: &str, samples: &Samples, now: &Timestamp) -> Option<JobUsage> {
        let job = self.jobs.lean(name)?;
        let mut sum = Goodput::default();
        let attempts = job.attempts.iter().map(|attempt| {
            let usage = goodput::usage_of(attempt, now, |part| {
                samples.of(&part.node, &job)?.usage.as_ref()
            });
            goodput::add(&mut sum, &usage.goodput.unwrap_or_default(), 1.0);
            JobAttemptUsage {
                number: attempt.number,
                start_time: attempt.start_time,
                usage: Some(usage),
            }
        });
        let attempts = attempts.collect();
        Some(JobUsage {
            name: name.to_owned(),
            gpu_hours: parts(&sum).iter().sum(),
            goodput: Some(sum),
            attempts,
        })
    }

    /// A page of the jobs that hold GPUs: those whose names sort after `after`, in the workspaces
    /// that `includes` accepts.
    pub fn gpu_allocations(
        &self,
        includes: impl Fn(&str) -> bool,
        after: &str,
        samples: &Samples,
    ) -> ListGpuAllocationsResponse {
        let names = self.indexes.runs.names().map(|name| &**name);
        let mut names: Vec<&str> = names
            .filter(|name| *name > after && includes(workspace_of(name)))
            .collect();
        names.sort_unstable();
        let (mut page, mut count) = (ListGpuAllocationsResponse::default(), 0);
        for name in names {
            let job = self.jobs.open(name);
            let Some((job, attempt)) = job.and_then(|job| Some((job, job.attempts.last()?))) else {
                continue;
            };
            let mut gpus = Vec::new();
            for part in held_nodes(attempt) {
                let measured = samples.of(&part.node, job).map_or(&[][..], |it| &it.gpus);
                gpus.extend(part.gpus.iter().map(|index| {
                    let measured = measured.iter().find(|gpu| gpu.index == *index);
                    AllocatedGpu {
                        node: part.node.clone(),
                        index: *index,
                        busy_percent: measured.map(|gpu| gpu.busy_percent),
                        idle_seconds: measured.map_or(0, |gpu| gpu.idle_seconds),
                    }
                }));
            }
            if gpus.is_empty() {
                continue;
            }
            count += gpus.len();
            page.allocations.push(GpuAllocation {
                job: name.to_owned(),
                user: job.user.clone(),
                cluster: cluster_of(job).to_owned(),
                start_time: attempt.start_time,
                gpus,
            });
            if count >= PAGE_GPUS {
                name.clone_into(&mut page.next_page_token);
                break;
            }
        }
        page
    }
}
