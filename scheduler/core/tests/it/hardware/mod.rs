//! Jobs with hardware requirements, and jobs that wait in several clusters.

mod architectures;
mod clusters;
mod divided;
mod random;
mod requirements;
mod segments;
mod withheld;

use std::collections::BTreeSet;

use trainyard_core::State;
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{self, W, World};

/// Job, attempt and node.
type Allocation = (String, u32, String);

fn all_jobs(state: &State) -> Vec<Job> {
    let jobs = state.jobs("workspaces/-/experiments/-", "", usize::MAX);
    jobs.iter().map(Job::clone).collect()
}

fn allocations_of(job: &Job) -> impl Iterator<Item = Allocation> {
    let last = job.attempts.last().into_iter();
    last.flat_map(move |attempt| {
        let nodes = attempt.nodes.iter().filter(|it| !it.node.is_empty());
        nodes.map(move |it| (job.uid.clone(), attempt.number, it.node.clone()))
    })
}

/// The nodes that the latest attempts of all jobs were given.
pub(crate) fn allocations(state: &State) -> BTreeSet<Allocation> {
    all_jobs(state).iter().flat_map(allocations_of).collect()
}

/// No job has got a node since `before` that violates its requirements or is outside its clusters.
pub(crate) fn check_new_allocations(
    state: &State,
    before: &BTreeSet<Allocation>,
) -> Result<(), String> {
    for job in all_jobs(state) {
        let spec = job.spec.as_ref().unwrap();
        if job.name.starts_with(trainyard_core::node_tests::EXPERIMENT) {
            // Such a job has no cluster, and gets its nodes exactly once.
            if job.attempts.len() != 1 || job.execution_state() == ExecutionState::Queued {
                return Err(format!("a test job was queued: {job:?}"));
            }
            continue;
        }
        for (.., name) in allocations_of(&job).filter(|it| !before.contains(it)) {
            let node = state.node(&name).unwrap();
            let cluster = spec.cluster.as_ref().unwrap();
            let is_named = spec.clusters.is_empty() || spec.clusters.contains(cluster);
            let first = state
                .node(&job.attempts.last().unwrap().nodes[0].node)
                .unwrap();
            let is_arm = |node: &Node| node.inventory.as_ref().unwrap().architecture == "aarch64";
            if is_arm(&first) != is_arm(&node)
                || !keeps_segments(state, &job)
                || !suits(spec, &node)
                || node.cluster != cluster.id
                || !is_named
            {
                return Err(format!("{} got {name}: {spec:?}, {node:?}", job.name));
            }
        }
    }
    Ok(())
}

pub(crate) fn keeps_segments(state: &State, job: &Job) -> bool {
    let size = job.spec.as_ref().unwrap().segment as usize;
    let label = |part: &AttemptNode| state.node(&part.node).unwrap().inventory.unwrap().topology;
    size < 2
        || job
            .attempts
            .last()
            .unwrap()
            .nodes
            .chunks(size)
            .all(|parts| {
                parts
                    .iter()
                    .all(|part| !label(part).is_empty() && label(part) == label(&parts[0]))
            })
}

/// Registers an idle node again, with this topology label.
pub(crate) fn set_topology(w: &mut World, name: &str, label: &str) {
    let node = w.state.node(&format!("nodes/{name}")).unwrap();
    let hello = Hello {
        node: name.to_owned(),
        inventory: Some(Inventory {
            topology: label.to_owned(),
            ..node.inventory.unwrap()
        }),
        boot_id: node.boot_id,
        node_class: node.reported_node_class,
        ..Hello::default()
    };
    w.ok(Kind::RegisterNode(store::RegisterNode {
        hello: Some(hello),
    }));
}

/// The requirements as these tests write them, without the product's own code.
fn suits(spec: &JobSpec, node: &Node) -> bool {
    let has = node.inventory.as_ref().unwrap();
    let selector = spec.node_selector.clone().unwrap_or_default();
    let least = u64::from(spec.resources_per_node.unwrap_or_default().gpu_memory_gb);
    let gpu = has.gpus.first().cloned().unwrap_or_default();
    let model = gpu.model.to_lowercase();
    let is_whole = spec.resources_per_node.unwrap_or_default().gpus.is_none();
    gpu.memory_bytes >= least * 1_000_000_000
        && !(is_whole && has.withheld_gpus.iter().any(|it| it.expected))
        && (selector.gpu_models.is_empty()
            || selector.gpu_models.iter().any(|it| model.contains(it)))
        && selector.labels.iter().all(|it| has.labels.contains(it))
        && !selector
            .exclude_nodes
            .iter()
            .any(|it| node.name == format!("nodes/{it}"))
}

