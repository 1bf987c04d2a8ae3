//! Quarantines a node on which jobs fail, and returns it to service.
//!
//! ```text
//! in service ──evidence──► quarantined ──time──► on probation ──a job succeeds, or time──► in service
//!                               ▲───────── a job fails quickly ──┘
//! ```
//!
//! Only a real job can show that a node works again, so jobs on probation are the test, and a
//! failure costs them no retry.
//!
//! One user's jobs may fail for a reason that affects no one else. So while other users have jobs
//! in the cluster, the quarantine is *partial*, and keeps only similar jobs away, until the jobs of
//! a second user fail too. It is also partial when half of the cluster's nodes are out of service
//! by checks or quarantines, unless the node reported the fault itself.

use std::sync::Arc;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, BatchAiError, ExecutionState, Job, Node, NodeCondition, NodeConditionSeverity,
    NodeQuarantine,
};
use trainyard_shared::health::outage::USER_LOOKUP_FAILS;
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::names::last_segment;
use trainyard_shared::text::shorten::cut;
use trainyard_store::v1::{NodeVerdict, Verdict};

use super::cause::{self, Failure, QUICK_S, blamed_node, failure, may_be_any_node};
use super::failed_runs::FailedRuns;
use super::quick_failures::GPUS;
use super::series::{Support, name_gpus};
use super::similar_failures::{self, REMEMBERED_S, is_expired, key_of, start_of};
use crate::apply::context::Context;
use crate::apply::nodes::health::{JOBS_FAIL, reports_error};
use crate::model::job::workspace_of;
use crate::model::levels::{Feature, Level};
use crate::model::outcome::Change;
use crate::model::replay::wording;
use crate::model::time;
use crate::state::index::failed_checks::{budget, is_doubtful};
use crate::state::{State, another_user_waits, nodes_of};

/// Seconds of the first quarantine. Each further one in a row lasts twice as long.
const FIRST_S: u64 = 15;
/// Seconds of the longest quarantine.
const LONGEST_S: u64 = 300;
/// Most sets of similar jobs that a quarantine names.
const MAX_KEYS: usize = 16;
/// Most bytes of a reason.
const REASON_MAX: usize = 600;
/// Most jobs that are searched for those that a node has failed.
const SEARCHED: usize = 1_000;
/// Name of the condition by which an agent reports storage that does not answer.
const STORAGE_HANGS: &str = "StorageHangs";

/// What a failure is attributed to instead of its job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::apply) enum Culprit {
    /// The node, because similar jobs ran on other nodes.
    Node,
    /// The node, because unrelated jobs of several users failed on it in a row.
    NodeOfUnrelatedJobs,
    /// These physical GPUs of the node.
    Gpus(Vec<u32>),
}

/// A failure that counts against a node.
#[derive(Debug)]
pub(in crate::apply) struct Evidence {
    pub(in crate::apply) node: String,
    /// Of the job, see [`key_of`].
    pub(in crate::apply) key: u64,
    pub(in crate::apply) reason: String,
    user: String,
    reported_by_node: bool,
    unrelated_jobs: bool,
}

impl Evidence {
    pub(in crate::apply) fn of(
        job: &Job,
        node: &str,
        reason: String,
        reported_by_node: bool,
    ) -> Self {
        Self {
            node: node.to_owned(),
            key: key_of(job),
            reason: cut(reason.trim_end_matches('.'), REASON_MAX).into_owned(),
            user: job.user.clone(),
            reported_by_node,
            unrelated_jobs: false,
        }
    }

    /// Describes this failure as the last of a series among several users.
    pub(in crate::apply) fn of_unrelated_jobs(self) -> Self {
        Self {
            user: String::new(),
            unrelated_jobs: true,
            ..self
        }
    }
}

