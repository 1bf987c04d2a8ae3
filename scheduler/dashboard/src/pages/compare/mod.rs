//! The Compare page for a sweep, an experiment or chosen jobs: the best job, a ranking by one
//! metric, and curves side by side.

pub(crate) mod parameters;
pub(crate) mod plots;
mod query;
mod ranking;
mod table;

use axum::extract::{Path, Query};
use axum::response::Response;
use maud::{Html, html};
use trainyard_proto::v1::ExecutionState;
use trainyard_shared::job::accessors::{array_of, has_ended};
use trainyard_shared::job::arguments::Argument;

use crate::assets;
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::view::chart::LINES;
use crate::view::job_state::badge;
use crate::view::layout::Page;
use crate::view::text::{compare_address, count, cut, href, ids, last};
use query::{CompareQuery, ROWS};
use ranking::Ranking;

pub(crate) async fn page(
    visitor: Visitor,
    place: Option<Path<(String, String)>>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, Failure> {
    let wanted = CompareQuery::read(place.map(|it| it.0), &query);
    let ranking = Ranking::read(&visitor.calls(), &wanted).await?;
    let sweep = ranking.best.first().filter(|_| !wanted.array.is_empty());
    let title = match (
        &wanted.place,
        sweep.and_then(|(_, job)| array_of(job).map(last)),
    ) {
        (Some(_), Some(sweep)) if wanted.jobs.is_empty() => format!("Compare {sweep}-*"),
        (Some((_, experiment)), _) if wanted.jobs.is_empty() => format!("Compare {experiment}"),
        _ => "Compare selected jobs".to_owned(),
    };
    let arguments = ranking.arguments();
    let shown = ranking.best.len().min(LINES);
    let is_live = ranking
        .best
        .iter()
        .take(LINES)
        .any(|(_, job)| !has_ended(job));
    let body = html! {
        p.crumbs {
            a href="/ui/jobs" { "Jobs" }
            @if let Some((workspace, experiment)) = &wanted.place {
                " / " a href=(href(&format!("workspaces/{workspace}"))) { (workspace) }
                " / " a href=(href(&format!("workspaces/{workspace}/experiments/{experiment}"))) { (experiment) }
            }
        }
        div.title #head data-part {
            h1 { (title) }
            span.quiet { (count(ranking.jobs, "job")) }
            @if let Some((workspace, experiment)) = wanted.place.as_ref().filter(|_| !wanted.jobs.is_empty()) {
                a href=(compare_address(workspace, experiment, &wanted.array)) { "Show all jobs" }
            }
        }
        div #verdict data-part { (verdict(&wanted, &ranking, &arguments)) }
        div.compare {
            section.card.curves {
                h2 #plots-title data-part { @if shown > 0 { (ranking.metric) " of the " @if ranking.direction.is_some() { "best " } @else { "first " } (shown) } }
                div #plots data-load=(plots_address(&ranking)) data-every=(if is_live { "20 s" } else { "" }) { p.quiet { "Reading the logs…" } }
            }
            div.cards.job-cards #parameters data-part { (ranking.results.draw(&ranking.metric)) }
        }
        section #list data-part { @if !ranking.names.is_empty() { (table::draw(&wanted, &ranking, &arguments)) } }
        script src=(assets::address("job.js")) defer {}
    };
    let watched = watched(&wanted);
    let page = Page {
        title: &title,
        section: "/ui/jobs",
        watches: &watched.iter().map(String::as_str).collect::<Vec<_>>(),
    };
    Ok(page.draw(&visitor, &body))
}

fn watched(wanted: &CompareQuery) -> Vec<String> {
    match wanted.parent() {
        Some(parent) => vec![format!("{parent}/jobs/")],
        None => wanted.jobs.clone(),
    }
}

/// The best job, and the choice of the metric.
fn verdict(wanted: &CompareQuery, ranking: &Ranking, arguments: &[Vec<Argument>]) -> Html {
    let missing = (wanted.jobs.len() as u64).saturating_sub(ranking.jobs);
    html! {
        @if missing > 0 { p.remark { "Left out: " (count(missing, "job")) " that no longer exist or that you may not read." } }
        @if wanted.ignored > 0 { p.remark { "Left out: " (count(wanted.ignored as u64, "job")) ". You can select up to " (ROWS) " jobs, as WORKSPACE/EXPERIMENT/JOB." } }
        @if ranking.is_partial { p.remark { "Only the first " (count(ranking.jobs, "job")) " of the experiment are compared." } }
        @if ranking.jobs == 0 {
            p.empty { "There are no jobs to compare. Select some in the " a href="/ui/jobs" { "job list" } "." }
        } @else if ranking.names.is_empty() {
            p.empty { "None of these jobs has printed a metric. To compare jobs, print metrics as " code { "loss=0.1" } " or as JSON lines." }
        } @else {
            section.card.winner {
                @match ranking.best.first() {
                    None => p.verdict { "No job has printed " code { (ranking.metric) } "." },
                    Some((score, _)) if score.has_diverged => p.verdict { "All jobs that printed " code { (ranking.metric) } " have diverged." },
                    Some(_) if ranking.direction.is_none() => p.verdict {
                        "Is the lowest or the highest " code { (ranking.metric) } " the best? Choose below. Until then, the table starts with the "
                        (ranking.order().word()) "."
                    },
                    Some((score, job)) => p.verdict {
                        "Best: " a href=(href(&job.name)) { (trainyard_shared::job::accessors::short_name(job)) } " with " (ranking.metric) " " (ranking.shown(score.best))
                        @if job.execution_state() != ExecutionState::Succeeded { " " (badge(job)) }
                        @for argument in arguments.iter().take(1).flatten().take(6) { " " span.tag { (cut(&argument.to_string(), 80)) } }
                    },
                }
                p.tabs {
                    @for name in &ranking.names {
                        a href=(wanted.address(name, "")) aria-current=[(*name == ranking.metric).then_some("true")] { (name) }
                    }
                    span.space {}
                    @for (word, text, is_least) in [("lowest", "Lowest is best", true), ("highest", "Highest is best", false)] {
                        a href=(wanted.address(&ranking.metric, word)) aria-current=[ranking.direction.is_some_and(|known| known.is_least == is_least).then_some("true")] { (text) }
                    }
                }
            }
        }
    }
}

fn plots_address(ranking: &Ranking) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("metric", &ranking.metric);
    query.extend_pairs(
        ranking
            .others()
            .take(plots::SMALL)
            .map(|name| ("also", name)),
    );
    query.extend_pairs(
        ranking
            .best
            .iter()
            .take(LINES)
            .map(|(_, job)| ("job", ids(&job.name))),
    );
    format!("/ui/compare/curves?{}", query.finish())
}
