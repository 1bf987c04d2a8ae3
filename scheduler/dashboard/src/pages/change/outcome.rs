//! The page that says what a change has done.

use axum::response::Response;
use maud::html;
use trainyard_proto::v1::ChangeJobsResponse;

use super::verb::Verb;
use crate::assets;
use crate::auth::visitor::Visitor;
use crate::view::layout::Page;
use crate::view::text::{bytes, count, ids, link_below, number, sentence};
use crate::view::widgets::posted;

/// Most changed jobs that are named.
const MAX_LISTED: usize = 200;

/// `outdated` counts the jobs of the form that were left out, because they have changed since.
pub(super) fn draw(
    visitor: &Visitor,
    verb: Verb,
    done: &ChangeJobsResponse,
    outdated: u64,
    back: &str,
) -> Response {
    let title = format!("{} {}", count(done.changed, "job"), verb.done());
    let listed = done.jobs.get(..MAX_LISTED).unwrap_or(&done.jobs);
    let unlisted = done.changed.saturating_sub(listed.len() as u64);
    let unchanged = outdated + done.skipped.iter().map(|it| it.count).sum::<u64>();
    let of_files = done.files.iter().flat_map(|it| &it.reasons);
    let reasons = of_files.chain(done.contexts.iter().flat_map(|it| &it.reasons));
    let body = html! {
        link rel="stylesheet" href=(assets::address("list.css"));
        (posted(back))
        div.title {
            h1 { (title) @if unchanged > 0 { ", " (number(unchanged)) " not changed" } }
            span.space {}
            a.button.main href=(back) autofocus { "Continue" }
        }
        @if let Some(files) = &done.files {
            p {
                "Removed " (count(files.files, "file")) " with " (bytes(files.bytes)) "."
                @if files.pending_jobs > 0 { " The files of " (count(files.pending_jobs, "job")) " are still being removed." }
                @if files.kept_jobs > 0 { " Files of " (count(files.kept_jobs, "job")) " stay." }
            }
        }
        @for warning in done.warnings.iter().chain(reasons) { p.remark { (sentence(warning)) } }
        table #outcome.list {
            thead { tr { th { "Result" } th { "Job" } th { "Reason" } } }
            tbody {
                @if outdated > 0 { tr {
                    td { span.tag { "skipped" } } td { (count(outdated, "job")) }
                    td.name { "Already " (verb.done()) ", or changed in another way since you saw the form." }
                } }
                @for skipped in &done.skipped { tr {
                    td { @if skipped.refused { span.tag.bad { "refused" } } @else { span.tag { "skipped" } } }
                    td { (count(skipped.count, "job")) }
                    td.name { @if skipped.count > 1 { "For example: " } (sentence(&skipped.reason)) }
                } }
                @for name in listed { tr {
                    td { span.tag.good { (verb.done()) } }
                    td.name { @if verb == Verb::Delete { (ids(name)) } @else { (link_below(name)) } }
                    td {}
                } }
                @if unlisted > 0 { tr { td { span.tag.good { (verb.done()) } } td { (count(unlisted, "more job")) } td {} } }
            }
        }
    };
    let page = Page {
        title: &title,
        section: "/ui/jobs",
        watches: &[],
    };
    page.draw(visitor, &body)
}
