//! The parameters of a sweep's jobs, and scatter plots of a metric against each parameter.

use maud::{Html, html};
use trainyard_proto::v1::Job;

use crate::view::chart::{Axis, Chart, Kind, Series};
use crate::view::text::{cut, href, ids, last};

/// Jobs that are drawn.
const JOBS: usize = 500;
/// Parameters that get a plot.
const PLOTS: usize = 6;
/// Limit on parameters, per job and in total. A job file can have thousands, and each job different
/// ones.
const NAMES: usize = 32;
/// Most values of a parameter that is not a number.
const CATEGORIES: usize = 8;

/// Names and values of a job's parameters.
pub(crate) fn of(job: &Job) -> impl Iterator<Item = (&str, &str)> {
    let variables = job.spec.iter().flat_map(|spec| &spec.environment_variables);
    variables.filter_map(|it| Some((it.name.strip_prefix("PARAM_")?, it.value.as_str())))
}

/// The ID of a job, with its workspace and experiment if another of the jobs has the same ID.
pub(super) fn label<'a>(job: &Job, mut all: impl Iterator<Item = &'a Job>) -> String {
    if all.any(|other| other.name != job.name && last(&other.name) == last(&job.name)) {
        ids(&job.name)
    } else {
        trainyard_shared::job::accessors::short_name(job).to_owned()
    }
}

/// Results of jobs with their parameters.
#[derive(Debug, Default)]
pub(super) struct Results(Vec<JobResult>);

#[derive(Debug)]
struct JobResult {
    job: String,
    value: f64,
    parameters: Vec<(String, String)>,
}

impl Results {
    /// Adds a job with its best value, and the names and values to plot it against.
    pub(super) fn add<'p>(
        &mut self,
        job: &Job,
        value: f64,
        parameters: impl Iterator<Item = (&'p str, &'p str)>,
    ) {
        if self.0.len() < JOBS {
            let parameters = parameters
                .take(NAMES)
                .map(|(name, value)| (name.to_owned(), cut(value, 200)));
            self.0.push(JobResult {
                job: job.name.clone(),
                value,
                parameters: parameters.collect(),
            });
        }
    }

    /// A plot for each parameter that differs between the jobs.
    pub(super) fn draw(&self, metric: &str) -> Html {
        let mut names: Vec<&str> = Vec::new();
        for (name, _) in self.0.iter().flat_map(|one| &one.parameters) {
            if names.len() < NAMES && !names.contains(&name.as_str()) {
                names.push(name);
            }
        }
        html! { @for plot in names.into_iter().filter_map(|name| self.plot(metric, name)).take(PLOTS) { (plot) } }
    }

    fn plot(&self, metric: &str, name: &str) -> Option<Html> {
        let own = self.0.iter().filter_map(|one| {
            Some((
                one,
                one.parameters
                    .iter()
                    .find(|(own, _)| own == name)?
                    .1
                    .as_str(),
            ))
        });
        let own: Vec<(&JobResult, &str)> = own.collect();
        let mut values: Vec<&str> = own.iter().map(|(_, value)| *value).collect();
        values.sort_unstable();
        values.dedup();
        let number = |text: &str| text.parse().ok().filter(|value: &f64| value.is_finite());
        let is_numeric = values.iter().all(|value| number(value).is_some());
        if values.len() < 2 || !is_numeric && values.len() > CATEGORIES {
            return None;
        }
        let series = own.iter().filter_map(|(one, value)| {
            let x = if is_numeric {
                number(value)?
            } else {
                values.binary_search(value).ok()? as f64
            };
            Some(
                Series::new(last(&one.job), vec![(x, one.value)])
                    .link(href(&one.job))
                    .tone("used"),
            )
        });
        let labels: Vec<String> = values
            .iter()
            .map(|value| cut(value, 40 / values.len()))
            .collect();
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        let title = format!("{metric} by {name}");
        let chart = Chart {
            id: &format!("parameter-{name}"),
            title: &title,
            kind: Kind::Points,
            x: if is_numeric {
                Axis::Number(name)
            } else {
                Axis::Categories(&labels)
            },
            series: series.collect(),
            ..Chart::default()
        };
        Some(html! { section.card { h2.name { (title) } (chart.draw()) } })
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{EnvironmentVariable, JobSpec};

    use super::*;

    #[test]
    fn a_parameter_that_is_no_number_gets_an_axis_of_its_values() {
        let mut results = Results::default();
        for value in ["sgd", "<adam>", "sgd"] {
            let variable = EnvironmentVariable {
                name: "PARAM_OPT".to_owned(),
                value: value.to_owned(),
            };
            let spec = JobSpec {
                environment_variables: vec![variable],
                ..JobSpec::default()
            };
            let job = Job {
                spec: Some(spec),
                ..Job::default()
            };
            results.add(&job, 1.0, of(&job));
        }
        let drawn = results.draw("loss").into_string();
        assert!(
            drawn.contains(">&lt;adam&gt;</text>") && drawn.matches(">sgd</text>").count() == 1,
            "{drawn}"
        );
    }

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
            results.add(&job, 1.0, of(&job));
        }
        assert!(results.0.iter().all(|one| one.parameters.len() == NAMES));
        let drawn = results.draw("loss").into_string();
        assert_eq!(drawn.matches(">loss by ").count(), 1, "{drawn}");
    }
}