impl State {
    /// Carries out a verdict of a plan, if what it rests on still holds.
    pub(in crate::apply) fn apply_verdict(&mut self, context: &mut Context, verdict: &NodeVerdict) {
        if self.level.has(Feature::VERDICTS) {
            return;
        }
        let (name, key, now) = (&verdict.node, verdict.similar_jobs, context.now.seconds);
        let tally = self.similar.tally(key, name, now);
        let failing = self.similar.get(key, now).zip(tally);
        match (verdict.verdict(), failing.filter(|(_, it)| it.failures > 0)) {
            (Verdict::Suspect, Some(_)) => {
                if let Some(tally) = self.similar.tally_mut(key, name) {
                    tally.suspect_since.get_or_insert(now);
                }
            }
            (Verdict::Quarantine, Some((set, tally))) if tally.quarantines == 0 => {
                let evidence = Evidence {
                    node: name.clone(),
                    key,
                    reason: tally.reason.clone(),
                    user: set.user.clone(),
                    reported_by_node: false,
                    unrelated_jobs: false,
                };
                self.quarantine(context, &evidence);
            }
            (Verdict::Narrow, _) => {
                let quarantine = self.nodes.get(name).and_then(|it| it.quarantine.clone());
                if let Some(mut narrowed) = quarantine.filter(|it| !it.user.is_empty()) {
                    narrowed.partial = true;
                    self.set_quarantine(context, name, Some(narrowed));
                }
            }
            (Verdict::Expired, _) => self.expire_quarantine(context, name),
            (Verdict::Review, _) => self.review_failures(context, name),
            _ => {}
        }
    }

    /// Quarantines a node, or adds the evidence to the quarantine that it is in. If some GPUs
    /// explain the evidence, only they are quarantined.
    pub(in crate::apply) fn quarantine(&mut self, context: &mut Context, evidence: &Evidence) {
        if self.is_blame_suspended(&evidence.node) {
            return;
        }
        let gpus = self.gpus_to_quarantine(&evidence.node, Support::NodeSuspected(evidence.key));
        if !evidence.reported_by_node && !gpus.is_empty() {
            self.quarantine_gpus(context, &evidence.node, &gpus, &evidence.reason);
            return self.review_failures(context, &evidence.node);
        }
        let Some(node) = self.nodes.get(&evidence.node) else {
            return;
        };
        let tally = (self.similar).tally(evidence.key, &evidence.node, context.now.seconds);
        let earlier = tally.filter(|it| it.failures > 0).map(|it| it.quarantines);
        let is_closed = node.quarantine.as_ref().is_some_and(|it| !it.on_probation);
        let next = (!reports_error(node))
            .then(|| self.next_quarantine(node, evidence, earlier.unwrap_or(0), &context.now));
        if let Some(earlier) = earlier.filter(|_| !evidence.reported_by_node) {
            if let Some(tally) = self.similar.tally_mut(evidence.key, &evidence.node) {
                tally.suspect_since.get_or_insert(context.now.seconds);
                tally.quarantines = earlier.saturating_add(u32::from(earlier == 0 || !is_closed));
            }
            if earlier == 0 && !evidence.unrelated_jobs {
                self.mark_failed_jobs(context, &evidence.node, evidence.key, true);
            }
        }
        if next.is_some() {
            let node = &evidence.node;
            self.set_quarantine(context, node, next);
            let failures = self.explain_failures(node, None);
            if evidence.unrelated_jobs {
                self.mark_failures(
                    context,
                    node,
                    &failures,
                    Some(&Culprit::NodeOfUnrelatedJobs),
                );
            }
            self.review_failures(context, node);
        }
    }

    /// `earlier`: quarantines that these similar jobs have caused on this node.
    fn next_quarantine(
        &self,
        node: &Node,
        evidence: &Evidence,
        earlier: u32,
        now: &Timestamp,
    ) -> NodeQuarantine {
        let mut next = node.quarantine.clone().unwrap_or_else(|| NodeQuarantine {
            user: evidence.user.clone(),
            on_probation: true,
            // Other jobs have succeeded there since these failed.
            partial: earlier > 0,
            unrelated_jobs: evidence.unrelated_jobs,
            ..NodeQuarantine::default()
        });
        let was_whole = !next.on_probation && !next.partial;
        if next.on_probation {
            next.on_probation = false;
            next.reported_by_node = false;
            next.round = next.round.max(earlier).saturating_add(1);
            next.start_time = Some(*now);
            next.end_time = Some(time::after_ms(now, length_s(next.round) * 1_000));
        }
        if next.user != evidence.user {
            next.user.clear();
        }
        if !next.similar_jobs.contains(&evidence.key) && next.similar_jobs.len() < MAX_KEYS {
            next.similar_jobs.push(evidence.key);
        }
        // A job that is unlike the first ones may have failed by its own fault.
        if evidence.reported_by_node || next.similar_jobs.first() == Some(&evidence.key) {
            next.reason.clone_from(&evidence.reason);
        }
        next.reported_by_node |= evidence.reported_by_node;
        let affects_one_user =
            || !next.user.is_empty() && (next.partial || self.has_other_users(node, &next.user));
        let is_over_budget = || !next.reported_by_node && !self.is_within_budget(node);
        next.partial = !was_whole && (affects_one_user() || is_over_budget());
        next
    }

