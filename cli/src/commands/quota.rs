//! `trainyard usage quota`: shows and sets quotas.

use clap::{Args, Subcommand, ValueEnum};
use prost_types::FieldMask;
use trainyard_proto::v1::{
    GpuModelLimits, PreviewChangeRequest, Quota, SchedulingPriority, UpdateQuotaRequest, UserLimits,
};
use trainyard_shared::job::hardware::is_model;
use trainyard_shared::names::QuotaName;
use trainyard_shared::text::duration;
use trainyard_shared::validate;

use super::goodput::number;
use super::impact::{self, DryRunArg, Preview};
use crate::api::Api;
use crate::args::WorkspaceArg;
use crate::args::limit::{Limit, limit};
use crate::args::scope::workspace_name;
use crate::context::Context;
use crate::error::{Error, refuse};
use crate::output::changes;
use crate::output::console::warn;
use crate::output::table::Details;
use crate::output::text::count;

/// Verbs of limits.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the quotas of a workspace, or of the whole installation
    Show(WorkspaceArg),
    /// Set quotas for a workspace, or for the whole installation; `none` removes a limit
    Set(SetArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    workspace: WorkspaceArg,
    /// Maximum number of clusters
    #[arg(long, value_name = "COUNT|none", value_parser = limit::<u32>)]
    clusters: Option<Limit<u32>>,
    /// Maximum number of nodes, counted by the target or maximum size of each cluster
    #[arg(long, value_name = "COUNT|none", value_parser = limit::<u32>)]
    nodes: Option<Limit<u32>>,
    /// Maximum number of GPUs that jobs use at the same time
    #[arg(long, value_name = "COUNT|none", value_parser = limit::<u32>)]
    gpus: Option<Limit<u32>>,
    /// Apply --gpus only to the GPUs whose model contains this text, such as H100
    #[arg(long, value_name = "MODEL", requires = "gpus")]
    gpu_model: Option<String>,
    /// Maximum number of running jobs
    #[arg(long, value_name = "COUNT|none", value_parser = limit::<u32>)]
    running_jobs: Option<Limit<u32>>,
    /// Maximum number of queued jobs
    #[arg(long, value_name = "COUNT|none", value_parser = limit::<u32>)]
    queued_jobs: Option<Limit<u32>>,
    /// Maximum size of a user's jobs, with their scripts and variables, in MiB; for each user
    /// unless --user is given
    #[arg(long, value_name = "MIB|none", value_parser = limit::<u32>)]
    stored_mib: Option<Limit<u32>>,
    /// Maximum GPU-hours per period
    #[arg(long, value_name = "HOURS|none", value_parser = limit::<f64>)]
    gpu_hours: Option<Limit<f64>>,
    /// Length of the period for --gpu-hours, such as 30d
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    period: Option<prost_types::Duration>,
    /// Apply --gpus, --running-jobs and --queued-jobs to each user separately
    #[arg(long, conflicts_with_all = SHARED_ONLY)]
    each_user: bool,
    /// Apply --gpus, --running-jobs, --queued-jobs, --stored-mib and --max-priority to this user;
    /// `none` restores the --each-user limit
    #[arg(long, value_name = "USER", conflicts_with = "each_user", conflicts_with_all = SHARED_ONLY)]
    user: Option<String>,
    /// Highest priority that users may request; operators are exempt [default: high]
    #[arg(long, value_enum, value_name = "PRIORITY")]
    max_priority: Option<MaxPriority>,
    #[command(flatten)]
    dry_run: DryRunArg,
}

/// Flags whose limits cannot be set for users.
const SHARED_ONLY: [&str; 4] = ["clusters", "nodes", "gpu_hours", "period"];

