//! Judges what schedulers and nodes say of themselves: what is wrong, how bad that is, and what to do. Pure: the time is a parameter.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    GpuSource, Member, MemberRole, Node, NodeConditionSeverity, NodeState, PowerState,
};

use super::last_backup;
use crate::text::{age, last_segment, seconds_between, some_of};

/// A site without a backup of this age would lose too much.
const BACKUP_DAYS: u64 = 7;
/// Entries that a scheduler may lack without being behind.
const LAG_MAX: u64 = 10_000;
/// Clocks of schedulers are asked for within half a second.
const CLOCKS_APART_S: u64 = 5;

/// How bad something is, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// Something does not work.
    Error,
    /// Everything works; somebody should look after it.
    Warning,
    /// A setting that the site may have chosen. It does not change the exit status.
    Notice,
}

impl Severity {
    /// For programs.
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Notice => "notice",
        }
    }
}

/// Something that is wrong.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    /// What is wrong with what: one sentence.
    pub(super) problem: String,
    /// What to do about it; empty where the problem says it.
    pub(super) cure: String,
    /// Names of what it is about.
    pub(super) resources: Vec<String>,
}

/// What is wrong with the schedulers.
pub(super) fn of_members(members: &[Member], now: &Timestamp) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add = |severity, problem: String, cure: String, resources: Vec<String>| {
        found.push(Finding {
            severity,
            problem,
            cure,
            resources,
        });
    };
    let leads = members.iter().any(|m| m.role() == MemberRole::Leader);
    if !leads {
        add(
            Severity::Error,
            "no scheduler leads: nothing new starts, and jobs end when their leases do".into(),
            "start schedulers until a majority runs; where that cannot be, restore a backup: trainyard-scheduler restore".into(),
            Vec::new(),
        );
    }
    for member in members {
        let who = format!("scheduler {} at {}", member.id, member.address);
        let about = || vec![member.name.clone()];
        // Only a leader hears of the others.
        if leads && !member.healthy {
            let id = member.id;
            add(
                Severity::Error,
                format!("{who} does not answer"),
                format!(
                    "start it again on its host; if that is gone: trainyard member replace {id} NEW=HOST:PORT"
                ),
                about(),
            );
        } else if member.lag_entries > LAG_MAX {
            add(
                Severity::Warning,
                format!("{who} is {} entries behind", member.lag_entries),
                "wait; if the number grows, look after its disk and network".into(),
                about(),
            );
        }
        for warning in &member.warnings {
            add(
                Severity::Warning,
                format!("{who}: {warning}"),
                String::new(),
                about(),
            );
        }
    }
    let mut releases: Vec<&str> = members.iter().map(|m| m.version.as_str()).collect();
    releases.retain(|release| !release.is_empty());
    releases.sort_unstable();
    releases.dedup();
    if releases.len() > 1 {
        add(
            Severity::Warning,
            format!("the schedulers run releases {}", releases.join(" and ")),
            "upgrade those of the older one: what is new works from then on".into(),
            Vec::new(),
        );
    }
    let clocks = members.iter().filter_map(|member| member.time);
    let (first, last) = (
        clocks.clone().min_by_key(|time| time.seconds),
        clocks.max_by_key(|time| time.seconds),
    );
    if let Some(apart) = first.zip(last).map(|(a, b)| seconds_between(&a, &b))
        && apart > CLOCKS_APART_S
    {
        add(
            Severity::Warning,
            format!("the clocks of the schedulers differ by {apart} seconds"),
            "look after the time service (chrony, ntpd) of their hosts".into(),
            Vec::new(),
        );
    }
    let last = last_backup(members);
    let old = last.is_none_or(|last| seconds_between(&last, now) > BACKUP_DAYS * 86_400);
    if leads && old {
        let problem = match last {
            None => "there is no backup".to_owned(),
            Some(last) => format!("the last backup is of {} ago", age(Some(&last), now)),
        };
        add(
            Severity::Warning,
            problem,
            "trainyard backup save FILE; the packages have a timer for it: systemctl status trainyard-backup.timer".into(),
            Vec::new(),
        );
    }
    found
}

/// Whether new jobs can start there.
pub(super) fn takes_jobs(node: &Node) -> bool {
    node.state() == NodeState::Ready && node.silent_since.is_none() && !node.leaving
}

