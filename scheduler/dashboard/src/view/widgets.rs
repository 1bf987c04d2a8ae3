//! Small pieces of markup that several pages have.

use maud::{Html, html};
use prost_types::Timestamp;
use tonic::{Code, Status};
use trainyard_proto::v1::{EstimateBasis, StartEstimate};
use trainyard_shared::job::goodput::parts;

use crate::auth::visitor::{Visitor, hidden};
use crate::view::text;

/// A button that posts these fields, optionally after a confirmation.
pub(crate) fn button(
    visitor: &Visitor,
    (address, fields): (&str, &[(&str, &str)]),
    text: &str,
    question: Option<&str>,
) -> Html {
    html! {
        form.inline method="post" action=(address) data-question=[question] {
            (hidden(visitor))
            @for (name, value) in fields { input type="hidden" name=(name) value=(value); }
            button type="submit" { (text) }
        }
    }
}

/// Marks the response to a form. Back and Reload then open `address`, and do not send it again.
pub(crate) fn posted(address: &str) -> Html {
    html! { span #posted hidden data-address=(address) {} }
}

/// The placeholder for data that could not be read.
pub(crate) fn refused(status: &Status) -> Html {
    html! {
        p.quiet {
            @if status.code() == Code::PermissionDenied { "You do not have permission to see this." }
            @else if status.code() == Code::Unimplemented { "This is shown once all schedulers have been upgraded." }
            @else { (text::sentence(status.message())) }
        }
    }
}

/// A stacked bar. Callers also show its numbers as text.
pub(crate) fn bar(parts: &[(&str, u64)]) -> Html {
    let total: u64 = parts.iter().map(|(_, value)| value).sum();
    let share = |value: u64| 100.0 * value as f64 / total.max(1) as f64;
    let mut from = 0.0;
    let parts = parts
        .iter()
        .filter(|(_, value)| *value > 0)
        .map(|(class, value)| {
            let x = from;
            from += share(*value);
            (class, format!("{x:.2}%"), format!("{:.2}%", share(*value)))
        });
    html! {
        svg.bar width="100%" height="12" aria-hidden="true" {
            @for (class, x, width) in parts { rect class=(class) x=(x) width=(width) height="12" {} }
        }
    }
}

/// A part of a page. If its data could not be read, it says so, and the rest of the page is still
/// shown.
pub(crate) fn card<T>(
    id: &str,
    title: &str,
    found: &Result<T, Status>,
    draw: impl FnOnce(&T) -> Html,
) -> Html {
    linked_card(id, title, ("", ""), found, draw)
}

/// A [`card`] with a link (address, text) beside its title.
pub(crate) fn linked_card<T>(
    id: &str,
    title: &str,
    (address, text): (&str, &str),
    found: &Result<T, Status>,
    draw: impl FnOnce(&T) -> Html,
) -> Html {
    html! {
        section.card #(id) data-part {
            header { h2 { (title) } @if !address.is_empty() { a href=(address) { (text) } } }
            @match found {
                Ok(found) => (draw(found)),
                Err(status) => (refused(status)),
            }
        }
    }
}

/// Links (address, text) to the pages above this one.
pub(crate) fn crumbs(links: &[(&str, &str)]) -> Html {
    html! { p.crumbs { @for (address, text) in links { a href=(address) { (text) } " / " } } }
}

/// An estimated start. As in the command's output, `~` marks one that is not based on time limits.
pub(crate) fn estimate(estimate: &StartEstimate, now: &Timestamp) -> Html {
    html! {
        @if estimate.basis() == EstimateBasis::Guess { span title="The run times of the jobs ahead of it are unknown" { "at an unknown time" } }
        @else if let Some(time) = &estimate.time {
            @let ahead = text::seconds(now, time);
            time datetime=(trainyard_shared::text::time::format(time)) title=(text::exact(time)) {
                @if ahead == 0 { "now" }
                @else { "in " @if estimate.basis() != EstimateBasis::Limit { "~" } (text::length(ahead)) }
            }
        }
    }
}

/// How GPU-hours were spent, as a bar with its legend.
pub(crate) fn goodput(split: &trainyard_proto::v1::Goodput) -> Html {
    crate::view::goodput::split(parts(split))
}