/// See [`SetArgs`].
#[derive(Debug, Clone, Copy, ValueEnum)]
enum MaxPriority {
    // High priority is refused.
    Normal,
    // High priority is allowed, even if a wider limit refuses it.
    High,
    // Removes the setting.
    None,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), Error> {
    let args = match command {
        Command::Set(args) => args,
        Command::Show(args) => {
            let name = quota_name(&args)?.to_string();
            let quota = context.api()?.get_quota(&name).await?;
            return context.output().one(&quota, quota_details);
        }
    };
    let (mut quota, paths) = wanted(&args)?;
    refuse(&validate::quota(&quota))?;
    let api = context.api()?;
    let before = api.get_quota(&quota.name).await?;
    if let Some(model) = &args.gpu_model {
        // The map is replaced as a whole, so a concurrent change must not be overwritten.
        (quota.etag, quota.gpu_models) = (before.etag.clone(), before.gpu_models.clone());
        limit_model(&mut quota, model, &args);
        warn_of_unknown_model(&api, model).await;
    }
    let request = UpdateQuotaRequest {
        quota: Some(quota),
        update_mask: Some(FieldMask { paths }),
    };
    let preview = PreviewChangeRequest {
        update_quota: Some(request.clone()),
        ..PreviewChangeRequest::default()
    };
    let Preview::Proceed(affected) = args.dry_run.preview(context, preview).await? else {
        return Ok(());
    };
    let updated = api.update_quota(request).await?;
    impact::warn(&affected);
    let changes = changes::between(&before, &updated, |key| key != "etag");
    context.output().one(&updated, |quota| {
        format!(
            "{}\n{}",
            changes::describe(&quota.name, &changes),
            quota_details(quota)
        )
    })
}

/// Sets or removes the limit that `--gpus` gives for one model.
fn limit_model(quota: &mut Quota, model: &str, args: &SetArgs) {
    let known = quota
        .gpu_models
        .keys()
        .find(|known| known.eq_ignore_ascii_case(model));
    let model = known.map_or(model, String::as_str).to_owned();
    let (limits, gpus) = (
        quota.gpu_models.entry(model).or_default(),
        args.gpus.and_then(|it| it.0),
    );
    match &args.user {
        Some(user) => {
            limits.users.remove(user);
            limits.users.extend(gpus.map(|gpus| (user.clone(), gpus)));
        }
        None if args.each_user => limits.each_user = gpus,
        None => limits.gpus = gpus,
    }
    quota
        .gpu_models
        .retain(|_, limits| *limits != GpuModelLimits::default());
}

/// The limit is kept, because such nodes may join later.
async fn warn_of_unknown_model(api: &Api, model: &str) {
    let nodes = api.all_nodes("").await.unwrap_or_default();
    let mut gpus = nodes
        .iter()
        .flat_map(|node| &node.inventory)
        .flat_map(|it| &it.gpus);
    if !gpus.any(|gpu| is_model(&gpu.model, model)) {
        warn(&[format!(
            "no node has a GPU whose model contains {model}; `trainyard node show` lists the models"
        )]);
    }
}

fn quota_name(arg: &WorkspaceArg) -> Result<QuotaName, Error> {
    match arg.workspace.as_deref() {
        None => Ok(QuotaName::total()),
        Some(name) => format!("{}/quota", workspace_name(name)?)
            .parse()
            .map_err(Error::usage),
    }
}

