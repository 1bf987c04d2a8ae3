//! Compares the failures of similar jobs with their runs on other nodes, to decide which nodes a
//! job avoids and which nodes are suspected.
//!
//! A bad node fails a job immediately and is free for the next job long before a good node has
//! finished anything. So after two failures in a row, a node gets no similar job while such jobs
//! are starting elsewhere. If those jobs fail too, the jobs are at fault and nothing happens. If
//! they succeed, or run much longer than the failed jobs, the node is suspected and the next
//! similar job tests it: see `apply::jobs::blame`.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptOutcome, AttemptPhase, Job, NodeQuarantine, WaitingForStorage,
};
use trainyard_shared::health::outage;
use trainyard_shared::job::accessors::held_nodes;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_store::v1::{NodeTally, NodeVerdict, SimilarJobs, Verdict};

use super::shared_outage::is_last_to_recover;
use crate::model::capacity::Shape;
use crate::model::cause::{Failure, failure};
use crate::model::job::workspace_of;
use crate::model::run_time::EndBasis;
use crate::model::time;
use crate::rules::chance::FailureRate;
use crate::state::index::fleet::Fleet;
use crate::state::node_failures::is_review_due;
use crate::state::similar_failures::{is_expired, is_same_batch, key_in, key_of, start_of};
use crate::state::{State, another_user_waits};

/// Failures in a row that make a node a suspect, if similar jobs do well on all other nodes.
const FEW: u32 = 2;
/// The same if similar jobs also fail on nodes that work.
const MANY: u32 = 8;
/// A run counts as good once it has lasted this many seconds more than twice the longest failure.
const MARGIN_S: i64 = 20;
/// Seconds beyond that for which a node waits for jobs that are still starting elsewhere.
const STARTING_S: i64 = 60;
/// Seconds, for each failure, that jobs wait for a busy cluster to try one of them on another node.
const UNTRIED_S: i64 = 30;
/// Seconds that a user's only waiting job waits instead. The other jobs of a loop arrive within
/// that time.
const ALONE_S: i64 = 5;
/// Seconds that a suspected node waits for a similar job to test it, before it is quarantined
/// without a test.
const TEST_S: i64 = 10;
/// Seconds for which a retry waits for another node.
const RETRY_S: i64 = 30;
/// The same while similar jobs run on other nodes or other nodes are about to be free, and the
/// longest of all such waits.
const LONGEST_WAIT_S: i64 = 600;
/// Seconds of the first pause after storage did not answer. Further pauses double, up to
/// [`RETRY_S`].
const STORAGE_PAUSE_S: i64 = 4;
/// Most failed attempts of a job whose nodes are compared.
const COMPARED: usize = 4;
/// Most running jobs of an experiment that are examined.
const EXAMINED: usize = 256;
/// Most finished jobs that are examined. Each has to be decoded.
const FINISHED_EXAMINED: usize = 32;

/// What follows from a node's failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    Nothing,
    /// Similar jobs start there only if no other node has room.
    LastChoice,
    /// They wait until it is known how the jobs on other nodes do, or whether the node recovers.
    Wait,
    /// No other node has tried such a job yet. Those that were submitted with the failed ones wait
    /// for one, for a while.
    Untried,
    Verdict(Verdict),
}

/// A set of similar jobs with failures.
#[derive(Debug, Clone)]
struct Trial<'a> {
    state: &'a State,
    set: &'a SimilarJobs,
    now: i64,
    /// The running attempts of the set, by node.
    running: OnceCell<Vec<(&'a str, &'a Attempt)>>,
    /// For each tally of the set.
    findings: OnceCell<Vec<Finding>>,
    rate: OnceCell<FailureRate>,
}

impl<'a> Trial<'a> {
    fn all(state: &'a State, now: i64) -> impl Iterator<Item = Self> {
        state.similar.recent(now).map(move |set| Self {
            state,
            set,
            now,
            running: OnceCell::new(),
            findings: OnceCell::new(),
            rate: OnceCell::new(),
        })
    }

    fn running(&self) -> &[(&'a str, &'a Attempt)] {
        self.running.get_or_init(|| {
            let (state, set) = (self.state, self.set);
            let fleet = state.indexes.fleets.get(&set.cluster);
            let nodes = fleet.map_or(&[][..], Fleet::fleet_nodes).iter();
            let held = nodes.flat_map(|node| node.held.iter().map(|it| (&*node.name, &it.run.job)));
            let held = held.filter(|(_, name)| name.starts_with(&set.experiment));
            let similar = held.take(EXAMINED).filter_map(|(node, name)| {
                let job = state.jobs.open(name)?;
                let attempt = job.attempts.last()?;
                let runs = matches!(attempt.phase(), AttemptPhase::Prepare | AttemptPhase::Run);
                let is_similar = runs && is_same_batch(job, set) && key_of(job) == set.key;
                is_similar.then_some((node, attempt))
            });
            similar.collect()
        })
    }

