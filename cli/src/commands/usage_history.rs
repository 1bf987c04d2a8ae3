//! `trainyard usage history` and `trainyard usage gpus`: allocation, use and queue length over
//! time, and who holds GPUs now.

use std::fmt::Write as _;

use clap::Args;
use prost_types::Timestamp;
use trainyard_proto::v1::{
    GetUsageHistoryRequest, GpuAllocation, ListGpuAllocationsRequest, UsageHistory,
    UsageHistoryPoint,
};
use trainyard_shared::text::json::to_json;
use trainyard_shared::text::time::from_seconds;
use trainyard_shared::text::{duration, escape, time as times};

use super::goodput::number;
use crate::args::scope::{cluster_name, workspace_name};
use crate::args::{Format, WorkspaceArg};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::table::Table;
use crate::output::text::{age, ids, last_segment, length, now, time};
use crate::output::{write, write_lines};

#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    workspace: WorkspaceArg,
    /// Show one cluster [default: the workspace of -w, or everything that you can read]
    #[arg(long, value_name = "CLUSTER")]
    cluster: Option<String>,
    /// Length of the period that ends now, such as 1h, 7d or 90d [default: 1d]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, conflicts_with_all = ["from", "to"])]
    since: Option<prost_types::Duration>,
    /// Start of the period, such as 2026-11-01 (a day in UTC) or 2026-11-01T12:00 (local time)
    #[arg(long, value_name = "TIME", value_parser = crate::args::time::report_boundary)]
    from: Option<Timestamp>,
    /// End of the period, exclusive [default: now]
    #[arg(long, value_name = "TIME", value_parser = crate::args::time::report_boundary)]
    to: Option<Timestamp>,
    /// Print the history as CSV
    #[arg(long)]
    csv: bool,
}

/// The resource name for `-w`; empty for all workspaces.
pub(super) fn parent(arg: &WorkspaceArg) -> Result<String, Error> {
    match arg.workspace.as_deref() {
        None | Some("-") => Ok(String::new()),
        Some(name) => Ok(workspace_name(name)?.to_string()),
    }
}

/// Runs `usage history`.
pub(super) async fn history(context: &Context, args: HistoryArgs) -> Result<(), Error> {
    let since = args
        .since
        .map(|since| from_seconds(now().seconds.saturating_sub(since.seconds).max(0)));
    let request = GetUsageHistoryRequest {
        name: match &args.cluster {
            Some(cluster) => cluster_name(&args.workspace, cluster)?.to_string(),
            None => parent(&args.workspace)?,
        },
        start_time: args.from.or(since),
        end_time: args.to,
    };
    let history = context.api()?.get_usage_history(request).await?;
    match context.output().format() {
        _ if args.csv => write(&csv(&history)),
        Format::Json | Format::Yaml => context.output().value(&to_json(&history)),
        Format::Name => write_lines(history.series.iter().map(|series| &series.name)),
        Format::Table if history.series.iter().all(|it| it.points.is_empty()) => {
            note("nothing was recorded in this period");
            Ok(())
        }
        Format::Table => write(&history_table(&history)),
    }
}

/// The values of a point. What was not measured is empty.
fn cells(point: &UsageHistoryPoint, text: fn(f64) -> String) -> [String; 7] {
    let measured = |value| point.gpu_percent.map_or_else(String::new, |_| text(value));
    [
        text(point.gpus),
        text(point.allocated_gpus),
        text(point.measured_gpus),
        measured(point.idle_gpus),
        measured(point.gpu_percent.unwrap_or(0.0)),
        text(point.running_jobs),
        text(point.queued_jobs),
    ]
}

fn history_table(history: &UsageHistory) -> String {
    let mut table = Table::new(&[
        "NAME",
        "TIME",
        ">GPUS",
        ">ALLOCATED",
        ">MEASURED",
        ">IDLE",
        ">GPU %",
        ">RUNNING",
        ">QUEUED",
    ]);
    for series in &history.series {
        let name = match series.name.as_str() {
            "" => "(total)".to_owned(),
            name => ids(name),
        };
        for point in &series.points {
            let start = [name.clone(), time(point.time.as_ref())];
            table.row(
                start
                    .into_iter()
                    .chain(cells(point, |it| format!("{it:.1}"))),
            );
        }
    }
    table.render()
}

fn csv(history: &UsageHistory) -> String {
    let mut text = "name,time,sampled_seconds,gpus,allocated_gpus,measured_gpus,idle_gpus,gpu_percent,running_jobs,queued_jobs\n".to_owned();
    for series in &history.series {
        for point in &series.points {
            let _ = writeln!(
                text,
                "{},{},{},{}",
                escape::csv_cell(&series.name),
                times::format(&point.time.unwrap_or_default()),
                point.sampled_seconds,
                cells(point, number).join(",")
            );
        }
    }
    text
}

/// Runs `usage gpus`.
pub(super) async fn gpus(context: &Context, workspace: &WorkspaceArg) -> Result<(), Error> {
    let mut request = ListGpuAllocationsRequest {
        parent: parent(workspace)?,
        page_token: String::new(),
    };
    let (api, mut all) = (context.api()?, Vec::new());
    loop {
        let page = api.list_gpu_allocations(request.clone()).await?;
        all.extend(page.allocations);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return context.output().list(&all, |all| gpu_table(all, &now()));
        }
    }
}

fn gpu_table(allocations: &[GpuAllocation], now: &Timestamp) -> String {
    let columns = [
        "JOB",
        "USER",
        ">GPUS",
        ">GPU %",
        ">IDLE",
        ">IDLE FOR",
        ">AGE",
        "NODES",
    ];
    let mut table = Table::new(&columns);
    for held in allocations {
        let known: Vec<u32> = held.gpus.iter().filter_map(|it| it.busy_percent).collect();
        let percent = known.iter().sum::<u32>().checked_div(known.len() as u32);
        let idle = held.gpus.iter().filter(|it| it.busy_percent == Some(0));
        let idle_for = idle.clone().map(|it| it.idle_seconds).min();
        let mut nodes: Vec<&str> = held.gpus.iter().map(|it| last_segment(&it.node)).collect();
        nodes.dedup();
        table.row([
            ids(&held.job),
            held.user.clone(),
            held.gpus.len().to_string(),
            percent.map_or_else(String::new, |it| it.to_string()),
            percent.map_or_else(String::new, |_| idle.count().to_string()),
            idle_for.map_or_else(String::new, length),
            age(held.start_time.as_ref(), now),
            match nodes.len() {
                ..=4 => nodes.join(","),
                count => format!("{} and {} more", nodes[0], count - 1),
            },
        ]);
    }
    table.render()
}
