//! Stage 5, the walk through a cluster's queue: which jobs start now, and which wait while later
//! jobs are backfilled.
//!
//! A job that does not fit now gets a reservation: nodes that are held for it from the time when
//! they are expected to be free. A later job starts first only if it finishes by then or needs none
//! of those nodes. The cluster's policy sets how many jobs get a reservation; with 0, no job is
//! backfilled. Plans and explanations use this same walk. [`super::reservations`] has the detailed
//! rules.
//!
//! A job with several shapes starts in the first that fits now. Its reservation, quota claim and
//! preemptions are for its smallest shape.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost_types::Timestamp;
use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::{Cluster, Job};
use trainyard_shared::job::gpu_sharing::WantedGpus;
use trainyard_store::v1::{ApplyPlan, Start, StartNode};

use crate::model::capacity::Shape;
use crate::model::job::cluster_of;
use crate::placement::nodes::cluster_size::ClusterSize;
use crate::placement::nodes::fit::FreeCapacity;
use crate::placement::nodes::selection::Selection;
use crate::placement::nodes::suspects::Suspects;
use crate::placement::nodes::team_nodes::TeamNodes;
use crate::placement::nodes::waits::delay;
use crate::placement::policy::Policy;
use crate::placement::queue::order::{Hardware, QueueIter, Waiting};
use crate::placement::queue::quota_claim::claim;
use crate::placement::queue::reservations::NewReservation;
use crate::placement::queue::restarts::Restarts;
use crate::placement::run_time::ExpectedRunTime;
use crate::rules::admission::Admission;
use crate::rules::admission::models::ModelUsage;
use crate::rules::admission::sets::FirstSet;
use crate::state::State;
use crate::state::index::queue::QueueIndex;
use crate::verdicts::retries::{delay_end, storage_pause};

/// Jobs before the one in question whose reservations an estimate counts in one by one.
pub(super) const LOOKED_AT: usize = 256;
/// Jobs in a row that do not start before the walk looks whether any other could.
const PATIENCE: u32 = 8;

/// The state of one pass through a cluster's queue.
#[derive(Debug, Clone)]
pub(crate) struct Walk<'a> {
    pub(crate) state: &'a State,
    pub(crate) cluster: &'a Cluster,
    pub(crate) now: i64,
    pub(crate) policy: Policy,
    bounds: ClusterSize,
    pub(crate) room: FreeCapacity<'a>,
    pub(super) suspects: Suspects<'a>,
    pub(super) restarts: Restarts<'a>,
    pub(crate) reserved: TeamNodes<'a>,
    pub(crate) selection: Selection<'a>,
    /// The usage of GPU models when the walk came to its latest job.
    pub(super) models: ModelUsage,
    pub(super) model_nodes: ModelNodes<'a>,
    /// Whether the plan at hand changes the cluster's target or gives it nodes.
    pub(crate) may_grow: bool,
    pub(super) sets: SetTurns<'a>,
    /// What the plan at hand has decided in other clusters, as far as guarantees depend on it.
    pub(crate) planned: Option<Arc<ApplyPlan>>,
    /// Places of the nodes on which jobs run out of turn, or start so.
    pub(super) overtaken: BTreeSet<usize>,
    /// While a job is placed out of turn, or on the nodes of its trial: those that it must not use.
    pub(super) closed: Option<Vec<&'a str>>,
    /// A running trial, which the walk takes for a queued job.
    pub(super) returning: Option<&'a QueueIndex>,
    /// The first jobs that do not fit: they hold, or are to get, a reservation.
    pub(crate) blocked: Vec<Waiting<'a>>,
    /// GPU-seconds that the others will take.
    pub(super) beyond: i64,
    /// How many of them have their capacity reserved. This is computed only when a later job could
    /// overtake.
    pub(crate) kept: usize,
    /// The jobs that start.
    pub(crate) started: Vec<Waiting<'a>>,
    /// The reservations so far.
    pub(crate) made: Vec<NewReservation<'a>>,
    /// The latest time from which room is kept.
    pub(crate) latest: i64,
    /// What did not fit: longest run time and limit, by shape and hardware
    /// requirements. What is as long or longer will not either.
    pub(super) failed: BTreeMap<(Shape, usize), (i64, i64)>,
    /// The shapes of the queued jobs that could still start, each with its shortest run time;
    /// `None` until computed.
    hopeful: Option<Vec<(Shape, ExpectedRunTime)>>,
    /// Jobs since the last that started.
    in_vain: u32,
}

