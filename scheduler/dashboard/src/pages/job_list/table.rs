//! The table of the Jobs page: one row for each job or array, and headers that sort.

use std::collections::BTreeMap;

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::JobRow;
use trainyard_shared::job::accessors::array_of_member;
use trainyard_shared::job::displayed_state::DisplayedState::{
    self, Cancelled, Failed, Held, Idle, Queued, Running, Stalled, Succeeded, Terminating,
};
use trainyard_shared::job::log_metrics::short;

use super::query::JobQuery;
use super::reasons::Reasons;
use crate::auth::rights::{Rights, workspace_of};
use crate::pages::change::form as change;
use crate::pages::change::verb::Verb;
use crate::view::job_state::{cause, job_badge};
use crate::view::text::{above, ago, count, cut, href, ids, last, length, number, seconds};
use crate::view::widgets::{bar, estimate};

/// Most parameters that get a column.
const PARAMETERS: usize = 6;
/// Characters of an exception that a row shows.
const EXCEPTION: usize = 80;
/// The parts of a progress bar: the class that colours it, and the states that it covers.
const PARTS: [(&str, &[DisplayedState]); 5] = [
    ("succeeded", &[Succeeded]),
    ("failed", &[Failed]),
    ("cancelled", &[Cancelled]),
    ("running", &[Running, Stalled, Idle, Terminating]),
    ("queued", &[Queued, Held]),
];

/// Everything that the table is drawn from.
#[derive(Debug)]
pub(super) struct Table<'a> {
    pub(super) query: &'a JobQuery,
    pub(super) rows: &'a [JobRow],
    pub(super) reasons: &'a Reasons,
    pub(super) rights: &'a Rights,
    pub(super) now: Timestamp,
}

/// The number of jobs in any of these states.
pub(super) fn sum(counts: &BTreeMap<String, u64>, states: &[DisplayedState]) -> u64 {
    states
        .iter()
        .filter_map(|state| counts.get(state.word()))
        .sum()
}

/// The progress of an array as a bar, with the same numbers in words.
pub(super) fn progress(counts: &BTreeMap<String, u64>) -> Html {
    let parts = PARTS.map(|(class, states)| (class, sum(counts, states)));
    let states = PARTS
        .iter()
        .rev()
        .flat_map(|(_, states)| *states)
        .map(|state| state.word());
    let words = states.filter_map(|state| Some(format!("{} {state}", number(*counts.get(state)?))));
    html! { div.progress { (bar(&parts)) span { (words.collect::<Vec<_>>().join(", ")) } } }
}

/// The name of the array or set that a job belongs to, as a pattern: `lr-*`.
pub(super) fn pattern(row: &JobRow) -> String {
    let array = row
        .array
        .as_ref()
        .and_then(|array| array_of_member(&row.name, array));
    format!("{}-*", shown_name(row, array.unwrap_or_default()))
}

/// The name that leads to the row's job or array, whose resource name is `name`.
pub(super) fn shown_name<'a>(row: &'a JobRow, name: &'a str) -> &'a str {
    if row.short_name.is_empty() {
        last(name)
    } else {
        &row.short_name
    }
}

/// `WORKSPACE/EXPERIMENT/UUID`, by which a form names the array of a job.
fn array_key(row: &JobRow) -> String {
    let uid = row.array.as_ref().map_or("", |array| &array.uid);
    format!("{}/{uid}", above(&row.name))
}

pub(super) fn is_of_set(row: &JobRow) -> bool {
    row.array.iter().any(|array| !array.set.is_empty())
}

/// What the visitor can do to the whole array of a job. A row has room only for the urgent actions.
pub(super) fn whole_array(
    row: &JobRow,
    counts: &BTreeMap<String, u64>,
    rights: &Rights,
    has_room: bool,
) -> Html {
    let unfinished = sum(counts, &[Running, Stalled, Idle, Queued, Held]) > 0;
    let offers = [
        (
            Verb::Retry,
            if sum(counts, &[Cancelled]) > 0 {
                "Retry failed and cancelled…"
            } else {
                "Retry failed…"
            },
            sum(counts, &[Failed, Cancelled]) > 0,
        ),
        (Verb::Update, "Change all…", unfinished && has_room),
        (Verb::Cancel, "Cancel all…", unfinished),
        (Verb::Delete, "Delete all…", has_room),
    ];
    html! {
        @if has_room && rights.submit(workspace_of(&row.name)) {
            a.button.small href=(format!("/ui/submit?like={}", ids(&row.name))) { "Submit again…" }
        }
        @for (verb, text, applies) in offers { @if applies && verb.is_allowed(rights, &row.name, &row.user) {
            a.button.small href=(change::address_for_array(verb, &array_key(row))) { (text) }
        } }
    }
}

