//! Quarantines a GPU on which jobs fail while they work on the node's other GPUs, and returns it to
//! service.
//!
//! A GPU passes through the same stages as a [quarantined node](super::quarantine). It is withheld
//! like a drained GPU, so the node's other GPUs stay in service.

use prost_types::Timestamp;
use trainyard_proto::v1::{AttemptNode, GpuQuarantine};
use trainyard_shared::health::JOBS_FAIL_ON_GPU;
use trainyard_shared::names::last_segment;
use trainyard_shared::text::duration;

use super::quarantine::{Culprit, length_s};
use super::quick_failures::cards;
use super::series::{Failures, Support};
use super::similar_failures::{REMEMBERED_S, is_over};
use crate::apply::context::Context;
use crate::apply::nodes::hardware::withhold_gpus;
use crate::model::outcome::Change;
use crate::state::index::failed_checks::budget;
use crate::state::{State, nodes_of};

impl State {
    /// Those of these GPUs that are quarantined or on probation.
    pub(in crate::apply) fn quarantined_among(&self, node: &str, gpus: &[u32]) -> Vec<u32> {
        let all = self.nodes.get(node).into_iter();
        let indexes = all
            .flat_map(|node| &node.gpu_quarantines)
            .map(|gpu| gpu.index);
        indexes.filter(|index| gpus.contains(index)).collect()
    }

    /// The node's GPUs that its failures show to be faulty. While other users have jobs in the
    /// cluster, one user's failures take GPUs out of service on at most half of its nodes.
    pub(super) fn gpus_to_quarantine(&self, name: &str, support: Support) -> Vec<u32> {
        let Some((failures, node)) = Failures::of(&self.failures, name).zip(self.nodes.get(name))
        else {
            return Vec::new();
        };
        let faulty = failures.faulty_gpus(self, support);
        let is_over_budget = |user: &str| {
            let others = nodes_of(self, &node.cluster).filter(|other| other.name != name);
            let affected = others.filter(|other| {
                (other.gpu_quarantines.iter()).any(|quarantine| !quarantine.on_probation)
            });
            affected.count() >= budget(self.node_counts(&node.cluster).0)
                && self.has_other_users(node, user)
        };
        if failures.only_user_on(&faulty).is_some_and(is_over_budget) {
            return Vec::new();
        }
        faulty
    }

    /// Withholds these GPUs. The failures then no longer count against their node.
    pub(in crate::apply) fn quarantine_gpus(
        &mut self,
        context: &mut Context,
        name: &str,
        gpus: &[u32],
        reason: &str,
    ) {
        if gpus.is_empty() || self.is_blame_suspended(name) {
            return;
        }
        let now = context.now;
        self.change_gpu_quarantines(context, name, |all| {
            for &index in gpus {
                let place = all.iter().position(|gpu| gpu.index == index);
                let before = place.map(|place| all.remove(place));
                all.push(next_quarantine(before, index, reason, now));
            }
            all.sort_by_key(|gpu| gpu.index);
        });
        let failures = self.explain_failures(name, Some(gpus));
        let culprit = Culprit::Gpus(gpus.to_vec());
        self.mark_failures(context, name, &failures, Some(&culprit));
        self.similar.forget_node(name);
        if let Some(node) = self.nodes.get_mut(name) {
            (node.faults, node.faults_since) = (0, Some(now));
            if node
                .quarantine
                .as_ref()
                .is_some_and(|it| !it.reported_by_node)
            {
                self.end_quarantine(context, name);
            }
        }
    }

    /// Starts the probation after a quarantine, or ends the probation.
    pub(super) fn expire_gpu_quarantines(&mut self, context: &mut Context, name: &str) {
        let now = context.now;
        let has_ended = |gpu: &GpuQuarantine| is_over(gpu.start_time, gpu.end_time, &now);
        self.change_gpu_quarantines(context, name, |all| {
            all.retain(|gpu| !(gpu.on_probation && has_ended(gpu)));
            for gpu in all.iter_mut().filter(|gpu| has_ended(gpu)) {
                gpu.on_probation = true;
                gpu.start_time = Some(now);
                gpu.end_time = Some(after(now, REMEMBERED_S));
            }
        });
    }