/// The limits that flags name, and their paths.
fn wanted(args: &SetArgs) -> Result<(Quota, Vec<String>), Error> {
    let mut quota = Quota {
        name: quota_name(&args.workspace)?.to_string(),
        ..Quota::default()
    };
    let mut paths = Vec::new();
    let mut named = |path: &str, is_set: bool| {
        if is_set {
            paths.push(path.to_owned());
        }
    };
    named("clusters", args.clusters.is_some());
    named("nodes", args.nodes.is_some());
    let users = if args.user.is_some() {
        "users."
    } else {
        "each_user."
    };
    let is_for_users = args.each_user || args.user.is_some();
    let scope = if is_for_users { users } else { "" };
    let gpus_of_any_model = args.gpus.filter(|_| args.gpu_model.is_none());
    named(&format!("{scope}gpus"), gpus_of_any_model.is_some());
    named("gpu_models", args.gpu_model.is_some());
    named(&format!("{scope}running_jobs"), args.running_jobs.is_some());
    named(&format!("{users}max_priority"), args.max_priority.is_some());
    named(&format!("{scope}queued_jobs"), args.queued_jobs.is_some());
    named(&format!("{users}stored_mib"), args.stored_mib.is_some());
    named("gpu_hours", args.gpu_hours.is_some());
    named("gpu_hours_period", args.period.is_some());
    if paths.is_empty() {
        return Err(Error::usage(
            "nothing to set: pass --clusters, --nodes, --gpus, --running-jobs, --queued-jobs, --stored-mib, --gpu-hours, --period or --max-priority",
        ));
    }
    quota.clusters = args.clusters.and_then(|limit| limit.0);
    quota.nodes = args.nodes.and_then(|limit| limit.0);
    let mut limits = UserLimits::default();
    let (gpus, running_jobs, queued_jobs) = if is_for_users {
        (
            &mut limits.gpus,
            &mut limits.running_jobs,
            &mut limits.queued_jobs,
        )
    } else {
        (
            &mut quota.gpus,
            &mut quota.running_jobs,
            &mut quota.queued_jobs,
        )
    };
    *gpus = gpus_of_any_model.and_then(|limit| limit.0);
    *running_jobs = args.running_jobs.and_then(|limit| limit.0);
    *queued_jobs = args.queued_jobs.and_then(|limit| limit.0);
    limits.stored_mib = args.stored_mib.and_then(|limit| limit.0);
    limits.set_max_priority(match args.max_priority {
        Some(MaxPriority::Normal) => SchedulingPriority::Normal,
        Some(MaxPriority::High) => SchedulingPriority::High,
        Some(MaxPriority::None) | None => SchedulingPriority::Unspecified,
    });
    match &args.user {
        Some(user) => quota.users.extend([(user.clone(), limits)]),
        None => quota.each_user = (limits != UserLimits::default()).then_some(limits),
    }
    quota.gpu_hours = args.gpu_hours.and_then(|limit| limit.0);
    quota.gpu_hours_period = args.period;
    Ok((quota, paths))
}

fn quota_details(quota: &Quota) -> String {
    let count = |limit: Option<u32>| limit.map_or_else(|| "no limit".to_owned(), |n| n.to_string());
    let mut details = Details::default();
    details
        .add("Name", &quota.name)
        .add("Clusters", count(quota.clusters))
        .add("Nodes", count(quota.nodes))
        .add("GPUs", count(quota.gpus))
        .add("Running jobs", count(quota.running_jobs))
        .add("Queued jobs", count(quota.queued_jobs))
        .add(
            "GPU-hours",
            quota
                .gpu_hours
                .map_or_else(|| "no limit".to_owned(), number),
        )
        .add(
            "Period",
            quota
                .gpu_hours_period
                .as_ref()
                .map_or_else(|| "30d".to_owned(), duration::exact),
        )
        .add(
            "Each user",
            quota.each_user.as_ref().map(user_text).unwrap_or_default(),
        );
    for (user, limits) in &quota.users {
        details.add(&format!("User {user}"), user_text(limits));
    }
    for (model, limits) in &quota.gpu_models {
        let each = limits.each_user.map(|gpus| format!("{gpus} for each user"));
        let users = limits
            .users
            .iter()
            .map(|(user, gpus)| format!("{gpus} for {user}"));
        let all: Vec<String> = limits
            .gpus
            .map(|it| it.to_string())
            .into_iter()
            .chain(each)
            .chain(users)
            .collect();
        details.add(&format!("{model} GPUs"), all.join(", "));
    }
    details.render()
}

