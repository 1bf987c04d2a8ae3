//! `trainyard cluster`: create, show, list, update, resize, auto-scale, policy, share, unshare,
//! node, delete.

mod create;
mod idle_gpus;
mod limits;
mod name;
mod policy;
mod queue;
mod request;
mod scale;
mod share;
mod show;
mod update;

use clap::{Args, Subcommand};
use trainyard_proto::v1::{
    Cluster, ClusterQueue, DeleteClusterRequest, DeleteClusterResponse, GetClusterQueueRequest,
};

use crate::args::scope::{any_workspace, cluster_name, is_any, workspace_for};
use crate::args::{Format, WaitArg, WorkspaceArg, YesArg};
use crate::commands::node;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, confirm_delete, note};
use crate::output::text::{count, now};
use crate::wait::deletion;
use name::NameArg;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a cluster from nodes in the pool
    Create(Box<create::CreateArgs>),
    /// Show the details and the queue of a cluster
    Show(NameArg),
    /// List the clusters that a workspace owns or that are shared with it, or all clusters
    List(WorkspaceArg),
    /// Change a cluster's size, queue order, preemption, or defaults and limits for jobs. Settings
    /// that you do not name stay as they are
    Update(Box<update::UpdateArgs>),
    /// Give a cluster a fixed number of nodes, or all
    Resize(scale::ResizeArgs),
    /// Scale a cluster automatically with its jobs
    AutoScale(scale::AutoScaleArgs),
    /// Replace the scheduling policy: queue options that you omit are reset, unless you pass only
    /// limits. To change single settings, use `cluster update`
    Policy(Box<policy::PolicyArgs>),
    /// Allow other workspaces to run jobs on a cluster
    Share(share::ShareArgs),
    /// Stop sharing a cluster with workspaces; their running jobs continue, and their queued jobs
    /// are held
    Unshare(share::ShareArgs),
    /// List the nodes of a cluster
    #[command(subcommand)]
    Node(NodeCommand),
    /// Delete a cluster and return its nodes to the pool
    Delete(DeleteArgs),
}

/// Verbs of the nodes of a cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes of a cluster with their states and the reasons for them
    List(ClusterArg),
}

#[derive(Debug, Args)]
pub(crate) struct ClusterArg {
    #[command(flatten)]
    workspace: WorkspaceArg,
    /// Name of the cluster
    #[arg(short, long, alias = "name", short_alias = 'n', value_name = "CLUSTER")]
    cluster: String,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    name: NameArg,
    /// Delete the cluster even if it has unfinished jobs: queued jobs fail and running jobs are
    /// cancelled
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    yes: YesArg,
    #[command(flatten)]
    wait: WaitArg,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::Create(args) => create::run(context, *args).await?,
        Command::Update(args) => update::run(context, &args).await?,
        Command::Resize(args) => scale::resize(context, &args).await?,
        Command::AutoScale(args) => scale::auto_scale(context, &args).await?,
        Command::Policy(args) => policy::run(context, &args).await?,
        Command::Share(args) => share::share(context, &args).await?,
        Command::Unshare(args) => share::unshare(context, &args).await?,
        Command::Node(NodeCommand::List(args)) => {
            let within = workspace_for(context, &args.workspace, &args.cluster).await?;
            let name = cluster_name(&within, &args.cluster)?;
            let api = context.api()?;
            let cluster = share::find(&api, &name).await?.name;
            let nodes = api.all_nodes(&format!("cluster = \"{cluster}\"")).await?;
            context.output().list(&nodes, node::table)?;
        }
        Command::Show(args) => {
            let name = args.find(context).await?;
            let api = context.api()?;
            let cluster = share::find(&api, &name).await?;
            let mut queue = ClusterQueue::default();
            let mut warnings = String::new();
            if context.output().format() == Format::Table {
                let request = GetClusterQueueRequest {
                    name: cluster.name.clone(),
                    ..GetClusterQueueRequest::default()
                };
                // The cluster is shown even if its queue cannot be read.
                queue = api.get_cluster_queue(request).await.unwrap_or_default();
                // Not every user may list nodes.
                let nodes = api
                    .all_nodes(&format!("cluster = \"{}\"", cluster.name))
                    .await;
                warnings = show::differences(&nodes.unwrap_or_default(), &now());
            }
            context.output().one(&cluster, |cluster| {
                show::details(cluster) + &warnings + &queue::text(&queue, &now())
            })?;
        }
        Command::List(args) => {
            let parent = any_workspace(&args)?;
            let clusters = context.api()?.all_clusters(&parent).await?;
            let is_shared = |it: &Cluster| it.shared_with.contains(&parent);
            let several_workspaces = is_any(&parent) || clusters.iter().any(is_shared);
            context.output().list(&clusters, |items| {
                show::table(items, several_workspaces, &now())
            })?;
        }
        Command::Delete(args) => {
            let name = cluster_name(&args.name.workspace, &args.name.name)?;
            let api = context.api()?;
            confirm_delete(args.yes.yes, name.as_str())?;
            let request = DeleteClusterRequest {
                name: name.to_string(),
                force: args.force,
                ..DeleteClusterRequest::default()
            };
            let users = share::defaults_to(&api, name.as_str()).await;
            if let Some(answer) = api.delete_cluster(request).await? {
                tell(&answer);
            }
            share::name_new_defaults(&api, &users).await;
            if args.wait.no_wait {
                return Ok(0);
            }
            deletion::wait(&api, &name, &mut Console::standard()).await?;
            context.output().deleted(name.as_str())?;
        }
    }
    Ok(0)
}

/// Reports how many jobs the deletion failed or cancelled.
fn tell(answer: &DeleteClusterResponse) {
    let DeleteClusterResponse {
        failed_queued_jobs,
        terminated_running_jobs,
        jobs,
    } = answer;
    if failed_queued_jobs + terminated_running_jobs == 0 {
        return;
    }
    note(&format!(
        "{} failed, {} being cancelled:",
        count(*failed_queued_jobs, "queued job"),
        count(*terminated_running_jobs, "running job")
    ));
    for job in jobs {
        note(&format!("  {job}"));
    }
}
