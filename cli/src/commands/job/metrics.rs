//! The metrics that jobs have printed: the last and the best value of each. Pure.

use std::cmp::Ordering;

use trainyard_proto::v1::Job;
use trainyard_shared::job::log_metrics::{is_less_better, metrics, short};

use super::parameters::parameters;
use super::state::state;
use crate::output::table::Table;
use crate::output::text::{ids, last_segment};

/// Columns of metrics in a list.
const MAX_NAMES: usize = 6;

/// Names that stand above columns, in the order in which jobs print them.
pub(crate) fn names(jobs: &[&Job]) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for metric in jobs.iter().flat_map(|job| metrics(job)) {
        if names.len() < MAX_NAMES && !names.contains(&metric.name) {
            names.push(metric.name.clone());
        }
    }
    names
}

/// The last value of a metric; empty: the job has not printed it.
pub(crate) fn last(job: &Job, name: &str) -> String {
    let metrics = metrics(job);
    let found = metrics.iter().find(|metric| metric.name == name);
    found.map_or_else(String::new, |metric| short(metric.last))
}

/// A metric by which jobs are compared: `accuracy`, `loss`, `score:min`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Objective {
    name: String,
    is_least: bool,
}

impl Objective {
    /// Reads `NAME`, `NAME:min` or `NAME:max`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (name, is_least) = match text.rsplit_once(':') {
            Some((name, "min")) => (name, true),
            Some((name, "max")) => (name, false),
            Some((_, other)) => {
                return Err(format!(
                    "{other:?} is neither min nor max; use NAME, NAME:min or NAME:max"
                ));
            }
            None => (text, is_less_better(text)),
        };
        Ok(Self {
            name: name.to_owned(),
            is_least,
        })
    }

    fn best(&self, job: &Job) -> Option<f64> {
        let metrics = metrics(job);
        let metric = metrics.iter().find(|metric| metric.name == self.name)?;
        Some(if self.is_least {
            metric.lowest
        } else {
            metric.highest
        })
    }

    /// The jobs that have printed it, the best first.
    pub(crate) fn order(&self, jobs: Vec<Job>) -> Vec<Job> {
        let valued = jobs
            .into_iter()
            .filter_map(|job| Some((self.best(&job)?, job)));
        let mut valued: Vec<(f64, Job)> = valued.collect();
        valued.sort_by(|(a, _), (b, _)| {
            let order = a.partial_cmp(b).unwrap_or(Ordering::Equal);
            if self.is_least {
                order
            } else {
                order.reverse()
            }
        });
        valued.into_iter().map(|(_, job)| job).collect()
    }

    /// A table of jobs in that order.
    pub(crate) fn table(&self, jobs: &[Job], width: usize) -> String {
        let column = self.name.to_uppercase();
        let columns = [
            "JOB",
            &format!(">BEST {column}"),
            ">LAST",
            "STATE",
            "PARAMETERS",
        ];
        let mut table = Table::new(&columns);
        for job in jobs {
            table.row([
                last_segment(&job.name).to_owned(),
                self.best(job).map_or_else(String::new, short),
                last(job, &self.name),
                state(job.execution_state()),
                parameters(job),
            ]);
        }
        table.fit(width, &["STATE", "LAST"]).render()
    }

    /// Why there is no best job, and what can be asked for instead.
    pub(crate) fn missing(&self, experiment: &str, jobs: &[Job]) -> String {
        let jobs: Vec<&Job> = jobs.iter().collect();
        let known = names(&jobs).join(", ");
        let instead = if known.is_empty() {
            format!(
                "scripts must print metrics as `{}=0.5` or as JSON lines",
                self.name
            )
        } else {
            format!("the available metrics are {known}")
        };
        format!(
            "no job of {} has printed {}; {instead}",
            ids(experiment),
            self.name
        )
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
            "JOB  BEST LOSS  LAST  STATE    PARAMETERS\n\
             b         0.25   0.3  unknown  -\n\
             a          0.5  0.75  unknown  -\n"
        );
        assert!(!Objective::parse("accuracy").unwrap().is_least);
        assert!(!Objective::parse("loss:max").unwrap().is_least);
        assert!(Objective::parse("loss:least").is_err());
        let other = Objective::parse("accuracy").unwrap();
        assert!(other.order(jobs.clone()).is_empty());
        let missing = other.missing("workspaces/w/experiments/e", &jobs);
        assert!(
            missing.ends_with("the available metrics are loss"),
            "{missing}"
        );
    }
}
