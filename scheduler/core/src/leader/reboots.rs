//! Decides on the next step of the rolling reboots.
//!
//! Durations come from the leader's monotonic clock and restart with each leader, so neither a
//! clock step nor an outage of the schedulers fails a node.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{
    Node, NodeConditionSeverity, NodeReboot, NodeRebootPhase as Phase, NodeState,
    RebootHereRequest, RebootHereResponse,
};
use trainyard_shared::health::reboot::{is_ordered, is_pending, phase};
use trainyard_shared::text::duration;
use trainyard_store::v1::AdvanceReboot;

use crate::rules::reboots::offered_gpus;
use crate::state::State;
use crate::state::nodes::is_live;

/// Seconds for which a check may fail after a boot. Links, mounts and the NVLink fabric can come up
/// later than the agent.
pub const CHECK_GRACE_S: u64 = 120;

/// The voting schedulers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Schedulers {
    /// How many there are.
    pub voters: usize,
    /// Those that do not respond.
    pub away: BTreeSet<u64>,
}

impl Schedulers {
    /// Whether there is no majority without these schedulers, even if all others run.
    pub fn depend_on(&self, hosted: &[u64]) -> bool {
        !hosted.is_empty() && !self.survive(hosted.len())
    }

    fn survive(&self, down: usize) -> bool {
        self.voters.saturating_sub(down) > self.voters / 2
    }

    /// Why the host of this reboot must not go down now.
    fn objection(&self, reboot: &NodeReboot) -> Option<&'static str> {
        let hosted = &reboot.schedulers;
        let others = self.away.iter().filter(|id| !hosted.contains(id)).count();
        let is_safe = hosted.is_empty()
            || self.survive(hosted.len() + others)
            || reboot.allow_outage && others == 0;
        (!is_safe).then_some(
            "the host runs a scheduler, and waits until the other schedulers have a majority without it",
        )
    }
}

/// What the leader has seen of a host that was ordered to reboot.
#[derive(Debug, Default)]
struct Seen {
    id: u64,
    ordered_s: u64,
    failing_s: Option<u64>,
    /// The agent's latest response; `None`: it did not respond.
    response: Option<RebootHereResponse>,
}

/// The reboot decisions of one term.
#[derive(Debug, Default)]
pub struct Rebooter {
    seen: BTreeMap<String, Seen>,
}

/// A call to an agent.
#[derive(Debug, Clone, PartialEq)]
pub struct Order {
    /// Resource name of the node.
    pub node: String,
    /// Address of its agent.
    pub agent_address: String,
    /// What to send.
    pub request: RebootHereRequest,
}

fn pending(state: &State) -> impl Iterator<Item = (&Node, &NodeReboot)> {
    let nodes = state.nodes.values().filter(|node| is_pending(node));
    nodes.filter_map(|node| Some((node, node.reboot.as_deref()?)))
}

/// Whether any rolling reboot is unfinished.
pub fn any_pending(state: &State) -> bool {
    pending(state).next().is_some()
}

/// The calls that deliver the orders and return their progress.
pub fn orders(state: &State) -> Vec<Order> {
    let ordered = pending(state).filter(|(node, _)| is_ordered(node));
    let order = |(node, reboot): (&Node, &NodeReboot)| Order {
        node: node.name.clone(),
        agent_address: node.agent_address.clone(),
        request: RebootHereRequest {
            id: reboot.id,
            boot_id: reboot.boot_id.clone(),
        },
    };
    ordered.map(order).collect()
}

impl Rebooter {
    /// Records the results of all [`orders`].
    pub fn take(&mut self, results: Vec<(Order, Option<RebootHereResponse>)>, now_s: u64) {
        let mut before = std::mem::take(&mut self.seen);
        for (order, response) in results {
            let known = before.remove(&order.node);
            let known = known.filter(|it| it.id == order.request.id);
            let mut seen = known.unwrap_or(Seen {
                id: order.request.id,
                ordered_s: now_s,
                ..Seen::default()
            });
            seen.response = response;
            self.seen.insert(order.node, seen);
        }
    }

