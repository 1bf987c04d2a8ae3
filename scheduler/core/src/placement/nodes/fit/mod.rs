//! Stages 3 and 4, filtering and fitting: which nodes of a cluster can run a part of a job, now or
//! later, and which of them are chosen.
//!
//! Each node has its current free capacity and a list of *uses*: resources that running jobs hold
//! until their expected end, and resources reserved for waiting jobs. A job gets all of its nodes
//! or none. A job that needs only part of a node goes to the fullest node on which it fits, so that
//! whole nodes stay free.

mod divided;
mod earliest_start;
mod recent_failures;
mod trial;
mod uses;

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_proto::v1::{EstimateBasis, Node};
use trainyard_shared::health::effective_start;
use trainyard_shared::job::gpu_sharing::WantedGpus;
use trainyard_store::v1::StartNode;

use crate::model::capacity::{self, Free, Part, Shape};
use crate::model::job::workspace_of;
use crate::placement::nodes::availability::{Availability, NEVER};
use crate::placement::nodes::waits::NodeGpus;
use crate::placement::run_time::ExpectedRunTime;
use crate::rules::node_reservations;
use crate::state::State;
use crate::state::index::fleet::{Fleet, FleetNode};
use crate::state::index::topology::Domains;

/// The nodes of a cluster that take work, with their room, which shrinks as a plan grows. A node
/// goes by its place in the fleet.
#[derive(Debug, Clone)]
pub(crate) struct FreeCapacity<'a> {
    state: &'a State,
    workspace: &'a str,
    fleet: Option<&'a Fleet>,
    fleet_nodes: &'a [FleetNode],
    spots: Vec<NodeCapacity>,
    /// Free GPUs and place of the nodes that have any: the fullest first.
    open: BTreeSet<(u32, usize)>,
    /// Nodes without a free GPU that have CPUs left.
    without_gpus: usize,
    /// Nodes that take work, their GPUs, and the most that one of them has.
    serving: u32,
    gpus: u32,
    most_gpus: u32,
    /// Nodes of which no one holds any part.
    whole: BTreeSet<usize>,
    /// Open nodes that do not answer.
    away: Vec<usize>,
    /// Where the nodes are in the network; `None` if that is not configured.
    domains: Option<&'a Domains>,
    /// What this plan takes and keeps, and when nodes are closed.
    uses: BTreeMap<usize, Vec<Use<'a>>>,
    /// What is left of the nodes of which this plan takes parts.
    taken: BTreeMap<usize, Free>,
    /// What is held for restarts of the free part of each node.
    held: BTreeMap<usize, Part>,
    /// The nodes that are held for the restart of the job that is being placed, in order.
    pub(crate) own_spots: Vec<usize>,
    /// What runs. Only computed for a plan that keeps room.
    ahead: Option<Availability<'a>>,
    trial: Option<Vec<trial::Saved>>,
}

#[derive(Debug, Clone, Copy)]
struct NodeCapacity {
    free: Part,
    /// Whether it takes work.
    serves: bool,
    /// Whether it would, but does not answer. It can still be reserved: agents are away for a
    /// moment at each restart and change of leader.
    is_away: bool,
    /// Whether it is drained, or reserved for others now.
    is_closed: bool,
    /// Whether it has uses beyond what runs.
    is_planned: bool,
}

/// A part of a node that a job holds, or will hold, for some time. Times are seconds.
#[derive(Debug, Clone, Copy)]
struct Use<'a> {
    job: &'a str,
    part: Part,
    from: i64,
    until: i64,
    basis: EstimateBasis,
    hold: Hold,
}

/// What a use means for jobs that would start now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hold {
    /// They must be gone by then if they run as long as the longest of their user's recent jobs.
    Estimated,
    /// They must be gone by then by their time limits.
    Firm,
    /// They do not get the part at all: it is being freed by preemption, or held for a restart.
    Claim,
}

/// Room that is kept for a job, or would be.
#[derive(Debug, Clone)]
pub(crate) struct Reservation<'a> {
    /// Seconds; when all of its nodes are expected to be free.
    pub(crate) from: i64,
    /// The least certain of the ends that it counts on.
    pub(crate) basis: EstimateBasis,
    /// Whose end it waits for, the last to end first.
    pub(crate) after: Vec<&'a str>,
    /// Whether a time limit, and not an estimate, decides `from`.
    pub(crate) ends_by_limit: bool,
    /// Its nodes.
    pub(crate) spots: Vec<usize>,
    /// How long the job is expected to run.
    length: ExpectedRunTime,
    part: Part,
}

