//! `trainyard workspace`: create, show, list, update, binding, delete.

mod first_use;
pub(crate) mod host_paths;
mod shares;
mod update;

use clap::{Args, Subcommand};
use prost_types::Timestamp;
use trainyard_proto::v1::{
    ImageBinding, ListWorkspacesRequest, RetentionPolicy, StorageBinding, Workspace,
};
use trainyard_shared::text::duration;
use trainyard_shared::validate;

use crate::args::bindings::{self, image_text, storage_text};
use crate::args::limit::{Limit, time_limit};
use crate::args::scope::{or_only_workspace, selected_workspace, workspace, workspace_name};
use crate::args::{WaitArg, WorkspaceArg, YesArg};
use crate::context::Context;
use crate::error::{Error, refuse};
use crate::output::console::{Console, confirm_delete};
use crate::output::table::{Details, Table};
use crate::output::text::{age, ids, last_segment, now, time};
use crate::wait::deletion;
use update::update;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a workspace
    Create(CreateArgs),
    /// Show the details of a workspace
    Show {
        /// Workspace, if not your default or only one
        #[arg(short, long, alias = "workspace", value_name = "WORKSPACE")]
        name: Option<String>,
    },
    /// List the workspaces
    List,
    /// Change a workspace's defaults, tags, bindings, job retention, share of nodes, or whether
    /// jobs may run as root
    Update(UpdateArgs),
    /// Manage bindings, which map the shares and images in job files to local storage and images
    #[command(subcommand)]
    Binding(BindingCommand),
    /// Delete a workspace and everything in it; running jobs are cancelled first
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct NameArg {
    /// Name of the workspace
    #[arg(short, long, alias = "workspace", value_name = "WORKSPACE")]
    name: String,
}

#[derive(Debug, Default, Args)]
pub(crate) struct SettingsArgs {
    /// Map a file share or blob container in job files to a directory on each node or on a file
    /// server. ACCOUNT/SHARE binds the share of only that account. A URL is
    /// gluster://SERVER/VOLUME, lustre://NID/FILESYSTEM, s3://BUCKET[?endpoint=URL] (with
    /// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY set) or azure://ACCOUNT/CONTAINER (with
    /// AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN). Can be repeated
    #[arg(long, value_name = "SHARE=hostPath:/DIR|SHARE=FILESERVER:/DIR|SHARE=URL", value_parser = bindings::storage)]
    bind_storage: Vec<StorageBinding>,
    /// Bound share or file server that receives the contexts and results of jobs [default: the
    /// first storage that is not an object store]
    #[arg(long, value_name = "STORAGE|none")]
    default_storage: Option<String>,
    /// Map an image in job files to another image, or to `host` to run without a container. Can be
    /// repeated
    #[arg(long, value_name = "IMAGE=host", value_parser = bindings::image)]
    bind_image: Vec<ImageBinding>,
    /// Whether jobs may run as root
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allow_root: Option<bool>,
    /// Retention period, such as 90d: finished jobs expire after this time and are removed once
    /// exported; `none` keeps them. Without this flag or --keep-jobs, a new workspace gets the
    /// schedulers' keep_jobs_for setting (90 days)
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    keep_jobs_for: Option<Limit<prost_types::Duration>>,
    /// Keep at most this many finished jobs, the newest ones; 0 keeps all. Without this flag or
    /// --keep-jobs-for, a new workspace gets the schedulers' keep_jobs setting (100,000)
    #[arg(long, value_name = "COUNT")]
    keep_jobs: Option<u32>,
    /// Fair-share weight, relative to other workspaces, for the nodes that auto-scaling clusters
    /// share [default: 1]
    #[arg(long, value_name = "WEIGHT")]
    weight: Option<u32>,
    /// Number of nodes of each node class that the workspace gets, when its jobs need them, before
    /// other workspaces get their shares. In a shared cluster, the GPUs of that many nodes
    /// [default: 0]
    #[arg(long, value_name = "COUNT")]
    guaranteed_nodes: Option<u32>,
    /// Tag to set; can be repeated
    #[arg(long = "tag", value_name = "KEY=VALUE", value_parser = bindings::tag)]
    tags: Vec<(String, String)>,
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    settings: SettingsArgs,
    #[command(flatten)]
    first_use: first_use::FirstUseArgs,
    /// Free text, kept for compatibility
    #[arg(
        short,
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    location: String,
}

