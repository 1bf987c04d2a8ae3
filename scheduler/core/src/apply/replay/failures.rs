//! Keeps the record of each node's recent quick failures, and warns of a series that no quarantine
//! explains.
//!
//! [`super::series`] decides whether a record blames a GPU or the node.

use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptOutcome, BatchAiError, Job, NodeCondition, NodeConditionSeverity,
};
use trainyard_store::v1::{NodeFailures, QuickFailure};

use super::cause::{QUICK_S, common_node_in, failure, run_time_s};
use super::quarantine::Culprit;
use super::quick_failures::{self, TOGETHER_S, add_good_run, cards, good_run_s, gpus_in};
use super::series::{Failures, JOBS_FAIL_IN_A_ROW, Series, Support, common_gpus, name_gpus};
use super::similar_failures::{key_of, start_of};
use crate::apply::context::Context;
use crate::apply::nodes::health::reports_error;
use crate::model::levels::Feature;
use crate::model::outcome::Change;
use crate::state::State;

/// The shortest and the longest time between two reviews of a warning, in seconds.
const REVIEW_S: (i64, i64) = (15, 300);
/// Most refuted users of a node.
const MAX_REFUTED: usize = 16;

impl State {
    /// Records that the job's program has just failed quickly on a node, and returns what is to
    /// blame other than the job. `is_suspected`: similar jobs suggest that the node is faulty.
    pub(in crate::apply) fn add_quick_failure(
        &mut self,
        context: &Context,
        job: &Job,
        is_suspected: bool,
    ) -> Option<Culprit> {
        let attempt = job.attempts.last()?;
        let (_, error, node) = failure(attempt)?;
        if !self.level.has(Feature::FAILURE_SERIES)
            || self.nodes.get(node).is_none_or(reports_error)
            || self.is_blame_suspended(node)
        {
            return None;
        }
        let (now, key) = (context.now.seconds, key_of(job));
        let gpus = failed_gpus(attempt, error, node);
        let failure = QuickFailure {
            job: job.name.clone(),
            user: job.user.clone(),
            similar_jobs: key,
            start: start_of(attempt),
            run_time_s: run_time_s(attempt),
            gpus: gpus.clone(),
            ..QuickFailure::default()
        };
        quick_failures::add(&mut self.failures, node, failure, now);
        self.add_running_jobs(node, now);

        let failures = Failures::of(&self.failures, node)?;
        let mut faulty = self.quarantined_among(node, &gpus);
        if faulty.is_empty() {
            faulty = self.gpus_to_quarantine(
                node,
                if is_suspected {
                    Support::NodeSuspected(key)
                } else {
                    Support::TestJob
                },
            );
        }
        if !faulty.is_empty() {
            return Some(Culprit::Gpus(faulty));
        }
        let against = failures.against_node()?;
        // If all failures were on one GPU, the jobs that are starting on the others will soon tell
        // whether it is the node.
        let first = against.first()?.start.saturating_sub(TOGETHER_S);
        let is_open = !common_gpus(&against).is_empty()
            && (self.running_on(node))
                .any(|(_, other, part)| start_of(other) >= first && !part.gpus.is_empty());
        (!is_open).then_some(Culprit::NodeOfUnrelatedJobs)
    }

    /// To be called when the job's attempt has ended in any way.
    pub(in crate::apply) fn add_ended_attempt(&mut self, context: &mut Context, name: &str) {
        let has_record = |part: &AttemptNode| self.failures.contains_key(&part.node);
        let is_relevant =
            |job: &&Job| (job.attempts.last()).is_some_and(|it| it.nodes.iter().any(has_record));
        let Some(job) = self.jobs.open(name).filter(is_relevant).cloned() else {
            return;
        };
        let Some(attempt) = job.attempts.last() else {
            return;
        };
        let ran_s = attempt.launch_time.map_or(0, |_| run_time_s(attempt));
        for part in &attempt.nodes {
            let Some(record) = self.failures.get_mut(&part.node) else {
                continue;
            };
            let is_good = match attempt.outcome() {
                AttemptOutcome::Succeeded => true,
                AttemptOutcome::Failed => ran_s >= QUICK_S,
                _ => ran_s >= good_run_s(record),
            };
            if is_good {
                add_good_run(record, &job, attempt, part);
                self.pass_gpu_probation(context, part, start_of(attempt));
            }
            self.review_failures(context, &part.node);
        }
    }

