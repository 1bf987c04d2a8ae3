//! The page of one job. Its state, the reason for it and its command come first, above tabs for
//! everything else.

pub(crate) mod address;
mod attempts;
pub(crate) mod curves;
mod definition;
pub(crate) mod download;
mod error;
pub(crate) mod files;
pub(crate) mod follow;
mod header;
mod log;
pub(crate) mod log_metrics;
pub(crate) mod lookup;
mod read;
pub(crate) mod resource_usage;
mod scanner;
pub(crate) mod search;
mod status;
mod streams;

use axum::extract::{Path, Query};
use axum::response::Response;
use maud::html;

use crate::assets;
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::view::layout::Page;
use crate::view::text::{href, last, now};
use address::value;

pub(crate) use error::errors;
pub(crate) use lookup::{Ids, get, name};

/// The value of `tab` in the address, and the title.
const TABS: [(&str, &str); 6] = [
    ("log", "Log"),
    ("metrics", "Metrics"),
    ("resources", "Resources"),
    ("files", "Files"),
    ("definition", "Definition"),
    ("connect", "Connect"),
];

/// Draws the page with one tab.
pub(crate) async fn page(
    visitor: Visitor,
    Path(ids): Path<Ids>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, Failure> {
    let name = name(&ids)?;
    let calls = visitor.calls();
    let job = get(&calls, &name).await?;
    let tab = match value(&query, "tab") {
        known if TABS.iter().any(|(tab, _)| *tab == known) => known,
        _ if value(&query, "output").is_empty() && value(&query, "directory").is_empty() => "log",
        _ => "files",
    };
    let panel = async {
        match tab {
            "metrics" => log_metrics::tab(&job),
            "resources" => resource_usage::tab(&calls, &job).await,
            "files" => files::tab(&calls, &job, &query).await,
            "definition" => definition::tab(&job),
            "connect" => definition::connect(&job),
            _ => log::tab(&calls, &job, &query).await,
        }
    };
    let now = now();
    let (status, panel) = tokio::join!(status::draw(&calls, &job, &now), panel);
    let body = html! {
        (header::title(&visitor, &job, &now))
        section.card.job-summary {
            div #why data-part { (status) }
            (definition::command(&job))
            div #facts data-part { (header::facts(&job, &now)) }
        }
        div #panel {
            nav.subtabs aria-label="Sections of the job" {
                @for (id, title) in TABS {
                    a href=(format!("{}?tab={id}", href(&name))) aria-current=[(id == tab).then_some("true")] { (title) }
                }
            }
            (panel)
        }
        script src=(assets::address("job.js")) defer {}
    };
    let page = Page {
        title: last(&name),
        section: "/ui/jobs",
        watches: &[name.as_str()],
    };
    Ok(page.draw(&visitor, &body))
}
