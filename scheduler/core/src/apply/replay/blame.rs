//! Decides whether a failed attempt counts against its job, and collects the evidence against
//! nodes.
//!
//! | failure | the job | the node |
//! |---|---|---|
//! | the node reports its own fault | is queued again and avoids the node | gets a fault |
//! | a GPU failed | the same, unless GPUs fail it quickly on three nodes | gets a fault if that was quick and the job then succeeds elsewhere |
//! | the program failed after a node that was added to its elastic attempt had | is queued again, three times | |
//! | storage did not respond | is queued again | is compared with other nodes, see `super::similar_failures` |
//! | the program did not start | tries three nodes, then fails | is compared with other nodes, and gets a fault once the job runs elsewhere |
//! | a node, a volume or Trainyard failed the running program | is queued again, a limited number of times in a row | is compared with other nodes |
//! | the program failed quickly | fails | is compared with other nodes, and gets a fault if a retry succeeds elsewhere |
//! | one of the last four, on a suspected node | is queued again and avoids the node | is quarantined |
//! | the program failed quickly, after many others there | the same | is quarantined, or only its GPU: see `super::series` |
//!
//! In a multi-node attempt, "the node" is the one that fails first, or that of `common_node`.
//!
//! A job that is queued again here keeps its retries. Three faults in a row quarantine a node: see
//! `super::quarantine`.

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptOutcome, AttemptPhase, AvoidedNode, BatchAiError, FailureCause, Job,
};
use trainyard_shared::job::accessors::forbids_requeue;
use trainyard_shared::job::error_code::{ErrorCode, is_mount_error};

use super::cause::{Failure, QUICK_S, blamed_node, failure, hidden_cause, run_time_s};
use super::failures::failed_gpus;
use super::faults::{MAX_FAULTS, MAX_TRIED, leaves_gpu};
use super::quarantine::{Culprit, Evidence, blame};
use super::quick_failures::gpus_in;
use super::similar_failures::{did_work, key_of};
use super::subtasks::is_start_of_subtask;
use crate::apply::context::Context;
use crate::apply::nodes::health::{avoid, reports_error};
use crate::model::attempt::is_running;
use crate::model::job::{cluster_of, is_node_test};
use crate::model::joins::rendezvous_closer;
use crate::model::levels::Feature;
use crate::model::restarts::may_have_run;
use crate::model::time;
use crate::state::State;

/// Times that a job is queued again because its program failed on a suspected node.
const MAX_EXCUSES: usize = 3;
/// Times in a row that a node may fail a running job. A neighbour that fills disks can follow a job
/// from node to node.
const MAX_NODE_ERRORS: usize = 10;

impl State {
    /// To be called after any change of a job, before the indexes follow. Returns whether its
    /// attempt has just failed and is not held against it.
    pub(in crate::apply) fn assign_blame(&mut self, context: &mut Context, name: &str) -> bool {
        if !self.level.has(Feature::QUARANTINE) || !self.indexes.runs.contains(name) {
            return false;
        }
        let job = self.jobs.open(name).filter(|job| !is_node_test(job));
        let Some(attempt) = job.and_then(|job| job.attempts.last()) else {
            return false;
        };
        let (has_ended, outcome) = (attempt.phase() == AttemptPhase::Ended, attempt.outcome());
        if attempt.launch_time.is_none() && is_running(attempt) {
            self.edit_attempt(name, |attempt| attempt.launch_time = Some(context.now));
            self.blame_failed_starts(context, name);
        }
        let is_excused = match outcome {
            AttemptOutcome::Succeeded if has_ended => {
                self.blame_failed_starts(context, name);
                self.note_success(context, name);
                false
            }
            AttemptOutcome::Failed if has_ended => {
                self.edit_attempt(name, |attempt| {
                    if let Some(cause) = hidden_cause(attempt) {
                        attempt.errors.insert(0, cause);
                    }
                });
                self.attribute_to_common_node(context, name);
                self.note_failure(context, name)
            }
            _ => false,
        };
        if has_ended {
            self.add_ended_attempt(context, name);
        }
        is_excused
    }

