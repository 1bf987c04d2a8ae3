//! Stage 2, the order of a cluster's queue: by priority, then by the cluster's policy, then by age.
//!
//! With `fairshare`, the next job belongs to the user who has had the least GPU time, including
//! that user's jobs that are already ahead in the queue. Among one user's jobs, and between users
//! with equal usage, short jobs go first. If several workspaces have waiting jobs, the workspace is
//! chosen before the user: see [`super::team_usage`]. Overdue jobs, and jobs for which others were
//! preempted, go before all of these.
//!
//! The order is computed lazily. Jobs of one stream keep their order, so only the first job of each
//! stream is a candidate.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, btree_map};

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, QueueOrder};
use trainyard_store::v1::ApplyPlan;

use crate::model::capacity::Shape;
use crate::model::job::{OrderKey, QueueKey, workspace_of};
use crate::model::sets::starts_with_set;
use crate::placement::nodes::cluster_size::ClusterSize;
use crate::placement::policy::Policy;
use crate::placement::queue::team_usage::{Team, Teams};
use crate::placement::run_time::ExpectedRunTime;
use crate::state::State;
use crate::state::index::queue::{Entry, Streams, UserJobs};
use crate::state::jobs::shared_job::SharedJob;
use crate::state::ledger::UserHistory;

/// A job counts as submitted later by this many times its expected run time.
const PENALTY: f64 = 10.0;
/// Slurm's multifactor plug-in: age counts in full from this many seconds on.
const FULL_AGE_S: f64 = 7.0 * 86_400.0;
/// Its weights of age, fair share and size, as Slurm's documentation recommends them in proportion.
const WEIGHTS: [f64; 3] = [1_000.0, 10_000.0, 1_000.0];

/// A job that could start, with what its position and its start depend on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Waiting<'a> {
    pub(crate) job: &'a SharedJob,
    pub(crate) shape: Shape,
    /// GPUs that it holds in all.
    pub(crate) gpus: u32,
    pub(crate) length: ExpectedRunTime,
}

/// The hardware that a queue is for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hardware {
    /// GPUs of the largest node.
    pub(crate) gpus_of_a_node: u32,
    /// GPUs, or nodes where there are none.
    pub(crate) size: u32,
    pub(crate) bounds: ClusterSize,
}

/// The jobs of a cluster's queue, the first to start first.
#[derive(Debug)]
pub(crate) struct QueueIter<'a> {
    order: QueueOrder,
    max_penalty: f64,
    hardware: Hardware,
    now: i64,
    /// Average usage of the users, in GPU-seconds.
    mean_usage: f64,
    users: Vec<User<'a>>,
    lanes: Vec<Lane<'a>>,
    /// Each workspace with the next job of each of its lanes.
    teams: Vec<(Team, BinaryHeap<Reverse<Turn>>)>,
    /// Jobs that are taken out of the normal order, each with whether it also goes before higher
    /// priorities.
    promoted: Vec<(Waiting<'a>, bool)>,
    /// Promoted jobs that have been returned.
    promoted_read: usize,
    /// The user of the last job, unless that job was promoted.
    last_user: Option<usize>,
}

type Rank = Reverse<i32>;
/// What orders jobs of users with equal usage: a value that the policy gives the job, then its age.
type Position = (i64, OrderKey);
/// Priority, the user's usage, the position of the lane's next job (`None` until it is needed), and
/// the lane.
type Turn = (Rank, u64, Option<Position>, usize);

#[derive(Debug)]
struct User<'a> {
    workspace: &'a str,
    history: Option<&'a UserHistory>,
    /// Recent GPU-seconds, including those of running jobs.
    usage: f64,
    /// GPU-seconds that the user's jobs which have been returned are expected to take.
    ahead: f64,
    /// See [`QueueIter::skip_user`].
    is_skipped: bool,
}