    /// Counts the jobs that have been running for much longer than the failed ones as good runs.
    fn add_running_jobs(&mut self, node: &str, now: i64) {
        let Some(mut record) = self.failures.get(node).cloned() else {
            return;
        };
        let launched_by = now.saturating_sub(good_run_s(&record));
        for (job, attempt, part) in self.running_on(node) {
            if (attempt.launch_time).is_some_and(|launch| launch.seconds <= launched_by) {
                add_good_run(&mut record, job, attempt, part);
            }
        }
        self.failures.insert(node.to_owned(), record);
    }

    /// Brings the node's warning and the quarantines of its GPUs up to date, and schedules the next
    /// review.
    pub(in crate::apply) fn review_failures(&mut self, context: &mut Context, node: &str) {
        let now = context.now.seconds;
        let Some(record) = self.failures.get_mut(node) else {
            return;
        };
        quick_failures::forget_if_old(record, now);
        self.add_running_jobs(node, now);
        self.expire_gpu_quarantines(context, node);
        let faulty = self.gpus_to_quarantine(node, Support::Nothing);
        self.quarantine_gpus(context, node, &faulty, "the program exited with an error");

        let series = Failures::of(&self.failures, node).and_then(Failures::series);
        let warning = series.as_ref().map(describe);
        let warns = warning.is_some();
        self.set_warnings(context, node, JOBS_FAIL_IN_A_ROW, Vec::from_iter(warning));

        let quarantines = self
            .nodes
            .get(node)
            .map_or(&[][..], |it| &it.gpu_quarantines);
        let ends = quarantines.iter().filter_map(|gpu| gpu.end_time);
        let Some(record) = self.failures.get_mut(node) else {
            return;
        };
        let pause = (now.saturating_sub(record.last_failure)).clamp(REVIEW_S.0, REVIEW_S.1);
        let next = ends
            .map(|end| end.seconds)
            .chain(warns.then(|| now.saturating_add(pause)))
            .min();
        if std::mem::replace(&mut record.review_time, next) != next {
            context.changed(Change::Placement);
        }
        if next.is_none() && record.failures.is_empty() && record.refuted_users.is_empty() {
            self.failures.remove(node);
        }
    }

    /// Notes that the failures on these GPUs, or all failures on the node, have led to a
    /// quarantine. Returns those that are new.
    pub(in crate::apply) fn explain_failures(
        &mut self,
        node: &str,
        gpus: Option<&[u32]>,
    ) -> Vec<QuickFailure> {
        let record = self.failures.get_mut(node).into_iter();
        let open = record
            .flat_map(|record| &mut record.failures)
            .filter(|failure| !failure.is_blamed && is_on(failure, gpus));
        open.map(|failure| {
            failure.is_blamed = true;
            failure.clone()
        })
        .collect()
    }

    /// Attributes the jobs that have failed permanently in these failures to a culprit, or again to
    /// their users.
    pub(in crate::apply) fn mark_failures(
        &mut self,
        context: &mut Context,
        node: &str,
        failures: &[QuickFailure],
        culprit: Option<&Culprit>,
    ) {
        for failure in failures {
            let is_same = |job: &Job| {
                (job.attempts.last()).is_some_and(|attempt| start_of(attempt) == failure.start)
                    && super::quarantine::can_mark(job, node, culprit.is_some())
            };
            if self
                .jobs
                .lean(&failure.job)
                .is_some_and(|job| is_same(&job))
            {
                self.mark_job(context, &failure.job, node, culprit);
            }
        }
    }