    /// Whether another user has a job that runs or waits in the node's cluster.
    pub(super) fn has_other_users(&self, node: &Node, user: &str) -> bool {
        let nodes = nodes_of(self, &node.cluster);
        let held = nodes.filter_map(|node| self.indexes.holdings.get(&node.name));
        let mut running = held.flat_map(|jobs| jobs.keys().filter_map(|it| self.jobs.model(it)));
        another_user_waits(self, &node.cluster, user) || running.any(|job| job.user != user)
    }

    /// Whether one more node of this node's cluster may be taken out of service on evidence that
    /// could be wrong.
    fn is_within_budget(&self, node: &Node) -> bool {
        let is_out = |other: &&Node| {
            let quarantine = other.quarantine.as_ref();
            quarantine.is_some_and(|it| !it.on_probation && !it.partial && !it.reported_by_node)
                || (other.conditions.iter()).any(|it| is_doubtful(it, self.level) && !it.tolerated)
        };
        let out = nodes_of(self, &node.cluster).filter(is_out).count();
        out < budget(self.node_counts(&node.cluster).0)
    }

    /// Starts the probation after a quarantine, or ends the probation.
    fn expire_quarantine(&mut self, context: &mut Context, name: &str) {
        let quarantine = self.nodes.get(name).and_then(|it| it.quarantine.clone());
        let Some(ended) = quarantine.filter(|it| is_expired(it, &context.now)) else {
            return;
        };
        let length_ms = REMEMBERED_S.unsigned_abs() * 1_000;
        let probation = (!ended.on_probation).then(|| NodeQuarantine {
            on_probation: true,
            start_time: Some(context.now),
            end_time: Some(time::after_ms(&context.now, length_ms)),
            ..ended
        });
        self.set_quarantine(context, name, probation);
    }

    /// Whether the success of this attempt shows that a node on probation works.
    pub(in crate::apply) fn passes_probation(
        &self,
        node: &str,
        job: &Job,
        attempt: &Attempt,
    ) -> bool {
        let node = self.nodes.get(node);
        node.and_then(|it| it.quarantine.as_ref())
            .is_some_and(|it| {
                it.on_probation
                    && start_of(attempt) >= it.start_time.unwrap_or_default().seconds
                    && (!it.partial || it.similar_jobs.contains(&key_of(job)))
            })
    }

    pub(in crate::apply) fn end_quarantine(&mut self, context: &mut Context, name: &str) {
        self.set_quarantine(context, name, None);
    }

    /// A job whose failure was blamed on a node has failed elsewhere too. The blame is withdrawn,
    /// unless another job has proven it.
    pub(in crate::apply) fn acquit(&mut self, context: &mut Context, name: &str, job: &Job) {
        let key = key_of(job);
        let tally = self.similar.tally(key, name, context.now.seconds);
        if tally.is_some_and(|it| it.is_proven) || self.runs_after_blame(name, context.now.seconds)
        {
            return;
        }
        self.withdraw_blame(context, name, job, true);
    }

    /// Stops counting the failures of jobs like this one against a node. `is_mixed`: no other node
    /// explains them.
    pub(in crate::apply) fn withdraw_blame(
        &mut self,
        context: &mut Context,
        name: &str,
        job: &Job,
        is_mixed: bool,
    ) {
        let key = key_of(job);
        self.mark_failed_jobs(context, name, key, false);
        if let Some(tally) = self.similar.tally_mut(key, name) {
            similar_failures::reset(tally, is_mixed);
        }
        let quarantine = self.nodes.get(name).and_then(|it| it.quarantine.clone());
        if let Some(mut left) = quarantine.filter(|it| it.similar_jobs.contains(&key)) {
            left.similar_jobs.retain(|other| *other != key);
            if !left.on_probation && !left.reported_by_node {
                // This job may have been all that ended the probation.
                left.end_time = Some(context.now);
            }
            let remains = left.reported_by_node || !left.similar_jobs.is_empty();
            self.set_quarantine(context, name, remains.then_some(left));
            if !remains {
                self.refute_failures(context, name, None, &job.user);
            }
        }
    }

