//! Reservations for waiting jobs, and what the state records about them between plans.
//!
//! - A reservation stays on its nodes. It moves only to nodes that are certain to be free earlier,
//!   or where only jobs that started out of turn are in its way.
//! - A job is backfilled by its estimated run time only while the reservation itself depends on an
//!   estimate. Once the reservation has waited twice as long as first estimated, it is firm: jobs
//!   are then backfilled only by their time limit.
//! - Nodes that are freed by preemption are claimed: no other job starts on them.
//! - A job that has waited for a day and is overtaken by a later job becomes overdue, and is then
//!   first in its priority. Only one job of each priority is overdue at a time, so that an old
//!   parameter sweep cannot take the cluster back from other users.
//!
//! A plan writes this information together with starts or preemptions, which can delay a waiting
//! job, and when [`super::short_jobs`] needs it.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{AttemptPhase, EstimateBasis, ExecutionState};
use trainyard_store::v1::{JobReservation, OverdueJob, QueueReservations};

use super::order::Waiting;
use super::preemption::fits_without;
use super::walk::Walk;
use crate::model::job::workspace_of;
use crate::placement::nodes::fit::{Hold, Reservation};
use crate::rules::admission::Admission;
use crate::state::State;
use crate::state::index::queue::{Entry, QueueIndex};
use crate::verdicts::retries::CLAIM_S;

/// Seconds of waiting after which a job can become overdue.
const OVERDUE_AFTER_S: i64 = 24 * 3600;
/// Seconds after which the first reservation of a queue is firm at the latest.
const FIRM_WITHIN_S: i64 = 3 * 24 * 3600;
/// Old jobs of one user, size and time limit that are looked at for one that can run.
const CANDIDATES: usize = 8;
/// Most reservations of a cluster that are stored, apart from claims. Bounds the size of a plan.
const MAX_STORED: usize = 16;

/// A reservation that this walk has made.
#[derive(Debug, Clone)]
pub(crate) struct NewReservation<'a> {
    pub(super) waits: Waiting<'a>,
    pub(super) reservation: Reservation<'a>,
    firm_from: Option<i64>,
    pub(super) is_claim: bool,
}

