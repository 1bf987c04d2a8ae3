//! The nodes and GPUs that a job uses last or waits to use because of failures, by the rules of
//! `verdicts`.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use trainyard_proto::v1::{Cluster, Job, NodeState};
use trainyard_store::v1::StartNode;

use crate::model::capacity::Shape;
use crate::model::job::{cluster_of, open_attempt};
use crate::model::joins;
use crate::placement::nodes::waits::{NodeGpus, Wait, WaitCause};
use crate::rules::scaling;
use crate::state::State;
use crate::verdicts::retries::{self, CLAIM_S};
use crate::verdicts::{backoff, record};

/// Seconds for which jobs wait for the setup of a node from the pool, instead of using a suspect.
const SETUP_S: u64 = 30;

/// Seconds for which a last retry leaves a free node to the other jobs of its sweep.
const HEAD_START_S: i64 = 2;

/// Where a user's jobs keep failing.
#[derive(Debug, Clone)]
struct Slowed<'a> {
    user: &'a str,
    place: NodeGpus<'a>,
    /// See [`backoff::trial_s`].
    trial_s: Option<i64>,
    wait: Option<(i64, WaitCause)>,
}

/// The nodes that are everyone's last choice.
#[derive(Debug, Clone)]
struct Failing<'a> {
    /// The numbers of their failures, the highest first.
    counts: Vec<usize>,
    /// The position of each node in that order.
    positions: BTreeMap<&'a str, usize>,
}

/// The nodes on which one job starts only if no others have room, the worst first.
#[derive(Debug)]
pub(crate) struct LastChoices<'s> {
    failing: &'s BTreeMap<&'s str, usize>,
    /// The job's own suspects, which follow the first `worse` of the failing nodes.
    own: Vec<&'s str>,
    worse: usize,
    /// They follow all failing nodes.
    on_probation: Vec<&'s str>,
}

