//! Decides whether an attempt is bound to the NUMA nodes of its GPUs, and gives an attempt that
//! requests CPUs a set of its own.
//!
//! Placement reserves CPUs and memory for the host as a whole. An attempt is therefore bound only
//! if its reservation fits on those NUMA nodes beside the reservations of the attempts that are
//! bound there already. Otherwise its CPUs may be anywhere.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use trainyard_proto::v1::Assignment;
use trainyard_shared::job::gpu_sharing::card_of;
use trainyard_shared::job::memory;

use crate::os::numa::{self, Binding, Topology};

/// Environment variable by which a job turns the binding off.
const OPT_OUT: &str = "TRAINYARD_NUMA_BINDING";

/// What a bound attempt has reserved on its NUMA nodes, until this is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    nodes: BTreeSet<u32>,
    cpus: usize,
    memory_bytes: u64,
    own_cpus: BTreeSet<usize>,
}

/// The bindings of the attempts on this node. The default binds none.
#[derive(Debug, Default)]
pub struct Bindings {
    is_enabled: bool,
    reserved: Mutex<Vec<Weak<Reservation>>>,
    /// Held from the choice of a binding to its reservation.
    pub(crate) turn: Mutex<()>,
    cores: OnceLock<Vec<Vec<usize>>>,
}

impl Reservation {
    fn of(assignment: &Assignment, nodes: BTreeSet<u32>) -> Self {
        let spec = assignment.spec.as_ref();
        let resources = spec.and_then(|spec| spec.resources_per_node);
        let resources = resources.unwrap_or_default();
        Self {
            nodes,
            cpus: resources.cpus as usize,
            memory_bytes: memory::limit_bytes(&resources),
            own_cpus: BTreeSet::new(),
        }
    }
}

impl Bindings {
    /// `is_enabled` is the setting `numa_binding`.
    #[must_use]
    pub fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            ..Self::default()
        }
    }

    /// Counts the reservation of a bound attempt, new or resumed.
    pub(crate) fn reserve(&self, assignment: &Assignment, binding: &Binding) -> Arc<Reservation> {
        let mut reservation = Reservation::of(assignment, binding.nodes.clone());
        if binding.is_exclusive {
            reservation.own_cpus.clone_from(&binding.cpus);
        }
        let reservation = Arc::new(reservation);
        let mut reserved = self.reserved.lock();
        reserved.retain(|other| other.strong_count() > 0);
        reserved.push(Arc::downgrade(&reservation));
        reservation
    }

    /// The binding of a new attempt; `None`: binding does not apply to it. `gpus` has the NUMA node
    /// of each of the host's GPUs for which it is known. `topology` is called only if it is needed.
    ///
    /// # Errors
    /// Why a binding could slow the attempt down.
    pub(crate) fn choose(
        &self,
        assignment: &Assignment,
        gpus: &BTreeMap<u32, u32>,
        topology: impl FnOnce() -> Topology,
    ) -> Result<Option<Binding>, &'static str> {
        let own = assignment.nodes.get(assignment.node_index as usize);
        // The CPUs and the memory of a whole node all belong to its job.
        let own = own.filter(|own| self.is_enabled && !own.whole_node && !own.gpus.is_empty());
        let nodes: Option<BTreeSet<u32>> = own.and_then(|own| {
            let each = own.gpus.iter();
            each.map(|gpu| gpus.get(&card_of(*gpu)).copied()).collect()
        });
        let Some(nodes) = nodes.filter(|_| !opts_out(assignment)) else {
            return Ok(None);
        };
        let topology = topology();
        if nodes.len() == topology.len() || nodes.iter().any(|node| !topology.contains_key(node)) {
            return Ok(None);
        }
        let wanted = Reservation::of(assignment, nodes);
        let has_gpus = |node: &u32| gpus.values().any(|other| other == node);
        if wanted.cpus == 0 && !topology.keys().all(has_gpus) {
            // Such jobs may use any free CPU, and together they would leave a part of the host
            // idle.
            return Err("the job requests no CPUs, and some NUMA nodes of the host have no GPU");
        }
        let reserved = self.reserved.lock();
        let others = reserved.iter().filter_map(Weak::upgrade);
        let others = others.filter(|other| !other.nodes.is_disjoint(&wanted.nodes));
        let (cpus_needed, memory_needed) = others.fold(
            (wanted.cpus.max(1), wanted.memory_bytes),
            |(cpus, bytes), other| (cpus + other.cpus, bytes + other.memory_bytes),
        );
        let local = || wanted.nodes.iter().filter_map(|node| topology.get(node));
        let cpus: BTreeSet<usize> = local().flat_map(|node| &node.cpus).copied().collect();
        if cpus_needed > cpus.len() {
            return Err("the NUMA nodes of its GPUs have too few free CPUs");
        }
        if memory_needed > local().map(|node| node.memory_bytes).sum() {
            return Err("the NUMA nodes of its GPUs have too little free memory");
        }
        let nodes = wanted.nodes;
        Ok(Some(Binding {
            nodes,
            cpus,
            is_exclusive: false,
        }))
    }

    /// As many CPUs as the attempt requests, which no other attempt has. They are taken from
    /// `near`, the result of [`Bindings::choose`], or else from few NUMA nodes. `None`: the attempt
    /// requests no CPUs, or all.
    ///
    /// # Errors
    /// Too few are free, because the agent may use only some of the host's CPUs.
    pub(crate) fn choose_cpus(
        &self,
        assignment: &Assignment,
        near: Option<&Binding>,
        topology: impl FnOnce() -> Topology,
    ) -> Result<Option<Binding>, &'static str> {
        let wanted = Reservation::of(assignment, BTreeSet::new()).cpus;
        if wanted == 0 || !self.is_enabled || opts_out(assignment) {
            return Ok(None);
        }
        let mut cores = self.cores.get_or_init(numa::cores).clone();
        if wanted >= cores.iter().map(Vec::len).sum() {
            return Ok(None);
        }
        // Several agents on one host, as with `trainyard dev`, must not all start at its first CPU.
        let first = (assignment.number as usize + assignment.node_index as usize) % cores.len();
        cores.rotate_left(first);
        let reserved = self.reserved.lock();
        let others = reserved.iter().filter_map(Weak::upgrade);
        let taken: BTreeSet<usize> = others.flat_map(|other| other.own_cpus.clone()).collect();
        cores.sort_by_key(|core| core.iter().any(|cpu| taken.contains(cpu)));
        let mut free = cores.concat();
        free.retain(|cpu| !taken.contains(cpu));
        let mut domains: Vec<_> = topology().into_values().map(|node| node.cpus).collect();
        domains.sort_by_key(|cpus| Reverse(cpus.difference(&taken).count()));
        let is_far = |cpu: &usize| near.is_some_and(|near| !near.cpus.contains(cpu));
        free.sort_by_key(|cpu| {
            (
                is_far(cpu),
                domains.iter().position(|cpus| cpus.contains(cpu)),
            )
        });
        let cpus = free
            .get(..wanted)
            .ok_or("too few of the CPUs that the agent may use are free")?;
        Ok(Some(Binding {
            nodes: near.map(|near| near.nodes.clone()).unwrap_or_default(),
            cpus: cpus.iter().copied().collect(),
            is_exclusive: true,
        }))
    }
}