#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    settings: SettingsArgs,
    /// Cluster for jobs that name none: the workspace's own, or one that is shared with it
    /// [default: the workspace's first cluster]
    #[arg(long, value_name = "CLUSTER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    default_cluster: Option<String>,
    /// Remove the binding of a share; can be repeated
    #[arg(long, value_name = "SHARE")]
    unbind_storage: Vec<String>,
    /// Remove the binding of an image; can be repeated
    #[arg(long, value_name = "IMAGE")]
    unbind_image: Vec<String>,
    /// Remove a tag; can be repeated
    #[arg(long, value_name = "KEY")]
    untag: Vec<String>,
}

/// Verbs of bindings.
#[derive(Debug, Subcommand)]
pub(crate) enum BindingCommand {
    /// List the bindings of a workspace
    List(WorkspaceArg),
    /// Create or replace the binding of a share or an image
    Set(BindArgs),
    /// Remove bindings
    Remove(UnbindArgs),
}

#[derive(Debug, Args)]
pub(crate) struct BindArgs {
    #[command(flatten)]
    workspace: WorkspaceArg,
    /// Map a file share or blob container in job files to a directory; can be repeated
    #[arg(long, value_name = "SHARE=hostPath:/DIR|SHARE=FILESERVER:/DIR|SHARE=URL", value_parser = bindings::storage, required_unless_present = "image")]
    storage: Vec<StorageBinding>,
    /// Map an image in job files to another image, or to `host` to run without a container; can be
    /// repeated
    #[arg(long, value_name = "IMAGE=host", value_parser = bindings::image)]
    image: Vec<ImageBinding>,
}

#[derive(Debug, Args)]
pub(crate) struct UnbindArgs {
    #[command(flatten)]
    workspace: WorkspaceArg,
    /// Share whose binding to remove; can be repeated
    #[arg(long, value_name = "SHARE", required_unless_present = "image")]
    storage: Vec<String>,
    /// Image whose binding to remove; can be repeated
    #[arg(long, value_name = "IMAGE")]
    image: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    yes: YesArg,
    #[command(flatten)]
    wait: WaitArg,
}

/// Applies the flags to the policy. `None` if neither is set, so that a new workspace gets the
/// schedulers' default.
fn retention(present: Option<RetentionPolicy>, settings: &SettingsArgs) -> Option<RetentionPolicy> {
    if settings.keep_jobs_for.is_none() && settings.keep_jobs.is_none() {
        return present;
    }
    let mut policy = present.unwrap_or_default();
    if let Some(Limit(age)) = settings.keep_jobs_for {
        policy.max_age = age;
    }
    if let Some(count) = settings.keep_jobs {
        policy.max_finished_jobs = count;
    }
    Some(policy)
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::Create(args) => create(context, args).await?,
        Command::Show { name } => {
            let given = WorkspaceArg { workspace: name };
            let name = selected_workspace(&or_only_workspace(context, &given).await?)?;
            let text =
                "no workspace is selected; pass one of the names in `trainyard workspace list`";
            let name = workspace_name(&name.ok_or_else(|| Error::usage(text))?)?;
            let workspace = context.api()?.get_workspace(name.as_str()).await?;
            context.output().one(&workspace, details)?;
        }
        Command::List => {
            let workspaces = context
                .api()?
                .list(ListWorkspacesRequest::default())
                .await?;
            context
                .output()
                .list(&workspaces, |items| table(items, &now()))?;
        }
        Command::Update(args) => update(context, &args).await?,
        Command::Binding(BindingCommand::List(args)) => {
            let name = workspace(&args)?.to_string();
            let workspace = context.api()?.get_workspace(&name).await?;
            context.output().one(&workspace, bindings_table)?;
        }
        Command::Binding(BindingCommand::Set(args)) => {
            let settings = SettingsArgs {
                bind_storage: args.storage,
                bind_image: args.image,
                ..SettingsArgs::default()
            };
            update(context, &UpdateArgs::of(&args.workspace, settings)?).await?;
        }
        Command::Binding(BindingCommand::Remove(args)) => {
            let wanted = UpdateArgs {
                unbind_storage: args.storage,
                unbind_image: args.image,
                ..UpdateArgs::of(&args.workspace, SettingsArgs::default())?
            };
            update(context, &wanted).await?;
        }
        Command::Delete(args) => {
            let name = workspace_name(&args.name.name)?;
            let api = context.api()?;
            confirm_delete(args.yes.yes, name.as_str())?;
            api.delete_workspace(name.as_str()).await?;
            if args.wait.no_wait {
                return Ok(0);
            }
            deletion::wait(&api, &name, &mut Console::standard()).await?;
            context.output().deleted(name.as_str())?;
        }
    }
    Ok(0)
}