/// The jobs of one user and priority.
#[derive(Debug)]
struct Lane<'a> {
    user: usize,
    all: &'a Streams,
    /// Each stream's next job, and the rest. Empty until the lane is read.
    streams: Vec<(Option<Waiting<'a>>, btree_map::Iter<'a, OrderKey, Entry>)>,
    heads: BinaryHeap<Reverse<(Position, usize)>>,
}

impl Waiting<'_> {
    pub(crate) fn gpus_per_node(&self) -> u32 {
        self.gpus / self.shape.nodes.max(1)
    }

    /// Its place in the order of age, which the jobs of a set share.
    pub(crate) fn rank(&self) -> QueueKey {
        let (priority, sequence, index) = self.job.queue_key();
        (
            priority,
            sequence,
            if self.starts_with_set() { 0 } else { index },
        )
    }

    /// Whether the job has several shapes.
    pub(crate) fn has_choices(&self) -> bool {
        (self.job.model().spec.iter()).any(|spec| !spec.shapes.is_empty())
    }

    pub(crate) fn starts_with_set(&self) -> bool {
        starts_with_set(self.job.model())
    }

    /// See [`Shape::fewest_gpus`].
    pub(crate) fn fewest_gpus(&self) -> u32 {
        self.gpus_per_node().saturating_mul(self.shape.fewest)
    }

    /// GPU-seconds that the job is expected to take. A job without GPUs counts as one GPU.
    pub(crate) fn takes(&self) -> i64 {
        self.length.typical.saturating_mul(self.gpus.max(1).into())
    }
}

/// A user's recent GPU-seconds in a workspace, and those of their running jobs on the cluster.
pub(super) fn recent_usage(
    state: &State,
    cluster: &Cluster,
    (workspace, user): (&str, &str),
    now: i64,
) -> f64 {
    let history = state.indexes.user_histories.history(workspace, user);
    let running = (state.indexes.runs.on(&cluster.name)).and_then(|runs| runs.get(user));
    history.map_or(0.0, |it| it.gpu_seconds(now, Policy::of(cluster).half_life))
        + running.map_or(0.0, |sum| sum.gpu_seconds(now))
}

