//! Renders the table of `trainyard job list`. Add new columns only at the end, because scripts
//! select them by position. Pure.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::{Attempt, ExecutionState, Job};
use trainyard_shared::job::accessors::{has_ended, held_nodes};
use trainyard_shared::job::displayed_state::DisplayedState;
use trainyard_shared::job::trial;
use trainyard_shared::text::{escape, shorten};

use super::estimates::StartEstimates;
use crate::args::scope::is_any;
use crate::commands::job::metrics;
use crate::commands::job::outcome::cause;
use crate::commands::job::parameters::parameters;
use crate::commands::job::show::fields::{cluster, exit_code, nodes};
use crate::output::table::Table;
use crate::output::text::{age, last_segment, length, seconds_between, short_name, starts_in};
use trainyard_shared::job::accessors;

/// Maximum number of node names in a row.
const MAX_NODES: usize = 3;

/// The columns to drop on a narrow terminal, in this order.
const OPTIONAL_COLUMNS: [&str; 8] = [
    "TOOL", "CLUSTER", "EXIT", "AGE", "NODES", "ON", "USER", "GPUS",
];
/// An array with at least this many jobs is shown as one row.
const FOLDED: usize = 3;

/// How a list is shown.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct View {
    /// The terminal's width. If set, arrays are also folded. `None` shows everything.
    pub(super) width: Option<usize>,
    /// Whether metrics that jobs print become columns.
    pub(super) metrics: bool,
}

/// The jobs of `parent`, which may stand for several experiments.
pub(super) fn table<'a>(
    jobs: impl IntoIterator<Item = &'a Job>,
    parent: &str,
    starts: &StartEstimates,
    now: &Timestamp,
) -> String {
    viewed(jobs, parent, starts, now, View::default())
}

/// The table of jobs in the view that the user chose.
pub(super) fn viewed<'a>(
    jobs: impl IntoIterator<Item = &'a Job>,
    parent: &str,
    starts: &StartEstimates,
    now: &Timestamp,
    view: View,
) -> String {
    let jobs: Vec<&Job> = jobs.into_iter().collect();
    let mut columns = [
        "NAME", "CLUSTER", "TOOL", ">NODES", "STATE", ">EXIT", "AGE", ">TIME", "USER", ">GPUS",
        "ON",
    ]
    .map(str::to_owned)
    .to_vec();
    let rows = rows(&jobs, view.width.is_some() && !view.metrics);
    let has_parameters = rows
        .iter()
        .any(|row| matches!(row[..], [job] if !parameters(job).is_empty()));
    if has_parameters {
        columns.push("PARAMETERS".to_owned());
    }
    if !starts.is_empty() {
        columns.push(">STARTS IN".to_owned());
    }
    let display_name =
        |job: &Job| escape::line(job.spec.as_ref().map_or("", |it| &it.display_name)).into_owned();
    let has_display_names = jobs.iter().any(|job| !display_name(job).is_empty());
    if has_display_names {
        columns.push("DISPLAY NAME".to_owned());
    }
    let mut names = if view.metrics {
        metrics::names(&jobs)
    } else {
        Vec::new()
    };
    let omitted = view.width.map(|_| metrics::fit_to_terminal(&mut names));
    columns.extend(names.iter().map(|name| format!(">{}", name.to_uppercase())));
    let has_restarts = jobs.iter().any(|job| attempt_count(job) > 1);
    columns.extend(has_restarts.then(|| ">ATTEMPTS".to_owned()));
    let has_reasons = !view.metrics && jobs.iter().any(|job| !cause(job).is_empty());
    columns.extend(has_reasons.then(|| "REASON".to_owned()));
    let mut table = Table::new(&columns);
    for row in rows {
        let [job, ..] = row[..] else { continue };
        let name = match (row.len() > 1, accessors::array_of(job)) {
            // A full name is never ambiguous.
            (true, Some(array)) if is_any(parent) => short_name(array, true),
            _ if is_any(parent) => short_name(&job.name, true),
            (true, Some(_)) => short_name(&shown_array(&row).unwrap_or_default(), false),
            _ => accessors::short_name(job).to_owned(),
        };
        let starts_in = |job: &Job| starts_in(starts.get(&job.name), now);
        let cells = if row.len() > 1 {
            of_array(&name, &row, now)
        } else {
            of_job(name, job, now)
        };
        // One value of many would mislead.
        let single = row.len() == 1;
        let own = |text: String| if single { text } else { String::new() };
        table.row(
            cells
                .into_iter()
                .chain(has_parameters.then(|| own(parameters(job))))
                .chain((!starts.is_empty()).then(|| own(starts_in(job))))
                .chain(has_display_names.then(|| display_name(job)))
                .chain(metrics::last_values(job, &names))
                .chain(has_restarts.then(|| attempts(&row)))
                .chain(has_reasons.then(|| reason(&row, view))),
        );
    }
    match view.width {
        Some(width) => table.fit(width, &OPTIONAL_COLUMNS).render() + &omitted.unwrap_or_default(),
        None => table.render(),
    }
}