    /// A job of this user that was queued again because of these GPUs, or of the node, has failed
    /// elsewhere too.
    pub(in crate::apply) fn refute_failures(
        &mut self,
        context: &mut Context,
        node: &str,
        gpus: Option<&[u32]>,
        user: &str,
    ) {
        let Some(NodeFailures {
            failures,
            refuted_users,
            ..
        }) = self.failures.get_mut(node)
        else {
            return;
        };
        if refuted_users.len() < MAX_REFUTED && refuted_users.iter().all(|other| other != user) {
            refuted_users.push(user.to_owned());
        }
        let refuted = failures.extract_if(.., |it| it.is_blamed && is_on(it, gpus));
        let refuted: Vec<QuickFailure> = refuted.collect();
        self.mark_failures(context, node, &refuted, None);
        self.review_failures(context, node);
    }

    /// Forgets the node's failures, and ends its warning and the quarantines of its GPUs. Returns
    /// whether it had either.
    pub(in crate::apply) fn forget_failures(&mut self, context: &mut Context, node: &str) -> bool {
        let Some(record) = self.failures.remove(node) else {
            return false;
        };
        self.set_warnings(context, node, JOBS_FAIL_IN_A_ROW, Vec::new());
        self.change_gpu_quarantines(context, node, Vec::clear);
        record.review_time.is_some()
    }

    /// Replaces the node's conditions of this name.
    pub(super) fn set_warnings(
        &mut self,
        context: &mut Context,
        node: &str,
        name: &str,
        messages: Vec<String>,
    ) {
        let conditions = self
            .nodes
            .get(node)
            .into_iter()
            .flat_map(|it| &it.conditions);
        let known: Vec<&NodeCondition> = conditions.filter(|it| it.name == name).collect();
        if known.iter().map(|it| &it.message).eq(&messages) {
            return;
        }
        let since = known.first().map_or(Some(context.now), |first| first.time);
        if let Some(node) = self.nodes.get_mut(node) {
            node.conditions.retain(|condition| condition.name != name);
            (node.conditions).extend(messages.into_iter().map(|message| NodeCondition {
                name: name.to_owned(),
                severity: NodeConditionSeverity::Warning.into(),
                message,
                time: since,
                tolerated: false,
            }));
        }
        self.conditions_changed(context, node);
    }
}

/// The physical GPUs of the task that failed if the error names them, or else those of the job on
/// the node.
pub(in crate::apply) fn failed_gpus(
    attempt: &Attempt,
    error: &BatchAiError,
    node: &str,
) -> Vec<u32> {
    let part = attempt.nodes.iter().find(|part| part.node == node);
    let held = part.map_or_else(Vec::new, |part| cards(&part.gpus));
    let mut named = gpus_in(error);
    // The task of an error with a common node ran on another node.
    named.retain(|gpu| held.contains(gpu) && common_node_in(error).is_none());
    if named.is_empty() { held } else { named }
}

fn is_on(failure: &QuickFailure, gpus: Option<&[u32]>) -> bool {
    gpus.is_none_or(|gpus| failure.gpus.iter().any(|gpu| gpus.contains(gpu)))
}

fn describe(series: &Series<'_>) -> String {
    let users = series.user.unwrap_or("several users");
    let failed = format!("many jobs of {users} in a row failed soon after their start");
    let end = "The warning ends when a job runs well there, or with `trainyard node retry`";
    let Some(last_job) = series.last_job else {
        return format!(
            "{failed}, as on other nodes. Look for a cause that they share, such as a file server or a library. {end}"
        );
    };
    let place = match series.gpus[..] {
        [_] => format!(", all on {}", name_gpus(&series.gpus)),
        _ => String::new(),
    };
    format!(
        "{failed}{place}. Either the node or the jobs may be at fault: see the error of {last_job}. {end}"
    )
}
