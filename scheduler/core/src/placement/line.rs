//! The queue of a cluster as placement reads it: jobs in streams that keep their order, and what they ask for with counts. It is kept as
//! jobs come and go, so that a plan looks only at the jobs that come up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use trainyard_proto::v1::JobSpec;

use super::demand::Demand;
use super::length::{Length, limit_class, own_limit};
use super::order::Waiting;
use crate::capacity::{self, Part};
use crate::facts::{OrderKey, QueueKey, clusters_of, workspace_of};
use crate::kept::Kept;
use crate::ledger::Habit;
use crate::query::DEFAULT_WALL_CLOCK_S;
use crate::runs::Runs;
use crate::state::State;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Line {
    /// By priority, workspace and user.
    users: BTreeMap<Reverse<i32>, BTreeMap<String, BTreeMap<String, Streams>>>,
    shapes: BTreeMap<Shape, Lengths>,
    length: usize,
    pub(super) demand: Demand,
}

/// The jobs of one user and priority by shape and class of time limit. The jobs of one such stream keep their order under every policy.
pub(crate) type Streams = BTreeMap<Shape, BTreeMap<u32, BTreeMap<OrderKey, Entry>>>;

/// The jobs of one user and priority.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UserJobs<'a> {
    pub(crate) rank: Reverse<i32>,
    pub(crate) workspace: &'a str,
    pub(crate) user: &'a str,
    pub(crate) streams: &'a Streams,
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Shape {
    /// Of each node.
    pub(crate) part: Part,
    /// All of its nodes.
    pub(crate) nodes: u32,
    /// Nodes with which it can begin.
    pub(crate) fewest: u32,
}

/// How many jobs of a shape there are with each time limit.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Lengths(BTreeMap<i64, u32>);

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

    /// `habit`: that of its user.
    pub(super) fn waiting(&self, habit: Option<&Habit>, gpus_of_a_node: u32) -> Waiting<'_> {
        let gpus = self.shape.gpus(gpus_of_a_node);
        Waiting {
            job: &self.job,
            shape: self.shape,
            gpus,
            length: Length::after(habit.and_then(|it| it.run_times(gpus)), self.limit)
                .with_grace_of(self.job.model()),
        }
    }

    fn limit_or_default(&self) -> i64 {
        self.limit.unwrap_or(DEFAULT_WALL_CLOCK_S)
    }
}

impl Lengths {
    /// The shortest time limit.
    pub(crate) fn least_limit(&self) -> Option<i64> {
        self.0.keys().next().copied()
    }

    /// How many jobs there are.
    pub(crate) fn count(&self) -> u64 {
        self.0.values().map(|count| u64::from(*count)).sum()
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

    /// Its jobs, the highest priority first.
    pub(crate) fn by_user(&self) -> impl Iterator<Item = UserJobs<'_>> {
        self.users.iter().flat_map(|(rank, workspaces)| {
            workspaces.iter().flat_map(|(workspace, users)| {
                users.iter().map(|(user, streams)| UserJobs {
                    rank: *rank,
                    workspace,
                    user,
                    streams,
                })
            })
        })
    }

    /// The entry of a job, if it waits here.
    pub(super) fn get(&self, job: &Kept) -> Option<&Entry> {
        let model = job.model();
        let users = self
            .users
            .get(&job.queue_key().0)?
            .get(workspace_of(&model.name))?;
        let classes = users
            .get(&model.user)?
            .get(&Shape::of(model.spec.as_ref()?))?;
        classes
            .get(&limit_class(own_limit(model)))?
            .get(&job.order_key())
    }

    /// What its jobs ask for, each once.
    pub(crate) fn shapes(&self) -> impl Iterator<Item = (&Shape, &Lengths)> {
        self.shapes.iter()
    }

