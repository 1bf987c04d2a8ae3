//! Stage 2, the order of a cluster's queue: priority, then what the cluster's policy says, then age.
//!
//! Each order gives a job a *place*: seconds on the clock. `fifo` has the time at which the job was made. `fairshare` sets a job back from
//! there, by ten times the run time that such jobs of its user take, more for many GPUs, and by what the user had lately: short jobs, and
//! users who had little, go first. The policy bounds how far a job is set back, so that each job becomes the first some day whatever is made after it.
//!
//! The order is worked out as far as somebody reads it. Jobs of one priority, user and experiment keep their order, so that only the first of
//! each such stream can be the next. What its user takes grows with each job that comes up: a first job whose place has become a later one
//! since it was looked at goes back among the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, binary_heap::PeekMut, btree_map};

use prost_types::Timestamp;
use trainyard_proto::v1::QueueOrder;

use super::length::Length;
use super::line::{Entry, Line, Shape};
use super::policy::Policy;
use crate::facts::{OrderKey, workspace_of};
use crate::kept::Kept;
use crate::ledger::Habit;
use crate::state::State;

const DAY_S: f64 = 86_400.0;
/// How far a job of one GPU is set back for each second that it takes. These three were chosen by replays of a trace: see `docs/placement.md`.
const SET_BACK: f64 = 10.0;
/// More GPUs count with this power: a gang that uses many for a short time holds up the others less than a job that takes long.
const FOR_GPUS: f64 = 0.7;
/// How far a job is set back for what its user had at most: users take turns, but a short job does not wait for that.
const MOST_FOR_USER_S: f64 = DAY_S / 10.0;
/// Slurm's multifactor plug-in: age counts in full from here on.
const FULL_AGE_S: f64 = 7.0 * DAY_S;
/// Its weights of age, fair share and size, as Slurm's documentation recommends them in proportion.
const WEIGHTS: [f64; 3] = [1_000.0, 10_000.0, 1_000.0];

/// A job that could start, with what its place and its start depend on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Waiting<'a> {
    pub(crate) job: &'a Kept,
    pub(crate) shape: Shape,
    /// GPUs that it holds in all.
    pub(crate) gpus: u32,
    pub(crate) length: Length,
}

/// The hardware that a queue is for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hardware {
    /// GPUs of the largest node.
    pub(crate) gpus_of_a_node: u32,
    /// GPUs, or nodes where there are none.
    pub(crate) size: u32,
}

/// The jobs of a cluster's queue, the first to start first.
#[derive(Debug)]
pub(crate) struct InOrder<'a> {
    order: QueueOrder,
    /// Seconds by which a job is set back for its size at most.
    max_set_back: f64,
    hardware: Hardware,
    now: i64,
    users: Vec<User<'a>>,
    /// GPU-seconds that all of them had.
    all: f64,
    streams: Vec<Stream<'a>>,
    /// The first job of each stream.
    heads: BinaryHeap<Reverse<Head>>,
    /// The user of the job that came up last.
    last_user: usize,
}

/// Priority, place, age and stream of a job.
type Head = (Reverse<i32>, i64, OrderKey, usize);

/// What one user takes of the cluster.
#[derive(Debug, Default)]
struct User<'a> {
    habit: Option<&'a Habit>,
    /// Seconds that jobs of so many GPUs take.
    learned: BTreeMap<u32, Option<i64>>,
    /// GPU-seconds that the user had, halved by age, and has by now.
    had: f64,
    /// The same, with those that his jobs will take which have come up.
    will_have: f64,
    /// See [`InOrder::skip_user`].
    is_skipped: bool,
}

/// What is left of the jobs of one priority, user and experiment.
#[derive(Debug)]
struct Stream<'a> {
    user: usize,
    jobs: btree_map::Iter<'a, OrderKey, Entry>,
    first: Option<First<'a>>,
    /// Place of the one that came up last, which no later one passes.
    last: i64,
}

/// The next job of a stream.
#[derive(Debug, Clone, Copy)]
struct First<'a> {
    waits: Waiting<'a>,
    /// GPU-seconds that it takes.
    takes: f64,
    /// Its place but for what its user takes.
    place: f64,
}

impl User<'_> {
    fn learned(&mut self, gpus: u32) -> Option<i64> {
        let habit = self.habit?;
        *self
            .learned
            .entry(gpus)
            .or_insert_with(|| habit.run_time(gpus))
    }
}

