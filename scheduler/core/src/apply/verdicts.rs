//! Writes what the leader has decided about attempts and nodes, unless it is outdated.

use trainyard_proto::v1::{AttemptOutcome, ExecutionState, NodeCondition};
use trainyard_store::v1::{AttemptVerdict, JobAction, NodeEffect, NodeRecord};

use crate::apply::context::{Context, set_state};
use crate::apply::nodes::health::is_of_failures;
use crate::model::attempt;
use crate::model::levels::Feature;
use crate::model::outcome::Change;
use crate::state::State;

impl State {
    pub(super) fn apply_attempt_verdict(
        &mut self,
        context: &mut Context,
        verdict: &AttemptVerdict,
    ) {
        if verdict.action() == JobAction::Unspecified {
            return self.amend_attempt(context, verdict);
        }
        let name = verdict.job.as_str();
        let awaits = self.indexes.undecided.contains(name);
        let Some(job) = awaits.then(|| self.jobs.get_mut(name)).flatten() else {
            return;
        };
        let Some(last) = job
            .attempts
            .last_mut()
            .filter(|last| last.epoch == verdict.epoch)
        else {
            return;
        };
        attempt::end(last, &context.now);
        (last.outcome, last.cause, last.exit_code) =
            (verdict.outcome, verdict.cause, verdict.exit_code);
        last.errors.clone_from(&verdict.errors);
        job.avoided_nodes.clone_from(&verdict.avoided_nodes);
        if verdict.action() != JobAction::Conclude {
            let is_retry = verdict.action() == JobAction::Retry;
            job.retry_count = job.retry_count.saturating_add(is_retry.into());
            set_state(job, ExecutionState::Queued, context);
        }
        self.job_changed(context, name);
        self.check_requeued(context, name);
    }

    fn amend_attempt(&mut self, context: &mut Context, verdict: &AttemptVerdict) {
        let is_open = self.jobs.model(&verdict.job).is_some();
        let amended = self.jobs.edit(&verdict.job, |job| {
            let mut failed = job
                .attempts
                .iter_mut()
                .filter(|attempt| attempt.outcome() == AttemptOutcome::Failed);
            let attempt = failed.find(|attempt| attempt.epoch == verdict.epoch)?;
            if let Some(info) = &mut job.execution_info
                && info.end_time == attempt.end_time
                && let Some(rest) = info.errors.strip_prefix(&attempt.errors[..])
            {
                info.errors = [&verdict.errors, rest].concat();
            }
            attempt.errors.clone_from(&verdict.errors);
            attempt.cause = verdict.cause;
            job.etag = context.etag();
            Some(Change::Job(verdict.job.clone()))
        });
        context.changes.extend(amended.flatten());
        if is_open {
            self.index_job(&verdict.job);
        }
    }

    pub(super) fn apply_node_effect(&mut self, context: &mut Context, effect: &NodeEffect) {
        let name = &effect.node;
        let is_current = effect.version == self.record_version(name);
        let Some(node) = self.nodes.get_mut(name).filter(|_| is_current) else {
            return;
        };
        let version = context.index;
        match effect.record.clone() {
            Some(record) => self
                .node_records
                .insert(name.clone(), NodeRecord { version, ..record }),
            None => self.node_records.remove(name),
        };
        context.changed(Change::Placement);
        if effect.faults < node.faults || effect.quarantine != node.quarantine {
            node.faults_since = Some(context.now);
        }
        node.faults = effect.faults;
        node.quarantine.clone_from(&effect.quarantine);
        let before: Vec<NodeCondition> = node
            .conditions
            .extract_if(.., |known| is_of_failures(known))
            .collect();
        node.conditions.extend_from_slice(&effect.conditions);
        if before != effect.conditions {
            self.conditions_changed(context, name);
        }
    }

    /// Forgets the failures of jobs on a node, after a reboot or an operator's check. Returns
    /// whether they had caused a condition.
    pub(super) fn forgive(&mut self, context: &mut Context, name: &str) -> bool {
        if !self.level.has(Feature::VERDICTS) {
            return self.forgive_before_20(context, name);
        }
        let node = self.nodes.get(name);
        let has_condition = node.is_some_and(|node| node.conditions.iter().any(is_of_failures));
        if has_condition {
            let effect = NodeEffect {
                node: name.to_owned(),
                version: self.record_version(name),
                ..NodeEffect::default()
            };
            self.apply_node_effect(context, &effect);
        }
        has_condition
    }

    fn record_version(&self, node: &str) -> u64 {
        self.node_records
            .get(node)
            .map_or(0, |record| record.version)
    }
}
