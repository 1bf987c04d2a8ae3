//! Why too few nodes are free for a job: each node of its cluster is counted under exactly one
//! reason.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Blocker, Cluster, Job, JobSpec, NodeState, NotEnoughNodes, blocker::Reason,
};
use trainyard_shared::job::hardware::{Requirement, Requirements};

use super::blocker;
use crate::explain::hardware;
use crate::explain::phrases::count;
use crate::model::capacity::{self, Part, Shape};
use crate::model::job::workspace_of;
use crate::placement::queue::position::QueuePosition;
use crate::rules::{node_reservations, scaling};
use crate::state::{State, nodes_of};

/// How many reasons of drains and reservations a remedy lists.
const MAX_REASONS: usize = 3;

impl State {
    pub(super) fn not_enough(
        &self,
        job: &Job,
        spec: &JobSpec,
        look: &QueuePosition,
        cluster: &Cluster,
        unresponsive: &BTreeSet<String>,
        now: &Timestamp,
    ) -> Blocker {
        let (part, wanted) = (Part::of(spec), capacity::fewest_nodes(spec));
        let mut found = NotEnoughNodes {
            wanted,
            free: look.free,
            segment: spec.segment,
            ..NotEnoughNodes::default()
        };
        let mut reasons = BTreeSet::new();
        let (mut staying, mut with_room, mut in_service) = (0, 0_u32, Vec::new());
        let (requirements, mut unsuitable) = (Requirements::of(spec), Vec::new());
        for node in nodes_of(self, &cluster.name) {
            if node.leaving {
                found.leaving += 1;
                continue;
            }
            staying += 1;
            if !requirements.allow(node) {
                unsuitable.push(node);
                continue;
            }
            let closed = node_reservations::closed(node, workspace_of(&job.name), now)
                .or_else(|| node_reservations::closed_to_teams(self, node, now));
            match (node.state(), closed) {
                (NodeState::Ready, Some(kept)) => {
                    found.reserved += 1;
                    found.drained += u32::from(node_reservations::is_drain(kept));
                    reasons.insert(kept.reason.as_str());
                }
                (NodeState::Ready, None) if unresponsive.contains(&node.name) => {
                    found.silent += 1;
                    found.unusable += 1;
                }
                (NodeState::Ready, None) if !part.is_within(capacity::size(node)) => {
                    found.too_small += 1
                }
                (NodeState::Ready, None) => {
                    in_service.extend((!look.avoided.contains(&node.name)).then_some(node));
                    let free = look.room.get(&node.name).copied().unwrap_or_default();
                    if part.is_in(free) {
                        found.avoided += u32::from(look.avoided.contains(&node.name));
                        with_room += 1;
                    } else {
                        count_busy(&mut found, part, free);
                    }
                }
                (NodeState::Preparing, _) => {
                    found.preparing += 1;
                    in_service.push(node);
                }
                _ => found.unusable += 1,
            }
        }
        found.scattered = with_room.saturating_sub(found.free + found.avoided);
        let in_service = capacity::count(Shape::of(spec).all_usable(in_service).len());
        found.unsuitable = u32::try_from(unsuitable.len()).unwrap_or(u32::MAX);
        found.unmet = requirements.unmet_by(&unsuitable).to_string();
        // An auto-scaling cluster asks for the rest in the next plan.
        let goal = match scaling::auto(cluster) {
            Some(_) => scaling::ceiling(cluster).min(scaling::goal(cluster).max(wanted)),
            None => scaling::goal(cluster),
        };
        found.missing = goal.saturating_sub(staying);
        reasons.remove("");
        let reasons: Vec<&str> = reasons.into_iter().take(MAX_REASONS).collect();
        let remedy = self.remedy(&found, in_service, look, cluster, &reasons.join("; "));
        blocker(Reason::NotEnoughNodes(found), remedy)
    }

