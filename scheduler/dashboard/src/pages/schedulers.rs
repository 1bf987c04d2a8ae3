//! The Schedulers page: the role and health of each scheduler.

use axum::response::Response;
use maud::{Markup, html};
use trainyard_proto::v1::{Member, MemberRole};
use trainyard_shared::health;

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::failure::Failure;
use crate::view::findings;
use crate::view::layout::Page;
use crate::view::text::{bytes, count, now};

/// The schedulers.
pub(crate) async fn page(visitor: Visitor) -> Result<Response, Failure> {
    let found = calls::members(&visitor.calls()).await?;
    let findings = health::of_site(Some(&found.members), &[], &now());
    let body = html! {
        h1 { "Schedulers" }
        section #list data-part {
            (findings::list(&findings, &now()))
            table.list {
                thead { tr { th { "Scheduler" } th { "Role" } th { "Address" }
                    th.wide { "Release" } th.number.wide { "Lag" } th.number.wide { "Disk" } } }
                tbody { @for member in &found.members { (member_row(member)) } }
            }
            p.quiet { (count(found.members.len() as u64, "scheduler")) ", term " (found.term) ". Every scheduler serves this dashboard." }
        }
    };
    let page = Page {
        title: "Schedulers",
        section: "/ui/members",
        // Schedulers are not watched, but the stream breaks when a leader is lost, and a live page also refreshes on a timer.
        watches: &["nodes/"],
    };
    Ok(page.draw(&visitor, &body))
}

fn member_row(member: &Member) -> Markup {
    let part = match member.role() {
        MemberRole::Leader => "leader",
        MemberRole::Follower => "follower",
        MemberRole::Learner => "learner",
        MemberRole::Unspecified => "unknown",
    };
    html! {
        tr {
            td.name { (member.id) }
            td {
                @if member.healthy { span.state.idle { (part) } } @else { span.state.silent { "not responding" } }
            }
            td { code { (member.address) } }
            td.wide { (member.version) }
            td.number.wide { (count(member.lag_entries, "entry")) }
            td.number.wide { @if member.disk_bytes > 0 { (bytes(member.disk_bytes)) } }
        }
    }
}
