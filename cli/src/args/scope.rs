//! Resolves `-w`, `-e` and `-n` to typed resource names. Each flag also accepts a name as this
//! client prints it: the full resource name (`workspaces/w/experiments/e/jobs/j`) or only its IDs
//! (`w/e/j`). The other two flags are then not needed. An omitted flag may have a default
//! ([`crate::args::defaults`]).

use std::str::FromStr;

use trainyard_proto::v1::{ListWorkspacesRequest, ResourceId};
use trainyard_shared::names::{
    ClusterName, ExperimentName, FileServerName, JobName, NameError, NodeName, WorkspaceName,
};
use trainyard_shared::text::short_names::{CLUSTER, EXPERIMENT, FILE_SERVER, JOB, spelled_out};

use crate::args::defaults::{self, Key};
use crate::args::{ExperimentArg, WorkspaceArg};
use crate::context::Context;
use crate::error::Error;
use crate::output::text::last_segment;

/// Stands for any workspace or experiment in the parent of a list.
const ANY: &str = "-";

/// `given` is a full name, the ids of one, or the last segment for `make`.
fn full_or<N>(
    given: &str,
    collections: &[&str],
    make: impl FnOnce() -> Result<N, Error>,
) -> Result<N, Error>
where
    N: FromStr<Err = NameError>,
{
    if given.contains('/') {
        Ok(spelled_out(given, collections).parse()?)
    } else {
        make()
    }
}

/// Expands a reference to a job. The scheduler resolves a bare name in the referring job's
/// experiment.
pub(crate) fn reference_to_job(given: &str) -> String {
    spelled_out(given, JOB)
}

/// Resolves a job's reference to a cluster. A bare name is in the job's workspace.
pub(crate) fn reference_to_cluster(job: &JobName, given: &str) -> Result<ClusterName, Error> {
    ClusterName::resolve(&job.workspace(), &spelled_out(given, CLUSTER)).map_err(Error::usage)
}

/// The clusters of a list such as `a,b`, each as [`reference_to_cluster`] reads it.
pub(crate) fn references_to_clusters(job: &JobName, list: &str) -> Result<Vec<ResourceId>, Error> {
    let id = |given| Ok(reference_to_cluster(job, given)?.to_string());
    list.split(',')
        .map(|given| id(given).map(|id| ResourceId { id }))
        .collect()
}

pub(crate) fn workspace_name(name: &str) -> Result<WorkspaceName, Error> {
    full_or(name, &[], || Ok(WorkspaceName::new(name)?))
}

/// The workspace that `-w` names, or the default one.
pub(crate) fn selected_workspace(arg: &WorkspaceArg) -> Result<Option<String>, Error> {
    match &arg.workspace {
        Some(name) => Ok(Some(name.clone())),
        None => defaults::get(Key::Workspace),
    }
}

/// The experiment that `-e` names, or the default one of the workspace.
pub(crate) fn selected_experiment(arg: &ExperimentArg) -> Result<Option<String>, Error> {
    match &arg.experiment {
        Some(name) => Ok(Some(name.clone())),
        None => defaults::experiment(arg.workspace.workspace.as_deref()),
    }
}

/// The workspace that `-w` names; required.
pub(crate) fn workspace(arg: &WorkspaceArg) -> Result<WorkspaceName, Error> {
    let Some(name) = selected_workspace(arg)? else {
        return Err(Error::usage(
            "no workspace is selected. Pass `-w WORKSPACE` or a full resource name with `-n`, set TRAINYARD_WORKSPACE, or set a \
             default with `trainyard config set workspace NAME`",
        ));
    };
    workspace_name(&name)
}

/// The same flag, with the only workspace filled in if none is selected. Unchanged if there are
/// several, or the schedulers do not answer.
pub(crate) async fn or_only_workspace(
    context: &Context,
    arg: &WorkspaceArg,
) -> Result<WorkspaceArg, Error> {
    if selected_workspace(arg)?.is_none()
        && let Ok(api) = context.api()
        && let Ok(all) = api.list_workspaces(ListWorkspacesRequest::default()).await
        && let [only] = &all.workspaces[..]
        && all.next_page_token.is_empty()
    {
        let workspace = Some(last_segment(&only.name).to_owned());
        return Ok(WorkspaceArg { workspace });
    }
    Ok(arg.clone())
}