impl<'a> Walk<'a> {
    pub(super) fn stored(&self) -> Option<&'a QueueReservations> {
        self.state.queue_reservations.get(&self.cluster.name)
    }

    fn stored_for(&self, waits: &Waiting<'_>) -> Option<&'a JobReservation> {
        let mut all = self.stored()?.reservations.iter();
        all.find(|it| it.job == waits.job.name() && it.sequence == waits.job.order_key().0)
    }

    /// Whether jobs have been preempted for this one.
    pub(super) fn has_claim(&self, waits: &Waiting<'_>) -> bool {
        self.stored_for(waits).is_some_and(|it| it.is_claim)
    }

    /// Whether short jobs have already delayed this one.
    pub(super) fn was_overtaken(&self, waits: &Waiting<'_>) -> bool {
        self.stored_for(waits).is_some_and(|it| it.was_overtaken)
    }

    /// The job of this name and sequence number, if it is in the queue.
    pub(super) fn queued(&self, job: &str, sequence: u64) -> Option<Waiting<'a>> {
        let kept = self.state.jobs.kept(job)?;
        let entry = self
            .state
            .indexes
            .queue_indexes
            .get(&self.cluster.name)?
            .get(kept)?;
        (kept.order_key().0 == sequence).then(|| self.waiting(entry))
    }

    pub(super) fn waiting(&self, entry: &'a Entry) -> Waiting<'a> {
        let job = entry.job.model();
        let history =
            (self.state.indexes.user_histories).history(workspace_of(&job.name), &job.user);
        entry.waiting(history, self.room.gpus_of_a_node())
    }

    /// Jobs with a claim, then jobs that restart alone, then overdue jobs by priority; each with
    /// whether it goes before all priorities.
    pub(crate) fn promoted(&self) -> Vec<(Waiting<'a>, bool)> {
        let stored = self.stored().into_iter();
        let claims = (stored.clone().flat_map(|it| &it.reservations)).filter(|it| it.is_claim);
        let claims = claims.filter_map(|it| self.queued(&it.job, it.sequence));
        // A reservation can wait for the nodes of a set, which in turn waits for such a job. So it
        // goes first, and among several of them, those that have room do.
        let rejoining = self.state.indexes.sets.rejoining();
        let mut rejoining: Vec<_> = rejoining
            .filter_map(|(job, sequence)| self.queued(job, sequence))
            .collect();
        rejoining.sort_by_key(|waits| (!self.room.has(&waits.shape), waits.job.queue_key()));
        let mut all: Vec<_> = claims.chain(rejoining).map(|waits| (waits, true)).collect();
        for overdue in stored.flat_map(|it| &it.overdue) {
            if let Some(waits) = self.queued(&overdue.job, overdue.sequence)
                && !all.iter().any(|(it, _)| std::ptr::eq(it.job, waits.job))
            {
                all.push((waits, false));
            }
        }
        all.sort_by_key(|(waits, is_first)| (!is_first).then(|| waits.job.queue_key()));
        all
    }

    /// The nodes that are reserved for a job since an earlier plan.
    pub(crate) fn reserved_nodes(&self, waits: &Waiting<'_>) -> &'a [String] {
        self.stored_for(waits).map_or(&[], |it| &it.nodes)
    }

    /// Reserves nodes for the first `depth` of the blocked jobs.
    pub(crate) fn keep(&mut self, depth: usize) {
        while self.kept < depth
            && let Some(waits) = self.blocked.get(self.kept).copied()
        {
            self.kept += 1;
            if self.claimed_by(&waits).is_some() {
                continue;
            }
            let found = self.reserve_all(&waits, true);
            let Some((_, reservation)) = found.first() else {
                continue;
            };
            let wait = reservation.from.saturating_sub(self.now);
            let stored = found
                .iter()
                .filter_map(|(waits, _)| self.stored_for(waits)?.firm_from_s);
            let firm_from = stored.min();
            let first = self
                .made
                .iter()
                .all(|it| it.is_claim || it.waits.job.queue_key().0 != waits.job.queue_key().0);
            let patience = wait.saturating_mul(2).min(FIRM_WITHIN_S);
            let hold = self.hold_from(reservation, firm_from);
            let firm_from = firm_from.or(first.then(|| self.now.saturating_add(patience)));
            for (waits, reservation) in found {
                self.hold(waits, reservation, hold, firm_from);
            }
        }
    }

    /// When, and on which nodes, the job can start. A brief pause on a node that it has already
    /// reserved only postpones that. `with_away`: whether nodes that do not answer may be chosen.
    pub(super) fn reserve(
        &mut self,
        waits: &Waiting<'a>,
        with_away: bool,
    ) -> Option<Reservation<'a>> {
        let nodes = self.reserved_nodes(waits);
        let all = self.suspects.waits(waits.job.model()).into_iter();
        let (brief, long): (Vec<_>, Vec<_>) = all.partition(|wait| {
            wait.end.abs_diff(self.now) < CLAIM_S && nodes.iter().any(|node| node == wait.place.0)
        });
        let avoided = self.avoided_with(waits, &long);
        let mut found = self
            .room
            .reserve(waits, self.now, &avoided, nodes, with_away)?;
        let latest = self.end_of_short_jobs();
        if !self.overtaken.is_empty()
            && (found.basis != EstimateBasis::Limit || found.from > latest)
        {
            let times = (self.now, latest);
            let certain = (self.room).reserve_for_certain(waits, times, &avoided, &self.overtaken);
            found = certain.unwrap_or(found);
        }
        found.from = brief.iter().map(|wait| wait.end).fold(found.from, i64::max);
        Some(found)
    }

    /// What a reservation of this job demands of the jobs behind it.
    pub(crate) fn hold_of(&self, waits: &Waiting<'_>, reservation: &Reservation<'_>) -> Hold {
        let firm_from = self.stored_for(waits).and_then(|it| it.firm_from_s);
        if self.claimed_by(waits).is_some() {
            return Hold::Claim;
        }
        self.hold_from(reservation, firm_from)
    }

    fn hold_from(&self, reservation: &Reservation<'_>, firm_from: Option<i64>) -> Hold {
        if reservation.ends_by_limit || firm_from.is_some_and(|at| at <= self.now) {
            Hold::Firm
        } else {
            Hold::Estimated
        }
    }

    fn hold(
        &mut self,
        waits: Waiting<'a>,
        reservation: Reservation<'a>,
        hold: Hold,
        firm_from: Option<i64>,
    ) {
        self.room.keep(waits.job.name(), &reservation, hold);
        self.latest = self.latest.max(reservation.from);
        self.made.push(NewReservation {
            waits,
            reservation,
            firm_from,
            is_claim: hold == Hold::Claim,
        });
    }

    /// The claimed nodes that this walk holds for the job.
    pub(crate) fn claimed_by(&self, waits: &Waiting<'_>) -> Option<Reservation<'a>> {
        let mut claims = self.made.iter().filter(|it| it.is_claim);
        let claim = claims.find(|it| std::ptr::eq(it.waits.job, waits.job))?;
        Some(claim.reservation.clone())
    }

    /// GPUs that jobs of a workspace have claimed or are given in this walk, and do not hold yet.
    pub(crate) fn taken_by(&self, workspace: &str) -> i64 {
        let claims = self
            .made
            .iter()
            .filter(|it| it.is_claim)
            .map(|it| &it.waits);
        let own = claims
            .chain(&self.started)
            .filter(|it| workspace_of(it.job.name()) == workspace);
        own.map(|it| i64::from(it.gpus.max(it.shape.nodes))).sum()
    }

    /// Holds the nodes that a waiting job has claimed, if only jobs that are stopping are still in
    /// its way there.
    pub(crate) fn renew_claim(&mut self, waits: &Waiting<'a>) {
        let Some(claim) = self.stored_for(waits).filter(|it| it.is_claim) else {
            return;
        };
        let avoided = self.avoided(waits);
        let found = self
            .room
            .reserve_on(waits, self.now, &avoided, &claim.nodes);
        let is_stopping = |name: &str| {
            let attempt = self
                .state
                .jobs
                .model(name)
                .and_then(|job| job.attempts.last());
            attempt.is_some_and(|attempt| attempt.phase() == AttemptPhase::Stop)
        };
        let is_freed = |spot: &usize| {
            let node = self.room.fleet_node(*spot);
            node.is_some_and(|node| fits_without(node, waits.shape.part, is_stopping))
        };
        if let Some(found) = found.filter(|it| it.spots.iter().all(is_freed)) {
            self.hold(*waits, found, Hold::Claim, None);
        }
    }

    /// For a job with a claim, the nodes that others have claimed: the walk may not have reached
    /// those jobs yet.
    pub(crate) fn rival_claims(&self, waits: &Waiting<'_>) -> BTreeSet<&'a str> {
        let Some(own) = self.stored_for(waits).filter(|it| it.is_claim) else {
            return BTreeSet::new();
        };
        let mut nodes = claimed(self.state, &self.cluster.name);
        nodes.retain(|node| own.nodes.iter().all(|it| it != node));
        nodes
    }

    /// Claims the nodes on which jobs are about to be preempted for this one. The walk must end
    /// here.
    pub(crate) fn claim(&mut self, waits: &Waiting<'a>, spots: Vec<usize>) {
        self.made.push(NewReservation {
            waits: *waits,
            reservation: self.room.reservation(waits, self.now, spots),
            firm_from: None,
            is_claim: true,
        });
    }

    /// What the state must remember after this walk; `None`: it does already.
    pub(crate) fn remembered(&self, admission: &Admission) -> Option<QueueReservations> {
        let mut reservations: Vec<JobReservation> = self
            .made
            .iter()
            .map(|made| JobReservation {
                job: made.waits.job.name().to_owned(),
                sequence: made.waits.job.order_key().0,
                nodes: self.room.names(&made.reservation.spots),
                firm_from_s: made.firm_from,
                is_claim: made.is_claim,
                was_overtaken: self.was_overtaken(&made.waits) || self.is_overtaken(made),
            })
            .collect();
        let empty = QueueReservations::default();
        let stored = self.stored().unwrap_or(&empty);
        // The walk reserves only as far as it must. A claim that it has looked at and not renewed
        // is void.
        for old in &stored.reservations {
            let holds = |waits: Waiting<'a>| {
                if old.is_claim {
                    self.could_run(&waits, admission)
                        && self.blocked.iter().all(|it| it.job.name() != old.job)
                } else {
                    reservations.len() < self.policy.depth
                }
            };
            if reservations.iter().all(|it| it.job != old.job)
                && self.started.iter().all(|it| it.job.name() != old.job)
                && self.queued(&old.job, old.sequence).is_some_and(holds)
            {
                reservations.push(old.clone());
            }
        }
        let mut others = 0;
        reservations.retain(|it| {
            others += usize::from(!it.is_claim);
            it.is_claim || others <= MAX_STORED
        });
        let overdue = self.overdue(&stored.overdue, admission);
        (reservations != stored.reservations || overdue != stored.overdue).then(|| {
            QueueReservations {
                cluster: self.cluster.name.clone(),
                reservations,
                overdue,
                turn_job: stored.turn_job.clone(),
            }
        })
    }

    /// The overdue jobs after this plan: those that wait, and of each user the latest one while it
    /// runs.
    fn overdue(&self, before: &[OverdueJob], admission: &Admission) -> Vec<OverdueJob> {
        // Of each priority, the youngest job that starts.
        let mut passing = BTreeMap::new();
        for waits in &self.started {
            let (rank, age) = (waits.job.queue_key().0, waits.job.order_key());
            let youngest = passing.entry(rank).or_insert(age);
            *youngest = age.max(*youngest);
        }
        let is_started = |waits: &Waiting<'_>| {
            self.started
                .iter()
                .any(|it| std::ptr::eq(it.job, waits.job))
        };
        let mut all = before.to_vec();
        all.retain(|it| match self.queued(&it.job, it.sequence) {
            Some(waits) if is_started(&waits) => true,
            Some(waits) => {
                let stays = self.could_run(&waits, admission);
                if stays {
                    passing.remove(&waits.job.queue_key().0);
                }
                stays
            }
            None => (self.state.jobs.model(&it.job)).is_some_and(|job| {
                job.execution_state() == ExecutionState::Running
                    || self.state.indexes.out_of_turn.contains(&*it.job)
            }),
        });
        let Some(queue_index) = self.state.indexes.queue_indexes.get(&self.cluster.name) else {
            return all;
        };
        let before = self.now.saturating_sub(OVERDUE_AFTER_S);
        for (rank, youngest) in passing {
            let queue = self.state.indexes.queues.get(&self.cluster.name);
            let oldest = queue.and_then(|queue| queue.range((rank, 0, 0)..).next());
            if oldest
                .and_then(|(_, job)| job.model().creation_time)
                .is_some_and(|at| at.seconds > before)
            {
                continue;
            }
            let served = self.served_users(queue_index, &all);
            let lanes = queue_index
                .by_user()
                .filter(|it| it.rank == rank && !served.contains(it.user));
            let streams = lanes.flat_map(|it| it.streams.values().flat_map(BTreeMap::values));
            let mut passed: Vec<Waiting<'a>> = streams
                .flat_map(|jobs| {
                    let old = jobs
                        .range(..youngest)
                        .take_while(|(_, it)| it.made <= before);
                    old.map(|(_, it)| self.waiting(it))
                        .filter(|it| !is_started(it))
                        .take(CANDIDATES)
                })
                .collect();
            passed.sort_unstable_by_key(|waits| waits.job.order_key());
            if let Some(waits) = passed.iter().find(|waits| self.could_run(waits, admission)) {
                let user = &waits.job.model().user;
                all.retain(|it| it.user != *user || self.queued(&it.job, it.sequence).is_some());
                all.push(OverdueJob {
                    job: waits.job.name().to_owned(),
                    sequence: waits.job.order_key().0,
                    user: user.clone(),
                });
            }
        }
        all
    }

    /// Users who hold an equal share of the cluster and whose latest overdue job has not ended.
    /// Their next job is not overdue yet.
    fn served_users<'u>(
        &self,
        queue_index: &QueueIndex,
        overdue: &'u [OverdueJob],
    ) -> BTreeSet<&'u str> {
        let runs = self.state.indexes.runs.on(&self.cluster.name);
        let mut users: BTreeSet<&str> = queue_index.by_user().map(|it| it.user).collect();
        users.extend(runs.into_iter().flatten().map(|(user, _)| &**user));
        let has_share = |user: &&str| {
            let held = runs
                .and_then(|runs| runs.get(*user))
                .map_or(0, |sum| sum.charged_gpus);
            held.saturating_mul(users.len() as u64) >= u64::from(self.room.size())
        };
        overdue
            .iter()
            .map(|it| it.user.as_str())
            .filter(has_share)
            .collect()
    }
}

/// Nodes of a cluster that waiting jobs have claimed by preemption.
pub(crate) fn claimed<'a>(state: &'a State, cluster: &str) -> BTreeSet<&'a str> {
    let stored = state.queue_reservations.get(cluster);
    let waits = |name: &str| {
        let queue_index = state.indexes.queue_indexes.get(cluster);
        queue_index
            .zip(state.jobs.kept(name))
            .is_some_and(|(queue_index, job)| queue_index.get(job).is_some())
    };
    let all = stored.into_iter().flat_map(|it| &it.reservations);
    let claims = all.filter(|it| it.is_claim && waits(&it.job));
    claims
        .flat_map(|it| &it.nodes)
        .map(String::as_str)
        .collect()
}
