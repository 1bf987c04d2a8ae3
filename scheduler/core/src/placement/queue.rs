//! Stage 5, the walk through a cluster's queue: who starts now, and who waits while others pass.
//!
//! A job that does not fit now holds a reservation: nodes that are kept for it from the time at which they are expected to be free. A job
//! behind it starts before it only if it is gone by then, or needs none of them. So many jobs hold one as the policy says; with 0 nobody
//! passes. Plans and explanations come from this same walk.
//!
//! - A reservation that rests on a mere guess, because nothing is known of the jobs that run, binds nobody for the first hour of waiting.
//! - After a day of waiting it is firm: who wants to pass must be gone by its own time limit, and not only by what such jobs usually take.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::store::v1::{Preemption, StartNode};
use trainyard_proto::v1::{Cluster, EstimateBasis, NodeState, blocker::Reason};

use super::bounds::Bounds;
use super::claims::claim;
use super::length::Length;
use super::line::{Lengths, Line, Shape};
use super::order::{Hardware, InOrder, Waiting};
use super::policy::Policy;
use super::preempt::give_way;
use super::reserved::Reserved;
use super::room::{Hold, Reservation, Room};
use super::selection::Selection;
use super::suspects::{Suspects, storage_pause};
use crate::admission::Admission;
use crate::capacity::Part;
use crate::facts::workspace_of;
use crate::levels::Level;
use crate::state::State;

/// Seconds for which a reservation that rests on a guess binds nobody.
const GUESS_BINDS_AFTER_S: i64 = 3600;
/// Seconds of waiting after which a reservation is firm.
const FIRM_AFTER_S: i64 = 24 * 3600;
/// Jobs before the one in question whose reservations an estimate counts in one by one.
const LOOKED_AT: usize = 256;
/// Jobs in a row that do not start before the walk looks whether any other could.
const PATIENCE: u32 = 8;

/// See the module.
#[derive(Debug, Clone)]
pub(crate) struct Walk<'a> {
    state: &'a State,
    cluster: &'a str,
    now: i64,
    policy: Policy,
    bounds: Bounds,
    pub(crate) room: Room<'a>,
    suspects: Suspects<'a>,
    pub(crate) reserved: Reserved<'a>,
    pub(crate) selection: Selection<'a>,
    /// The first jobs that do not fit: they hold, or are to get, a reservation.
    blocked: Vec<Waiting<'a>>,
    /// GPU-seconds that the others will take.
    beyond: i64,
    /// Of them, those whose room is kept already. It is only computed when somebody could pass.
    kept: usize,
    /// The latest time from which room is kept.
    latest: i64,
    /// What did not fit: expected length and limit, by part, number of nodes and hardware requirements. What is as long or longer will not either.
    failed: BTreeMap<(Part, u32, usize), (i64, i64)>,
    /// What jobs of the queue ask for that could still start, with how long the shortest of them takes. `None`: nobody has looked.
    hopeful: Option<Vec<(Shape, Length)>>,
    /// Jobs since the last that started.
    in_vain: u32,
}

/// What the walk found for a job.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Found {
    /// It starts.
    Starts(Vec<StartNode>),
    /// It waits for a limit, and holds no reservation.
    Limited(Reason),
    /// The cluster will never have what it asks for; it blocks nobody.
    NeverFits,
    /// It waits for nodes, or for the jobs before it.
    Waits,
}

impl<'a> Walk<'a> {
    /// Begins with the nodes of the cluster as they are; see [`Room::new`].
    pub(crate) fn new(
        state: &'a State,
        cluster: &'a Cluster,
        now: &Timestamp,
        absent: impl Fn(&str) -> bool,
    ) -> Self {
        Self {
            state,
            cluster: &cluster.name,
            now: now.seconds,
            policy: Policy::of(cluster),
            bounds: Bounds::of(state, cluster),
            room: Room::new(state, &cluster.name, now, absent),
            suspects: Suspects::new(state, &cluster.name, now.seconds),
            reserved: Reserved::new(state, &cluster.name, now),
            selection: Selection::new(state, cluster),
            blocked: Vec::new(),
            beyond: 0,
            kept: 0,
            latest: 0,
            failed: BTreeMap::new(),
            hopeful: None,
            in_vain: 0,
        }
    }

