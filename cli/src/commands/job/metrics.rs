//! The metrics that jobs have printed: the last and the best value of each. Pure.

use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::short_name;
use trainyard_shared::job::arguments::{Argument, differences};
use trainyard_shared::job::log_metrics::{
    Direction, METRICS_MAX, Score, diverged_loss, last_value, metrics, range, relevance, resolve,
    short,
};

use super::state::shown_state;
use crate::output::table::{Table, one_line};
use crate::output::text::{abbreviated_list, count};

/// Columns of metrics in a list on a terminal.
const TERMINAL_COLUMNS: usize = 6;

/// The names of all metrics, in the order in which jobs print them.
pub(crate) fn names(jobs: &[&Job]) -> Vec<String> {
    let mut seen = std::collections::BTreeSet::new();
    let all = jobs.iter().flat_map(|job| metrics(job)).map(|it| it.name);
    all.filter(|name| seen.insert(name.clone())).collect()
}

/// Keeps the most relevant names that fit on a terminal. Returns a line that names the others, or
/// nothing.
pub(crate) fn fit_to_terminal(names: &mut Vec<String>) -> String {
    let mut ranked = names.clone();
    ranked.sort_by_key(|name| relevance(name));
    let omitted = ranked.split_off(TERMINAL_COLUMNS.min(ranked.len()));
    names.retain(|name| ranked.contains(name));
    if omitted.is_empty() {
        String::new()
    } else {
        format!(
            "Not shown: {}. Use -o wide to see all metrics.\n",
            one_line(&omitted.join(", "))
        )
    }
}

/// The last value of each of these metrics; empty where the job has not printed it.
pub(crate) fn last_values(job: &Job, names: &[String]) -> Vec<String> {
    let metrics = if names.is_empty() {
        Vec::new()
    } else {
        metrics(job)
    };
    let last = |name: &String| {
        let found = metrics.iter().find(|metric| metric.name == *name);
        found.map_or_else(String::new, |metric| short(last_value(metric)))
    };
    names.iter().map(last).collect()
}

/// A line for each metric of a job: `loss 0.4 (0.3 to 0.9)`.
pub(crate) fn lines(job: &Job) -> Vec<String> {
    let metrics = metrics(job);
    let diverged = diverged_loss(&metrics);
    let lines = metrics.iter().map(|metric| {
        let (name, last) = (&metric.name, last_value(metric));
        let range = range(metric).filter(|range| *range != (last, last));
        let range = range.map(|(low, high)| format!(" ({} to {})", short(low), short(high)));
        let flag = if diverged == Some(metric) {
            ", diverged"
        } else {
            ""
        };
        format!("{name} {}{}{flag}", short(last), range.unwrap_or_default())
    });
    lines.collect()
}

/// A metric by which jobs are compared: `accuracy`, `loss`, `score:min`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Objective {
    name: String,
    /// Whether lower is better. `None`: the name decides.
    chosen: Option<bool>,
}

