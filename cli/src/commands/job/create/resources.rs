//! Applies the flags for nodes, GPUs, CPUs, memory, priority and time to a job. Pure.

use clap::{Args, ValueEnum};
use prost_types::{Duration, Timestamp};
use trainyard_proto::v1::{JobSpec, SchedulingPriority};
use trainyard_shared::job::memory::set_mib;
use trainyard_shared::text::{duration, size};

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

/// The value of `--gpus`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Gpus {
    model: Option<String>,
    /// `None`: whole nodes.
    count: Option<u32>,
}

/// Parses `2`, `H100:2`, SkyPilot's `H100` for one GPU, Slurm's `gpu:2` and `gpu:h100:2`, and
/// Docker's `all`.
fn gpus(text: &str) -> Result<Gpus, String> {
    const FORM: &str = "expected a number of GPUs, or MODEL:COUNT such as H100:2";
    let text = text.strip_prefix("gpu:").unwrap_or(text);
    let is_number = |text: &str| !text.contains(|c: char| c.is_ascii_alphabetic());
    let (model, count) = match text.split_once(':') {
        Some((model, _)) if is_number(model) => return Err(FORM.to_owned()),
        Some((model, count)) => (Some(model), count),
        None if text.starts_with(char::is_alphabetic) && text.contains(char::is_numeric) => {
            (Some(text), "1")
        }
        None => (None, text),
    };
    let count = match count {
        "all" => None,
        count => Some(count.parse().map_err(|_| FORM)?),
    };
    let model = model.map(str::to_owned);
    Ok(Gpus { model, count })
}

/// The value of `--memory`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Memory {
    Gigabytes(u32),
    /// 0 means all.
    Mib(u32),
}

/// Parses a size with a unit. A plain number is refused, because it means megabytes in Slurm, bytes
/// in Docker and gigabytes in job files.
fn memory(text: &str) -> Result<Memory, String> {
    let lower = text.trim().to_ascii_lowercase();
    if lower == "all" {
        return Ok(Memory::Mib(0));
    }
    if let Some(Ok(mib @ 1..)) = lower
        .strip_suffix("mib")
        .map(|number| number.trim().parse::<u32>())
    {
        return Ok(Memory::Mib(mib));
    }
    // A GiB is more than a gigabyte, so it is requested exactly.
    if ["gi", "gib", "ti", "tib"]
        .iter()
        .any(|unit| lower.ends_with(unit))
        && let Ok(Ok(mib @ 1..)) =
            size::parse(text).map(|bytes| u32::try_from(bytes.div_ceil(1 << 20)))
    {
        return Ok(Memory::Mib(mib));
    }
    match text.trim().parse::<f64>() {
        Ok(number) if number > 0.0 => {
            Err(format!("the size needs a unit; write {text}M or {text}G"))
        }
        _ => size::parse_gigabytes(text)
            .map(Memory::Gigabytes)
            .map_err(|error| error.to_string()),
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
            self.share_nodes(spec, applied)?;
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

    /// A job that reserves CPUs or memory shares its nodes, so it needs a number of GPUs. As in
    /// Slurm, the default is none.
    fn share_nodes(&self, spec: &mut JobSpec, applied: &mut Applied) -> Result<(), Error> {
        let selector = spec.node_selector.as_ref();
        let names_model = selector.is_some_and(|it| !it.gpu_models.is_empty());
        let part = spec.resources_per_node.get_or_insert_default();
        if part.gpus.is_some() {
            return Ok(());
        }
        if self.gpus.is_some() || names_model || part.gpu_memory_gb > 0 {
            return Err(Error::usage(
                "--cpus and --memory reserve part of a node, so the job needs a number of GPUs; pass --gpus COUNT",
            ));
        }
        part.gpus = Some(0);
        applied.warnings.push(
            "the job gets no GPU, because it has --cpus or --memory without --gpus; pass --gpus COUNT, or --gpus 0 to confirm"
                .to_owned(),
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_needs_a_unit() {
        assert_eq!(memory("16000M"), Ok(Memory::Gigabytes(16)));
        assert_eq!(memory("16000MiB"), Ok(Memory::Mib(16_000)));
        assert_eq!(memory("1.5GiB"), Ok(Memory::Mib(1536)));
        assert_eq!(memory("0MiB"), Ok(Memory::Gigabytes(0)));
        assert!(memory("16000").unwrap_err().contains("16000M or 16000G"));
    }

    #[test]
    fn gpus_are_read_as_other_schedulers_write_them() {
        for (text, model, count) in [
            ("2", None, Some(2)),
            ("0", None, Some(0)),
            ("H100:2", Some("H100"), Some(2)),
            ("A100-80GB", Some("A100-80GB"), Some(1)),
            ("gpu:2", None, Some(2)),
            ("gpu:h100:4", Some("h100"), Some(4)),
            ("all", None, None),
        ] {
            let model = model.map(str::to_owned);
            assert_eq!(gpus(text), Ok(Gpus { model, count }), "{text}");
        }
        for text in ["", "two", "2:H100", ":2", "H100:", "0.5", "2x", "-1"] {
            assert!(gpus(text).is_err(), "{text}");
        }
    }
}