impl<'a> InOrder<'a> {
    pub(crate) fn new(
        state: &'a State,
        cluster: &str,
        policy: &Policy,
        hardware: Hardware,
        now: &Timestamp,
    ) -> Self {
        let line = state.indexes.lines.get(cluster);
        let mut users: Vec<User<'a>> = Vec::new();
        let mut known: BTreeMap<&str, usize> = BTreeMap::new();
        let workspace = workspace_of(cluster);
        let mut streams = Vec::new();
        let mut ranks = Vec::new();
        for stream in line.into_iter().flat_map(Line::streams) {
            let user = *known.entry(stream.user).or_insert_with(|| {
                users.push(User {
                    habit: state.indexes.habits.habit(workspace, stream.user),
                    ..User::default()
                });
                users.len() - 1
            });
            ranks.push(stream.rank);
            streams.push(Stream {
                user,
                jobs: stream.jobs.iter(),
                first: None,
                last: i64::MIN,
            });
        }
        if policy.order != QueueOrder::Fifo && users.len() > 1 {
            let runs = state.indexes.runs.on(cluster);
            for (name, user) in known {
                let Some(user) = users.get_mut(user) else {
                    continue;
                };
                let earlier = user.habit.map_or(0.0, |habit| {
                    habit.gpu_seconds(now.seconds, policy.half_life)
                });
                let runs = runs.and_then(|runs| runs.get(name));
                user.had = earlier + runs.map_or(0.0, |sum| sum.gpu_seconds(now.seconds));
                user.will_have = user.had;
            }
        }
        let mut order = Self {
            order: policy.order,
            max_set_back: policy.max_set_back as f64,
            hardware,
            now: now.seconds,
            all: users.iter().map(|user| user.had).sum(),
            users,
            streams,
            heads: BinaryHeap::new(),
            last_user: 0,
        };
        let heads = ranks.into_iter().enumerate();
        let heads = heads.filter_map(|(stream, rank)| {
            let (place, key) = order.advance(stream)?;
            Some(Reverse((rank, place, key, stream)))
        });
        order.heads = heads.collect::<Vec<_>>().into();
        order
    }

    /// Leaves out all further jobs of the user whose job came up last.
    pub(crate) fn skip_user(&mut self) {
        if let Some(user) = self.users.get_mut(self.last_user) {
            user.is_skipped = true;
        }
    }

    /// Turns to the next job of a stream, and gives its place and age.
    fn advance(&mut self, stream: usize) -> Option<(i64, OrderKey)> {
        let jobs = self.streams.get_mut(stream)?;
        let Some((key, entry)) = jobs.jobs.next() else {
            jobs.first = None;
            return None;
        };
        let gpus = entry.shape.gpus(self.hardware.gpus_of_a_node);
        let user = jobs.user;
        let learned = self.users.get_mut(user)?.learned(gpus);
        let waits = Waiting {
            job: &entry.job,
            shape: entry.shape,
            gpus,
            length: Length::after(learned, entry.limit),
        };
        let size = f64::from(gpus.max(entry.shape.nodes));
        let takes = waits.length.typical as f64 * size;
        let first = First {
            waits,
            takes,
            place: self.place_of(entry, size, &waits.length, user),
        };
        self.streams.get_mut(stream)?.first = Some(first);
        Some((self.place(stream)?, *key))
    }

    /// The place of a job but for what its user takes.
    fn place_of(&self, entry: &Entry, size: f64, length: &Length, user: usize) -> f64 {
        let (made, seconds) = (entry.made as f64, length.typical as f64);
        match self.order {
            // Age alone, by which equals go.
            QueueOrder::Fifo => 0.0,
            QueueOrder::Fairshare | QueueOrder::Unspecified => {
                made + (seconds * size.powf(FOR_GPUS) * SET_BACK).min(self.max_set_back)
            }
            QueueOrder::Leastattained => made + (seconds * size * SET_BACK).min(self.max_set_back),
            QueueOrder::Multifactor => {
                let age = self.now.saturating_sub(entry.made).max(0) as f64;
                let had = self.users.get(user).map_or(0.0, |user| user.had);
                // 1: as much as each other user.
                let used = had / self.all.max(1.0) * self.users.len() as f64;
                let factors = [
                    (age / FULL_AGE_S).min(1.0),
                    (-used).exp2(),
                    (size / f64::from(self.hardware.size.max(1))).min(1.0),
                ];
                let sum: f64 = factors.iter().zip(WEIGHTS).map(|(f, w)| f * w).sum();
                // The greatest sum first; thousandths tell more jobs apart.
                -(sum * 1_000.0)
            }
        }
    }

    /// The place of the first job of a stream as it is by now.
    fn place(&self, stream: usize) -> Option<i64> {
        let stream = self.streams.get(stream)?;
        let mut place = stream.first?.place;
        if matches!(self.order, QueueOrder::Fairshare | QueueOrder::Unspecified) {
            let equal = f64::from(self.hardware.size.max(1)) / self.users.len().max(1) as f64;
            let taken = self.users.get(stream.user)?.will_have;
            place += (taken / equal).min(MOST_FOR_USER_S);
        }
        Some((place as i64).max(stream.last))
    }
}

impl<'a> Iterator for InOrder<'a> {
    type Item = Waiting<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let Reverse((rank, noted, key, index)) = *self.heads.peek()?;
            self.last_user = self.streams.get(index)?.user;
            if self.users.get(self.last_user)?.is_skipped {
                self.heads.pop();
                continue;
            }
            let place = self.place(index)?;
            if place > noted {
                *self.heads.peek_mut()? = Reverse((rank, place, key, index));
                continue;
            }
            let stream = self.streams.get_mut(index)?;
            let first = stream.first?;
            stream.last = place;
            if let Some(user) = self.users.get_mut(stream.user) {
                user.will_have += first.takes;
            }
            let next = self.advance(index);
            let top = self.heads.peek_mut()?;
            match next {
                Some((place, key)) => {
                    let mut top = top;
                    *top = Reverse((rank, place, key, index));
                }
                None => {
                    PeekMut::pop(top);
                }
            }
            return Some(first.waits);
        }
    }
}
