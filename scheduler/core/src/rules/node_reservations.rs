//! The effect of node reservations on jobs. A reservation is a period for maintenance, or for the
//! jobs of one workspace.
//!
//! During a reservation no other job starts on the node. Before the reservation, a job starts only
//! if its time limit ends early enough. A job that is running when the reservation starts keeps
//! running, until the reservation's deadline if there is one.

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Node, NodeReservation};
use trainyard_shared::health::effective_start;
pub(crate) use trainyard_shared::health::is_drain;

use crate::model::time;
use crate::rules::teams;
use crate::state::State;

/// Reservations of the node that keep the jobs of a workspace away and are not over.
pub(crate) fn foreign<'a>(
    node: &'a Node,
    workspace: &str,
    now: &Timestamp,
) -> impl Iterator<Item = &'a NodeReservation> {
    except(node, move |reserved_for| reserved_for == workspace, now)
}

/// Reservations of the node that keep all teams of its cluster away and are not over.
pub(crate) fn foreign_to_teams<'a>(
    state: &State,
    node: &'a Node,
    now: &Timestamp,
) -> impl Iterator<Item = &'a NodeReservation> {
    let cluster = state.clusters.get(&node.cluster);
    let is_team = move |workspace: &str| cluster.is_some_and(|it| teams::is_team(it, workspace));
    except(node, is_team, now)
}

/// The reservation that keeps all teams of the node's cluster away now.
pub(crate) fn closed_to_teams<'a>(
    state: &State,
    node: &'a Node,
    now: &Timestamp,
) -> Option<&'a NodeReservation> {
    foreign_to_teams(state, node, now).find(|kept| has_begun(kept, now))
}

/// Whether a reservation makes the node useless to a cluster that has it or could take it.
pub(crate) fn is_useless(state: &State, cluster: &Cluster, node: &Node, now: &Timestamp) -> bool {
    let has_use = |workspace: &str| state.has_use_for(cluster, workspace);
    except(node, has_use, now).any(|kept| has_begun(kept, now))
}

/// Reservations of the node that are not over, except those for some workspaces.
fn except<'a>(
    node: &'a Node,
    is_excepted: impl Fn(&str) -> bool,
    now: &Timestamp,
) -> impl Iterator<Item = &'a NodeReservation> {
    let others = move |kept: &&NodeReservation| !is_excepted(&kept.workspace);
    let now = *now;
    let lasts = move |kept: &&NodeReservation| {
        kept.end_time
            .as_ref()
            .is_none_or(|end| !time::passed(end, &now))
    };
    node.reservations.iter().filter(lasts).filter(others)
}

/// The reservation that keeps the jobs of a workspace away now.
pub(crate) fn closed<'a>(
    node: &'a Node,
    workspace: &str,
    now: &Timestamp,
) -> Option<&'a NodeReservation> {
    foreign(node, workspace, now).find(|kept| has_begun(kept, now))
}

/// Whether jobs of a workspace that still run on the node are to be ended.
pub(crate) fn must_leave(node: &Node, workspace: &str, now: &Timestamp) -> bool {
    let mut closed = foreign(node, workspace, now).filter(|kept| has_begun(kept, now));
    closed.any(|kept| {
        let deadline = kept.deadline.as_ref();
        deadline.is_some_and(|deadline| time::passed(deadline, now))
    })
}

/// The reason of a drain that is ordered a second time, as when a rack with one broken node is
/// drained. A reason that would make it too long is left out.
pub(crate) fn both_reasons(earlier: &str, later: &str) -> String {
    const MAX_BYTES: usize = 2_000;
    let is_known = format!("; {earlier}; ").contains(&format!("; {later}; "));
    if earlier.is_empty() {
        later.to_owned()
    } else if later.is_empty() || is_known || earlier.len() + later.len() > MAX_BYTES {
        earlier.to_owned()
    } else {
        format!("{earlier}; {later}")
    }
}

/// Whether the node is drained or in a maintenance window now.
pub(crate) fn is_in_maintenance(node: &Node, now: &Timestamp) -> bool {
    let is_over = |kept: &NodeReservation| kept.end_time.is_some_and(|end| time::passed(&end, now));
    let mut all = node.reservations.iter();
    all.any(|kept| kept.workspace.is_empty() && has_begun(kept, now) && !is_over(kept))
}

/// Whether it has started.
pub(crate) fn has_begun(kept: &NodeReservation, now: &Timestamp) -> bool {
    time::passed(&effective_start(kept), now)
}

/// Whether both last at any time.
pub(crate) fn overlap(one: &NodeReservation, other: &NodeReservation) -> bool {
    let ends_before = |one: &NodeReservation, other: &NodeReservation| {
        let begins = effective_start(other);
        one.end_time
            .as_ref()
            .is_some_and(|end| time::passed(end, &begins))
    };
    !ends_before(one, other) && !ends_before(other, one)
}

/// When time alone next opens or closes a node, or ends what runs on one.
pub(crate) fn next_change(state: &State, now: &Timestamp) -> Option<Timestamp> {
    let reserved = state.indexes.reserved.iter();
    reserved
        .filter_map(|name| state.nodes.get(name))
        .flat_map(|node| &node.reservations)
        .flat_map(|kept| [kept.start_time, kept.end_time, kept.deadline])
        .flatten()
        .filter(|at| !time::passed(at, now))
        .min_by_key(time::key)
}