/// Like [`or_only_workspace`], but sends no request if `name` includes its workspace.
pub(crate) async fn workspace_for(
    context: &Context,
    arg: &WorkspaceArg,
    name: &str,
) -> Result<WorkspaceArg, Error> {
    if name.contains('/') {
        return Ok(arg.clone());
    }
    or_only_workspace(context, arg).await
}

/// The experiment of a new job if none is selected.
pub(crate) const DEFAULT_EXPERIMENT: &str = "runs";

/// The experiment in which `trainyard run` would create a job.
pub(crate) async fn experiment_of_run(
    context: &Context,
    arg: &ExperimentArg,
) -> Result<ExperimentName, Error> {
    let named = selected_experiment(arg)?.unwrap_or_default();
    let within = ExperimentArg {
        workspace: workspace_for(context, &arg.workspace, &named).await?,
        experiment: arg.experiment.clone(),
    };
    let name = selected_experiment(&within)?;
    experiment_name(
        &within.workspace,
        name.as_deref().unwrap_or(DEFAULT_EXPERIMENT),
    )
}

/// The experiment that `-w -e` name; required.
pub(crate) fn experiment(arg: &ExperimentArg) -> Result<ExperimentName, Error> {
    let Some(name) = selected_experiment(arg)? else {
        return Err(Error::usage(
            "no experiment is selected. Pass `-e EXPERIMENT` or a full resource name with `-n`, set TRAINYARD_EXPERIMENT, or set a \
             default with `trainyard config set experiment NAME`",
        ));
    };
    experiment_name(&arg.workspace, &name)
}

pub(crate) fn experiment_name(arg: &WorkspaceArg, name: &str) -> Result<ExperimentName, Error> {
    full_or(name, EXPERIMENT, || {
        Ok(ExperimentName::new(&workspace(arg)?, name)?)
    })
}

pub(crate) fn cluster_name(arg: &WorkspaceArg, name: &str) -> Result<ClusterName, Error> {
    full_or(name, CLUSTER, || {
        Ok(ClusterName::new(&workspace(arg)?, name)?)
    })
}

pub(crate) fn file_server_name(arg: &WorkspaceArg, name: &str) -> Result<FileServerName, Error> {
    full_or(name, FILE_SERVER, || {
        Ok(FileServerName::new(&workspace(arg)?, name)?)
    })
}

/// The job of that name, which may name an attempt as nodes do: `JOB#2`.
pub(crate) fn job_name(arg: &ExperimentArg, name: &str) -> Result<JobName, Error> {
    let name = match name.rsplit_once('#') {
        Some((job, attempt)) if attempt.parse::<u32>().is_ok() => job,
        _ => name,
    };
    full_or(name, JOB, || Ok(JobName::new(&experiment(arg)?, name)?))
}

pub(crate) fn node_name(name: &str) -> Result<NodeName, Error> {
    full_or(name, &[], || Ok(NodeName::new(name)?))
}

/// The parent of a list: the workspace of `-w`, or any.
pub(crate) fn any_workspace(arg: &WorkspaceArg) -> Result<String, Error> {
    match selected_workspace(arg)?.as_deref() {
        None | Some(ANY) => Ok(format!("workspaces/{ANY}")),
        Some(name) => Ok(workspace_name(name)?.to_string()),
    }
}

/// The parent of a list of jobs: the experiment of `-w -e`, or any of them.
pub(crate) fn any_experiment(arg: &ExperimentArg) -> Result<String, Error> {
    match selected_experiment(arg)?.as_deref() {
        None | Some(ANY) => Ok(format!(
            "{}/experiments/{ANY}",
            any_workspace(&arg.workspace)?
        )),
        Some(name) => Ok(experiment_name(&arg.workspace, name)?.to_string()),
    }
}

