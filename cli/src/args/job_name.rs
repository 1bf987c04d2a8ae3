//! The flags that name one job, both as commands accept them and as hints print them.
//!
//! If neither a flag nor a default selects the experiment, as after a plain `trainyard run`, the
//! name refers to the only job that has it, or else to the only one of the caller. A name that the
//! caller has used again refers to their newest job, and inside a job that job's experiment comes
//! first: the schedulers decide both.

use std::collections::BTreeSet;

use clap::Args;
use tonic::{Code, Status};
use trainyard_proto::v1::{
    FindJobRequest, FindJobResponse, Job, JobNumber, JobSpec, ListJobSummariesRequest,
    ListWorkspacesRequest, WhoAmIRequest,
};
use trainyard_shared::job::accessors::{self, array_name, array_of};
use trainyard_shared::job::continuation::keep_current_members;
use trainyard_shared::names::{ExperimentName, JobName};

use crate::api::errors::is_not_found;
use crate::api::{Api, Query};
use crate::args::ExperimentArg;
use crate::args::scope::{any_experiment, every_experiment, is_any, job_name, lacks_workspace};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::text::{ids, last_segment};

/// How many jobs the error for an ambiguous name lists.
const MAX_NAMES: usize = 8;

/// A job.
#[derive(Debug, Clone, Args)]
pub(crate) struct NameArg {
    #[command(flatten)]
    pub(crate) experiment: ExperimentArg,
    /// Name or number of the job
    #[arg(short, long, short_alias = 'j', alias = "job", value_name = "JOB")]
    pub(crate) name: String,
}

impl NameArg {
    /// The job's resource name, without looking it up.
    pub(crate) fn resolve(&self) -> Result<JobName, Error> {
        job_name(&self.experiment, &self.name)
    }

    /// Looks up the resource name of an existing job.
    pub(crate) async fn find(&self, context: &Context) -> Result<JobName, Error> {
        find(context, &self.experiment, &self.name).await
    }

    /// The same for a command that does not take an array or a set.
    pub(crate) async fn find_single(&self, context: &Context) -> Result<JobName, Error> {
        let name = self.find(context).await?;
        single(&context.api()?, name).await
    }
}

/// The resource name of a job that exists. Asks the schedulers unless the name is a full one.
pub(crate) async fn find(
    context: &Context,
    within: &ExperimentArg,
    name: &str,
) -> Result<JobName, Error> {
    look_up(context, within, name, false).await
}

/// With `only_own`, a short name of another user's job is refused.
async fn look_up(
    context: &Context,
    within: &ExperimentArg,
    name: &str,
    only_own: bool,
) -> Result<JobName, Error> {
    if name.contains('/') {
        return job_name(within, name);
    }
    if let Some(found) = numbered(context, within, name).await? {
        return Ok(found);
    }
    let calling_job = calling_job(within);
    let within = with_workspace(context, within).await?;
    let parent = any_experiment(&within)?;
    let wanted = short_name(name)?;
    let api = context.api()?;
    let answer = meant(&api, &parent, (wanted.id(), only_own), calling_job).await?;
    for warning in &answer.warnings {
        note(&format!("trainyard: {warning}"));
    }
    let found = answer.names;
    if found.is_empty() && !is_any(&parent) {
        return job_name(&within, name);
    }
    only(wanted.id(), &found)
}

/// Validates a name without a slash, and removes the number of an attempt.
fn short_name(name: &str) -> Result<JobName, Error> {
    job_name(&ExperimentArg::default(), &format!("w/e/{name}"))
}

/// The job in which this command runs, unless the flags select other jobs.
fn calling_job(within: &ExperimentArg) -> Option<String> {
    let job: JobName = std::env::var("TRAINYARD_JOB").ok()?.parse().ok()?;
    let workspace = within.workspace.workspace.as_deref();
    let is_own = workspace.is_none_or(|name| last_segment(name) == job.workspace().id());
    (is_own && within.experiment.is_none()).then(|| job.to_string())
}

/// See `FindJob`. Finds nothing in an experiment that the caller may not list: the next call then
/// reports what the caller lacks.
async fn meant(
    api: &Api,
    parent: &str,
    (id, only_own): (&str, bool),
    calling_job: Option<String>,
) -> Result<FindJobResponse, Status> {
    let request = FindJobRequest {
        parent: parent.to_owned(),
        job_id: id.to_owned(),
        calling_job: calling_job.unwrap_or_default(),
        only_own,
    };
    match api.find_job(request).await {
        Err(status) if status.code() == Code::PermissionDenied && !is_any(parent) => {
            Ok(FindJobResponse::default())
        }
        answer => answer,
    }
}

