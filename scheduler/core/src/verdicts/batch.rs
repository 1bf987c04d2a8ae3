//! The verdicts of one log entry, with the records that they change.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptOutcome, FailureCause, Job, NodeQuarantine,
};
use trainyard_store::v1::{AttemptVerdict, FailedAttempt, JobAction, NodeRecord};

use super::failure::{Failure, Kind, nodes, run_time_s};
use super::{backoff, jobs, record, retries};
use crate::apply::nodes::health::reports_error;
use crate::model::attempt::ran_too_long;
use crate::model::job::{cluster_of, is_node_test};
use crate::state::State;

/// The failure of a larger gang is recorded only for the node that it names.
const LARGEST_GANG: usize = 32;

pub(super) struct Batch<'a> {
    pub(super) state: &'a State,
    pub(super) now: &'a Timestamp,
    /// By job and epoch.
    pub(super) verdicts: BTreeMap<(String, u64), AttemptVerdict>,
    /// Copies of what is stored, by node.
    pub(super) nodes: BTreeMap<String, Draft>,
    /// The users whose jobs these verdicts queue again.
    pub(super) requeued_users: BTreeSet<String>,
    /// About the size of the entry.
    pub(super) bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct Draft {
    pub(super) record: NodeRecord,
    pub(super) quarantine: Option<NodeQuarantine>,
    /// Whether this batch has added or explained a failure. Only that can start a quarantine.
    pub(super) has_evidence: bool,
}