impl<'a> FreeCapacity<'a> {
    /// As it is now. `absent` nodes are passed over: they do not answer, or are given away by the
    /// same plan.
    pub(crate) fn new(
        state: &'a State,
        cluster: &'a str,
        now: &Timestamp,
        absent: impl Fn(&str) -> bool,
    ) -> Self {
        Self::of_fleet(
            state,
            cluster,
            state.indexes.fleets.get(cluster),
            now,
            absent,
        )
    }

    /// The same for nodes that differ from the state's. [`Self::set_unallocated`] must follow for
    /// each of those.
    pub(crate) fn of_fleet(
        state: &'a State,
        cluster: &'a str,
        fleet: Option<&'a Fleet>,
        now: &Timestamp,
        absent: impl Fn(&str) -> bool,
    ) -> Self {
        let fleet_nodes = fleet.map_or(&[][..], Fleet::fleet_nodes);
        let mut room = Self {
            state,
            workspace: workspace_of(cluster),
            fleet,
            fleet_nodes,
            spots: Vec::with_capacity(fleet_nodes.len()),
            open: BTreeSet::new(),
            without_gpus: 0,
            serving: 0,
            gpus: 0,
            most_gpus: 0,
            whole: BTreeSet::new(),
            away: Vec::new(),
            domains: fleet.and_then(Fleet::domains),
            uses: BTreeMap::new(),
            taken: BTreeMap::new(),
            held: BTreeMap::new(),
            own_spots: Vec::new(),
            ahead: None,
            trial: None,
        };
        let mut open = Vec::new();
        let mut whole = Vec::new();
        for (index, fleet_node) in fleet_nodes.iter().enumerate() {
            let is_away = fleet_node.serves && absent(&fleet_node.name);
            let serves = fleet_node.serves && !is_away;
            let is_reserved = fleet_node.serves && fleet_node.is_reserved;
            let is_closed = is_reserved && room.close(index, now);
            let spot = NodeCapacity {
                free: if serves && !is_closed {
                    fleet_node.free
                } else {
                    Part::default()
                },
                serves,
                is_away,
                is_closed,
                is_planned: is_reserved && room.uses.contains_key(&index),
            };
            if serves {
                room.serving += 1;
                room.gpus = room.gpus.saturating_add(fleet_node.size.gpus);
                room.most_gpus = room.most_gpus.max(fleet_node.size.gpus);
            }
            if is_away && !spot.is_closed {
                room.away.push(index);
            }
            if spot.free.whole_node {
                whole.push(index);
            }
            if spot.free.gpus > 0 {
                open.push((spot.free.gpus, index));
            }
            room.without_gpus += usize::from(spot.has_only_processors());
            room.spots.push(spot);
        }
        room.open = open.into_iter().collect();
        room.whole = whole.into_iter().collect();
        room
    }

    /// Says which GPUs of a node are free, instead of the state.
    pub(crate) fn set_unallocated(&mut self, node: &str, free: Free) {
        self.taken
            .extend(self.place_of(node).map(|index| (index, free)));
    }

    /// The place of a node.
    pub(crate) fn place_of(&self, node: &str) -> Option<usize> {
        self.fleet?.place(node).ok()
    }

    /// What is free of the node at this place.
    pub(crate) fn free_of(&self, index: usize) -> Part {
        self.spots
            .get(index)
            .map_or_else(Part::default, |spot| spot.free)
    }

    /// Keeps the times in which a node is for none of the teams of the cluster. Returns whether
    /// that is so now.
    fn close(&mut self, index: usize, now: &Timestamp) -> bool {
        let Some(node) = self.node(index) else {
            return false;
        };
        let closed = node_reservations::foreign_to_teams(self.state, node, now).map(|kept| Use {
            job: "",
            part: Part::whole(),
            from: effective_start(kept).seconds.max(now.seconds),
            until: kept.end_time.map_or(NEVER, |end| end.seconds),
            basis: EstimateBasis::Limit,
            hold: Hold::Firm,
        });
        let closed: Vec<Use<'a>> = closed.collect();
        if !closed.is_empty() {
            self.uses.insert(index, closed);
        }
        node_reservations::closed_to_teams(self.state, node, now).is_some()
    }

