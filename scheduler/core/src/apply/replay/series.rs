//! Decides what a node's recent quick failures show: a faulty GPU, a faulty node, or only a reason
//! for a warning.
//!
//! A failed job frees its GPU at once, so a series of broken jobs also lands on one GPU of one
//! node. Failures in a row are therefore not enough. A GPU is blamed only if comparable jobs work
//! on the node's other GPUs, and a node only if the failed jobs have no user and no program in
//! common.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_store::v1::{Comparison, NodeFailures, QuickFailure};

use super::chance::FailureRate;
use crate::model::levels::Feature;
use crate::model::replay::tables::FailureTable;
use crate::state::State;

/// Name of the warning of a [`Series`].
pub(crate) const JOBS_FAIL_IN_A_ROW: &str = "JobsFailInARow";
/// Failures in a row that blame a GPU, if there is other evidence against its node.
const WITH_OTHER_EVIDENCE: usize = 3;
/// Failures of similar jobs in a row that blame a GPU, if these jobs fail nowhere else.
const FEW: usize = 4;
/// Failures in a row that blame a GPU or a node otherwise.
const MANY: usize = 8;
/// Different programs among failures that count as unrelated.
const PROGRAMS: usize = 4;
/// Failures of other users than the one with the most, for failures to count as those of several
/// users.
const OF_OTHER_USERS: usize = 3;
/// Failures in a row that cause a warning, if they are of several users.
const WARN_SEVERAL_USERS: usize = 6;
/// The same if they are of one user.
const WARN_ONE_USER: usize = 12;
/// Seconds for which a failure on another node suggests that the job is at fault.
const ELSEWHERE_S: u64 = 900;

/// What supports the failures of a GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    /// Nothing: no job would test the verdict.
    Nothing,
    /// The job that has just failed is queued again, and lifts the quarantine if it fails elsewhere
    /// too.
    TestJob,
    /// The node would be quarantined because of the similar jobs with this key.
    NodeSuspected(u64),
}

/// Many failures in a row that no quarantine explains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Series<'a> {
    /// `None`: the jobs belong to several users.
    pub(crate) user: Option<&'a str>,
    /// The GPUs that all of them had.
    pub(crate) gpus: Vec<u32>,
    /// The last job, unless most of these users' jobs fail on other nodes too.
    pub(crate) last_job: Option<&'a str>,
}

/// One node's failures, among those of the other nodes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Failures<'a> {
    table: &'a FailureTable,
    record: &'a NodeFailures,
}

impl<'a> Failures<'a> {
    pub(crate) fn of(table: &'a FailureTable, node: &str) -> Option<Self> {
        let record = table.get(node)?;
        Some(Self { table, record })
    }