impl UpdateArgs {
    /// An update of only these settings.
    fn of(workspace_arg: &WorkspaceArg, settings: SettingsArgs) -> Result<Self, Error> {
        Ok(Self {
            name: NameArg {
                name: workspace(workspace_arg)?.to_string(),
            },
            settings,
            default_cluster: None,
            unbind_storage: Vec::new(),
            unbind_image: Vec::new(),
            untag: Vec::new(),
        })
    }
}

fn bindings_table(workspace: &Workspace) -> String {
    let mut table = Table::new(&["KIND", "BINDING"]);
    for binding in &workspace.storage_bindings {
        table.row(["storage".to_owned(), storage_text(binding)]);
    }
    for binding in &workspace.image_bindings {
        table.row(["image".to_owned(), image_text(binding)]);
    }
    table.render()
}

async fn create(context: &Context, args: CreateArgs) -> Result<(), Error> {
    let name = workspace_name(&args.name.name)?;
    let workspace = Workspace {
        retention: retention(None, &args.settings),
        location: args.location,
        tags: args.settings.tags.into_iter().collect(),
        storage_bindings: update::with_credentials(args.settings.bind_storage)?,
        default_storage: args.settings.default_storage,
        image_bindings: args.settings.bind_image,
        allow_root: args.settings.allow_root.unwrap_or(false),
        weight: args.settings.weight,
        guaranteed_nodes: args.settings.guaranteed_nodes.unwrap_or(0),
        ..Workspace::default()
    };
    refuse(&validate::workspace(&workspace))?;
    let created = context.api()?.add_workspace(name.id(), workspace).await?;
    shares::warn(&created);
    args.first_use.apply(&context.api()?, &created.name).await?;
    host_paths::check(&context.api()?, &created.name, &created.storage_bindings).await;
    context.output().done("created", &created)
}

fn tags(workspace: &Workspace) -> String {
    // Sorted, whatever map the messages use.
    let mut tags: Vec<String> = workspace
        .tags
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    tags.sort();
    tags.join(",")
}

/// Describes the retention policy.
fn kept(workspace: &Workspace) -> String {
    let policy = workspace.retention.unwrap_or_default();
    let mut parts = Vec::new();
    if let Some(age) = &policy.max_age {
        parts.push(format!("for {}", duration::exact(age)));
    }
    if policy.max_finished_jobs > 0 {
        parts.push(format!("at most {}", policy.max_finished_jobs));
    }
    if parts.is_empty() {
        "kept until they are deleted".to_owned()
    } else {
        format!("kept {}, then exported and removed", parts.join(", "))
    }
}

fn table(workspaces: &[Workspace], now: &Timestamp) -> String {
    let mut table = Table::new(&["NAME", ">STORAGE", ">IMAGES", "ROOT", "TAGS", "AGE"]);
    for workspace in workspaces {
        table.row([
            last_segment(&workspace.name).to_owned(),
            workspace.storage_bindings.len().to_string(),
            workspace.image_bindings.len().to_string(),
            if workspace.allow_root {
                "allowed".to_owned()
            } else {
                "no".to_owned()
            },
            tags(workspace),
            age(workspace.creation_time.as_ref(), now),
        ]);
    }
    table.render()
}