    fn has_failures(&self, node: &str) -> bool {
        let mut tallies = self.set.nodes.iter();
        tallies.any(|tally| tally.node == node && tally.failures > 0)
    }

    /// Whether similar jobs run on a node where none has failed.
    fn runs_elsewhere(&self) -> bool {
        let mut running = self.running().iter();
        running.any(|(node, _)| !self.has_failures(node))
    }

    /// Whether the user submits each job only after the previous one has failed. Such jobs are no
    /// sweep that one node could fail at once.
    fn is_one_at_a_time(&self) -> bool {
        let queue = self.state.indexes.queues.get(&self.set.cluster);
        let is_alone = queue.is_some_and(|queue| {
            let mut own = queue.values().filter(|it| it.model().user == self.set.user);
            queue.len() <= EXAMINED && own.nth(1).is_none()
        });
        is_alone && self.now.saturating_sub(self.set.last_failure) >= ALONE_S
    }

    /// Whether nothing shows that the jobs would have worked on another node at the time of their
    /// failures. A missing file may have appeared since, or the user may have fixed the program.
    fn may_have_failed_anywhere(&self, tally: &NodeTally) -> bool {
        let (state, set) = (self.state, self.set);
        let node = state.nodes.get(&tally.node);
        let has_outage = node.is_some_and(|node| outage::among(&node.conditions).is_some());
        let got_further = |run: &Attempt| {
            let has_failed_alike = tally.has_started && run.outcome() == AttemptOutcome::Failed;
            run.exit_code == Some(0) || run.launch_time.is_some() && !has_failed_alike
        };
        let started_meanwhile = |run: &Attempt| {
            run.number == 1
                && start_of(run) <= tally.last_failure
                && run.nodes.iter().all(|part| part.node != tally.node)
                && got_further(run)
        };
        let finished = state.indexes.finished.get(workspace_of(&set.experiment));
        let finished = finished
            .into_iter()
            .flat_map(|jobs| jobs.range((tally.first_start, 0, 0, 0)..));
        let mut similar = finished
            .take(FINISHED_EXAMINED)
            .filter_map(|(_, name)| state.jobs.lean(name))
            .filter(|job| key_of(job) == set.key);
        !(has_outage
            || self.running().iter().any(|(_, run)| started_meanwhile(run))
            || similar.any(|job| job.attempts.iter().any(started_meanwhile)))
    }

    fn may_be_chance(&self, tally: &NodeTally) -> bool {
        let rate = || FailureRate::of(self.state, self.set.key, &self.set.experiment);
        self.rate
            .get_or_init(rate)
            .explains(tally.failures as usize)
    }

    fn findings(&self) -> impl Iterator<Item = (&'a str, Finding)> {
        let tallies = || self.set.nodes.iter();
        let all = || tallies().map(|tally| self.find(tally)).collect();
        let findings = self.findings.get_or_init(all).iter().copied();
        tallies().map(|tally| tally.node.as_str()).zip(findings)
    }

    fn find(&self, tally: &NodeTally) -> Finding {
        let may_recover = || is_last_to_recover(self.state, self.set, &tally.node, self.now);
        match self.compare(tally) {
            Finding::Verdict(_) if may_recover() => Finding::Wait,
            finding => finding,
        }
    }

