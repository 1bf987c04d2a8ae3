//! `trainyard usage`: shows usage against quotas and accounting reports, and sets quotas.

use clap::{Args, Subcommand, ValueEnum};
use prost_types::{FieldMask, Timestamp};
use trainyard_proto::v1::{
    ListUsagesRequest, Quota, ReportUsageRequest, ReportUsageResponse, SchedulingPriority,
    UpdateQuotaRequest, Usage, UsageGrouping, UsageRow, UserLimits,
};
use trainyard_shared::job::goodput::{Part, PerPart, parts};
use trainyard_shared::names::QuotaName;
use trainyard_shared::text::duration;
use trainyard_shared::text::json::to_json;
use trainyard_shared::text::time::from_seconds;
use trainyard_shared::validate;

use super::goodput::{self, number};
use super::usage_history::{self, HistoryArgs};
use crate::api::errors::{describe, missing_reader};
use crate::args::limit::{Limit, limit};
use crate::args::scope::workspace_name;
use crate::args::{Format, WorkspaceArg};
use crate::context::Context;
use crate::error::{Error, refuse};
use crate::output::console::note;
use crate::output::table::{Details, Table};
use crate::output::text::{count, time};
use crate::output::{write, write_lines};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show current usage against each quota: for one workspace, for each workspace (`-w -`), or in
    /// total
    List(WorkspaceArg),
    /// Report the GPU-hours and node-hours used in a period, and how the GPU-hours were spent
    Report(ReportArgs),
    /// Show allocation, use and queue length over time, for up to 90 days
    History(HistoryArgs),
    /// Show which jobs hold GPUs, and whether those GPUs are idle
    Gpus(WorkspaceArg),
    /// Show or set quotas (limits)
    #[command(subcommand)]
    Quota(QuotaCommand),
}

/// Verbs of limits.
#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Show the quotas of a workspace, or of the whole installation
    Show(WorkspaceArg),
    /// Set quotas for a workspace, or for the whole installation; `none` removes a limit
    Set(SetArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ReportArgs {
    #[command(flatten)]
    workspace: WorkspaceArg,
    /// How to group the rows
    #[arg(long, value_enum, default_value_t)]
    by: GroupBy,
    /// Start of the period, such as 2026-11-01 (a day in UTC) or 2026-11-01T12:00 (local time)
    /// [default: the oldest record]
    #[arg(long, value_name = "TIME", value_parser = crate::args::time::report_boundary)]
    from: Option<Timestamp>,
    /// End of the period, exclusive [default: now]
    #[arg(long, value_name = "TIME", value_parser = crate::args::time::report_boundary)]
    to: Option<Timestamp>,
    /// Report on one calendar month in UTC, such as 2026-11
    #[arg(long, value_name = "MONTH", value_parser = month, conflicts_with_all = ["from", "to"])]
    month: Option<std::ops::Range<i64>>,
    /// Print the report as CSV
    #[arg(long)]
    csv: bool,
}

/// See [`ReportArgs`].
#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub(crate) enum GroupBy {
    // One row per workspace.
    #[default]
    Workspace,
    // One row per experiment.
    Experiment,
    // One row per job.
    Job,
    // One row per user.
    User,
    // One row per GPU model.
    #[value(alias = "model")]
    GpuModel,
    // One row per calendar month.
    Month,
    // One row per day.
    Day,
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

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let is_site_wide = |status: &tonic::Status| {
        missing_reader(status).is_some_and(|(_, workspace)| workspace.is_empty())
    };
    match execute(context, command).await {
        Err(Error::Remote(status)) if is_site_wide(&status) => Err(Error::failure(format!(
            "{}\nto see only a workspace in which you have a role, pass `-w WORKSPACE`",
            describe(&status)
        ))),
        result => result,
    }
}