    /// `why`: the reasons of drains and reservations.
    fn remedy(
        &self,
        found: &NotEnoughNodes,
        in_service: u32,
        look: &QueuePosition,
        cluster: &Cluster,
        why: &str,
    ) -> String {
        let why = if why.is_empty() {
            "no reason given"
        } else {
            why
        };
        // Waiting helps only if the nodes that are in service are enough.
        let is_short = in_service < found.wanted;
        let avoiding_matters = found.free + found.scattered + found.avoided >= found.wanted
            || is_short && in_service + found.avoided >= found.wanted;
        if let Some(limit) = look.model_limit.as_ref().filter(|_| avoiding_matters) {
            format!(
                "it starts when the quota allows it {} GPUs, or when those of another model are free",
                limit.gpu_model
            )
        } else if let Some(node) = look.avoided.first().filter(|_| avoiding_matters) {
            format!(
                "it avoids {node}, where it or other jobs of its user failed; `trainyard job show` lists its attempts"
            )
        } else if found.busy > 0 && !is_short {
            "it starts when running jobs finish".to_owned()
        } else if found.preparing > 0 && (!is_short || found.reserved + found.unusable == 0) {
            "it starts when node setup has finished; `trainyard node list` shows the progress"
                .to_owned()
        } else if found.drained > 0 {
            format!(
                "it starts when its nodes are no longer drained or reserved ({why}); an operator can end a drain with `trainyard node undrain`"
            )
        } else if found.reserved > 0 {
            format!("it starts when its nodes are no longer reserved for other uses ({why})")
        } else if found.unusable > 0 && found.unusable == found.silent {
            // `node list` calls a node silent only after several heartbeats, while placement skips
            // it as soon as it disconnects.
            "it starts when the agents on its nodes respond again".to_owned()
        } else if found.unusable > 0 {
            "repair the unusable nodes; `trainyard node list` shows what is wrong with them"
                .to_owned()
        } else if found.unmet == Requirement::AllGpus.to_string()
            && let Some(lacking) = self.gpus_out_of_service(cluster)
        {
            format!("{lacking}; {}", hardware::INCOMPLETE_REMEDY)
        } else if found.unsuitable + found.scattered > 0 {
            "it starts when the cluster gets more suitable nodes".to_owned()
        } else if found.missing == 0 && found.too_small > 0 {
            "request fewer resources per node, or fewer nodes; `trainyard node list` shows the size of each node".to_owned()
        } else {
            format!(
                "connect {}: start trainyard-agent on hosts of the cluster's class; {}",
                count(found.missing, "more node"),
                self.pool_shortage_reason(cluster)
            )
        }
    }
}

/// Counts a node on which other jobs leave only `free`, under the first resource that it lacks.
fn count_busy(found: &mut NotEnoughNodes, part: Part, free: Part) {
    found.busy += 1;
    let free = part.usable(free);
    if part.gpus > free.gpus {
        found.too_few_gpus += 1;
    } else if part.cpus > free.cpus {
        found.too_few_cpus += 1;
    } else if !part.memory.is_within(free.memory) {
        found.too_little_memory += 1;
    }
}

/// The counts as a sentence.
pub(super) fn summary(found: &NotEnoughNodes) -> String {
    let lacking = found.too_few_cpus + found.too_little_memory;
    let unsuitable = format!("without {}", found.unmet);
    let scattered = match found.segment {
        0 | 1 => "of another architecture (a job never mixes architectures)",
        _ => "free but too few in their domain",
    };
    let counts = [
        (found.scattered, scattered),
        (found.unsuitable, unsuitable.as_str()),
        (found.busy.saturating_sub(lacking), "busy"),
        (found.too_few_cpus, "with too few free CPUs"),
        (found.too_little_memory, "with too little free memory"),
        (found.too_small, "too small"),
        (found.avoided, "avoided"),
        (found.drained, "drained"),
        (
            found.reserved.saturating_sub(found.drained),
            "reserved for others",
        ),
        (found.preparing, "being set up"),
        (found.leaving, "leaving"),
        (found.unusable, "unusable"),
        (found.missing, "missing"),
    ];
    let counts = counts.iter().filter(|(count, _)| *count > 0);
    let counts: String = counts
        .map(|(count, what)| format!(", {count} {what}"))
        .collect();
    let free = found.free;
    let wanted = super::phrases::nodes(found.wanted, found.segment);
    format!("the job needs {wanted}: {free} free{counts}")
}