    fn compare(&self, tally: &NodeTally) -> Finding {
        if tally.failures < FEW || self.set.widespread || !self.state.has_node(&tally.node) {
            return Finding::Nothing;
        }
        if let Some(since) = tally.suspect_since {
            let is_tested = || {
                let mut running = self.running().iter();
                running.any(|(node, run)| *node == tally.node && start_of(run) >= tally.first_start)
            };
            let is_due = tally.quarantines == 0
                && tally.failures > FEW
                && self.now.saturating_sub(since) >= TEST_S;
            return match is_due && !is_tested() && !self.may_have_failed_anywhere(tally) {
                true => Finding::Verdict(Verdict::Quarantine),
                false => Finding::Nothing,
            };
        }
        let good_s = MARGIN_S + tally.longest_s.saturating_mul(2);
        let is_good = |run: &Attempt| {
            let launch = run.launch_time;
            launch.is_some_and(|launch| self.now.saturating_sub(launch.seconds) >= good_s)
        };
        let good_runs = || self.running().iter().filter(|(_, run)| is_good(run));
        let tallies = || self.set.nodes.iter();
        let succeeded = tallies().filter(|it| it.failures == 0);
        let witnesses = succeeded.map(|it| it.node.as_str());
        let witnesses = witnesses.chain(good_runs().map(|(node, _)| *node));
        let witnesses: BTreeSet<&str> = witnesses.filter(|it| !self.has_failures(it)).collect();
        if witnesses.is_empty() {
            let waited = self.now.saturating_sub(tally.last_failure);
            let untried_s = (UNTRIED_S * i64::from(tally.failures)).min(LONGEST_WAIT_S);
            return if waited < good_s + STARTING_S && self.runs_elsewhere() {
                Finding::Wait
            } else if self.set.nodes.len() == 1 && waited < untried_s {
                Finding::Untried
            } else {
                Finding::LastChoice
            };
        }
        let failing = || tallies().filter(|it| it.failures > 0);
        let runs_well = |it: &NodeTally| {
            good_runs().any(|(node, run)| *node == it.node && start_of(run) >= it.first_start)
        };
        let is_mixed =
            tallies().any(|it| it.mixed) || failing().any(|it| it.failures < FEW || runs_well(it));
        let needed = if is_mixed { MANY } else { FEW };
        let in_a_row = failing().filter(|it| it.failures >= needed).count();
        if tally.failures < needed {
            Finding::Nothing
        } else if !tally.has_started || witnesses.len() >= in_a_row && !self.may_be_chance(tally) {
            // A program that fails on most nodes is more likely at fault. One that does not start
            // is safe to try again.
            Finding::Verdict(Verdict::Suspect)
        } else {
            Finding::LastChoice
        }
    }
}

/// The nodes of one cluster on which jobs have failed lately.
#[derive(Debug, Clone)]
pub(crate) struct Suspects<'a> {
    state: &'a State,
    cluster: &'a str,
    trials: Vec<Trial<'a>>,
    quarantined: Vec<(&'a str, &'a NodeQuarantine)>,
    /// Pairs of a node and a user: see [`State::users_awaiting_comparison`].
    awaited: Vec<(&'a str, &'a str)>,
    /// The parts of multi-node attempts that are stopping, by node.
    stopping: OnceCell<BTreeMap<&'a str, &'a AttemptNode>>,
    now: i64,
}

impl<'a> Suspects<'a> {
    pub(crate) fn new(state: &'a State, cluster: &'a str, now: i64) -> Self {
        let trials = Trial::all(state, now).filter(|trial| trial.set.cluster == cluster);
        Self {
            state,
            cluster,
            trials: trials.collect(),
            quarantined: quarantined(state).collect(),
            awaited: awaited(state, now).collect(),
            stopping: OnceCell::new(),
            now,
        }
    }

