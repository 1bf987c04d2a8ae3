//! `idle`: the resources that idle daemons use with their default settings.

use std::fs;
use std::time::{Duration, Instant};

use clap::Args;
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::calls;
use crate::error::{BenchError, Result};
use crate::rig::{NodeArgs, Rig, RigArgs};
use crate::stats::round;
use crate::usage::{CpuMeter, anonymous_mib, resident_mib};

/// After the start, until connections and logs have settled.
const SETTLE: Duration = Duration::from_secs(5);

/// Longest that the jobs may take to begin.
const START_MAX: Duration = Duration::from_secs(120);

/// Flags of `idle`.
#[derive(Clone, Debug, Args)]
pub(crate) struct IdleArgs {
    #[command(flatten)]
    nodes: NodeArgs,
    /// How long to measure, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Number of one-GPU jobs that sleep during the measurement
    #[arg(long, value_name = "N", default_value_t = 0)]
    tasks: u32,
}

/// Runs the benchmark.
pub(crate) async fn run(rig_args: &RigArgs, args: &IdleArgs) -> Result<Value> {
    let rig = Rig::start(rig_args, args.nodes.nodes, args.nodes.gpus).await?;
    let leader = rig.leader().await?;
    let (members, agents) = (rig.member_pids()?, rig.agent_pids()?);
    if args.tasks > 0 {
        sleep(&rig, args).await?;
    }
    tokio::time::sleep(SETTLE).await;
    eprintln!("watching for {} s", args.seconds);
    let meter = CpuMeter::start([members.clone(), agents.clone()].concat())?;
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    let cpu = meter.read()?;
    let first_agent = members.len();
    let percents =
        |range: std::ops::Range<usize>| range.map(|index| cpu.percent(index)).fold(0.0, f64::max);
    // Of several daemons of a kind, the one that uses most.
    let report = json!({
        "agent_rss_mib": largest(&agents, resident_mib)?,
    "agent_anonymous_mib": largest(&agents, anonymous_mib)?,
        "agent_cpu_percent": percents(first_agent..first_agent + agents.len()),
        "fork_server_rss_mib": largest(&fork_servers(&agents), resident_mib)?,
        "scheduler_rss_mib": largest(&members, resident_mib)?,
        "scheduler_cpu_percent": percents(0..first_agent),
        "leader_cpu_percent": cpu.percent(leader),
        "other_cpu_percent": cpu.other_percent(),
        "seconds": args.seconds,
        "tasks": args.tasks,
        "schedulers": rig_args.schedulers,
        "nodes": args.nodes.nodes,
        "file_system": rig.file_system(),
    });
    if args.tasks > 0 {
        // An agent that is killed with running jobs leaves their cgroups behind.
        let client = rig.client()?;
        calls::terminate_all(&client).await?;
        for number in 0..args.tasks {
            calls::wait_for_job(&client, &format!("sleeps-{number}")).await?;
        }
    }
    Ok(report)
}

/// Starts jobs that sleep, and waits until all of them do.
async fn sleep(rig: &Rig, args: &IdleArgs) -> Result<()> {
    let client = rig.client()?;
    calls::prepare(&client, args.nodes.nodes).await?;
    eprintln!("starting {} jobs", args.tasks);
    let dir = rig.task_dir();
    for number in 0..args.tasks {
        let begun = dir.join(format!("begun-{number}"));
        let command = format!("touch '{}'; exec sleep 100000", begun.display());
        let spec = calls::job_spec(calls::BUSY, &command, &dir.display().to_string(), 1);
        let made = calls::create_job(&client, format!("sleeps-{number}"), &spec).await;
        made.map_err(|status| BenchError::new(format!("cannot create a job: {status}")))?;
    }
    let last = Instant::now() + START_MAX;
    let begun = |number| dir.join(format!("begun-{number}")).exists();
    while !(0..args.tasks).all(begun) {
        if Instant::now() > last {
            return Err(BenchError::new(
                "not all jobs have begun; the nodes need a GPU for each: see --gpus",
            ));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// The process of each agent that forks its helpers.
fn fork_servers(agents: &[Pid]) -> Vec<Pid> {
    let threads = agents
        .iter()
        .filter_map(|agent| fs::read_dir(format!("/proc/{agent}/task")).ok())
        .flat_map(Iterator::flatten);
    let children = threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok());
    let children: Vec<i32> = children
        .flat_map(|text| {
            let pids = text.split_ascii_whitespace();
            pids.filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>()
        })
        .collect();
    let name = |pid: &i32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let servers = children
        .into_iter()
        .filter(|pid| name(pid).trim() == "trainyard-forks");
    servers.map(Pid::from_raw).collect()
}

fn largest(pids: &[Pid], mib: fn(Pid) -> Result<f64>) -> Result<f64> {
    let sizes: Vec<f64> = pids.iter().copied().map(mib).collect::<Result<_>>()?;
    Ok(round(sizes.into_iter().fold(0.0, f64::max)))
}
