//! A cluster's queue in the form that placement reads: jobs in streams that keep their order, and
//! counts of the resources that they request.
//!
//! The index is updated as jobs enter and leave the queue, so a plan reads only the jobs that it
//! considers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use foldhash::fast::FixedState;

use crate::model::capacity::Shape;
use crate::model::job::{DEFAULT_WALL_CLOCK_S, OrderKey, QueueKey, workspace_of};
use crate::model::maps::{decrement, edit_nested};
use crate::model::run_time::{limit_class, own_limit};
use crate::state::index::demand::Demand;
use crate::state::jobs::shared_job::SharedJob;

/// The queued jobs of one cluster, grouped for placement.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct QueueIndex {
    /// By priority, workspace and user.
    users: BTreeMap<Reverse<i32>, BTreeMap<String, BTreeMap<String, Streams>>>,
    shapes: BTreeMap<Shape, TimeLimits>,
    /// The same for all shapes of the jobs that have several.
    choices: BTreeMap<Shape, TimeLimits>,
    /// The jobs that wait for a trial.
    trials: BTreeMap<OrderKey, Entry>,
    length: usize,
    demand: Demand,
}

/// The jobs of one user and priority by shape and class of time limit. The jobs of one such stream
/// keep their order under every policy.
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
    pub(crate) job: SharedJob,
    pub(crate) shape: Shape,
    /// Its own time limit in seconds.
    pub(crate) limit: Option<i64>,
    /// Seconds since 1970.
    pub(crate) made: i64,
}

/// How many jobs of a shape there are with each time limit.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct TimeLimits(BTreeMap<i64, u32>);

impl Entry {
    fn of(job: &SharedJob) -> Option<Self> {
        let model = job.model();
        Some(Self {
            shape: Shape::of(model.spec.as_ref()?),
            limit: own_limit(model),
            made: model.creation_time.unwrap_or_default().seconds,
            job: job.clone(),
        })
    }

    fn choices(&self) -> impl Iterator<Item = Shape> {
        self.job.model().spec.iter().flat_map(Shape::choices)
    }

    fn limit_or_default(&self) -> i64 {
        self.limit.unwrap_or(DEFAULT_WALL_CLOCK_S)
    }
}

impl TimeLimits {
    /// The shortest time limit.
    pub(crate) fn least_limit(&self) -> Option<i64> {
        self.0.keys().next().copied()
    }

    /// How many jobs there are.
    pub(crate) fn count(&self) -> u64 {
        self.0.values().map(|count| u64::from(*count)).sum()
    }
}

impl QueueIndex {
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

