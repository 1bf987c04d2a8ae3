//! `trainyard complete-names`: prints the resource names that can complete a command line. It
//! prints nothing rather than something wrong, and gives up after a short timeout.

use std::time::Duration;

use clap::Args;
use tokio::time::timeout;
use trainyard_proto::v1::{ListJobsRequest, ListNodeClassesRequest, ListWorkspacesRequest};

use crate::api::Api;
use crate::args::bare_names::Scan;
use crate::args::scope::{any_experiment, any_workspace, is_any};
use crate::args::{ExperimentArg, WorkspaceArg};
use crate::context::Context;
use crate::error::Error;
use crate::output::text::{ids, last_segment, short_name};
use crate::output::{Resource, write_lines};

/// The longest wait after the user presses Tab.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How many of the newest jobs are offered.
const JOBS: u32 = 100;

#[derive(Debug, Args)]
pub(crate) struct Command {
    /// The words before the word being completed, without the program name
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    words: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResourceKind {
    Workspace,
    Cluster,
    Experiment,
    Job,
    Node,
    NodeClass,
    FileServer,
}

impl ResourceKind {
    /// By the placeholder that `--help` shows for the name.
    fn of_placeholder(placeholder: &str) -> Option<Self> {
        Some(match placeholder {
            "WORKSPACE" => Self::Workspace,
            "CLUSTER" => Self::Cluster,
            "EXPERIMENT" => Self::Experiment,
            "JOB" => Self::Job,
            "NODE" => Self::Node,
            "CLASS" => Self::NodeClass,
            "FILESERVER" => Self::FileServer,
            _ => return None,
        })
    }
}

/// The kind of resource name that may follow these words, if any.
fn wanted(grammar: &clap::Command, words: &[String]) -> Option<ResourceKind> {
    // Bash splits `--name=` into two words.
    let words = match words {
        [before @ .., last] if last == "=" => before,
        words => words,
    };
    let scan = Scan::new(grammar, words);
    if let Some(flag) = scan.next_name() {
        let is_new = scan.verbs().last() == Some(&"create");
        return ResourceKind::of_placeholder(flag.get_value_names()?.first()?).filter(|_| !is_new);
    }
    Some(match words.last()?.as_str() {
        "-w" | "--workspace" => ResourceKind::Workspace,
        "-e" | "--experiment" => ResourceKind::Experiment,
        "-c" | "--cluster" => ResourceKind::Cluster,
        "--depends-on" => ResourceKind::Job,
        "--node" => ResourceKind::Node,
        "--nfs" => ResourceKind::FileServer,
        _ => return None,
    })
}

/// The value that a flag has on the line.
fn value(words: &[String], short: &str, long: &str) -> Option<String> {
    let place = words
        .iter()
        .position(|word| word == short || word == long)?;
    words.get(place + 1).cloned()
}

/// Prints the names, one a line.
pub(crate) async fn run(
    context: &Context,
    command: &Command,
    grammar: &clap::Command,
) -> Result<u8, Error> {
    let Some(kind) = wanted(grammar, &command.words) else {
        return Ok(0);
    };
    let names = timeout(TIMEOUT, names(context, kind, &command.words)).await;
    write_lines(names.into_iter().flatten().flatten())?;
    Ok(0)
}

async fn names(
    context: &Context,
    kind: ResourceKind,
    words: &[String],
) -> Result<Vec<String>, Error> {
    let api = context.api()?;
    let scope = ExperimentArg {
        workspace: WorkspaceArg {
            workspace: value(words, "-w", "--workspace")
                .or_else(|| std::env::var("TRAINYARD_WORKSPACE").ok()),
        },
        experiment: value(words, "-e", "--experiment")
            .or_else(|| std::env::var("TRAINYARD_EXPERIMENT").ok()),
    };
    let parent = any_workspace(&scope.workspace)?;
    Ok(match kind {
        ResourceKind::Workspace => {
            shown(&api.list(ListWorkspacesRequest::default()).await?, &parent)
        }
        ResourceKind::Cluster => shown(&api.all_clusters(&parent).await?, &parent),
        ResourceKind::Experiment => shown(&api.all_experiments(&parent).await?, &parent),
        ResourceKind::FileServer => shown(&api.all_file_servers(&parent).await?, &parent),
        ResourceKind::Node => shown(&api.all_nodes("").await?, &parent),
        ResourceKind::NodeClass => {
            shown(&api.list(ListNodeClassesRequest::default()).await?, &parent)
        }
        ResourceKind::Job => jobs(&api, any_experiment(&scope)?).await?,
    })
}

fn shown(resources: &[impl Resource], parent: &str) -> Vec<String> {
    let names = resources.iter().map(Resource::resource_name);
    names.map(|name| short_name(name, is_any(parent))).collect()
}

/// The names of the newest jobs.
async fn jobs(api: &Api, parent: String) -> Result<Vec<String>, Error> {
    let request = ListJobsRequest {
        parent,
        order_by: "creation_time desc".to_owned(),
        page_size: JOBS,
        ..ListJobsRequest::default()
    };
    let jobs = api.list_jobs(request).await?.jobs;
    let is_shared = |id: &str| {
        jobs.iter()
            .filter(|job| last_segment(&job.name) == id)
            .count()
            > 1
    };
    let shown = jobs.iter().map(|job| match last_segment(&job.name) {
        id if is_shared(id) => ids(&job.name),
        id => id.to_owned(),
    });
    Ok(shown.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_resource_kind_follows_from_the_flag_and_the_subcommand() {
        for (line, kind) in [
            ("job show -n", Some(ResourceKind::Job)),
            ("job wait -n a b", Some(ResourceKind::Job)),
            ("node show --name", Some(ResourceKind::Node)),
            ("node show --name =", Some(ResourceKind::Node)),
            ("job list -w", Some(ResourceKind::Workspace)),
            ("job list -w demo", None),
            ("run -c", Some(ResourceKind::Cluster)),
            (
                "job create -f job.yaml --depends-on",
                Some(ResourceKind::Job),
            ),
            ("job create -n", None),
            ("job create -f", None),
            ("job", None),
            ("logs -f", Some(ResourceKind::Job)),
            ("logs a", None),
            ("logs --tail", None),
            ("cancel a", Some(ResourceKind::Job)),
            ("cluster show -w lab", Some(ResourceKind::Cluster)),
            ("node token delete", None),
            ("run", None),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let grammar = <crate::commands::Arguments as clap::CommandFactory>::command();
            assert_eq!(wanted(&grammar, &words), kind, "{line}");
        }
    }
}