    /// Whether a job whose failure was blamed on this node has been running elsewhere for longer
    /// than a quick failure takes.
    pub(super) fn runs_after_blame(&self, node: &str, now: i64) -> bool {
        let mut running = self
            .indexes
            .runs
            .names()
            .filter_map(|it| self.jobs.open(it));
        running.any(|job| {
            let launch = job.attempts.last().and_then(|attempt| attempt.launch_time);
            launch.is_some_and(|launch| now.saturating_sub(launch.seconds) >= QUICK_S)
                && job.attempts.iter().any(|it| blamed_node(it) == Some(node))
        })
    }

    fn set_quarantine(&mut self, context: &mut Context, name: &str, to: Option<NodeQuarantine>) {
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        let place = node.conditions.iter().position(|it| it.name == JOBS_FAIL);
        let since = place.and_then(|place| node.conditions.remove(place).time);
        let since = since.unwrap_or(context.now);
        (node.conditions).extend(to.iter().map(|it| condition(name, it, since, self.level)));
        node.quarantine = to;
        node.faults = 0;
        node.faults_since = Some(context.now);
        context.changed(Change::Placement);
        self.conditions_changed(context, name);
    }

    /// Adds the error `NodeQuarantined` to the similar jobs that have failed permanently in the
    /// node's run of failures, or removes it.
    fn mark_failed_jobs(&mut self, context: &mut Context, node: &str, key: u64, is_blamed: bool) {
        let now = context.now.seconds;
        let Some(set) = self.similar.get(key, now) else {
            return;
        };
        let from = match self.similar.tally(key, node, now).filter(|_| is_blamed) {
            Some(tally) => (FailedRuns::of(set).with(node))
                .fold(tally.first_start, |first, run| first.min(run.start)),
            None => i64::MIN,
        };
        let finished = self.indexes.finished.get(workspace_of(&set.experiment));
        let since = finished.map(|jobs| jobs.range((from, 0, 0, 0)..).rev());
        let is_affected = |job: &Job| {
            let is_shared = self.level.has(Feature::COMMON_NODES)
                && job.attempts.last().is_some_and(may_be_any_node);
            let can_mark = if is_shared { can_mark_gang } else { can_mark };
            can_mark(job, node, is_blamed) && key_of(job) == key
        };
        let names = since.into_iter().flatten().map(|(_, name)| name);
        let names = names.filter(|name| name.starts_with(&set.experiment));
        let affected: Vec<Arc<str>> = (names.take(SEARCHED))
            .filter(|name| self.jobs.lean(name).is_some_and(|job| is_affected(&job)))
            .cloned()
            .collect();
        for name in affected {
            self.mark_job(context, &name, node, is_blamed.then_some(&Culprit::Node));
        }
    }

    /// Adds the error `NodeQuarantined` to a job that has failed permanently, or without a culprit
    /// removes it.
    pub(super) fn mark_job(
        &mut self,
        context: &mut Context,
        name: &str,
        node: &str,
        culprit: Option<&Culprit>,
    ) {
        let level = self.level;
        self.jobs.edit(name, |job| {
            let (Some(attempt), Some(info)) = (job.attempts.last_mut(), &mut job.execution_info)
            else {
                return;
            };
            attempt
                .errors
                .retain(|it| it.code != ErrorCode::NodeQuarantined);
            info.errors
                .retain(|it| it.code != ErrorCode::NodeQuarantined);
            if let Some(culprit) = culprit {
                blame(attempt, node, culprit, true);
                info.errors.extend(attempt.errors.last().cloned());
            }
            attempt.set_cause(cause::of(attempt, level));
            job.etag = context.etag();
        });
        context.changed(Change::Job(name.to_owned()));
    }
}

/// Whether a job has failed permanently in a way that the node may explain, and its error
/// `NodeQuarantined` is not yet as `is_blamed` says.
pub(super) fn can_mark(job: &Job, node: &str, is_blamed: bool) -> bool {
    let Some(attempt) = job.attempts.last() else {
        return false;
    };
    let failed = failure(attempt).filter(|(.., on)| *on == node);
    job.execution_state() == ExecutionState::Failed
        && matches!(
            failed,
            Some((
                Failure::QuickExit | Failure::Start | Failure::Interrupted,
                ..
            ))
        )
        && blamed_node(attempt).is_some() != is_blamed
}