impl Table<'_> {
    pub(super) fn draw(&self) -> Html {
        let parameters = self.parameters();
        // All jobs of an array have the same user, cluster and age. Those of a set may not.
        let is_mixed = !self.query.is_array() || self.rows.iter().any(is_of_set);
        html! {
            div.scroll { table.list.jobs {
                thead { tr {
                    th.pick { input #all.script-only type="checkbox" aria-label="Select all rows of this page"; }
                    (self.header("state", "State", ""))
                    (self.header("name", "Job", ""))
                    th.wide scope="col" { "Details" }
                    @for name in &parameters { (self.header(&format!("parameter.{name}"), &cut(name, 24), "wide")) }
                    @if is_mixed { (self.header("user", "User", "wide")) }
                    (self.header("-gpus", "GPUs", "wide number"))
                    (self.header("gpu_percent", "GPU use", "wide number"))
                    (self.header("node", "Node", "wide extra"))
                    @if is_mixed { (self.header("cluster", "Cluster", "wide extra")) }
                    (self.header("loss", "Loss", "wide number"))
                    (self.header("-run_time", "Time", "number"))
                    @if is_mixed { (self.header("-creation_time", "Created", "wide number")) }
                } }
                tbody { @for row in self.rows { (self.row(row, &parameters, is_mixed)) } }
            } }
        }
    }

    /// The parameters that get a column: those of the array that is listed.
    fn parameters(&self) -> Vec<&str> {
        let first = self.rows.first().filter(|_| self.query.is_array());
        let parameters = first.into_iter().flat_map(|row| &row.parameters);
        parameters
            .map(|it| it.name.as_str())
            .take(PARAMETERS)
            .collect()
    }

    /// `first` is the order after the first click; the next click reverses it.
    fn header(&self, first: &str, label: &str, class: &str) -> Html {
        let column = first.trim_start_matches('-');
        let (sorted, descending) = self.query.sort();
        let (next, direction) = match (sorted == column, descending) {
            (false, _) => (first.to_owned(), None),
            (true, true) => (column.to_owned(), Some("descending")),
            (true, false) => (format!("-{column}"), Some("ascending")),
        };
        html! {
            th class=(class) scope="col" aria-sort=[direction] {
                a href=(self.query.with("sort", &next).address()) { (label) }
            }
        }
    }

    fn row(&self, row: &JobRow, parameters: &[&str], is_mixed: bool) -> Html {
        let is_array = row.jobs > 1;
        let (field, label) = if is_array {
            (format!("array:{}", array_key(row)), pattern(row))
        } else {
            (
                format!("job:{}", ids(&row.name)),
                shown_name(row, &row.name).to_owned(),
            )
        };
        let details = self.details(row);
        html! {
            tr class=[is_array.then_some("array")] {
                td.pick { input type="checkbox" name=(field) value="1" data-jobs=(row.jobs) aria-label=(format!("Select {label}")); }
                td { (job_badge(&row.state)) }
                td.name {
                    @if is_array {
                        a href=(array_list(self.query, row).address()) { (label) } " " span.tag { (size_of(row)) }
                    } @else {
                        a href=(href(&row.name)) { (label) }
                    }
                    @if !row.display_name.is_empty() { " " (cut(&row.display_name, 60)) }
                    (attempts(row))
                    @if is_mixed {
                        " " a.place href=(in_experiment(&JobQuery::default(), row).address()) { (above(&row.name)) }
                    }
                    div.narrow { (details) }
                }
                td.wide.details { (details) }
                @for name in parameters {
                    @let value = row.parameters.iter().find(|it| it.name == *name).map_or("", |it| &it.value);
                    td.wide.parameter title=(value) { (cut(value, 24)) }
                }
                @if is_mixed { td.wide.short { a.plain href=(self.query.with("user", &row.user).address()) title=(row.user) { (row.user) } } }
                td.wide.number { (gpus(row)) }
                td.wide.number {
                    @if let Some(percent) = row.gpu_percent {
                        span class=[(percent < 5.0).then_some("low")] { (format!("{percent:.0}%")) }
                    }
                }
                td.wide.extra.short { (nodes(row)) }
                @if is_mixed { td.wide.extra.short { a.plain href=(href(&row.cluster)) title=(ids(&row.cluster)) { (last(&row.cluster)) } } }
                td.wide.number {
                    @if let Some(loss) = row.loss {
                        @let title = if is_array { "The lowest last loss of these jobs" } else { &row.loss_name };
                        span class=[(!loss.is_finite()).then_some("diverged")] title=(title) { (short(loss)) }
                    }
                }
                td.number { (time(row, &self.now)) }
                @if is_mixed { td.wide.number.quiet { (ago(row.creation_time.as_ref(), &self.now)) } }
            }
        }
    }

    /// What a user wants to know next: an array's progress, why a job waits, or why it failed.
    fn details(&self, row: &JobRow) -> Html {
        if row.jobs < 2 {
            return details_of_job(row, self.reasons, &self.now);
        }
        html! {
            (progress(&row.array_counts))
            span.actions {
                a href=[array_list(self.query, row).compare()] { "Compare" }
                (whole_array(row, &row.array_counts, self.rights, false))
            }
        }
    }
}