    /// The node at this place.
    pub(crate) fn node(&self, index: usize) -> Option<&'a Node> {
        let fleet_node = self.fleet_nodes.get(index)?;
        self.state.nodes.get(&*fleet_node.name)
    }

    /// What placement knows of the node at this place.
    pub(crate) fn fleet_node(&self, index: usize) -> Option<&'a FleetNode> {
        self.fleet_nodes.get(index)
    }

    /// Whether no job could start, however small.
    pub(crate) fn is_full(&self) -> bool {
        self.open.is_empty() && self.whole.is_empty() && self.without_gpus == 0
    }

    /// The nodes that take work, with what is free of them.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (&'a FleetNode, Part)> {
        let nodes = self.fleet_nodes.iter().zip(&self.spots);
        let serving = nodes.filter(|(_, spot)| spot.serves);
        serving.map(|(fleet_node, spot)| (fleet_node, spot.free))
    }

    /// GPUs of the largest of the nodes.
    pub(crate) fn gpus_of_a_node(&self) -> u32 {
        self.most_gpus
    }

    /// GPUs of all nodes; nodes where there are no GPUs.
    pub(crate) fn size(&self) -> u32 {
        match self.gpus {
            0 => self.serving,
            gpus => gpus,
        }
    }

    /// How many nodes the job could use together now, whatever is kept for others, without the
    /// `avoided` ones.
    pub(crate) fn count(&self, shape: &Shape, avoided: &[&str]) -> u32 {
        let fitting = self
            .nodes()
            .filter_map(|(node, free)| shape.part.is_in(free).then_some(node));
        let allowed = fitting.filter(|node| !avoided.contains(&&*node.name));
        capacity::count(shape.all_usable(allowed).len())
    }

    /// All nodes that are neither drained nor reserved for others now.
    pub(crate) fn open_nodes(&self) -> impl Iterator<Item = &'a FleetNode> {
        let nodes = self.fleet_nodes.iter().zip(&self.spots);
        nodes.filter_map(|(node, spot)| (!spot.is_closed).then_some(node))
    }

    /// The nodes on which nothing is planned or closed while a job of this length would run. One
    /// that does not answer counts only if it has room for the part without any preemption.
    pub(crate) fn unreserved(
        &self,
        part: Part,
        now: i64,
        length: ExpectedRunTime,
    ) -> impl Iterator<Item = (usize, &'a FleetNode)> {
        let nodes = self.fleet_nodes.iter().enumerate().zip(&self.spots);
        nodes.filter_map(move |((index, node), spot)| {
            let mut planned = self.uses.get(&index).into_iter().flatten();
            let is_planned = planned.any(|held| held.from <= now || held.meets(now, length));
            let is_usable = spot.serves || spot.is_away && part.is_in(node.free);
            (is_usable && !spot.is_closed && !is_planned).then_some((index, node))
        })
    }

    /// Resource names of the nodes at these places.
    pub(crate) fn names(&self, spots: &[usize]) -> Vec<String> {
        let nodes = spots
            .iter()
            .filter_map(|index| self.fleet_nodes.get(*index));
        nodes.map(|node| node.name.to_string()).collect()
    }

    /// Whether there are enough nodes for such a job to start now, whatever is kept for others.
    pub(crate) fn has(&self, shape: &Shape) -> bool {
        let fewest = usize::try_from(shape.fewest).unwrap_or(usize::MAX);
        if shape.part.whole_node {
            return self.whole.len() >= fewest;
        }
        self.fitting(shape.part).take(fewest).count() >= fewest
    }

    /// Nodes with room for such a part, in the order in which they are taken: the fullest first.
    fn fitting(&self, part: Part) -> impl Iterator<Item = usize> {
        let all = part.whole_node.then(|| self.whole.iter().copied());
        let processors = (!part.whole_node && part.gpus == 0 && self.without_gpus > 0).then(|| {
            let spots = self.spots.iter().enumerate();
            let idle = spots.filter(|(_, spot)| spot.has_only_processors());
            idle.map(|(index, _)| index)
        });
        let least = (part.gpus.max(1), 0);
        let open = (!part.whole_node).then(|| self.open.range(least..).map(|(_, index)| *index));
        let candidates = all.into_iter().flatten();
        candidates
            .chain(processors.into_iter().flatten())
            .chain(open.into_iter().flatten())
            .filter(move |index| {
                let spot = self.spots.get(*index);
                spot.is_some_and(|spot| part.is_in(spot.free))
            })
    }

    /// Takes the room for a whole gang, or for as much of it as there is and the job can start
    /// with, or nothing. Only `allowed` nodes count, and none that is kept for others before this
    /// job ends. The `shunned` GPUs, and those on which jobs keep failing, are taken only if their
    /// node has too few others.
    pub(crate) fn place(
        &mut self,
        job: &'a str,
        shape: &Shape,
        (gpus, shunned): (WantedGpus<'_>, &[NodeGpus<'_>]),
        now: i64,
        length: ExpectedRunTime,
        allowed: impl Fn(&str) -> bool,
    ) -> Option<Vec<StartNode>> {
        let chosen = self.choose_reliable(shape, now, length, allowed)?;
        let taken = Use {
            job,
            part: shape.part,
            from: now,
            until: now.saturating_add(length.expected),
            basis: length.basis,
            hold: Hold::Estimated,
        };
        let taken = chosen
            .into_iter()
            .filter_map(|index| self.take(index, taken, gpus, shunned));
        Some(taken.collect())
    }

    /// The best nodes on which the job fits now.
    pub(crate) fn choose(
        &self,
        shape: &Shape,
        now: i64,
        length: ExpectedRunTime,
        allowed: impl Fn(&str) -> bool,
    ) -> Option<Vec<usize>> {
        let wanted = usize::try_from(shape.nodes).unwrap_or(usize::MAX);
        let fewest = usize::try_from(shape.fewest).unwrap_or(usize::MAX);
        let fits = |index: &usize| {
            self.leaves_reserved(*index, shape.part, now, length)
                && self
                    .fleet_nodes
                    .get(*index)
                    .is_some_and(|fleet_node| allowed(&fleet_node.name))
        };
        let network = self.domains.filter(|_| wanted > 1);
        let nodes = self
            .fitting(shape.part)
            .filter(fits)
            .filter_map(|index| Some((index, self.fleet_node(index)?)));
        let has_preference =
            network.is_some() || wanted > 1 && self.state.indexes.architectures.are_mixed();
        let usable = if has_preference {
            shape.all_usable(nodes)
        } else {
            shape.with_nodes(shape.nodes).first_usable(nodes)
        };
        let mut chosen: Vec<usize> = usable.into_iter().map(|(index, _)| index).collect();
        match network {
            // Each domain offers whole segments, so its share is whole segments too.
            Some(domains) => chosen = domains.closest(&chosen, wanted),
            None => {
                chosen.truncate(wanted);
                chosen.sort_unstable();
            }
        }
        (chosen.len() >= fewest && fewest > 0).then_some(chosen)
    }

    /// Times from which room is kept for others, the latest first.
    pub(crate) fn kept_from(&self, now: i64) -> Vec<i64> {
        let uses = self.uses.values().flatten();
        let times: BTreeSet<i64> = uses
            .map(|held| held.from)
            .filter(|from| *from > now)
            .collect();
        times.into_iter().rev().collect()
    }

    /// Takes a part of a node out of its room.
    fn take(
        &mut self,
        index: usize,
        taken: Use<'a>,
        gpus: WantedGpus<'_>,
        shunned: &[NodeGpus<'_>],
    ) -> Option<StartNode> {
        let node = self.node(index)?;
        self.save(index);
        let free = self
            .taken
            .entry(index)
            .or_insert_with(|| capacity::free(node, self.state.indexes.holdings.get(&node.name)));
        let set_aside =
            recent_failures::set_aside(self.state, node, (taken.part, gpus), shunned, free);
        let part = capacity::take(taken.part, gpus, node, free);
        free.gpus.extend(set_aside);
        let left = free.left();
        self.set_free(index, left);
        self.plan_use(index, taken);
        Some(part)
    }

    fn set_free(&mut self, index: usize, free: Part) {
        let Some(spot) = self.spots.get_mut(index) else {
            return;
        };
        let before = *spot;
        spot.free = free;
        self.without_gpus += usize::from(spot.has_only_processors());
        self.without_gpus -= usize::from(before.has_only_processors());
        if before.free.gpus != free.gpus {
            self.open.remove(&(before.free.gpus, index));
            if free.gpus > 0 {
                self.open.insert((free.gpus, index));
            }
        }
        if before.free.whole_node && !free.whole_node {
            self.whole.remove(&index);
        }
    }
}

impl NodeCapacity {
    /// Jobs without a GPU can still have it, and no others.
    fn has_only_processors(&self) -> bool {
        self.free.gpus == 0 && self.free.cpus > 0
    }
}
