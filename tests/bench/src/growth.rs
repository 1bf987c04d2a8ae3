//! `growth`: the cost of one operation at a typical size, and at ten and a hundred times that size.
//!
//! Each row is the cost of one response, or of one reader among many, so it should stay constant or
//! fall.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Map, Value, json};
use tokio::task::JoinSet;
use trainyard_core::placement;
use trainyard_proto::v1::{WatchEventType, WatchRequest};

use crate::calls::{self, ListOf};
use crate::error::{BenchError, Context, Result};
use crate::quotas::{self, QuotasArgs};
use crate::rig::{Rig, RigArgs, Target};
use crate::site::{Site, Wanted};
use crate::stats::{Samples, round};
use crate::usage::cpu_time;
use crate::{fill, logs, sweep};

/// Times that a question is asked; the median counts.
const ROUNDS: usize = 51;
/// Lines that followers get, and events that watchers get.
const NEWS: u32 = 300;

/// Flags of `growth`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GrowthArgs {
    /// Number of sizes to measure, each ten times the previous size
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(2..=3))]
    steps: u32,
}

/// Runs the benchmark.
pub(crate) async fn run(rig_args: &RigArgs, args: &GrowthArgs) -> Result<Value> {
    let mut measured = Vec::new();
    for times in (0..args.steps).map(|step| 10_u32.pow(step)) {
        eprintln!("{times} times the usual size");
        let rig = Rig::start(rig_args, 1, 1).await?;
        calls::prepare(&rig.client()?, 1).await?;
        let (history, queue) = (1_000 * times, 100 * times);
        let limited = QuotasArgs {
            limits: 50,
            records: history,
        };
        let limited = quotas::measure(&limited, limited.limits)?;
        measured.extend([
            (
                "starts_by_usage_records",
                history,
                limited.plan + limited.apply,
            ),
            ("usage_list_by_usage_records", history, limited.usages),
            ("plan_by_jobs_that_never_fit", queue, plan_behind(queue)?),
            ("line_by_followers", times, follow(&rig, times).await?),
            ("event_by_watchers", times, watch(&rig, times).await?),
            (
                "watched_end_by_array_size",
                queue,
                end_array(&rig, queue).await?,
            ),
        ]);
        fill::add_history(&rig, 0..history).await?;
        measured.extend([
            ("short_log_by_finished_jobs", history, fetch(&rig).await?),
            (
                "running_list_by_finished_jobs",
                history,
                page(&rig, "state = running").await?,
            ),
            (
                "newest_page_by_finished_jobs",
                history,
                page(&rig, "").await?,
            ),
        ]);
    }
    Ok(json!({ "rows": rows(&measured), "schedulers": rig_args.schedulers }))
}

/// Sizes and costs by name, with the ratio of the last cost to the first.
fn rows(measured: &[(&str, u32, Duration)]) -> Map<String, Value> {
    let row = |name: &str| {
        let own = measured.iter().filter(|(other, ..)| *other == name);
        let (sizes, costs): (Vec<u32>, Vec<f64>) = own
            .map(|(_, size, cost)| (*size, round(cost.as_secs_f64() * 1e6)))
            .unzip();
        let ends = costs.last().zip(costs.first());
        json!({ "sizes": sizes, "cost_us": costs, "ratio": ends.map(|(last, first)| round(last / first)) })
    };
    measured
        .iter()
        .map(|(name, ..)| ((*name).to_owned(), row(name)))
        .collect()
}

fn median(times: Vec<Duration>) -> Duration {
    times.into_iter().collect::<Samples>().percentile(50)
}

/// The plan that starts a job behind so many that are too large for the cluster.
fn plan_behind(jobs: u32) -> Result<Duration> {
    const NODES: u32 = 20;
    let mut site = Site::new(NODES, 8, None, 0)?;
    site.add_experiment("e")?;
    for number in 0..=jobs {
        site.submit(&Wanted {
            number,
            experiment: "e",
            user: "bench",
            nodes: if number < jobs { NODES + 1 } else { 1 },
            gpus_per_node: 1,
            ..Wanted::default()
        })?;
    }
    let times = (0..ROUNDS).map(|_| {
        let begun = Instant::now();
        match placement::plan(&site.state, &BTreeSet::new(), &site.time())
            .starts
            .len()
        {
            1 => Ok(begun.elapsed()),
            starts => Err(BenchError::new(format!(
                "{starts} jobs start instead of one"
            ))),
        }
    });
    times.collect::<Result<_>>().map(median)
}