    /// The distinct workspaces and shapes of a user's jobs.
    pub(crate) fn demand<'a>(
        &'a self,
        user: &str,
    ) -> impl Iterator<Item = (&'a str, &'a Shape)> + use<'a> {
        let classes = self.by_user().flat_map(|jobs| jobs.streams.values());
        let entries = classes
            .flat_map(BTreeMap::values)
            .flat_map(BTreeMap::values);
        self.demand
            .of(user, entries.map(|entry| (entry.job.model(), entry.shape)))
    }

    /// The entry of a job, if it waits here.
    pub(crate) fn get(&self, job: &SharedJob) -> Option<&Entry> {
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
    pub(crate) fn shapes(&self) -> impl Iterator<Item = (&Shape, &TimeLimits)> {
        self.shapes.iter()
    }

    /// All shapes in which its jobs can start, some of them twice.
    pub(crate) fn possible_shapes(&self) -> impl Iterator<Item = (&Shape, &TimeLimits)> {
        self.shapes.iter().chain(&self.choices)
    }

    /// Whether a job with several shapes has this one.
    pub(crate) fn is_choice(&self, shape: &Shape) -> bool {
        self.choices.contains_key(shape)
    }

    /// The jobs that wait for a trial, the oldest first.
    pub(crate) fn trials(&self) -> impl Iterator<Item = &Entry> {
        self.trials.values()
    }

    fn add_trial(&mut self, entry: &Entry) {
        if entry.job.awaits_trial() {
            self.trials.insert(entry.job.order_key(), entry.clone());
        } else {
            self.trials.remove(&entry.job.order_key());
        }
    }

    fn add_choices(&mut self, entry: &Entry) {
        for shape in entry.choices() {
            let limits = self.choices.entry(shape).or_default();
            *limits.0.entry(entry.limit_or_default()).or_default() += 1;
        }
    }

    /// Of all these jobs, which are in order.
    pub(crate) fn of(queue: &BTreeMap<QueueKey, SharedJob>) -> Self {
        type Key<'a> = (Reverse<i32>, &'a str, &'a str, Shape, u32);
        let mut queue_index = Self::default();
        // Maps are made at once of what is in order, which takes much less than one job after the
        // other.
        let mut streams: HashMap<Key<'_>, Vec<(OrderKey, Entry)>, FixedState> = HashMap::default();
        for ((rank, sequence, index), job) in queue {
            let Some(entry) = Entry::of(job) else {
                continue;
            };
            queue_index.add_choices(&entry);
            queue_index.add_trial(&entry);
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
        let mut limits: BTreeMap<Shape, Vec<i64>> = BTreeMap::new();
        for ((rank, workspace, user, shape, class), jobs) in streams {
            queue_index.length += jobs.len();
            let own = jobs.iter().map(|(_, entry)| entry.limit_or_default());
            limits.entry(shape).or_default().extend(own);
            queue_index.change(rank, workspace, user, |streams| {
                streams
                    .entry(shape)
                    .or_default()
                    .insert(class, jobs.into_iter().collect())
            });
        }
        for (shape, mut limits) in limits {
            limits.sort_unstable();
            let equal = limits.chunk_by(i64::eq);
            let counts = equal.filter_map(|limits| {
                let count = u32::try_from(limits.len()).unwrap_or(u32::MAX);
                Some((*limits.first()?, count))
            });
            queue_index
                .shapes
                .insert(shape, TimeLimits(counts.collect()));
        }
        queue_index
    }

    /// Adds a job, or takes note that it has changed.
    pub(crate) fn insert(&mut self, job: &SharedJob) {
        let Some(entry) = Entry::of(job) else {
            return;
        };
        self.demand.add(job.model(), entry.shape);
        self.add_choices(&entry);
        self.add_trial(&entry);
        let (model, shape, class) = (job.model(), entry.shape, limit_class(entry.limit));
        let lengths = self.shapes.entry(shape).or_default();
        *lengths.0.entry(entry.limit_or_default()).or_default() += 1;
        let (rank, workspace) = (job.queue_key().0, workspace_of(&model.name));
        let old = self.change(rank, workspace, &model.user, |streams| {
            let jobs = streams.entry(shape).or_default().entry(class).or_default();
            jobs.insert(job.order_key(), entry)
        });
        match old {
            Some(old) => self.forget(&old),
            None => self.length += 1,
        }
    }

    /// Takes a job out, if it is there. `job` must be as it was inserted.
    pub(crate) fn remove(&mut self, job: &SharedJob) {
        let Some((shape, class)) = self.get(job).map(|it| (it.shape, limit_class(it.limit))) else {
            return;
        };
        let model = job.model();
        let (rank, workspace) = (job.queue_key().0, workspace_of(&model.name));
        let old = self.change(rank, workspace, &model.user, |streams| {
            edit_nested(streams, &shape, |classes| {
                edit_nested(classes, &class, |jobs| jobs.remove(&job.order_key()))
            })
        });
        if let Some(old) = old {
            self.length -= 1;
            self.trials.remove(&job.order_key());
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
        edit_nested(&mut self.users, &rank, |workspaces| {
            edit_nested(workspaces, workspace, |users| {
                edit_nested(users, user, edit)
            })
        })
    }

    fn forget(&mut self, old: &Entry) {
        self.demand.remove(old.job.model(), old.shape);
        subtract(&mut self.shapes, old.shape, old.limit_or_default());
        for shape in old.choices() {
            subtract(&mut self.choices, shape, old.limit_or_default());
        }
    }
}

fn subtract(shapes: &mut BTreeMap<Shape, TimeLimits>, shape: Shape, limit: i64) {
    let Some(TimeLimits(counts)) = shapes.get_mut(&shape) else {
        return;
    };
    decrement(counts, &limit);
    if counts.is_empty() {
        shapes.remove(&shape);
    }
}