    /// The next step, if there is one now.
    pub fn next(
        &mut self,
        state: &State,
        schedulers: &Schedulers,
        now_s: u64,
    ) -> Option<AdvanceReboot> {
        let mut all: Vec<(&Node, &NodeReboot)> = pending(state).collect();
        // Failures are found before more hosts go down, and idle nodes have their turn first.
        all.sort_by_key(|(node, _)| {
            let is_waiting = phase(node) == Phase::Waiting;
            (!is_ordered(node), is_waiting, state.is_busy(&node.name))
        });
        let checking = all.iter().filter(|(_, it)| it.phase() == Phase::Checking);
        let paused: BTreeSet<u64> = checking.map(|(_, it)| it.id).collect();
        // Rolling reboots without a free slot, for hosts with and without a scheduler.
        let mut full = BTreeSet::new();
        all.iter().find_map(|&(node, reboot)| {
            let (to, message) = match reboot.phase() {
                Phase::Rebooting | Phase::Checking => {
                    let seen = self.seen.get_mut(&node.name);
                    let seen = seen.filter(|it| it.id == reboot.id)?;
                    after_order(node, reboot, seen, schedulers, now_s)?
                }
                _ if paused.contains(&reboot.id) => return None,
                Phase::Draining if state.delays_reboot(node) => (Phase::Draining, String::new()),
                Phase::Draining => match schedulers.objection(reboot) {
                    Some(why) => (Phase::Draining, why.to_owned()),
                    None => (Phase::Rebooting, String::new()),
                },
                _ => {
                    let kind = (reboot.id, reboot.schedulers.is_empty());
                    if full.contains(&kind) || !state.has_reboot_slot(reboot) {
                        full.insert(kind);
                        return None;
                    }
                    let is_earlier = |(_, other): &(&Node, &NodeReboot)| {
                        other.id == reboot.id && !schedulers.depend_on(&other.schedulers)
                    };
                    if schedulers.depend_on(&reboot.schedulers) && all.iter().any(is_earlier) {
                        return None;
                    }
                    first_step(node, reboot)
                }
            };
            (to != reboot.phase() || message != reboot.message).then(|| AdvanceReboot {
                node: node.name.clone(),
                id: reboot.id,
                phase: to.into(),
                message,
            })
        })
    }
}

fn first_step(node: &Node, reboot: &NodeReboot) -> (Phase, String) {
    let skip = |why: &str| (Phase::Skipped, why.to_owned());
    if node.boot_id != reboot.boot_id {
        skip("the host has already rebooted since the request")
    } else if !is_live(node) {
        skip("the node is lost or powered off")
    } else if node.deletion_time.is_some() {
        skip("the node is being deleted")
    } else {
        (Phase::Draining, String::new())
    }
}

fn after_order(
    node: &Node,
    reboot: &NodeReboot,
    seen: &mut Seen,
    schedulers: &Schedulers,
    now_s: u64,
) -> Option<(Phase, String)> {
    let timeout_s = reboot.timeout.unwrap_or_default().seconds.unsigned_abs();
    let timeout = duration::length(timeout_s);
    let is_late = now_s.saturating_sub(seen.ordered_s) > timeout_s;
    let Some(response) = &seen.response else {
        let text = format!("the agent did not come back within {timeout}");
        return is_late.then_some((Phase::Failed, text));
    };
    if !response.has_rebooted && !response.problem.is_empty() {
        return Some((Phase::Failed, response.problem.clone()));
    }
    if !response.has_rebooted || node.boot_id == reboot.boot_id {
        let text = if response.has_rebooted {
            format!("the agent did not register again within {timeout}")
        } else {
            format!("the host did not reboot within {timeout}; check reboot_command")
        };
        return is_late.then_some((Phase::Failed, text));
    }
    let fault = fault(node, reboot, response);
    seen.failing_s = fault.as_ref().map(|_| seen.failing_s.unwrap_or(now_s));
    let has_failed = (seen.failing_s).is_some_and(|at| now_s.saturating_sub(at) >= CHECK_GRACE_S);
    let is_away = |id: &u64| schedulers.away.contains(id);
    let message = fault.or_else(|| {
        if !response.is_checked {
            Some("its health checks have not finished".to_owned())
        } else if node.state() != NodeState::Ready {
            Some("it is not ready yet".to_owned())
        } else {
            (reboot.schedulers.iter().any(is_away))
                .then(|| "the scheduler on its host has not returned".to_owned())
        }
    });
    Some(match message {
        None => (Phase::Done, String::new()),
        Some(message) if is_late || has_failed => (Phase::Failed, message),
        Some(message) => (Phase::Checking, message),
    })
}

/// A check that fails after the boot. An error counts even if the node's cluster tolerates it.
fn fault(node: &Node, reboot: &NodeReboot, response: &RebootHereResponse) -> Option<String> {
    let mut conditions = node.conditions.iter();
    let error = conditions.find(|it| it.severity() == NodeConditionSeverity::Error);
    let gpus = offered_gpus(node);
    let text = if !response.problem.is_empty() {
        response.problem.clone()
    } else if let Some(error) = error {
        format!("{}: {}", error.name, error.message)
    } else if node.state() == NodeState::Unusable {
        node.state_reason.clone()
    } else if response.is_checked && gpus < reboot.gpus {
        format!("it offers {gpus} of the {} GPUs that it had", reboot.gpus)
    } else {
        return None;
    };
    // The state must store the message unchanged, or the step would repeat.
    Some(trainyard_shared::text::shorten::cut(&text, 500).into_owned())
}