    fn trial_of(&self, job: &Job) -> Option<&Trial<'a>> {
        let key = OnceCell::new();
        self.trials.iter().find(|trial| {
            trial.set.user == job.user
                && trial.set.key == *key.get_or_init(|| key_in(job, self.cluster))
        })
    }

    /// Whether an attempt that ran on this node is about to release other nodes. The node on which
    /// an attempt fails is free first, so a retry would otherwise start there each time.
    ///
    /// That attempt may never stop, so the wait is limited. The limit counts from the later of its
    /// failure on this node and the retry's own, which was `waited` seconds ago.
    fn frees_others_soon(&self, node: &str, waited: i64) -> bool {
        let stopping = self.stopping.get_or_init(|| {
            let fleet = self.state.indexes.fleets.get(self.cluster);
            let nodes = fleet.map_or(&[][..], Fleet::fleet_nodes).iter();
            let runs = nodes.flat_map(|node| &node.held).map(|held| &held.run);
            let ending = runs.filter(|run| matches!(run.ends, EndBasis::Soon(_)));
            let names: BTreeSet<&str> = ending.map(|run| &*run.job).collect();
            let attempts = names
                .into_iter()
                .filter_map(|name| self.state.jobs.open(name)?.attempts.last());
            let gangs = attempts.filter(|attempt| attempt.nodes.len() > 1);
            let parts = gangs.flat_map(|attempt| &attempt.nodes);
            parts.map(|part| (part.node.as_str(), part)).collect()
        });
        stopping.get(node).is_some_and(|part| {
            let failed = part.status.as_ref().and_then(|it| it.failure_time);
            let since = failed.map(|time| self.now.saturating_sub(time.seconds).saturating_abs());
            since.unwrap_or(waited).min(waited) < LONGEST_WAIT_S
        })
    }

    /// The nodes that are quarantined for this job only, or closed to its user for some seconds.
    pub(crate) fn closed(&self, job: &Job) -> impl Iterator<Item = &'a str> {
        let closed = self.quarantined.iter().filter(move |(_, it)| {
            let is_owners = it.reported_by_node && it.user == job.user;
            it.partial
                && !it.on_probation
                && (is_owners || it.similar_jobs.contains(&key_in(job, self.cluster)))
        });
        let awaited = self.awaited.iter().filter(|(_, user)| *user == job.user);
        (closed.map(|(node, _)| *node)).chain(awaited.map(|(node, _)| *node))
    }

    /// The nodes on which a job should not start, even if it has to wait for others.
    pub(crate) fn avoided(&self, job: &'a Job) -> Vec<&'a str> {
        let mut avoided: Vec<&str> = job.avoided_nodes.iter().map(|it| &*it.node).collect();
        let trial = self.trial_of(job);
        avoided.extend(self.avoided_by_retry(job, trial));
        let Some(trial) = trial else {
            return avoided;
        };
        // Two failures of separate jobs may be a user who is debugging.
        let is_loop = || trial.set.nodes.iter().any(|it| it.failures > FEW);
        let is_sweep = || job.array.is_some() || is_loop() && !trial.is_one_at_a_time();
        let waiting = trial.findings().filter(|(_, finding)| match finding {
            Finding::Wait | Finding::Verdict(Verdict::Quarantine) => true,
            Finding::Untried => is_sweep() && is_same_batch(job, trial.set),
            _ => false,
        });
        avoided.extend(waiting.map(|(node, _)| node));
        avoided
    }

    /// The node on which the job has failed, while it is worth waiting for another.
    fn avoided_by_retry(&self, job: &'a Job, trial: Option<&Trial<'a>>) -> Option<&'a str> {
        let attempt = job.attempts.last()?;
        let (kind, _, node) = failure(attempt)?;
        let may_be_node = matches!(
            kind,
            Failure::QuickExit | Failure::Interrupted | Failure::StorageTimeout
        );
        let waited = since_release(attempt, self.now);
        let awaits_others = |trial: &Trial<'_>| {
            waited < RETRY_S || waited < LONGEST_WAIT_S && trial.runs_elsewhere()
        };
        (may_be_node && (trial.is_some_and(awaits_others) || self.frees_others_soon(node, waited)))
            .then_some(node)
    }

    /// The nodes on which a job starts only if no others have room.
    pub(crate) fn last_choices(&self, job: &'a Job, shape: &Shape) -> Vec<&'a str> {
        let previous = job.attempts.last().and_then(failure);
        let mut nodes = likely_causes(job);
        if let Some(trial) = self.trial_of(job) {
            let last = trial
                .findings()
                .filter(|(_, it)| matches!(it, Finding::LastChoice | Finding::Untried));
            nodes.extend(last.map(|(node, _)| node));
            if previous.is_some() {
                // A job that has failed may be on its last retry.
                let failing = trial.set.nodes.iter().filter(|it| it.failures > 0);
                nodes.extend(failing.map(|it| it.node.as_str()));
            }
        }
        // A job of several nodes is an expensive test.
        if shape.nodes > 1 {
            nodes.extend(self.quarantined.iter().map(|(node, _)| *node));
        }
        nodes
    }
}

/// The node on which the job has just failed. If that node was not in all of the job's last failed
/// attempts, it may only have timed out, so these are the nodes that were.
fn likely_causes(job: &Job) -> Vec<&str> {
    let Some((.., first)) = job.attempts.last().and_then(failure) else {
        return Vec::new();
    };
    let has_failed = |attempt: &&Attempt| {
        matches!(
            failure(attempt),
            Some((Failure::Job | Failure::QuickExit, ..))
        )
    };
    let failed = job
        .attempts
        .iter()
        .rev()
        .take(COMPARED)
        .take_while(has_failed);
    let common = failed
        .map(|attempt| {
            held_nodes(attempt)
                .map(|part| &*part.node)
                .collect::<BTreeSet<_>>()
        })
        .reduce(|common, nodes| &common & &nodes);
    let common = common.filter(|nodes| !nodes.is_empty() && !nodes.contains(first));
    common.map_or_else(|| vec![first], Vec::from_iter)
}