/// Why a job has failed. For an array, the most frequent cause with its count.
fn reason(row: &[&Job], view: View) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for cause in row.iter().map(|job| cause(job)).filter(|it| !it.is_empty()) {
        *counts.entry(cause).or_default() += 1;
    }
    let Some((cause, count)) = counts.into_iter().max_by_key(|(_, count)| *count) else {
        return String::new();
    };
    let cause = shorten::cut(cause, view.width.map_or(usize::MAX, |width| width / 3));
    match row {
        [_] => cause.into_owned(),
        _ => format!("{count} x {cause}"),
    }
}

/// Includes the attempts that the job no longer keeps.
fn attempt_count(job: &Job) -> u32 {
    job.attempts.last().map_or(0, |last| last.number)
}

/// The number of attempts of a job, or their range in an array: `1-3`.
fn attempts(row: &[&Job]) -> String {
    let counts = row.iter().map(|job| attempt_count(job));
    match counts.clone().min().zip(counts.max()) {
        Some((least, most)) if least < most => format!("{least}-{most}"),
        Some((_, most)) => most.to_string(),
        None => String::new(),
    }
}

/// Resource name of the array of these jobs, with its number if its name was used again.
fn shown_array(jobs: &[&Job]) -> Option<String> {
    let job = jobs
        .iter()
        .find(|job| job.continuation.is_none())
        .or(jobs.first())?;
    let (name, array) = (accessors::array_of(job)?, job.array.as_ref()?);
    Some(if job.short_name.is_empty() {
        name.to_owned()
    } else {
        format!("{name}-{}", accessors::array_number(job.number, array))
    })
}

/// The jobs of each row.
fn rows<'a>(jobs: &[&'a Job], is_folded: bool) -> Vec<Vec<&'a Job>> {
    let mut arrays: BTreeMap<&str, usize> = BTreeMap::new();
    // The jobs of a set differ too much for one row.
    let members = jobs.iter().filter_map(|job| job.array.as_ref());
    for array in members.filter(|array| array.set.is_empty()) {
        *arrays.entry(&array.uid).or_default() += 1;
    }
    let mut rows: Vec<Vec<&Job>> = Vec::new();
    let mut places: BTreeMap<&str, usize> = BTreeMap::new();
    for job in jobs {
        let array = job.array.as_ref().map_or("", |array| array.uid.as_str());
        if !is_folded || arrays.get(array).is_none_or(|count| *count < FOLDED) {
            rows.push(vec![job]);
        } else if !job.continued_by.is_empty() {
            // Its continuation has its place in the row.
        } else if let Some(row) = places.get(array).and_then(|place| rows.get_mut(*place)) {
            row.push(job);
        } else {
            places.insert(array, rows.len());
            rows.push(vec![job]);
        }
    }
    rows
}

