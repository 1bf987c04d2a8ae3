//! Decides how many nodes a job gets, and what it takes of each. Pure. Every node gets the same resources.

use trainyard_proto::v1::{NodeShape, ResourcesPerNode};
use trainyard_shared::limits::{MAX_NODES, MAX_PROCESSES_PER_NODE};
use trainyard_shared::text::plural;

use super::options::{JobOptions, Memory};
use crate::error::Error;
use crate::values::Gpus;

const GB: u64 = 1_000_000_000;

/// A job's nodes. CPUs, GPUs and memory count for each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) nodes: u32,
    /// Of the whole job; 0 if the options do not say.
    pub(super) tasks: u32,
    pub(super) gpus: u32,
    cpus: u32,
    memory_bytes: u64,
}

fn count(gpus: Option<&Gpus>) -> u32 {
    gpus.map_or(0, |gpus| gpus.count)
}

fn counted(number: u32, noun: &str) -> String {
    plural::count(number.into(), noun)
}

fn gpus_of(node: &NodeShape) -> u32 {
    node.gpus.values().copied().fold(0, u32::saturating_add)
}

/// The number of tasks, if it does not depend on the number of nodes.
fn fixed_tasks(options: &JobOptions) -> Option<u32> {
    let gpus = Some(count(options.gpus.as_ref())).filter(|gpus| *gpus > 0);
    let by_gpus = match options.tasks_per_gpu {
        Some(tasks) => gpus.map(|gpus| gpus.saturating_mul(tasks)),
        None => gpus.and_then(|gpus| gpus.checked_div(count(options.gpus_per_task.as_ref()))),
    };
    options.tasks.or(by_gpus.filter(|tasks| *tasks > 0))
}

impl Shape {
    /// The fewest nodes that meet the options and fit one of `hardware`, which is empty if it is unknown.
    pub(super) fn choose(
        options: &JobOptions,
        hardware: &[NodeShape],
        warnings: &mut Vec<String>,
    ) -> Result<Shape, Error> {
        let (min, max) = node_range(options, warnings)?;
        let all = || (min..=max).filter_map(|nodes| Shape::on(options, nodes, hardware));
        let fitting = || {
            all()
                .filter(|shape| hardware.is_empty() || hardware.iter().any(|node| shape.fits(node)))
        };
        let total_gpus = count(options.gpus.as_ref());
        let is_exact =
            |shape: &Shape| total_gpus == 0 || shape.nodes.saturating_mul(shape.gpus) == total_gpus;
        let Some(shape) = fitting().find(is_exact).or_else(|| fitting().next()) else {
            return Err(Error::failure(match all().next_back() {
                Some(smallest) => smallest.too_large(hardware),
                None => format!(
                    "Requested node configuration is not available: the tasks or GPUs do not fit on {}; use more nodes",
                    counted(max, "node")
                ),
            }));
        };
        if !is_exact(&shape) {
            let each = counted(shape.gpus, "GPU");
            warnings.push(format!(
                "--gpus={total_gpus} is rounded up to {each} on each node"
            ));
        }
        if shape.gpus == 0
            && (options.cpus_per_gpu.or(options.tasks_per_gpu).is_some()
                || matches!(options.memory, Some(Memory::Gpu(_))))
        {
            if options.tasks_per_gpu.is_some() {
                return Err(Error::failure(
                    "--ntasks-per-gpu needs GPUs; add --gpus or --ntasks",
                ));
            }
            warnings.push(
                "--cpus-per-gpu and --mem-per-gpu are ignored: the job requests no GPUs".to_owned(),
            );
        }
        Ok(shape)
    }

