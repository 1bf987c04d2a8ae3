//! Stage 1, reclaiming: a workspace with waiting jobs gets back the nodes that other workspaces
//! borrowed from its share.
//!
//! Idle nodes are reclaimed first, then the nodes whose jobs started last. A running job is
//! protected for its cluster's minimum run time, which doubles each time the job is preempted, so
//! that the job eventually finishes. The job then gets its grace time and is queued again at its
//! old position. Nodes that are already returning to the pool are not reclaimed twice. Running jobs
//! are never preempted until an administrator has given a workspace a weight or a guarantee, so a
//! site that does not use shares loses no work to them.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    AttemptOutcome, AttemptPhase, Cluster, Job, Node, NodeDeallocationOption, PowerState,
};
use trainyard_store::v1::{NodeRelease, ReleaseCause};

use crate::model::capacity::{count, place};
use crate::model::job::workspace_of;
use crate::placement::policy::Policy;
use crate::placement::pool::shares::Shares;
use crate::placement::pool::short_cluster::{ShortCluster, first_waiting};
use crate::placement::pool::targets;
use crate::placement::pool::turns::{TURN_S, Turn, has_had_turn, is_guaranteed};
use crate::rules::admission::Admission;
use crate::rules::{node_reservations, scaling};
use crate::state::{State, nodes_of};

/// Seconds for which jobs wait for hosts that are switched on, before others are preempted for
/// them.
pub(super) const HOSTS_START_S: i64 = 600;
/// A job is left alone for so many times its minimum run time at most: 2 to this power.
const MAX_DOUBLED: usize = 10;

/// Borrowed nodes that a cluster may soon get back from other clusters.
pub(crate) struct LentNodes<'a, 'w> {
    state: &'a State,
    unresponsive: &'w BTreeSet<String>,
    now: &'w Timestamp,
    /// Nodes on their way to the pool, or that dedicated clusters may take at any time, which no
    /// one counts on yet.
    coming: Vec<&'a Node>,
    /// Nodes that come back by this plan, or are collected for a turn.
    released: BTreeSet<&'a str>,
}

/// What comes back to a cluster.
#[derive(Debug, Default)]
pub(crate) struct Returned {
    /// Nodes on their way, with those that are to be released.
    pub(crate) nodes: u32,
    pub(crate) releases: Vec<NodeRelease>,
}

/// The order of reclaiming: idle nodes, then nodes whose jobs are stopping, then the youngest jobs,
/// with all nodes of a gang together.
type Place<'a> = (u8, Reverse<i64>, &'a str);
/// The rank of a node whose job is not stopping.
const RUNS: u8 = 2;

impl<'a, 'w> LentNodes<'a, 'w> {
    pub(crate) fn new(
        state: &'a State,
        unresponsive: &'w BTreeSet<String>,
        turn: Option<&Turn<'a>>,
        now: &'w Timestamp,
    ) -> Self {
        let mut coming: Vec<&Node> = Vec::new();
        for cluster in state.clusters.values() {
            let nodes = nodes_of(state, &cluster.name).filter(|node| scaling::is_usable(node));
            if scaling::is_low_priority(cluster) {
                coming.extend(nodes);
            } else if scaling::auto(cluster).is_some()
                && state.indexes.leaving.contains_key(&cluster.name)
            {
                coming.extend(nodes.filter(|node| node.leaving && leaves_soon(state, node)));
            }
        }
        let released: BTreeSet<&str> = turn
            .iter()
            .flat_map(|turn| turn.nodes.keys().copied())
            .collect();
        coming.retain(|node| !released.contains(&*node.name));
        Self {
            state,
            unresponsive,
            now,
            coming,
            released,
        }
    }

