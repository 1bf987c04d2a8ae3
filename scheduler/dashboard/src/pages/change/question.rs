//! The page that shows whose jobs a change covers, and asks whether to make it.

use std::collections::BTreeMap;

use axum::response::Response;
use maud::{Html, html};
use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::short_name;

use super::form::{ADDRESS, FROM_JOB, Fields, SHOWN, field};
use super::selection::{Found, MAX_JOBS, Target, origin};
use super::verb::Verb;
use crate::assets;
use crate::auth::rights::Rights;
use crate::auth::visitor::{Visitor, hidden};
use crate::data::calls;
use crate::view::job_state::{cluster, priority, time_limit};
use crate::view::layout::Page;
use crate::view::text::{address, ago, count, ids, last, link_below, now, number, sentence};
use crate::view::widgets::posted;

/// Jobs that are named for each user.
const NAMED: usize = 12;

/// `error` is why the form was refused.
pub(super) async fn draw(
    visitor: &Visitor,
    verb: Verb,
    fields: &Fields,
    found: &Found,
    error: Option<&str>,
) -> Response {
    let rights = visitor.rights();
    let is_selection =
        |name: &str| name.contains(':') || ["do", "query", "all", "time", FROM_JOB].contains(&name);
    let selection = fields
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()));
    let selection = Vec::from_iter(selection.filter(|(name, _)| is_selection(name)));
    let allowed =
        (found.targets.iter()).filter(|(name, it)| verb.is_allowed(rights, name, &it.user));
    let allowed = Vec::from_iter(allowed);
    let only = found
        .first
        .as_ref()
        .filter(|job| found.targets.len() == 1 && found.targets.contains_key(&job.name));
    let what = only.map_or_else(
        || count(allowed.len() as u64, "job"),
        |job| short_name(job).to_owned(),
    );
    let title = if allowed.is_empty() {
        format!("Nothing to {}", verb.name())
    } else {
        format!("{} {what}?", verb.label())
    };
    let clusters = match verb {
        Verb::Update => calls::clusters(&visitor.calls()).await.unwrap_or_default(),
        _ => Vec::new(),
    };
    let body = html! {
        link rel="stylesheet" href=(assets::address("list.css"));
        h1 { (title) }
        @if let Some(error) = error { p.problem role="alert" { (sentence(error)) } (posted(&address(ADDRESS, &selection))) }
        @if found.targets.is_empty() { p { "None of the selected jobs exists in a state in which it can be " (verb.done()) "." } }
        @else { (users(verb, found, rights)) }
        @for set in found.sets.iter().filter(|_| !allowed.is_empty()).take(NAMED) {
            @if verb == Verb::Delete { p.problem { "This cancels all unfinished jobs of the set " (last(set)) "." } }
            @else { p.remark { "The jobs of the set " (last(set)) " are " (verb.done()) " together." } }
        }
        @if found.is_partial { p.remark { "These are the first " (number(MAX_JOBS as u64)) " jobs. Repeat the action for the others." } }
        form #change.new-job method="post" action=(ADDRESS) {
            (hidden(visitor))
            @for (name, value) in &selection { input type="hidden" name=(name) value=(value); }
            input type="hidden" name=(SHOWN) value=(Vec::from_iter(allowed.iter().map(|(_, it)| &*it.mark)).join(" "));
            @if verb == Verb::Update && !allowed.is_empty() {
                (values(fields, only))
                datalist #clusters { @for cluster in &clusters { option value=(ids(&cluster.name)) {} } }
            }
            @if verb == Verb::Delete && !allowed.is_empty() { (deletion(&allowed, rights)) }
            p.buttons {
                @if !allowed.is_empty() { button.main[!verb.is_dangerous()].danger[verb.is_dangerous()] type="submit" { (verb.label()) " " (what) } }
                a.button href=(origin(fields, found)) { "Go back" }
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

/// A row for each user, and another for those of their jobs that the visitor may not change.
fn users(verb: Verb, found: &Found, rights: &Rights) -> Html {
    let mut rows = BTreeMap::<_, Vec<&str>>::new();
    for (name, target) in &found.targets {
        let is_denied = !verb.is_allowed(rights, name, &target.user);
        rows.entry((is_denied, &target.user))
            .or_default()
            .push(name);
    }
    html! {
        table #covered.list {
            thead { tr { th { "User" } th.number { "Jobs" } th { "Names" } } }
            tbody { @for ((is_denied, user), jobs) in &rows { tr {
                td.name { (user) @if *is_denied { " " span.tag.bad { "left out: your role does not allow it" } } }
                td.number { (number(jobs.len() as u64)) }
                td.name {
                    @for (index, job) in jobs.iter().take(NAMED).enumerate() { @if index > 0 { ", " } (link_below(job)) }
                    @if jobs.len() > NAMED { " and " (number((jobs.len() - NAMED) as u64)) " more" }
                }
            } } }
        }
    }
}

/// The fields of an update. Those of a single job show its present values.
fn values(fields: &Fields, only: Option<&Job>) -> Html {
    let unchanged = |value: &dyn Fn(&Job) -> String| {
        only.map_or("Unchanged".to_owned(), |job| {
            format!("Unchanged: {}", value(job))
        })
    };
    let is_running = only.is_some_and(|job| job.execution_state() == ExecutionState::Running);
    html! {
        div.card { div.fields {
            label { "Time limit"
                input name="limit" value=(field(fields, "limit")) placeholder=(unchanged(&time_limit)) autocomplete="off" autofocus;
                small { "Example: 30m, 4h, 2d or unlimited. It counts from the start of the attempt, so a job that has run longer stops at once." }
                @if let Some(attempt) = only.and_then(|job| job.attempts.last()).filter(|_| is_running) {
                    small { "This attempt started " (ago(attempt.start_time.as_ref(), &now())) "." }
                }
            }
            @if !is_running {
                label { "Priority"
                    select name="priority" {
                        option value="" { (unchanged(&|job| priority(job).to_owned())) }
                        @for word in ["low", "normal", "high"] { option selected[field(fields, "priority") == word] { (word) } }
                    }
                }
                label { "Cluster"
                    input name="cluster" list="clusters" value=(field(fields, "cluster")) placeholder=(unchanged(&|job| ids(cluster(job)))) autocomplete="off";
                }
            }
            p.full.quiet { "The priority and the cluster can be changed only while a job waits." }
        } }
    }
}

fn deletion(jobs: &[(&String, &Target)], rights: &Rights) -> Html {
    let unfinished = jobs.iter().filter(|(_, it)| !it.has_ended).count() as u64;
    let may_remove = jobs.iter().all(|(name, it)| rights.retry(name, &it.user));
    html! {
        @if unfinished > 0 { p.problem { "This also cancels " (count(unfinished, "unfinished job")) "." } }
        div.card { div.fields {
            label.check.full {
                input type="radio" name="files" value="keep" checked;
                " Keep the logs and results on the storage. Only code that --context uploaded, and that is unchanged, is removed."
            }
            label.check.full {
                input type="radio" name="files" value="remove" disabled[!may_remove];
                " Also remove the logs, outputs and working directories that no other job uses."
                @if !may_remove { " Only a job's user and operators may do that." }
            }
        } }
    }
}
