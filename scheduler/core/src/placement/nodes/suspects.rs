//! The nodes and GPUs that a job stays off because of failures, by the rules of `verdicts`.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use trainyard_proto::v1::Job;
use trainyard_store::v1::{NodeRecord, StartNode};

use crate::model::capacity::Shape;
use crate::state::State;
use crate::verdicts::record::{self, IN_A_ROW};
use crate::verdicts::{backoff, retries};

/// A node with some of its GPUs. Without GPUs, it stands for the whole node.
pub(crate) type NodeGpus<'a> = (&'a str, Vec<u32>);

#[derive(Debug, Clone)]
struct Slowed<'a> {
    user: &'a str,
    place: NodeGpus<'a>,
    is_paused: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Suspects<'a> {
    state: &'a State,
    now: i64,
    slowed: Vec<Slowed<'a>>,
    /// The nodes with failures in a row, those with the most first.
    failing: OnceCell<Vec<&'a NodeRecord>>,
    /// When attempts that have not ended failed on each node.
    stopping: OnceCell<BTreeMap<&'a str, i64>>,
}

impl<'a> Suspects<'a> {
    pub(crate) fn new(state: &'a State, now: i64) -> Self {
        let slowed = state.node_records.values().flat_map(|record| {
            record.backoffs.iter().map(move |backoff| Slowed {
                user: &backoff.user,
                place: (&record.node, backoff::gpus(record, backoff)),
                is_paused: now.abs_diff(backoff.start) < backoff.pause_s,
            })
        });
        let mut slowed: Vec<Slowed<'a>> = slowed.collect();
        await_results(&mut slowed, state, now);
        Self {
            state,
            now,
            slowed,
            failing: OnceCell::new(),
            stopping: OnceCell::new(),
        }
    }

    /// The nodes that are quarantined for the job's user only.
    pub(crate) fn closed(&self, job: &Job) -> impl Iterator<Item = &'a str> {
        self.state.indexes.quarantined.iter().filter_map(|name| {
            let quarantine = self.state.nodes.get(name)?.quarantine.as_ref()?;
            (!quarantine.on_probation && quarantine.user == job.user).then_some(name.as_str())
        })
    }

    /// The GPUs on which the job's user has a pause.
    pub(crate) fn paused(&self, job: &Job) -> Vec<NodeGpus<'a>> {
        let paused = self
            .slowed
            .iter()
            .filter(|slowed| slowed.is_paused && slowed.user == job.user);
        paused.map(|slowed| slowed.place.clone()).collect()
    }

    /// Where the job has failed, while it waits for another place.
    pub(crate) fn left(&self, job: &'a Job) -> Option<NodeGpus<'a>> {
        let find = || {
            let jobs = self
                .state
                .indexes
                .runs
                .names()
                .filter_map(|name| self.state.jobs.open(name));
            let parts = jobs
                .filter_map(|job| job.attempts.last())
                .flat_map(|attempt| &attempt.nodes);
            parts
                .filter_map(|part| Some((&*part.node, part.status.as_ref()?.failure_time?.seconds)))
                .collect()
        };
        retries::left_part(job, self.now, |node| {
            self.stopping.get_or_init(find).get(node).copied()
        })
        .map(|part| (&*part.node, part.gpus.clone()))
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
        for part in parts {
            pause(&mut self.slowed, job, &part.node, &part.gpus);
        }
    }

    /// The nodes on which a job starts only if no others have room, the worst first.
    pub(crate) fn last_choices(&self, job: &'a Job, shape: &Shape) -> Vec<&'a str> {
        let failing = self.failing.get_or_init(|| {
            let mut failing: Vec<&NodeRecord> = self.state.node_records.values().collect();
            failing.retain(|it| {
                it.failures.len() >= IN_A_ROW && record::has_recent_failure(it, self.now)
            });
            failing.sort_by_cached_key(|it| {
                Reverse((
                    record::open(it).count(),
                    record::open(it).filter(|failure| failure.is_named).count(),
                ))
            });
            failing
        });
        let own = failing
            .iter()
            .filter(|it| backoff::failures_of(it, &job.user).count() >= IN_A_ROW);
        let mut nodes = retries::suspects(job);
        nodes.extend(own.map(|record| &*record.node));
        // A gang is an expensive test for a node on probation.
        if shape.nodes > 1 {
            nodes.extend(self.state.indexes.quarantined.iter().map(String::as_str));
        }
        nodes
    }
}

/// Continues the pauses in whose place a job of the same user has no result yet.
fn await_results(slowed: &mut [Slowed<'_>], state: &State, now: i64) {
    // Such a job usually still holds the node, which spares the search through all running jobs.
    let nodes: Vec<&str> = slowed.iter().map(|slowed| slowed.place.0).collect();
    let holders = nodes.into_iter().flat_map(|node| state.holders(node));
    let holders = holders.filter_map(|name| state.jobs.open(name));
    let running = state.indexes.runs.names();
    for job in holders.chain(running.filter_map(|name| state.jobs.open(name))) {
        if slowed.iter().all(|slowed| slowed.is_paused) {
            return;
        }
        for part in backoff::awaited_parts(job, now) {
            pause(slowed, job, &part.node, &part.gpus);
        }
    }
}

fn pause(slowed: &mut [Slowed<'_>], job: &Job, node: &str, gpus: &[u32]) {
    for slowed in slowed.iter_mut().filter(|slowed| slowed.user == job.user) {
        slowed.is_paused |= slowed.place.0 == node && record::overlaps(&slowed.place.1, gpus);
    }
}