async fn execute(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::List(args) => {
            let request = ListUsagesRequest {
                parent: match args.workspace.as_deref() {
                    None => String::new(),
                    Some("-") => "workspaces/-".to_owned(),
                    Some(name) => workspace_name(name)?.to_string(),
                },
            };
            let api = context.api()?;
            let mut usages = api.list_usages(request).await?.usages;
            // Only readers of the whole site get its totals.
            if usages.is_empty() && args.workspace.is_none() {
                let parent = "workspaces/-".to_owned();
                usages = api.list_usages(ListUsagesRequest { parent }).await?.usages;
            }
            match context.output().format() {
                Format::Table => write(&usages_table(&usages))?,
                Format::Name => write_lines(usages.iter().map(|usage| &usage.name))?,
                Format::Json | Format::Yaml => context
                    .output()
                    .value(&usages.iter().map(to_json).collect())?,
            }
        }
        Command::Report(args) => report(context, args).await?,
        Command::History(args) => usage_history::history(context, args).await?,
        Command::Gpus(args) => usage_history::gpus(context, &args).await?,
        Command::Quota(QuotaCommand::Show(args)) => {
            let name = quota_name(&args)?.to_string();
            let quota = context.api()?.get_quota(&name).await?;
            context.output().one(&quota, quota_details)?;
        }
        Command::Quota(QuotaCommand::Set(args)) => {
            let (quota, paths) = wanted(&args)?;
            refuse(&validate::quota(&quota))?;
            let request = UpdateQuotaRequest {
                quota: Some(quota),
                update_mask: Some(FieldMask { paths }),
            };
            let updated = context.api()?.update_quota(request).await?;
            context.output().one(&updated, quota_details)?;
        }
    }
    Ok(0)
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
    named(&format!("{scope}gpus"), args.gpus.is_some());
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
    *gpus = args.gpus.and_then(|limit| limit.0);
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

async fn report(context: &Context, args: ReportArgs) -> Result<(), Error> {
    let group_by = match args.by {
        GroupBy::Workspace => UsageGrouping::Workspace,
        GroupBy::Experiment => UsageGrouping::Experiment,
        GroupBy::Job => UsageGrouping::Job,
        GroupBy::User => UsageGrouping::User,
        GroupBy::GpuModel => UsageGrouping::GpuModel,
        GroupBy::Month => UsageGrouping::Month,
        GroupBy::Day => UsageGrouping::Day,
    };
    let month = args.month.as_ref();
    let request = ReportUsageRequest {
        start_time: args.from.or(month.map(|month| from_seconds(month.start))),
        end_time: args.to.or(month.map(|month| from_seconds(month.end))),
        group_by: group_by.into(),
        parent: usage_history::parent(&args.workspace)?,
    };
    let report = context.api()?.report_usage(request).await?;
    if let Some(since) = &report.complete_since {
        note(&format!(
            "the report is incomplete: records that ended before {} were dropped",
            time(Some(since))
        ));
    }
    if report.only_readable_workspaces {
        note("the report covers only the workspaces that you can read");
    }
    if args.csv {
        return write(&csv(&report));
    }
    match context.output().format() {
        Format::Table => write(&report_table(&report)),
        Format::Name => write_lines(report.rows.iter().map(|row| &row.name)),
        Format::Json | Format::Yaml => context.output().value(&to_json(&report)),
    }
}

fn month(text: &str) -> Result<std::ops::Range<i64>, &'static str> {
    let first = trainyard_shared::text::time::parse(&format!("{text}-01")).ok();
    let first = first.filter(|_| text.len() == "2026-11".len());
    first
        .and_then(|first| trainyard_shared::text::time::month_of(first.seconds))
        .ok_or("write a year and a month, such as 2026-11")
}

/// The parts of a row's GPU-hours. They are empty if the scheduler is too old to know them.
fn rounded_parts(row: &UsageRow) -> PerPart<String> {
    let parts = row
        .goodput
        .map(|it| goodput::rounded(parts(&it), row.gpu_hours));
    parts.unwrap_or_default()
}

