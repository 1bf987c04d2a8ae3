//! The turn of a set in a cluster's queue. It comes with the first of the set's jobs, and decides
//! for all: they start together, or wait with one reservation from the time when the last fits.
//!
//! A set whose jobs all name this cluster is thus like one gang. [`super::spanning_sets`] decides
//! for the others before the walk.
//!
//! The components of a heterogeneous Slurm job wait for different nodes, as in Slurm, because
//! scripts let each listen on the same port. They share nodes only if the cluster has too few.

#![expect(
    clippy::result_large_err,
    reason = "waiting is an ordinary result here, and a box would cost an allocation for each set"
)]

use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::{NodeState, WaitingForSet};
use trainyard_store::v1::{Start, StartNode};

use super::order::Waiting;
use super::quota_claim::claim;
use super::walk::{Decision, Walk};
use crate::model::sets::runs_only_steps;
use crate::placement::nodes::fit::Reservation;
use crate::placement::nodes::packing::{self, arrange, cluster_at, difficulty};
use crate::rules::admission::Admission;
use crate::rules::admission::sets::FirstSet;
use crate::rules::scaling;
use crate::state::index::sets::ReadyJobs;

impl<'a> Walk<'a> {
    /// The jobs that start with this one in this cluster, in the order in which they choose nodes.
    pub(super) fn jobs_of_set(
        &self,
        waits: &Waiting<'a>,
        choice: Option<usize>,
    ) -> Vec<Waiting<'a>> {
        let jobs = self.state.indexes.sets.starting_with(waits.job.model());
        jobs.map_or_else(Vec::new, |jobs| self.jobs_here(jobs, choice.unwrap_or(0)))
    }

    pub(super) fn jobs_here(&self, jobs: &ReadyJobs, choice: usize) -> Vec<Waiting<'a>> {
        let queue = self.state.indexes.queue_indexes.get(&self.cluster.name);
        let here = jobs
            .values()
            .filter(|job| cluster_at(job, choice) == self.cluster.name);
        let mut here: Vec<_> = here
            .filter_map(|job| Some(self.waiting(queue?.get(job)?)))
            .collect();
        here.sort_by_key(|waits| difficulty(waits.job));
        here
    }

    pub(super) fn next_of_set(
        &mut self,
        waits: &Waiting<'a>,
        admission: &mut Admission,
    ) -> Decision {
        let sequence = waits.job.order_key().0;
        if !self.sets.decided.contains_key(&sequence) {
            let decided = self.decide_set(waits, admission);
            if decided
                .as_ref()
                .is_err_and(|decision| *decision != Decision::NeverFits)
            {
                admission.models.pass(waits.rank(), false);
                claim(self.state, &self.cluster.name, waits, admission);
            }
            self.sets.decided.insert(sequence, decided);
        }
        match self.sets.decided.get(&sequence) {
            Some(Ok(starts)) => {
                let own = starts.iter().find(|start| start.job == waits.job.name());
                Decision::Starts(own.map(|start| start.nodes.clone()).unwrap_or_default())
            }
            Some(Err(decision)) => decision.clone(),
            None => Decision::Waits,
        }
    }

    /// The starts of all jobs of this job's set. Returns them only once.
    pub(crate) fn take_starts(&mut self, waits: &Waiting<'a>) -> Vec<Start> {
        match self.sets.decided.get_mut(&waits.job.order_key().0) {
            Some(Ok(starts)) => std::mem::take(starts),
            Some(Err(_)) | None => Vec::new(),
        }
    }

    fn decide_set(
        &mut self,
        waits: &Waiting<'a>,
        admission: &mut Admission,
    ) -> Result<Vec<Start>, Decision> {
        let all = self.state.indexes.sets.starting_with(waits.job.model());
        let all = all.ok_or(Decision::NeverFits)?;
        if self.state.indexes.sets.is_spanning(waits.job.model()) {
            return self.follow_spanning(waits, all, admission);
        }
        let mut jobs = self.jobs_here(all, 0);
        let started = self.start_together(&mut jobs, admission);
        if started
            .as_ref()
            .is_err_and(|decision| *decision == Decision::Waits)
        {
            // Without backfill, such a set would stop the whole queue.
            if self.policy.depth == 0
                && self.blocked.is_empty()
                && !self.set_could_run(waits, admission)
            {
                return Err(Decision::NeverFits);
            }
            self.block(waits);
        }
        started
    }

    fn follow_spanning(
        &mut self,
        waits: &Waiting<'a>,
        all: &ReadyJobs,
        admission: &Admission,
    ) -> Result<Vec<Start>, Decision> {
        let spanning = &admission.spanning_sets;
        if spanning
            .starts
            .iter()
            .any(|start| start.job == waits.job.name())
        {
            return Ok(spanning.starts.clone());
        }
        // Otherwise its reservation would block the restarts for which its start has to wait.
        self.hold_restarts(waits, admission);
        if let Some(reason) = self.limit(waits, admission) {
            return Err(Decision::Limited(reason));
        }
        let message = match spanning.first {
            Some(first) if first.sequence != waits.job.order_key().0 => {
                "the set spans clusters, and only the first such set reserves nodes"
            }
            Some(first)
                if first.start.is_some() && !self.jobs_here(all, first.choice).is_empty() =>
            {
                self.sets.first = Some(first);
                self.block(waits);
                return Err(Decision::Waits);
            }
            Some(first) if first.is_behind => "its set is queued behind other jobs",
            Some(_) | None => "the jobs of its set do not all have nodes in their clusters",
        };
        Err(Decision::Limited(Reason::WaitingForSet(WaitingForSet {
            job: String::new(),
            message: message.to_owned(),
        })))
    }

    /// Whether a job's set waits only for other jobs to free nodes, and can reserve them.
    pub(super) fn set_could_run(&self, waits: &Waiting<'a>, admission: &Admission) -> bool {
        let (state, job) = (self.state, waits.job.model());
        let is_first = |first: FirstSet| first.sequence == job.sequence;
        (!state.indexes.sets.is_spanning(job)
            || admission.spanning_sets.first.is_some_and(is_first))
            && packing::could_start(state, job, admission.now())
    }

    /// Takes the nodes and the quota for all these jobs, or for none.
    pub(super) fn start_together(
        &mut self,
        jobs: &mut [Waiting<'a>],
        admission: &mut Admission,
    ) -> Result<Vec<Start>, Decision> {
        let (mut spots, mut wait) = (Vec::new(), None);
        for held in jobs
            .iter()
            .filter_map(|waits| self.hold_restarts(waits, admission))
        {
            spots.extend(held.spots);
            wait = wait.or(held.wait);
        }
        for waits in jobs.iter() {
            if self.never_fits(waits) && !waits.has_choices() {
                return Err(Decision::NeverFits);
            }
            if let Some(reason) = self.limit(waits, admission) {
                return Err(Decision::Limited(reason));
            }
        }
        let has_room = (!self.is_over() || !spots.is_empty())
            && jobs
                .iter()
                .all(|waits| waits.has_choices() || self.room.has(&waits.shape));
        spots.sort_unstable();
        spots.dedup();
        self.room.own_spots = spots;
        let has_choices = jobs.iter().any(Waiting::has_choices);
        let mut ways = [has_choices, false]
            .into_iter()
            .take(1 + usize::from(has_choices));
        let placed = has_room.then(|| {
            self.keep(self.policy.depth.max(1));
            let apart = is_heterogeneous(jobs)
                && (self.expects_nodes(jobs) || self.reserve_each(jobs, true, true).is_some());
            ways.find_map(|any_shape| {
                arrange(jobs, |jobs| {
                    self.place_together(jobs, any_shape, apart, admission)
                })
            })
        });
        self.room.own_spots.clear();
        let placed = placed
            .flatten()
            .ok_or_else(|| wait.map_or(Decision::Waits, Decision::Limited))?;
        let starts = placed.into_iter().map(|(waits, nodes)| {
            admission.models.pass(waits.rank(), true);
            self.note_start(waits, &nodes, admission);
            self.restarts.forget(waits.job);
            crate::placement::start(waits.job, nodes)
        });
        Ok(starts.collect())
    }

    /// Whether the cluster is getting nodes, and may have enough to give each job its own.
    fn expects_nodes(&self, jobs: &[Waiting<'a>]) -> bool {
        let needed = (jobs.iter().map(|waits| waits.shape.fewest)).fold(0, u32::saturating_add);
        let mut nodes = self.state.staying(&self.cluster.name);
        needed <= scaling::ceiling(self.cluster)
            && (self.may_grow || nodes.any(|node| node.state() == NodeState::Preparing))
    }

    /// Fails with the position of the job that does not fit, and then has taken nothing.
    fn place_together(
        &mut self,
        jobs: &[Waiting<'a>],
        any_shape: bool,
        apart: bool,
        admission: &Admission,
    ) -> Result<Vec<Placed<'a>>, usize> {
        let (models, failed) = (self.models.clone(), self.failed.clone());
        let mut placed: Vec<Placed<'a>> = Vec::new();
        self.room.start_trial();
        for waits in jobs {
            let found = if any_shape && waits.has_choices() {
                self.place_any_shape(waits, admission)
            } else {
                self.place(waits).map(|nodes| (*waits, nodes))
            };
            let Some((waits, nodes)) = found else { break };
            self.models.pass(waits.rank(), true);
            let parts = nodes.iter().map(|part| (&part.node, &part.gpus));
            self.models.take_parts(self.state, waits.job.model(), parts);
            if apart {
                let state = self.state;
                let taken = nodes.iter().filter_map(|part| state.nodes.get(&part.node));
                (self.sets.of_components).extend(taken.map(|node| &*node.name));
            }
            placed.push((waits, nodes));
        }
        self.sets.of_components.clear();
        self.models = models;
        let gpus = placed
            .iter()
            .map(|(waits, _)| waits.gpus)
            .fold(0, u32::saturating_add);
        let is_admitted = |waits: &Waiting<'a>| {
            !any_shape
                || admission
                    .admits_queued(self.state, &self.cluster.name, waits.job, gpus)
                    .is_ok()
        };
        let fits = placed.len() == jobs.len() && jobs.first().is_some_and(is_admitted);
        self.room.end_trial(fits);
        if fits {
            return Ok(placed);
        }
        if !placed.is_empty() {
            self.failed = failed;
        }
        Err(placed.len() % jobs.len().max(1))
    }

    /// Where each of these jobs can start, and from when on all can. `None`: there are too few
    /// nodes.
    pub(super) fn reserve_together(
        &mut self,
        jobs: &[Waiting<'a>],
        with_away: bool,
    ) -> Option<Vec<(Waiting<'a>, Reservation<'a>)>> {
        let apart = is_heterogeneous(jobs).then(|| self.reserve_each(jobs, with_away, true));
        let mut found = (apart.flatten()).or_else(|| self.reserve_each(jobs, with_away, false))?;
        let times = found.iter().map(|(_, it)| (it.from, it.ends_by_limit));
        let sequence = jobs.first()?.job.order_key().0;
        let elsewhere = self.sets.first.filter(|first| first.sequence == sequence);
        let (from, ends_by_limit) = times.chain(elsewhere.and_then(|first| first.start)).max()?;
        for (_, reservation) in &mut found {
            reservation.from = from.max(self.now.saturating_add(1));
            reservation.ends_by_limit = ends_by_limit;
        }
        Some(found)
    }

    /// A reservation for each job, from its own earliest time. With `apart`, no two share a node.
    fn reserve_each(
        &mut self,
        jobs: &[Waiting<'a>],
        with_away: bool,
        apart: bool,
    ) -> Option<Vec<(Waiting<'a>, Reservation<'a>)>> {
        arrange(&mut jobs.to_vec(), |jobs| {
            self.room.start_trial();
            let found = jobs.iter().enumerate().map(|(position, waits)| {
                let reservation = self.reserve(waits, with_away).ok_or(position)?;
                self.room.keep_for_trial(&reservation);
                if apart {
                    let spots = reservation.spots.iter();
                    let taken = spots.filter_map(|spot| self.room.fleet_node(*spot));
                    (self.sets.of_components).extend(taken.map(|node| &*node.name));
                }
                Ok((*waits, reservation))
            });
            let found = found.collect();
            self.sets.of_components.clear();
            self.room.end_trial(false);
            found
        })
    }

    /// The reservations of a blocked job: its own, or those of its set's jobs in this cluster.
    pub(super) fn reserve_all(
        &mut self,
        waits: &Waiting<'a>,
        with_away: bool,
    ) -> Vec<(Waiting<'a>, Reservation<'a>)> {
        if !waits.starts_with_set() {
            return Vec::from_iter(self.reserve(waits, with_away).map(|found| (*waits, found)));
        }
        let first = self
            .sets
            .first
            .filter(|first| first.sequence == waits.job.order_key().0);
        let jobs = self.jobs_of_set(waits, first.map(|first| first.choice));
        self.reserve_together(&jobs, with_away).unwrap_or_default()
    }
}

fn is_heterogeneous(jobs: &[Waiting<'_>]) -> bool {
    jobs.len() > 1 && jobs.iter().any(|waits| runs_only_steps(waits.job.model()))
}

type Placed<'a> = (Waiting<'a>, Vec<StartNode>);
