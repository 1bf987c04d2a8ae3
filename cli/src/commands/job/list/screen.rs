//! Shows a changing list: redrawn in place on a terminal, and otherwise as one line per change.

use std::collections::BTreeMap;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use prost_types::Timestamp;
use serde_json::json;
use trainyard_proto::v1::Job;
use trainyard_shared::text::json::to_json;

use super::estimates::StartEstimates;
use super::table::table;
use crate::args::Format;
use crate::args::scope::is_any;
use crate::commands::job::show::fields::exit_code;
use crate::commands::job::state::shown_state;
use crate::error::Error;
use crate::output::console::Console;
use crate::output::stream_item;
use crate::output::text::{count, short_name, time};

/// Displays successive versions of a job list.
pub(super) trait Screen: Send {
    fn show(&mut self, jobs: &[&Job], now: &Timestamp) -> Result<(), Error>;

    /// Whether time alone changes what is shown.
    fn shows_ages(&self) -> bool;
}

/// A summary line and a table, redrawn in place.
pub(super) struct InPlace {
    parent: String,
    bar: ProgressBar,
}

impl InPlace {
    /// On stdout, which is a terminal.
    pub(super) fn new(parent: &str) -> Self {
        // The last frame stays on screen when the command ends.
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout())
            .with_finish(ProgressFinish::Abandon);
        if let Ok(style) = ProgressStyle::with_template("{msg}") {
            bar.set_style(style);
        }
        Self {
            parent: parent.to_owned(),
            bar,
        }
    }
}

impl Screen for InPlace {
    fn show(&mut self, jobs: &[&Job], now: &Timestamp) -> Result<(), Error> {
        let table = plain_table(jobs, &self.parent, now);
        self.bar
            .set_message(format!("{}\n{}", summary(jobs), table.trim_end()));
        self.bar.tick();
        Ok(())
    }

    fn shows_ages(&self) -> bool {
        true
    }
}

/// The table without start estimates.
fn plain_table(jobs: &[&Job], parent: &str, now: &Timestamp) -> String {
    table(jobs.iter().copied(), parent, &StartEstimates::new(), now)
}

/// `3 jobs: 1 queued, 2 running`.
fn summary(jobs: &[&Job]) -> String {
    let mut by_state: BTreeMap<(i32, String), u64> = BTreeMap::new();
    for job in jobs {
        let state = (job.execution_state, shown_state(job));
        *by_state.entry(state).or_default() += 1;
    }
    let states: Vec<String> = by_state
        .iter()
        .map(|((_, state), number)| format!("{number} {state}"))
        .collect();
    let total = count(jobs.len() as u64, "job");
    if states.is_empty() {
        total
    } else {
        format!("{total}: {}", states.join(", "))
    }
}

/// The list, then a line for each job that changes.
pub(super) struct Lines {
    parent: String,
    format: Format,
    console: Console,
    /// What was shown of each job; none before the first list.
    shown: Option<BTreeMap<String, String>>,
}

impl Lines {
    pub(super) fn new(parent: &str, format: Format, console: Console) -> Self {
        Self {
            parent: parent.to_owned(),
            format,
            console,
            shown: None,
        }
    }

    /// A new line is printed whenever this value changes.
    fn essence(&self, job: &Job) -> String {
        match self.format {
            Format::Table | Format::Name => status(job),
            Format::Json | Format::Yaml => job.etag.clone(),
        }
    }

    fn line(&self, job: &Job, now: &Timestamp) -> String {
        match self.format {
            Format::Table => self.row(&job.name, &status(job), now),
            Format::Name => format!("{}\n", job.name),
            Format::Json | Format::Yaml => stream_item(self.format, &to_json(job)),
        }
    }

    fn gone(&self, name: &str, now: &Timestamp) -> String {
        match self.format {
            Format::Table => self.row(name, "no longer listed", now),
            // It has no state to look at any more.
            Format::Name => String::new(),
            Format::Json | Format::Yaml => {
                stream_item(self.format, &json!({"name": name, "listed": false}))
            }
        }
    }

    fn row(&self, name: &str, status: &str, now: &Timestamp) -> String {
        let name = short_name(name, is_any(&self.parent));
        format!("{}  {name}  {status}\n", time(Some(now)))
    }
}

/// State, and the exit code when there is one.
fn status(job: &Job) -> String {
    let state = shown_state(job);
    match exit_code(job) {
        code if code.is_empty() || code == "0" => state,
        code => format!("{state} with exit code {code}"),
    }
}

impl Screen for Lines {
    fn show(&mut self, jobs: &[&Job], now: &Timestamp) -> Result<(), Error> {
        let before = self.shown.take();
        let mut text = String::new();
        let mut shown = BTreeMap::new();
        for job in jobs {
            let essence = self.essence(job);
            let is_new = match &before {
                // The first list is a table like any other.
                None => self.format != Format::Table,
                Some(before) => before.get(&job.name) != Some(&essence),
            };
            if is_new {
                text.push_str(&self.line(job, now));
            }
            shown.insert(job.name.clone(), essence);
        }
        match &before {
            None if self.format == Format::Table => {
                text = plain_table(jobs, &self.parent, now);
            }
            None => {}
            Some(before) => {
                for name in before.keys().filter(|name| !shown.contains_key(*name)) {
                    text.push_str(&self.gone(name, now));
                }
            }
        }
        self.shown = Some(shown);
        if text.is_empty() {
            Ok(())
        } else {
            self.console.out(text.as_bytes())
        }
    }

    fn shows_ages(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::ExecutionState;

    use super::*;
    use crate::tests::{CapturedOutput, EXPERIMENT, name_of};

    fn job(id: &str, state: ExecutionState, etag: &str) -> Job {
        Job {
            name: name_of(id),
            execution_state: state.into(),
            etag: etag.to_owned(),
            ..Job::default()
        }
    }

    #[test]
    fn programs_get_a_job_per_line_when_it_changes() {
        let (output, console) = CapturedOutput::console();
        let mut lines = Lines::new(EXPERIMENT, Format::Json, console);
        let now = Timestamp::default();
        let running = job("a", ExecutionState::Running, "1");
        lines.show(&[&running], &now).unwrap();
        lines.show(&[&running], &now).unwrap();
        assert_eq!(output.text().lines().count(), 1);
        lines
            .show(&[&job("a", ExecutionState::Running, "2")], &now)
            .unwrap();
        lines.show(&[], &now).unwrap();
        let text = output.text();
        let last: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
        assert_eq!(text.lines().count(), 3);
        assert_eq!(last, json!({"name": name_of("a"), "listed": false}));
    }

    #[test]
    fn a_summary_is_shown_above_the_table() {
        let jobs = [
            job("a", ExecutionState::Running, ""),
            job("b", ExecutionState::Queued, ""),
            job("c", ExecutionState::Running, ""),
        ];
        let jobs: Vec<&Job> = jobs.iter().collect();
        assert_eq!(summary(&jobs), "3 jobs: 1 queued, 2 running");
        assert_eq!(summary(&[]), "0 jobs");
    }
}