/// What a walk has found out about the GPU models of its nodes. A long queue asks for each job.
#[derive(Debug, Clone, Default)]
pub(super) struct ModelNodes<'a> {
    pub(super) names: RefCell<BTreeMap<String, Vec<&'a str>>>,
    /// The position of the first model that a job cannot do without.
    pub(super) needed: RefCell<BTreeMap<LackedModels, Option<usize>>>,
}

/// A job's shape, its group of hardware requirements, and the models that it may lack.
type LackedModels = (Shape, usize, Vec<String>);

/// What the walk found for a job.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Decision {
    /// It starts.
    Starts(Vec<StartNode>),
    /// It waits for a limit, and holds no reservation.
    Limited(Reason),
    /// The cluster will never have what it asks for; it blocks no one.
    NeverFits,
    /// It waits for nodes, or for the jobs before it.
    Waits,
}

/// What a waiting job asks of the GPUs of each node.
pub(super) fn wanted_gpus<'a>(waits: &Waiting<'a>) -> WantedGpus<'a> {
    let spec = waits.job.model().spec.as_ref();
    let mut wanted = spec.map(WantedGpus::of).unwrap_or_default();
    if spec.is_some_and(|spec| !spec.shapes.is_empty()) {
        wanted.count = wanted.count.and(Some(waits.shape.part.gpus));
    }
    wanted
}

/// The short jobs and trials that hold nodes of a cluster out of turn.
pub(super) fn out_of_turn<'a>(
    state: &'a State,
    cluster: &Cluster,
) -> impl Iterator<Item = &'a Job> {
    let jobs = (state.indexes.out_of_turn.iter()).filter_map(|name| state.jobs.open(name));
    jobs.filter(|job| cluster_of(job) == cluster.name)
}

/// What a walk has decided about sets.
#[derive(Debug, Clone, Default)]
pub(super) struct SetTurns<'a> {
    /// By sequence: the starts of the jobs, or why they wait.
    pub(super) decided: BTreeMap<u64, Result<Vec<Start>, Decision>>,
    /// The set that spans clusters and may reserve nodes.
    pub(super) first: Option<FirstSet>,
    /// While the components of a heterogeneous job choose their nodes: those of the earlier ones.
    pub(super) of_components: Vec<&'a str>,
    /// Whether the set with this sequence fits in the cluster without these nodes.
    pub(super) fits_without: RefCell<BTreeMap<(u64, Vec<&'a str>), bool>>,
}

impl<'a> Walk<'a> {
    /// Starts with the nodes of the cluster as they are; see [`FreeCapacity::new`].
    pub(crate) fn new(
        state: &'a State,
        cluster: &'a Cluster,
        now: &Timestamp,
        absent: impl Fn(&str) -> bool,
    ) -> Self {
        let room = FreeCapacity::new(state, &cluster.name, now, absent);
        Self::in_room(state, cluster, now, room)
    }

    pub(super) fn in_room(
        state: &'a State,
        cluster: &'a Cluster,
        now: &Timestamp,
        room: FreeCapacity<'a>,
    ) -> Self {
        let parts = out_of_turn(state, cluster).flat_map(|job| job.attempts.last());
        let parts = parts.flat_map(|attempt| &attempt.nodes);
        Self {
            overtaken: parts.filter_map(|part| room.place_of(&part.node)).collect(),
            closed: None,
            returning: None,
            state,
            cluster,
            now: now.seconds,
            policy: Policy::of(cluster),
            bounds: ClusterSize::of(state, cluster),
            room,
            suspects: Suspects::new(state, cluster, now.seconds),
            restarts: Restarts::of(state, cluster, now),
            reserved: TeamNodes::new(state, &cluster.name, now),
            selection: Selection::new(state, cluster),
            models: ModelUsage::default(),
            model_nodes: ModelNodes::default(),
            may_grow: false,
            sets: SetTurns::default(),
            planned: None,
            blocked: Vec::new(),
            beyond: 0,
            kept: 0,
            started: Vec::new(),
            made: Vec::new(),
            latest: 0,
            failed: BTreeMap::new(),
            hopeful: None,
            in_vain: 0,
        }
    }

