//! Describes in one clause where a job is running, in the terms that placement used: the position
//! of its nodes in the network, or the links between its GPUs. Also finds the nodes that have not
//! started it yet.

use prost_types::Timestamp;
use trainyard_proto::v1::{AttemptNode, AttemptNodePhase, Gpu, Job, Node};
use trainyard_shared::job::accessors::held_nodes;
use trainyard_shared::job::gpu_links::{NUMA, NVLINK, SWITCH, closeness};
use trainyard_shared::names::last_segment;

use crate::model::attempt::phase_of;
use crate::model::job::{is_underway, open_attempt};
use crate::model::time;
use crate::state::State;
use crate::state::index::topology::{common, label_of};

/// A node that has reported nothing for this long after the start is behind. Usually it reports
/// within milliseconds.
const FIRST_REPORT_MS: u64 = 3_000;

/// Such as `2 nodes of row1/rack3`, or `GPUs 0, 1 of n1, which NVLink joins`; empty for a job that
/// holds no node.
pub(crate) fn of(state: &State, job: &Job) -> String {
    let parts = open_attempt(job).into_iter().flat_map(held_nodes);
    let held: Vec<(&AttemptNode, &Node)> = parts
        .filter_map(|part| Some((part, state.nodes.get(&part.node)?)))
        .collect();
    match held[..] {
        [] => String::new(),
        [(part, node)] => on_one(part, node),
        _ => {
            let domain = common(held.iter().map(|(_, node)| label_of(node)));
            let within = match domain.as_str() {
                "" => String::new(),
                domain => format!(" of {domain}"),
            };
            format!("{} nodes{within}", held.len())
        }
    }
}

/// The nodes that the job's tasks wait for, because they have not finished their prolog, mounts or
/// job preparation.
pub(crate) fn preparing_nodes(job: &Job, now: &Timestamp) -> Vec<String> {
    let Some(attempt) = job.attempts.last().filter(|it| is_underway(it)) else {
        return Vec::new();
    };
    let due = time::after_ms(&attempt.start_time.unwrap_or_default(), FIRST_REPORT_MS);
    let is_preparing = |part: &&AttemptNode| match phase_of(part) {
        AttemptNodePhase::Preparing => true,
        AttemptNodePhase::Unspecified => time::passed(&due, now),
        _ => false,
    };
    // A node that joins an elastic attempt does not hold up the others.
    let original = attempt.nodes.iter().filter(|part| part.epoch == 0);
    let preparing = original.filter(is_preparing);
    preparing.map(|part| part.node.clone()).collect()
}

fn on_one(part: &AttemptNode, node: &Node) -> String {
    let name = last_segment(&node.name);
    if part.whole_node {
        return format!("all of {name}");
    }
    let all = node.inventory.as_ref().map_or(&[][..], |i| &i.gpus);
    let gpus: Vec<&Gpu> = all
        .iter()
        .filter(|gpu| part.gpus.contains(&gpu.index))
        .collect();
    let indexes: Vec<String> = part.gpus.iter().map(u32::to_string).collect();
    match indexes[..] {
        [] => name.to_owned(),
        [ref index] => format!("GPU {index} of {name}"),
        _ => format!("GPUs {} of {name}{}", indexes.join(", "), shared(&gpus)),
    }
}

/// What all of them have in common.
fn shared(gpus: &[&Gpu]) -> &'static str {
    let pairs = gpus.iter().enumerate().flat_map(|(place, one)| {
        let others = gpus.iter().skip(place + 1);
        others.map(|other| closeness(one, other))
    });
    match pairs.reduce(|all, pair| all & pair).unwrap_or(0) {
        links if links & NVLINK != 0 => ", connected by NVLink",
        links if links & SWITCH != 0 => " on one PCIe switch",
        links if links & NUMA != 0 => " on one NUMA node",
        _ => "",
    }
}