    /// Of all these jobs, which are in order.
    fn of(queue: &BTreeMap<QueueKey, Kept>) -> Self {
        type Key<'a> = (Reverse<i32>, &'a str, &'a str, Shape, u32);
        let mut line = Self::default();
        // Maps are made at once of what is in order, which takes much less than one job after the other.
        let mut streams: HashMap<Key<'_>, Vec<(OrderKey, Entry)>> = HashMap::new();
        let mut limits: BTreeMap<Shape, Vec<i64>> = BTreeMap::new();
        for ((rank, sequence, index), job) in queue {
            let Some(entry) = Entry::of(job) else {
                continue;
            };
            limits
                .entry(entry.shape)
                .or_default()
                .push(entry.limit_or_default());
            let (model, class) = (job.model(), limit_class(entry.limit));
            let key = (
                *rank,
                workspace_of(&model.name),
                &*model.user,
                entry.shape,
                class,
            );
            streams
                .entry(key)
                .or_default()
                .push(((*sequence, *index), entry));
        }
        for (shape, mut limits) in limits {
            limits.sort_unstable();
            let equal = limits.chunk_by(i64::eq);
            let counts = equal.filter_map(|limits| {
                let count = u32::try_from(limits.len()).unwrap_or(u32::MAX);
                Some((*limits.first()?, count))
            });
            line.shapes.insert(shape, Lengths(counts.collect()));
        }
        for ((rank, workspace, user, shape, class), jobs) in streams {
            line.length += jobs.len();
            line.change(rank, workspace, user, |streams| {
                streams
                    .entry(shape)
                    .or_default()
                    .insert(class, jobs.into_iter().collect())
            });
        }
        line
    }

    /// Adds a job, or takes note that it has changed.
    pub(crate) fn insert(&mut self, job: &Kept) {
        let Some(entry) = Entry::of(job) else {
            return;
        };
        self.demand.add(job.model(), entry.shape);
        let (model, shape, class) = (job.model(), entry.shape, limit_class(entry.limit));
        let lengths = self.shapes.entry(shape).or_default();
        *lengths.0.entry(entry.limit_or_default()).or_default() += 1;
        let old = self.change(
            job.queue_key().0,
            workspace_of(&model.name),
            &model.user,
            |streams| {
                let jobs = streams.entry(shape).or_default().entry(class).or_default();
                jobs.insert(job.order_key(), entry)
            },
        );
        match old {
            Some(old) => self.forget(&old),
            None => self.length += 1,
        }
    }

    /// Takes a job out, if it is there. `job` must be as it was inserted.
    pub(crate) fn remove(&mut self, job: &Kept) {
        let Some((shape, class)) = self.get(job).map(|it| (it.shape, limit_class(it.limit))) else {
            return;
        };
        let model = job.model();
        let old = self.change(
            job.queue_key().0,
            workspace_of(&model.name),
            &model.user,
            |streams| {
                change(streams, &shape, |classes| {
                    change(classes, &class, |jobs| jobs.remove(&job.order_key()))
                })
            },
        );
        if let Some(old) = old {
            self.length -= 1;
            self.forget(&old);
        }
    }

    fn change<R>(
        &mut self,
        rank: Reverse<i32>,
        workspace: &str,
        user: &str,
        edit: impl FnOnce(&mut Streams) -> R,
    ) -> R {
        change(&mut self.users, &rank, |workspaces| {
            change(workspaces, workspace, |users| change(users, user, edit))
        })
    }

    fn forget(&mut self, old: &Entry) {
        self.demand.remove(old.job.model(), old.shape);
        let Some(Lengths(counts)) = self.shapes.get_mut(&old.shape) else {
            return;
        };
        if let Some(count) = counts.get_mut(&old.limit_or_default()) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&old.limit_or_default());
            }
        }
        if counts.is_empty() {
            self.shapes.remove(&old.shape);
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

/// Edits an inner map, which is created if it is missing and removed if it ends up empty. The key is copied only for a new map.
fn change<K, A, B, R>(
    maps: &mut BTreeMap<K::Owned, BTreeMap<A, B>>,
    key: &K,
    edit: impl FnOnce(&mut BTreeMap<A, B>) -> R,
) -> R
where
    K: Ord + ToOwned<Owned: Ord> + ?Sized,
{
    let map = match maps.get_mut(key) {
        Some(map) => map,
        None => maps.entry(key.to_owned()).or_default(),
    };
    let result = edit(map);
    if map.is_empty() {
        maps.remove(key);
    }
    result
}
