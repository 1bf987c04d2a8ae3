//! Checks that involve the other nodes of an attempt: whether they can reach this node, and whether one of them failed first.

use std::net::IpAddr;
use std::time::Duration;

use super::cause::{LONG_TAIL, tail};
use super::exception::{FIRST_RANK, PEER_LOST};
use super::problem::Problem;
use super::runner::Runner;
use super::step::{Step, interruptible};
use crate::launch::Purpose;
use crate::os::{clock, network};

/// Longest that a node which only lost a peer holds its failure back.
const FIRST_CAUSE_MAX: Duration = Duration::from_secs(5);

impl Runner {
    /// Refuses an attempt in which other hosts would be told to reach this node at a loopback address.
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
        let error = std::io::Error::other(format!(
            "{own} is a loopback address, which the job's node at {remote} cannot reach; set `address` and `listen` in agent.toml, then \
             restart the agent."
        ));
        Err(Problem::node(&self.assignment, "its address", &error).into())
    }

    /// Lets the node of the first cause report first, if the task here failed only because it lost a peer.
    ///
    /// Exit times do not tell: a rank that raises closes its connections long before it exits, and its peers may exit sooner.
    pub(super) async fn wait_for_first_cause(&mut self, problem: &mut Problem, stderr: &str) {
        let Some(layout) = self.layout.as_ref().filter(|layout| layout.several_nodes) else {
            return;
        };
        let said = tail(&layout.spool(stderr), LONG_TAIL).unwrap_or_default();
        // The first cause may be in another task of this node, which is not looked at meanwhile.
        if problem.error.code != "JobFailed" || self.tasks.any(Purpose::Work) || !lost_a_peer(&said)
        {
            return;
        }
        self.log
            .line("the task lost a peer; waiting for the other nodes to report the cause");
        let _ = interruptible(&mut self.goal, tokio::time::sleep(FIRST_CAUSE_MAX)).await;
        // Schedulers name the earliest failure. The same delay on all nodes that lost a peer keeps their order.
        let mut delayed = problem.time;
        delayed.seconds += FIRST_CAUSE_MAX.as_secs().cast_signed();
        problem.time =
            std::cmp::min_by_key(delayed, clock::wall(), |time| (time.seconds, time.nanos));
    }
}

fn is_loopback(address: &str) -> bool {
    address == "localhost" || address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Whether the first exception in a task's stderr is the loss of a peer, and no rank died in another way.
fn lost_a_peer(stderr: &str) -> bool {
    let is_exception = |line: &&str| {
        let mut parts = line.split(':').take(2).map(str::trim);
        // The second part, after a prefix such as `[rank3]`.
        parts.any(|part| {
            !part.contains(' ') && (part.ends_with("Error") || part.ends_with("Exception"))
        })
    };
    let first = stderr
        .lines()
        .find(is_exception)
        .unwrap_or_default()
        .to_lowercase();
    let status = stderr.split_once(FIRST_RANK).map(|(_, status)| status);
    PEER_LOST.iter().any(|words| first.contains(words))
        && status.is_none_or(|status| status.starts_with("1)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_lost_a_peer_only_if_nothing_else_went_wrong_first() {
        let lost = "Traceback (most recent call last):\n    work.wait()\n\
                    RuntimeError: [pair.cc:598] Connection closed by peer [10.0.0.2]:21425\n";
        let own = "    raise ValueError(\"bad batch\")\nValueError: bad batch\n";
        let launcher = |status| {
            format!(
                "ERROR:api:failed (exitcode: {status}) local_rank: 0\nerrors.ChildFailedError: \n"
            )
        };
        assert!(lost_a_peer(&format!("{lost}{}", launcher(1))));
        assert!(lost_a_peer(
            "[rank3]: RuntimeError: Read error: Connection reset by peer"
        ));
        assert!(!lost_a_peer(&format!("{own}{lost}{}", launcher(1))));
        assert!(!lost_a_peer(&format!("{lost}{}", launcher(-9))));
        assert!(!lost_a_peer(""));
    }
}
