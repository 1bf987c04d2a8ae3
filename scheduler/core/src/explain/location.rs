//! Describes in one clause where a job is running, in the terms that placement used: the position of its nodes in the network, or the
//! links between its GPUs.

use trainyard_proto::v1::{Attempt, AttemptNode, AttemptPhase, Gpu, Job, Node};
use trainyard_shared::job::gpu_links::{NUMA, NVLINK, SWITCH, closeness};
use trainyard_shared::names::last_segment;

use crate::state::State;
use crate::state::index::topology::{common, label_of};

/// Such as `2 nodes of row1/rack3`, or `GPUs 0, 1 of n1, which NVLink joins`; empty for a job that holds no node.
pub(crate) fn of(state: &State, job: &Job) -> String {
    let running = |attempt: &&Attempt| attempt.phase() != AttemptPhase::Ended;
    let attempt = job.attempts.last().filter(running);
    let parts = attempt.map_or(&[][..], |attempt| &attempt.nodes);
    let held: Vec<(&AttemptNode, &Node)> = parts
        .iter()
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