    /// The jobs that wait, the first to start first.
    pub(crate) fn queue(&self, now: &Timestamp) -> InOrder<'a> {
        let hardware = Hardware {
            gpus_of_a_node: self.room.gpus_of_a_node(),
            size: self.room.size(),
        };
        InOrder::new(self.state, self.cluster, &self.policy, hardware, now)
    }

    /// Whether no further job can start.
    pub(crate) fn is_over(&self) -> bool {
        self.room.is_full() || self.policy.depth == 0 && !self.blocked.is_empty()
    }

    /// Whether there is no room for any job of the queue, whatever is kept for others. Much cheaper than to put them in order.
    pub(crate) fn fits_nobody(&self) -> bool {
        let line = self.state.indexes.lines.get(self.cluster);
        let mut shapes = line.into_iter().flat_map(Line::shapes);
        !shapes.any(|(shape, _)| self.room.has(shape))
    }

    /// Whether none of the jobs that have not come up yet can start. It looks only after several have not, and then ever more seldom.
    pub(crate) fn is_hopeless(&mut self, admission: &Admission) -> bool {
        if self.in_vain < PATIENCE || !self.in_vain.is_power_of_two() {
            return false;
        }
        // Room shrinks as a plan grows: what could not start will not either.
        let gpus_of_a_node = self.room.gpus_of_a_node();
        let has_room = |shape: &Shape| {
            let gpus = shape.gpus(gpus_of_a_node);
            let has_left = |team| admission.has_left(self.state, team, gpus).is_ok();
            self.room.has(shape) && self.state.workspaces_on(self.cluster).any(has_left)
        };
        let mut hopeful = match self.hopeful.take() {
            Some(mut hopeful) => {
                hopeful.retain(|(shape, _)| has_room(shape));
                hopeful
            }
            None => {
                let line = self.state.indexes.lines.get(self.cluster);
                let shapes = line.into_iter().flat_map(Line::shapes);
                shapes
                    .filter(|(shape, _)| !self.bounds.excludes(shape) && has_room(shape))
                    .map(|(shape, lengths)| (*shape, self.shortest(shape, lengths)))
                    .collect()
            }
        };
        if !hopeful.is_empty() {
            self.keep(self.policy.depth);
            hopeful.retain(|(shape, length)| self.could_start(shape, *length, &[]));
        }
        let is_hopeless = hopeful.is_empty();
        self.hopeful = Some(hopeful);
        is_hopeless
    }

    /// No job of this shape takes less.
    fn shortest(&self, shape: &Shape, lengths: &Lengths) -> Length {
        let workspace = workspace_of(self.cluster);
        let gpus = shape.gpus(self.room.gpus_of_a_node());
        let limited = lengths
            .least_limit()
            .map(|own| Length::after(None, Some(own)));
        let unlimited = lengths.unlimited().map(|user| {
            let habit = self.state.indexes.habits.habit(workspace, user);
            Length::after(habit.and_then(|habit| habit.run_time(gpus)), None)
        });
        let all = limited.into_iter().chain(unlimited);
        let shortest = all.reduce(|one, other| Length {
            limit: one.limit.min(other.limit),
            expected: one.expected.min(other.expected),
            ..one
        });
        shortest.unwrap_or_else(|| Length::after(None, None))
    }

    /// Looks at the next job of the queue.
    pub(crate) fn next(&mut self, waits: &Waiting<'a>, admission: &mut Admission) -> Found {
        let found = self.find(waits, admission);
        if matches!(found, Found::Limited(_) | Found::Waits) {
            claim(self.state, self.cluster, waits, admission);
        }
        self.in_vain = match found {
            Found::Starts(_) => 0,
            Found::Limited(_) | Found::NeverFits | Found::Waits => self.in_vain.saturating_add(1),
        };
        found
    }

    fn find(&mut self, waits: &Waiting<'a>, admission: &mut Admission) -> Found {
        let spec = waits.job.model().spec.as_ref();
        if self.bounds.excludes(&waits.shape) || self.selection.excludes(spec) {
            return Found::NeverFits;
        }
        if let Err(reason) =
            admission.admits_queued(self.state, self.cluster, waits.job, waits.gpus)
        {
            return Found::Limited(reason);
        }
        if let Some(pause) = storage_pause(waits.job.model(), self.now) {
            return Found::Limited(Reason::WaitingForStorage(pause));
        }
        match self.place(waits) {
            Some(nodes) => {
                admission.take_queued(waits.job, waits.gpus);
                Found::Starts(nodes)
            }
            None => {
                if self.blocked.len() < self.policy.depth.max(LOOKED_AT) {
                    self.blocked.push(*waits);
                } else {
                    self.beyond = self.beyond.saturating_add(takes(waits));
                }
                Found::Waits
            }
        }
    }

    fn place(&mut self, waits: &Waiting<'a>) -> Option<Vec<StartNode>> {
        if self.is_over() {
            return None;
        }
        let Length {
            expected, limit, ..
        } = waits.length;
        let (group, unsuitable) = self.selection.group(waits.job.model().spec.as_ref());
        let shape = (waits.shape.part, waits.shape.fewest, group);
        let failed = self.failed.get(&shape);
        if failed.is_some_and(|(least, lowest)| expected >= *least && limit >= *lowest) {
            return None;
        }
        // Nothing needs to be kept for others before somebody could take it.
        if self.room.has(&waits.shape) {
            self.keep(self.policy.depth);
            let name = waits.job.name();
            let mut avoided = self.avoided(waits);
            let required = avoided.len();
            avoided.extend(self.suspects.last_choices(waits.job.model(), &waits.shape));
            let mut place = |avoided: &[&str]| {
                let allowed = |node: &str| !avoided.contains(&node);
                (self.room).place(name, &waits.shape, self.now, waits.length, allowed)
            };
            let mut placed = place(&avoided);
            if placed.is_none() && avoided.len() > required {
                avoided.truncate(required);
                placed = place(&avoided);
            }
            if placed.is_some() || avoided.len() > unsuitable {
                return placed;
            }
        }
        self.failed.insert(shape, (expected, limit));
        None
    }

    /// Nodes on which the job does not start, even if it has to wait for others. If too few others could take it, only its hardware
    /// requirements, quarantines and reservations count.
    pub(crate) fn avoided(&self, waits: &Waiting<'a>) -> Vec<&'a str> {
        let mut avoided = self.selection.unsuitable(waits.job.model().spec.as_ref());
        avoided.extend(self.suspects.closed(waits.job.model()));
        let reserved = self.reserved.against(waits.job.name(), waits.length.limit);
        avoided.extend(reserved.map(|(node, _)| node));
        let closed = avoided.len();
        avoided.extend(self.suspects.avoided(waits.job.model()));
        if avoided.len() > closed && !self.has_others(&waits.shape, &avoided) {
            avoided.truncate(closed);
        }
        avoided
    }

    /// Whether enough nodes other than the `avoided` ones could take such a job once their running jobs have ended.
    fn has_others(&self, shape: &Shape, avoided: &[&str]) -> bool {
        // A node that is silent, or is being set up or cleaned, usually accepts jobs again soon.
        let returns_soon = |name: &str| {
            self.state.nodes.get(name).is_some_and(|node| {
                !node.leaving && matches!(node.state(), NodeState::Preparing | NodeState::Cleaning)
            })
        };
        let others = self.room.open_nodes().filter(|node| {
            (node.serves || returns_soon(&node.name))
                && shape.part.is_within(node.size)
                && !avoided.contains(&&*node.name)
        });
        let fewest = usize::try_from(shape.fewest).unwrap_or(usize::MAX);
        others.take(fewest).count() >= fewest
    }

    /// Keeps room for the first `depth` of the blocked jobs.
    fn keep(&mut self, depth: usize) {
        let waiting = self.blocked.iter().take(depth).skip(self.kept);
        let waiting: Vec<Waiting<'a>> = waiting.copied().collect();
        for waits in waiting {
            self.kept += 1;
            let avoided = self.avoided(&waits);
            let earliest = (self.room).earliest(&waits.shape, self.now, waits.length, &avoided);
            let Some(reservation) = earliest else {
                continue;
            };
            let since = waits.job.model().execution_state_transition_time;
            let since = since.unwrap_or_default();
            let waited = self.now.saturating_sub(since.seconds);
            let hold = match reservation.basis {
                _ if waited >= FIRM_AFTER_S => Hold::Firm,
                EstimateBasis::Guess if waited < GUESS_BINDS_AFTER_S => Hold::Loose,
                _ => Hold::Fair,
            };
            self.room.keep(waits.job.name(), &reservation, hold);
            self.latest = self.latest.max(reservation.from);
        }
    }

    /// Whether running jobs may have to give way to a job of this queue.
    pub(crate) fn preempts(&self) -> bool {
        self.policy.gives_way_after.is_some() && self.state.feature_level() >= Level::PREEMPTION
    }

    /// The running jobs that give way to one that waits.
    pub(crate) fn give_way(&self, waits: &Waiting<'a>) -> Vec<Preemption> {
        let after = self.policy.gives_way_after.unwrap_or(i64::MAX);
        let avoided = self.avoided(waits);
        give_way(self.state, &self.room, waits, &avoided, after, self.now)
    }

    /// Keeps room for those before a job that waits, which the walk has just come to: what it would have to respect now.
    pub(crate) fn keep_before(&mut self, waits: &Waiting<'a>) {
        match self.blocked.last() {
            Some(last) if std::ptr::eq(last.job, waits.job) => {
                self.blocked.pop();
            }
            _ => self.beyond -= takes(waits),
        }
        self.keep(self.policy.depth);
    }

    /// Whether a job like this could start now beside all that is kept for others.
    pub(crate) fn could_start(&self, shape: &Shape, length: Length, avoided: &[&str]) -> bool {
        let allowed = |node: &str| !avoided.contains(&node);
        let choose = || self.room.choose(shape, self.now, length, allowed);
        !self.is_over() && choose().is_some()
    }

    /// When a job that waits is expected to start, if those before it start as soon as they can; `None`: the cluster has too few nodes. To
    /// be called after [`Walk::keep_before`].
    pub(crate) fn estimate(mut self, waits: &Waiting<'a>) -> Option<Reservation<'a>> {
        self.keep(LOOKED_AT);
        let avoided = self.avoided(waits);
        let mut found = (self.room).earliest(&waits.shape, self.now, waits.length, &avoided)?;
        if self.policy.depth == 0 {
            found.from = found.from.max(self.latest);
        }
        // The many jobs between are taken to fill the cluster one after the other.
        let between = self.beyond / i64::from(self.room.size().max(1));
        found.from = found.from.saturating_add(between);
        Some(found)
    }
}

/// GPU-seconds that the job will take.
fn takes(waits: &Waiting<'_>) -> i64 {
    let gpus = i64::from(waits.gpus.max(1));
    waits.length.typical.saturating_mul(gpus)
}