    fn note_failure(&mut self, context: &mut Context, name: &str) -> bool {
        let Some(job) = self.jobs.open(name).cloned() else {
            return false;
        };
        let Some((kind, error, node)) = job.attempts.last().and_then(failure) else {
            return false;
        };
        if kind != Failure::Gpu && self.jobs.get_mut(name).is_some_and(excuse_failure) {
            return true;
        }
        let now = context.now.seconds;
        let reason = self.with_constant_peers(reason(kind, error, &job), &job, node, now);
        let mut evidence = Evidence::of(&job, node, reason, kind == Failure::Node);
        let avoided = |counted: bool| AvoidedNode {
            node: node.to_owned(),
            reason: error.message.clone(),
            counted,
            time: Some(context.now),
        };
        let (counted, uncounted) = (avoided(true), avoided(false));
        match kind {
            Failure::Job => return false,
            Failure::Gpu => {
                self.edit_attempt(name, |attempt| attempt.set_cause(FailureCause::Gpu));
                return self.jobs.get_mut(name).is_some_and(leaves_gpu);
            }
            Failure::Node => {
                self.jobs.edit(name, |job| avoid(job, counted));
                let now = context.now;
                self.add_fault(context, &evidence, &now);
                return true;
            }
            Failure::StorageTimeout
            | Failure::Interrupted
            | Failure::Start
            | Failure::QuickExit => {}
        }
        let nodes = self.node_counts(cluster_of(&job)).0;
        let places = job.attempts.last().map_or(0, |attempt| attempt.nodes.len());
        let excuses = job.attempts.iter().filter_map(blamed_node).count();
        let is_suspected = self.is_suspected(&evidence, now);
        let is_last = self.level.has(Feature::BLAME_WITHOUT_REQUEUE)
            && job.spec.as_ref().is_some_and(forbids_requeue)
            && job.attempts.last().is_some_and(may_have_run);
        let found = (kind == Failure::QuickExit)
            .then(|| self.add_quick_failure(context, &job, is_suspected))
            .flatten();
        if let Some(culprit @ Culprit::Gpus(gpus)) = &found {
            let is_repeated = self.repeats_failure(&job, node, nodes <= places);
            let is_excused = excuses < MAX_EXCUSES && !is_repeated;
            self.edit_attempt(name, |attempt| {
                blame(attempt, node, culprit, is_last || !is_excused)
            });
            self.jobs.edit(name, |job| avoid(job, counted));
            if !is_repeated {
                self.quarantine_gpus(context, node, gpus, &evidence.reason);
            }
            return is_excused;
        }
        let is_excused =
            (is_suspected || found.is_some()) && nodes > places && excuses < MAX_EXCUSES;
        if is_excused && let Some(tally) = self.similar.tally_mut(evidence.key, node) {
            tally.suspect_since.get_or_insert(now);
        }
        self.similar.add_failure(&job, node, &evidence.reason, now);
        if is_excused {
            let quarantine = self.nodes.get(node).and_then(|it| it.quarantine.as_ref());
            let mut culprit = Culprit::Node;
            if found.is_some() || quarantine.is_some_and(|it| it.unrelated_jobs) {
                (culprit, evidence) = (Culprit::NodeOfUnrelatedJobs, evidence.of_unrelated_jobs());
            }
            self.edit_attempt(name, |attempt| blame(attempt, node, &culprit, is_last));
            if kind != Failure::StorageTimeout {
                self.jobs.edit(name, |job| avoid(job, counted));
            }
            self.quarantine(context, &evidence);
            return true;
        }
        let failed = (job.attempts.last()).map_or_else(Vec::new, |it| failed_gpus(it, error, node));
        for (blamed, gpus) in job.attempts.iter().rev().skip(1).map_while(blamed_part) {
            if gpus.is_empty() && blamed != node {
                self.acquit(context, blamed, &job);
            } else if !gpus.is_empty()
                && (blamed != node || !gpus.iter().any(|gpu| failed.contains(gpu)))
            {
                self.acquit_gpus(context, blamed, &gpus, &job.user);
            }
        }
        match kind {
            Failure::Start => {
                let earlier = job.avoided_nodes.iter().filter(|it| !it.counted).count();
                if nodes > 1 {
                    self.jobs.edit(name, |job| avoid(job, uncounted));
                }
                earlier + 1 < MAX_TRIED.min(nodes)
            }
            Failure::Interrupted => {
                let attempts = job.attempts.iter().rev().map_while(failure);
                let in_a_row = attempts.take_while(|(other, ..)| *other == kind).count();
                let most = match ErrorCode::parse(&error.code) {
                    Some(ErrorCode::NodeError) => MAX_NODE_ERRORS,
                    // A volume that has broken is of no more use on the same node.
                    _ if is_mount_error(&error.code) => MAX_TRIED.min(nodes),
                    _ => MAX_TRIED,
                };
                in_a_row < most
            }
            _ => kind == Failure::StorageTimeout,
        }
    }