impl Batch<'_> {
    pub(super) fn draft(&mut self, node: &str) -> &mut Draft {
        self.nodes.entry(node.to_owned()).or_insert_with(|| {
            let mut record = self
                .state
                .node_records
                .get(node)
                .cloned()
                .unwrap_or_default();
            node.clone_into(&mut record.node);
            self.bytes += record.encoded_len();
            let quarantine = self
                .state
                .nodes
                .get(node)
                .and_then(|node| node.quarantine.clone());
            Draft {
                record,
                quarantine,
                has_evidence: false,
            }
        })
    }

    /// The records of all nodes, with this batch's changes.
    pub(super) fn records(&self) -> impl Iterator<Item = &NodeRecord> {
        let stored = self.state.node_records.values();
        let unchanged = stored.filter(|record| !self.nodes.contains_key(&record.node));
        unchanged.chain(self.nodes.values().map(|draft| &draft.record))
    }

    /// The verdict on an attempt that has already been judged, for a change of its cause or errors.
    pub(super) fn amend(&mut self, name: &str, epoch: u64) -> Option<&mut AttemptVerdict> {
        let job = self.state.jobs.lean(name)?;
        let attempt = job.attempts.iter().find(|attempt| attempt.epoch == epoch)?;
        Some(
            self.verdicts
                .entry((name.to_owned(), epoch))
                .or_insert_with(|| verdict_of(name, attempt)),
        )
    }

    pub(super) fn judge(&mut self, mut job: Job) {
        let size = self.state.node_counts(cluster_of(&job)).0;
        let action = jobs::judge(&mut job, size, self.now);
        let Some(last) = job.attempts.last() else {
            return;
        };
        let mut verdict = verdict_of(&job.name, last);
        verdict.set_action(action);
        verdict.avoided_nodes.clone_from(&job.avoided_nodes);
        match Failure::of(last) {
            _ if is_node_test(&job) => {}
            Some(failure) if failure.is_of_container() => {}
            Some(failure) if failure.kind == Kind::Job => self.add_inconclusive(&job, last),
            None if ran_too_long(last) => self.add_inconclusive(&job, last),
            Some(failure) => self.add_failure(&job, failure),
            None if last.outcome() == AttemptOutcome::Succeeded => {
                verdict
                    .avoided_nodes
                    .iter_mut()
                    .for_each(|avoided| avoided.counted = true);
                self.add_success(&job, last);
            }
            None => {}
        }
        if action != JobAction::Conclude {
            self.requeued_users.insert(job.user.clone());
        }
        // The job may be fixed before a user retries it, so a later success would prove nothing.
        if action == JobAction::Conclude && Failure::of(last).is_some() && !is_node_test(&job) {
            for node in job.attempts.iter().flat_map(nodes) {
                for failed in &mut self.draft(node).record.failures {
                    failed.is_final |= failed.job == job.name;
                }
            }
        }
        self.add(verdict);
    }

    pub(super) fn add(&mut self, verdict: AttemptVerdict) {
        self.bytes += verdict.encoded_len();
        self.verdicts
            .insert((verdict.job.clone(), verdict.epoch), verdict);
    }

    fn add_failure(&mut self, job: &Job, failure: Failure<'_>) {
        let (state, now, attempt) = (self.state, self.now.seconds, failure.attempt);
        let has_run = failure.has_run();
        let slows_user = |record: &&NodeRecord| {
            record
                .backoffs
                .iter()
                .any(|backoff| backoff.user == job.user)
        };
        let slowed: Vec<&str> = state
            .node_records
            .values()
            .filter(slows_user)
            .map(|record| &*record.node)
            .collect();
        if has_run && !nodes(attempt).any(|node| slowed.contains(&node)) {
            for node in slowed {
                backoff::skip_pause(&mut self.draft(node).record, &job.user, now);
            }
        }
        let concerns_all = failure.is_ambiguous() && attempt.nodes.len() <= LARGEST_GANG;
        for part in &attempt.nodes {
            let is_named = failure.node == Some(&part.node);
            let Some(node) = state
                .nodes
                .get(&part.node)
                .filter(|_| is_named || concerns_all)
            else {
                continue;
            };
            let draft = self.draft(&part.node);
            let failed = FailedAttempt {
                has_run,
                is_named,
                is_reported: failure.kind == Kind::Node,
                is_cleared: reports_error(node) || state.is_blame_suspended(&part.node),
                ..note_run(&mut draft.record, (job, attempt, part), now)
            };
            record::add(&mut draft.record, failed);
            (draft.has_evidence, draft.record.reason) = (true, failure.reason(&job.name));
            if has_run {
                backoff::extend(&mut draft.record, state, job, attempt.epoch, now);
            }
        }
    }

    /// Notes an attempt that may have ended like this on any node.
    fn add_inconclusive(&mut self, job: &Job, attempt: &Attempt) {
        let (state, now) = (self.state, self.now.seconds);
        if attempt.nodes.len() > LARGEST_GANG {
            return;
        }
        for part in &attempt.nodes {
            if state.nodes.get(&part.node).is_some() {
                let record = &mut self.draft(&part.node).record;
                let failed = FailedAttempt {
                    is_inconclusive: true,
                    ..note_run(record, (job, attempt, part), now)
                };
                record::add(record, failed);
            }
        }
    }

    fn add_success(&mut self, job: &Job, attempt: &Attempt) {
        for part in &attempt.nodes {
            let draft = self.draft(&part.node);
            record::add_run(&mut draft.record, (job, attempt, part), i64::MAX);
            // A restart in place has cleared these, and shows that the job failed by chance.
            let failures = draft.record.failures.iter_mut();
            for failed in failures.filter(|it| it.job == job.name && it.is_cleared && !it.is_final)
            {
                failed.success_epoch = attempt.epoch;
            }
            let passes = |probation: &NodeQuarantine| {
                probation.on_probation
                    && attempt.epoch > draft.record.settled_epoch
                    && (!probation.partial || probation.user == job.user)
            };
            if draft.quarantine.as_ref().is_some_and(passes) {
                draft.quarantine = None;
                draft.record.failures.clear();
            }
        }
        for (failure, node) in retries::explained(job) {
            let (draft, epoch) = (self.draft(node), failure.attempt.epoch);
            let mut failures = draft.record.failures.iter_mut();
            let Some(failed) = failures.find(|it| {
                it.job == job.name && it.epoch == epoch && !it.is_final && !it.is_reported
            }) else {
                continue;
            };
            failed.success_epoch = attempt.epoch;
            draft.has_evidence = true;
            if (failure.kind, failure.attempt.cause()) == (Kind::Start, FailureCause::User)
                && let Some(verdict) = self.amend(&job.name, epoch)
            {
                verdict.set_cause(FailureCause::Node);
            }
        }
    }
}

/// Clears the earlier failures that a failed attempt has outlasted, and returns its own entry.
fn note_run(
    record: &mut NodeRecord,
    run: (&Job, &Attempt, &AttemptNode),
    now: i64,
) -> FailedAttempt {
    let (job, attempt, part) = run;
    let ran_s = attempt.launch_time.map_or(0, |_| run_time_s(attempt));
    record::add_run(record, run, ran_s);
    FailedAttempt {
        job: job.name.clone(),
        epoch: attempt.epoch,
        user: job.user.clone(),
        gpus: part.gpus.clone(),
        time: now,
        run_time_s: ran_s,
        ..FailedAttempt::default()
    }
}

pub(super) fn verdict_of(job: &str, attempt: &Attempt) -> AttemptVerdict {
    AttemptVerdict {
        job: job.to_owned(),
        epoch: attempt.epoch,
        cause: attempt.cause,
        errors: attempt.errors.clone(),
        outcome: attempt.outcome,
        exit_code: attempt.exit_code,
        ..AttemptVerdict::default()
    }
}
