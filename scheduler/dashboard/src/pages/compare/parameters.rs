//! The parameters of a sweep's jobs, and scatter plots of a metric against each parameter.

use maud::{Markup, html};
use trainyard_proto::v1::Job;
use trainyard_shared::job::log_metrics::short;

use crate::view::chart::cloud;
use crate::view::text::last;

/// Jobs that are drawn.
const JOBS: usize = 500;
/// Parameters that get a plane.
const PLANES: usize = 3;
/// Parameters that are looked at, of a job and of all: a job file can have thousands, each job others.
const NAMES: usize = 32;

/// Names and values of a job's parameters.
pub(crate) fn of(job: &Job) -> impl Iterator<Item = (&str, &str)> {
    let variables = job.spec.iter().flat_map(|spec| &spec.environment_variables);
    variables.filter_map(|it| Some((it.name.strip_prefix("PARAM_")?, it.value.as_str())))
}

/// Results of jobs with their parameters, as far as these are numbers.
#[derive(Debug, Default)]
pub(crate) struct Results(Vec<JobResult>);

#[derive(Debug)]
struct JobResult {
    job: String,
    value: f64,
    parameters: Vec<(String, f64)>,
}

impl Results {
    /// Adds a job with its best value.
    pub(crate) fn add(&mut self, job: &Job, value: f64) {
        if self.0.len() == JOBS {
            return;
        }
        let numbers = of(job).filter_map(|(name, value)| {
            let value = value.parse().ok().filter(|value: &f64| value.is_finite())?;
            Some((name.to_owned(), value))
        });
        self.0.push(JobResult {
            job: last(&job.name).to_owned(),
            value,
            parameters: numbers.take(NAMES).collect(),
        });
    }

    /// A plane for each parameter that differs.
    pub(crate) fn draw(&self, metric: &str) -> Markup {
        let mut names: Vec<&str> = Vec::new();
        for (name, _) in self.0.iter().flat_map(|one| &one.parameters) {
            if names.len() < NAMES && !names.contains(&name.as_str()) {
                names.push(name);
            }
        }
        let points = |name: &str| -> Vec<(f64, f64, String)> {
            let points = self.0.iter().filter_map(|one| {
                let (_, number) = one.parameters.iter().find(|(own, _)| own == name)?;
                let (value, with) = (short(one.value), short(*number));
                let label = format!("{}: {metric} {value} with {name} {with}", one.job);
                Some((*number, one.value, label))
            });
            points.collect()
        };
        let planes = names.into_iter().map(|name| (name, points(name)));
        let planes = planes.filter(|(_, points)| points.iter().any(|(x, _, _)| *x != points[0].0));
        html! {
            @for (name, points) in planes.take(PLANES) {
                section.card { h2 { (metric) " by " (name) } (cloud(&points, name)) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{EnvironmentVariable, JobSpec};

    use super::*;

    #[test]
    fn thousands_of_parameters_cost_no_more_than_some() {
        let variable = |name: String, value: &str| EnvironmentVariable {
            name,
            value: value.to_owned(),
        };
        let mut results = Results::default();
        for (job, rate) in ["0.1", "0.2"].into_iter().enumerate() {
            let others = (0..5_000).map(|n| variable(format!("PARAM_{job}_{n}"), "1"));
            let rate = variable("PARAM_LR".to_owned(), rate);
            let spec = JobSpec {
                environment_variables: [rate].into_iter().chain(others).collect(),
                ..JobSpec::default()
            };
            let job = Job {
                spec: Some(spec),
                ..Job::default()
            };
            results.add(&job, 1.0);
        }
        assert!(results.0.iter().all(|one| one.parameters.len() == NAMES));
        let drawn = results.draw("loss").into_string();
        assert_eq!(drawn.matches("loss by ").count(), 1, "{drawn}");
    }
}
