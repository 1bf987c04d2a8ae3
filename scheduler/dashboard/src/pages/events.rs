//! The Events page: the latest changes that this scheduler still has, newest first, with the user
//! who requested each.

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::response::Response;
use maud::{Html, html};
use prost_types::Timestamp;
use tonic::Code;
use trainyard_proto::v1::{RecentEvent, WatchEvent, WatchEventType};

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::failure::Failure;
use crate::view::layout::Page;
use crate::view::text::{address, ago, cut, ids, link, now, number, with_links};

/// Events on the page.
const SHOWN: u32 = 200;
/// Characters of a summary in a card.
const BRIEF: usize = 140;

pub(crate) async fn page(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let prefix = query.get("prefix").map_or("", |prefix| prefix.trim());
    let (events, mistake) = match calls::events(&visitor.calls(), prefix, SHOWN).await {
        Err(status) if status.code() == Code::InvalidArgument => (Vec::new(), true),
        events => (events?, false),
    };
    let now = now();
    let body = html! {
        div.title {
            h1 { "Events" }
            span.space {}
            form.inline method="get" action="/ui/events" role="search" {
                input name="prefix" value=(prefix) placeholder="workspaces/demo/" aria-label="Name prefix" autocomplete="off" spellcheck="false"
                    aria-invalid=[mistake.then_some("true")] aria-describedby=[mistake.then_some("mistake")];
                button type="submit" { "Filter" }
            }
        }
        @if mistake { p.field-error #mistake role="alert" { "No resource name starts with this text. Use a prefix such as workspaces/NAME/ or nodes/NAME." } }
        p.tabs { @for (value, label) in [("", "All"), ("workspaces/", "Jobs and workspaces"), ("nodes/", "Nodes")] {
            a href=(address("/ui/events", &[("prefix", value)])) aria-current=[(value == prefix).then_some("true")] { (label) }
        } }
        section #list data-part {
            @if events.is_empty() { p.empty { "There are no recent events." } }
            @else {
                table.list {
                    thead { tr { th { "Time" } th.subject { "Resource" } th { "Event" } th.wide { "By" } } }
                    tbody { @for (event, similar) in unpacked(&events) { tr {
                        td.nowrap.quiet { (ago(event.time.as_ref(), &now)) }
                        td.name { (resource(event, similar)) }
                        td.name { (summary(event, usize::MAX)) @if !event.user.is_empty() { span.narrow.place { "by " (event.user) } } }
                        td.wide { (event.user) }
                    } } }
                }
            }
        }
    };
    let watched = if prefix.is_empty() || mistake {
        &["workspaces/", "nodes/"][..]
    } else {
        &[prefix][..]
    };
    let page = Page {
        title: "Events",
        section: "/ui/events",
        watches: watched,
    };
    Ok(page.draw(&visitor, &body))
}

/// A few events, for a card.
pub(crate) fn brief(events: &[RecentEvent], now: &Timestamp) -> Html {
    html! {
        @if events.is_empty() { p.quiet { "There are no recent events." } }
        table.plain { tbody { @for (event, similar) in unpacked(events) { tr {
            td.name {
                (resource(event, similar)) " " (summary(event, BRIEF))
                @if !event.user.is_empty() { span.quiet { ", by " (event.user) } }
            }
            td.number.quiet { (ago(event.time.as_ref(), now)) }
        } } } }
    }
}

fn unpacked(events: &[RecentEvent]) -> impl Iterator<Item = (&WatchEvent, u32)> {
    let events = events.iter();
    events.filter_map(|it| Some((it.event.as_ref()?, it.similar_count)))
}

fn resource(event: &WatchEvent, similar: u32) -> Html {
    html! {
        @if event.r#type() == WatchEventType::Deleted { (ids(&event.name)) } @else { (link(&event.name)) }
        @if similar > 0 { " " span.tag { "and " (number(similar.into())) " more" } }
    }
}

fn summary(event: &WatchEvent, most: usize) -> Html {
    html! {
        @if event.r#type() == WatchEventType::Created { "created, " }
        (with_links(&cut(&event.summary, most)))
    }
}
