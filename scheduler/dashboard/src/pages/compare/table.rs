//! The ranking as a table: parameters and differing arguments, the chosen metric and a few others,
//! and check boxes that choose jobs to compare.

use maud::{Html, html};
use trainyard_proto::v1::Job;
use trainyard_shared::job::arguments::Argument;
use trainyard_shared::job::log_metrics::{Direction, Score, short};

use super::parameters::label;
use super::query::CompareQuery;
use super::ranking::Ranking;
use crate::view::chart::{LINES, sample};
use crate::view::job_state::{badge, duration};
use crate::view::text::{count, cut, href, ids, now, number};

/// Arguments and other metrics that have a column.
const ARGUMENTS: usize = 6;
const OTHERS: usize = 4;

pub(super) fn draw(wanted: &CompareQuery, ranking: &Ranking, arguments: &[Vec<Argument>]) -> Html {
    let ranked = ranking.best.iter().map(|(score, job)| (Some(score), job));
    let rows: Vec<(Option<&Score>, &Job)> = ranked
        .chain(ranking.unranked.iter().map(|job| (None, job)))
        .collect();
    let jobs = || rows.iter().map(|(_, job)| *job);
    let mut names: Vec<&str> = Vec::new();
    for Argument { name, .. } in arguments.iter().flatten() {
        if names.len() < ARGUMENTS && !names.contains(&name.as_str()) {
            names.push(name);
        }
    }
    let others = ranking.others().take(OTHERS);
    let others: Vec<(&String, Option<Direction>)> = others
        .map(|name| (name, Direction::of(name, None)))
        .collect();
    let now = now();
    html! {
        @if !rows.is_empty() { form.ranking action=(wanted.path()) {
            input type="hidden" name="metric" value=(ranking.metric);
            @if let Some(direction) = ranking.direction { input type="hidden" name="best" value=(direction.word()); }
            @if !wanted.array.is_empty() { input type="hidden" name="array" value=(wanted.array); }
            div.title {
                span.quiet {
                    (number(ranking.printed)) " of " (count(ranking.jobs, "job")) " printed " code { (ranking.metric) } "."
                    @if ranking.printed > ranking.best.len() as u64 { " The table has the best " (ranking.best.len()) "." }
                }
                span.space {}
                button type="submit" { "Compare selected" }
            }
            div.scroll { table.list {
                thead { tr {
                    th { span.hidden-label { "Select" } } th { "Job" }
                    th.number { (ranking.metric) br; (ranking.order().word()) } th.number { (ranking.metric) br; "last" }
                    @for name in &names { th.number { (cut(name, 30)) } }
                    @for (name, direction) in &others { th.number { a href=(wanted.address(name, "")) title="Rank by this metric" { (name) br; (direction.map_or("last", Direction::word)) } } }
                    th.number { "Duration" } th { "State" }
                } }
                tbody { @for (place, ((score, job), own)) in rows.iter().zip(arguments).enumerate() { tr {
                    @let label = label(job, jobs());
                    td { input type="checkbox" name="job" value=(ids(&job.name)) aria-label=(format!("Select {label}")); }
                    td.nowrap { @if place < LINES && score.is_some() { (sample(place)) " " } a href=(href(&job.name)) { (label) } }
                    td.number { @if let Some(score) = score { strong title=(score.best) { (ranking.shown(score.best)) } } }
                    td.number.diverged[score.is_some_and(|it| !it.last.is_finite())] { @if let Some(score) = score { (short(score.last)) } }
                    @for name in &names {
                        td.number { @if let Some(argument) = own.iter().find(|it| it.name == *name) { (cell(argument)) } }
                    }
                    @for (name, direction) in &others { td.number { @if let Some(other) = Score::of(job, name, direction.unwrap_or_default().is_least) {
                        (short(if direction.is_some() { other.best } else { other.last }))
                    } } }
                    td.number { (duration(job, &now)) }
                    td.nowrap { (badge(job)) @if !job.continued_by.is_empty() { " " a.tag href=(href(&job.continued_by)) { "continued" } } @if score.is_some_and(|it| it.has_diverged) { " " span.tag.bad { "diverged" } }
                        @else if score.is_some_and(|score| score.is_unfinished) { " " span.tag { "unfinished pass" } } }
                } } }
            } }
        } }
    }
}

fn cell(argument: &Argument) -> String {
    if argument.name.starts_with('-') && argument.value.is_empty() {
        return "yes".to_owned();
    }
    argument.short_value()
}
