//! `trainyard complete-names`: prints the resource names that can complete a command line. It prints nothing rather than something wrong,
//! and gives up after a short timeout.

use std::time::Duration;

use clap::Args;
use tokio::time::timeout;
use trainyard_proto::v1::{ListJobsRequest, ListNodeClassesRequest, ListWorkspacesRequest};

use crate::api::Api;
use crate::args::scope::{any_experiment, any_workspace, is_any};
use crate::args::{ExperimentArg, WorkspaceArg};
use crate::context::Context;
use crate::error::Error;
use crate::output::text::{ids, last_segment};
use crate::output::write;

/// How long somebody who has pressed Tab waits at most.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Jobs that are offered: the newest.
const JOBS: u32 = 100;

/// See the head of this file.
#[derive(Debug, Args)]
pub(crate) struct Command {
    /// The words before the word being completed, without the program name
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    words: Vec<String>,
}

/// What a word names.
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
    fn of_noun(noun: &str) -> Option<Self> {
        Some(match noun {
            "workspace" => Self::Workspace,
            "cluster" => Self::Cluster,
            "experiment" => Self::Experiment,
            "job" => Self::Job,
            "node" => Self::Node,
            "node-class" => Self::NodeClass,
            "file-server" => Self::FileServer,
            _ => return None,
        })
    }
}

/// What is to be named after these words; `None`: nothing that schedulers know.
fn wanted(words: &[String]) -> Option<ResourceKind> {
    // Bash has `--name=` as two words.
    let words = match words {
        [before @ .., last] if last == "=" => before,
        words => words,
    };
    let noun = words.first().map_or("", String::as_str);
    // Several jobs may follow one flag.
    let flag = words.iter().rev().find(|word| word.starts_with('-'))?;
    let is_last = words.last() == Some(flag);
    let is_new = words.iter().any(|word| word == "create");
    let kind = match flag.as_str() {
        "-w" | "--workspace" => ResourceKind::Workspace,
        "-e" | "--experiment" => ResourceKind::Experiment,
        "-c" | "--cluster" => ResourceKind::Cluster,
        "-j" | "--job" | "--depends-on" => ResourceKind::Job,
        "--node" => ResourceKind::Node,
        "--nfs" => ResourceKind::FileServer,
        "-n" | "--name" if !is_new => ResourceKind::of_noun(noun)?,
        _ => return None,
    };
    (is_last || kind == ResourceKind::Job && flag != "--depends-on").then_some(kind)
}

/// The value that a flag has on the line.
fn value(words: &[String], short: &str, long: &str) -> Option<String> {
    let place = words
        .iter()
        .position(|word| word == short || word == long)?;
    words.get(place + 1).cloned()
}

/// Prints the names, one a line.
pub(crate) async fn run(context: &Context, command: &Command) -> Result<u8, Error> {
    let Some(kind) = wanted(&command.words) else {
        return Ok(0);
    };
    let names = timeout(TIMEOUT, names(context, kind, &command.words)).await;
    for name in names.into_iter().flatten().flatten() {
        write(&format!("{name}\n"))?;
    }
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
    let shown = |name: &str| match is_any(&parent) {
        true => ids(name),
        false => last_segment(name).to_owned(),
    };
    Ok(match kind {
        ResourceKind::Workspace => {
            let all = api.list(ListWorkspacesRequest::default()).await?;
            all.iter()
                .map(|it| last_segment(&it.name).to_owned())
                .collect()
        }
        ResourceKind::Cluster => {
            let all = api.all_clusters(&parent).await?;
            all.iter().map(|it| shown(&it.name)).collect()
        }
        ResourceKind::Experiment => {
            let all = api.all_experiments(&parent).await?;
            all.iter().map(|it| shown(&it.name)).collect()
        }
        ResourceKind::FileServer => {
            let all = api.all_file_servers(&parent).await?;
            all.iter().map(|it| shown(&it.name)).collect()
        }
        ResourceKind::Node => {
            let all = api.all_nodes("").await?;
            all.iter()
                .map(|it| last_segment(&it.name).to_owned())
                .collect()
        }
        ResourceKind::NodeClass => {
            let all = api.list(ListNodeClassesRequest::default()).await?;
            all.iter()
                .map(|it| last_segment(&it.name).to_owned())
                .collect()
        }
        ResourceKind::Job => jobs(&api, any_experiment(&scope)?).await?,
    })
}

/// The newest jobs: nobody types those of last year.
async fn jobs(api: &Api, parent: String) -> Result<Vec<String>, Error> {
    let is_any = is_any(&parent);
    let request = ListJobsRequest {
        parent,
        order_by: "creation_time desc".to_owned(),
        page_size: JOBS,
        ..ListJobsRequest::default()
    };
    let jobs = api.list_jobs(request).await?.jobs;
    let shown = jobs.iter().map(|job| match is_any {
        true => ids(&job.name),
        false => last_segment(&job.name).to_owned(),
    });
    Ok(shown.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_named_follows_from_the_flag_and_the_noun() {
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
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(wanted(&words), kind, "{line}");
        }
    }
}
