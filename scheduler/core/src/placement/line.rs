//! The queue of a cluster as placement reads it: jobs in streams that keep their order, and what they ask for with counts. It is kept as
//! jobs come and go, so that a plan looks only at the jobs that come up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use trainyard_proto::v1::{Job, JobSpec};

use super::demand::Demand;
use super::length::own_limit;
use crate::capacity::{self, Part};
use crate::facts::{OrderKey, QueueKey, clusters_of};
use crate::kept::Kept;
use crate::runs::Runs;
use crate::state::State;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Line {
    streams: BTreeMap<Reverse<i32>, BTreeMap<String, Experiments>>,
    shapes: BTreeMap<Shape, Lengths>,
    length: usize,
    pub(super) demand: Demand,
}

/// The jobs of one priority and user by experiment.
type Experiments = BTreeMap<String, BTreeMap<OrderKey, Entry>>;

/// Jobs that keep their order: those of one priority, user and experiment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stream<'a> {
    pub(crate) rank: Reverse<i32>,
    pub(crate) user: &'a str,
    pub(crate) jobs: &'a BTreeMap<OrderKey, Entry>,
}

/// A job that waits, with what placement asks of it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Entry {
    pub(crate) job: Kept,
    pub(crate) shape: Shape,
    /// Its own time limit in seconds.
    pub(crate) limit: Option<i64>,
    /// Seconds since 1970.
    pub(crate) made: i64,
}

/// What a job asks for at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Shape {
    /// Of each node.
    pub(crate) part: Part,
    /// All of its nodes.
    pub(crate) nodes: u32,
    /// Nodes with which it can begin.
    pub(crate) fewest: u32,
}

/// How long jobs of a shape may run: how many there are with each time limit, and without one by user.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Lengths {
    limits: BTreeMap<i64, u32>,
    unlimited: BTreeMap<String, u32>,
}

impl Shape {
    /// Of this job.
    pub(crate) fn of(spec: &JobSpec) -> Self {
        Self {
            part: Part::of(spec),
            nodes: spec.node_count,
            fewest: capacity::fewest_nodes(spec),
        }
    }

    /// A gang that begins with all of its nodes.
    pub(crate) fn new(part: Part, nodes: u32) -> Self {
        Self {
            part,
            nodes,
            fewest: nodes,
        }
    }

    /// GPUs in all on nodes of this size.
    pub(crate) fn gpus(self, gpus_of_a_node: u32) -> u32 {
        let each = match self.part {
            part if part.whole_node => gpus_of_a_node,
            part => part.gpus,
        };
        each.saturating_mul(self.nodes)
    }
}

impl Entry {
    fn of(job: &Kept) -> Option<Self> {
        let model = job.model();
        Some(Self {
            shape: Shape::of(model.spec.as_ref()?),
            limit: own_limit(model),
            made: model.creation_time.unwrap_or_default().seconds,
            job: job.clone(),
        })
    }
}

impl Lengths {
    /// The shortest time limit, if any job has one.
    pub(crate) fn least_limit(&self) -> Option<i64> {
        self.limits.keys().next().copied()
    }

    /// Users of the jobs that have none.
    pub(crate) fn unlimited(&self) -> impl Iterator<Item = &str> {
        self.unlimited.keys().map(String::as_str)
    }

    /// How many jobs there are.
    pub(crate) fn count(&self) -> u64 {
        let counts = self.limits.values().chain(self.unlimited.values());
        counts.map(|count| u64::from(*count)).sum()
    }

    fn add(&mut self, entry: &Entry) {
        match entry.limit {
            Some(limit) => *self.limits.entry(limit).or_default() += 1,
            None => match self.unlimited.get_mut(&entry.job.model().user) {
                Some(count) => *count += 1,
                None => {
                    let user = entry.job.model().user.clone();
                    self.unlimited.insert(user, 1);
                }
            },
        }
    }

    fn remove(&mut self, entry: &Entry) {
        match entry.limit {
            Some(limit) => lessen(&mut self.limits, &limit),
            None => lessen(&mut self.unlimited, &entry.job.model().user),
        }
    }

    fn is_empty(&self) -> bool {
        self.limits.is_empty() && self.unlimited.is_empty()
    }
}

