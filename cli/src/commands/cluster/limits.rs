//! The options of `trainyard cluster update` that set defaults and limits for jobs.

use clap::Args;
use prost_types::Duration;
use trainyard_proto::v1::{Cluster, JobLimits};
use trainyard_shared::job::stall;

use super::request::Update;
use crate::args::limit::{Limit, limit, size_limit, time_limit};
use crate::output::table::Details;

#[derive(Debug, Args)]
#[command(next_help_heading = "Job limits")]
pub(super) struct LimitArgs {
    /// Time limit (timeout) for jobs that do not set one, such as 12h [default: 7 days, or
    /// --max-time if that is shorter]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    default_time: Option<Limit<Duration>>,
    /// Maximum time limit, such as 3d; jobs that request more are refused
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    max_time: Option<Limit<Duration>>,
    /// CPUs per GPU for jobs that do not request CPUs. Jobs without GPUs must leave this many CPUs
    /// for each free GPU, and other jobs are charged for the GPUs that they block
    #[arg(long, value_name = "COUNT|none", value_parser = limit::<u32>)]
    cpus_per_gpu: Option<Limit<u32>>,
    /// Gigabytes of memory per GPU for jobs that do not request memory. Jobs without GPUs must
    /// leave this much for each free GPU
    #[arg(long, value_name = "GB|none", value_parser = size_limit)]
    memory_per_gpu: Option<Limit<u32>>,
    /// Stop attempts that make no progress for this long, such as 30m, unless the job sets its own
    /// timeout. Also applies to running jobs [default: 10m, but only a warning while a rank waits
    /// for something outside the job]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    stall_timeout: Option<Limit<Duration>>,
    /// Shortest time without progress after which a job is shown as stalled [default: 5m]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    stall_warning_time: Option<Limit<Duration>>,
}

impl LimitArgs {
    pub(super) fn apply(&self, update: &mut Update) {
        let limits = JobLimits {
            default_time: self.default_time.and_then(|it| it.0),
            max_time: self.max_time.and_then(|it| it.0),
            cpus_per_gpu: self.cpus_per_gpu.and_then(|it| it.0).unwrap_or(0),
            memory_gb_per_gpu: self.memory_per_gpu.and_then(|it| it.0).unwrap_or(0),
            stall_timeout: update.time_or_off(self.stall_timeout),
            stall_warning_time: self.stall_warning_time.and_then(|it| it.0),
        };
        update.wanted.job_limits = Some(limits).filter(|it| *it != JobLimits::default());
        update.name(
            "job_limits",
            &[
                ("default_time", self.default_time.is_some()),
                ("max_time", self.max_time.is_some()),
                ("cpus_per_gpu", self.cpus_per_gpu.is_some()),
                ("memory_gb_per_gpu", self.memory_per_gpu.is_some()),
                ("stall_timeout", self.stall_timeout.is_some()),
                ("stall_warning_time", self.stall_warning_time.is_some()),
            ],
        );
    }
}

/// Adds the limits that are set to the details of a cluster.
pub(super) fn describe(details: &mut Details, cluster: &Cluster) {
    let limits = cluster.job_limits.unwrap_or_default();
    let time = |time: Option<Duration>| {
        time.as_ref()
            .map(trainyard_shared::text::duration::exact)
            .unwrap_or_default()
    };
    let amount = |amount: u32, unit: &str| match amount {
        0 => String::new(),
        amount => format!("{amount}{unit}"),
    };
    details
        .add("Default time limit", time(limits.default_time))
        .add("Maximum time limit", time(limits.max_time))
        .add("Stall timeout", stall::describe_timeout(cluster))
        .add("Stall warning time", time(limits.stall_warning_time))
        .add("CPUs per GPU", amount(limits.cpus_per_gpu, ""))
        .add("Memory per GPU", amount(limits.memory_gb_per_gpu, " GB"));
}
