//! Selects the jobs that a command applies to, by name or with a filter.

use std::collections::BTreeSet;

use clap::Args;
use tonic::Status;
use trainyard_proto::v1::Job;
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::names::JobName;

use crate::api::errors::is_not_found;
use crate::api::{Api, Query};
use crate::args::ExperimentArg;
use crate::args::job_name::{Lookup, all_to_change, array_members, find};
use crate::args::scope::experiment_of_run;
use crate::context::Context;
use crate::error::Error;

/// The filter for queued and running jobs.
pub(super) const UNFINISHED: &str = "state != succeeded AND state != failed";

/// Jobs by name, or those of an experiment that match a filter.
#[derive(Debug, Clone, Args)]
#[group(skip)]
pub(crate) struct SelectionArgs {
    #[command(flatten)]
    pub(super) experiment: ExperimentArg,
    /// Names of one or more jobs, arrays or sets
    #[arg(
        short,
        long = "name",
        short_alias = 'j',
        alias = "job",
        value_name = "JOB",
        num_args = 1..,
        required_unless_present = "filter"
    )]
    pub(super) names: Vec<String>,
    /// Select all jobs of the experiment that match and that the command applies to, such as
    /// `state = queued` or `user = alice`; see `job list --help`
    #[arg(long, value_name = "FILTER", value_parser = crate::args::time::filter_of_change, conflicts_with = "names")]
    pub(super) filter: Option<String>,
}

impl SelectionArgs {
    /// The jobs that are named, each once, in the order given.
    pub(super) async fn named(&self, context: &Context) -> Result<Vec<JobName>, Error> {
        let mut names = Vec::new();
        for name in &self.names {
            let name = find(context, &self.experiment, name).await?;
            if !names.contains(&name) {
                names.push(name);
            }
        }
        Ok(names)
    }

    /// The same selection for `ChangeJobs`.
    pub(super) async fn target(&self, context: &Context) -> Result<Target, Error> {
        self.target_of(context, Lookup::Change).await
    }

    /// As [`Self::target`], for a deletion.
    pub(super) async fn to_delete(&self, context: &Context) -> Result<Target, Error> {
        self.target_of(context, Lookup::Deletion).await
    }

    async fn target_of(&self, context: &Context, lookup: Lookup) -> Result<Target, Error> {
        if let Some(filter) = &self.filter {
            return Ok(Target::Matching(
                self.parent(context).await?,
                filter.clone(),
            ));
        }
        let names = all_to_change(context, &self.experiment, &self.names, lookup).await?;
        Ok(Target::Named(names))
    }

    /// The experiment that the filter is about.
    pub(super) async fn parent(&self, context: &Context) -> Result<String, Error> {
        Ok(experiment_of_run(context, &self.experiment)
            .await?
            .to_string())
    }
}

/// The jobs of a change.
#[derive(Debug, Clone)]
pub(super) enum Target {
    /// Jobs and arrays.
    Named(Vec<JobName>),
    /// An experiment and a filter.
    Matching(String, String),
}

/// The jobs of the array that `name` stands for. Empty if a job has that name, or nothing has.
pub(super) async fn as_array(api: &Api, name: &JobName) -> Result<Vec<Job>, Status> {
    match api.get_job(name.as_str()).await {
        Err(status) if is_not_found(&status) => array_members(api, name).await,
        // Other errors are reported by the next call about this job.
        _ => Ok(Vec::new()),
    }
}

/// Resource names of jobs, each once, with every array replaced by its jobs.
pub(super) async fn expand(api: &Api, names: &[JobName]) -> Result<Vec<String>, Status> {
    let mut jobs = Vec::new();
    for name in names {
        match as_array(api, name).await? {
            members if members.is_empty() => jobs.push(name.to_string()),
            members => jobs.extend(members.into_iter().map(|job| job.name)),
        }
    }
    let mut seen = BTreeSet::new();
    jobs.retain(|name| seen.insert(name.clone()));
    Ok(jobs)
}

/// Resource names of the jobs that match a filter and have not ended, in order of name.
pub(crate) async fn unfinished(
    api: &Api,
    parent: &str,
    filter: &str,
) -> Result<Vec<String>, Error> {
    let query = Query {
        parent: parent.to_owned(),
        filter: match filter.trim() {
            "" => UNFINISHED.to_owned(),
            _ => format!("{filter} AND {UNFINISHED}"),
        },
        order_by: String::new(),
    };
    let listing = api.query_jobs_checked(&query).await?;
    let unfinished = listing.jobs.into_iter().filter(|job| !has_ended(job));
    Ok(unfinished.map(|job| job.name).collect())
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::ExecutionState;

    use super::*;
    use crate::tests::{EXPERIMENT, name_of, start_scheduler};

    #[tokio::test]
    async fn a_filter_leaves_out_what_has_ended() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Succeeded);
        scheduler.put("b", ExecutionState::Running);
        scheduler.put("c", ExecutionState::Queued);
        scheduler.put("d", ExecutionState::Running);
        let all = unfinished(&api, EXPERIMENT, "").await.unwrap();
        assert_eq!(all, ["b", "c", "d"].map(name_of));
        let queued = unfinished(&api, EXPERIMENT, "state = queued")
            .await
            .unwrap();
        assert_eq!(queued, ["c"].map(name_of));
    }
}
