//! `trainyard status`: the health of the site on one screen, with the most severe problem first and
//! a remedy for each. It must never change anything, or report that all is well when it could not
//! query the schedulers.

mod leaderless;
mod queues;

use clap::Args;
use prost_types::Timestamp;
use serde_json::{Value, json};
use trainyard_proto::v1::{
    GetSitePauseRequest, ListMembersRequest, ListMembersResponse, Member, MemberRole, Node,
    NodeState, SitePause,
};
use trainyard_shared::health::{self, Finding, Severity, last_backup};
use trainyard_shared::text::json::to_json;

use crate::api::Api;
use crate::args::Format;
use crate::context::Context;
use crate::error::Error;
use crate::output::table::{Details, one_line};
use crate::output::text::{age, bytes, count, id_list, now, time};
use crate::output::{write, write_lines};
use queues::Queue;

/// The exit status if there are warnings but no errors.
const NEEDS_ATTENTION: u8 = 3;
/// Exit status when something does not work.
const OUT_OF_ORDER: u8 = 4;

#[derive(Debug, Args)]
#[command(
    after_help = "Exit status: 0 no problems; 3 everything works, but something needs attention; 4 something does not work; 1 the schedulers \
        could not be queried. A NOTICE does not change the exit status. It reports a drain, a fault on a drained node, or something \
        that jobs of different users share on a node."
)]
pub(crate) struct StatusArgs {}

/// What was found.
struct Site {
    members: Vec<Member>,
    witnesses: Vec<String>,
    /// Absent without a leader, who alone knows them.
    rest: Option<(Vec<Node>, Vec<Queue>)>,
    pause: Option<SitePause>,
}

/// Asks the leader.
async fn ask(api: &Api) -> Result<Site, Error> {
    let ListMembersResponse {
        members, witnesses, ..
    } = api.list_members(ListMembersRequest {}).await?;
    let rest = if members.iter().any(|m| m.role() == MemberRole::Leader) {
        Some((api.all_nodes("").await?, queues::ask(api).await?))
    } else {
        None
    };
    let pause = if rest.is_some() {
        api.get_site_pause(GetSitePauseRequest {}).await?.pause
    } else {
        None
    };
    Ok(Site {
        members,
        witnesses,
        rest,
        pause,
    })
}

pub(crate) async fn run(context: &Context, _: &StatusArgs) -> Result<u8, Error> {
    let api = context.api()?;
    let without_leader = |members| Site {
        members,
        witnesses: Vec::new(),
        rest: None,
        pause: None,
    };
    let site = tokio::select! {
        asked = ask(&api) => match asked {
            Ok(site) => site,
            // The client's timeout may be shorter than the wait for an election.
            Err(error) => without_leader(leaderless::probe(api.client()).await.ok_or(error)?),
        },
        members = leaderless::wait(api.client()) => without_leader(members),
    };
    let now = now();
    let nodes = site.rest.as_ref().map_or(&[][..], |(nodes, _)| nodes);
    let mut found = health::of_site(Some(&site.members), nodes, &now);
    health::outage::add_pause(&mut found, site.pause.as_ref());
    let notices = found.split_off(found.partition_point(|it| it.severity < Severity::Notice));
    let output = context.output();
    match output.format() {
        Format::Table => write(&text(&site, &found, &notices, &now))?,
        Format::Name => write_lines(found.iter().flat_map(|finding| &finding.resources))?,
        Format::Json | Format::Yaml => output.value(&value(&site, &found, &notices, &now))?,
    }
    Ok(match found.first().map(|worst| worst.severity) {
        None | Some(Severity::Notice) => 0,
        Some(Severity::Warning) => NEEDS_ATTENTION,
        Some(Severity::Error) => OUT_OF_ORDER,
    })
}

fn text(site: &Site, found: &[Finding], notices: &[Finding], now: &Timestamp) -> String {
    let lines = |finding: &Finding| {
        let word = finding.severity.word().to_uppercase();
        let mut problem = one_line(&finding.problem).to_string();
        if let Some(since) = &finding.since {
            problem.push_str(&format!(" (for {})", age(Some(since), now)));
        }
        match finding.remedy.as_str() {
            "" => format!("{word}  {problem}\n"),
            remedy => format!("{word}  {problem}\n  {}\n", one_line(remedy)),
        }
    };
    let mut text: String = match found {
        [] => "all is well\n".to_owned(),
        _ => found.iter().map(lines).collect(),
    };
    text.extend(notices.iter().map(lines));
    text.push('\n');
    text.push_str(&summary(site, now));
    if let Some((_, queues)) = &site.rest {
        text.push_str(&queues::text(queues));
    }
    text
}