fn details(workspace: &Workspace) -> String {
    let mut details = Details::default();
    details
        .add("Name", &workspace.name)
        .add("Created", time(workspace.creation_time.as_ref()))
        .add("Location", &workspace.location)
        .add("Tags", tags(workspace))
        .add("Finished jobs", kept(workspace))
        .add("Weight", shares::weight(workspace))
        .add("Guaranteed", shares::guaranteed(workspace))
        .add_all("Shares", workspace.shares.iter().map(shares::text))
        .add(
            "Root",
            if workspace.allow_root {
                "jobs may run as root"
            } else {
                "jobs never run as root"
            },
        )
        .add_all(
            "Storage",
            workspace.storage_bindings.iter().map(storage_text),
        )
        .add("Default storage", workspace.default_storage())
        .add("Default cluster", ids(workspace.default_cluster()))
        .add_all("Images", workspace.image_bindings.iter().map(image_text));
    details.render()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::update::{change, changed_paths};
    use super::*;
    use crate::commands::{Arguments, Noun};

    fn parse(line: &str) -> Command {
        let arguments = Arguments::try_parse_from(line.split(' ')).unwrap();
        match arguments.noun {
            Noun::Workspace(command) => command,
            other => panic!("{other:?}"),
        }
    }

    fn update_args(line: &str) -> UpdateArgs {
        match parse(line) {
            Command::Update(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn create_takes_bindings_and_root() {
        let command = parse(
            "trainyard workspace create -n w --bind-storage logs=hostPath:/l --bind-storage data=nfs:/d \
             --bind-image a:b=host --allow-root --tag k=v"
                .replace("             ", "")
                .as_str(),
        );
        let Command::Create(args) = command else {
            panic!()
        };
        assert_eq!(args.settings.bind_storage.len(), 2);
        assert_eq!(args.settings.allow_root, Some(true));
        assert_eq!(args.settings.tags, [("k".to_owned(), "v".to_owned())]);
    }

    #[test]
    fn update_changes_only_what_is_named() {
        let mut workspace = Workspace {
            storage_bindings: vec![bindings::storage("a=hostPath:/1").unwrap()],
            allow_root: true,
            ..Workspace::default()
        };
        let before = workspace.clone();
        let args = update_args(
            "trainyard workspace update -n w --bind-storage b=hostPath:/2 --allow-root=false",
        );
        change(&mut workspace, &args).unwrap();
        assert_eq!(
            changed_paths(&before, &workspace),
            ["storage_bindings", "allow_root"]
        );
        assert_eq!(workspace.storage_bindings.len(), 2);
    }

    #[test]
    fn the_default_retention_applies_only_without_flags() {
        let of = |line: &str| match parse(line) {
            Command::Create(args) => retention(None, &args.settings),
            other => panic!("{other:?}"),
        };
        assert_eq!(of("trainyard workspace create -n w"), None);
        let for_ever = of("trainyard workspace create -n w --keep-jobs-for none");
        assert_eq!(for_ever, Some(RetentionPolicy::default()));
        let shown = |retention| {
            kept(&Workspace {
                retention,
                ..Workspace::default()
            })
        };
        assert_eq!(shown(for_ever), "kept until they are deleted");
        let week = of("trainyard workspace create -n w --keep-jobs-for P7D --keep-jobs 9");
        assert_eq!(
            shown(week),
            "kept for 7d, at most 9, then exported and removed"
        );
    }

    #[test]
    fn removing_an_unknown_binding_lists_the_existing_ones() {
        let mut workspace = Workspace {
            storage_bindings: vec![bindings::storage("a=hostPath:/1").unwrap()],
            ..Workspace::default()
        };
        let args = update_args("trainyard workspace update -n w --unbind-storage x");
        let error = change(&mut workspace, &args).unwrap_err();
        assert!(
            error.to_string().ends_with("existing bindings: a"),
            "{error}"
        );
    }
}