    /// Ends the probation of the GPUs on which an attempt that started at this time has run well.
    pub(super) fn pass_gpu_probation(
        &mut self,
        context: &mut Context,
        part: &AttemptNode,
        start: i64,
    ) {
        let gpus = cards(&part.gpus);
        let passes = |gpu: &GpuQuarantine| {
            gpu.on_probation
                && gpus.contains(&gpu.index)
                && start >= gpu.start_time.unwrap_or_default().seconds
        };
        self.change_gpu_quarantines(context, &part.node, |all| all.retain(|gpu| !passes(gpu)));
    }

    /// A job that was queued again because of these GPUs has succeeded elsewhere.
    pub(in crate::apply) fn prove_gpus(&mut self, context: &mut Context, name: &str, gpus: &[u32]) {
        self.change_gpu_quarantines(context, name, |all| {
            for gpu in all {
                gpu.is_proven |= gpus.contains(&gpu.index);
            }
        });
    }

    /// A job of this user that was queued again because of these GPUs has failed on others too. The
    /// blame is withdrawn, unless another job has proven it.
    pub(in crate::apply) fn acquit_gpus(
        &mut self,
        context: &mut Context,
        name: &str,
        gpus: &[u32],
        user: &str,
    ) {
        let is_blamed = |gpu: &GpuQuarantine| gpus.contains(&gpu.index);
        let mut all = (self.nodes.get(name).into_iter()).flat_map(|node| &node.gpu_quarantines);
        if all.any(|gpu| is_blamed(gpu) && gpu.is_proven)
            || self.runs_after_blame(name, context.now.seconds)
        {
            return;
        }
        self.change_gpu_quarantines(context, name, |all| all.retain(|gpu| !is_blamed(gpu)));
        self.refute_failures(context, name, Some(gpus), user);
    }

    /// Changes the quarantines, and with them the node's inventory and conditions.
    pub(super) fn change_gpu_quarantines(
        &mut self,
        context: &mut Context,
        name: &str,
        change: impl FnOnce(&mut Vec<GpuQuarantine>),
    ) {
        let Some(node) = self.nodes.get(name) else {
            return;
        };
        let mut all = node.gpu_quarantines.clone();
        change(&mut all);
        if all == node.gpu_quarantines {
            return;
        }
        let messages = all.iter().map(|gpu| describe(name, gpu)).collect();
        if let Some(node) = self.nodes.get_mut(name) {
            node.gpu_quarantines = all;
            withhold_gpus(node);
        }
        context.changed(Change::Node(name.to_owned()));
        context.changed(Change::Placement);
        self.set_warnings(context, name, JOBS_FAIL_ON_GPU, messages);
    }
}

/// A failure of a job that was already running does not extend a quarantine.
fn next_quarantine(
    before: Option<GpuQuarantine>,
    index: u32,
    reason: &str,
    now: Timestamp,
) -> GpuQuarantine {
    let mut next = before.unwrap_or(GpuQuarantine {
        index,
        on_probation: true,
        ..GpuQuarantine::default()
    });
    if next.on_probation {
        next.on_probation = false;
        next.round = next.round.saturating_add(1);
        next.start_time = Some(now);
        next.end_time = Some(after(now, length_s(next.round).cast_signed()));
        reason.clone_into(&mut next.reason);
    }
    next
}

/// In whole seconds, like the time of a review.
fn after(now: Timestamp, seconds: i64) -> Timestamp {
    Timestamp {
        seconds: now.seconds.saturating_add(seconds),
        nanos: 0,
    }
}

fn describe(node: &str, quarantine: &GpuQuarantine) -> String {
    let (node, index, reason) = (last_segment(node), quarantine.index, &quarantine.reason);
    let state = if quarantine.on_probation {
        "on probation until a job succeeds on it".to_owned()
    } else {
        format!(
            "quarantined for {}",
            duration::length(length_s(quarantine.round))
        )
    };
    format!(
        "GPU {index} is {state}: jobs failed on it while others ran on the node's other GPUs. Last failure: {reason}. The GPU returns automatically; to keep it out of service, run `trainyard node drain -n {node} --gpu {index}`"
    )
}