/// Why a job pauses after storage did not answer. Other jobs can use its nodes meanwhile.
pub(crate) fn storage_pause(job: &Job, now: i64) -> Option<WaitingForStorage> {
    let timeout = |attempt| failure(attempt).filter(|(kind, ..)| *kind == Failure::StorageTimeout);
    let last = job.attempts.last()?;
    let (_, error, _) = timeout(last)?;
    let in_a_row = job.attempts.iter().rev().map_while(timeout).take(4).count();
    let pause = (STORAGE_PAUSE_S << (in_a_row - 1)).min(RETRY_S);
    let waited = since_release(last, now);
    (waited < pause).then(|| WaitingForStorage {
        message: error.message.clone(),
        is_directory_service: error.code == ErrorCode::JobUserError,
    })
}

/// The decisions about nodes that are due.
pub(crate) fn verdicts(state: &State, now: &Timestamp) -> Vec<NodeVerdict> {
    let verdict = |node: &str, verdict: Verdict, similar_jobs: u64| NodeVerdict {
        node: node.to_owned(),
        verdict: verdict.into(),
        similar_jobs,
    };
    let expired = quarantined(state).filter(|(_, it)| is_expired(it, now));
    let mut all: Vec<NodeVerdict> = expired
        .map(|(node, _)| verdict(node, Verdict::Expired, 0))
        .collect();
    for (name, quarantine) in quarantined(state) {
        let is_whole = !quarantine.partial && !quarantine.on_probation;
        let cluster = state.nodes.get(name).map_or("", |node| &node.cluster);
        if is_whole
            && !quarantine.user.is_empty()
            && another_user_waits(state, cluster, &quarantine.user)
        {
            all.push(verdict(name, Verdict::Narrow, 0));
        }
    }
    let due = (state.failures.values()).filter(|record| is_review_due(record, now.seconds));
    all.extend(due.map(|record| verdict(&record.node, Verdict::Review, 0)));
    for trial in Trial::all(state, now.seconds) {
        for (node, finding) in trial.findings() {
            if let Finding::Verdict(found) = finding {
                all.push(verdict(node, found, trial.set.key));
            }
        }
    }
    all
}

/// When time alone may next change a verdict, or the nodes that a job avoids.
pub(crate) fn next_change(state: &State, now: &Timestamp) -> Option<Timestamp> {
    let is_open = |trial: Trial<'_>| {
        let is_fresh = now.seconds.abs_diff(trial.set.last_failure) <= RETRY_S.unsigned_abs();
        let awaits_test = |tally: &NodeTally| {
            let since = tally.suspect_since.filter(|_| tally.quarantines == 0);
            since.is_some_and(|since| now.seconds.abs_diff(since) <= TEST_S.unsigned_abs())
        };
        let is_untried = trial.findings().any(|(_, it)| it == Finding::Untried);
        (is_fresh || is_untried) && state.indexes.queues.contains_key(&trial.set.cluster)
            || trial.set.nodes.iter().any(awaits_test)
            || trial.findings().any(|(_, it)| it == Finding::Wait)
    };
    let soon =
        Trial::all(state, now.seconds).any(is_open) || awaited(state, now.seconds).next().is_some();
    let ends = quarantined(state).filter_map(|(_, it)| it.end_time);
    let reviews = state.failures.values().filter_map(|it| it.review_time);
    ends.chain(reviews.map(|seconds| Timestamp { seconds, nanos: 0 }))
        .chain(soon.then(|| time::after_ms(now, 1_000)))
        .min_by_key(time::key)
}

fn awaited(state: &State, now: i64) -> impl Iterator<Item = (&str, &str)> {
    state.failures.values().flat_map(move |record| {
        let users = state.users_awaiting_comparison(record, now).into_iter();
        users.map(|user| (&*record.node, user))
    })
}

fn quarantined(state: &State) -> impl Iterator<Item = (&str, &NodeQuarantine)> {
    let names = state.indexes.quarantined.iter();
    names.filter_map(|name| Some((name.as_str(), state.nodes.get(name)?.quarantine.as_ref()?)))
}

/// Seconds since the nodes of an ended attempt were released.
fn since_release(attempt: &Attempt, now: i64) -> i64 {
    let release = attempt.release_time.or(attempt.end_time);
    let seconds = now.saturating_sub(release.unwrap_or_default().seconds);
    seconds.saturating_abs()
}