fn of_job(name: String, job: &Job, now: &Timestamp) -> [String; 11] {
    let latest = job.attempts.last();
    [
        name,
        cluster(job),
        job.tool_type.clone(),
        latest
            .filter(|attempt| attempt.min_nodes > 0)
            .map_or(nodes(job) as usize, |elastic| held_nodes(elastic).count())
            .to_string(),
        state_of(job),
        exit_code(job),
        age(job.creation_time.as_ref(), now),
        run_time(job, now),
        job.user.clone(),
        latest.map_or_else(String::new, |attempt| held(attempt).to_string()),
        latest.map_or_else(String::new, on),
    ]
}

/// The summary row of an array: `lr-0..11`, `3 running, 8 queued`.
fn of_array(stem: &str, jobs: &[&Job], now: &Timestamp) -> [String; 11] {
    let [first, ..] = jobs else {
        return Default::default();
    };
    let indexes = jobs
        .iter()
        .filter_map(|job| Some(job.array.as_ref()?.index));
    let (least, most) = indexes.fold((u32::MAX, 0), |(least, most), index| {
        (least.min(index), most.max(index))
    });
    let mut states: Vec<(String, usize)> = Vec::new();
    for state in jobs.iter().map(|job| state_of(job)) {
        match states.iter_mut().find(|(known, _)| *known == state) {
            Some((_, count)) => *count += 1,
            None => states.push((state, 1)),
        }
    }
    let states = states
        .iter()
        .map(|(state, count)| format!("{count} {state}"));
    let running = jobs.iter().filter(|job| {
        let state = job.execution_state();
        matches!(state, ExecutionState::Running | ExecutionState::Terminating)
    });
    let held: usize = running
        .filter_map(|job| job.attempts.last())
        .map(held)
        .sum();
    [
        format!("{stem}-{least}..{most}"),
        cluster(first),
        first.tool_type.clone(),
        nodes(first).to_string(),
        states.collect::<Vec<_>>().join(", "),
        String::new(),
        age(first.creation_time.as_ref(), now),
        String::new(),
        first.user.clone(),
        held.to_string(),
        String::new(),
    ]
}