    /// `None` if the limits for each node do not allow so few nodes.
    fn on(options: &JobOptions, nodes: u32, hardware: &[NodeShape]) -> Option<Shape> {
        let stated_gpus = count(options.gres.as_ref()).max(count(options.gpus_per_node.as_ref()));
        let share_of_gpus = count(options.gpus.as_ref()).div_ceil(nodes);
        let by_gpus = options
            .tasks_per_gpu
            .map(|tasks| tasks.saturating_mul(stated_gpus));
        let per_node = options.tasks_per_node.or(by_gpus).unwrap_or(0);
        let tasks = fixed_tasks(options).unwrap_or(per_node.saturating_mul(nodes));
        let tasks_here = tasks.div_ceil(nodes).max(1);
        let most_tasks = options.tasks_per_node.unwrap_or(MAX_PROCESSES_PER_NODE);
        if tasks_here > most_tasks || (1..share_of_gpus).contains(&stated_gpus) {
            return None;
        }
        let for_tasks = match options.tasks_per_gpu {
            Some(per_gpu) if tasks > 0 => tasks_here.div_ceil(per_gpu),
            _ => tasks_here.saturating_mul(count(options.gpus_per_task.as_ref())),
        };
        let gpus = stated_gpus.max(share_of_gpus).max(for_tasks);
        let mut cpus = tasks_here.saturating_mul(options.cpus_per_task.unwrap_or(1));
        if options.overcommit {
            cpus = cpus.min(hardware.iter().map(|node| node.cpus).min().unwrap_or(cpus));
        }
        let cpus = cpus.max(gpus.saturating_mul(options.cpus_per_gpu.unwrap_or(0)));
        let cpus = cpus.max(options.min_cpus.unwrap_or(1));
        let memory_mib = match options.memory {
            None => 0,
            Some(Memory::Node(mib)) => mib,
            Some(Memory::Cpu(mib)) => mib.saturating_mul(cpus.into()),
            Some(Memory::Gpu(mib)) => mib.saturating_mul(gpus.into()),
        };
        Some(Shape {
            nodes,
            tasks,
            gpus,
            cpus,
            memory_bytes: memory_mib.saturating_mul(1 << 20),
        })
    }

    fn fits(&self, node: &NodeShape) -> bool {
        self.cpus <= node.cpus
            && self.gpus <= gpus_of(node)
            && self.memory_bytes <= node.memory_bytes
    }

    fn too_large(&self, hardware: &[NodeShape]) -> String {
        let describe = |cpus, gpus, bytes: u64| {
            format!(
                "{}, {} and {} MiB",
                counted(cpus, "CPU"),
                counted(gpus, "GPU"),
                bytes >> 20
            )
        };
        let largest = hardware
            .iter()
            .max_by_key(|node| (gpus_of(node), node.cpus, node.memory_bytes));
        format!(
            "Requested node configuration is not available: the job needs {} on a node, and the partition's largest node has {}; \
             request less, or choose another partition",
            describe(self.cpus, self.gpus, self.memory_bytes),
            largest
                .map(|node| describe(node.cpus, gpus_of(node), node.memory_bytes))
                .unwrap_or_default(),
        )
    }

    /// The API counts memory in whole gigabytes. Rounding up must not exclude a node that has the requested memory.
    pub(super) fn resources(&self, hardware: &[NodeShape]) -> ResourcesPerNode {
        let sizes = hardware
            .iter()
            .filter(|node| self.fits(node))
            .map(|node| node.memory_bytes / GB);
        let memory_gb = sizes.fold(self.memory_bytes.div_ceil(GB), u64::min);
        ResourcesPerNode {
            gpus: Some(self.gpus),
            cpus: self.cpus,
            memory_gb: u32::try_from(memory_gb).unwrap_or(u32::MAX),
            ..ResourcesPerNode::default()
        }
    }
}