impl Objective {
    /// Reads `NAME`, `NAME:min` or `NAME:max`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (name, chosen) = match text.rsplit_once(':') {
            Some((name, "min")) => (name, Some(true)),
            Some((name, "max")) => (name, Some(false)),
            Some((_, other)) => {
                return Err(format!(
                    "{other:?} is neither min nor max; use NAME, NAME:min or NAME:max"
                ));
            }
            None => (text, None),
        };
        Ok(Self {
            name: name.to_owned(),
            chosen,
        })
    }

    /// The same objective with the name under which these jobs print the metric, such as `lm_loss`
    /// for `loss`.
    pub(crate) fn among(&self, jobs: &[Job]) -> Self {
        let names = names(&jobs.iter().collect::<Vec<_>>());
        Self {
            name: resolve(&self.name, &names).unwrap_or(&self.name).clone(),
            chosen: self.chosen,
        }
    }

    /// Means nothing while there is a [`Self::question`].
    fn direction(&self) -> Direction {
        Direction::of(&self.name, self.chosen).unwrap_or_default()
    }

    /// The order in words: `loss, lowest first`.
    pub(crate) fn describe(&self) -> String {
        format!("{}, {} first", self.name, self.direction().word())
    }

    /// Asks for the direction, if the name does not tell it.
    pub(crate) fn question(&self) -> Option<String> {
        Direction::of(&self.name, self.chosen).is_none().then(|| {
            format!(
                "the name {0} does not tell whether lower or higher is better; pass --best {0}:min or --best {0}:max",
                self.name
            )
        })
    }

    fn score(&self, job: &Job) -> Option<Score> {
        Score::of(job, &self.name, self.direction().is_least)
    }

    /// The jobs that have printed it, the best first. Jobs that have diverged come last.
    pub(crate) fn order(&self, jobs: Vec<Job>) -> Vec<Job> {
        let is_least = self.direction().is_least;
        let scored = jobs
            .into_iter()
            .filter_map(|job| Some((Score::of(&job, &self.name, is_least)?, job)));
        let mut scored: Vec<(Score, Job)> = scored.collect();
        scored.sort_by(|(a, _), (b, _)| a.rank(b));
        scored.into_iter().map(|(_, job)| job).collect()
    }

    /// What the order of the `ranked` jobs does not show. `total` also counts the jobs without the
    /// metric.
    pub(crate) fn warnings(&self, ranked: &[Job], total: usize) -> Vec<String> {
        let scores: Vec<Option<Score>> = ranked.iter().map(|job| self.score(job)).collect();
        let named = |text: &str, applies: fn(&Score) -> bool| {
            let jobs = ranked.iter().zip(&scores);
            let jobs = jobs.filter(|(_, score)| score.as_ref().is_some_and(applies));
            let names: Vec<String> = jobs.map(|(job, _)| job.name.clone()).collect();
            (!names.is_empty()).then(|| format!("{text}: {}", abbreviated_list(&names, "job")))
        };
        let failed = ranked
            .first()
            .filter(|job| job.execution_state() == ExecutionState::Failed);
        let unranked = total.saturating_sub(ranked.len()) as u64;
        let warnings = [
            named("ranked last because of NaN or infinity", |score| {
                score.has_diverged
            }),
            named(
                "ranked after the others because their pass over the data is unfinished",
                |score| score.is_unfinished && !score.has_diverged,
            ),
            failed.map(|job| format!("the best job, {}, failed or was cancelled", short_name(job))),
            (unranked > 0).then(|| {
                format!(
                    "not ranked: {} without {}",
                    count(unranked, "job"),
                    self.name
                )
            }),
        ];
        warnings.into_iter().flatten().collect()
    }

    /// A table of jobs in that order, with what tells them apart.
    pub(crate) fn table(&self, jobs: &[Job], width: usize) -> String {
        let column = self.name.to_uppercase();
        let columns = [
            "JOB",
            &format!(">{} {column}", self.direction().word().to_uppercase()),
            ">LAST",
            "STATE",
            "PARAMETERS",
        ];
        let mut table = Table::new(&columns);
        for (job, arguments) in jobs.iter().zip(differences(jobs)) {
            let Some(score) = self.score(job) else {
                continue;
            };
            table.row([
                short_name(job).to_owned(),
                short(score.best),
                short(score.last),
                shown_state(job),
                Vec::from_iter(arguments.iter().map(Argument::to_string)).join(" "),
            ]);
        }
        table.fit(width, &["STATE"]).render()
    }

    /// Why there is no best job, and what can be asked for instead.
    pub(crate) fn missing(&self, place: &str, jobs: &[Job]) -> String {
        let jobs: Vec<&Job> = jobs.iter().collect();
        let known = one_line(&names(&jobs).join(", "));
        let instead = if known.is_empty() {
            format!(
                "scripts must print metrics as `{}=0.5` or as JSON lines; a job's execution.log says if its node skipped any",
                self.name
            )
        } else if jobs.iter().any(|job| metrics(job).len() >= METRICS_MAX) {
            format!("a node keeps only {METRICS_MAX} metrics, and those are {known}")
        } else {
            format!("the available metrics are {known}")
        };
        format!("no job of {place} has printed {}; {instead}", self.name)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use trainyard_proto::v1::{Attempt, AttemptNode, AttemptNodeStatus, PrintedMetric};

    use super::*;

    /// A job that has printed `loss`.
    pub(in crate::commands::job) fn printing(id: &str, lowest: f64, last: f64) -> Job {
        let metric = PrintedMetric {
            name: "loss".into(),
            last,
            lowest,
            highest: 9.0,
            last_is_nan: last.is_infinite(),
            ..Default::default()
        };
        let status = AttemptNodeStatus {
            metrics: vec![metric],
            ..AttemptNodeStatus::default()
        };
        Job {
            name: format!("workspaces/w/experiments/e/jobs/{id}"),
            attempts: vec![Attempt {
                nodes: vec![AttemptNode {
                    status: Some(status),
                    ..AttemptNode::default()
                }],
                ..Attempt::default()
            }],
            ..Job::default()
        }
    }

    #[test]
    fn a_diverged_job_is_flagged_and_never_wins() {
        let diverged = printing("a", 0.1, f64::INFINITY);
        assert_eq!(lines(&diverged), ["loss NaN (0.1 to 9), diverged"]);
        assert_eq!(last_values(&diverged, &["loss".to_owned()]), ["NaN"]);
        let jobs = vec![diverged, printing("b", 0.5, 0.5)];
        let goal = Objective::parse("Loss").unwrap().among(&jobs);
        let ordered = goal.order(jobs);
        assert!(
            goal.table(&ordered, 80)
                .ends_with("0.1   NaN  unknown  -\n")
        );
        assert!(goal.warnings(&ordered, 2)[0].ends_with("e/a"));
    }

    #[test]
    fn an_unknown_direction_is_asked_for_and_a_failed_winner_is_named() {
        let question = |text| Objective::parse(text).unwrap().question();
        assert!(question("own").unwrap().contains("own:min"));
        assert_eq!((question("own:min"), question("wer")), (None, None));
        let mut failed = printing("a", 0.1, 0.1);
        failed.set_execution_state(ExecutionState::Failed);
        let warnings = Objective::parse("loss").unwrap().warnings(&[failed], 1);
        assert_eq!(warnings, ["the best job, a, failed or was cancelled"]);
    }

    #[test]
    fn a_terminal_shows_results_first_and_names_what_it_omits() {
        let all = ["epoch", "lr", "a", "b", "c", "d", "loss", "val_acc"];
        let mut names = all.map(str::to_owned).to_vec();
        let note = fit_to_terminal(&mut names);
        assert_eq!(names, all[2..]);
        assert!(note.starts_with("Not shown: lr, epoch."), "{note}");
        assert_eq!(fit_to_terminal(&mut names), "");
    }

    #[test]
    fn the_best_job_comes_first() {
        let jobs = vec![
            printing("a", 0.5, 0.75),
            Job::default(),
            printing("b", 0.25, 0.3),
        ];
        let goal = Objective::parse("loss").unwrap();
        let ordered = goal.order(jobs.clone());
        assert_eq!(
            goal.table(&ordered, 80),
            "JOB  LOWEST LOSS  LAST  STATE    PARAMETERS\n\
             b           0.25   0.3  unknown  -\n\
             a            0.5  0.75  unknown  -\n"
        );
        assert_eq!(
            goal.warnings(&ordered, 3),
            ["not ranked: 1 job without loss"]
        );
        let described = |text| Objective::parse(text).unwrap().describe();
        assert_eq!(described("accuracy"), "accuracy, highest first");
        assert_eq!(described("loss:max"), "loss, highest first");
        assert!(Objective::parse("loss:least").is_err());
        let other = Objective::parse("accuracy").unwrap();
        assert!(other.order(jobs.clone()).is_empty());
        let missing = other.missing("w/e", &jobs);
        assert!(
            missing.ends_with("the available metrics are loss"),
            "{missing}"
        );
    }
}
