//! The health model: the problems of a node or of the whole site, each with severity, message and remedy.
//!
//! `trainyard status`, `node list`, `job explain`, the dashboard and the metrics behind the alerts only render what this module returns.
//! They must never decide for themselves what is a problem. Pure: the time is a parameter.

mod clusters;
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
pub use node::{
    JOBS_FAIL_ON_GPU, Kind, Problem, broken_gpus, drain, effective_start, failed_reboot,
    of_conditions, of_node, reason, silence, takes_jobs,
};
pub use schedulers::{last_backup, majority_clock, of_schedulers};

use crate::names::last_segment;

/// Most nodes that one finding names in its text.
const MAX_NAMES: usize = 5;

/// How bad a problem is, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something does not work.
    Error,
    /// Everything works, but an administrator should act.
    Warning,
    /// Needs no action: a setting of the site, a drain, or a fault of a drained node.
    Notice,
}

impl Severity {
    /// The name in JSON and in metrics.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Notice => "notice",
        }
    }
}

/// A problem of the site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// How bad it is.
    pub severity: Severity,
    /// What is wrong, and with which schedulers or nodes.
    pub problem: String,
    /// What to do about it; empty if `problem` says it.
    pub remedy: String,
    /// Resource names of the schedulers or nodes.
    pub resources: Vec<String>,
    /// Start of the drain or the pause, if the finding is one. Of several nodes, the earliest.
    pub since: Option<Timestamp>,
}

/// All problems of the site, worst first. Nodes with the same problem share one finding. `members` is `None` for callers who may not
/// list the schedulers.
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

/// `node a`, or `7 nodes (a, b, c, d, e, and 2 more)`.
fn listed(names: &[&str]) -> String {
    let shown = names[..names.len().min(MAX_NAMES)].join(", ");
    match names.len() {
        1 => format!("node {shown}"),
        all @ ..=MAX_NAMES => format!("{all} nodes ({shown})"),
        all => format!("{all} nodes ({shown}, and {} more)", all - MAX_NAMES),
    }
}
