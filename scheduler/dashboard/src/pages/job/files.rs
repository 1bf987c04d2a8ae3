//! A directory of a job or a storage, and a preview of one text file or image.
//!
//! `owner` is the resource name of the job, or a [`Storage::name`].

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
use crate::data::storage_files::Storage;
use crate::view::text::{ago, bytes, link, now};
use crate::view::widgets::refused;

/// Entries on a page.
pub(super) const FILES: usize = 200;
/// Directories of the current path that are shown. The link of each repeats those before it.
const PARTS: usize = 8;
/// Bytes of a text that are shown.
const PREVIEW: u64 = 64 << 10;
/// Largest image that is shown.
const IMAGE: u64 = 32 << 20;

/// The Files tab of a job.
pub(super) async fn tab(calls: &Calls, job: &Job, query: &Pairs) -> Html {
    if job.attempts.is_empty() {
        return html! { div.file-browser {
            section.card #files data-part { p.quiet { "The job has not started, so it has no files." } }
        } };
    }
    let wanted = FileQuery::read(query).within(job);
    browser(
        calls,
        &job.name,
        &wanted,
        value(query, "after"),
        places(job, &wanted),
    )
    .await
}

/// The entries that follow `after`, below `heading`.
pub(crate) async fn browser(
    calls: &Calls,
    owner: &str,
    wanted: &FileQuery,
    after: &str,
    heading: Html,
) -> Html {
    let found = read::page(calls, owner, wanted, after).await;
    let files = found.as_ref().map_or(&[][..], |page| &page.files);
    let shown = match wanted.file.as_str() {
        "" => None,
        file => Some(preview(calls, owner, wanted, streams::find(files, file)).await),
    };
    html! {
        div.file-browser {
            section.card #files data-part {
                (heading)
                (path(owner, wanted))
                @match &found {
                    Err(status) if status.code() == Code::NotFound => p.quiet { (crate::view::text::sentence(status.message())) },
                    Err(status) => (refused(status)),
                    Ok(page) => (table(owner, wanted, files, after, &page.continue_after)),
                }
            }
            @if let Some(shown) = shown { section.card #preview data-part { (shown) } }
        }
    }
}

/// The job's directories.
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
    html! {
        p.tabs {
            @for (id, label) in roots {
                a href=(root(id).tab(&job.name, "files")) aria-current=[(wanted.output == id).then_some("true")] { (label) }
            }
        }
        @if !job.continued_by.is_empty() && !wanted.output.is_empty() {
            p.remark { "These files are as " (link(&job.continued_by)) " has left them, which continued this job. Only the logs are this job's own." }
        }
    }
}

/// The path to the current directory.
fn path(owner: &str, wanted: &FileQuery) -> Html {
    let address = |directory: &str| wanted.of_directory(directory).tab(owner, "files");
    let parts: Vec<&str> = wanted
        .directory
        .split('/')
        .filter(|it| !it.is_empty())
        .collect();
    let path = |depth: usize| parts.get(..depth).unwrap_or_default().join("/");
    html! {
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
    owner: &str,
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
            .address(owner, "", &[("tab", "files"), ("after", after)])
    };
    let now = now();
    html! {
        @if shown.is_empty() { p.quiet { "This directory is empty." } } @else {
            table.plain {
                thead { tr { th { "Name" } th.number { "Size" } th.number.wide { "Modified" } th {} } }
                tbody { @for file in shown { (row(owner, wanted, file, after, &now)) } }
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

fn row(owner: &str, wanted: &FileQuery, file: &FileInfo, after: &str, now: &Timestamp) -> Html {
    let (name, own) = (escape::line(&file.name), wanted.of_file(&file.name));
    let modified = (file.modified_seconds > 0).then_some(time::from_seconds(file.modified_seconds));
    html! {
        tr aria-current=[(file.name == wanted.file).then_some("true")] {
            td.name {
                @if file.is_directory {
                    @let path = format!("{}/{}", wanted.directory.trim_end_matches('/'), file.name);
                    a href=(wanted.of_directory(path.trim_start_matches('/')).tab(owner, "files")) { strong { (name) "/" } }
                } @else {
                    a href=(own.address(owner, "", &[("tab", "files"), ("after", after)])) { (name) }
                }
            }
            td.number { @if !file.is_directory { (bytes(file.size_bytes)) } }
            td.number.wide.quiet { (ago(modified.as_ref(), now)) }
            td.number { @if !file.is_directory {
                a href=(own.address(owner, "/file", &[])) download=(file.name) aria-label=(format!("Download {name}")) { "Download" }
            } }
        }
    }
}

async fn preview(calls: &Calls, owner: &str, wanted: &FileQuery, info: Option<&FileInfo>) -> Html {
    let start = read::bytes(calls, owner, wanted, 0, PREVIEW).await;
    let name = escape::line(&wanted.file);
    // Changes with the file, so that the browser loads an image again.
    let version = info.map_or(1, |it| it.modified_seconds).to_string();
    html! {
        div.title {
            h2.name { (name) }
            span.space {}
            a href=(wanted.address(owner, "/file", &[])) download=(wanted.file) { "Download" }
        }
        @match start.as_deref() {
            Err(status) => (refused(status)),
            Ok([]) => p.quiet { "This file is empty." },
            Ok(data) if image_type(data).is_some() => {
                @if info.is_some_and(|it| it.size_bytes > IMAGE) { p.quiet { "Images larger than " (bytes(IMAGE)) " are not shown." } }
                @else { img src=(wanted.address(owner, "/file", &[("inline", &version)])) alt=(name); }
            }
            Ok(data) if data.contains(&0) => p.quiet { "This is a binary file, which has no preview." },
            Ok(data) => {
                pre.excerpt tabindex="0" { (read::plain_lines(data).join("\n")) }
                p.quiet {
                    @if data.len() as u64 == PREVIEW { "These are the first " (bytes(PREVIEW)) ". " }
                    @if Storage::of(owner).is_none() { a href=(wanted.tab(owner, "log")) { "Follow or search the whole file" } }
                }
            }
        }
    }
}