fn summary(site: &Site, now: &Timestamp) -> String {
    let members = &site.members;
    let healthy = members.iter().filter(|member| member.healthy).count();
    let leader = members.iter().find(|m| m.role() == MemberRole::Leader);
    let leads = leader.map_or_else(
        || "no leader".to_owned(),
        |leader| format!("leader {}, release {}", leader.id, leader.version),
    );
    let free = members.iter().map(|member| member.free_disk_bytes);
    let least_free = free.filter(|free| *free > 0).min();
    let ends = members.iter().filter_map(|m| m.certificate_expire_time);
    let first_end = ends.min_by_key(|end| end.seconds);
    let mut details = Details::default();
    details
        .add(
            "Schedulers",
            format!("{healthy} of {} responding; {leads}", members.len()),
        )
        .add_all(
            "Disks",
            least_free.map(|free| format!("at least {} free", bytes(free))),
        )
        .add(
            "Certificates",
            first_end.map_or_else(String::new, |end| {
                format!(
                    "the first scheduler certificate expires at {}",
                    time(Some(&end))
                )
            }),
        )
        .add(
            "Last backup",
            last_backup(members).map_or_else(
                || "none".to_owned(),
                |last| format!("{} ago", age(Some(&last), now)),
            ),
        );
    if let Some((nodes, _)) = &site.rest {
        details.add("Nodes", nodes_text(nodes, now));
    }
    details.add("Witnesses", id_list(&site.witnesses, ", "));
    details.render()
}

/// `10 of 12 accepting jobs, 1 drained; 40 of 96 GPUs free`.
fn nodes_text(nodes: &[Node], now: &Timestamp) -> String {
    let is_ready = |node: &&Node| health::takes_jobs(node, now);
    let ready = nodes.iter().filter(is_ready).count();
    let kept = nodes
        .iter()
        .filter(|node| crate::commands::node::reservation::state(node, now).is_some())
        .count();
    let kept = match kept {
        0 => String::new(),
        kept => format!(", {kept} drained or reserved"),
    };
    let gpus = nodes.iter().filter_map(|node| node.inventory.as_ref());
    let gpus: usize = gpus.map(|inventory| inventory.gpus.len()).sum();
    let free = nodes.iter().filter(is_ready).filter_map(|n| n.free_gpus);
    let broken: u64 = nodes.iter().map(health::broken_gpus).sum();
    let aside: usize = nodes
        .iter()
        .map(crate::commands::node::hardware::set_aside)
        .sum();
    let gpus = (gpus + aside) as u64 + broken;
    let aside = match aside {
        0 => String::new(),
        aside => format!(", {aside} drained, excluded or occupied"),
    };
    let broken = match broken {
        0 => String::new(),
        broken => format!(", {broken} broken"),
    };
    format!(
        "{ready} of {} accepting jobs{kept}; {} of {} free{broken}{aside}",
        nodes.len(),
        free.sum::<u32>(),
        count(gpus, "GPU")
    )
}

fn value(site: &Site, found: &[Finding], notices: &[Finding], now: &Timestamp) -> Value {
    let finding = |finding: &Finding| {
        json!({
            "severity": finding.severity.word(),
            "problem": finding.problem,
            "cure": finding.remedy,
            "resources": finding.resources,
        })
    };
    let mut value = json!({
        "state": match found.first().map(|worst| worst.severity) {
            None => "ok",
            Some(severity) => severity.word(),
        },
        "findings": found.iter().map(finding).collect::<Vec<_>>(),
        "notices": notices.iter().map(finding).collect::<Vec<_>>(),
        "members": site.members.iter().map(to_json).collect::<Vec<_>>(),
        "witnesses": site.witnesses,
        "lastBackupTime": time(last_backup(&site.members).as_ref()),
    });
    if let Some(pause) = &site.pause {
        value["pause"] = to_json(pause);
    }
    if let Some((nodes, queues)) = &site.rest {
        let in_state = |state| nodes.iter().filter(|node| node.state() == state).count();
        value["nodes"] = json!({
            "total": nodes.len(),
            "takeJobs": nodes.iter().filter(|node| health::takes_jobs(node, now)).count(),
            "unusable": in_state(NodeState::Unusable),
            "lost": in_state(NodeState::Lost),
            "silent": nodes.iter().filter(|node| node.silent_since.is_some()).count(),
        });
        value["queues"] = queues.iter().map(Queue::value).collect();
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_without_trouble_takes_a_few_lines() {
        let now = Timestamp {
            seconds: 1_000_000,
            nanos: 0,
        };
        let member = Member {
            id: 1,
            role: MemberRole::Leader.into(),
            healthy: true,
            version: "0.1.0".into(),
            free_disk_bytes: 5 << 30,
            last_backup_time: Some(Timestamp {
                seconds: 1_000_000 - 7200,
                nanos: 0,
            }),
            ..Member::default()
        };
        let node = Node {
            state: NodeState::Ready.into(),
            free_gpus: Some(3),
            ..Node::default()
        };
        let site = Site {
            witnesses: Vec::new(),
            members: vec![member],
            rest: Some((vec![node], Vec::new())),
            pause: None,
        };
        assert_eq!(
            text(&site, &[], &[], &now),
            "all is well\n\nSchedulers:   1 of 1 responding; leader 1, release 0.1.0\nDisks:        at least 5.4 GB free\n\
             Last backup:  2h ago\nNodes:        1 of 1 accepting jobs; 3 of 0 GPUs free\n"
        );
        assert_eq!(value(&site, &[], &[], &now)["nodes"]["takeJobs"], 1);
    }
}