const T4: (&str, u64) = ("Tesla T4", 15_360);
const A100: (&str, u64) = ("NVIDIA A100-SXM4-40GB", 40_536);

/// A site of the newest level without nodes, whose cluster `c` wants none.
fn site() -> World {
    let mut w = World::new(0, 0);
    w.rise();
    w
}

/// Registers a node with two GPUs of this model and size in MiB. All nodes are of one class.
fn node(w: &mut World, name: &str, gpu: (&str, u64), labels: &[&str]) {
    node_of(w, name, "", gpu, labels);
}

fn node_of(
    w: &mut World,
    name: &str,
    architecture: &str,
    (model, mib): (&str, u64),
    labels: &[&str],
) {
    let gpu = |index| Gpu {
        index,
        model: model.to_owned(),
        memory_bytes: mib << 20,
        ..Gpu::default()
    };
    let hello = Hello {
        node: name.to_owned(),
        inventory: Some(Inventory {
            cpus: 8,
            architecture: architecture.to_owned(),
            gpus: vec![gpu(0), gpu(1)],
            labels: texts(labels),
            ..Inventory::default()
        }),
        boot_id: "boot".to_owned(),
        node_class: "any".to_owned(),
        ..Hello::default()
    };
    w.ok(Kind::RegisterNode(store::RegisterNode {
        hello: Some(hello),
    }));
}

fn texts(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn cluster_name(id: &str) -> String {
    format!("{W}/clusters/{id}")
}

fn fixed(nodes: u32) -> ScaleSettings {
    ScaleSettings {
        manual: Some(ManualScaleSettings {
            target_node_count: nodes,
            ..ManualScaleSettings::default()
        }),
        ..Default::default()
    }
}

fn auto(minimum: u32, maximum: u32) -> ScaleSettings {
    ScaleSettings {
        auto_scale: Some(AutoScaleSettings {
            minimum_node_count: minimum,
            maximum_node_count: maximum,
            ..AutoScaleSettings::default()
        }),
        ..Default::default()
    }
}

fn preempting() -> Option<SchedulingPolicy> {
    Some(SchedulingPolicy {
        preemption: Some(PreemptionSettings {
            by_priority: true,
            minimum_run_time: Some(prost_types::Duration::default()),
            ..Default::default()
        }),
        ..SchedulingPolicy::default()
    })
}

/// Creates a cluster, which takes the first nodes of the pool.
fn cluster(w: &mut World, id: &str, scale: ScaleSettings, policy: Option<SchedulingPolicy>) {
    w.ok(Kind::CreateCluster(store::CreateCluster {
        cluster: Some(Cluster {
            name: cluster_name(id),
            uid: format!("uid-{id}"),
            scale_settings: Some(scale),
            scheduling_policy: policy,
            ..Cluster::default()
        }),
        ..store::CreateCluster::default()
    }));
    w.plan();
}

/// A job of whole nodes for the clusters `a,b`.
fn spec(clusters: &str, nodes: u32) -> JobSpec {
    let ids = clusters
        .split(',')
        .map(|id| ResourceId { id: id.to_owned() });
    JobSpec {
        cluster: None,
        clusters: ids.collect(),
        ..world::spec(nodes)
    }
}

fn labelled(mut spec: JobSpec, label: &str) -> JobSpec {
    spec.node_selector.get_or_insert_default().labels = texts(&[label]);
    spec
}

fn urgent(mut spec: JobSpec) -> JobSpec {
    spec.set_scheduling_priority(SchedulingPriority::High);
    spec
}

/// Queues a job and plans.
fn submit(w: &mut World, id: &str, spec: JobSpec) {
    w.try_job(id, spec, "").unwrap();
    w.plan();
}

/// All nodes of a job end it successfully, or obey the order to stop it.
fn finish(w: &mut World, id: &str) {
    let mut nodes = w.nodes_of(id);
    nodes.retain(|node| !node.is_empty());
    if w.attempt(id).phase() != AttemptPhase::Stop {
        for phase in [AttemptNodePhase::Prepared, AttemptNodePhase::Running] {
            nodes.iter().for_each(|node| w.report(node, id, phase));
        }
        nodes.iter().for_each(|node| w.exit(node, id, 0));
    }
    for node in &nodes {
        w.report(node, id, AttemptNodePhase::Cleaned);
    }
}

fn is_queued(w: &World, id: &str) -> bool {
    w.execution(id) == ExecutionState::Queued
}

fn only_on(node: &str) -> JobSpec {
    let mut spec = spec("m", 1);
    spec.node_selector.get_or_insert_default().nodes = texts(&[node]);
    spec
}
