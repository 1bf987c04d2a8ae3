//! Finds the waiting jobs for which quota is kept (see [`crate::admission`]), and the users whose jobs a walk can skip.
//!
//! A quota spans clusters, and a plan walks one queue at a time and skips full clusters. So the claims are found before the plan, in one pass
//! over all queues: each keeps its own order, and between queues the higher priority and then the older job goes first. A job waits only for
//! claims of jobs before it in that order, so claims cannot block each other in a circle.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Node, NodeState};
use trainyard_shared::job::hardware::Requirements;

use super::bounds::Bounds;
use super::line::Shape;
use super::order::Waiting;
use super::queue::Walk;
use super::suspects::storage_pause;
use crate::admission::{Admission, Request, Turn};
use crate::facts::{QueueKey, workspace_of};
use crate::state::State;
use crate::{capacity, scale, windows};

/// Jobs of one user on one cluster among which the pass looks for a first one. The walk of a plan finds later ones.
const LOOKED_AT: u32 = 256;

/// What runs now, with the claims of the first waiting jobs. `absent` is the same as for [`Walk::new`].
pub(crate) fn admission(
    state: &State,
    absent: impl Fn(&str) -> bool,
    now: &Timestamp,
) -> Admission {
    let mut admission = Admission::new(state, now);
    if !admission.has_claims() {
        return admission;
    }
    let mut queues = Vec::new();
    let mut heads = BinaryHeap::new();
    let names = state.indexes.queues.keys();
    for cluster in names.filter_map(|name| state.clusters.get(name)) {
        let walk = Walk::new(state, cluster, now, &absent);
        let mut queue = walk.queue(now);
        if let Some(waits) = queue.next() {
            heads.push(Reverse((waits.job.queue_key(), queues.len())));
            queues.push((queue, waits, Users::new(state, cluster, &walk)));
        }
    }
    while let Some(Reverse((rank, index))) = heads.pop() {
        let Some((queue, waits, users)) = queues.get_mut(index) else {
            continue;
        };
        claim_at(state, &users.cluster.name, waits, rank, &mut admission);
        if users.has_no_more_claims(waits, &mut admission) {
            queue.skip_user();
        }
        if let Some(next) = queue.next() {
            *waits = next;
            // No job ranks before one that is ahead of it in its own queue.
            heads.push(Reverse((rank.max(next.job.queue_key()), index)));
        }
    }
    admission.rewind();
    admission
}

/// Keeps quota for a job that does not start, unless it is kept for an earlier one.
pub(super) fn claim(state: &State, cluster: &str, waits: &Waiting<'_>, admission: &mut Admission) {
    if admission.has_claims() {
        claim_at(state, cluster, waits, waits.job.queue_key(), admission);
    }
}

fn claim_at(
    state: &State,
    cluster: &str,
    waits: &Waiting<'_>,
    rank: QueueKey,
    admission: &mut Admission,
) {
    let (job, now) = (waits.job.model(), *admission.now());
    let gpus = claimed_gpus(state, cluster, &waits.shape, waits.gpus, admission);
    let is_ready = || {
        let requirements = job.spec.as_ref().map(Requirements::of).unwrap_or_default();
        let is_open = |node: &Node| {
            windows::closed(node, workspace_of(&job.name), &now).is_none()
                && requirements.allow(node)
        };
        let cluster = state.clusters.get(cluster);
        storage_pause(job, now.seconds).is_none()
            && cluster.is_some_and(|it| can_run(state, it, &waits.shape, is_open))
    };
    admission.claim(state, cluster, waits.job, rank, gpus, is_ready);
}

/// The GPUs that a job of this shape claims, or `None` if it cannot run on the cluster. `gpus`: what the walk counts for it.
fn claimed_gpus(
    state: &State,
    cluster: &str,
    shape: &Shape,
    gpus: u32,
    admission: &mut Admission,
) -> Option<u32> {
    if let Some(known) = admission
        .sizes
        .get(cluster)
        .and_then(|sizes| sizes.get(shape))
    {
        return *known;
    }
    let held = state.clusters.get(cluster)?;
    let is_open = |node: &Node| !windows::is_in_maintenance(node, admission.now());
    let found = can_run(state, held, shape, is_open).then(|| match gpus {
        // The walk knows no size of whole nodes while the cluster has none.
        0 => shape.gpus(state.largest_node(held).map_or(0, |node| node.gpus)),
        gpus => gpus,
    });
    let sizes = admission.sizes.entry(cluster.to_owned()).or_default();
    sizes.insert(*shape, found);
    found
}