/// The list of the jobs in an array's row of `list`.
pub(super) fn array_list(list: &JobQuery, row: &JobRow) -> JobQuery {
    let uid = row.array.as_ref().map_or("", |array| &array.uid);
    in_experiment(list, row).with("sort", "").with("array", uid)
}

/// The part of `list` that is in the row's experiment.
fn in_experiment(list: &JobQuery, row: &JobRow) -> JobQuery {
    let place = above(&row.name);
    let (workspace, experiment) = place.split_once('/').unwrap_or_default();
    list.with("workspace", workspace)
        .with("experiment", experiment)
}

/// Why a single job waits or has failed.
pub(super) fn details_of_job(row: &JobRow, reasons: &Reasons, now: &Timestamp) -> Html {
    let queued = reasons.queued.get(&row.name);
    html! {
        @match DisplayedState::parse(&row.state) {
            Queued => {
                @if let Some(label) = reasons.labels.get(&row.name) { (label) }
                @else if let Some(queued) = queued { "Position " (number(queued.position)) " in the queue" }
                @if let Some(start) = queued.and_then(|it| it.estimated_start.as_ref()) {
                    span.quiet { ", starts " (estimate(start, now)) }
                }
            },
            Held => "On hold",
            Stalled => "No progress",
            Idle => "Its GPUs are idle",
            Failed if !row.exception.is_empty() => span title=(row.exception) { (cut(&row.exception, EXCEPTION)) },
            Failed => (cause(row.exit_code, &row.error_code)),
            _ => {},
        }
        @if !row.trial.is_empty() { " " span.tag.bad[row.trial == "trial-failed"] { (row.trial.replace('-', " ")) } }
        @if !row.continued_by.is_empty() { " " a.tag href=(href(&row.continued_by)) { "continued" } }
    }
}

/// A tag for a job with several attempts, or for an array with restarts.
pub(super) fn attempts(row: &JobRow) -> Html {
    let restarts = u64::from(row.restarts);
    html! {
        @if restarts > 0 { " " span.tag.warn {
            @if row.jobs > 1 { (count(restarts, "restart")) } @else { (count(restarts + 1, "attempt")) }
        } }
    }
}

/// The run time or, in grey, the time in the queue.
pub(super) fn time(row: &JobRow, now: &Timestamp) -> Html {
    let waits = DisplayedState::parse(&row.state).general() == Queued;
    html! {
        @if let Some(seconds) = row.run_seconds { (length(seconds)) }
        @else if let Some(created) = row.creation_time.as_ref().filter(|_| waits) {
            span.quiet title="Time in the queue" { (length(seconds(created, now))) }
        }
    }
}

/// `20 jobs`, or `3 of 20 jobs` if the search matches only some.
fn size_of(row: &JobRow) -> String {
    match row.array_counts.values().sum::<u64>() {
        all if all > row.jobs.into() => {
            format!("{} of {}", number(row.jobs.into()), count(all, "job"))
        }
        _ => count(row.jobs.into(), "job"),
    }
}

fn gpus(row: &JobRow) -> Html {
    let is_running = matches!(
        DisplayedState::parse(&row.state).general(),
        Running | Terminating
    );
    html! {
        @if row.jobs > 1 && !is_running && is_of_set(row) { span.quiet { "up to " } }
        @match row.gpus {
            Some(gpus) => (number(gpus.into())),
            None => span.quiet title="The job takes whole nodes" { (count(row.node_count.into(), "node")) },
        }
        @if row.jobs > 1 && !is_running { span.quiet { " each" } }
    }
}

fn nodes(row: &JobRow) -> Html {
    let names: Vec<&str> = row.nodes.iter().map(|node| last(node)).collect();
    html! {
        @if let Some(first) = row.nodes.first() {
            a.plain href=(href(first)) title=(names.join(", ")) { (last(first)) }
            @if row.nodes.len() > 1 { span.quiet { " +" (row.node_count.saturating_sub(1)) } }
        }
    }
}
