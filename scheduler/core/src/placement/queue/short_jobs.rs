//! Starts one short job or trial of each user out of turn: on free GPUs, ahead of the other jobs of
//! its priority.
//!
//! Such a job reserves and preempts nothing. It comes after all jobs that it must not overtake, and
//! respects what they keep. The jobs that it overtakes then reserve its nodes, if that lets them
//! start sooner. Their reservations record the delay, and their room is closed to the next short
//! jobs. So these delay a reserved job by one short time at most.
//!
//! A job that the ordinary walk starts anyway does not start out of turn. The starts have a plan of
//! their own, and the next plan does the ordinary walk.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::Job;
use trainyard_shared::job::set;
use trainyard_store::v1::{QueueReservations, Start};

use super::order::{QueueIter, Waiting, recent_usage};
use super::preemption::fits_without;
use super::reservations::NewReservation;
use super::walk::{Decision, LOOKED_AT, Walk, out_of_turn};
use crate::model::capacity::{Part, Shape};
use crate::model::job::workspace_of;
use crate::model::levels::Feature;
use crate::model::run_time::{ENDING_S, EndBasis, limit_class};
use crate::placement::run_time::ExpectedRunTime;
use crate::placement::start;
use crate::rules::admission::Admission;
use crate::state::index::fleet::Held;
use crate::state::index::queue::QueueIndex;
use crate::state::jobs::shared_job::SharedJob;

/// Most starts out of turn in one plan.
const MAX_STARTS: usize = 64;

/// A job that may start out of turn, with the length of that run.
#[derive(Debug, Clone, Copy)]
struct Candidate<'a> {
    waits: Waiting<'a>,
    is_trial: bool,
}

/// A job that short ones have delayed and that is about to start, with the places of its nodes.
type Due<'a> = (Waiting<'a>, Vec<usize>);

impl<'a> Walk<'a> {
    /// The starts out of turn, with the reservations that follow from them. To be called before the
    /// walk has begun. `is_unplaced` is false for a job that starts in another cluster.
    pub(crate) fn overtake(
        &self,
        admission: &Admission,
        mut is_unplaced: impl FnMut(&'a SharedJob) -> bool,
    ) -> Option<(Vec<Start>, Option<QueueReservations>)> {
        let mut candidates = self.candidates();
        candidates.retain(|it| is_unplaced(it.waits.job));
        if candidates.is_empty() {
            return None;
        }
        let (mut walk, mut left) = (self.clone(), admission.clone());
        let mut queue = self.queue(admission.now());
        let due = self.due(admission);
        let mut starts = walk.start_first((candidates, &due), &mut queue, &mut left);
        let placed: BTreeSet<String> = starts.iter().map(|start| start.job.clone()).collect();
        self.remove_ordinary(&mut starts, admission);
        if starts.is_empty() {
            return None;
        }
        while walk.blocked.len() < self.policy.depth
            && let Some(waits) = queue.find(|waits| !placed.contains(waits.job.name()))
        {
            walk.next(&waits, &mut left);
        }
        walk.keep(self.policy.depth);
        let mut kept = walk.remembered(&left);
        // The ordinary starts of this walk are left to the next plan.
        if let Some(kept) = &mut kept {
            let stored = self.stored().into_iter().flat_map(|it| &it.reservations);
            let due = stored.filter(|old| walk.started.iter().any(|it| it.job.name() == old.job));
            kept.reservations.splice(..0, due.cloned());
        }
        Some((starts, kept))
    }

    /// New reservations, if short jobs have begun to delay one more job, and no job starts. This
    /// must be stored before they end, or the next ones would take their place.
    pub(crate) fn close_in(&self, admission: &Admission) -> Option<QueueReservations> {
        if self.overtaken.is_empty() {
            return None;
        }
        let (walk, admission, starting) = self.look_ahead(admission);
        let mut delayed = walk.made.iter().filter(|made| walk.is_overtaken(made));
        if !starting.is_empty() || delayed.all(|made| self.was_overtaken(&made.waits)) {
            return None;
        }
        walk.remembered(&admission)
    }

    /// Whether the job is expected to start when the short jobs have ended, and one that started
    /// out of turn has a node which it could use.
    pub(super) fn is_overtaken(&self, made: &NewReservation<'a>) -> bool {
        let is_short = |held: &Held| match held.run.ends {
            EndBasis::Soon(_) => true,
            EndBasis::ByLimit(limit) => limit <= self.policy.short,
            EndBasis::AsEarlier(_) => false,
        };
        let mut nodes = (self.overtaken.iter()).filter_map(|place| self.room.fleet_node(*place));
        made.reservation.from <= self.end_of_short_jobs()
            && nodes.any(|node| {
                fits_without(node, made.waits.shape.part, |job| {
                    (node.held.iter()).any(|held| *held.run.job == *job && is_short(held))
                })
            })
    }

    fn due(&self, admission: &Admission) -> Vec<Due<'a>> {
        let mut stored = self.stored().into_iter().flat_map(|it| &it.reservations);
        if !stored.any(|reserved| reserved.was_overtaken) {
            return Vec::new();
        }
        let (walk, _, mut due) = self.look_ahead(admission);
        let soon = (walk.made.iter()).filter(|it| it.reservation.from <= self.end_of_short_jobs());
        due.extend(soon.map(|made| (made.waits, made.reservation.spots.clone())));
        due.retain(|(waits, _)| self.was_overtaken(waits));
        due
    }