/// Whether such a job can start on open nodes once running jobs have ended, without any action of an administrator.
fn can_run(
    state: &State,
    cluster: &Cluster,
    shape: &Shape,
    is_open: impl Fn(&Node) -> bool,
) -> bool {
    let pool = state
        .indexes
        .pool
        .iter()
        .filter_map(|name| state.nodes.get(name));
    let pool = pool.filter(|node| state.fit(cluster, node).is_ok());
    let more = scale::auto(cluster).map(|_| pool).into_iter().flatten();
    let is_usable = |node: &&Node| {
        matches!(
            node.state(),
            NodeState::Ready | NodeState::Preparing | NodeState::Cleaning
        ) && shape.part.is_within(capacity::size(node))
            && is_open(node)
    };
    let fewest = usize::try_from(shape.fewest).unwrap_or(usize::MAX);
    let usable = state.staying(&cluster.name).chain(more).filter(is_usable);
    !Bounds::of(state, cluster).excludes(shape) && usable.take(fewest).count() == fewest
}

/// Decides when the remaining jobs of a user in one queue need not be looked at.
#[derive(Debug)]
pub(super) struct Users<'a> {
    state: &'a State,
    cluster: &'a Cluster,
    gpus_of_a_node: u32,
    /// How often each user was asked about.
    asked: BTreeMap<&'a str, u32>,
}

impl<'a> Users<'a> {
    pub(super) fn new(state: &'a State, cluster: &'a Cluster, walk: &Walk<'a>) -> Self {
        Self {
            state,
            cluster,
            gpus_of_a_node: walk.room.gpus_of_a_node(),
            asked: BTreeMap::new(),
        }
    }

    /// Whether quotas hold back every further job of this job's user, and none of those jobs would claim anything.
    pub(super) fn is_held_back(&mut self, waits: &Waiting<'a>, admission: &mut Admission) -> bool {
        // Checking ever more rarely bounds the cost for a user with jobs of many shapes.
        !self.state.quotas.is_empty()
            && self.ask(waits).is_power_of_two()
            && self.requests(waits).all(|(shape, request)| {
                admission.allows(self.state, request).is_err()
                    && !self.would_claim(shape, request, admission)
            })
    }

    fn has_no_more_claims(&mut self, waits: &Waiting<'a>, admission: &mut Admission) -> bool {
        let asked = self.ask(waits);
        let mut requests = self.requests(waits);
        asked >= LOOKED_AT
            || asked.is_power_of_two()
                && !requests.any(|(shape, request)| self.would_claim(shape, request, admission))
    }

    fn ask(&mut self, waits: &Waiting<'a>) -> u32 {
        let asked = self.asked.entry(&waits.job.model().user).or_default();
        *asked = asked.saturating_add(1);
        *asked
    }

    /// What the queued jobs of this job's user ask for, each kind once.
    fn requests(
        &self,
        waits: &Waiting<'a>,
    ) -> impl Iterator<Item = (&'a Shape, Request<'a>)> + use<'a> {
        let (cluster, user) = (self.cluster.name.as_str(), waits.job.model().user.as_str());
        let gpus_of_a_node = self.gpus_of_a_node;
        self.state
            .demand(cluster, user)
            .map(move |(workspace, shape)| {
                let request = Request {
                    workspace,
                    user: Some(user),
                    gpus: shape.gpus(gpus_of_a_node),
                    turn: Turn::Later(cluster),
                };
                (shape, request)
            })
    }

    fn would_claim(&self, shape: &Shape, request: Request<'_>, admission: &mut Admission) -> bool {
        let (state, cluster) = (self.state, &self.cluster.name);
        claimed_gpus(state, cluster, shape, request.gpus, admission)
            .is_some_and(|gpus| admission.would_claim(state, cluster, Request { gpus, ..request }))
    }
}