    /// Whether a job that cannot avoid any GPU of the node has been excused there before. A broken
    /// job and a faulty GPU would both fail again, so only another job can test the GPU.
    fn repeats_failure(&self, job: &Job, node: &str, needs_all_nodes: bool) -> bool {
        let inventory = self
            .nodes
            .get(node)
            .and_then(|node| node.inventory.as_ref());
        let mut parts = job.attempts.last().into_iter().flat_map(|last| &last.nodes);
        let has_all_gpus = parts.find(|part| part.node == node).zip(inventory);
        needs_all_nodes
            && has_all_gpus.is_some_and(|(part, inventory)| part.gpus.len() >= inventory.gpus.len())
            && job.attempts.iter().any(|it| blamed_node(it) == Some(node))
    }

    /// Whether a quick failure on this node is more likely the node's fault than the job's.
    fn is_suspected(&self, evidence: &Evidence, now: i64) -> bool {
        let tally = self.similar.tally(evidence.key, &evidence.node, now);
        let node = self.nodes.get(&evidence.node);
        let quarantine = node.and_then(|node| node.quarantine.as_ref());
        tally.is_some_and(|tally| tally.suspect_since.is_some())
            || quarantine.is_some_and(|quarantine| !quarantine.reported_by_node)
    }

    /// The job runs, so the other nodes on which it could not start were at fault.
    fn blame_failed_starts(&mut self, context: &mut Context, name: &str) {
        let open = |job: &&Job| job.avoided_nodes.iter().any(|avoided| !avoided.counted);
        let Some(job) = self.jobs.open(name).filter(open).cloned() else {
            return;
        };
        let uncounted = job.avoided_nodes.iter().filter(|avoided| !avoided.counted);
        for avoided in uncounted.filter(|avoided| !runs_on(&job, &avoided.node)) {
            let evidence = Evidence::of(&job, &avoided.node, avoided.reason.clone(), false);
            // A missing file may have appeared on all nodes since the job failed. So only a failure
            // after this moment is further evidence.
            if self.add_fault(context, &evidence, &avoided.time.unwrap_or_default())
                && self.level.has(Feature::SIMULTANEOUS_FAULTS)
                && let Some(node) = self.nodes.get_mut(&avoided.node)
            {
                node.faults_since = Some(context.now);
            }
        }
        self.jobs.edit(name, |edited| {
            for avoided in &mut edited.avoided_nodes {
                avoided.counted = true;
            }
            for attempt in &mut edited.attempts {
                if attempt.cause() == FailureCause::User
                    && let Some((Failure::Start, _, node)) = failure(attempt)
                    && !runs_on(&job, node)
                {
                    attempt.set_cause(FailureCause::Node);
                }
            }
        });
    }

    fn note_success(&mut self, context: &mut Context, name: &str) {
        let Some(job) = self.jobs.open(name) else {
            return;
        };
        let now = context.now.seconds;
        let mut attempts = job.attempts.iter().rev();
        let (Some(attempt), previous) = (attempts.next(), attempts.next()) else {
            return;
        };
        let fault = previous.and_then(|previous| self.fault_before_success(job, previous, now));
        let is_quick_exit = matches!(previous.and_then(failure), Some((Failure::QuickExit, ..)));
        let works_since = attempt
            .start_time
            .filter(|_| is_quick_exit && self.level.has(Feature::SIMULTANEOUS_EXITS));
        let parts = attempt.nodes.iter();
        let on_probation: Vec<String> = parts
            .filter(|part| did_work(part) && self.passes_probation(&part.node, job, attempt))
            .map(|part| part.node.clone())
            .collect();
        self.similar.add_success(job, now);
        for blamed in job.attempts.iter().filter_map(blamed_node) {
            let tally = self.similar.tally_mut(key_of(job), blamed);
            if let Some(tally) = tally.filter(|tally| tally.failures > 0) {
                tally.is_proven = true;
            }
        }
        let blamed = job.attempts.iter().filter_map(blamed_part);
        let blamed: Vec<_> = blamed.map(|(node, gpus)| (node.to_owned(), gpus)).collect();
        for (node, gpus) in blamed {
            self.prove_gpus(context, &node, &gpus);
        }
        for node in on_probation {
            self.end_quarantine(context, &node);
        }
        // The program may have missed a file that has appeared since. So only a failure after the
        // start of this attempt is further evidence.
        if let Some((evidence, time)) = fault
            && self.add_fault(context, &evidence, &time)
            && works_since.is_some()
            && let Some(node) = self.nodes.get_mut(&evidence.node)
            && node.faults > 0
        {
            node.faults_since = works_since;
        }
    }