    /// What a cluster gets back that would take `found` from the pool, if its workspace may have
    /// `room` more nodes in all.
    pub(crate) fn claim(
        &mut self,
        shares: &mut Shares<'a>,
        short: &ShortCluster<'a>,
        found: &[&'a Node],
        room: u32,
        admission: &Admission,
    ) -> Returned {
        let found = count(found.len());
        let missing = room.min(short.missing).saturating_sub(found);
        let Some((job, waited)) = short.first.filter(|_| missing > 0) else {
            return Returned::default();
        };
        let cluster = short.cluster;
        let state = self.state;
        let fits = |node: &&Node| short.intake.accepts(node);
        let coming = count(self.coming.iter().copied().filter(fits).count());
        let starting = match waited {
            ..HOSTS_START_S => self.starting(short),
            _ => 0,
        };
        let mut borrowed = self.borrowed(shares, short);
        borrowed.extend(self.idle_node(shares, short).map(|node| (node, false)));
        let ready = coming.saturating_add(starting);
        let could = ready.saturating_add(count(borrowed.len())).min(missing);
        if could == 0 {
            return Returned::default();
        }
        let has = short.held.saturating_add(found);
        let most = has.saturating_add(could);
        let nodes = targets::runnable(state, cluster, most, admission).saturating_sub(has);
        borrowed.truncate(place(nodes.saturating_sub(ready)));
        // No job is preempted for nodes that the cluster would then not take.
        let returned = borrowed.iter().map(|(node, _)| *node);
        let offered: Vec<&Node> = (state.pool_nodes().chain(returned))
            .chain(self.coming.iter().copied())
            .collect();
        if targets::useful(state, cluster, &offered, has + nodes, admission) <= has {
            return Returned::default();
        }
        // Later claims must not count on these nodes.
        let mut spoken_for = nodes.min(coming);
        self.coming.retain(|node| {
            let counts = spoken_for > 0 && fits(node);
            spoken_for -= u32::from(counts);
            !counts
        });
        let mut releases = Vec::new();
        for (node, is_busy) in borrowed {
            if let Some(party) = shares.party(&node.cluster) {
                party.held = party.held.saturating_sub(1);
            }
            self.released.insert(&node.name);
            let option = if is_busy {
                NodeDeallocationOption::Requeue
            } else {
                NodeDeallocationOption::Waitforjobcompletion
            };
            releases.push(NodeRelease {
                node: node.name.clone(),
                cluster: node.cluster.clone(),
                option: option.into(),
                cause: ReleaseCause::Reclaimed.into(),
                to: job.name.clone(),
            });
        }
        Returned { nodes, releases }
    }

    /// Hosts of the pool that are off or being switched on and would serve the cluster.
    fn starting(&self, short: &ShortCluster<'a>) -> u32 {
        let off = self
            .state
            .pool_nodes()
            .filter(|node| matches!(node.power_state(), PowerState::Off | PowerState::Waking))
            .filter(|node| short.intake.accepts(node));
        count(off.count())
    }

    fn serves(&self, short: &ShortCluster<'a>, node: &Node) -> bool {
        scaling::is_usable(node)
            && !self.unresponsive.contains(&node.name)
            && !self.released.contains(node.name.as_str())
            && !node_reservations::is_useless(self.state, short.cluster, node, self.now)
            && short.intake.accepts(node)
    }

    /// A node for a workspace that has none although no node is borrowed, because the shares add
    /// up to more nodes than exist. A node moves only towards an older job, so it cannot move back
    /// and forth.
    fn idle_node(&self, shares: &mut Shares<'a>, short: &ShortCluster<'a>) -> Option<&'a Node> {
        let (state, name) = (self.state, &short.cluster.name);
        let (_, waited) = short.first.filter(|_| short.waits_long())?;
        if shares.party(name)?.held > 0 || shares.others_hold(name)? {
            return None;
        }
        let others: Vec<&'a str> = shares.others(name).collect();
        let nodes = others.into_iter().filter_map(|other| {
            let cluster = state.clusters.get(other)?;
            let party = shares.party(other)?;
            let minimum = scaling::auto(cluster)?.minimum_node_count;
            let keeps_all = party.held <= party.guaranteed
                || count(state.node_counts(other).0) <= minimum
                || first_waiting(state, cluster, self.now).is_some_and(|(_, own)| own >= waited);
            (!keeps_all).then(|| state.staying(other))
        });
        nodes
            .flatten()
            .find(|node| self.serves(short, node) && !state.is_busy(&node.name))
    }

