//! Applies the flags for nodes, GPUs, CPUs, memory, priority and time to a job. Pure.

use clap::{Args, ValueEnum};
use prost_types::{Duration, Timestamp};
use trainyard_proto::v1::{JobSpec, SchedulingPriority};
use trainyard_shared::job::memory::set_mib;
use trainyard_shared::job::requests::{Gpus, Memory, gpus, memory, share_nodes};
use trainyard_shared::text::duration;

use super::applied::Applied;
use crate::error::Error;

#[derive(Debug, Clone, Default, Args)]
pub(super) struct ResourceArgs {
    /// Number of GPUs per node, optionally with their model, such as 2 or H100:2; 0 for a CPU-only
    /// job [default: whole nodes]
    #[arg(short, long, value_name = "[MODEL:]COUNT", value_parser = gpus)]
    gpus: Option<Gpus>,
    /// Number of nodes; the job starts only when all of them are available [default: 1]
    #[arg(short = 'N', long, value_name = "COUNT")]
    pub(super) nodes: Option<u32>,
    /// Number of CPUs to reserve on each node; without --gpus, the job is CPU-only
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    cpus: Option<u32>,
    /// Memory to reserve on each node: a size such as 16G, rounded up to whole GB (10^9 bytes), an
    /// exact one such as 1500MiB or 16GiB, or all; without --gpus, the job is CPU-only
    #[arg(long, alias = "mem", value_name = "SIZE", value_parser = memory)]
    memory: Option<Memory>,
    /// Start no earlier than after a delay such as 2h, or at a local time such as 22:00 or
    /// 2031-05-17T22:00
    #[arg(long, value_name = "TIME", value_parser = crate::args::time::begin)]
    begin: Option<Timestamp>,
    /// Time limit for each attempt, such as 2h, 90m, 1-12:00:00 or unlimited. As in Slurm, a plain
    /// number means minutes
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_limit, conflicts_with = "max_wall_clock_time")]
    time: Option<Duration>,
    /// Priority in the cluster's queue [default: normal]
    #[arg(long, value_enum, ignore_case = true)]
    priority: Option<Priority>,
}

/// The value of `--priority`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Priority {
    // After the others. (Not doc comments: clap would print a line for each value.)
    Low,
    // The default.
    Normal,
    // Before the others.
    High,
}

impl From<Priority> for SchedulingPriority {
    fn from(priority: Priority) -> Self {
        match priority {
            Priority::Low => Self::Low,
            Priority::Normal => Self::Normal,
            Priority::High => Self::High,
        }
    }
}

impl ResourceArgs {
    /// Applies the flags. Call it after `--gpu-model` has been applied.
    pub(super) fn add_to(&self, spec: &mut JobSpec, applied: &mut Applied) -> Result<(), Error> {
        if let Some(nodes) = self.nodes {
            spec.node_count = nodes;
            applied.flag("nodeCount", format!("--nodes {nodes}"));
        }
        if let Some(gpus) = &self.gpus {
            if gpus.count.is_some() || spec.resources_per_node.is_some() {
                spec.resources_per_node.get_or_insert_default().gpus = gpus.count;
            }
            applied.flag("resourcesPerNode.gpus", "--gpus");
            if let Some(model) = &gpus.model {
                const FIELD: &str = "nodeSelector.gpuModels";
                if applied.given.iter().any(|(field, _)| field == FIELD) {
                    return Err(Error::usage(
                        "--gpus and --gpu-model both name a GPU model; name it in only one of them",
                    ));
                }
                let models = model.split(',').map(str::to_owned);
                spec.node_selector.get_or_insert_default().gpu_models = models.collect();
                applied.flag(FIELD, "--gpus");
            }
        }
        if let Some(cpus) = self.cpus {
            spec.resources_per_node.get_or_insert_default().cpus = cpus;
            applied.flag("resourcesPerNode.cpus", format!("--cpus {cpus}"));
        }
        if let Some(memory) = self.memory {
            let part = spec.resources_per_node.get_or_insert_default();
            match memory {
                Memory::Mib(mib) => {
                    set_mib(part, mib);
                    applied.flag("resourcesPerNode.memoryMiB", "--memory");
                }
                Memory::Gigabytes(gb) => {
                    (part.memory_gb, part.memory_mib, part.all_memory) = (gb, 0, false);
                    applied.flag("resourcesPerNode.memoryGB", format!("--memory {gb}G"));
                }
            }
        }
        if self.begin.is_some() {
            spec.constraints.get_or_insert_default().begin_time = self.begin;
            applied.flag("constraints.beginTime", "--begin");
        }
        if self.cpus.is_some()
            || self
                .memory
                .is_some_and(|memory| memory != Memory::Gigabytes(0))
        {
            let has_none = share_nodes(spec, self.gpus.is_some()).ok_or_else(|| Error::usage(
                "--cpus and --memory reserve part of a node, so the job needs a number of GPUs; pass --gpus COUNT",
            ))?;
            applied.warnings.extend(has_none.then(|| {
                "the job gets no GPU, because it has --cpus or --memory without --gpus; pass --gpus COUNT, or --gpus 0 to confirm".to_owned()
            }));
        }
        if let Some(time) = self.time {
            spec.constraints.get_or_insert_default().max_wall_clock_time = Some(time);
            let flag = format!("--time {}", duration::exact(&time));
            applied.flag("constraints.maxWallClockTime", flag);
        }
        if let Some(priority) = self.priority {
            spec.set_scheduling_priority(priority.into());
            applied.flag("schedulingPriority", "--priority");
        }
        Ok(())
    }
}
