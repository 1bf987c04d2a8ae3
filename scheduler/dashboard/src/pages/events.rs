//! The Events page: the recent events that the schedulers still have, newest first.

use std::collections::{BTreeMap, VecDeque};

use axum::extract::Query;
use axum::response::Response;
use maud::html;
use tonic::{Code, Status};
use trainyard_http::Calls;
use trainyard_proto::v1::watch_service_client::WatchServiceClient;
use trainyard_proto::v1::{WatchEvent, WatchEventType, WatchRequest};

use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::view::layout::Page;
use crate::view::text::{ago, link, now};

/// Events on the page.
const SHOWN: usize = 200;
/// How far back the events are read, in entries of the log.
const BACK: u64 = 2_000;

/// Draws them.
pub(crate) async fn page(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let prefix = query.get("prefix").map_or("", |prefix| prefix.trim());
    let events = read(&visitor.calls(), prefix).await?;
    let now = now();
    let body = html! {
        h1 { "Events" }
        form.filter method="get" action="/ui/events" role="search" {
            label { "Name prefix" input name="prefix" value=(prefix) placeholder="workspaces/demo/" autocomplete="off" spellcheck="false"; }
            button type="submit" { "Filter" }
        }
        section #list data-part {
            @if events.is_empty() { p.empty { "There are no recent events." } }
            @else {
                table.list {
                    thead { tr { th { "Time" } th { "Resource" } th { "Status" } } }
                    tbody { @for event in events.iter().rev() { tr {
                        td.nowrap { (ago(event.time.as_ref(), &now)) }
                        td.name { (link(&event.name)) }
                        td { (event.summary) }
                    } } }
                }
            }
        }
    };
    let watched = if prefix.is_empty() {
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

/// The last events. Only so many are in memory at a time.
async fn read(calls: &Calls, prefix: &str) -> Result<VecDeque<WatchEvent>, Status> {
    let mut client = WatchServiceClient::new(calls.clone());
    let prefixes: Vec<String> = (!prefix.is_empty())
        .then(|| prefix.to_owned())
        .into_iter()
        .collect();
    let request = |start_revision| WatchRequest {
        prefixes: prefixes.clone(),
        start_revision,
        until_now: true,
    };
    // A first sign of progress says how far the log is.
    let mut now = client.watch(request(0)).await?.into_inner();
    let revision = now.message().await?.map_or(0, |event| event.revision);
    let recent = client
        .watch(request(revision.saturating_sub(BACK).max(1)))
        .await;
    let mut events = match recent {
        // Fewer are kept.
        Err(status) if status.code() == Code::OutOfRange => client.watch(request(1)).await?,
        recent => recent?,
    }
    .into_inner();
    let mut last = VecDeque::new();
    while let Some(event) = events.message().await? {
        if event.r#type() == WatchEventType::Progress {
            continue;
        }
        if last.len() == SHOWN {
            last.pop_front();
        }
        // The resource itself may be large.
        last.push_back(WatchEvent {
            resource: None,
            ..event
        });
    }
    Ok(last)
}