/// The agent's CPU time for a line and a follower.
async fn follow(rig: &Rig, followers: u32) -> Result<Duration> {
    let used = || {
        rig.agent_pids()?
            .into_iter()
            .map(cpu_time)
            .sum::<Result<Duration>>()
    };
    let (client, out) = (rig.client()?, rig.task_dir().display().to_string());
    let before = used()?;
    logs::submit(&client, "lines", &logs::chatter(NEWS), &out).await?;
    let mut readers = JoinSet::new();
    for client in rig.clients(followers as usize, Target::Leader).await? {
        readers.spawn(async move { logs::follow(&client, "lines").await });
    }
    for lines in readers.join_all().await {
        if lines?.len() != NEWS as usize {
            return Err(BenchError::new("a follower missed lines"));
        }
    }
    calls::require_success(&calls::wait_for_job(&client, "lines").await?)?;
    Ok((used()? - before) / (NEWS * followers))
}

/// The schedulers' CPU time for a new job and a watcher.
async fn watch(rig: &Rig, watchers: u32) -> Result<Duration> {
    let client = rig.client()?;
    let create = async {
        for number in 0..NEWS {
            let id = format!("watched-{number}");
            calls::create_job(&client, id, &calls::empty_job())
                .await
                .cannot("create a job")?;
        }
        Ok(())
    };
    let cost = watched(rig, "watched-", watchers, NEWS, create).await?;
    calls::terminate_all(&client).await?;
    Ok(cost)
}

/// The same for the end of a job of an array, which somebody waits for as `experiment wait` does.
async fn end_array(rig: &Rig, jobs: u32) -> Result<Duration> {
    let client = rig.client()?;
    sweep::create(&client, 0, jobs, 0).await?;
    let end = async { calls::terminate_all(&client).await.map(drop) };
    watched(rig, "sweep-", 1, jobs, end).await
}

/// Until every watcher has heard of all events that `change` causes among jobs whose ids begin so;
/// by event and watcher.
async fn watched(
    rig: &Rig,
    ids: &str,
    watchers: u32,
    events: u32,
    change: impl Future<Output = Result<()>>,
) -> Result<Duration> {
    let used = || {
        rig.member_pids()?
            .into_iter()
            .map(cpu_time)
            .sum::<Result<Duration>>()
    };
    let mut readers = JoinSet::new();
    for client in rig.clients(watchers as usize, Target::Leader).await? {
        let mut stream = client.watch(WatchRequest {
            prefixes: vec![calls::job_name(ids)],
            ..WatchRequest::default()
        });
        // The first message says that it has begun.
        stream.message().await.cannot("watch")?;
        readers.spawn(async move {
            let mut left = events;
            while left > 0 {
                let event = stream.message().await.cannot("watch")?;
                let event = event.ok_or_else(|| BenchError::new("a watch ended early"))?;
                left -= u32::from(event.r#type() != WatchEventType::Progress);
            }
            Ok(())
        });
    }
    let before = used()?;
    change.await?;
    readers
        .join_all()
        .await
        .into_iter()
        .collect::<Result<()>>()?;
    Ok((used()? - before) / (events * watchers))
}

/// Reading a log of one line.
async fn fetch(rig: &Rig) -> Result<Duration> {
    let client = rig.clients(1, Target::Leader).await?.remove(0);
    logs::submit(
        &client,
        "short",
        "echo hello",
        &rig.task_dir().display().to_string(),
    )
    .await?;
    calls::require_success(&calls::wait_for_job(&client, "short").await?)?;
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        times.push(logs::read(&client, "short", 6).await?);
    }
    Ok(median(times))
}

/// The first page of a list, with the newest job first.
async fn page(rig: &Rig, filter: &str) -> Result<Duration> {
    let client = rig.clients(1, Target::Leader).await?.remove(0);
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        let begun = Instant::now();
        ListOf::new(100, filter, "creation_time desc")
            .next(&client)
            .await?;
        times.push(begun.elapsed());
    }
    Ok(median(times))
}