impl<'a> QueueIter<'a> {
    /// `promoted`: see the field.
    pub(crate) fn new(
        state: &'a State,
        cluster: &'a Cluster,
        hardware: Hardware,
        (queued, promoted): (impl Iterator<Item = UserJobs<'a>>, Vec<(Waiting<'a>, bool)>),
        planned: Option<&ApplyPlan>,
        now: &Timestamp,
    ) -> Self {
        let policy = Policy::of(cluster);
        let mut known: BTreeMap<(&str, &str), usize> = BTreeMap::new();
        let mut lanes = Vec::new();
        let mut turns: BTreeMap<&str, Vec<(Rank, usize, usize)>> = BTreeMap::new();
        let is_fair = policy.order == QueueOrder::Fairshare;
        for jobs in queued {
            let next = known.len();
            let user = *known.entry((jobs.workspace, jobs.user)).or_insert(next);
            let team = if is_fair { jobs.workspace } else { "" };
            let turn = (jobs.rank, user, lanes.len());
            turns.entry(team).or_default().push(turn);
            lanes.push(Lane {
                user,
                all: jobs.streams,
                streams: Vec::new(),
                heads: BinaryHeap::new(),
            });
        }
        let needs_usage = known.len() > 1 && (is_fair || policy.order == QueueOrder::Multifactor);
        let mut known: Vec<((&str, &str), usize)> = known.into_iter().collect();
        known.sort_unstable_by_key(|(_, user)| *user);
        let users = known.into_iter().map(|((workspace, name), _)| User {
            workspace,
            history: state.indexes.user_histories.history(workspace, name),
            usage: if needs_usage {
                recent_usage(state, cluster, (workspace, name), now.seconds)
            } else {
                0.0
            },
            ahead: 0.0,
            is_skipped: false,
        });
        let users: Vec<User<'a>> = users.collect();
        let mut order = Self {
            order: policy.order,
            max_penalty: policy.max_set_back as f64,
            hardware,
            now: now.seconds,
            mean_usage: users.iter().map(|user| user.usage).sum::<f64>()
                / users.len().max(1) as f64,
            users,
            lanes,
            teams: Vec::new(),
            promoted,
            promoted_read: 0,
            last_user: None,
        };
        let teams = (turns.len() > 1).then(|| Teams::of(state, cluster, planned));
        for (workspace, lanes) in turns {
            let team = teams.as_ref().map(|teams| teams.get(workspace));
            let turns = lanes.into_iter();
            let turns =
                turns.map(|(rank, user, lane)| Reverse((rank, order.usage(user), None, lane)));
            let turns = turns.collect();
            order.teams.push((team.unwrap_or_default(), turns));
        }
        order
    }

    /// Leaves out all further jobs of the user whose job was returned last.
    pub(crate) fn skip_user(&mut self) {
        if let Some(user) = self.last_user.and_then(|user| self.users.get_mut(user)) {
            user.is_skipped = true;
        }
    }

    /// Whether a job is still to come that this one must not overtake: one of a higher priority,
    /// one for which others were preempted, or one of another workspace below its guarantee.
    pub(super) fn has_protected_job(&mut self, waits: &Waiting<'_>) -> bool {
        let (own, workspace) = (waits.job.queue_key().0, workspace_of(waits.job.name()));
        let mut promoted = self.promoted.iter().skip(self.promoted_read);
        promoted.any(|(other, is_above_all)| *is_above_all || other.job.queue_key().0 < own)
            || (0..self.teams.len()).any(|team| {
                self.first_of(team).is_some_and(|(rank, _, _, lane)| {
                    let user = self.lanes.get(lane).and_then(|it| self.users.get(it.user));
                    rank < own
                        || self
                            .teams
                            .get(team)
                            .is_some_and(|it| it.0.is_below_guarantee())
                            && user.is_some_and(|user| user.workspace != workspace)
                })
            })
    }

    /// The usage that orders a user's next job.
    fn usage(&self, user: usize) -> u64 {
        let user = self.users.get(user);
        let user = user.filter(|_| self.order == QueueOrder::Fairshare);
        user.map_or(0, |user| (user.usage + user.ahead).ceil() as u64)
    }

    /// The position of a lane's next job.
    fn peek(&mut self, index: usize) -> Option<Position> {
        let lane = self.lanes.get_mut(index)?;
        if lane.streams.is_empty() {
            let streams = lane.all.values().flat_map(BTreeMap::values);
            lane.streams = streams.map(|jobs| (None, jobs.iter())).collect();
            for stream in 0..lane.streams.len() {
                self.advance(index, stream);
            }
        }
        let Reverse((position, _)) = self.lanes.get(index)?.heads.peek()?;
        Some(*position)
    }

    /// Moves to the next job of a stream.
    fn advance(&mut self, lane: usize, stream: usize) -> Option<()> {
        let jobs = self.lanes.get_mut(lane)?;
        let user = self.users.get(jobs.user)?;
        let is_promoted = |entry: &Entry| {
            let mut promoted = self.promoted.iter();
            promoted.any(|(waits, _)| std::ptr::eq(waits.job, &entry.job))
        };
        let rest = &mut jobs.streams.get_mut(stream)?.1;
        let (age, entry) = rest.find(|(_, entry)| !is_promoted(entry))?;
        let waits = entry.waiting(user.history, self.hardware.gpus_of_a_node);
        let position = (self.value(entry, &waits, user) as i64, *age);
        let jobs = self.lanes.get_mut(lane)?;
        jobs.streams.get_mut(stream)?.0 = Some(waits);
        jobs.heads.push(Reverse((position, stream)));
        Some(())
    }

    /// What the policy makes of a job: the lowest value goes first.
    fn value(&self, entry: &Entry, waits: &Waiting<'_>, user: &User<'_>) -> f64 {
        let (made, seconds) = (entry.made as f64, waits.length.typical as f64);
        let size = f64::from(waits.gpus.max(entry.shape.nodes));
        match self.order {
            QueueOrder::Fifo => 0.0,
            QueueOrder::Fairshare | QueueOrder::Unspecified => {
                made + (seconds * PENALTY).min(self.max_penalty)
            }
            QueueOrder::Leastattained => made + (seconds * size * PENALTY).min(self.max_penalty),
            QueueOrder::Multifactor => {
                let age = self.now.saturating_sub(entry.made).max(0) as f64;
                let factors = [
                    (age / FULL_AGE_S).min(1.0),
                    (-user.usage / self.mean_usage.max(1.0)).exp2(),
                    (size / f64::from(self.hardware.size.max(1))).min(1.0),
                ];
                let sum: f64 = factors.iter().zip(WEIGHTS).map(|(f, w)| f * w).sum();
                // The greatest sum first; thousandths tell more jobs apart.
                -(sum * 1_000.0)
            }
        }
    }

    /// The turn of a team's next job.
    fn first_of(&mut self, team: usize) -> Option<Turn> {
        loop {
            let Reverse(turn) = *self.teams.get(team)?.1.peek()?;
            let (rank, noted, position, lane) = turn;
            let user = self.lanes.get(lane)?.user;
            if self.users.get(user)?.is_skipped {
                self.teams.get_mut(team)?.1.pop();
                continue;
            }
            // Jobs of another priority may have added to the usage.
            let usage = self.usage(user);
            if position.is_some() && usage == noted {
                return Some(turn);
            }
            let position = self.peek(lane);
            let turns = &mut self.teams.get_mut(team)?.1;
            turns.pop();
            if position.is_some() {
                turns.push(Reverse((rank, usage, position, lane)));
            }
        }
    }

    /// The team whose job is next in the normal order, and that job's turn.
    fn first(&mut self) -> Option<(usize, Turn)> {
        let turns = (0..self.teams.len()).filter_map(|index| {
            let turn = self.first_of(index)?;
            let team = self.teams.get(index)?.0;
            Some((!team.is_below_guarantee(), turn.0, team.load(), turn, index))
        });
        turns.min().map(|(.., turn, team)| (team, turn))
    }
}

