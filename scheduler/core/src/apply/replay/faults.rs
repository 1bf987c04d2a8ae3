//! Counts the faults of nodes. Below [`Feature::QUARANTINE`], the error code alone decides.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptNodePhase, AttemptOutcome, AttemptPhase, AvoidedNode, BatchAiError,
    FailureCause, Job, Node, NodeCondition, NodeConditionSeverity,
};
use trainyard_shared::job::error_code::{ErrorCode, is_mount_error};

use super::cause::{gpu_fault, node_in};
use crate::apply::context::Context;
use crate::apply::nodes::health::{avoid, reports_error};
use crate::model::attempt::phase_of;
use crate::model::job::cluster_of;
use crate::model::levels::{Feature, Level};
use crate::state::State;
use crate::state::index::failed_checks::is_doubtful;

/// Name of the condition of a node on which jobs cannot run.
pub(in crate::apply) const JOBS_FAIL: &str = "JobsFail";

/// Faults in a row after which a node gets that condition.
pub(in crate::apply) const MAX_FAULTS: u32 = 3;

/// Nodes on which a job is tried that may be to blame itself.
pub(in crate::apply) const MAX_TRIED: usize = 3;

/// A GPU that fails the job earlier than this may do so because of what the program does with it.
const SOON_S: i64 = 600;

/// The node that is to blame for a job's latest attempt, which has failed; and whether that is
/// certain.
fn blamed(attempt: &Attempt) -> Option<(&str, bool, &BatchAiError)> {
    let error = attempt.errors.first()?;
    let certain = match ErrorCode::parse(&error.code) {
        Some(ErrorCode::NodeError) => true,
        Some(ErrorCode::OutputDirectoryError | ErrorCode::JobUserError) => false,
        _ if is_mount_error(&error.code) => false,
        _ => return None,
    };
    let node = node_in(error)?;
    let of_attempt = attempt.nodes.iter().find(|part| part.node == node)?;
    (attempt.outcome() == AttemptOutcome::Failed).then_some((
        of_attempt.node.as_str(),
        certain,
        error,
    ))
}

/// Whether GPUs fail the job at once wherever it runs.
fn provokes_faults(job: &Job) -> bool {
    let soon = |attempt: &&Attempt| {
        let seconds = |time: &Option<Timestamp>| time.map_or(0, |time| time.seconds);
        let ran_s = seconds(&attempt.end_time) - seconds(&attempt.start_time);
        attempt.cause() == FailureCause::Gpu && ran_s < SOON_S
    };
    job.attempts.iter().rev().take_while(soon).count() >= MAX_TRIED
}

/// Whether a job whose latest attempt has failed is queued again because a GPU was to blame; it
/// remembers the node.
pub(in crate::apply) fn leaves_gpu(job: &mut Job) -> bool {
    let attempt = job.attempts.last();
    let fault = attempt.filter(|attempt| attempt.cause() == FailureCause::Gpu);
    let Some(error) = fault.and_then(gpu_fault) else {
        return false;
    };
    let found = AvoidedNode {
        node: node_in(error).unwrap_or_default().to_owned(),
        reason: error.message.clone(),
        // The node withholds the faulty GPU. Its other GPUs work.
        counted: true,
        time: None,
    };
    if provokes_faults(job) {
        return false;
    }
    // Only the last one: a job that runs for months must not run out of nodes.
    let faults = job.attempts.iter().filter_map(gpu_fault);
    let earlier: BTreeSet<&str> = faults.filter_map(node_in).collect();
    job.avoided_nodes
        .retain(|avoided| !earlier.contains(avoided.node.as_str()));
    avoid(job, found);
    true
}

/// Whether a job whose latest attempt has failed is queued again because a node was to blame; it
/// remembers that node. `nodes`: of its cluster.
pub(in crate::apply) fn is_queued_again(job: &mut Job, nodes: usize) -> bool {
    if leaves_gpu(job) {
        return true;
    }
    let Some((node, certain, error)) = job.attempts.last().and_then(blamed) else {
        return false;
    };
    let found = AvoidedNode {
        node: node.to_owned(),
        reason: error.message.clone(),
        counted: false,
        time: None,
    };
    let tried = job.avoided_nodes.len() + 1;
    if !certain && (tried >= MAX_TRIED || tried >= nodes) {
        return false;
    }
    avoid(job, found);
    true
}

impl State {
    /// Nodes of a job's cluster, if its latest attempt has just failed by a node's fault.
    pub(in crate::apply) fn nodes_to_choose(&self, name: &str) -> usize {
        let job = self.jobs.open(name);
        let attempt = job.and_then(|job| job.attempts.last());
        // Older releases take a missing user for the end of the job.
        let counts = |(_, _, error): (&str, bool, &BatchAiError)| {
            error.code != ErrorCode::JobUserError || self.level.has(Feature::JOB_USERS)
        };
        let cluster = job
            .filter(|_| attempt.and_then(blamed).is_some_and(counts))
            .map(cluster_of);
        let held = cluster.and_then(|cluster| self.indexes.cluster_nodes.get(cluster));
        held.map_or(0, |held| held.len())
    }