/// `10042`, or `10042_3` for a job of an array.
fn as_number(name: &str) -> Option<JobNumber> {
    let (number, index) = name
        .split_once('_')
        .map_or((name, None), |(number, index)| (number, Some(index)));
    Some(JobNumber {
        number: number.parse().ok()?,
        array_indexes: Vec::from_iter(index.map(str::parse::<u32>).transpose().ok()?),
        exact: index.is_none(),
    })
}

/// The job with this number, unless a job or array has that name, or `-w` or `-e` select other
/// jobs. Defaults do not limit the search.
async fn numbered(
    context: &Context,
    within: &ExperimentArg,
    name: &str,
) -> Result<Option<JobName>, Error> {
    let Some(number) = as_number(name) else {
        return Ok(None);
    };
    // The command takes the schedulers' time from its first client, so no client may be created
    // without being used.
    let Ok(api) = context.api() else {
        return Ok(None);
    };
    let request = ListJobSummariesRequest {
        numbers: vec![number.clone()],
        finished_since: Some(Default::default()),
        ..Default::default()
    };
    let jobs = match api.list_job_summaries(request).await {
        Err(status) if status.code() == Code::PermissionDenied => return Ok(None),
        answer => answer?.jobs,
    };
    let Some(found) = jobs
        .first()
        .and_then(|job| job.name.parse::<JobName>().ok())
    else {
        return Ok(None);
    };
    let allows = |flag: &Option<String>, variable: &str, id: &str| {
        *flag == std::env::var(variable).ok()
            || flag.as_deref().is_none_or(|it| last_segment(it) == id)
    };
    let is_selected = allows(
        &within.workspace.workspace,
        "TRAINYARD_WORKSPACE",
        found.workspace().id(),
    ) && allows(
        &within.experiment,
        "TRAINYARD_EXPERIMENT",
        found.experiment().id(),
    );
    let parent = any_experiment(&with_workspace(context, &every_experiment(within)).await?)
        .unwrap_or_else(|_| "workspaces/-/experiments/-".to_owned());
    if !is_selected || !named(&api, &parent, name, "").await?.is_empty() {
        return Ok(None);
    }
    let is_of_array = number.exact && jobs.iter().any(|job| job.array_number == number.number);
    if let Some(array) = array_name(found.id()).filter(|_| is_of_array) {
        note(&format!(
            "trainyard: {name} means only the first job of the array {array}; for all its jobs, pass {}/{array}",
            ids(found.experiment().as_ref())
        ));
    }
    Ok(Some(found))
}

/// The caller's job that a new job with this name would continue, or one job of that array.
pub(crate) async fn continuation_source(
    api: &Api,
    experiment: &ExperimentName,
    id: &str,
) -> Option<Job> {
    let found = meant(api, experiment.as_str(), (id, true), None).await;
    let name = found.ok()?.names.pop()?;
    match api.get_job(&name).await {
        Ok(job) => Some(job),
        Err(_) => array_members(api, &name.parse().ok()?).await.ok()?.pop(),
    }
}

/// Gives full names to the dependencies of a new job in `experiment` that are numbers, or jobs of
/// the calling job's experiment.
pub(crate) async fn name_dependencies(
    context: &Context,
    (within, experiment): (&ExperimentArg, &ExperimentName),
    spec: &mut JobSpec,
) -> Result<(), Error> {
    let calling =
        calling_job(within).filter(|job| job.starts_with(&format!("{}/", experiment.parent())));
    for job in spec.depends_on.iter_mut().flat_map(|on| &mut on.job) {
        if let Some(found) = numbered(context, &ExperimentArg::default(), &job.id).await? {
            job.id = found.to_string();
        } else if calling.is_some() && !job.id.contains('/') {
            let found = meant(
                &context.api()?,
                experiment.as_str(),
                (&job.id, false),
                calling.clone(),
            )
            .await?;
            if let [name] = &found.names[..]
                && !name.starts_with(&format!("{experiment}/"))
            {
                job.id.clone_from(name);
            }
        }
    }
    Ok(())
}

/// Whether `name` was taken as the number of this job.
fn is_by_number(name: &str, found: &JobName) -> bool {
    as_number(name).is_some() && found.id() != name
}

/// How a command looks for the jobs that it changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// With [`find`].
    Change,
    /// The same, but a number is not accepted, and another user's job needs its full name.
    Deletion,
    /// With [`find_anywhere`].
    Anywhere,
}