/// The least and the most nodes that the options allow.
fn node_range(options: &JobOptions, warnings: &mut Vec<String>) -> Result<(u32, u32), Error> {
    let listed = u32::try_from(options.node_list.len())
        .ok()
        .filter(|count| *count > 0);
    let tasks = fixed_tasks(options);
    let (mut min, mut max) = match (options.nodes, listed) {
        (Some(range), _) => range,
        (None, Some(listed)) => (listed, listed),
        (None, None) => (1, tasks.unwrap_or(count(options.gpus.as_ref())).max(1)),
    };
    if let Some(tasks) = tasks {
        if tasks < min {
            warnings.push(format!(
                "{} cannot use {min} nodes: the job gets {tasks}",
                counted(tasks, "task")
            ));
        }
        (min, max) = (min.min(tasks), max.min(tasks));
    }
    if listed.is_some_and(|listed| listed < min) {
        return Err(Error::failure(
            "a --nodelist with fewer nodes than --nodes is not supported: list all nodes that the job may use",
        ));
    }
    if min > MAX_NODES {
        return Err(Error::failure(format!(
            "a job can have at most {MAX_NODES} nodes"
        )));
    }
    Ok((min, max.min(listed.unwrap_or(MAX_NODES))))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// 16 CPUs, 4 GPUs and 64 GiB.
    pub(in crate::job) fn hardware() -> Vec<NodeShape> {
        vec![NodeShape {
            cpus: 16,
            memory_bytes: 64 << 30,
            gpus: [("A100".to_owned(), 4)].into(),
            ..NodeShape::default()
        }]
    }

    /// Nodes and tasks; CPUs, GPUs and gigabytes of each node; the number of warnings.
    fn choose(line: &str, hardware: &[NodeShape]) -> Result<([u32; 5], usize), Error> {
        let mut warnings = Vec::new();
        let shape = Shape::choose(&JobOptions::from_line(line)?, hardware, &mut warnings)?;
        let each = shape.resources(hardware);
        Ok((
            [
                shape.nodes,
                shape.tasks,
                each.cpus,
                each.gpus(),
                each.memory_gb,
            ],
            warnings.len(),
        ))
    }

    #[test]
    fn a_job_gets_the_fewest_nodes_that_fit() {
        for (line, wanted) in [
            ("", [1, 0, 1, 0, 0]),
            ("-N3 -c4", [3, 0, 4, 0, 0]),
            ("-N2 --ntasks-per-node=4 -c2 --gres=gpu:4", [2, 8, 8, 4, 0]),
            ("-n16", [1, 16, 16, 0, 0]),
            ("-n17", [2, 17, 9, 0, 0]),
            ("-n6 -c8", [3, 6, 16, 0, 0]),
            ("-n8 --ntasks-per-node=3", [3, 8, 3, 0, 0]),
            ("-N2-4", [2, 0, 1, 0, 0]),
            ("-N2-4 -n40", [3, 40, 14, 0, 0]),
            ("-N1 -n64 -O", [1, 64, 16, 0, 0]),
            ("-w a,b", [2, 0, 1, 0, 0]),
            ("-w a,b -N1 --mincpus=3", [1, 0, 3, 0, 0]),
            ("--gpus=6", [2, 0, 1, 3, 0]),
            ("--gpus=6 --gpus-per-node=2", [3, 0, 1, 2, 0]),
            ("--gpus=8 --gpus-per-task=2", [2, 4, 2, 4, 0]),
            ("--gpus=2 --ntasks-per-gpu=2", [1, 4, 4, 2, 0]),
            ("-n12 --ntasks-per-gpu=2", [2, 12, 6, 3, 0]),
            ("-N2 --gres=gpu:2 --ntasks-per-gpu=3", [2, 12, 6, 2, 0]),
            ("-n8 --gpus-per-task=1", [2, 8, 4, 4, 0]),
            ("-G2 --cpus-per-gpu=6 --mem-per-gpu=10G", [1, 0, 12, 2, 22]),
            ("-n4 --mem-per-cpu=20G", [2, 4, 2, 0, 43]),
            ("--mem=1GB", [1, 0, 1, 0, 2]),
            ("--mem=64G", [1, 0, 1, 0, 68]),
            ("--mem=0", [1, 0, 1, 0, 0]),
        ] {
            assert_eq!(choose(line, &hardware()), Ok((wanted, 0)), "{line}");
        }
        assert_eq!(
            choose("-n100 --gres=gpu:9", &[]),
            Ok(([1, 100, 100, 9, 0], 0)),
            "the schedulers decide"
        );
    }

    #[test]
    fn an_adjusted_request_causes_a_warning() {
        for (line, wanted) in [
            ("-N4 -n2", [2, 2, 1, 0, 0]),
            ("-N2 -G3", [2, 0, 1, 2, 0]),
            ("--mem-per-gpu=1G", [1, 0, 1, 0, 0]),
        ] {
            assert_eq!(choose(line, &hardware()), Ok((wanted, 1)), "{line}");
        }
    }

    #[test]
    fn what_no_node_has_is_refused() {
        for (line, part) in [
            (
                "--gres=gpu:999",
                "needs 1 CPU, 999 GPUs and 0 MiB on a node, and the partition's largest node has 16 CPUs, 4 GPUs",
            ),
            ("--exclusive --mem=65G", "66560 MiB"),
            ("-n1 -G8", "8 GPUs"),
            ("-N1 -n17", "17 CPUs"),
            ("-n4294967295 -c4294967295", "do not fit"),
            ("-N2 -n9 --ntasks-per-node=4", "do not fit on 2 nodes"),
            ("-N2 -w a", "list all nodes"),
            ("-N20000", "at most"),
            ("--ntasks-per-gpu=1", "needs GPUs"),
        ] {
            let error = choose(line, &hardware()).unwrap_err();
            assert!(error.message.contains(part), "{line}: {error:?}");
        }
    }
}