fn lessen<K: Ord>(counts: &mut BTreeMap<K, u32>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

impl Line {
    /// Jobs in it.
    pub(crate) fn len(&self) -> usize {
        self.length
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Its jobs, each stream in order.
    pub(crate) fn streams(&self) -> impl Iterator<Item = Stream<'_>> {
        self.streams.iter().flat_map(|(rank, users)| {
            users.iter().flat_map(|(user, experiments)| {
                experiments.values().map(|jobs| Stream {
                    rank: *rank,
                    user,
                    jobs,
                })
            })
        })
    }

    /// What its jobs ask for, each once.
    pub(crate) fn shapes(&self) -> impl Iterator<Item = (&Shape, &Lengths)> {
        self.shapes.iter()
    }

    /// Of all these jobs, which are in order.
    fn of(queue: &BTreeMap<QueueKey, Kept>) -> Self {
        type Key<'a> = (Reverse<i32>, &'a str, &'a str);
        let mut line = Self::default();
        // Maps are made at once of what is in order, which takes much less than one job after the other.
        let mut streams: HashMap<Key<'_>, Vec<(OrderKey, Entry)>> = HashMap::new();
        let mut limits: BTreeMap<Shape, Vec<i64>> = BTreeMap::new();
        for ((rank, sequence, index), job) in queue {
            let Some(entry) = Entry::of(job) else {
                continue;
            };
            match entry.limit {
                Some(limit) => limits.entry(entry.shape).or_default().push(limit),
                None => line.shapes.entry(entry.shape).or_default().add(&entry),
            }
            let model = job.model();
            let stream = streams.entry((*rank, &model.user, experiment_of(model)));
            stream.or_default().push(((*sequence, *index), entry));
        }
        for (shape, mut limits) in limits {
            limits.sort_unstable();
            let equal = limits.chunk_by(i64::eq);
            let counts = equal.filter_map(|limits| {
                let count = u32::try_from(limits.len()).unwrap_or(u32::MAX);
                Some((*limits.first()?, count))
            });
            line.shapes.entry(shape).or_default().limits = counts.collect();
        }
        for ((rank, user, experiment), jobs) in streams {
            line.length += jobs.len();
            let users = line.streams.entry(rank).or_default();
            let experiments = users.entry(user.to_owned()).or_default();
            experiments.insert(experiment.to_owned(), jobs.into_iter().collect());
        }
        line
    }

    /// Adds a job, or takes note that it has changed.
    pub(crate) fn insert(&mut self, job: &Kept) {
        let Some(entry) = Entry::of(job) else {
            return;
        };
        self.shapes.entry(entry.shape).or_default().add(&entry);
        self.demand.add(job.model(), entry.shape);
        let model = job.model();
        let experiment = experiment_of(model);
        let (rank, sequence, index) = job.queue_key();
        let users = self.streams.entry(rank).or_default();
        let place = (sequence, index);
        let old = change(users, &model.user, |experiments| {
            change(experiments, experiment, |jobs| jobs.insert(place, entry))
        });
        match old {
            Some(old) => self.forget(&old),
            None => self.length += 1,
        }
    }

    /// Takes a job out, if it is there.
    pub(crate) fn remove(&mut self, job: &Kept) {
        let model = job.model();
        let experiment = experiment_of(model);
        let (rank, sequence, index) = job.queue_key();
        let Some(users) = self.streams.get_mut(&rank) else {
            return;
        };
        let Some(experiments) = users.get_mut(&model.user) else {
            return;
        };
        let Some(jobs) = experiments.get_mut(experiment) else {
            return;
        };
        let Some(old) = jobs.remove(&(sequence, index)) else {
            return;
        };
        if jobs.is_empty() {
            experiments.remove(experiment);
        }
        if experiments.is_empty() {
            users.remove(&model.user);
        }
        if users.is_empty() {
            self.streams.remove(&rank);
        }
        self.length -= 1;
        self.forget(&old);
    }

    fn forget(&mut self, old: &Entry) {
        self.demand.remove(old.job.model(), old.shape);
        if let Some(lengths) = self.shapes.get_mut(&old.shape) {
            lengths.remove(old);
            if lengths.is_empty() {
                self.shapes.remove(&old.shape);
            }
        }
    }
}

impl State {
    /// Forgets the queues and what runs, and notes them anew.
    pub(super) fn note_jobs_anew(&mut self) {
        self.line_up_anew();
        self.indexes.runs = Runs::of(self.jobs.all_models());
    }

    /// Notes all queues anew.
    pub(crate) fn line_up_anew(&mut self) {
        self.indexes.lines.clear();
        let queues = self.indexes.queues.iter();
        let lines = queues.map(|(cluster, queue)| (cluster.clone(), Line::of(queue)));
        self.indexes.lines = lines.collect();
    }

    /// Takes note of jobs that have just been queued.
    pub(crate) fn line_up(&mut self, jobs: &[(Arc<str>, Kept)]) {
        for jobs in jobs.chunk_by(|(_, one), (_, other)| std::ptr::eq(one.model(), other.model())) {
            let first = jobs.iter().take(1);
            for cluster in first.flat_map(|(_, job)| clusters_of(job.model())) {
                let line = self.indexes.lines.entry(cluster.to_owned()).or_default();
                for (_, job) in jobs {
                    line.insert(job);
                }
            }
        }
    }
}

/// Name of a job's experiment.
fn experiment_of(job: &Job) -> &str {
    // All but the last two segments.
    job.name.rsplitn(3, '/').nth(2).unwrap_or_default()
}

/// Changes the value of a name. Mostly there is one, and the name is not copied.
fn change<V: Default, R>(
    values: &mut BTreeMap<String, V>,
    name: &str,
    change: impl FnOnce(&mut V) -> R,
) -> R {
    match values.get_mut(name) {
        Some(value) => change(value),
        None => change(values.entry(name.to_owned()).or_default()),
    }
}
