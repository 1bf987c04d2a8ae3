//! The Log tab: the choice of stream, rank and attempt, the search form, and the terminal that
//! `assets/log.js` fills.

use maud::{Html, html};
use trainyard_http::Calls;
use trainyard_proto::v1::{FileInfo, Job};

use super::address::{FileQuery, Pairs, value};
use super::follow::PAGE;
use super::lookup::is_live;
use super::search::LONGEST_QUERY;
use super::streams::{self, STREAMS};
use super::{attempts, read};
use crate::assets;
use crate::view::text::{bytes, href};
use crate::view::widgets::refused;

pub(super) async fn tab(calls: &Calls, job: &Job, query: &Pairs) -> Html {
    let mut wanted = FileQuery::read(query).within(job);
    if wanted.file.is_empty() {
        wanted = FileQuery::logs(wanted.attempt);
    }
    let listed = read::list(calls, job, &wanted).await;
    let files = listed.as_deref().unwrap_or_default();
    let attempt = job.attempts.iter().find(|it| it.number == wanted.attempt);
    let errors = attempt.map_or(&[][..], |it| &it.errors);
    let chosen = streams::choose(files, errors, STREAMS);
    // Without any task, the execution log tells what happened.
    let chosen = chosen.or_else(|| {
        files
            .iter()
            .find(|it| !is_live(job) && it.name.starts_with("execution"))
    });
    let named = streams::find(files, &wanted.file);
    // Another attempt may have run on other nodes, whose names are in those of its files.
    let is_missing = named.is_none() && wanted.output.is_empty() && !is_live(job);
    let shown = if wanted.file.is_empty() || is_missing {
        chosen
    } else {
        named
    };
    if let Some(file) = shown {
        wanted.file.clone_from(&file.name);
    }
    let from = shown
        .map_or(0, |file| file.size_bytes)
        .saturating_sub(PAGE)
        .to_string();
    let has_log = attempt.is_some() && (is_live(job) || listed.is_ok());
    let source = has_log.then(|| wanted.address(&job.name, "/follow", &[("from", &from)]));
    let text = value(query, "q");
    let all = value(query, "all");
    html! {
        section.card.log #log {
            div.log-bar {
                div.log-choice #log-choice data-part {
                    @if attempt.is_none() {
                        p.quiet { @if is_live(job) { "The log appears here when the job starts." } @else { "The job never ran, so it has no log." } }
                    } @else {
                        (choice(job, &wanted, files, value(query, "attempt").is_empty()))
                    }
                    @if let Err(status) = &listed { (refused(status)) }
                }
                form.log-search #log-search role="search" action=(href(&job.name)) {
                    input type="search" name="q" value=(text) maxlength=(LONGEST_QUERY) placeholder="Search the whole file" aria-label="Search the whole file";
                    label { input type="checkbox" name="all" value="1" checked[!all.is_empty()]; " All ranks and streams" }
                    button type="submit" { "Search" }
                }
            }
            div #matches aria-live="polite" {}
            div.log-view {
                div.log-status {
                    button.small #log-earlier type="button" hidden { "Load earlier" }
                    button.small #log-later type="button" hidden { "Load later" }
                    span.quiet #log-range {}
                    span.space {}
                    span.tag #log-state role="status" hidden {}
                    label { input #log-follow type="checkbox" checked; " Follow" }
                    a #log-download href=(wanted.address(&job.name, "/file", &[])) download=(wanted.file) { "Download" }
                }
                pre.terminal #terminal tabindex="0" role="log" aria-live="off" aria-label="Log" data-source=[source] {}
            }
            noscript { p { "The log view needs JavaScript. The Files tab works without it." } }
        }
        (attempts::card(job))
        script src=(assets::address("terminal.js")) defer {}
        script src=(assets::address("log.js")) defer {}
    }
}

/// With `is_latest`, links continue to follow the latest attempt.
fn choice(job: &Job, wanted: &FileQuery, files: &[FileInfo], is_latest: bool) -> Html {
    let ranks = streams::ranks(files);
    let parsed = streams::parse(&wanted.file).filter(|_| wanted.output.is_empty());
    let (stream, rank) = parsed.unwrap_or(("stdout", ranks.first().copied().unwrap_or_default()));
    let logs = FileQuery::logs(if is_latest { 0 } else { wanted.attempt });
    let address = |file: &str| logs.of_file(file).address(&job.name, "", &[]);
    let own = STREAMS
        .iter()
        .filter_map(|it| Some((*it, streams::find(files, &streams::name(it, rank))?)));
    let own: Vec<_> = own.filter(|_| wanted.output.is_empty()).collect();
    let node = own.first().map(|(_, file)| &file.node);
    let execution = files
        .iter()
        .filter(|it| wanted.output.is_empty() && it.name.starts_with("execution"));
    let execution = execution.min_by_key(|it| (it.name != wanted.file, Some(&it.node) != node));
    let offered: Vec<_> = own
        .iter()
        .copied()
        .chain(execution.map(|file| ("Execution log", file)))
        .collect();
    html! {
        p.tabs {
            @for (label, file) in &offered {
                a href=(address(&file.name)) title=(file.name) aria-current=[(file.name == wanted.file).then_some("true")] {
                    (label) " " span.quiet { (bytes(file.size_bytes)) }
                }
            }
            @if !wanted.file.is_empty() && !offered.iter().any(|(_, file)| file.name == wanted.file) {
                a href=(wanted.tab(&job.name, "log")) aria-current="true" { (wanted.file) }
            }
        }
        @if ranks.len() > 1 && wanted.output.is_empty() {
            select name="file" aria-label="Rank" {
                @for other in &ranks { option value=(streams::name(stream, other)) selected[*other == rank] { (streams::label(other)) } }
            }
        }
        @if job.attempts.len() > 1 {
            select name="attempt" aria-label="Attempt" {
                @for attempt in job.attempts.iter().rev() {
                    option value=(attempt.number) selected[attempt.number == wanted.attempt] { "Attempt " (attempt.number) ": " (attempts::outcome(attempt).0) }
                }
            }
        }
    }
}