    /// An ordinary walk, as far as jobs get reservations. Also returns the jobs that start in it.
    fn look_ahead(&self, admission: &Admission) -> (Self, Admission, Vec<Due<'a>>) {
        let (mut walk, mut admission, mut starting) = (self.clone(), admission.clone(), Vec::new());
        let mut queue = self.queue(admission.now()).take(LOOKED_AT);
        while walk.blocked.len() < self.policy.depth
            && let Some(waits) = queue.next()
        {
            if let Decision::Starts(nodes) = walk.next(&waits, &mut admission) {
                let places = nodes.iter().filter_map(|it| self.room.place_of(&it.node));
                starting.push((waits, places.collect()));
            }
        }
        walk.keep(self.policy.depth);
        (walk, admission, starting)
    }

    /// The second by which a job that starts out of turn now has left its nodes.
    pub(super) fn end_of_short_jobs(&self) -> i64 {
        self.now.saturating_add(self.policy.short + ENDING_S)
    }

    /// The seconds of a trial, if this cluster has them.
    pub(crate) fn short_time(&self) -> Option<i64> {
        Some(self.policy.short).filter(|it| *it > 0 && self.state.has_feature(Feature::SHORT_JOBS))
    }

    /// Whether the job's own time limit lets it start out of turn.
    pub(crate) fn is_short(&self, waits: &Waiting<'_>) -> bool {
        waits.length.at_most() <= self.policy.short && set::name(waits.job.model()).is_none()
    }

