//! The Files tab: a directory of the job, and a preview of one text file or image.

use maud::{Html, html};
use prost_types::Timestamp;
use tonic::Code;
use trainyard_http::Calls;
use trainyard_proto::v1::{FileInfo, Job};
use trainyard_shared::job::files::WORKDIR;
use trainyard_shared::job::storage::expanded;
use trainyard_shared::text::{escape, time};

use super::address::{FileQuery, Pairs, value};
use super::download::image_type;
use super::{read, streams};
use crate::view::text::{ago, bytes, now};
use crate::view::widgets::refused;

/// Entries on a page.
const FILES: usize = 200;
/// Directories of the current path that are shown. The link of each repeats those before it.
const PARTS: usize = 8;
/// Bytes of a text that are shown.
const PREVIEW: u64 = 64 << 10;
/// Largest image that is shown.
const IMAGE: u64 = 32 << 20;

pub(super) async fn tab(calls: &Calls, job: &Job, query: &Pairs) -> Html {
    let (wanted, after) = (FileQuery::read(query).within(job), value(query, "after"));
    let (mut listing, mut shown) = (
        html! { p.quiet { "The job has not started, so it has no files." } },
        html! {},
    );
    if !job.attempts.is_empty() {
        let found = read::page(calls, &job.name, &wanted, after).await;
        let files = found.as_ref().map_or(&[][..], |page| &page.files);
        if !wanted.file.is_empty() {
            shown = preview(calls, job, &wanted, streams::find(files, &wanted.file)).await;
        }
        listing = html! {
            (places(job, &wanted))
            @match &found {
                Err(status) if status.code() == Code::NotFound => p.quiet { (crate::view::text::sentence(status.message())) },
                Err(status) => (refused(status)),
                Ok(page) => (table(job, &wanted, files, after, &page.continue_after)),
            }
        };
    }
    html! {
        div.file-browser {
            section.card #files data-part { (listing) }
            @if !wanted.file.is_empty() { section.card #preview data-part { (shown) } }
        }
    }
}

/// The job's directories, and the path to the current one.
fn places(job: &Job, wanted: &FileQuery) -> Html {
    let spec = expanded(job);
    let outputs = spec.output_directories.iter().map(|it| it.id.as_str());
    let outputs = outputs.filter(|id| *id != WORKDIR).map(|id| (id, id));
    let roots = [("", "Logs")]
        .into_iter()
        .chain(outputs)
        .chain([(WORKDIR, "Working directory")]);
    let root = |output: &str| FileQuery {
        output: output.to_owned(),
        ..FileQuery::logs(wanted.attempt)
    };
    let address = |directory: &str| wanted.of_directory(directory).tab(&job.name, "files");
    let parts: Vec<&str> = wanted
        .directory
        .split('/')
        .filter(|it| !it.is_empty())
        .collect();
    let path = |depth: usize| parts.get(..depth).unwrap_or_default().join("/");
    html! {
        p.tabs {
            @for (id, label) in roots {
                a href=(root(id).tab(&job.name, "files")) aria-current=[(wanted.output == id).then_some("true")] { (label) }
            }
        }
        @if !parts.is_empty() {
            p.file-path {
                a.button.small rel="up" href=(address(&path(parts.len() - 1))) { "↑ Up" }
                @if parts.len() > PARTS { span.quiet { "…" } }
                @for (depth, part) in parts.iter().enumerate().skip(parts.len().saturating_sub(PARTS)) { span.quiet { "/" } a href=(address(&path(depth + 1))) { (escape::line(part)) } }
            }
        }
    }
}

fn table(
    job: &Job,
    wanted: &FileQuery,
    files: &[FileInfo],
    after: &str,
    continue_after: &str,
) -> Html {
    let mut shown: Vec<&FileInfo> = files.iter().take(FILES).collect();
    let next = match shown.last() {
        Some(last) if files.len() > FILES => last.name.as_str(),
        _ => continue_after,
    };
    shown.sort_by_key(|file| !file.is_directory);
    let page = |after: &str| {
        wanted
            .of_file("")
            .address(&job.name, "", &[("tab", "files"), ("after", after)])
    };
    let now = now();
    html! {
        @if shown.is_empty() { p.quiet { "This directory is empty." } } @else {
            table.plain {
                thead { tr { th { "Name" } th.number { "Size" } th.number.wide { "Modified" } th {} } }
                tbody { @for file in shown { (row(job, wanted, file, after, &now)) } }
            }
        }
        @if !after.is_empty() || !next.is_empty() {
            p.pages {
                @if !after.is_empty() { a href=(page("")) { "First page" } }
                @if !next.is_empty() { a rel="next" href=(page(next)) { "Next page" } }
            }
        }
    }
}

fn row(job: &Job, wanted: &FileQuery, file: &FileInfo, after: &str, now: &Timestamp) -> Html {
    let (name, own) = (escape::line(&file.name), wanted.of_file(&file.name));
    let modified = (file.modified_seconds > 0).then_some(time::from_seconds(file.modified_seconds));
    html! {
        tr aria-current=[(file.name == wanted.file).then_some("true")] {
            td.name {
                @if file.is_directory {
                    @let path = format!("{}/{}", wanted.directory.trim_end_matches('/'), file.name);
                    a href=(wanted.of_directory(path.trim_start_matches('/')).tab(&job.name, "files")) { strong { (name) "/" } }
                } @else {
                    a href=(own.address(&job.name, "", &[("tab", "files"), ("after", after)])) { (name) }
                }
            }
            td.number { @if !file.is_directory { (bytes(file.size_bytes)) } }
            td.number.wide.quiet { (ago(modified.as_ref(), now)) }
            td.number { @if !file.is_directory {
                a href=(own.address(&job.name, "/file", &[])) download=(file.name) aria-label=(format!("Download {name}")) { "Download" }
            } }
        }
    }
}

async fn preview(calls: &Calls, job: &Job, wanted: &FileQuery, info: Option<&FileInfo>) -> Html {
    let start = read::bytes(calls, &job.name, wanted, 0, PREVIEW).await;
    let name = escape::line(&wanted.file);
    // Changes with the file, so that the browser loads an image again.
    let version = info.map_or(1, |it| it.modified_seconds).to_string();
    html! {
        div.title {
            h2.name { (name) }
            span.space {}
            a href=(wanted.address(&job.name, "/file", &[])) download=(wanted.file) { "Download" }
        }
        @match start.as_deref() {
            Err(status) => (refused(status)),
            Ok([]) => p.quiet { "This file is empty." },
            Ok(data) if image_type(data).is_some() => {
                @if info.is_some_and(|it| it.size_bytes > IMAGE) { p.quiet { "Images larger than " (bytes(IMAGE)) " are not shown." } }
                @else { img src=(wanted.address(&job.name, "/file", &[("inline", &version)])) alt=(name); }
            }
            Ok(data) if data.contains(&0) => p.quiet { "This is a binary file, which has no preview." },
            Ok(data) => {
                pre.excerpt tabindex="0" { (read::plain_lines(data).join("\n")) }
                p.quiet {
                    @if data.len() as u64 == PREVIEW { "These are the first " (bytes(PREVIEW)) ". " }
                    a href=(wanted.tab(&job.name, "log")) { "Follow or search the whole file" }
                }
            }
        }
    }
}