/// The jobs that a command is about to change, each once. One wrong name fails the whole command.
pub(crate) async fn all_to_change(
    context: &Context,
    within: &ExperimentArg,
    names: &[String],
    lookup: Lookup,
) -> Result<Vec<JobName>, Error> {
    let explain = |text| match names {
        [_] => text,
        _ => format!("{text}\nnone of the jobs was changed"),
    };
    let mut jobs = Vec::new();
    for name in names {
        let found = match lookup {
            Lookup::Change => find(context, within, name).await,
            Lookup::Deletion => look_up(context, within, name, true).await,
            Lookup::Anywhere => find_anywhere(context, within, name).await,
        };
        match found.and_then(|job| to_change(within, name, job, lookup == Lookup::Deletion)) {
            Ok(job) if jobs.contains(&job) => {}
            Ok(job) => jobs.push(job),
            Err(Error::Failure(text)) => return Err(Error::Failure(explain(text))),
            Err(Error::NotFound(text)) => return Err(Error::NotFound(explain(text))),
            Err(Error::Usage(text)) => return Err(Error::Usage(explain(text))),
            Err(error) => return Err(error),
        }
    }
    Ok(jobs)
}

/// Checks a job that a command is about to change. A script that names its jobs with numbers, and
/// whose job is gone, must not change another job instead. So a number counts only in the selected
/// workspace and experiment, and never for a deletion.
fn to_change(
    within: &ExperimentArg,
    name: &str,
    found: JobName,
    is_deletion: bool,
) -> Result<JobName, Error> {
    let allows = |flag: &Option<String>, id: &str| {
        flag.as_deref()
            .is_none_or(|it| it == "-" || last_segment(it) == id)
    };
    let is_selected = allows(&within.workspace.workspace, found.workspace().id())
        && allows(&within.experiment, found.experiment().id());
    if is_by_number(name, &found) && (is_deletion || !is_selected) {
        return Err(Error::failure(format!(
            "there is no job named {name}; if you mean the job with that number, pass its name {}",
            ids(found.as_str())
        )));
    }
    Ok(found)
}

/// As [`find`], but if the default experiment of `trainyard config` has no such job, the caller's
/// jobs in other experiments count too.
pub(crate) async fn find_anywhere(
    context: &Context,
    within: &ExperimentArg,
    name: &str,
) -> Result<JobName, Error> {
    let found = find(context, within, name).await?;
    let everywhere = any_experiment(&with_workspace(context, &every_experiment(within)).await?)?;
    let usual = any_experiment(&with_workspace(context, within).await?)?;
    if name.contains('/') || is_by_number(name, &found) || usual == everywhere {
        return Ok(found);
    }
    let api = context.api()?;
    let experiment = found.experiment().to_string();
    if !named(&api, &experiment, found.id(), "").await?.is_empty() {
        return Ok(found);
    }
    let candidates = meant(&api, &everywhere, (found.id(), false), None)
        .await?
        .names;
    let mut owned = Vec::new();
    for job in candidates.iter().flat_map(|name| name.parse::<JobName>()) {
        owned.extend(own(&api, job.experiment().as_str(), job.id()).await?);
    }
    only(found.id(), &owned)
}

/// The flags with the only workspace, if they select an experiment but no workspace.
/// `trainyard run` chooses the same one.
pub(crate) async fn with_workspace(
    context: &Context,
    within: &ExperimentArg,
) -> Result<ExperimentArg, Error> {
    let mut within = within.clone();
    if lacks_workspace(&within)?
        // Without a connection, the missing flag is still the error to report.
        && let Ok(api) = context.api()
        && let [only] = &api.list(ListWorkspacesRequest::default()).await?[..]
    {
        within.workspace.workspace = Some(last_segment(&only.name).to_owned());
    }
    Ok(within)
}

/// The caller's name as jobs record it.
pub(crate) async fn caller(api: &Api) -> Result<String, Status> {
    let user = api.who_am_i(WhoAmIRequest {}).await?.user;
    Ok(last_segment(&user.unwrap_or_default().name).to_owned())
}

/// As [`named`], for the caller's jobs.
async fn own(api: &Api, parent: &str, id: &str) -> Result<Vec<String>, Status> {
    let user = caller(api).await?;
    named(api, parent, id, &format!(" AND user = {user:?}")).await
}

/// Resource names of the jobs called `id`, or else of the arrays. `also` is appended to the filter.
async fn named(api: &Api, parent: &str, id: &str, also: &str) -> Result<Vec<String>, Status> {
    let query = Query {
        parent: parent.to_owned(),
        filter: format!("name = \"{id}\"{also}"),
        order_by: "creation_time desc".to_owned(),
    };
    let jobs = api.query_jobs(&query).await?.jobs;
    if jobs.is_empty() {
        return arrays_called(api, query.parent, id, also).await;
    }
    Ok(jobs.into_iter().map(|job| job.name).collect())
}