impl LastChoices<'_> {
    /// Greater than any position.
    pub(crate) fn len(&self) -> usize {
        self.failing.len() + self.own.len() + self.on_probation.len()
    }

    /// Whether the node has one of the first `count` positions.
    pub(crate) fn is_among_worst(&self, node: &str, count: usize) -> bool {
        count > 0 && self.position(node).is_some_and(|position| position < count)
    }

    /// How many positions there are up to the job's own likeliest suspect.
    pub(crate) fn up_to_own(&self, unproven: usize) -> usize {
        match self.own.len() {
            0 => 0,
            _ => self.worse + unproven.max(1),
        }
    }

    fn position(&self, node: &str) -> Option<usize> {
        let among = |nodes: &[&str]| nodes.iter().position(|other| *other == node);
        match (self.failing.get(node), among(&self.own)) {
            (Some(position), _) if *position < self.worse => Some(*position),
            (_, Some(position)) => Some(self.worse + position),
            (Some(position), None) => Some(self.own.len() + position),
            (None, None) => Some(self.failing.len() + self.own.len() + among(&self.on_probation)?),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Suspects<'a> {
    state: &'a State,
    cluster: &'a Cluster,
    now: i64,
    slowed: Vec<Slowed<'a>>,
    failing: OnceCell<Failing<'a>>,
    setup_end: OnceCell<Option<i64>>,
}

impl<'a> Suspects<'a> {
    pub(crate) fn new(state: &'a State, cluster: &'a Cluster, now: i64) -> Self {
        Self {
            state,
            cluster,
            now,
            slowed: slowed(state, now),
            failing: OnceCell::new(),
            setup_end: OnceCell::new(),
        }
    }

    /// The places that the job does not use now, as far as it could run elsewhere.
    pub(crate) fn waits(&self, job: &'a Job) -> Vec<Wait<'a>> {
        let own = self.slowed.iter().filter(|slowed| slowed.user == job.user);
        let pauses = own.filter_map(|slowed| {
            let (place, (end, cause)) = (slowed.place.clone(), slowed.wait?);
            Some(Wait { place, end, cause })
        });
        let mut waits: Vec<Wait<'a>> = pauses.collect();
        if let Some((evidence, end)) = retries::evidence(job, self.now) {
            let cause = WaitCause::Evidence(evidence);
            waits.extend(failed_place(job).map(|place| Wait { place, end, cause }));
        }
        waits.extend(sweep_first(self.state, &self.cluster.name, job, self.now));
        let find = || setup_end(self.state, self.cluster, self.now);
        if let Some(end) = *self.setup_end.get_or_init(find) {
            let failing = self.failing().positions.keys().copied();
            let nodes = failing.chain(failed_place(job).map(|(node, _)| node));
            waits.extend(nodes.map(|node| Wait {
                place: (node, Vec::new()),
                end,
                cause: WaitCause::Setup,
            }));
        }
        waits
    }

    /// The GPUs that the job takes last on their node, the worst first.
    pub(crate) fn shunned(&self, job: &'a Job) -> Vec<NodeGpus<'a>> {
        let waits = self.waits(job).into_iter();
        let mut places: Vec<NodeGpus<'a>> = waits.map(|wait| wait.place).collect();
        places.extend(failed_place(job));
        places
    }

    /// For a job that could not start: the nodes on which other jobs of its user could not either.
    /// Such nodes are always free, and would use up its tries.
    pub(crate) fn failed_starts(&self, job: &Job) -> Vec<&'a str> {
        if job.avoided_nodes.iter().all(|avoided| avoided.counted) {
            return Vec::new();
        }
        let records = self.state.node_records.values();
        records
            .filter(|it| {
                record::open(it).any(|failure| !failure.has_run && failure.user == job.user)
            })
            .map(|it| &*it.node)
            .collect()
    }

    /// After a pause, only one job starts.
    pub(crate) fn note_start(&mut self, job: &Job, parts: &[StartNode]) {
        let now = self.now;
        for part in parts {
            let end = |trial_s: i64| Some(now.saturating_add(trial_s));
            await_trial(&mut self.slowed, job, (&part.node, &part.gpus), end);
        }
    }

    pub(crate) fn last_choices(&self, job: &'a Job, shape: &Shape) -> LastChoices<'_> {
        let Failing { counts, positions } = self.failing();
        let own: Vec<&str> = joins::unproven(job).chain(retries::suspects(job)).collect();
        let own_count = own
            .first()
            .map_or(0, |node| record::suspicion(self.state, node));
        // A gang is an expensive test for a node on probation.
        let quarantined = self.state.indexes.quarantined.iter();
        let on_probation = quarantined.filter(|_| shape.nodes > 1);
        LastChoices {
            failing: positions,
            own,
            worse: counts.partition_point(|count| *count > own_count),
            on_probation: on_probation.map(String::as_str).collect(),
        }
    }

    fn failing(&self) -> &Failing<'a> {
        self.failing.get_or_init(|| {
            let records = self.state.node_records.values();
            let ranked = records.map(|it| {
                let named = record::open(it).filter(|failure| failure.is_named).count();
                (record::suspicion(self.state, &it.node), named, &*it.node)
            });
            let mut ranked: Vec<(usize, usize, &str)> = ranked.filter(|it| it.0 > 0).collect();
            ranked.sort_by_key(|(count, named, _)| Reverse((*count, *named)));
            Failing {
                counts: ranked.iter().map(|(count, ..)| *count).collect(),
                positions: ranked.iter().map(|(.., node)| *node).zip(0..).collect(),
            }
        })
    }
}

/// The nodes that are quarantined for the job's user only.
pub(crate) fn quarantines<'a>(state: &'a State, job: &Job) -> impl Iterator<Item = Wait<'a>> {
    state.indexes.quarantined.iter().filter_map(|name| {
        let quarantine = state.nodes.get(name)?.quarantine.as_ref()?;
        (!quarantine.on_probation && quarantine.user == job.user).then(|| Wait {
            place: (name, Vec::new()),
            end: quarantine.end_time.unwrap_or_default().seconds,
            cause: WaitCause::Quarantine,
        })
    })
}

/// When a wait or a claim next ends, in seconds.
pub(crate) fn next_change(state: &State, now: i64) -> Option<i64> {
    let pauses = slowed(state, now).into_iter().filter_map(|it| it.wait);
    let restarting = state.indexes.restarting.iter();
    let recent = restarting.filter(|(_, release)| now.abs_diff(**release) < CLAIM_S);
    let jobs = recent.filter_map(|(name, _)| state.jobs.open(name));
    let retries = jobs.flat_map(|job| {
        let evidence = retries::evidence(job, now).map(|(_, end)| end);
        [
            evidence,
            sweep_first(state, cluster_of(job), job, now).map(|wait| wait.end),
            retries::delay_end(job, now),
            retries::claim_end(job, now),
        ]
    });
    let clusters = (state.indexes.queues.keys()).filter_map(|name| state.clusters.get(name));
    let setups = clusters.filter_map(|cluster| setup_end(state, cluster, now));
    let ends = pauses.map(|(end, _)| end).chain(retries.flatten());
    ends.chain(setups).min()
}

