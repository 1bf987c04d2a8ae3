//! Chooses the witnesses, and finds the silent nodes that they cannot vouch for.
//! [`crate::rules::witnesses`] explains what witnesses prove.
//!
//! A node learns a new set with its desired state, so it may use an earlier set until its heartbeat
//! says otherwise. The state therefore keeps every set that a live node may still use, and a silent
//! node is lost only when all of its possible sets agree.

use trainyard_proto::v1::{Node, PowerState, Witness, WitnessSet};
use trainyard_shared::names::last_segment;
use trainyard_store::v1::{LostNode, MarkNodesLost, SetWitnesses, command::Kind};

use crate::apply::nodes::witnesses::{MAX_SETS, NOT_RESPONDING};
use crate::rules::lease::{LeaseTable, as_lost, live_nodes};
use crate::state::State;
use crate::state::index::topology::label_of;

/// The sizes of a set, by preference. Five witnesses tolerate the loss of two.
const SIZES: [usize; 2] = [5, 3];

/// The command that is due, if any. `now_ms` is a time of the leader's monotonic clock, and
/// `schedulers` are the addresses of all schedulers.
pub fn next_command(
    state: &State,
    leases: &LeaseTable,
    schedulers: &[String],
    now_ms: u64,
) -> Option<Kind> {
    let change = change(state, leases, schedulers, now_ms).map(Kind::SetWitnesses);
    change.or_else(|| unconfirmed(state, leases, now_ms).map(Kind::MarkNodesUnconfirmed))
}

fn change(
    state: &State,
    leases: &LeaseTable,
    schedulers: &[String],
    now_ms: u64,
) -> Option<SetWitnesses> {
    let sets = state.witness_sets();
    let newest = sets.last();
    let in_use = live_nodes(state).map(|node| leases.reports().generation(&node.name));
    let retire_before = in_use.fold(newest.map_or(0, |set| set.generation), u64::min);
    #[cfg(feature = "planted")]
    let retire_before = match newest {
        Some(set) if trainyard_planted::is_planted(trainyard_planted::Fault::RetireWitnesses) => {
            set.generation
        }
        _ => retire_before,
    };
    let kept = sets.iter().filter(|set| set.generation >= retire_before);
    let kept = kept.count();
    let current = WitnessSet {
        generation: 0,
        ..newest.cloned().unwrap_or_default()
    };
    let add = wanted(state, leases, schedulers, &current, now_ms);
    let add = add.filter(|wanted| *wanted != current && kept < MAX_SETS);
    (add.is_some() || kept < sets.len()).then_some(SetWitnesses { retire_before, add })
}

/// The set that nodes should use. `None`: the current one stays until more is known.
fn wanted(
    state: &State,
    leases: &LeaseTable,
    schedulers: &[String],
    current: &WitnessSet,
    now_ms: u64,
) -> Option<WitnessSet> {
    let Some(settings) = state.site_settings().filter(|site| site.lease_witnesses) else {
        return Some(WitnessSet::default());
    };
    let nodes: Vec<&Node> = live_nodes(state).collect();
    let unresponsive = leases.unresponsive(state, now_ms);
    let has_reported = |node: &Node| leases.reports().has_reported(&node.name);
    let responds = |node: &Node| has_reported(node) && !unresponsive.contains(&node.name);
    let is_leaving =
        |node: &Node| node.power_state() == PowerState::Stopping || node.deletion_time.is_some();
    // A witness stays while it is merely silent: most silences are short.
    let stays = |node: &Node| {
        let is_named =
            |named: &Witness| named.node == node.name && named.address == node.agent_address;
        current.witnesses.iter().any(is_named) && now_ms < leases.expiry_ms(&node.name)
    };
    let usable = nodes.iter().copied();
    let usable: Vec<&Node> = usable
        .filter(|node| !is_leaving(node) && (stays(node) || responds(node)))
        .collect();
    let size = SIZES.into_iter().find(|size| *size <= usable.len());
    // Without witnesses, a node that does not respond now could never be declared lost.
    if size.is_none() && !nodes.iter().all(|node| responds(node)) {
        return None;
    }
    let kept: Vec<&Node> = usable.iter().copied().filter(|node| stays(node)).collect();
    // Each new set must also agree before a silent node is lost, so a complete one stays meanwhile.
    let is_any_silent = nodes
        .iter()
        .any(|node| unresponsive.contains(&node.name) || !has_reported(node));
    let chosen = if is_any_silent && size == Some(kept.len()) {
        kept
    } else {
        spread(usable, schedulers, size.unwrap_or(0))
    };
    let witnesses = chosen.into_iter().map(|node| Witness {
        node: node.name.clone(),
        address: node.agent_address.clone(),
    });
    Some(WitnessSet {
        generation: 0,
        witnesses: witnesses.collect(),
        lease_ms: settings.lease_ms,
        fence_ms: settings.fence_ms,
    })
}