/// What is wrong with the nodes. Those with the same trouble are named together.
pub(super) fn of_nodes(nodes: &[Node]) -> Vec<Finding> {
    let mut troubles: BTreeMap<(Severity, String, String), Vec<String>> = BTreeMap::new();
    let mut add = |severity, problem: String, cure: &str, node: &Node| {
        let same = troubles.entry((severity, problem, cure.to_owned()));
        same.or_default().push(node.name.clone());
    };
    for node in nodes.iter().filter(|node| node.deletion_time.is_none()) {
        for gap in node.inventory.iter().flat_map(|it| &it.isolation_gaps) {
            add(Severity::Notice, gap.problem.clone(), &gap.fix, node);
        }
        let real_gpus = node
            .inventory
            .as_ref()
            .filter(|it| it.gpu_source() == GpuSource::Nvml);
        let filter = real_gpus.and_then(|inventory| inventory.gpu_filter.as_ref());
        if let Some(filter) = filter.filter(|filter| !filter.active()) {
            let problem = format!("jobs can open each other's GPUs: {}", filter.reason);
            let cure = "the filter needs an agent that is root, cgroups, and no line gpu_filter = false in agent.toml";
            add(Severity::Notice, problem, cure, node);
        }
        let asleep = matches!(
            node.power_state(),
            PowerState::Off | PowerState::Waking | PowerState::Stopping
        );
        if asleep {
            continue;
        }
        let errors = node.conditions.iter().filter(|condition| {
            condition.severity() == NodeConditionSeverity::Error && !condition.tolerated
        });
        if node.silent_since.is_some() {
            let cure =
                "look after host and network; if the host is off: trainyard node lost -n NODE";
            add(Severity::Error, "no answer".into(), cure, node);
        } else if node.state() == NodeState::Lost {
            let cure = "start its agent again; if the host is gone for good: trainyard node delete -n NODE";
            add(Severity::Error, "lost".into(), cure, node);
        } else if node.state() == NodeState::Unusable {
            let messages: Vec<String> = errors
                .map(|condition| format!("{}: {}", condition.name, condition.message))
                .collect();
            let why = match messages.is_empty() {
                true => node.state_reason.clone(),
                false => messages.join("; "),
            };
            let cure = "mend that; what does not pass by itself then: trainyard node retry -n NODE";
            add(
                Severity::Error,
                format!("no job starts there: {why}"),
                cure,
                node,
            );
        }
        for condition in &node.conditions {
            if condition.severity() == NodeConditionSeverity::Warning || condition.tolerated {
                let problem = format!("{}: {}", condition.name, condition.message);
                add(Severity::Warning, problem, "", node);
            }
        }
    }
    let findings = troubles.into_iter();
    findings
        .map(|((severity, problem, cure), nodes)| {
            let who = match &nodes[..] {
                [one] => format!("node {}", last_segment(one)),
                several => some_of(several, "node").replacen(": ", " (", 1) + ")",
            };
            Finding {
                severity,
                problem: format!("{who}: {problem}"),
                cure: match &nodes[..] {
                    [one] => cure.replace("NODE", last_segment(one)),
                    _ => cure,
                },
                resources: nodes,
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::NodeCondition;

    use super::*;

    const NOW: Timestamp = Timestamp {
        seconds: 100 * 86_400,
        nanos: 0,
    };

    fn member(id: u64, role: MemberRole) -> Member {
        Member {
            name: format!("members/{id}"),
            id,
            address: format!("s{id}:7400"),
            role: role.into(),
            healthy: true,
            version: "0.1.0".into(),
            time: Some(NOW),
            last_backup_time: Some(NOW),
            ..Member::default()
        }
    }

    #[test]
    fn a_healthy_group_has_no_findings() {
        let members = [
            member(1, MemberRole::Leader),
            member(2, MemberRole::Follower),
        ];
        assert_eq!(of_members(&members, &NOW), []);
    }

    #[test]
    fn schedulers_are_judged() {
        let mut members = [
            member(1, MemberRole::Leader),
            member(2, MemberRole::Follower),
        ];
        members[1].healthy = false;
        members[1].version = "0.2.0".into();
        members[1].time = Some(Timestamp::default());
        for member in &mut members {
            member.last_backup_time = None;
        }
        members[0].warnings = vec!["its disk is small".into()];
        let found = of_members(&members, &NOW);
        let problems: Vec<&str> = found.iter().map(|f| f.problem.as_str()).collect();
        assert_eq!(
            problems,
            [
                "scheduler 1 at s1:7400: its disk is small",
                "scheduler 2 at s2:7400 does not answer",
                "the schedulers run releases 0.1.0 and 0.2.0",
                "the clocks of the schedulers differ by 8640000 seconds",
                "there is no backup",
            ]
        );
        assert_eq!(found[1].severity, Severity::Error);
        let leaderless = of_members(&[member(1, MemberRole::Unspecified)], &NOW);
        assert!(leaderless[0].problem.starts_with("no scheduler leads"));
    }

    #[test]
    fn nodes_with_the_same_trouble_are_named_together() {
        let full = |name: &str| Node {
            name: format!("nodes/{name}"),
            state: NodeState::Unusable.into(),
            conditions: vec![NodeCondition {
                name: "DiskFull".into(),
                severity: NodeConditionSeverity::Error.into(),
                message: "no room".into(),
                ..NodeCondition::default()
            }],
            ..Node::default()
        };
        let silent = Node {
            name: "nodes/c".into(),
            state: NodeState::Ready.into(),
            silent_since: Some(NOW),
            ..Node::default()
        };
        let found = of_nodes(&[full("a"), full("b"), silent]);
        assert_eq!(found.len(), 2);
        assert_eq!(found[0].problem, "node c: no answer");
        assert!(found[0].cure.ends_with("trainyard node lost -n c"));
        assert_eq!(
            found[1].problem,
            "2 nodes (a, b): no job starts there: DiskFull: no room"
        );
    }
}