fn usages_table(usages: &[Usage]) -> String {
    let several = usages.iter().any(|usage| !usage.workspace.is_empty());
    let mut table = Table::new(&["WORKSPACE", "NAME", ">USED", ">LIMIT", "UNIT"]);
    for usage in usages {
        table.row([
            if several {
                usage.workspace.trim_start_matches("workspaces/").to_owned()
            } else {
                "(total)".to_owned()
            },
            usage.name.clone(),
            number(usage.current_value),
            usage.limit.map_or_else(String::new, number),
            usage.unit.clone(),
        ]);
    }
    table.render()
}

fn report_table(report: &ReportUsageResponse) -> String {
    let mut columns = ["NAME", ">GPU-HOURS", ">NODE-HOURS", ">ATTEMPTS"]
        .map(str::to_owned)
        .to_vec();
    columns.extend(
        Part::ALL
            .map(Part::name)
            .map(|part| format!(">{}", part.to_uppercase())),
    );
    let mut table = Table::new(&columns);
    for row in &report.rows {
        let totals = [
            if row.name.is_empty() {
                "(others)".to_owned()
            } else {
                row.name.clone()
            },
            number(row.gpu_hours),
            number(row.node_hours),
            row.attempts.to_string(),
        ];
        table.row(totals.into_iter().chain(rounded_parts(row)));
    }
    table.render()
}

/// As RFC 4180 has it. A name is never a formula.
fn csv(report: &ReportUsageResponse) -> String {
    let columns = Part::ALL
        .map(Part::name)
        .map(|part| format!("{part}_gpu_hours"));
    let mut text = format!("name,gpu_hours,node_hours,attempts,{}\n", columns.join(","));
    for row in &report.rows {
        text.push_str(&format!(
            "{},{},{},{},{}\n",
            trainyard_shared::text::escape::csv_cell(&row.name),
            number(row.gpu_hours),
            number(row.node_hours),
            row.attempts,
            rounded_parts(row).join(",")
        ));
    }
    text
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
    use trainyard_proto::v1::Goodput;

    use super::*;
    use crate::commands::{Arguments, Noun};

    fn set_args(line: &str) -> SetArgs {
        let line = format!("trainyard usage quota set {line}");
        match Arguments::try_parse_from(line.split_whitespace())
            .unwrap()
            .noun
        {
            Noun::Usage(Command::Quota(QuotaCommand::Set(args))) => args,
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
    fn reports_print_as_table_and_csv() {
        let report = ReportUsageResponse {
            rows: vec![UsageRow {
                name: "workspaces/w".into(),
                gpu_hours: 1.5,
                node_hours: 0.25,
                attempts: 2,
                goodput: Some(Goodput {
                    productive_gpu_hours: 1.0,
                    lost_gpu_hours: 0.5,
                    ..Goodput::default()
                }),
            }],
            ..ReportUsageResponse::default()
        };
        assert_eq!(
            csv(&report),
            "name,gpu_hours,node_hours,attempts,productive_gpu_hours,idle_gpu_hours,startup_gpu_hours,lost_gpu_hours,\
             stalled_gpu_hours,unmeasured_gpu_hours,unknown_gpu_hours\nworkspaces/w,1.5,0.25,2,1,0,0,0.5,0,0,0\n"
        );
        assert!(report_table(&report).contains("1.5"));
    }

    #[test]
    fn a_month_has_its_own_length() {
        let days = |text| month(text).map(|it| (it.end - it.start) / 86_400).ok();
        assert_eq!((days("2028-02"), days("2026-12")), (Some(29), Some(31)));
        assert_eq!((days("2026-13"), days("2026-11-02")), (None, None));
    }

    #[test]
    fn days_and_moments_are_both_understood() {
        assert_eq!(
            trainyard_shared::text::time::parse("1970-01-02")
                .unwrap()
                .seconds,
            86_400
        );
        assert_eq!(
            trainyard_shared::text::time::parse("1970-01-01T01:00:00Z")
                .unwrap()
                .seconds,
            3600
        );
        assert!(trainyard_shared::text::time::parse("yesterday").is_err());
    }
}
