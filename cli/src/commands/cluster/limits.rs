//! The options of `trainyard cluster policy` that set defaults and limits for jobs. Each changes only its own value.

use clap::Args;
use prost_types::Duration;
use trainyard_proto::v1::JobLimits;

use crate::args::duration;
use crate::output::table::Details;
use crate::commands::usage::{Limit, limit};

#[derive(Debug, Args)]
#[command(next_help_heading = "Limits for jobs (each is kept until it is set again)")]
pub(super) struct LimitArgs {
    /// Time limit of a job that names none, such as PT12H [default: 7 days, or the maximum if that is shorter]
    #[arg(long, value_name = "DURATION|none", value_parser = time)]
    default_time: Option<Limit<Duration>>,
    /// Refuse jobs with a longer time limit, such as P3D
    #[arg(long, value_name = "DURATION|none", value_parser = time)]
    max_time: Option<Limit<Duration>>,
    /// CPUs for each GPU of a job that names none; jobs without GPUs leave as many for each free GPU
    #[arg(long, value_name = "COUNT|none", value_parser = limit::<u32>)]
    cpus_per_gpu: Option<Limit<u32>>,
    /// The same for memory, in gigabytes
    #[arg(long, value_name = "GB|none", value_parser = limit::<u32>)]
    memory_per_gpu: Option<Limit<u32>>,
}

fn time(text: &str) -> Result<Limit<Duration>, String> {
    if text.eq_ignore_ascii_case("none") {
        return Ok(Limit(None));
    }
    duration(text).map(|time| Limit(Some(time)))
}

impl LimitArgs {
    /// The values that the options give, and their paths in an update.
    pub(super) fn wanted(&self) -> (JobLimits, Vec<String>) {
        let limits = JobLimits {
            default_time: self.default_time.and_then(|it| it.0),
            max_time: self.max_time.and_then(|it| it.0),
            cpus_per_gpu: self.cpus_per_gpu.and_then(|it| it.0).unwrap_or(0),
            memory_gb_per_gpu: self.memory_per_gpu.and_then(|it| it.0).unwrap_or(0),
        };
        let fields = [
            self.default_time.map(|_| "default_time"),
            self.max_time.map(|_| "max_time"),
            self.cpus_per_gpu.map(|_| "cpus_per_gpu"),
            self.memory_per_gpu.map(|_| "memory_gb_per_gpu"),
        ];
        let paths = fields
            .into_iter()
            .flatten()
            .map(|field| format!("job_limits.{field}"));
        (limits, paths.collect())
    }
}

/// Adds the limits that are set to the details of a cluster.
pub(super) fn describe(details: &mut Details, limits: &JobLimits) {
    let time = |time: Option<Duration>| {
        time.as_ref()
            .map(trainyard_shared::text::duration::format)
            .unwrap_or_default()
    };
    let amount = |amount: u32, unit: &str| match amount {
        0 => String::new(),
        amount => format!("{amount}{unit}"),
    };
    details
        .add("Default time", time(limits.default_time))
        .add("Maximum time", time(limits.max_time))
        .add("CPUs per GPU", amount(limits.cpus_per_gpu, ""))
        .add("Memory per GPU", amount(limits.memory_gb_per_gpu, " GB"));
}