    /// The failures that can be evidence.
    fn credible(self) -> impl Iterator<Item = &'a QuickFailure> {
        let all = self.record.failures.iter();
        all.filter(|failure| !self.record.refuted_users.contains(&failure.user))
    }

    /// The GPUs of the last failure that are faulty.
    pub(crate) fn faulty_gpus(self, state: &State, support: Support) -> Vec<u32> {
        let last = self.record.failures.last().into_iter();
        let gpus = last.flat_map(|failure| &failure.gpus).copied();
        gpus.filter(|gpu| self.is_faulty(state, *gpu, support))
            .collect()
    }

    /// The user of the failures on these GPUs, if there is exactly one.
    pub(crate) fn only_user_on(self, gpus: &[u32]) -> Option<&'a str> {
        let is_on = |failure: &&QuickFailure| failure.gpus.iter().any(|gpu| gpus.contains(gpu));
        let mut users = self.credible().filter(is_on).map(|failure| &*failure.user);
        let first = users.next()?;
        users.all(|user| user == first).then_some(first)
    }

    fn is_faulty(self, state: &State, gpu: u32, support: Support) -> bool {
        let counts = |failure: &&QuickFailure| support != Support::Nothing || !failure.is_blamed;
        let (on_gpu, on_others): (Vec<_>, Vec<_>) =
            (self.credible().filter(counts)).partition(|failure| failure.gpus.contains(&gpu));
        let Some(last) = on_gpu.last() else {
            return false;
        };
        let beside = worked_beside(&on_gpu);
        if let Support::NodeSuspected(key) = support
            && count_jobs(&on_gpu) >= WITH_OTHER_EVIDENCE
            && on_gpu.iter().any(|failure| failure.similar_jobs == key)
            && on_others.iter().all(|failure| failure.similar_jobs != key)
            && beside >= Comparison::SameUser
        {
            return true;
        }
        let is_similar = |failure: &&QuickFailure| failure.similar_jobs == last.similar_jobs;
        let similar: Vec<&QuickFailure> = on_gpu.iter().copied().filter(is_similar).collect();
        let is_flaky = || on_others.iter().any(is_similar) || self.fails_elsewhere(last);
        let may_be_chance = || {
            state.level.has(Feature::FAILURE_RATES)
                && FailureRate::of(state, last.similar_jobs, &last.job)
                    .explains(count_jobs(&similar))
        };
        let by_similar_jobs = worked_beside(&similar) == Comparison::Similar
            && (count_jobs(&similar) >= MANY
                || count_jobs(&similar) >= FEW && support != Support::Nothing && !is_flaky())
            && !may_be_chance();
        let by_unrelated_jobs = are_many_programs(&on_gpu)
            && (beside >= Comparison::SameUser
                || beside == Comparison::OtherUser && are_of_several_users(&on_gpu));
        by_similar_jobs || by_unrelated_jobs
    }

    /// The failures since a job last worked anywhere on the node, if they show that the node is
    /// faulty.
    pub(crate) fn against_node(self) -> Option<Vec<&'a QuickFailure>> {
        let mut failures: Vec<_> = self.credible().filter(is_unexplained).collect();
        let suffice =
            |failures: &[_]| are_many_programs(failures) && are_of_several_users(failures);
        if !suffice(&failures) {
            return None;
        }
        failures.retain(|failure| !self.fails_elsewhere(failure));
        suffice(&failures).then_some(failures)
    }

    /// The longest series of failures on the node or on one of its GPUs, if an administrator should
    /// know of it. The jobs of one user that fail on several nodes are that user's concern.
    pub(crate) fn series(self) -> Option<Series<'a>> {
        let open = || (self.record.failures.iter()).filter(|failure| !failure.is_blamed);
        let on_gpu = |gpu: &u32| open().filter(|other| other.gpus.contains(gpu)).collect();
        let gpus: BTreeSet<&u32> = open().flat_map(|failure| &failure.gpus).collect();
        let on_node: Vec<&QuickFailure> = open().filter(is_unexplained).collect();
        let all = gpus.into_iter().map(on_gpu).chain([on_node]);
        let failures = all.max_by_key(Vec::len)?;
        let last = *failures.last()?;
        let several = are_of_several_users(&failures);
        if failures.len()
            < if several {
                WARN_SEVERAL_USERS
            } else {
                WARN_ONE_USER
            }
        {
            return None;
        }
        let elsewhere = failures.iter().filter(|it| self.fails_elsewhere(it));
        let is_widespread = 2 * elsewhere.count() > failures.len();
        (several || !is_widespread).then(|| Series {
            user: (!several).then(|| most_frequent_user(&failures).0),
            gpus: common_gpus(&failures),
            last_job: (!is_widespread).then_some(&last.job),
        })
    }

    /// Whether a similar job, or several jobs of the same user, have lately failed on another node
    /// that is not blamed for it.
    fn fails_elsewhere(self, failure: &QuickFailure) -> bool {
        self.table.values().any(|other| {
            let of_user = || {
                let all = other.failures.iter();
                all.filter(|other| other.user == failure.user && !other.is_blamed)
            };
            other.node != self.record.node
                && other.last_failure.abs_diff(self.record.last_failure) < ELSEWHERE_S
                && (of_user().count() > 1
                    || of_user().any(|other| other.similar_jobs == failure.similar_jobs))
        })
    }
}

/// The GPUs that all of these failures had.
pub(crate) fn common_gpus(failures: &[&QuickFailure]) -> Vec<u32> {
    let first = failures.first().into_iter();
    let gpus = first.flat_map(|failure| &failure.gpus).copied();
    gpus.filter(|gpu| failures.iter().all(|other| other.gpus.contains(gpu)))
        .collect()
}

/// `GPU 1`, or `GPUs 2, 3`.
pub(crate) fn name_gpus(gpus: &[u32]) -> String {
    let indexes: Vec<String> = gpus.iter().map(u32::to_string).collect();
    let plural = if gpus.len() == 1 { "" } else { "s" };
    format!("GPU{plural} {}", indexes.join(", "))
}

fn is_unexplained(failure: &&QuickFailure) -> bool {
    !failure.is_blamed && failure.worked_beside() == Comparison::Unspecified
}

fn worked_beside(failures: &[&QuickFailure]) -> Comparison {
    let all = failures.iter().map(|failure| failure.worked_beside());
    all.max().unwrap_or_default()
}

/// The retries of a broken job fail again, so each job counts once.
fn count_jobs(failures: &[&QuickFailure]) -> usize {
    let jobs = failures.iter().map(|failure| failure.job.as_str());
    jobs.collect::<BTreeSet<&str>>().len()
}

fn are_many_programs(failures: &[&QuickFailure]) -> bool {
    let programs = failures.iter().map(|failure| failure.similar_jobs);
    count_jobs(failures) >= MANY && programs.collect::<BTreeSet<u64>>().len() >= PROGRAMS
}

fn are_of_several_users(failures: &[&QuickFailure]) -> bool {
    failures.len() - most_frequent_user(failures).1 >= OF_OTHER_USERS
}

fn most_frequent_user<'a>(failures: &[&'a QuickFailure]) -> (&'a str, usize) {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for failure in failures {
        *counts.entry(&failure.user).or_default() += 1;
    }
    let most = counts.into_iter().max_by_key(|(_, count)| *count);
    most.unwrap_or_default()
}