/// Sorts the nodes by topology and name, because neighbours usually share a rack, and takes one of
/// each of `size` equal parts. It avoids the hosts of schedulers, which are down when witnesses
/// matter. The choice by hash seldom changes when nodes come and go.
fn spread<'a>(mut nodes: Vec<&'a Node>, schedulers: &[String], size: usize) -> Vec<&'a Node> {
    nodes.sort_by_key(|node| (label_of(node), &node.name));
    let rank = |node: &&Node| {
        let hash = node.name.bytes().fold(0_u32, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x9e37_79b1)
        });
        (schedulers.iter().any(|address| is_on(node, address)), hash)
    };
    let part = |at: usize| &nodes[at * nodes.len() / size..(at + 1) * nodes.len() / size];
    let mut chosen: Vec<&Node> = (0..size)
        .filter_map(|at| part(at).iter().copied().min_by_key(rank))
        .collect();
    chosen.sort_by_key(|node| &node.name);
    chosen
}

/// Whether `HOST:PORT` has the node's name or address.
fn is_on(node: &Node, address: &str) -> bool {
    let host = address.rsplit_once(':').map(|(host, _)| host);
    host == node.agent_address.rsplit_once(':').map(|(own, _)| own)
        || host.and_then(|host| host.split('.').next()) == Some(last_segment(&node.name))
}

/// Nodes that are overdue and will not be declared lost automatically, unless the state says so
/// already.
fn unconfirmed(state: &State, leases: &LeaseTable, now_ms: u64) -> Option<MarkNodesLost> {
    let is_marked = |node: &Node| node.conditions.iter().any(|c| c.name == NOT_RESPONDING);
    let nodes = live_nodes(state).filter(|node| {
        now_ms >= leases.expiry_ms(&node.name)
            && !is_marked(node)
            && leases.outlook(state, node, now_ms).lost_in_ms.is_none()
    });
    let nodes: Vec<LostNode> = nodes.map(as_lost).collect();
    (!nodes.is_empty()).then_some(MarkNodesLost { nodes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: usize, rack: &str) -> Node {
        let mut node = Node {
            name: format!("nodes/n{number:03}"),
            agent_address: format!("10.0.0.{number}:7422"),
            ..Node::default()
        };
        node.inventory.get_or_insert_default().topology = rack.to_owned();
        node
    }

    #[test]
    fn none_of_four_equal_racks_has_a_majority() {
        for count in (8..200).step_by(4) {
            let nodes: Vec<Node> = (0..count)
                .map(|at| node(at, ["a", "b", "c", "d"][at % 4]))
                .collect();
            let chosen = spread(nodes.iter().collect(), &[], 5);
            assert_eq!(chosen, spread(nodes.iter().rev().collect(), &[], 5));
            for rack in ["a", "b", "c", "d"] {
                assert!(
                    chosen.iter().filter(|it| label_of(it) == rack).count() < 3,
                    "{count}"
                );
            }
        }
    }

    #[test]
    fn the_hosts_of_schedulers_are_avoided() {
        let nodes: Vec<Node> = (0..6).map(|at| node(at, "")).collect();
        let schedulers = ["n000:7400", "n003.example.org:7400", "10.0.0.4:7400"].map(str::to_owned);
        assert_eq!(
            spread(nodes.iter().collect(), &schedulers, 3),
            [1, 2, 5].map(|at| &nodes[at])
        );
    }
}