fn user_text(limits: &UserLimits) -> String {
    let priority = match limits.max_priority() {
        SchedulingPriority::Unspecified => None,
        SchedulingPriority::High => Some("priority up to high".to_owned()),
        SchedulingPriority::Normal | SchedulingPriority::Low => {
            Some("priority up to normal".to_owned())
        }
    };
    let parts = [
        limits.gpus.map(|gpus| count(gpus.into(), "GPU")),
        limits
            .running_jobs
            .map(|jobs| count(jobs.into(), "running job")),
        limits
            .queued_jobs
            .map(|jobs| count(jobs.into(), "queued job")),
        limits.stored_mib.map(|mib| format!("{mib} MiB of jobs")),
        priority,
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::{Arguments, Noun, usage};

    fn set_args(line: &str) -> SetArgs {
        let line = format!("trainyard usage quota set {line}");
        match Arguments::try_parse_from(line.split_whitespace())
            .unwrap()
            .noun
        {
            Noun::Usage(usage::Command::Quota(Command::Set(args))) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_named_limits_change_and_none_removes_a_limit() {
        let (quota, paths) = wanted(&set_args("-w w --gpus 8 --nodes none")).unwrap();
        assert_eq!(quota.name, "workspaces/w/quota");
        assert_eq!(paths, ["nodes", "gpus"]);
        assert_eq!((quota.gpus, quota.nodes), (Some(8), None));
        assert!(wanted(&set_args("")).is_err(), "nothing to set");
        assert_eq!(wanted(&set_args("--gpus 1")).unwrap().0.name, "quota");
    }

    #[test]
    fn limits_for_users_leave_the_shared_ones_alone() {
        let (quota, paths) = wanted(&set_args("--each-user --gpus 8 --running-jobs none")).unwrap();
        assert_eq!(paths, ["each_user.gpus", "each_user.running_jobs"]);
        assert_eq!((quota.gpus, quota.each_user.unwrap().gpus), (None, Some(8)));
        let (quota, paths) = wanted(&set_args("--user ann --gpus 2 --max-priority high")).unwrap();
        assert_eq!(paths, ["users.gpus", "users.max_priority"]);
        assert_eq!(
            user_text(&quota.users["ann"]),
            "2 GPUs, priority up to high"
        );
        let (quota, paths) = wanted(&set_args("--gpus 2 --max-priority normal")).unwrap();
        assert_eq!(paths, ["gpus", "each_user.max_priority"]);
        assert_eq!((quota.gpus, quota.each_user.unwrap().gpus), (Some(2), None));
        let (quota, paths) =
            wanted(&set_args("--each-user --queued-jobs 5 --stored-mib 2")).unwrap();
        assert_eq!(paths, ["each_user.queued_jobs", "each_user.stored_mib"]);
        let limits = quota.each_user.unwrap();
        assert_eq!(
            (quota.queued_jobs, limits.queued_jobs, limits.stored_mib),
            (None, Some(5), Some(2))
        );
        for scope in ["--each-user", "--user=ann"] {
            let line = ["trainyard", "usage", "quota", "set", scope, "--nodes=1"];
            assert!(Arguments::try_parse_from(line).is_err(), "{scope}");
        }
    }

    #[test]
    fn a_model_has_its_own_limits() {
        let mut quota = Quota::default();
        for line in [
            "H100 --gpus 8",
            "h100 --gpus 2 --each-user",
            "H100 --gpus 4 --user ann",
            "H100 --gpus none",
        ] {
            let args = set_args(&format!("--gpu-model {line}"));
            assert_eq!(wanted(&args).unwrap().1, ["gpu_models"]);
            limit_model(&mut quota, args.gpu_model.as_ref().unwrap(), &args);
        }
        assert!(quota_details(&quota).ends_with("2 for each user, 4 for ann\n"));
        assert_eq!(quota.gpu_models["H100"].gpus, None);
    }
}
