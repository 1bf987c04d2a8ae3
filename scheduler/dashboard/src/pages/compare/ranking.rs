//! Reads the jobs to compare, chooses a metric if the address names none, and ranks the jobs as
//! `experiment show --best` does.

use tokio::task::JoinSet;
use tonic::{Code, Status};
use trainyard_http::Calls;
use trainyard_proto::v1::{Job, ListJobsRequest};
use trainyard_shared::job::arguments::{Argument, differences};
use trainyard_shared::job::log_metrics::{
    COUNTERS, Direction, Score, metrics, relevance, resolve, short,
};

use super::parameters::{self, Results};
use super::query::{CompareQuery, ROWS};
use crate::data::calls::{self, MOST};
use crate::pages::job;

/// Pages of jobs that are read.
const PAGES: usize = 10;
/// Metrics that can be chosen.
const METRICS: usize = 48;

#[derive(Debug, Default)]
pub(super) struct Ranking {
    /// The metrics of the jobs, the most relevant first.
    pub(super) names: Vec<String>,
    pub(super) metric: String,
    /// `None` until the user chooses, if the name does not tell. No job is then called the best.
    pub(super) direction: Option<Direction>,
    /// Jobs that were read, and how many of them have printed the metric.
    pub(super) jobs: u64,
    pub(super) printed: u64,
    /// The experiment has more jobs than were read.
    pub(super) is_partial: bool,
    /// The best jobs, the best first.
    pub(super) best: Vec<(Score, Job)>,
    /// The first of the chosen jobs, or of the sweep's, that have not printed the metric.
    pub(super) unranked: Vec<Job>,
    pub(super) results: Results,
}

/// The jobs that exist and that the visitor may read, in the given order.
pub(super) async fn get_all(calls: &Calls, names: &[String]) -> Result<Vec<Job>, Status> {
    let mut asked = JoinSet::new();
    for (place, name) in names.iter().cloned().enumerate() {
        let calls = calls.clone();
        asked.spawn(async move { (place, job::get(&calls, &name).await) });
    }
    let mut found = asked.join_all().await;
    found.sort_by_key(|(place, _)| *place);
    let is_hidden =
        |status: &Status| matches!(status.code(), Code::NotFound | Code::PermissionDenied);
    found
        .into_iter()
        .map(|(_, job)| job)
        .filter(|job| !job.as_ref().is_err_and(is_hidden))
        .collect()
}

/// Sort key of a metric: results on validation data, other results, the rest, and last what is
/// named like a parameter.
fn preference(name: &str, parameters: &[&str]) -> (bool, bool, u8) {
    let lower = name.to_ascii_lowercase();
    let mut words = lower.split(|c: char| !c.is_ascii_alphabetic());
    let is_held_out =
        words.any(|word| ["val", "valid", "validation", "eval", "dev", "test"].contains(&word));
    let is_parameter = parameters.iter().any(|it| it.eq_ignore_ascii_case(name));
    let relevance = relevance(name);
    (
        is_parameter && relevance > 1,
        !(is_held_out && relevance <= 1),
        relevance,
    )
}

impl Ranking {
    pub(super) async fn read(calls: &Calls, wanted: &CompareQuery) -> Result<Self, Status> {
        let mut ranking = Self::default();
        let Some(parent) = wanted.parent() else {
            ranking.add(get_all(calls, &wanted.jobs).await?, wanted);
            ranking.results = ranking.by_arguments();
            return Ok(ranking);
        };
        let mut request = ListJobsRequest {
            parent,
            page_size: MOST,
            filter: match wanted.array.as_str() {
                "" => String::new(),
                array => format!("array = \"{}\"", array.replace(['"', '\\'], "")),
            },
            ..ListJobsRequest::default()
        };
        for _ in 0..PAGES {
            let mut page = calls::jobs(calls, request.clone()).await?;
            page.jobs.retain(|job| job.continued_by.is_empty());
            ranking.add(page.jobs, wanted);
            ranking.is_partial = !page.next_page_token.is_empty();
            if !ranking.is_partial {
                break;
            }
            request.page_token = page.next_page_token;
        }
        Ok(ranking)
    }

    fn add(&mut self, jobs: Vec<Job>, wanted: &CompareQuery) {
        for metric in jobs.iter().flat_map(metrics) {
            let is_new =
                !COUNTERS.contains(&metric.name.as_str()) && !self.names.contains(&metric.name);
            if is_new && self.names.len() < METRICS {
                self.names.push(metric.name);
            }
        }
        let parameters: Vec<&str> = jobs
            .iter()
            .flat_map(parameters::of)
            .map(|(name, _)| name)
            .take(64)
            .collect();
        self.names
            .sort_by_cached_key(|name| preference(name, &parameters));
        if self.printed == 0 {
            let chosen = match wanted.metric.as_str() {
                "" => self.names.first(),
                metric => resolve(metric, &self.names),
            };
            self.metric.clone_from(chosen.unwrap_or(&wanted.metric));
            self.direction = Direction::of(&self.metric, wanted.is_least);
        }
        for job in jobs {
            self.jobs += 1;
            let Some(score) = Score::of(&job, &self.metric, self.order().is_least) else {
                let is_shown = !wanted.jobs.is_empty() || !wanted.array.is_empty();
                self.unranked.extend(is_shown.then_some(job));
                continue;
            };
            self.printed += 1;
            if !score.has_diverged && !score.is_unfinished {
                self.results.add(&job, score.best, parameters::of(&job));
            }
            self.best.push((score, job));
        }
        self.best.sort_by(|(a, _), (b, _)| a.rank(b));
        self.best.truncate(ROWS);
        self.unranked.truncate(ROWS - self.best.len());
    }

    /// The results by all that differs, because chosen jobs need not belong to a sweep.
    fn by_arguments(&self) -> Results {
        let mut results = Results::default();
        for ((score, job), arguments) in self.best.iter().zip(self.arguments()) {
            if !score.has_diverged && !score.is_unfinished {
                results.add(
                    job,
                    score.best,
                    arguments.iter().map(|it| (&*it.name, &*it.value)),
                );
            }
        }
        results
    }

    /// A job's best value, with all its digits if another job's would look the same.
    pub(super) fn shown(&self, value: f64) -> String {
        let (text, mut others) = (short(value), self.best.iter().map(|(score, _)| score.best));
        if others.any(|other| other.total_cmp(&value).is_ne() && short(other) == text) {
            value.to_string()
        } else {
            text
        }
    }

    /// The order of the table, which needs one even while the direction is unknown.
    pub(super) fn order(&self) -> Direction {
        self.direction.unwrap_or_default()
    }

    /// What tells the best jobs, and then the unranked ones, apart.
    pub(super) fn arguments(&self) -> Vec<Vec<Argument>> {
        differences(self.best.iter().map(|(_, job)| job).chain(&self.unranked))
    }

    /// The metrics that are shown beside the chosen one. Schedules and timings are left out.
    pub(super) fn others(&self) -> impl Iterator<Item = &String> {
        self.names
            .iter()
            .filter(|name| **name != self.metric && relevance(name) <= 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_results_come_first_and_parameters_last() {
        let mut names = [
            "temp",
            "lr",
            "accuracy",
            "eval_runtime",
            "gain",
            "loss",
            "val/accuracy",
            "val_loss",
        ];
        names.sort_by_key(|name| preference(name, &["TEMP"]));
        assert_eq!(
            names,
            [
                "val_loss",
                "val/accuracy",
                "loss",
                "accuracy",
                "gain",
                "lr",
                "eval_runtime",
                "temp"
            ]
        );
    }
}