fn only(id: &str, found: &[String]) -> Result<JobName, Error> {
    match found {
        [only] => only
            .parse()
            .map_err(|_| Error::failure(format!("{only} is not a valid job name"))),
        [] => Err(Error::NotFound(format!(
            "there is no job {id}; run `trainyard job list` to see the existing jobs"
        ))),
        several => {
            let names = several.iter().take(MAX_NAMES).map(|name| ids(name));
            let names: Vec<String> = names.collect();
            Err(Error::usage(format!(
                "the name {id} is ambiguous: it matches {}. Pass one of these names, or `-e EXPERIMENT`",
                names.join(", ")
            )))
        }
    }
}

/// The filter for the names that start with `ID-`. With a range, the schedulers read no other job.
pub(crate) fn starting_with(id: &str) -> String {
    format!("name >= \"{id}-\" AND name < \"{id}.\"")
}

/// Resource names of the arrays that are called `id`. Only if their first jobs were deleted are all
/// their jobs read.
async fn arrays_called(
    api: &Api,
    parent: String,
    id: &str,
    also: &str,
) -> Result<Vec<String>, Status> {
    let mut arrays = BTreeSet::new();
    for filter in [format!("name = \"{id}-0\""), starting_with(id)] {
        if arrays.is_empty() {
            let members = members_matching(api, parent.clone(), filter + also, id).await?;
            arrays.extend(
                members
                    .iter()
                    .filter_map(|job| array_of(job).map(str::to_owned)),
            );
        }
    }
    Ok(Vec::from_iter(arrays))
}

/// The jobs of the array or set with this name, in order of index. A continuation stands in the
/// place of the job that it continues. Empty if there is no such array.
pub(crate) async fn array_members(api: &Api, array: &JobName) -> Result<Vec<Job>, Status> {
    let filter = starting_with(array.id());
    let mut jobs =
        members_matching(api, array.experiment().to_string(), filter, array.id()).await?;
    keep_current_members(&mut jobs);
    Ok(jobs)
}

/// Refuses the name of an array or a set, for a command that needs one job.
pub(crate) async fn single(api: &Api, name: JobName) -> Result<JobName, Error> {
    let is_missing = api
        .get_job(name.as_str())
        .await
        .is_err_and(|it| is_not_found(&it));
    let members = if is_missing {
        array_members(api, &name).await?
    } else {
        Vec::new()
    };
    members.first().map_or(Ok(name.clone()), |first| {
        Err(Error::failure(format!(
            "{name} is an array or a set; name one of its jobs, such as {}",
            accessors::short_name(first)
        )))
    })
}

async fn members_matching(
    api: &Api,
    parent: String,
    filter: String,
    id: &str,
) -> Result<Vec<Job>, Status> {
    let query = Query {
        parent,
        filter,
        ..Query::default()
    };
    let mut jobs = api.query_jobs(&query).await?.jobs;
    jobs.retain(|job| array_of(job).map(last_segment) == Some(id));
    Ok(jobs)
}

/// The flag that selects this job, for hints. A short name could mean a later job by the time the
/// hint is used.
pub(crate) fn flags(name: &JobName) -> String {
    format!("-n {}", ids(name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_name_is_validated_and_loses_its_attempt() {
        assert_eq!(short_name("a#2").unwrap().id(), "a");
        assert_eq!(short_name("a\" OR \"").unwrap_err().exit_status(), 2);
    }

    #[test]
    fn a_number_changes_only_a_selected_job_and_deletes_none() {
        let job: JobName = "workspaces/w/experiments/e/jobs/j".parse().unwrap();
        for (experiment, name, is_deletion, is_allowed) in [
            (None, "10042", false, true),
            (Some("e"), "10042", false, true),
            (Some("other"), "10042", false, false),
            (None, "10042", true, false),
            (None, "j", true, true),
        ] {
            let within = ExperimentArg {
                experiment: experiment.map(str::to_owned),
                ..ExperimentArg::default()
            };
            let checked = to_change(&within, name, job.clone(), is_deletion);
            assert_eq!(checked.is_ok(), is_allowed, "{experiment:?} {name}");
        }
    }

    #[test]
    fn a_job_is_named_as_it_is_shown() {
        let name: JobName = "workspaces/w/experiments/e/jobs/j".parse().unwrap();
        assert_eq!(flags(&name), "-n w/e/j");
    }
}