    /// The jobs that wait, the first to start first.
    pub(crate) fn queue(&self, now: &Timestamp) -> QueueIter<'a> {
        let hardware = Hardware {
            gpus_of_a_node: self.room.gpus_of_a_node(),
            size: self.room.size(),
            bounds: self.bounds,
        };
        let (promoted, planned) = (self.promoted(), self.planned.as_deref());
        let queued = self.state.indexes.queue_indexes.get(&self.cluster.name);
        let jobs = (queued.into_iter().chain(self.returning)).flat_map(QueueIndex::by_user);
        QueueIter::new(
            self.state,
            self.cluster,
            hardware,
            (jobs, promoted),
            planned,
            now,
        )
    }

    /// Whether the rest of the queue need not be looked at.
    pub(crate) fn is_done(&mut self, admission: &Admission) -> bool {
        (self.is_over() || self.is_hopeless(admission)) && !self.restarts.awaits_turn()
    }

    /// Whether no further job can start, except on nodes that are held for it.
    pub(crate) fn is_over(&self) -> bool {
        self.room.is_full() || self.policy.depth == 0 && !self.blocked.is_empty()
    }

    /// Whether there is no room for any job of the queue, whatever is kept for others. Much cheaper
    /// than to put them in order.
    pub(crate) fn fits_nobody(&self) -> bool {
        let queue_index = self.state.indexes.queue_indexes.get(&self.cluster.name);
        let mut shapes = queue_index
            .into_iter()
            .flat_map(QueueIndex::possible_shapes);
        !shapes.any(|(shape, _)| self.room.has(shape))
    }

    /// Whether none of the jobs that have not come up yet can start. It looks only after several
    /// have not, and then ever more seldom.
    fn is_hopeless(&mut self, admission: &Admission) -> bool {
        if self.in_vain < PATIENCE || !self.in_vain.is_power_of_two() {
            return false;
        }
        // Room shrinks as a plan grows: what could not start will not either.
        let gpus_of_a_node = self.room.gpus_of_a_node();
        let has_room = |shape: &Shape| {
            let gpus = shape.fewest_gpus(gpus_of_a_node);
            let has_left = |team| admission.has_left(self.state, team, gpus).is_ok();
            self.room.has(shape) && self.state.workspaces_on(&self.cluster.name).any(has_left)
        };
        let mut hopeful = match self.hopeful.take() {
            Some(mut hopeful) => {
                hopeful.retain(|(shape, _)| has_room(shape));
                hopeful
            }
            None => {
                let queue_index = self.state.indexes.queue_indexes.get(&self.cluster.name);
                let shapes = queue_index
                    .into_iter()
                    .flat_map(QueueIndex::possible_shapes);
                shapes
                    .filter(|(shape, _)| !self.bounds.excludes(shape) && has_room(shape))
                    .map(|(shape, lengths)| (*shape, self.shortest(shape, lengths.least_limit())))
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
    fn shortest(&self, shape: &Shape, least_limit: Option<i64>) -> ExpectedRunTime {
        let gpus = shape.gpus(self.room.gpus_of_a_node());
        let queue_index = self.state.indexes.queue_indexes.get(&self.cluster.name);
        let users = queue_index.into_iter().flat_map(QueueIndex::by_user);
        let is_choice = queue_index.is_some_and(|index| index.is_choice(shape));
        let learned = users
            .filter(|it| is_choice || it.streams.contains_key(shape))
            .filter_map(|it| {
                let history = self
                    .state
                    .indexes
                    .user_histories
                    .history(it.workspace, it.user)?;
                history.run_times(gpus)
            });
        ExpectedRunTime::after(learned.min_by_key(|it| it.longest), least_limit)
    }

    /// Whether the job waits only for other jobs to free nodes.
    pub(crate) fn could_run(&self, waits: &Waiting<'a>, admission: &Admission) -> bool {
        !self.bounds.excludes(&waits.shape)
            && admission
                .admits(self.state, waits.job.model(), waits.fewest_gpus())
                .is_ok()
            && self.has_others(&waits.shape, &self.avoided(waits))
            && self.set_could_run(waits, admission)
    }

    /// Looks at the next job of the queue.
    pub(crate) fn next(&mut self, waits: &Waiting<'a>, admission: &mut Admission) -> Decision {
        self.note_models(admission);
        let found = if waits.starts_with_set() {
            self.next_of_set(waits, admission)
        } else {
            self.next_alone(waits, admission)
        };
        self.in_vain = match found {
            Decision::Starts(_) => 0,
            Decision::Limited(_) | Decision::NeverFits | Decision::Waits => {
                self.in_vain.saturating_add(1)
            }
        };
        found
    }

    fn next_alone(&mut self, waits: &Waiting<'a>, admission: &mut Admission) -> Decision {
        let held = self.hold_restarts(waits, admission);
        self.room.own_spots = held.iter().flat_map(|it| it.spots.clone()).collect();
        let wait = held.and_then(|held| held.wait);
        let found = self.find(waits, wait.clone(), admission);
        self.room.own_spots.clear();
        (admission.models).pass(waits.job.queue_key(), matches!(found, Decision::Starts(_)));
        if matches!(found, Decision::Starts(_)) {
            self.restarts.forget(waits.job);
        } else if wait.is_some() {
            admission.take_queued(waits.job, waits.fewest_gpus());
        } else if found != Decision::NeverFits {
            claim(self.state, &self.cluster.name, waits, admission);
        }
        found
    }

    /// `wait`: why the job does not yet use the nodes that are held for it.
    fn find(
        &mut self,
        waits: &Waiting<'a>,
        wait: Option<Reason>,
        admission: &mut Admission,
    ) -> Decision {
        let (has_choices, never_fits) = (waits.has_choices(), self.never_fits(waits));
        if never_fits && !has_choices {
            return Decision::NeverFits;
        }
        let placed = match self.limit(waits, admission) {
            Some(_) if never_fits => None,
            Some(reason) => return Decision::Limited(reason),
            None => self.place_admitted(waits, admission),
        };
        match placed {
            Some((started, nodes)) => {
                self.note_start(started, &nodes, admission);
                Decision::Starts(nodes)
            }
            None if never_fits => Decision::NeverFits,
            None => {
                // It needs no reservation, and preempts no one merely to move.
                if let Some(wait) = wait {
                    return Decision::Limited(wait);
                }
                self.renew_claim(waits);
                self.block(waits);
                Decision::Waits
            }
        }
    }

    /// Places a job that no limit holds back. Returns it in the shape in which it starts.
    pub(super) fn place_admitted(
        &mut self,
        waits: &Waiting<'a>,
        admission: &Admission,
    ) -> Option<(Waiting<'a>, Vec<StartNode>)> {
        if waits.has_choices() {
            return self.place_any_shape(waits, admission);
        }
        let allowed = self.within_quotas(waits, admission);
        self.place(&allowed).map(|nodes| (allowed, nodes))
    }

    pub(super) fn never_fits(&self, waits: &Waiting<'a>) -> bool {
        self.bounds.excludes(&waits.shape)
            || self.selection.excludes(waits.job.model().spec.as_ref())
    }

    pub(super) fn note_start(
        &mut self,
        started: Waiting<'a>,
        nodes: &[StartNode],
        admission: &mut Admission,
    ) {
        admission.take_queued(started.job, started.gpus);
        let parts = nodes.iter().map(|part| (&part.node, &part.gpus));
        (admission.models).take_parts(self.state, started.job.model(), parts);
        self.suspects.note_start(started.job.model(), nodes);
        self.started.push(started);
    }

    /// Notes a job that waits for nodes.
    pub(super) fn block(&mut self, waits: &Waiting<'a>) {
        if self.blocked.len() < self.policy.depth.max(LOOKED_AT) {
            self.blocked.push(*waits);
        } else {
            self.beyond = self.beyond.saturating_add(waits.takes());
        }
    }

    /// An admitted job with as many of its nodes as its quotas allow.
    fn within_quotas(&self, waits: &Waiting<'a>, admission: &Admission) -> Waiting<'a> {
        let (shape, each) = (waits.shape, waits.gpus_per_node());
        let nodes =
            admission.nodes_at_start(self.state, &self.cluster.name, waits.job, shape, each);
        let nodes = nodes.min(self.nodes_within_models(waits));
        Waiting {
            shape: Shape { nodes, ..shape },
            gpus: each.saturating_mul(nodes),
            ..*waits
        }
    }

    /// Why the job may not start even on free nodes.
    pub(super) fn limit(&self, waits: &Waiting<'a>, admission: &Admission) -> Option<Reason> {
        if let Some(pause) = self.state.pause() {
            return Some(Reason::SitePaused(pause.clone()));
        }
        let admitted = admission.admits_queued(
            self.state,
            &self.cluster.name,
            waits.job,
            waits.fewest_gpus(),
        );
        admitted
            .err()
            .or_else(|| self.model_limit(waits).map(Reason::OverQuota))
            .or_else(|| storage_pause(waits.job.model(), self.now).map(Reason::WaitingForStorage))
            .or_else(|| delay_end(waits.job.model(), self.now).map(delay))
    }

    /// Places the first of a job's shapes that fits and that its quotas allow.
    pub(super) fn place_any_shape(
        &mut self,
        waits: &Waiting<'a>,
        admission: &Admission,
    ) -> Option<(Waiting<'a>, Vec<StartNode>)> {
        if self.is_over() && self.room.own_spots.is_empty() {
            return None;
        }
        let job = waits.job.model();
        // A shape must not be a reason to use nodes that have failed the job.
        let suspects = self
            .suspect_groups(waits, &self.suspects.waits(job))
            .concat();
        let avoided = if suspects.is_empty() {
            Vec::new()
        } else {
            self.avoided(waits)
        };
        let avoids_any = suspects.iter().any(|node| avoided.contains(node));
        Shape::choices(job.spec.as_ref()?).find_map(|shape| {
            let gpus = shape.gpus(self.room.gpus_of_a_node());
            let length = match self.closed {
                Some(_) => waits.length,
                None => ExpectedRunTime::of(self.state, job, gpus),
            };
            let reshaped = Waiting {
                shape,
                gpus,
                length,
                ..*waits
            };
            if self.bounds.excludes(&shape)
                || self.limit(&reshaped, admission).is_some()
                || avoids_any && !self.has_others(&shape, &avoided)
            {
                return None;
            }
            Some((reshaped, self.place(&reshaped)?))
        })
    }

    pub(super) fn place(&mut self, waits: &Waiting<'a>) -> Option<Vec<StartNode>> {
        let is_held = !self.room.own_spots.is_empty();
        if self.is_over() && !is_held {
            return None;
        }
        let (group, unsuitable) = self.selection.group(waits.job.model().spec.as_ref());
        let shape = (waits.shape.with_nodes(waits.shape.fewest), group);
        let (longest, limit) = (waits.length.longest, waits.length.at_most());
        let failed = self.failed.get(&shape).filter(|_| !is_held);
        if failed.is_some_and(|(least, lowest)| longest >= *least && limit >= *lowest) {
            return None;
        }
        // Capacity is reserved only once a later job could take it.
        if self.room.has(&waits.shape) {
            // Without backfill, a restart must not take the nodes for which an earlier job waits.
            self.keep(self.policy.depth.max(1));
            let mut avoided = self.avoided(waits);
            avoided.extend(self.rival_claims(waits));
            avoided.extend(self.closed.iter().flatten());
            let (job, shape) = (waits.job.model(), &waits.shape);
            let last = self.suspects.last_choices(job, shape);
            let count = self.dispensable(waits, &avoided, &last);
            let allowed =
                |node: &str| !avoided.contains(&node) && !last.is_among_worst(node, count);
            let home = self.nodes_with_files(waits, allowed);
            let allowed = |node: &str| allowed(node) && (home.is_empty() || home.contains(&node));
            let gpus = (wanted_gpus(waits), &self.suspects.shunned(job)[..]);
            let placed = self.room.place(
                waits.job.name(),
                shape,
                gpus,
                self.now,
                waits.length,
                allowed,
            );
            if placed.is_some() || avoided.len() > unsuitable {
                return placed;
            }
        }
        self.failed.insert(shape, (longest, limit));
        None
    }

    /// Keeps room for those before a job that waits, which the walk has just come to: what it would
    /// have to respect now.
    pub(crate) fn keep_before(&mut self, waits: &Waiting<'a>) {
        match self.blocked.last() {
            Some(last) if std::ptr::eq(last.job, waits.job) => {
                self.blocked.pop();
            }
            _ => self.beyond -= waits.takes(),
        }
        self.keep(self.policy.depth);
    }

    /// Whether a job like this could start now beside all that is kept for others.
    pub(crate) fn could_start(
        &self,
        shape: &Shape,
        length: ExpectedRunTime,
        avoided: &[&str],
    ) -> bool {
        let allowed = |node: &str| !avoided.contains(&node);
        let choose = || self.room.choose(shape, self.now, length, allowed);
        !self.is_over() && choose().is_some()
    }
}