fn opts_out(assignment: &Assignment) -> bool {
    let spec = assignment.spec.iter();
    let variables = spec.flat_map(|spec| &spec.environment_variables);
    let value = variables.rev().find(|variable| variable.name == OPT_OUT);
    let slurm = assignment.spec.iter().flat_map(|spec| &spec.slurm_settings);
    let mut exported = slurm.flat_map(|settings| &settings.environment);
    let exported =
        exported.find_map(|entry| entry.strip_prefix(OPT_OUT.as_bytes())?.strip_prefix(b"="));
    value
        .map(|variable| variable.value.as_bytes())
        .or(exported)
        .is_some_and(|value| {
            let mut off = ["0", "false", "no", "none", "off"].into_iter();
            off.any(|word| value.eq_ignore_ascii_case(word.as_bytes()))
        })
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{AttemptNode, EnvironmentVariable, JobSpec, ResourcesPerNode};
    use trainyard_shared::job::memory::GB;

    use super::*;
    use crate::os::numa::NumaNode;

    /// NUMA nodes with 16 CPUs and 100 GB each.
    fn host(nodes: u32) -> Topology {
        let node = |number: u32| NumaNode {
            cpus: (number as usize * 16..).take(16).collect(),
            memory_bytes: 100 * GB,
        };
        (0..nodes).map(|number| (number, node(number))).collect()
    }

    fn job(gpus: &[u32], cpus: u32, memory_gb: u32) -> Assignment {
        let spec = JobSpec {
            resources_per_node: Some(ResourcesPerNode {
                cpus,
                memory_gb,
                ..ResourcesPerNode::default()
            }),
            ..JobSpec::default()
        };
        Assignment {
            nodes: vec![AttemptNode {
                gpus: gpus.to_vec(),
                ..AttemptNode::default()
            }],
            spec: Some(spec),
            ..Assignment::default()
        }
    }

    /// GPUs 0 to 3 are on NUMA node 0, and GPUs 4 to 7 on node 1.
    fn choose(
        bindings: &Bindings,
        job: &Assignment,
        nodes: u32,
    ) -> Result<Option<Binding>, &'static str> {
        let gpus = (0..8).map(|gpu| (gpu, gpu / 4)).collect();
        bindings.choose(job, &gpus, || host(nodes))
    }

    #[test]
    fn a_job_is_bound_to_the_numa_nodes_of_its_gpus_if_it_fits_there() {
        let chosen = |job: Assignment, nodes| {
            let binding = choose(&Bindings::new(true), &job, nodes);
            binding.map(|it| it.unwrap().to_string())
        };
        let second = Ok("NUMA node 1 (CPUs 16-31)".to_owned());
        assert_eq!(chosen(job(&[5], 0, 0), 2), second);
        assert_eq!(chosen(job(&[4, 7], 16, 100), 2), second);
        let both = chosen(job(&[3, 4], 32, 200), 4);
        assert_eq!(both.unwrap(), "NUMA node 0-1 (CPUs 0-31)");
        for (job, nodes, why) in [
            (job(&[5], 17, 0), 2, "too few free CPUs"),
            (job(&[5], 1, 101), 2, "too little free memory"),
            (job(&[5], 0, 0), 4, "have no GPU"),
        ] {
            assert!(chosen(job, nodes).unwrap_err().ends_with(why), "{why}");
        }
    }

    #[test]
    fn binding_does_not_apply_without_a_choice_or_where_it_is_turned_off() {
        let mut whole = job(&[0], 0, 0);
        whole.nodes[0].whole_node = true;
        let mut off = job(&[0], 0, 0);
        off.spec.as_mut().unwrap().environment_variables = vec![EnvironmentVariable {
            name: OPT_OUT.to_owned(),
            value: "Off".to_owned(),
        }];
        for (case, job, nodes) in [
            ("whole node", whole, 2),
            ("the job opts out", off, 2),
            ("no GPU", job(&[], 1, 0), 2),
            ("GPUs on every NUMA node", job(&[0, 4], 1, 0), 2),
            ("a GPU without a NUMA node", job(&[0, 9], 1, 0), 2),
            ("one NUMA node", job(&[0], 1, 0), 1),
            ("no topology", job(&[0], 1, 0), 0),
        ] {
            let binding = choose(&Bindings::new(true), &job, nodes);
            assert_eq!(binding, Ok(None), "{case}");
        }
        assert_eq!(choose(&Bindings::new(false), &job(&[0], 1, 0), 2), Ok(None));
    }

    #[test]
    fn jobs_get_whole_cores_of_their_own_near_their_gpus() {
        let bindings = Bindings::new(true);
        let cores = (0..8).chain(16..24).map(|cpu| vec![cpu, cpu + 8]);
        bindings.cores.set(cores.collect()).unwrap();
        let start = |job: Assignment| {
            let near = choose(&bindings, &job, 2).ok().flatten();
            let own = bindings
                .choose_cpus(&job, near.as_ref(), || host(2))
                .ok()??;
            Some((own.to_string(), bindings.reserve(&job, &own)))
        };
        assert!(start(job(&[5], 0, 0)).is_none() && start(job(&[], 32, 0)).is_none());
        let running =
            [job(&[5], 3, 0), job(&[6], 2, 0), job(&[], 4, 0)].map(|job| start(job).unwrap());
        assert_eq!(
            running.each_ref().map(|(cpus, _)| cpus.as_str()),
            [
                "NUMA node 1 (CPUs 16-17,24)",
                "NUMA node 1 (CPUs 18,26)",
                "CPUs 0-1,8-9"
            ]
        );
        assert!(start(job(&[], 23, 0)).is_some());
        assert!(start(job(&[], 24, 0)).is_none());
        drop(running);
        assert!(start(job(&[], 24, 0)).is_some());
    }

    #[test]
    fn bound_jobs_never_reserve_more_than_their_numa_node_has() {
        let bindings = Bindings::new(true);
        let first = job(&[0], 12, 60);
        let binding = choose(&bindings, &first, 2).unwrap().unwrap();
        let reservation = bindings.reserve(&first, &binding);
        let is_bound = |job: Assignment| matches!(choose(&bindings, &job, 2), Ok(Some(_)));
        assert!(is_bound(job(&[1], 4, 40)) && is_bound(job(&[4], 16, 100)));
        assert!(!is_bound(job(&[1], 5, 0)) && !is_bound(job(&[1], 1, 41)));
        drop(reservation);
        assert!(is_bound(job(&[1], 16, 100)));
    }
}
