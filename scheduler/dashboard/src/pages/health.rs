//! The Site health page: everything that `trainyard status` reports, and the schedulers,
//! certificates, backups, node tests and notification destinations.

use axum::response::Response;
use maud::{Html, html};
use prost_types::Timestamp;
use tonic::Code;
use trainyard_proto::v1::{
    Authority, Certificate, ListAuthoritiesRequest, ListCertificatesRequest,
    ListSubscriptionsRequest, Member, MemberRole, Node, NodeTestResult, NotificationChannel,
    Subscription,
};
use trainyard_shared::health::{self, Finding, Severity};

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::failure::Failure;
use crate::pages::nodes;
use crate::view::layout::Page;
use crate::view::node_state::{Condition, needs_attention};
use crate::view::text::{ago, bytes, count, ids, link, now, number, relative};
use crate::view::widgets::{card, linked_card};
use crate::view::{findings, schedulers};

/// Findings that are listed.
const FINDINGS: usize = 50;
/// Rows of the table of nodes.
const NODES: usize = 20;
/// Rows of the smaller tables.
const ROWS: usize = 8;

pub(crate) async fn page(visitor: Visitor) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let certificates = async {
        let mut client = calls.certificates();
        let authorities = client.list_authorities(ListAuthoritiesRequest {}).await?;
        let issued = client.list_certificates(ListCertificatesRequest {}).await?;
        Ok((
            authorities.into_inner().authorities,
            issued.into_inner().certificates,
        ))
    };
    let subscriptions = async {
        // Only administrators can list those of other users.
        let user = if visitor.rights().administer() {
            "-"
        } else {
            visitor.name()
        };
        let request = ListSubscriptionsRequest {
            parent: format!("users/{user}"),
        };
        let response = calls.notifications().list_subscriptions(request).await?;
        Ok(response.into_inner().subscriptions)
    };
    let (members, all_nodes, certificates, subscriptions, pause) = tokio::join!(
        calls::members(&calls),
        calls::nodes(&calls),
        certificates,
        subscriptions,
        calls::pause(&calls)
    );
    let now = now();
    // An open page must not keep showing a leader that is gone, so it is drawn without a leader
    // too.
    let members = match members {
        Err(status) if status.code() == Code::PermissionDenied => return Err(status.into()),
        members => members.map(|it| it.members),
    };
    let found = members.clone().and_then(|members| {
        let listed = all_nodes.as_ref().map_err(Clone::clone)?;
        let mut found = health::of_site(Some(&members), listed, &now);
        health::outage::add_pause(&mut found, pause.as_ref());
        Ok(found)
    });
    let own = if visitor.rights().administer() {
        "Notification destinations"
    } else {
        "Your notification destinations"
    };
    let body = html! {
        h1 { "Site health" }
        ul.stats #totals data-part { (totals(&visitor, found.as_deref().ok(), members.as_deref().ok(), all_nodes.as_deref().ok(), &now)) }
        (card("problems", "Problems", &found, |found| html! {
            @if found.is_empty() { p { span.state.succeeded { "No problems." } } }
            (findings::list(&found[..found.len().min(FINDINGS)], &now))
            @if found.len() > FINDINGS { p.quiet { "And " (found.len() - FINDINGS) " more, which " code { "trainyard status" } " lists." } }
        }))
        section.card #list data-part {
            h2 { "Schedulers" }
            @match &members {
                Ok(members) => (member_table(members, &now)),
                Err(_) => (schedulers::table(visitor.schedulers())),
            }
        }
        (linked_card("nodes", "Nodes", ("/ui/nodes?view=table", "All nodes"), &all_nodes, |all| worst_nodes(all, &now)))
        div.cards {
            (card("tests", "Node tests", &all_nodes, |all| node_tests(all, &now)))
            (card("certificates", "Certificates", &certificates, |(authorities, issued)| expiries(authorities, issued, &now)))
            (card("notifications", own, &subscriptions, |all| destinations(all)))
        }
    };
    let page = Page {
        title: "Site health",
        section: "/ui/health",
        // A change among the schedulers is noticed by `page.js`.
        watches: &["nodes/"],
    };
    Ok(page.draw(&visitor, &body))
}

fn totals(
    visitor: &Visitor,
    found: Option<&[Finding]>,
    members: Option<&[Member]>,
    nodes: Option<&[Node]>,
    now: &Timestamp,
) -> Html {
    let responding = match members {
        Some(members) => members.iter().map(|it| it.healthy).collect::<Vec<_>>(),
        None => visitor.schedulers().iter().map(|it| it.responds).collect(),
    };
    let up = responding.iter().filter(|it| **it).count();
    html! {
        @if let Some(found) = found {
            @let of = |severity: Severity| found.iter().filter(|it| it.severity == severity).count();
            li { span { "Errors" } strong.bad[of(Severity::Error) > 0] { (of(Severity::Error)) } }
            li { span { "Warnings" } strong.warn[of(Severity::Warning) > 0] { (of(Severity::Warning)) } }
        }
        li { span { "Schedulers responding" } strong.bad[up < responding.len()] { (up) " of " (responding.len()) } }
        @if let Some(nodes) = nodes {
            @let ready = nodes.iter().filter(|node| health::takes_jobs(node, now)).count();
            li { span { "Nodes accepting jobs" } strong { (number(ready as u64)) " of " (number(nodes.len() as u64)) } }
        }
        @if let Some(members) = members {
            li { span { "Last backup" } @match health::last_backup(members) {
                Some(time) => strong { (ago(Some(&time), now)) },
                None => strong.warn { "none" },
            } }
        }
    }
}