    /// Counts the faults of nodes that a job has come to know.
    pub(in crate::apply) fn count_faults(&mut self, context: &mut Context, name: &str) {
        if !self.level.has(Feature::NODE_CONDITIONS) || self.level.has(Feature::QUARANTINE) {
            return;
        }
        let Some(job) = self.jobs.open(name) else {
            return;
        };
        let Some(attempt) = job
            .attempts
            .last()
            .filter(|_| !job.avoided_nodes.is_empty())
        else {
            return;
        };
        let certain = blamed(attempt).filter(|(_, certain, _)| *certain);
        let certain = certain.map(|(node, _, _)| node);
        // Where it runs by now, the nodes before were to blame.
        let has_begun = |part| {
            matches!(
                phase_of(part),
                AttemptNodePhase::Running | AttemptNodePhase::Exited
            )
        };
        let runs = attempt.phase() == AttemptPhase::Run && attempt.nodes.iter().all(has_begun);
        let has_succeeded = attempt.outcome() == AttemptOutcome::Succeeded;
        let runs = runs || has_succeeded && self.level.has(Feature::SHORT_JOBS_BLAME);
        let is_fault = |avoided: &&AvoidedNode| {
            !avoided.counted && (runs || certain == Some(avoided.node.as_str()))
        };
        let found = job.avoided_nodes.iter().filter(is_fault);
        let faults: Vec<(String, String)> = found
            .map(|avoided| (avoided.node.clone(), avoided.reason.clone()))
            .collect();
        if faults.is_empty() {
            return;
        }
        self.jobs.edit(name, |job| {
            for avoided in &mut job.avoided_nodes {
                let node = (avoided.node.clone(), avoided.reason.clone());
                avoided.counted |= faults.contains(&node);
            }
        });
        for (node, reason) in faults {
            self.count_fault(context, &node, &reason);
        }
    }

    fn count_fault(&mut self, context: &mut Context, name: &str, reason: &str) {
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        if self.level.has(Feature::KNOWN_FAULTS) && reports_error(node) {
            return;
        }
        node.faults = node.faults.saturating_add(1);
        if node.faults < MAX_FAULTS || node.conditions.iter().any(|c| c.name == JOBS_FAIL) {
            return;
        }
        let short = name.strip_prefix("nodes/").unwrap_or(name);
        node.conditions.push(NodeCondition {
            name: JOBS_FAIL.to_owned(),
            severity: NodeConditionSeverity::Error.into(),
            message: format!(
                "{} jobs in a row could not run on it, the last because: {reason} Mend that, then `trainyard node retry -n {short}`",
                node.faults
            ),
            time: Some(context.now),
            tolerated: false,
        });
        self.conditions_changed(context, name);
    }

    /// A task of a job has ended well on the node: it works.
    pub(in crate::apply) fn forget_faults(&mut self, context: &Context, name: &str) {
        let level = self.level;
        let has_some =
            |node: &Node| !level.has(Feature::VERDICTS) && (1..MAX_FAULTS).contains(&node.faults);
        if self.nodes.get(name).is_some_and(has_some)
            && let Some(node) = self.nodes.get_mut(name)
        {
            node.faults = 0;
            node.faults_since = level.has(Feature::QUARANTINE).then_some(context.now);
        }
    }

    /// Classifies the existing conditions again after the feature level has risen from `before`.
    pub(in crate::apply) fn reclassify_checks(&mut self, context: &mut Context, before: Level) {
        let level = self.level;
        let differs = |c: &NodeCondition| is_doubtful(c, before) != is_doubtful(c, level);
        let nodes = self.nodes.values();
        let affected: Vec<(String, String)> = nodes
            .filter(|node| node.conditions.iter().any(differs))
            .map(|node| (node.name.clone(), node.cluster.clone()))
            .collect();
        for (name, _) in &affected {
            if let Some(node) = self.nodes.get_mut(name) {
                self.indexes.failed_checks.remove(node, before);
                for condition in &mut node.conditions {
                    condition.tolerated &= is_doubtful(condition, level);
                }
                self.indexes.failed_checks.insert(node, level);
            }
        }
        for (name, cluster) in &affected {
            self.weigh_checks(context, cluster);
            self.conditions_changed(context, name);
        }
    }

    /// Clears the job failures that count against a node, after an operator has checked it. Returns
    /// whether there were any.
    pub(in crate::apply) fn forgive_before_20(
        &mut self,
        context: &mut Context,
        name: &str,
    ) -> bool {
        let Some(node) = self.nodes.get_mut(name) else {
            return false;
        };
        let before = node.conditions.len();
        node.conditions
            .retain(|condition| condition.name != JOBS_FAIL);
        node.faults = 0;
        let forgiven = node.conditions.len() < before;
        if self.level.has(Feature::QUARANTINE) && forgiven {
            node.quarantine = None;
            node.faults_since = Some(context.now);
            self.similar.forget_node(name);
        }
        if forgiven {
            self.conditions_changed(context, name);
        }
        self.forget_failures(context, name) || forgiven
    }
}