/// See [`retries::lets_sweep_try`]. The head start follows each failure on the node, and the end of
/// each other wait. It expires because the other jobs may be unable to start.
fn sweep_first<'a>(state: &State, cluster: &str, job: &'a Job, now: i64) -> Option<Wait<'a>> {
    let place = retries::lets_sweep_try(state, cluster, job).then(|| failed_place(job))??;
    let record = state.node_records.get(place.0)?;
    let failure = backoff::failures_of(record, &job.user).last()?.time;
    let pauses = record.backoffs.iter().filter(|it| it.user == job.user);
    let before = now.saturating_sub(HEAD_START_S);
    let ends = pauses.filter_map(|it| backoff::end(it, before));
    let free = ends
        .chain(retries::delay_end(job, before))
        .fold(failure, i64::max);
    (before < free && free <= now).then(|| Wait {
        place,
        end: free.saturating_add(HEAD_START_S),
        cause: WaitCause::Sweep,
    })
}

fn failed_place(job: &Job) -> Option<NodeGpus<'_>> {
    retries::failed_part(job).map(|part| (&*part.node, part.gpus.clone()))
}

/// Until when the jobs of an auto-scaling cluster wait for a node that has just joined it.
fn setup_end(state: &State, cluster: &Cluster, now: i64) -> Option<i64> {
    scaling::auto(cluster).filter(|_| !state.node_records.is_empty())?;
    let joining = state.staying(&cluster.name).filter(|node| {
        node.state() == NodeState::Preparing && record::suspicion(state, &node.name) == 0
    });
    let starts = joining.filter_map(|node| Some(node.state_transition_time?.seconds));
    let start = starts
        .filter(|start| now.abs_diff(*start) < SETUP_S)
        .min()?;
    Some(start.saturating_add_unsigned(SETUP_S))
}

fn slowed(state: &State, now: i64) -> Vec<Slowed<'_>> {
    let slowed = state.node_records.values().flat_map(|record| {
        record.backoffs.iter().map(move |backoff| Slowed {
            user: &backoff.user,
            place: (&record.node, backoff::gpus(record)),
            trial_s: backoff::trial_s(record, backoff),
            wait: backoff::end(backoff, now).map(|end| (end, WaitCause::Pause)),
        })
    });
    let mut slowed: Vec<Slowed<'_>> = slowed.collect();
    // A trial holds the node, or has failed and is stopping on its other nodes.
    let nodes: Vec<&str> = slowed.iter().map(|slowed| slowed.place.0).collect();
    let holders = nodes.into_iter().flat_map(|node| state.holders(node));
    let holders = holders.filter_map(|name| state.jobs.open(name));
    let restarting = state.indexes.restarting.iter();
    let stopping = restarting.filter(|(_, release)| **release == i64::MAX);
    let stopping = stopping.filter_map(|(name, _)| state.jobs.open(name));
    for job in holders.chain(stopping) {
        if slowed.iter().all(|slowed| slowed.wait.is_some()) {
            break;
        }
        if let Some(attempt) = open_attempt(job) {
            for part in &attempt.nodes {
                let end = |trial_s: i64| backoff::trial_end(attempt, trial_s, now);
                await_trial(&mut slowed, job, (&part.node, &part.gpus), end);
            }
        }
    }
    slowed
}

/// Continues the pauses in whose place this job runs. `end` gets the length of a trial.
fn await_trial(
    slowed: &mut [Slowed<'_>],
    job: &Job,
    (node, gpus): (&str, &[u32]),
    end: impl Fn(i64) -> Option<i64>,
) {
    for slowed in slowed.iter_mut().filter(|slowed| slowed.user == job.user) {
        if slowed.wait.is_none()
            && slowed.place.0 == node
            && record::overlaps(&slowed.place.1, gpus)
        {
            slowed.wait = (slowed.trial_s.and_then(&end)).map(|end| (end, WaitCause::Trial));
        }
    }
}
