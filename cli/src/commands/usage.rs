//! `trainyard usage`: shows usage against quotas and accounting reports. `quota` sets the quotas.

use clap::{Args, Subcommand, ValueEnum};
use prost_types::Timestamp;
use trainyard_proto::v1::{
    ListUsagesRequest, ReportUsageRequest, ReportUsageResponse, Usage, UsageGrouping, UsageRow,
};
use trainyard_shared::job::goodput::{Part, PerPart, parts};
use trainyard_shared::text::json::to_json;
use trainyard_shared::text::time::from_seconds;

use super::goodput::{self, number};
use super::quota;
use super::usage_history::{self, HistoryArgs};
use crate::api::errors::{describe, missing_reader};
use crate::args::scope::workspace_name;
use crate::args::{Format, WorkspaceArg};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::table::Table;
use crate::output::text::time;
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
    Quota(quota::Command),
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
        Command::Quota(command) => quota::run(context, command).await?,
    }
    Ok(0)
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

/// The parts of a row's GPU-hours.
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

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::Goodput;

    use super::*;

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
