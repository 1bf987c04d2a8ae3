//! Stage 6, preemption: which running jobs are stopped so that a waiting job can start.
//!
//! A job is preempted for a job of higher priority if the cluster's policy allows that, or for
//! another workspace's guarantee in a shared cluster. It must have run for the minimum run time.
//! Jobs with the lowest priority that lose the least work are chosen first. Jobs are preempted only
//! if the waiting job then fits, and only as many as it needs. A preempted job gets its grace time
//! and is queued again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_proto::v1::{AttemptPhase, Cluster, Job, SchedulingPriority};
use trainyard_shared::health::drain;
use trainyard_shared::job::accessors::{forbids_requeue, held_nodes};
use trainyard_shared::job::set;
use trainyard_store::v1::Preemption;

use crate::model::capacity::{Part, Shape, place};
use crate::model::job::{is_automatic_test, is_underway, open_attempt, queue_key, workspace_of};
use crate::model::sets::is_service;
use crate::placement::policy::Policy;
use crate::placement::pool::reclaim::left_alone_for;
use crate::placement::queue::order::Waiting;
use crate::placement::queue::team_usage::Teams;
use crate::placement::queue::walk::Walk;
use crate::rules::node_reservations;
use crate::rules::teams::is_shared;
use crate::state::State;
use crate::state::index::fleet::{Fleet, FleetNode};

/// What each step of priority adds to the cost of a job: more GPU-seconds than any job loses.
const PRIORITY_COST: i64 = 1 << 44;

/// A running job that may be preempted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Victim<'a> {
    pub(super) job: &'a Job,
    /// GPU-seconds that it loses, and the cost of its priority; 0 if it is stopping already.
    pub(super) cost: i64,
    pub(super) for_guarantee: bool,
}

/// The name under which each victim is chosen. The jobs of a set stop together, so they go by the
/// name of one, which has the cost of all.
fn groups<'a>(victims: &Victims<'a>) -> (BTreeMap<&'a str, &'a str>, BTreeMap<&'a str, i64>) {
    let (mut leads, mut groups, mut costs) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    for (name, victim) in victims {
        let set = set::name(victim.job).filter(|_| victim.cost > 0);
        let lead = set.map_or(*name, |set| *leads.entry(set).or_insert(*name));
        groups.extend(set.map(|_| (*name, lead)));
        let cost: &mut i64 = costs.entry(lead).or_default();
        *cost = cost.saturating_add(victim.cost);
    }
    (groups, costs)
}

pub(super) type Victims<'a> = BTreeMap<&'a str, Victim<'a>>;

/// Whether running jobs of this cluster can be preempted.
pub(crate) fn preempts(state: &State, cluster: &Cluster) -> bool {
    let has_guarantees = || state.workspaces.values().any(|it| it.guaranteed_nodes > 0);
    Policy::of(cluster).preempts_by_priority || is_shared(cluster) && has_guarantees()
}

impl<'a> Walk<'a> {
    /// The jobs to preempt for the waiting job that the walk has just reached; none if that would
    /// not let it start. Claims their nodes.
    pub(crate) fn preempt_for(&mut self, waits: &Waiting<'a>) -> Vec<Preemption> {
        let victims = if self.claimed_by(waits).is_some() {
            Victims::new()
        } else {
            self.victims(waits)
        };
        if victims.values().all(|victim| victim.cost == 0) {
            return Vec::new();
        }
        let Some((spots, chosen)) = self.room_without(waits, &victims) else {
            return Vec::new();
        };
        let preemptions: Vec<Preemption> = chosen
            .into_iter()
            .filter_map(|name| victims.get(name))
            .filter_map(|victim| {
                Some(Preemption {
                    to: waits.job.name().to_owned(),
                    for_guarantee: victim.for_guarantee,
                    ..ended(victim.job)?
                })
            })
            .collect();
        if !preemptions.is_empty() {
            self.claim(waits, spots);
        }
        preemptions
    }

    /// The nodes on which a waiting job can start if some of the victims stop, and those victims.
    pub(super) fn room_without(
        &mut self,
        waits: &Waiting<'a>,
        victims: &Victims<'a>,
    ) -> Option<(Vec<usize>, BTreeSet<&'a str>)> {
        // The job must not delay those before it.
        let before = self
            .blocked
            .iter()
            .position(|it| std::ptr::eq(it.job, waits.job));
        self.keep(self.policy.depth.max(1).min(before.unwrap_or(usize::MAX)));
        let mut avoided = self.avoided(waits);
        avoided.extend(self.rival_claims(waits));
        let nodes = self
            .room
            .unreserved(waits.shape.part, self.now, waits.length);
        let nodes: Vec<(usize, &FleetNode)> = nodes
            .filter(|(_, node)| !avoided.contains(&&*node.name))
            .collect();
        choose(&nodes, waits.shape, victims)
    }