fn member_table(members: &[Member], now: &Timestamp) -> Html {
    let role = |member: &Member| match member.role() {
        MemberRole::Leader => "leader",
        MemberRole::Follower => "follower",
        MemberRole::Learner => "learner",
        MemberRole::Unspecified => "unknown",
    };
    html! {
        table.plain {
            thead { tr {
                th { "Scheduler" } th { "Role" } th { "Address" } th.wide { "Release" } th.number.wide { "Lag" }
                th.number.wide { "Data" } th.number.wide { "Free disk" } th.wide { "Certificate expires" } th.wide { "Last backup" }
            } }
            tbody { @for member in members { tr {
                td { @if schedulers::is_link(&member.dashboard_url) { a href=(member.dashboard_url) { (member.id) } } @else { (member.id) } }
                td { @if member.healthy { span.state.succeeded { (role(member)) } } @else { span.state.silent { "not responding" } } }
                td { code { (member.address) } }
                td.wide { (member.version) }
                td.number.wide { (count(member.lag_entries, "entry")) }
                @for size in [member.disk_bytes, member.free_disk_bytes] { td.number.wide { @if size > 0 { (bytes(size)) } } }
                td.wide { @if let Some(time) = &member.certificate_expire_time { (relative(time, now)) } }
                td.wide { (ago(member.last_backup_time.as_ref(), now)) }
            } } }
        }
    }
}

fn worst_nodes(all: &[Node], now: &Timestamp) -> Html {
    let mut rows: Vec<_> = all
        .iter()
        .map(|node| (Condition::of(node, now), node))
        .collect();
    rows.sort_by_cached_key(|(condition, node)| (!needs_attention(node, now), *condition));
    rows.truncate(NODES);
    html! {
        @if all.is_empty() { p.quiet { "There are no nodes yet." } } @else { (nodes::table(&rows, now)) }
        @if all.len() > NODES { p.quiet { "Showing " (NODES) " of " (count(all.len() as u64, "node")) ", those with problems first." } }
    }
}

fn node_tests(all: &[Node], now: &Timestamp) -> Html {
    let mut tested: Vec<_> = all
        .iter()
        .filter_map(|node| Some((node, node.last_test.as_ref()?)))
        .collect();
    let untested = (all.len() - tested.len()) as u64;
    let total = tested.len();
    tested.retain(|(_, test)| test.result() != NodeTestResult::Passed);
    tested.sort_by_key(|(_, test)| std::cmp::Reverse(test.result));
    html! {
        p { strong { (number((total - tested.len()) as u64)) } " passed, " strong { (number(tested.len() as u64)) } " did not, " strong { (number(untested)) } " never tested." }
        ul.rows { @for (node, test) in tested.iter().take(ROWS) {
            li { (link(&node.name)) " " (nodes::test_result(node, now)) div.place { (test.reason) } }
        } }
        p.quiet { "To test the nodes, run " code { "trainyard node test" } "." }
    }
}

fn expiries(authorities: &[Authority], issued: &[Certificate], now: &Timestamp) -> Html {
    let valid = issued.iter().filter(|it| it.revoke_time.is_none());
    let mut rows: Vec<(&str, Timestamp)> = valid
        .filter_map(|it| Some((it.name.as_str(), it.expire_time?)))
        .collect();
    rows.sort_by_key(|(_, time)| time.seconds);
    let authorities = authorities
        .iter()
        .filter_map(|it| Some(("Certificate authority", it.expire_time?)));
    html! {
        table.plain {
            thead { tr { th { "Holder" } th.number { "Expires" } } }
            tbody { @for (name, time) in authorities.chain(rows.iter().copied().take(ROWS)) { tr {
                td.name { (name) @if time.seconds <= now.seconds { " " span.tag.bad { "expired" } } }
                td.number { (relative(&time, now)) }
            } } }
        }
        @if rows.len() > ROWS { p.quiet { "The " (ROWS) " of " (count(rows.len() as u64, "certificate")) " that expire first." } }
    }
}

fn destinations(all: &[Subscription]) -> Html {
    let mut rows: Vec<&Subscription> = all.iter().collect();
    rows.sort_by_key(|it| (it.last_error.is_empty(), it.dropped_count == 0));
    let channel = |it: &Subscription| match it.channel() {
        NotificationChannel::Email => "email",
        NotificationChannel::Slack => "Slack",
        NotificationChannel::Webhook | NotificationChannel::Unspecified => "webhook",
    };
    html! {
        @if rows.is_empty() { p.quiet { "None. Create one with " code { "trainyard notification create" } "." } }
        ul.rows { @for it in rows.iter().take(ROWS) { li {
            (ids(&it.name)) " " span.tag { (channel(it)) } " "
            @if !it.last_error.is_empty() { span.tag.bad { "failing" } }
            div.place {
                (it.destination) " · " (number(it.delivered_count)) " delivered, " (number(it.pending_count.into())) " pending, " (number(it.dropped_count)) " dropped"
            }
            @if !it.last_error.is_empty() { p.problem { (it.last_error) } }
        } } }
        @if rows.len() > ROWS { p.quiet { "Showing " (ROWS) " of " (count(rows.len() as u64, "destination")) ", those with problems first." } }
    }
}
