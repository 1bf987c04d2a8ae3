//! The problems of the schedulers. `deploy/monitoring/alerts.yml` uses the same thresholds.

use prost_types::Timestamp;
use trainyard_proto::v1::{Member, MemberRole};

use super::{Finding, Severity};
use crate::text::time::seconds_between;

/// Age from which the last backup is too old. The packaged timer makes one a day.
const BACKUP_DAYS: u64 = 2;
/// Log entries that a scheduler may lack without being behind.
const LAG_MAX: u64 = 10_000;
/// The clocks of all schedulers are read within half a second.
const CLOCKS_APART_S: u64 = 5;

/// All problems of the schedulers.
#[must_use]
pub fn of_schedulers(members: &[Member], now: &Timestamp) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add = |severity, problem: String, remedy: String, resources: Vec<String>| {
        found.push(Finding {
            severity,
            problem,
            remedy,
            resources,
            since: None,
        });
    };
    let leads = members.iter().any(|m| m.role() == MemberRole::Leader);
    if !leads {
        add(
            Severity::Error,
            "no scheduler is the leader: no new jobs start, and without `lease_witnesses`, running jobs stop when their leases expire".into(),
            "start schedulers until a majority is running; if that is not possible, restore a backup with `trainyard-scheduler restore`".into(),
            Vec::new(),
        );
    }
    for member in members {
        let who = format!("scheduler {} at {}", member.id, member.address);
        let about = || vec![member.name.clone()];
        if !member.healthy {
            let mut remedy = "restart the scheduler on its host".to_owned();
            if leads {
                let id = member.id;
                remedy.push_str(&format!(
                    "; if the host is gone, run `trainyard member replace {id} NEW=HOST:PORT`"
                ));
            }
            add(
                Severity::Error,
                format!("{who} does not respond"),
                remedy,
                about(),
            );
        } else if member.lag_entries > LAG_MAX {
            add(
                Severity::Warning,
                format!("{who} is {} log entries behind", member.lag_entries),
                "wait; if the number grows, check the scheduler's disk and network".into(),
                about(),
            );
        }
        if has_other_state(member, members) {
            add(Severity::Error,
format!("the state of {who} differs from that of other schedulers at log index {}", member.digest_index),
"save a backup, keep a copy of its data directory for a bug report, and rebuild it with `trainyard-scheduler rejoin`".into(),
about());
        }
        for notice in &member.notices {
            add(Severity::Notice, notice.clone(), String::new(), Vec::new());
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
    if members.len() == 2 {
        add(
            Severity::Warning,
            "there are two schedulers, so the site stops when either of them does".into(),
            "add a third with `trainyard member token create`, or remove one with `trainyard member remove`".into(),
            Vec::new(),
        );
    }
    let mut releases: Vec<&str> = members.iter().map(|m| m.version.as_str()).collect();
    releases.retain(|release| !release.is_empty());
    releases.sort_unstable();
    releases.dedup();
    if releases.len() > 1 {
        add(
            Severity::Warning,
            format!(
                "the schedulers run different releases: {}",
                releases.join(" and ")
            ),
            "upgrade the older schedulers to enable the new features".into(),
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
        let wrong = wrong_clocks(members);
        let hosts: Vec<String> = wrong
            .iter()
            .map(|m| format!("scheduler {} at {}", m.id, m.address))
            .collect();
        let hosts = if hosts.is_empty() {
            "their hosts".to_owned()
        } else {
            format!(
                "{}, whose time differs from the majority",
                hosts.join(" and ")
            )
        };
        add(
            Severity::Warning,
            format!("the clocks of the schedulers differ by {apart} seconds"),
            format!("check the time service (chrony, ntpd) of {hosts}"),
            wrong.iter().map(|member| member.name.clone()).collect(),
        );
    }
    let last = last_backup(members);
    let old = last.is_none_or(|last| seconds_between(&last, now) > BACKUP_DAYS * 86_400);
    if leads && old {
        let problem = match last {
            None => "there is no backup".to_owned(),
            Some(last) => format!(
                "the last backup is {} days old",
                seconds_between(&last, now) / 86_400
            ),
        };
        add(
            Severity::Warning,
            problem,
            "run `trainyard backup save FILE`; the packages include a backup timer, see `systemctl status trainyard-backup.timer`".into(),
            Vec::new(),
        );
    }
    found
}

/// Whether no majority of the comparable digests agrees with this member's. Another release may
/// compress the state differently.
fn has_other_state(member: &Member, members: &[Member]) -> bool {
    let comparable = members.iter().filter(|other| {
        other.digest_index == member.digest_index && other.version == member.version
    });
    let equal = comparable
        .clone()
        .filter(|other| other.state_digest == member.state_digest);
    2 * equal.count() <= comparable.count()
}

/// The median of these clocks, if more than half of them are within `tolerance_s` of it.
#[must_use]
pub fn majority_clock(mut clocks_s: Vec<i64>, tolerance_s: u64) -> Option<i64> {
    clocks_s.sort_unstable();
    let median = *clocks_s.get(clocks_s.len() / 2)?;
    let near = clocks_s
        .iter()
        .filter(|s| s.abs_diff(median) <= tolerance_s);
    (near.count() > clocks_s.len() / 2).then_some(median)
}

/// The members whose clocks differ from the majority; none if no majority agrees.
fn wrong_clocks(members: &[Member]) -> Vec<&Member> {
    let seconds = |member: &Member| member.time.map(|time| time.seconds);
    let majority = majority_clock(members.iter().filter_map(seconds).collect(), CLOCKS_APART_S);
    let is_wrong = |member: &&Member| {
        let both = seconds(member).zip(majority);
        both.is_some_and(|(own, majority)| own.abs_diff(majority) > CLOCKS_APART_S)
    };
    members.iter().filter(is_wrong).collect()
}

/// The time of the latest backup from any scheduler.
#[must_use]
pub fn last_backup(members: &[Member]) -> Option<Timestamp> {
    let times = members.iter().filter_map(|member| member.last_backup_time);
    times.max_by_key(|time| time.seconds)
}