/// The same for a failure that any of the job's nodes may explain, whichever exited first.
fn can_mark_gang(job: &Job, node: &str, is_blamed: bool) -> bool {
    let is_due = |attempt: &Attempt| match blamed_node(attempt) {
        Some(blamed) => !is_blamed && blamed == node,
        None => is_blamed && attempt.nodes.iter().any(|part| part.node == node),
    };
    job.execution_state() == ExecutionState::Failed && job.attempts.last().is_some_and(is_due)
}

/// Adds to a failed attempt that its node is blamed. `is_final`: the job is not queued again.
pub(in crate::apply) fn blame(
    attempt: &mut Attempt,
    node: &str,
    culprit: &Culprit,
    is_final: bool,
) {
    let next = if is_final {
        format!(
            "Run `trainyard job retry --blamed-node {}` to queue these jobs again.",
            last_segment(node)
        )
    } else {
        "The job is queued again and keeps its retries.".to_owned()
    };
    let mut details = vec![detail("node", node)];
    let finding = match culprit {
        Culprit::Node => format!(
            "{node} is the likely cause: jobs failed there while similar ones ran on other nodes, so it was quarantined."
        ),
        Culprit::NodeOfUnrelatedJobs => format!(
            "{node} is the likely cause: unrelated jobs of several users failed there in a row, so it was quarantined."
        ),
        Culprit::Gpus(gpus) => {
            let indexes: Vec<String> = gpus.iter().map(u32::to_string).collect();
            details.push(detail(GPUS, indexes.join(",")));
            format!(
                "Jobs failed on {} of {node} while others ran on its other GPUs. This is the likely cause, and was quarantined.",
                name_gpus(gpus)
            )
        }
    };
    attempt.errors.push(BatchAiError {
        code: ErrorCode::NodeQuarantined.into(),
        message: format!("{finding} {next}"),
        details,
    });
}

/// Cuts a quarantine short when the node's storage or directory service answers again. `before`:
/// the node's previous conditions.
pub(in crate::apply) fn end_with_storage(
    node: &mut Node,
    before: &[NodeCondition],
    level: Level,
    now: &Timestamp,
) {
    let is_outage = |name: &str| {
        name == STORAGE_HANGS || level.has(Feature::PAUSES) && name == USER_LOOKUP_FAILS
    };
    let hangs = |all: &[NodeCondition]| all.iter().any(|it| is_outage(&it.name));
    if !level.has(Feature::VERDICTS)
        && hangs(before)
        && !hangs(&node.conditions)
        && let Some(quarantine) = node.quarantine.as_mut().filter(|it| !it.on_probation)
    {
        quarantine.end_time = Some(*now);
    }
}

pub(super) fn length_s(round: u32) -> u64 {
    (FIRST_S << round.saturating_sub(1).min(16)).min(LONGEST_S)
}

/// How a quarantine shows among the node's conditions.
fn condition(
    node: &str,
    quarantine: &NodeQuarantine,
    since: Timestamp,
    level: Level,
) -> NodeCondition {
    let (node, reason) = (last_segment(node), &quarantine.reason);
    let length = wording::length(length_s(quarantine.round), level);
    let jobs = if quarantine.partial && !quarantine.user.is_empty() {
        format!("jobs of {}", quarantine.user)
    } else {
        "jobs".to_owned()
    };
    let what = if quarantine.reported_by_node {
        format!("it could not run several {jobs} in a row")
    } else if quarantine.unrelated_jobs {
        "unrelated jobs of several users failed on it in a row".to_owned()
    } else {
        format!("{jobs} failed on it while similar ones ran on other nodes")
    };
    let state = match (quarantine.on_probation, quarantine.partial) {
        (true, _) => "on probation until a job succeeds on it".to_owned(),
        (false, true) => format!("quarantined for such jobs for {length}"),
        (false, false) => format!("quarantined for {length}"),
    };
    let severity = if quarantine.on_probation || quarantine.partial {
        NodeConditionSeverity::Warning
    } else {
        NodeConditionSeverity::Error
    };
    NodeCondition {
        name: JOBS_FAIL.to_owned(),
        severity: severity.into(),
        message: format!(
            "{state}: {what}. Last failure: {reason}. Fix the cause; the node returns automatically, or now with `trainyard node retry -n {node}`"
        ),
        time: Some(since),
        tolerated: false,
    }
}