    /// The fault of the node on which a job failed quickly just before it succeeded elsewhere, and
    /// its time.
    fn fault_before_success(
        &self,
        job: &Job,
        previous: &Attempt,
        now: i64,
    ) -> Option<(Evidence, Timestamp)> {
        let (kind, error, node) = failure(previous)?;
        let is_quick = match kind {
            Failure::QuickExit => blamed_node(previous).is_none(),
            Failure::Gpu | Failure::Interrupted => {
                run_time_s(previous) < QUICK_S && blamed_node(previous).is_none()
            }
            _ => false,
        };
        // Jobs that also fail where this one succeeded are flaky.
        let is_flaky = self.similar.get(key_of(job), now).is_some_and(|set| {
            let mut tallies = set.nodes.iter();
            tallies.any(|it| it.mixed || it.failures > 0 && runs_on(job, &it.node))
        });
        let evidence = Evidence::of(job, node, reason(kind, error, job), false);
        let time = previous.end_time?;
        (is_quick && !is_flaky && !runs_on(job, node)).then_some((evidence, time))
    }

    /// Counts a failure at that time against a node. Returns whether it counted.
    fn add_fault(&mut self, context: &mut Context, evidence: &Evidence, at: &Timestamp) -> bool {
        if self.is_blame_suspended(&evidence.node) {
            return false;
        }
        let Some(node) = self.nodes.get_mut(&evidence.node) else {
            return false;
        };
        let is_settled =
            |since: &Timestamp| time::passed(since, &context.now) && !time::passed(since, at);
        if reports_error(node) || node.faults_since.as_ref().is_some_and(is_settled) {
            return false;
        }
        node.faults = node.faults.saturating_add(1);
        if node.faults >= MAX_FAULTS || node.quarantine.is_some() {
            self.quarantine(context, evidence);
        }
        true
    }

    pub(super) fn edit_attempt(&mut self, name: &str, change: impl FnOnce(&mut Attempt)) {
        let job = self.jobs.get_mut(name);
        if let Some(attempt) = job.and_then(|job| job.attempts.last_mut()) {
            change(attempt);
        }
    }
}

/// A failure as the node's condition shows it. Every user can read that, so it has nothing that a
/// program printed.
fn reason(kind: Failure, error: &BatchAiError, job: &Job) -> String {
    let mut attempts = job.attempts.iter().rev();
    let failed = attempts.find(|attempt| attempt.outcome() == AttemptOutcome::Failed);
    match (kind, failed.and_then(|attempt| attempt.exit_code)) {
        (Failure::Gpu, _) => "the kernel reported a fault of a GPU".to_owned(),
        (Failure::QuickExit, Some(code)) => {
            format!("{} exited with status {code}", job.name)
        }
        (Failure::QuickExit, None) => "the program failed".to_owned(),
        (Failure::Interrupted, _) if is_start_of_subtask(error) => error.message.clone(),
        (Failure::Interrupted, _) => format!("a running job failed with {}", error.code),
        _ => error.message.clone(),
    }
}

/// The node that is blamed for the failure of an attempt, and its GPUs if only those are.
fn blamed_part(attempt: &Attempt) -> Option<(&str, Vec<u32>)> {
    let mut errors = attempt.errors.iter();
    let error = errors.find(|error| error.code == ErrorCode::NodeQuarantined)?;
    Some((blamed_node(attempt)?, gpus_in(error)))
}

/// Whether the job's latest attempt has a part on this node.
fn runs_on(job: &Job, node: &str) -> bool {
    let attempt = job.attempts.last();
    attempt.is_some_and(|attempt| attempt.nodes.iter().any(|part| part.node == node))
}

/// Times that a job is queued again because its rendezvous may have been closed.
const MAX_REQUEUES: usize = 3;

/// Whether the failure of the job's program is not held against it, because an added node may have
/// kept torchrun from restarting. Adds that to the attempt's error.
fn excuse_failure(job: &mut Job) -> bool {
    let failed = job
        .attempts
        .iter()
        .filter(|attempt| attempt.outcome() == AttemptOutcome::Failed);
    let may_requeue = failed.filter_map(rendezvous_closer).count() <= MAX_REQUEUES;
    let Some(attempt) = job.attempts.last_mut().filter(|_| may_requeue) else {
        return false;
    };
    let closer = rendezvous_closer(attempt).map(str::to_owned);
    let error = attempt
        .errors
        .first_mut()
        .filter(|error| error.code == ErrorCode::JobFailed);
    let Some((node, error)) = closer.zip(error) else {
        return false;
    };
    error.message.push_str(&format!(
        " The earlier failure of the added node {node} may have kept torchrun from restarting, so this uses no retry."
    ));
    true
}