    /// The running jobs that may be preempted for this one, and those that are stopping.
    fn victims(&self, waits: &Waiting<'a>) -> Victims<'a> {
        let own = workspace_of(waits.job.name());
        let planned = self.planned.as_deref();
        let teams = is_shared(self.cluster).then(|| Teams::of(self.state, self.cluster, planned));
        let needs = i64::from(waits.gpus.max(waits.shape.nodes));
        let team = teams.as_ref().map(|teams| teams.get(own));
        let is_guaranteed =
            team.is_some_and(|team| team.held + self.taken_by(own) + needs <= team.guaranteed);
        let by_priority = self.policy.preempts_by_priority && !is_lowest(waits.job.model());
        if !is_guaranteed && !by_priority {
            return Victims::new();
        }
        let mut gpus: BTreeMap<&str, i64> = BTreeMap::new();
        for held in self.room.nodes().flat_map(|(node, _)| &node.held) {
            *gpus.entry(&held.run.job).or_default() += i64::from(held.charged_gpus.max(1));
        }
        let minimum = self.policy.minimum_run_time;
        let mut found: Vec<(Victim<'a>, i64)> = gpus
            .into_iter()
            .filter_map(|(name, gpus)| {
                let job = self.state.jobs.open(name)?;
                let attempt = job.attempts.last()?;
                let elapsed = self.now.saturating_sub(attempt.start_time?.seconds);
                let is_lower = by_priority && queue_key(job).0 > waits.job.queue_key().0;
                // Stopping a job of a higher priority would only make it preempt a lower one in
                // turn.
                let priority = i64::from(queue_key(job).0.0 + 1) * PRIORITY_COST;
                let cost = elapsed.max(1).saturating_mul(gpus).saturating_add(priority);
                let cost = match attempt.phase() {
                    AttemptPhase::Stop => 0,
                    _ if is_automatic_test(job) => 0,
                    _ if is_lower && elapsed >= minimum => cost,
                    _ if is_guaranteed
                        && workspace_of(name) != own
                        && elapsed >= left_alone_for(job, minimum) =>
                    {
                        cost
                    }
                    _ => return None,
                };
                let for_guarantee = !is_lower;
                Some((
                    Victim {
                        job,
                        cost,
                        for_guarantee,
                    },
                    gpus,
                ))
            })
            .collect();
        if let Some(teams) = teams {
            // Another workspace loses jobs only while it holds more than its guarantee: those of
            // the lowest priority first.
            found.sort_by_key(|(it, _)| (it.cost > 0, Reverse(queue_key(it.job).0), it.cost));
            let mut borrowed: BTreeMap<&str, i64> = BTreeMap::new();
            found.retain(|(victim, gpus)| {
                let workspace = workspace_of(&victim.job.name);
                let left = borrowed.entry(workspace).or_insert_with(|| {
                    let team = teams.get(workspace);
                    team.held - team.guaranteed
                });
                let has_borrowed = *left > 0;
                *left -= gpus;
                has_borrowed || victim.cost == 0 || workspace == own
            });
        }
        found
            .into_iter()
            .map(|(it, _)| (it.job.name.as_str(), it))
            .collect()
    }
}

fn is_lowest(job: &Job) -> bool {
    job.spec
        .as_ref()
        .is_some_and(|spec| spec.scheduling_priority() == SchedulingPriority::Low)
}

/// The nodes that are cheapest to free for a job, and the jobs that must stop for it.
fn choose<'a>(
    nodes: &[(usize, &'a FleetNode)],
    shape: Shape,
    victims: &Victims<'a>,
) -> Option<(Vec<usize>, BTreeSet<&'a str>)> {
    let (groups, costs) = groups(victims);
    let group = |name: &'a str| groups.get(name).copied().unwrap_or(name);
    let cost = |name: &str| costs.get(name).copied();
    let fits_without = |node: &'a FleetNode, leaves: &dyn Fn(&str) -> bool| {
        fits_without(node, shape.part, |name| {
            leaves(groups.get(name).copied().unwrap_or(name))
        })
    };
    let count = place(shape.fewest);
    let offers: Vec<(Vec<&str>, &FleetNode)> = nodes
        .iter()
        .filter_map(|(_, node)| {
            let names = node.held.iter().map(|held| group(&held.run.job));
            let mut names: Vec<&str> = names.filter(|name| cost(name).is_some()).collect();
            names.sort_by_key(|name| cost(name));
            let enough = (0..=names.len()).find(|first| {
                fits_without(node, &|name| {
                    names.iter().take(*first).any(|it| *it == name)
                })
            })?;
            names.truncate(enough);
            Some((names, *node))
        })
        .collect();
    let price = |nodes: &[(&Vec<&'a str>, &FleetNode)]| {
        let names: BTreeSet<&str> = nodes
            .iter()
            .flat_map(|(names, _)| *names)
            .copied()
            .collect();
        (
            names
                .iter()
                .filter_map(|name| cost(name))
                .fold(0, i64::saturating_add),
            names,
        )
    };
    let cheapest = shape.cheapest(
        offers.iter().map(|(names, node)| (names, *node)).collect(),
        price,
    );
    let (_, mut chosen) = price(cheapest.get(..count)?);
    // A large job, or one of several nodes, may free enough without the smaller ones that were
    // chosen before it.
    let fits = |node: &'a FleetNode, chosen: &BTreeSet<&str>| {
        fits_without(node, &|name| chosen.contains(name) || cost(name) == Some(0))
    };
    let mut free: BTreeMap<usize, &FleetNode> = BTreeMap::new();
    let mut nodes_of: BTreeMap<&str, Vec<(usize, &FleetNode)>> = BTreeMap::new();
    for (spot, node) in nodes.iter().filter(|(_, node)| fits(node, &chosen)) {
        free.insert(*spot, node);
        for held in &node.held {
            nodes_of
                .entry(group(&held.run.job))
                .or_default()
                .push((*spot, node));
        }
    }
    let mut dearest: Vec<&str> = chosen.iter().copied().collect();
    dearest.sort_by_key(|name| Reverse(cost(name)));
    for name in dearest {
        chosen.remove(name);
        let on = nodes_of.get(name).into_iter().flatten();
        let lost = on.filter(|(spot, node)| free.contains_key(spot) && !fits(node, &chosen));
        let lost: BTreeSet<usize> = lost.map(|(spot, _)| *spot).collect();
        let left = free.iter().filter(|(spot, _)| !lost.contains(spot));
        if free.len() - lost.len() >= count && shape.fits_on(left.map(|(_, node)| *node)) {
            for spot in &lost {
                free.remove(spot);
            }
        } else {
            chosen.insert(name);
        }
    }
    let spots = shape.first_usable(free).into_iter().map(|(spot, _)| spot);
    Some((spots.collect(), chosen))
}

/// Whether the node has room for such a part once some jobs have left it.
pub(crate) fn fits_without(node: &FleetNode, part: Part, leaves: impl Fn(&str) -> bool) -> bool {
    let mut staying = node.held.iter().filter(|held| !leaves(&held.run.job));
    if part.whole_node {
        return staying.next().is_none();
    }
    let sum = staying.map(|held| held.part).fold(part, Part::and);
    !sum.whole_node && sum.is_within(node.size)
}

/// When a running job next reaches its minimum run time in a cluster where jobs wait and may
/// preempt it; in seconds.
pub(crate) fn next_change(state: &State, now: i64) -> Option<i64> {
    let clusters = state
        .indexes
        .queues
        .keys()
        .filter_map(|name| state.clusters.get(name));
    let times = clusters
        .filter(|cluster| preempts(state, cluster))
        .flat_map(|cluster| {
            let minimum = Policy::of(cluster).minimum_run_time;
            let nodes = state
                .indexes
                .fleets
                .get(&cluster.name)
                .into_iter()
                .flat_map(Fleet::fleet_nodes);
            nodes
                .flat_map(|node| &node.held)
                .map(move |held| held.run.ends().0.saturating_add(minimum))
        });
    times.filter(|at| *at > now).min()
}

/// The jobs that must leave nodes which are reserved for others, because the deadline of the
/// reservation is over.
pub(crate) fn evictions(state: &State, now: &Timestamp) -> Vec<Preemption> {
    let names = state.indexes.reserved.iter();
    let reserved = names.filter_map(|name| state.nodes.get(name));
    let mut found = Vec::new();
    for node in reserved {
        for job in state.holders(&node.name) {
            if node_reservations::must_leave(node, workspace_of(job), now)
                && let Some(job) = state.jobs.open(job)
                && let Some(eviction) = ended(job)
            {
                found.push(Preemption {
                    node: node.name.clone(),
                    ..eviction
                });
            }
        }
    }
    found
}

/// The services that keep a drained or leaving node busy while all other jobs of their set wait to
/// restart alone. Those may need that very node, so neither wait would end.
pub(crate) fn stranded_services(state: &State, now: &Timestamp) -> Vec<Preemption> {
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    let waiting = (state.indexes.sets.rejoining())
        .filter_map(|(name, _)| state.jobs.open(name))
        .filter(|job| !is_service(job) && seen.insert(job.sequence));
    for waits in waiting {
        let jobs = || state.open_jobs_of_set(waits);
        if jobs().any(|job| !is_service(job) && open_attempt(job).is_some()) {
            continue;
        }
        for service in jobs().filter(|job| !job.spec.as_ref().is_some_and(forbids_requeue)) {
            let parts = open_attempt(service).into_iter().flat_map(held_nodes);
            let mut nodes = parts.filter_map(|part| state.nodes.get(&part.node));
            if let Some(node) = nodes.find(|node| node.leaving || drain(node, now).is_some())
                && let Some(end) = ended(service)
            {
                found.push(Preemption {
                    waiting_job: waits.name.clone(),
                    node: node.name.clone(),
                    ..end
                });
            }
        }
    }
    found
}

/// The end of a job's attempt; `None`: it has been told to end already.
pub(super) fn ended(job: &Job) -> Option<Preemption> {
    let attempt = job.attempts.last()?;
    is_underway(attempt).then(|| Preemption {
        job: job.name.clone(),
        uid: job.uid.clone(),
        attempt: attempt.number,
        ..Preemption::default()
    })
}
