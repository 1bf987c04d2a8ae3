//! The health model: the problems of a node or of the whole site, each with severity, message and
//! remedy.
//!
//! `trainyard status`, `node list`, `job explain`, the dashboard and the metrics behind the alerts
//! only render what this module returns. They must never decide for themselves what is a problem.
//! Pure: the time is a parameter.

mod clusters;
mod finding;
mod node;
pub mod outage;
pub mod reboot;
pub mod repair;
mod schedulers;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::{Member, Node};

pub use clusters::of_clusters;
use finding::listed;
pub use finding::{Finding, Severity};
pub use node::{
    JOBS_FAIL_ON_GPU, Kind, NODE_TEST_FAILS, Problem, broken_gpus, drain, drain_to_end,
    effective_start, failed_reboot, is_drain, of_conditions, of_node, reason, silence, takes_jobs,
};
pub use schedulers::{last_backup, majority_clock, of_schedulers};

use crate::names::last_segment;

/// All problems of the site, worst first. Nodes with the same problem share one finding. `members`
/// is `None` for callers who may not list the schedulers.
#[must_use]
pub fn of_site(members: Option<&[Member]>, nodes: &[Node], now: &Timestamp) -> Vec<Finding> {
    let mut found = members.map_or_else(Vec::new, |members| of_schedulers(members, now));
    let mut groups: BTreeMap<_, Vec<(&str, Option<Timestamp>)>> = BTreeMap::new();
    for node in nodes {
        for problem in of_node(node, now) {
            let since = problem.since.filter(|_| problem.kind == Kind::Drained);
            let same = (
                problem.severity,
                problem.kind,
                problem.headline(),
                problem.remedy,
            );
            groups.entry(same).or_default().push((&node.name, since));
        }
    }
    for ((severity, _, headline, remedy), nodes) in groups {
        let names: Vec<&str> = nodes.iter().map(|(name, _)| last_segment(name)).collect();
        let times = nodes.iter().filter_map(|(_, since)| *since);
        found.push(Finding {
            severity,
            problem: format!("{}: {headline}", listed(&names)),
            remedy: match names[..] {
                [one] => node::remedy_for(&remedy, one),
                _ => remedy,
            },
            resources: nodes.iter().map(|(name, _)| (*name).to_owned()).collect(),
            since: times.min_by_key(|time| time.seconds),
        });
    }
    found.extend(of_clusters(nodes, now));
    found.sort_by_key(|finding| finding.severity);
    found
}
