//! The `SLURM_*` environment variables. Frameworks take the presence of a variable as a sign, so
//! none is set that Slurm would not set.

use trainyard_proto::v1::{Assignment, SlurmSettings};
use trainyard_shared::job::accessors::array_number;
use trainyard_shared::job::gpu_sharing::card_of;
use trainyard_shared::job::heterogeneous::GROUP_INFIX;
use trainyard_shared::job::slurm_tasks::{compress, slots, task_count, tasks_per_node};

use super::{Job, StepTask, components, settings_of};
use crate::layout::environment::{Environment, visible_devices};
use crate::layout::{NodeFacts, last_segment};

/// Starts of the names of variables that describe a job or a step only if they are present, and are
/// therefore never inherited.
pub(super) const NEVER_INHERITED: [&str; 11] = [
    "ROCR_VISIBLE_DEVICES=",
    "SLURM_ARRAY_",
    "SLURM_GPUS_ON_NODE=",
    "SLURM_JOB_GPUS=",
    "SLURM_LAUNCH_NODE_IPADDR=",
    "SLURM_NPROCS=",
    "SLURM_NTASKS=",
    "SLURM_RESTART_COUNT=",
    "SLURM_STEPID=",
    "SLURM_STEP_",
    "SLURM_UMASK=",
];

/// The variables of one process.
#[derive(Debug, Default)]
pub(super) struct Variables {
    /// These replace what the submitter or the caller of `srun` has.
    pub(super) fixed: Environment,
    /// These do not.
    pub(super) defaults: Environment,
}

impl Variables {
    /// Sets `SLURM_` followed by each name.
    fn set(&mut self, names: &[&str], value: impl ToString) {
        let value = value.to_string();
        let entries = names
            .iter()
            .map(|it| (format!("SLURM_{it}"), value.clone()));
        self.fixed.extend(entries);
    }

    fn set_default(&mut self, name: &str, value: impl ToString) {
        self.defaults
            .insert(format!("SLURM_{name}"), value.to_string());
    }

    fn set_gpus(&mut self, gpus: &[u32]) {
        self.fixed
            .insert("CUDA_VISIBLE_DEVICES".to_owned(), visible_devices(gpus));
    }
}

/// Where a task is in its step.
pub(super) struct Position {
    /// The step's nodes as indexes in the attempt, in the order of their first ranks, and how many
    /// tasks each has.
    nodes: Vec<(u32, u32)>,
    /// Index of the task's node among those.
    pub(super) node: u32,
    /// The ranks on that node.
    ranks: Vec<u32>,
}

impl Position {
    pub(super) fn of(step: &StepTask<'_>) -> Self {
        let mut nodes: Vec<(u32, u32)> = Vec::new();
        for node in step.task_nodes {
            match nodes.iter_mut().rfind(|(other, _)| other == node) {
                Some((_, count)) => *count += 1,
                None => nodes.push((*node, 1)),
            }
        }
        let own = step.task_nodes.get(step.rank as usize);
        let node = (0..).zip(&nodes).find(|(_, (node, _))| Some(node) == own);
        let ranks = (0..)
            .zip(step.task_nodes)
            .filter(|(_, it)| Some(*it) == own);
        Self {
            node: node.map_or(0, |(index, _)| index),
            ranks: ranks.map(|(rank, _)| rank).collect(),
            nodes,
        }
    }
}

/// The CPUs of a job on one of its nodes. Whole nodes are assumed to be like this one.
pub(crate) fn cpus_on_node(assignment: &Assignment, facts: &NodeFacts, node_index: usize) -> u32 {
    let resources = assignment
        .spec
        .as_ref()
        .and_then(|it| it.resources_per_node);
    let reserved = resources.unwrap_or_default().cpus;
    let node = assignment.nodes.get(node_index);
    let settings = settings_of(assignment);
    let needed = settings.map_or(1, |settings| {
        let tasks = tasks_per_node(settings, assignment.nodes.len());
        let tasks = tasks.get(node_index).copied().unwrap_or(1);
        tasks.max(1).saturating_mul(settings.cpus_per_task.max(1))
    });
    if node.is_some_and(|node| node.whole_node) || (settings.is_none() && reserved == 0) {
        return needed.max(u32::try_from(facts.site.cpus).unwrap_or(u32::MAX));
    }
    if reserved > 0 { reserved } else { needed }
}