    /// The jobs that fit the free GPUs, of the users who have none running out of turn. The order
    /// is by priority and usage; a user's trials come before their short jobs, and then the oldest.
    fn candidates(&self) -> Vec<Candidate<'a>> {
        let index = self.state.indexes.queue_indexes.get(&self.cluster.name);
        let Some((index, short)) = index.zip(self.short_time()) else {
            return Vec::new();
        };
        let fits = |job: &Job, shape: &Shape| {
            self.room.has(shape)
                || (job.spec.iter().flat_map(Shape::choices)).any(|shape| self.room.has(&shape))
        };
        let trials = index.trials().filter(|it| fits(it.job.model(), &it.shape));
        let trials = trials.map(|entry| self.waiting(entry));
        let candidate = |mut waits: Waiting<'a>| {
            let is_trial = !self.is_short(&waits);
            if is_trial {
                waits.length = ExpectedRunTime::after(None, Some(short));
            }
            Candidate { waits, is_trial }
        };
        let mut all: Vec<_> = trials
            .chain(self.short_jobs(index))
            .map(candidate)
            .collect();
        let served: BTreeSet<&str> =
            (out_of_turn(self.state, self.cluster).map(|job| &*job.user)).collect();
        all.retain(|Candidate { waits, .. }| {
            let mut restarts = self.restarts.pending.iter();
            !served.contains(&*waits.job.model().user)
                && !self.has_claim(waits)
                && restarts.all(|restart| restart.job.name() != waits.job.name())
        });
        all.sort_by_cached_key(|Candidate { waits, .. }| {
            let user = (workspace_of(waits.job.name()), &*waits.job.model().user);
            let usage = recent_usage(self.state, self.cluster, user, self.now) as u64;
            let has_asked = waits.job.awaits_trial();
            (
                waits.job.queue_key().0,
                usage,
                !has_asked,
                waits.job.order_key(),
            )
        });
        all
    }

    /// The oldest short job of each stream whose shape fits the free GPUs.
    fn short_jobs(&self, index: &'a QueueIndex) -> Vec<Waiting<'a>> {
        let short = self.policy.short;
        let shapes: BTreeSet<&Shape> = (index.shapes())
            .filter(|(_, limits)| limits.least_limit().is_some_and(|limit| limit <= short))
            .filter_map(|(shape, _)| self.room.has(shape).then_some(shape))
            .collect();
        let lanes = index.by_user().take_while(|_| !shapes.is_empty());
        lanes
            .flat_map(|jobs| {
                jobs.streams
                    .iter()
                    .filter(|(shape, _)| shapes.contains(shape))
            })
            .flat_map(|(_, classes)| classes.range(..=limit_class(Some(short))))
            .filter_map(|(_, stream)| {
                let entries = stream.values();
                let brief = entries.filter(|entry| entry.limit.is_some_and(|limit| limit <= short));
                brief
                    .map(|entry| self.waiting(entry))
                    .find(|waits| self.is_short(waits))
            })
            .collect()
    }

    /// Places one candidate of each user, as soon as the queue has no job left that it must not
    /// overtake.
    fn start_first(
        &mut self,
        (mut candidates, due): (Vec<Candidate<'a>>, &[Due<'a>]),
        queue: &mut QueueIter<'a>,
        admission: &mut Admission,
    ) -> Vec<Start> {
        let (mut starts, mut served) = (Vec::new(), BTreeSet::new());
        while !candidates.is_empty() {
            let is_done = self.is_done(admission);
            for candidate in
                candidates.extract_if(.., |it| is_done || !queue.has_protected_job(&it.waits))
            {
                let user = &candidate.waits.job.model().user;
                if starts.len() < MAX_STARTS
                    && !served.contains(user)
                    && let Some(start) = self.start_out_of_turn(candidate, due, admission)
                {
                    served.insert(user);
                    starts.push(start);
                }
            }
            let Some(waits) = (!candidates.is_empty()).then(|| queue.next()).flatten() else {
                break;
            };
            candidates.retain(|it| it.waits.job.name() != waits.job.name());
            if starts.iter().all(|start| start.job != waits.job.name()) {
                self.next(&waits, admission);
            }
        }
        starts
    }

    fn start_out_of_turn(
        &mut self,
        candidate: Candidate<'a>,
        due: &[Due<'a>],
        admission: &mut Admission,
    ) -> Option<Start> {
        let waits = &candidate.waits;
        if !self.room.has(&waits.shape) && !waits.has_choices() {
            return None;
        }
        self.note_models(admission);
        self.hold_restarts(waits, admission);
        // Retries and preemptors need their quota as well as their nodes.
        let mut left = admission.clone();
        for (restart, _) in &self.restarts.held {
            let shape = restart.job.model().spec.as_ref().map(Shape::of);
            let gpus = shape.map_or(0, |shape| shape.gpus(self.room.gpus_of_a_node()));
            left.take_queued(restart.job, gpus);
        }
        for claim in self.made.iter().filter(|made| made.is_claim) {
            left.take_queued(claim.waits.job, claim.waits.gpus);
        }
        if self.never_fits(waits) || self.limit(waits, &left).is_some() {
            return None;
        }
        self.closed = Some(self.nodes_needed_by(due, waits));
        let placed = self.place_admitted(waits, &left);
        self.closed = None;
        let (started, nodes) = placed?;
        self.note_start(started, &nodes, admission);
        // It makes no job overdue.
        self.started.pop();
        let places = nodes
            .iter()
            .filter_map(|part| self.room.place_of(&part.node));
        self.overtaken.extend(places);
        let seconds = u32::try_from(self.policy.short).unwrap_or(u32::MAX);
        Some(Start {
            out_of_turn: true,
            trial_seconds: if candidate.is_trial { seconds } else { 0 },
            ..start(waits.job, nodes)
        })
    }

    /// The nodes on which this job would take room from a due one.
    fn nodes_needed_by(&self, due: &[Due<'a>], waits: &Waiting<'a>) -> Vec<&'a str> {
        let mut needed: BTreeMap<usize, Part> = BTreeMap::new();
        for (other, places) in due {
            for place in places
                .iter()
                .copied()
                .filter(|_| other.job.name() != waits.job.name())
            {
                let part = needed.entry(place).or_insert(waits.shape.part);
                *part = part.and(other.shape.part);
            }
        }
        let closed = needed.into_iter().filter(|(place, part)| {
            waits.has_choices() || part.whole_node || !part.is_in(self.room.free_of(*place))
        });
        closed
            .filter_map(|(place, _)| Some(&*self.room.fleet_node(place)?.name))
            .collect()
    }

    /// Removes the starts of the jobs that the ordinary walk starts too.
    fn remove_ordinary(&self, starts: &mut Vec<Start>, admission: &Admission) {
        if starts.is_empty() {
            return;
        }
        let (mut walk, mut admission) = (self.clone(), admission.clone());
        for waits in self.queue(admission.now()) {
            if starts.is_empty() || walk.is_done(&admission) {
                break;
            }
            if let Decision::Starts(_) = walk.next(&waits, &mut admission) {
                starts.retain(|start| start.job != waits.job.name());
            }
        }
    }
}