impl<'a> Iterator for QueueIter<'a> {
    type Item = Waiting<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let first = self.first();
        if let Some((waits, is_above_all)) = self.promoted.get(self.promoted_read).copied()
            && (is_above_all || first.is_none_or(|(_, turn)| waits.job.queue_key().0 <= turn.0))
        {
            self.promoted_read += 1;
            self.last_user = None;
            return Some(waits);
        }
        let (team, (rank, _, _, index)) = first?;
        let lane = self.lanes.get_mut(index)?;
        let Reverse((_, stream)) = lane.heads.pop()?;
        let (waits, user) = (lane.streams.get_mut(stream)?.0.take()?, lane.user);
        self.advance(index, stream);
        self.last_user = Some(user);
        // A job that can never run takes no turn from its user or its workspace.
        if !self.hardware.bounds.excludes(&waits.shape) {
            self.users.get_mut(user)?.ahead += waits.takes() as f64;
            self.teams.get_mut(team)?.0.held += i64::from(waits.gpus.max(1));
        }
        let (usage, position) = (self.usage(user), self.peek(index));
        let turns = &mut self.teams.get_mut(team)?.1;
        turns.pop();
        if position.is_some() {
            turns.push(Reverse((rank, usage, position, index)));
        }
        Some(waits)
    }
}

impl Entry {
    /// `history`: that of its user.
    pub(crate) fn waiting(
        &self,
        history: Option<&UserHistory>,
        gpus_of_a_node: u32,
    ) -> Waiting<'_> {
        let gpus = self.shape.gpus(gpus_of_a_node);
        Waiting {
            job: &self.job,
            shape: self.shape,
            gpus,
            length: ExpectedRunTime::after(history.and_then(|it| it.run_times(gpus)), self.limit)
                .with_grace_of(self.job.model()),
        }
    }
}