/// The same flags without the default experiment of `trainyard config`: all experiments, unless one
/// is named.
pub(crate) fn every_experiment(arg: &ExperimentArg) -> ExperimentArg {
    ExperimentArg {
        workspace: arg.workspace.clone(),
        experiment: arg.experiment.clone().or_else(|| Some(ANY.to_owned())),
    }
}

/// Whether an experiment is selected, but not its workspace.
pub(crate) fn lacks_workspace(arg: &ExperimentArg) -> Result<bool, Error> {
    let is_short = selected_experiment(arg)?.is_some_and(|name| name != ANY && !name.contains('/'));
    Ok(is_short && selected_workspace(&arg.workspace)?.is_none())
}

/// Whether a parent contains a wildcard.
pub(crate) fn is_any(parent: &str) -> bool {
    parent.split('/').any(|segment| segment == ANY)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arg(workspace: Option<&str>, experiment: Option<&str>) -> ExperimentArg {
        ExperimentArg {
            workspace: WorkspaceArg {
                workspace: workspace.map(Into::into),
            },
            experiment: experiment.map(Into::into),
        }
    }

    #[test]
    fn ids_and_full_names_mean_the_same() {
        let full = "workspaces/w/experiments/e/jobs/j";
        assert_eq!(
            job_name(&arg(Some("w"), Some("e")), "j")
                .unwrap()
                .to_string(),
            full
        );
        assert_eq!(job_name(&arg(None, None), full).unwrap().to_string(), full);
        let with_full_experiment = arg(None, Some("workspaces/w/experiments/e"));
        assert_eq!(
            job_name(&with_full_experiment, "j").unwrap().to_string(),
            full
        );
    }

    #[test]
    fn names_are_taken_as_tables_show_them() {
        let none = arg(None, None);
        let shown = |name: &str| crate::output::text::ids(name);
        let job = "workspaces/w/experiments/e/jobs/j";
        for name in [shown(job), format!("{job}#2")] {
            assert_eq!(job_name(&none, &name).unwrap().to_string(), job, "{name}");
        }
        assert_eq!(reference_to_job(&shown(job)), job);
        let cluster = "workspaces/w/clusters/c";
        let named = cluster_name(&none.workspace, &shown(cluster)).unwrap();
        assert_eq!(named.to_string(), cluster);
        let experiment = "workspaces/w/experiments/e";
        let listed = arg(None, Some(&shown(experiment)));
        assert_eq!(any_experiment(&listed).unwrap(), experiment);
        let server = "workspaces/w/fileServers/f";
        let named = file_server_name(&none.workspace, &shown(server)).unwrap();
        assert_eq!(named.to_string(), server);
        let other: JobName = job.parse().unwrap();
        for given in ["c", "w/c", cluster] {
            let found = reference_to_cluster(&other, given).unwrap();
            assert_eq!(found.to_string(), cluster, "{given}");
        }
        // Too few or too many segments.
        for given in ["workspaces/w", "w/e", "w/e/j/k"] {
            assert!(job_name(&none, given).is_err(), "{given}");
        }
    }

    #[test]
    fn what_is_missing_is_named() {
        let error = job_name(&arg(Some("w"), None), "j").unwrap_err();
        assert!(error.to_string().contains("`-e EXPERIMENT`"), "{error}");
        assert_eq!(error.exit_status(), 2);
        assert!(
            job_name(&arg(None, Some("e")), "j")
                .unwrap_err()
                .to_string()
                .contains("`-w WORKSPACE`")
        );
    }

    #[test]
    fn lists_default_to_all_workspaces_and_experiments() {
        assert_eq!(
            any_experiment(&arg(None, None)).unwrap(),
            "workspaces/-/experiments/-"
        );
        assert_eq!(
            any_experiment(&arg(Some("w"), None)).unwrap(),
            "workspaces/w/experiments/-"
        );
        assert_eq!(
            any_experiment(&arg(Some("w"), Some("e"))).unwrap(),
            "workspaces/w/experiments/e"
        );
        assert!(any_experiment(&arg(None, Some("e"))).is_err());
    }

    #[test]
    fn a_bad_id_is_wrong_usage() {
        assert_eq!(workspace_name("a b").unwrap_err().exit_status(), 2);
    }
}