fn state_of(job: &Job) -> String {
    let continued = (!job.continued_by.is_empty()).then_some("continued");
    let words = [
        Some(DisplayedState::of(job).label()),
        trial::label(job),
        continued,
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(",")
}

/// How long the latest run has taken.
fn run_time(job: &Job, now: &Timestamp) -> String {
    let Some(attempt) = job.attempts.last() else {
        return String::new();
    };
    let info = job.execution_info.as_ref().filter(|_| has_ended(job));
    // A job can be cancelled long after its last attempt.
    let ends = (info.iter().flat_map(|info| &info.end_time)).chain(&attempt.end_time);
    let end = ends.min_by_key(|end| (end.seconds, end.nanos));
    attempt
        .start_time
        .as_ref()
        .map_or_else(String::new, |start| {
            length(seconds_between(start, end.unwrap_or(now)))
        })
}

fn held(attempt: &Attempt) -> usize {
    held_nodes(attempt).map(|node| node.gpus.len()).sum()
}

/// Nodes of the run: `n1,n2,n3,+5`.
fn on(attempt: &Attempt) -> String {
    let nodes = held_nodes(attempt).map(|node| last_segment(&node.node));
    let nodes: Vec<&str> = nodes.collect();
    let mut text = nodes[..nodes.len().min(MAX_NODES)].join(",");
    if nodes.len() > MAX_NODES {
        text.push_str(&format!(",+{}", nodes.len() - MAX_NODES));
    }
    text
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{AttemptNode, EnvironmentVariable, JobArrayMember, JobSpec};

    use super::*;
    use crate::commands::job::metrics::tests::printing;
    use crate::commands::job::show::tests::failed_job;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    #[test]
    fn the_list_shows_user_nodes_and_run_time() {
        assert_eq!(
            table(
                &[failed_job()],
                "workspaces/w/experiments/e",
                &StartEstimates::new(),
                &at(1192)
            ),
            "NAME   CLUSTER  TOOL     NODES  STATE   EXIT  AGE    TIME  USER  GPUS  ON      REASON\n\
             train  c        pytorch      2  failed     3  3m12s   10s  ada      2  node-2  JobFailed\n"
        );
        let any = table(
            &[failed_job()],
            "workspaces/w/experiments/-",
            &StartEstimates::new(),
            &at(1192),
        );
        assert!(any.contains("\nw/e/train "), "{any}");
    }

    #[test]
    fn a_terminal_shows_an_array_as_one_row() {
        let member = |index: u32| {
            let mut job = Job {
                name: format!("workspaces/w/experiments/e/jobs/lr-{index}"),
                array: Some(JobArrayMember {
                    uid: "u".into(),
                    index,
                    size: 5,
                    ..JobArrayMember::default()
                }),
                ..failed_job()
            };
            if index > 2 {
                job.set_execution_state(ExecutionState::Queued);
                job.held = index == 4;
            }
            job
        };
        let jobs: Vec<Job> = (0..5).map(member).chain([failed_job()]).collect();
        let view = View {
            width: Some(72),
            metrics: false,
        };
        let text = viewed(&jobs, "e", &StartEstimates::new(), &at(1192), view);
        assert_eq!(
            text,
            "NAME     STATE                       TIME  USER  GPUS  REASON\n\
             lr-0..4  3 failed, 1 queued, 1 held     -  ada      0  3 x JobFailed\n\
             train    failed                       10s  ada      2  JobFailed\n"
        );
        let all = table(&jobs, "e", &StartEstimates::new(), &at(1192));
        assert_eq!(all.lines().count(), 7, "programs get every job");
    }

    #[test]
    fn a_restart_adds_a_column_of_attempts() {
        let jobs = [1, 40].map(|number| Job {
            attempts: vec![Attempt {
                number,
                ..Attempt::default()
            }],
            ..failed_job()
        });
        let text = table(&jobs, "e", &StartEstimates::new(), &at(0));
        let ends = text
            .lines()
            .filter_map(|line| line.split_whitespace().nth_back(1));
        assert_eq!(ends.collect::<Vec<_>>(), ["ATTEMPTS", "1", "40"]);
        assert_eq!(attempts(&jobs.each_ref()), "1-40");
    }

    #[test]
    fn metrics_become_columns() {
        let jobs = [printing("a", 0.5, 0.75), failed_job()];
        let view = View {
            width: None,
            metrics: true,
        };
        let text = viewed(&jobs, "e", &StartEstimates::new(), &at(0), view);
        let ends = text
            .lines()
            .map(|line| line.split_whitespace().last().unwrap());
        assert_eq!(ends.collect::<Vec<_>>(), ["LOSS", "0.75", "-"]);
    }

    #[test]
    fn a_sweep_shows_its_values_and_a_large_job_some_of_its_nodes() {
        let variable = |name: &str, value: &str| EnvironmentVariable {
            name: name.into(),
            value: value.into(),
        };
        let job = Job {
            spec: Some(JobSpec {
                environment_variables: vec![
                    variable("A", "x"),
                    variable("PARAM_LR", "0.1"),
                    variable("PARAM_NOTE", "\\$5"),
                ],
                ..JobSpec::default()
            }),
            attempts: vec![Attempt {
                nodes: (0..8)
                    .map(|number| AttemptNode {
                        node: format!("nodes/n{number}"),
                        ..AttemptNode::default()
                    })
                    .collect(),
                ..Attempt::default()
            }],
            ..Job::default()
        };
        let text = table(&[job, failed_job()], "e", &StartEstimates::new(), &at(0));
        assert!(
            text.contains("  n0,n1,n2,+5  LR=0.1 NOTE=$5  -\n"),
            "{text}"
        );
        assert!(
            text.ends_with("  node-2       -               JobFailed\n"),
            "{text}"
        );
    }
}
