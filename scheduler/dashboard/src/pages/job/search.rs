//! Searches whole log files. One request stops after a few seconds or a page of matches, says
//! where, and offers to continue there.

use std::time::Duration;

use axum::extract::{Path, Query};
use axum::response;
use maud::{Html, html};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::FileInfo;
use trainyard_shared::text::escape;

use super::address::{FileQuery, number, value};
use super::lookup::{Ids, name};
use super::read;
use super::scanner::{Match, Position, Scanner};
use super::streams::{self, STREAMS};
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::view::text::{self, bytes, count};
use crate::view::widgets::refused;

/// Characters of the text to find.
pub(super) const LONGEST_QUERY: usize = 200;
/// Matches of one request.
const MATCHES: usize = 100;
/// Duration of one request.
const TIME: Duration = Duration::from_secs(5);
const START: Position = Position { offset: 0, line: 1 };
/// Searches that run at a time on this scheduler, which has other work.
static SEARCHES: Semaphore = Semaphore::const_new(2);

/// Why a search did not reach the end.
enum Stop {
    Matches,
    Time,
    Error(Status),
}

/// The matches of `q` in a file, or with `all` in all stdout and stderr files. `resume`, `from` and
/// `line` continue a search.
pub(crate) async fn search(
    visitor: Visitor,
    Path(ids): Path<Ids>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<response::Html<String>, Failure> {
    let (job, wanted, calls) = (name(&ids)?, FileQuery::read(&query), visitor.calls());
    let (text, all, resume) = (
        value(&query, "q"),
        value(&query, "all"),
        value(&query, "resume"),
    );
    if !(1..=LONGEST_QUERY).contains(&text.chars().count()) {
        let remark = html! { p.remark { "Enter between 1 and " (LONGEST_QUERY) " characters to search for." } };
        return Ok(response::Html(remark.into_string()));
    }
    let wanted = if all.is_empty() {
        wanted
    } else {
        FileQuery::logs(wanted.attempt)
    };
    let listed = match read::page(&calls, &job, &wanted, "").await {
        Ok(page) => page.files,
        Err(status) => return Ok(response::Html(refused(&status).into_string())),
    };
    let files: Vec<String> = match all {
        "" => vec![wanted.file.clone()],
        _ => logs(&listed),
    };
    let mut at = Position {
        offset: number(&query, "from").unwrap_or(0),
        line: number(&query, "line").unwrap_or(1),
    };
    let deadline = Instant::now() + TIME;
    let mut found: Vec<(&str, Match)> = Vec::new();
    let mut stopped = None;
    for file in files
        .iter()
        .skip_while(|file| !resume.is_empty() && *file != resume)
    {
        let mut scanner = Scanner::new(text, at, MATCHES - found.len());
        let stop = match timeout_at(
            deadline,
            scan(&calls, &job, &wanted.of_file(file), text, &mut scanner),
        )
        .await
        {
            Ok(Ok(())) => scanner.is_full().then_some(Stop::Matches),
            Ok(Err(status)) => Some(Stop::Error(status)),
            Err(_) => Some(Stop::Time),
        };
        found.extend(scanner.found.into_iter().map(|it| (file.as_str(), it)));
        stopped = stop.map(|stop| (stop, file, scanner.at));
        if stopped.is_some() {
            break;
        }
        at = START;
    }
    let asked = [("q", text), ("all", all)];
    let matches = count(
        found.len() as u64,
        if resume.is_empty() {
            "matching line"
        } else {
            "more matching line"
        },
    );
    let drawn = html! {
        p.matches-summary {
            strong { (matches) } " "
            @match &stopped {
                None => { @if all.is_empty() { "in the whole file." } @else { "in all stdout and stderr files." } }
                Some((stop, file, at)) => {
                    "so far. The search stopped at " (bytes(at.offset))
                    @if let Some(info) = streams::find(&listed, file) { " of " (bytes(info.size_bytes.max(at.offset))) }
                    " in " (file)
                    @match stop {
                        Stop::Matches => { ", after " (MATCHES) " matches. " }
                        Stop::Time => { ", after " (TIME.as_secs()) " seconds. " }
                        Stop::Error(status) => { ": " (status.message().trim_end_matches('.')) ". " }
                    }
                    @let (from, line) = (at.offset.to_string(), at.line.to_string());
                    @let more = [asked[0], asked[1], ("resume", file.as_str()), ("from", from.as_str()), ("line", line.as_str())];
                    button.small type="button" data-continue=(wanted.address(&job, "/search", &more)) { "Continue" }
                }
            }
        }
        @if !found.is_empty() { ol.matches { @for (file, it) in &found { (row(&job, &wanted.of_file(file), it, asked)) } } }
    };
    Ok(response::Html(drawn.into_string()))
}

/// The stdout and stderr files that are not empty, by rank.
fn logs(files: &[FileInfo]) -> Vec<String> {
    let names = streams::ranks(files)
        .into_iter()
        .flat_map(|rank| STREAMS.map(|it| streams::name(it, rank)));
    names
        .filter(|name| streams::find(files, name).is_some_and(|it| it.size_bytes > 0))
        .collect()
}

async fn scan(
    calls: &Calls,
    job: &str,
    file: &FileQuery,
    text: &str,
    scanner: &mut Scanner,
) -> Result<(), Status> {
    let _turn = SEARCHES.acquire().await;
    let mut request = file.request(job, scanner.at.offset, false);
    text.clone_into(&mut request.containing);
    let mut pieces = calls.jobs().stream_logs(request).await?.into_inner();
    while !scanner.is_full()
        && let Some(piece) = pieces.message().await?
    {
        if let Some(lines) = piece.skipped_lines {
            scanner.skip(piece.offset, lines);
        }
        scanner.take(&piece.data);
        tokio::task::yield_now().await;
    }
    scanner.finish();
    Ok(())
}

fn row(job: &str, file: &FileQuery, found: &Match, [text, all]: [(&str, &str); 2]) -> Html {
    let [before, matched, after] = found.parts.each_ref().map(|part| escape::lines(part));
    let at = found.at.offset.to_string();
    html! {
        li { a href=(file.address(job, "", &[("tab", "log"), text, all, ("at", &at)])) {
            span.quiet { @if !all.1.is_empty() { (file.file) ":" } (text::number(found.at.line)) }
            span { (before) mark { (matched) } (after) }
        } }
    }
}
