//! The drains and reservations of a node, each with the button that ends it.

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{Node, NodeReservation};
use trainyard_shared::health::{drain_to_end, effective_start, is_drain};

use super::actions::identity;
use crate::auth::visitor::{Visitor, hidden};
use crate::view::node_state::Condition;
use crate::view::text::{count, href, last, moment};
use crate::view::widgets::button;

pub(super) fn draw(visitor: &Visitor, node: &Node, condition: Condition, now: &Timestamp) -> Html {
    let (address, operates) = (href(&node.name), visitor.rights().operate());
    let drain = drain_to_end(node, now).filter(|kept| !kept.ends_on_release);
    let is_over =
        |kept: &NodeReservation| kept.end_time.is_some_and(|end| end.seconds <= now.seconds);
    html! {
        @for kept in node.reservations.iter().filter(|kept| !is_over(kept)) { div.reservation {
            p { (describe(kept, now)) }
            @if operates { (ending(visitor, node, kept, drain == Some(kept))) }
        } }
        @if !operates && node.reservations.is_empty() { p.quiet { "No maintenance is scheduled. Operators can drain the node." } }
        @if operates && drain.is_none() {
            form.inline method="post" action=(format!("{address}/drain")) {
                (hidden(visitor))
                label { "Reason " input name="reason" required pattern=".*\\S.*" maxlength="200" autocomplete="off"; }
                button type="submit" { "Drain" }
            }
            p.quiet { "A drained node accepts no new jobs. Running jobs continue until they finish." }
        }
        @if operates && condition == Condition::Unusable { (button(visitor, (&format!("{address}/retry"), &[]), "Retry setup", None)) }
    }
}

fn describe(kept: &NodeReservation, now: &Timestamp) -> Html {
    let has_begun = effective_start(kept).seconds <= now.seconds;
    html! {
        @if !kept.workspace.is_empty() { "Reserved for " (last(&kept.workspace)) }
        @else if !has_begun { "Maintenance is planned" }
        @else if is_drain(kept) { "Drained" }
        @else { "In maintenance" }
        " from " (moment(kept.start_time.as_ref()))
        @if let Some(end) = &kept.end_time { " to " (moment(Some(end))) }
        @if !kept.user.is_empty() { " by " (kept.user) }
        @if !kept.reason.is_empty() { ": " (kept.reason) }
        @if let Some(deadline) = &kept.deadline { ", deadline " (moment(Some(deadline))) }
    }
}

fn ending(visitor: &Visitor, node: &Node, kept: &NodeReservation, is_the_drain: bool) -> Html {
    // The schedulers remove all that start at the same time.
    let together = (node.reservations.iter()).filter(|other| other.start_time == kept.start_time);
    let reasons = Vec::from_iter(together.map(|it| match it.reason.as_str() {
        "" => "one without a reason".to_owned(),
        reason => format!("\"{reason}\""),
    }));
    let question = if is_the_drain && reasons.len() == 1 {
        (node.deletion_time).map(|_| "Undrain the node, and cancel its deletion?".to_owned())
    } else {
        Some(format!(
            "Remove {}: {}?",
            count(reasons.len() as u64, "reservation"),
            reasons.join(" and ")
        ))
    };
    let address = format!("{}/undrain", href(&node.name));
    let text = if is_the_drain { "Undrain" } else { "Remove" };
    button(
        visitor,
        (&address, &[("reservation", &identity(kept))]),
        text,
        question.as_deref(),
    )
}
