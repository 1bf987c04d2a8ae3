//! Checks that involve the other nodes of an attempt: whether they can reach this node, and whether
//! one of them failed first.

use std::net::IpAddr;
use std::time::Duration;

use trainyard_shared::job::error_code::ErrorCode;

use super::Runner;
use crate::attempt::interrupt::{Step, interruptible};
use crate::attempt::lost_peer::has_lost_peer;
use crate::attempt::problem::Problem;
use crate::launch::Purpose;
use crate::os::{clock, network};

/// Longest that a node which only lost a peer holds its failure back.
const FIRST_CAUSE_MAX: Duration = Duration::from_secs(5);

impl Runner {
    /// Refuses an attempt in which other hosts would be told to reach this node at a loopback
    /// address.
    pub(super) async fn check_address(&mut self) -> Step<()> {
        let nodes = &self.assignment.nodes;
        let own = nodes.get(self.assignment.node_index as usize);
        let own = own.map(|node| node.address.clone()).unwrap_or_default();
        let mut others: Vec<String> = nodes.iter().map(|node| node.address.clone()).collect();
        others.retain(|address| !address.is_empty() && !is_loopback(address));
        if !is_loopback(&own) || others.is_empty() || self.progress.launched {
            return Ok(());
        }
        // An address may be a name, and resolving one can take long.
        let finding = tokio::task::spawn_blocking(move || {
            others
                .into_iter()
                .find(|address| network::interface_of(address).is_none())
        });
        let Ok(Some(remote)) = interruptible(&mut self.goal, finding).await? else {
            return Ok(());
        };
        let error = format!(
            "{own} is a loopback address, which the job's node at {remote} cannot reach; set `address` and `listen` in agent.toml, then \
             restart the agent."
        );
        Err(Problem::node(&self.assignment, "its address", &error).into())
    }

    /// Lets the node of the first cause report first, if the task here failed only because it lost
    /// a peer.
    ///
    /// Exit times do not tell: a rank that raises closes its connections long before it exits, and
    /// its peers may exit sooner.
    pub(super) async fn wait_for_first_cause(&mut self, problem: &mut Problem, stderr: &str) {
        let Some(layout) = self.layout.as_ref().filter(|layout| layout.several_nodes) else {
            return;
        };
        // The first cause may be in another task of this node, which is not looked at meanwhile.
        if problem.error.code != ErrorCode::JobFailed
            || self.tasks.any(Purpose::Work)
            || !has_lost_peer(&layout.spool(stderr))
        {
            return;
        }
        self.log
            .line("the task lost a peer; waiting for the other nodes to report the cause");
        let _ = interruptible(&mut self.goal, tokio::time::sleep(FIRST_CAUSE_MAX)).await;
        // Schedulers name the earliest failure. The same delay on all nodes that lost a peer keeps
        // their order.
        let mut delayed = problem.time;
        delayed.seconds += FIRST_CAUSE_MAX.as_secs().cast_signed();
        problem.time =
            std::cmp::min_by_key(delayed, clock::wall(), |time| (time.seconds, time.nanos));
    }
}

fn is_loopback(address: &str) -> bool {
    address == "localhost" || address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