impl Job<'_> {
    /// The variables for a command on the host of an allocation's client.
    pub(crate) fn client_variables(&self) -> Environment {
        let mut all = self.job_variables();
        all.defaults.append(&mut all.fixed);
        all.defaults
    }

    /// The name by which the job knows a node.
    fn node_name(&self, index: usize) -> &str {
        self.assignment.nodes.get(index).map_or("", |node| {
            if self.by_address {
                &node.address
            } else {
                last_segment(&node.node)
            }
        })
    }

    /// Never sorted and without brackets: the first name is the node of rank 0 for every program
    /// that parses the list.
    fn node_list(&self, indexes: impl Iterator<Item = usize>) -> String {
        let names: Vec<&str> = indexes.map(|index| self.node_name(index)).collect();
        names.join(",")
    }

    fn job_variables(&self) -> Variables {
        let mut all = Variables::default();
        let (assignment, nodes) = (self.assignment, self.assignment.nodes.len());
        let Some(settings) = settings_of(assignment) else {
            return all;
        };
        all.set(&["JOB_ID", "JOBID"], assignment.number);
        all.set(&["JOB_NODELIST", "NODELIST"], self.node_list(0..nodes));
        all.set(&["JOB_NUM_NODES", "NNODES"], nodes);
        let cpus: Vec<u32> = (0..nodes)
            .map(|node| cpus_on_node(assignment, self.facts, node))
            .collect();
        all.set(&["JOB_CPUS_PER_NODE"], compress(&cpus));
        all.set(&["TASKS_PER_NODE"], compress(&slots(settings, &cpus)));
        let workspace = assignment.job.split('/').nth(1).unwrap_or_default();
        let cluster = last_segment(&assignment.cluster);
        for (name, value, default) in [
            ("JOB_PARTITION", &settings.partition, cluster),
            ("JOB_ACCOUNT", &settings.account, workspace),
            ("JOB_QOS", &settings.qos, "normal"),
            ("CLUSTER_NAME", &settings.cluster_name, "trainyard"),
            (
                "SUBMIT_DIR",
                &settings.submit_directory,
                &settings.directory,
            ),
            ("SUBMIT_HOST", &settings.submit_host, ""),
        ] {
            all.set(&[name], if value.is_empty() { default } else { value });
        }
        if settings.task_count > 0 || settings.tasks_per_node > 0 {
            all.set(&["NTASKS", "NPROCS"], task_count(settings, nodes));
        }
        if let Some((number, index, indexes)) = self.array() {
            all.set(&["ARRAY_JOB_ID"], number);
            all.set(&["ARRAY_TASK_ID"], index);
            all.set(&["ARRAY_TASK_COUNT"], indexes.count());
            all.set(&["ARRAY_TASK_MIN"], indexes.min());
            all.set(&["ARRAY_TASK_MAX"], indexes.max());
            all.set(&["ARRAY_TASK_STEP"], indexes.step());
        }
        if assignment.restart_count > 0 {
            all.set(&["RESTART_COUNT"], assignment.restart_count);
        }
        self.add_options(settings, &mut all);
        self.add_components(&mut all);
        all
    }

    /// In a heterogeneous job, all components have the ID of the first.
    fn add_components(&self, all: &mut Variables) {
        let Some(set) = &self.assignment.array else {
            return;
        };
        let first = array_number(self.assignment.number, set);
        for (peer, component) in components(self.assignment) {
            all.set(&["JOB_ID", "JOBID"], first);
            all.set(&["HET_SIZE"], set.size);
            let offset = component.number.saturating_sub(first);
            let nodes: Vec<&str> = if self.by_address {
                peer.hosts.iter().map(String::as_str).collect()
            } else {
                component
                    .nodes
                    .iter()
                    .map(|node| last_segment(node))
                    .collect()
            };
            all.set(
                &[&format!("JOB_NODELIST{GROUP_INFIX}{offset}")],
                nodes.join(","),
            );
            for (name, value) in &component.variables {
                all.set(&[&format!("{name}{GROUP_INFIX}{offset}")], value);
            }
        }
    }

    /// The variables that repeat options of the job. `srun` has its own values for them.
    fn add_options(&self, settings: &SlurmSettings, all: &mut Variables) {
        all.set_default("JOB_NAME", self.name());
        for (name, count) in [
            ("NTASKS_PER_NODE", settings.tasks_per_node),
            ("CPUS_PER_TASK", settings.cpus_per_task),
        ] {
            if count > 0 {
                all.set_default(name, count);
            }
        }
        let mut typed = settings.variables.keys();
        let has_other_memory = typed.any(|name| name.starts_with("SLURM_MEM_PER_"));
        if let Some(memory) = settings.memory_mib.filter(|_| !has_other_memory) {
            let of_node = self.facts.site.memory_bytes >> 20;
            all.set_default("MEM_PER_NODE", if memory == 0 { of_node } else { memory });
        }
        all.defaults.extend(settings.variables.clone());
    }

    /// What the script and the tasks of steps have in common.
    fn node_variables(&self) -> Variables {
        let mut all = self.job_variables();
        let index = self.layout.node_index;
        for name in ["SLURMD_NODENAME", "HOSTNAME"] {
            let node = self.node_name(index).to_owned();
            all.fixed.insert(name.to_owned(), node);
        }
        let cpus = cpus_on_node(self.assignment, self.facts, index);
        all.set(&["CPUS_ON_NODE"], cpus);
        all.set(&["JOB_USER"], self.user_name());
        all.set(&["JOB_UID"], self.layout.user.credentials.uid);
        all.set(&["JOB_GID"], self.layout.user.credentials.gid);
        all.set(&["TOPOLOGY_ADDR"], self.node_name(index));
        all.set(&["TOPOLOGY_ADDR_PATTERN"], "node");
        if let Some((start, end)) = self.times {
            all.set_default("JOB_START_TIME", start);
            all.set_default("JOB_END_TIME", end);
        }
        all.set_gpus(&self.layout.gpus);
        if !self.layout.gpus.is_empty() {
            all.set(&["GPUS_ON_NODE"], self.layout.gpus.len());
            all.set(&["JOB_GPUS"], self.on_node(&self.layout.gpus));
        }
        all
    }

    /// The node's indexes of GPUs that the job knows by these numbers.
    fn on_node(&self, numbers: &[u32]) -> String {
        let index = |number: &u32| match &self.facts.filtered_gpus {
            Some(visible) => visible.get(*number as usize).copied().map(card_of),
            None => Some(*number),
        };
        visible_devices(&numbers.iter().filter_map(index).collect::<Vec<_>>())
    }

    pub(super) fn script_variables(&self) -> Variables {
        let mut all = self.node_variables();
        all.set(&["PROCID", "LOCALID", "NODEID", "GTIDS"], 0);
        all.fixed.append(&mut all.defaults);
        all
    }

    pub(super) fn step_variables(&self, step: &StepTask<'_>) -> Variables {
        let step_gpus = step.step_gpus.unwrap_or(&self.layout.gpus);
        let gpus = step.gpus.unwrap_or(step_gpus);
        if settings_of(self.assignment).is_none() {
            let mut all = Variables::default();
            all.set_gpus(gpus);
            return all;
        }
        let mut all = self.node_variables();
        let position = Position::of(step);
        let counts: Vec<u32> = position.nodes.iter().map(|(_, count)| *count).collect();
        let nodes = position.nodes.iter().map(|(node, _)| *node as usize);
        all.set(&["STEP_ID", "STEPID"], step.number);
        all.set(&["STEP_NODELIST"], self.node_list(nodes));
        all.set(&["STEP_NUM_NODES", "NNODES"], counts.len());
        let tasks = step.task_nodes.len();
        all.set(&["STEP_NUM_TASKS", "NTASKS", "NPROCS"], tasks);
        let counts = compress(&counts);
        all.set(&["STEP_TASKS_PER_NODE", "TASKS_PER_NODE"], counts);
        if let Some(whole) = &step.start.heterogeneous {
            let nodes = whole.node_list.replace('\0', "");
            all.set(&["STEP_NODELIST", "JOB_NODELIST", "NODELIST"], nodes);
            all.set(
                &["STEP_NUM_NODES", "JOB_NUM_NODES", "NNODES"],
                whole.node_count,
            );
            all.set(&["STEP_NUM_TASKS", "NTASKS", "NPROCS"], whole.task_count);
            let counts = whole.tasks_per_node.replace('\0', "");
            all.set(&["STEP_TASKS_PER_NODE", "TASKS_PER_NODE"], counts);
        }
        let (node, rank) = step.in_whole(position.node, step.rank);
        all.set(&["PROCID"], rank);
        let before = position.ranks.iter().filter(|rank| **rank < step.rank);
        all.set(&["LOCALID"], before.count());
        all.set(&["NODEID"], node);
        let ranks = position.ranks.iter().map(|rank| step.in_whole(0, *rank).1);
        let ranks: Vec<String> = ranks.map(|rank| rank.to_string()).collect();
        all.set(&["GTIDS"], ranks.join(","));
        let first = self.assignment.nodes.first();
        all.set(
            &["LAUNCH_NODE_IPADDR", "SRUN_COMM_HOST"],
            first.map_or("", |it| &it.address),
        );
        if step.start.cpus_per_task > 0 {
            all.set(&["CPUS_PER_TASK"], step.start.cpus_per_task);
            let cpus = ranks.len() as u64 * u64::from(step.start.cpus_per_task);
            let held = cpus_on_node(self.assignment, self.facts, self.layout.node_index);
            all.set(&["CPUS_ON_NODE"], cpus.min(held.into()));
        }
        all.set_gpus(gpus);
        all.fixed.remove("SLURM_GPUS_ON_NODE");
        if !step_gpus.is_empty() {
            all.set(&["GPUS_ON_NODE"], step_gpus.len());
            all.set(&["STEP_GPUS"], self.on_node(gpus));
        }
        all
    }
}
