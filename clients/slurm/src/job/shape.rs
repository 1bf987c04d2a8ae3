//! Lists the numbers of nodes on which a job can run, and what it then takes of each. Pure. Every
//! node gets the same resources.

use trainyard_proto::v1::{NodeShape, ResourcesPerNode};
use trainyard_shared::job::memory;
use trainyard_shared::job::shapes::MAX_SHAPES;
use trainyard_shared::limits::{MAX_NODES, MAX_PROCESSES_PER_NODE};
use trainyard_shared::text::plural;

use super::options::{JobOptions, Memory};
use crate::error::Error;
use crate::partitions::Target;
use crate::values::Gpus;

/// A job's nodes. CPUs, GPUs and memory count for each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) nodes: u32,
    /// Of the whole job; 0 if the options do not say.
    pub(super) tasks: u32,
    pub(super) gpus: u32,
    cpus: u32,
    memory_bytes: u64,
    all_memory: bool,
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
    /// The fewest nodes that meet the options and fit the target's hardware, if that is known. The
    /// job waits in this shape.
    pub(super) fn choose(
        options: &JobOptions,
        target: &Target,
        warnings: &mut Vec<String>,
    ) -> Result<Shape, Error> {
        let (min, max) = node_range(options, warnings)?;
        let hardware = &target.shapes;
        let all = || (min..=max).filter_map(|nodes| Shape::on(options, nodes, target));
        let Some(shape) = all().find(|shape| hardware.is_empty() || shape.fits_any(hardware))
        else {
            return Err(Error::failure(match all().next_back() {
                Some(smallest) => smallest.too_large(hardware),
                None => format!(
                    "Requested node configuration is not available: the tasks or GPUs do not fit on {}; use more nodes",
                    counted(max, "node")
                ),
            }));
        };
        if (1..shape.nodes).contains(&target.max_nodes) {
            return Err(Error::failure(format!(
                "Requested node configuration is not available: the job needs {} nodes, and the partition can have {}; request less, or choose another partition",
                shape.nodes, target.max_nodes
            )));
        }
        let suitable = |shape: Shape| {
            target.suitable_nodes(|name, node| {
                let is_in = |list: &[String]| list.iter().any(|listed| listed == name);
                shape.fits(node)
                    && !is_in(&options.exclude)
                    && (options.node_list.is_empty() || is_in(&options.node_list))
            })
        };
        let mut possible = all().take_while(|shape| shape.nodes <= target.max_nodes);
        let shape = match suitable(shape).filter(|nodes| *nodes < shape.nodes) {
            None => shape,
            Some(nodes) => possible.find(|other| suitable(*other) >= Some(other.nodes)).ok_or_else(|| {
                Error::failure(format!(
                    "Requested node configuration is not available: the job needs {}, and the partition has {nodes} with its size, features and names; request less, or see sinfo -Nl",
                    counted(shape.nodes, "node")
                ))
            })?,
        };
        let total_gpus = count(options.gpus.as_ref());
        if (1..shape.total_gpus()).contains(&total_gpus) {
            let each = counted(shape.gpus, "GPU");
            warnings.push(format!(
                "--gpus={total_gpus} is rounded up to {each} on each of {}",
                counted(shape.nodes, "node")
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

    /// This shape and those with more nodes, in order of preference. Empty if there are no others.
    pub(super) fn choices(self, options: &JobOptions, target: &Target) -> Vec<Shape> {
        let wants_most = options.nodes.is_some() && !options.use_min_nodes;
        let (_, max) = node_range(options, &mut Vec::new()).unwrap_or_default();
        let max = if target.max_nodes > 0 {
            max.min(target.max_nodes)
        } else {
            max
        };
        let larger = (self.nodes + 1..=max).filter_map(|nodes| Shape::on(options, nodes, target));
        let (mut all, mut last) = (vec![self], self);
        for shape in
            larger.filter(|shape| target.shapes.is_empty() || shape.fits_any(&target.shapes))
        {
            let needs_less =
                !options.exclusive && (shape.gpus < last.gpus || shape.cpus < last.cpus);
            // More GPUs in all must follow from a range of nodes, or let the tasks use nodes with
            // fewer free GPUs.
            let may_have_gpus = shape.total_gpus() <= self.total_gpus()
                || count(options.gpus.as_ref()) == 0
                    && (shape.gpus < last.gpus || wants_most && shape.gpus == self.gpus);
            // `SlurmSettings.gpus_per_node` is the same for all shapes.
            let suits_steps = !options.exclusive || shape.gpus == self.gpus;
            if (wants_most || needs_less) && may_have_gpus && suits_steps {
                all.push(shape);
                last = shape;
            }
        }
        if all.len() == 1 {
            return Vec::new();
        }
        if all.len() > MAX_SHAPES {
            all = (0..MAX_SHAPES)
                .map(|index| all[index * (all.len() - 1) / (MAX_SHAPES - 1)])
                .collect();
        }
        if wants_most {
            all.reverse();
        }
        // Shapes that leave GPUs without a task come last.
        all.sort_by_key(|shape| shape.gpus < self.gpus && shape.total_gpus() > self.total_gpus());
        all
    }

    fn total_gpus(&self) -> u32 {
        self.nodes.saturating_mul(self.gpus)
    }

    /// `None` if the limits for each node do not allow so few nodes, or a segment would be
    /// incomplete.
    fn on(options: &JobOptions, nodes: u32, target: &Target) -> Option<Shape> {
        let hardware = &target.shapes;
        let stated_gpus = count(options.gres.as_ref()).max(count(options.gpus_per_node.as_ref()));
        let share_of_gpus = count(options.gpus.as_ref()).div_ceil(nodes);
        let by_gpus = options
            .tasks_per_gpu
            .map(|tasks| tasks.saturating_mul(stated_gpus));
        let per_node = options.tasks_per_node.or(by_gpus).unwrap_or(0);
        let tasks = fixed_tasks(options).unwrap_or(per_node.saturating_mul(nodes));
        let tasks_here = tasks.div_ceil(nodes).max(1);
        let most_tasks = options.tasks_per_node.unwrap_or(MAX_PROCESSES_PER_NODE);
        if !nodes.is_multiple_of(options.segment.unwrap_or(1))
            || tasks_here > most_tasks
            || (1..share_of_gpus).contains(&stated_gpus)
        {
            return None;
        }
        let for_tasks = match options.tasks_per_gpu {
            Some(per_gpu) if tasks > 0 => tasks_here.div_ceil(per_gpu),
            _ => tasks_here.saturating_mul(count(options.gpus_per_task.as_ref())),
        };
        if (1..for_tasks).contains(&stated_gpus) {
            return None;
        }
        let gpus = stated_gpus.max(share_of_gpus).max(for_tasks);
        let mut cpus = tasks_here.saturating_mul(options.cpus_per_task.unwrap_or(1));
        if options.overcommit {
            cpus = cpus.min(hardware.iter().map(|node| node.cpus).min().unwrap_or(cpus));
        }
        if options.cpus_per_task.or(options.cpus_per_gpu).is_none() && !options.exclusive {
            // The cluster's default must not make the job larger than the nodes.
            let most =
                hardware
                    .iter()
                    .filter(|node| gpus <= gpus_of(node))
                    .map(|node| match options.memory {
                        Some(Memory::Cpu(mib @ 1..)) => node.cpus.min(
                            u32::try_from((node.memory_bytes >> 20) / mib).unwrap_or(u32::MAX),
                        ),
                        _ => node.cpus,
                    });
            cpus = cpus.max(
                gpus.saturating_mul(target.cpus_per_gpu)
                    .min(most.max().unwrap_or(u32::MAX)),
            );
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
            all_memory: matches!(options.memory, Some(Memory::Node(0) | Memory::Cpu(0))),
        })
    }

    fn fits_any(&self, hardware: &[NodeShape]) -> bool {
        hardware.iter().any(|node| self.fits(node))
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

    pub(super) fn resources(&self) -> ResourcesPerNode {
        let mut resources = ResourcesPerNode {
            gpus: Some(self.gpus),
            cpus: self.cpus,
            ..ResourcesPerNode::default()
        };
        if self.memory_bytes > 0 || self.all_memory {
            memory::set_mib(
                &mut resources,
                u32::try_from(self.memory_bytes >> 20).unwrap_or(u32::MAX),
            );
        }
        resources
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
    if let Some(size) = options.segment.filter(|size| max - max % size < min) {
        return Err(Error::failure(format!(
            "the segment size {size} does not divide the number of nodes, {min}; change --nodes or --segment"
        )));
    }
    if min > MAX_NODES {
        return Err(Error::failure(format!(
            "a job can have at most {MAX_NODES} nodes"
        )));
    }
    Ok((min, max.min(listed.unwrap_or(MAX_NODES)).min(MAX_NODES)))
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
        let target = Target {
            shapes: hardware.to_vec(),
            max_nodes: 4,
            ..Target::default()
        };
        let shape = Shape::choose(&JobOptions::from_line(line)?, &target, &mut warnings)?;
        let each = shape.resources();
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
            ("-n4 --gpus-per-task=1 --gres=gpu:2", [2, 4, 2, 2, 0]),
            ("-n8 --gpus-per-task=1", [2, 8, 4, 4, 0]),
            ("-G2 --cpus-per-gpu=6 --mem-per-gpu=10G", [1, 0, 12, 2, 22]),
            ("-n4 --mem-per-cpu=20G", [2, 4, 2, 0, 43]),
            ("--mem=1GB", [1, 0, 1, 0, 2]),
            ("--mem=64G", [1, 0, 1, 0, 69]),
        ] {
            assert_eq!(choose(line, &hardware()), Ok((wanted, 0)), "{line}");
        }
        assert_eq!(
            choose("-n100 --gres=gpu:9", &[]),
            Ok(([1, 100, 100, 9, 0], 0)),
            "the schedulers decide"
        );
    }

    /// On 40 nodes with a default of 6 CPUs for each GPU.
    fn on_large_site(line: &str) -> (ResourcesPerNode, Vec<Shape>) {
        let target = Target {
            shapes: hardware(),
            max_nodes: 40,
            cpus_per_gpu: 6,
            ..Target::default()
        };
        let options = JobOptions::from_line(line).unwrap();
        let shape = Shape::choose(&options, &target, &mut Vec::new()).unwrap();
        (shape.resources(), shape.choices(&options, &target))
    }

    #[test]
    fn memory_is_exact_and_cpus_follow_the_default_of_the_cluster() {
        for (line, wanted) in [
            ("--mem=1G", (1, 1024, false)),
            ("-G1 --mem=0", (6, 0, true)),
            ("-G2 --mem-per-cpu=100", (12, 1200, false)),
            ("-G2 --mem-per-cpu=32G", (2, 65_536, false)),
            ("-G4", (16, 0, false)),
            ("-G2 -c1", (1, 0, false)),
            ("-G1 -n8", (8, 0, false)),
        ] {
            let (each, _) = on_large_site(line);
            assert_eq!(
                (each.cpus, each.memory_mib, each.all_memory),
                wanted,
                "{line}"
            );
        }
    }

    #[test]
    fn placement_chooses_among_the_node_counts_that_the_options_allow() {
        for (line, wanted) in [
            ("-N2", &[][..]),
            ("-n1 -G4", &[]),
            ("-n4 --exclusive", &[]),
            ("-n4 -c2 --gres=gpu:1", &[]),
            ("-N2-4 --gres=gpu:1", &[4, 3, 2]),
            ("-N2-4 --exclusive", &[4, 3, 2]),
            ("-N2-4 --use-min-nodes", &[]),
            ("-N1-3 --segment=2", &[]),
            ("-G4", &[1, 2, 4]),
            ("-N1-8 -G4", &[4, 2, 1]),
            ("-n3 --gpus-per-task=1", &[1, 3, 2]),
            ("-n12", &[1, 2, 3, 4, 6, 12]),
        ] {
            let nodes: Vec<u32> = on_large_site(line)
                .1
                .iter()
                .map(|shape| shape.nodes)
                .collect();
            assert_eq!(nodes, wanted, "{line}");
        }
        let (_, many) = on_large_site("-N2-99");
        assert_eq!(
            (many.len(), many[0].nodes, many[MAX_SHAPES - 1].nodes),
            (MAX_SHAPES, 40, 2)
        );
    }

    #[test]
    fn only_suitable_nodes_count() {
        let small = NodeShape {
            cpus: 8,
            ..hardware().remove(0)
        };
        let nodes = [
            ("a", hardware().remove(0)),
            ("b", small.clone()),
            ("c", small),
        ];
        let target = Target {
            shapes: nodes.iter().map(|(_, node)| node.clone()).collect(),
            nodes: Some(vec![
                nodes.map(|(name, node)| (name.to_owned(), node)).into(),
            ]),
            max_nodes: 3,
            ..Target::default()
        };
        let nodes = |line| {
            Some(
                Shape::choose(
                    &JobOptions::from_line(line).unwrap(),
                    &target,
                    &mut Vec::new(),
                )
                .ok()?
                .nodes,
            )
        };
        assert_eq!(
            [
                "-n16",
                "-n16 -x a",
                "-n24",
                "-N2 -c9",
                "-N3 -x b",
                "-w b -c9"
            ]
            .map(nodes),
            [Some(1), Some(2), Some(3), None, None, None]
        );
    }

    #[test]
    fn an_adjusted_request_causes_a_warning() {
        for (line, wanted) in [
            ("-N4 -n2", [2, 2, 1, 0, 0]),
            ("-G5", [2, 0, 1, 3, 0]),
            ("-G14", [4, 0, 1, 4, 0]),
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
            ("-N5", "the partition can have 4"),
            ("-G17", "needs 5 nodes"),
            ("-N20000", "at most"),
            ("--ntasks-per-gpu=1", "needs GPUs"),
        ] {
            let error = choose(line, &hardware()).unwrap_err();
            assert!(error.message.contains(part), "{line}: {error:?}");
        }
    }
}