    /// Nodes that other workspaces hold beyond their shares and that may go now, the first to go
    /// first, and whether jobs run on them.
    fn borrowed(&self, shares: &mut Shares<'a>, short: &ShortCluster<'a>) -> Vec<(&'a Node, bool)> {
        let cluster = short.cluster;
        let mut found: Vec<(Place<'a>, &'a Node)> = Vec::new();
        let others: Vec<&Cluster> = shares
            .others(&cluster.name)
            .filter_map(|name| self.state.clusters.get(name))
            .collect();
        let beyond = |shares: &mut Shares<'a>, other: &str| {
            let party = shares.party(other);
            party.map_or(0, |party| party.held.saturating_sub(party.share))
        };
        let ends_turns = short
            .first
            .is_some_and(|(job, _)| is_guaranteed(self.state, shares, cluster, job));
        for other in others {
            if beyond(shares, &other.name) == 0 {
                continue;
            }
            let left_alone = Policy::of(other).minimum_run_time;
            let nodes = self.state.staying(&other.name);
            let nodes = nodes.filter(|node| self.serves(short, node));
            found.extend(
                nodes.filter_map(|node| Some((self.place(node, left_alone, ends_turns)?, node))),
            );
        }
        if !are_shares_set(self.state) {
            found.retain(|((kind, ..), _)| *kind < RUNS);
        }
        found.sort_unstable_by(|(one, node), (other, next)| {
            (one, &node.name).cmp(&(other, &next.name))
        });
        // No workspace gives more than it has borrowed.
        let mut given: Vec<(&str, u32)> = Vec::new();
        found.retain(|(_, node)| {
            let owner = workspace_of(&node.cluster);
            let most = beyond(shares, &node.cluster);
            match given.iter_mut().find(|(known, _)| *known == owner) {
                Some((_, nodes)) => {
                    *nodes += 1;
                    *nodes <= most
                }
                None => {
                    given.push((owner, 1));
                    true
                }
            }
        });
        found
            .into_iter()
            .map(|((kind, ..), node)| (node, kind > 0))
            .collect()
    }

    /// When the node goes among others; `None`: not now, since one of its jobs has not run for long
    /// enough.
    fn place(&self, node: &Node, left_alone: i64, ends_turns: bool) -> Option<Place<'a>> {
        let mut place: Place<'a> = (0, Reverse(0), "");
        let held = self.state.indexes.holdings.get(&node.name);
        for job in held.into_iter().flat_map(|held| held.keys()) {
            let job = self.state.jobs.open(job)?;
            let attempt = job.attempts.last()?;
            if attempt.phase() == AttemptPhase::Stop {
                place.0 = place.0.max(1);
                continue;
            }
            let started = attempt.start_time?.seconds;
            let elapsed = self.now.seconds.saturating_sub(started);
            let is_in_turn = elapsed < TURN_S && has_had_turn(self.state, &node.cluster, job);
            if elapsed < left_alone_for(job, left_alone) || is_in_turn && !ends_turns {
                return None;
            }
            let youngest = (RUNS, Reverse(started), job.name.as_str());
            if place.0 < RUNS || youngest.1 < place.1 {
                place = youngest;
            }
        }
        Some(place)
    }
}

/// Whether the sharing of nodes among workspaces is configured.
pub(crate) fn are_shares_set(state: &State) -> bool {
    let mut workspaces = state.workspaces.values();
    workspaces.any(|workspace| workspace.weight.is_some() || workspace.guaranteed_nodes > 0)
}

/// Whether the node will be free soon, without waiting for its jobs to finish.
fn leaves_soon(state: &State, node: &Node) -> bool {
    match node.deallocation() {
        NodeDeallocationOption::Waitforjobcompletion => !state.is_busy(&node.name),
        NodeDeallocationOption::Unspecified
        | NodeDeallocationOption::Requeue
        | NodeDeallocationOption::Terminate => true,
    }
}

/// Seconds for which a job that was preempted before is protected.
pub(crate) fn left_alone_for(job: &Job, minimum: i64) -> i64 {
    let gave_way = |outcome: AttemptOutcome| outcome == AttemptOutcome::Preempted;
    let attempts = trainyard_shared::job::trial::without_stopped(&job.attempts)
        .iter()
        .filter(|it| !crate::model::attempt::was_requeued(it));
    let attempts = attempts.map(|attempt| attempt.outcome());
    let times = attempts.filter(|outcome| gave_way(*outcome)).count();
    minimum.saturating_mul(1 << times.min(MAX_DOUBLED))
}
