//! `trainyard-bench`: measures Trainyard's performance budgets on one machine, with release
//! binaries and real disks.
//!
//! Every benchmark except `quotas`, `placement` and `trace` starts its own installation on
//! loopback. Each prints one JSON object on standard output and its progress on standard error, and
//! cleans up even when it is interrupted. It must never print a number that it did not measure in
//! this run. The files in `help/` explain each benchmark.

mod agents;
mod calls;
mod connection;
mod daemon;
mod disk;
mod error;
mod etcd;
mod failover;
mod fill;
mod goodput;
mod growth;
mod hangs;
mod http;
mod idle;
mod latency;
mod list;
mod logs;
mod outage;
mod pages;
mod place;
mod placement;
mod policies;
mod quotas;
mod restart;
mod rig;
mod scripts;
mod site;
mod slurm;
mod spawn;
mod starts;
mod stats;
mod submit;
mod sweep;
mod throughput;
mod trace;
mod turnover;
mod usage;
mod writer;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use error::{BenchError, Context, Result};
use rig::RigArgs;

/// Measure Trainyard on this machine
#[derive(Debug, Parser)]
#[command(name = "trainyard-bench", version, arg_required_else_help = true)]
#[command(after_long_help = include_str!("../help/all.txt"))]
struct Arguments {
    #[command(flatten)]
    rig: RigArgs,
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Durable job creations per second
    #[command(after_long_help = include_str!("../help/submit.txt"))]
    Submit(submit::SubmitArgs),
    /// Time from submission to a job's first instruction, on an idle cluster
    #[command(after_long_help = include_str!("../help/latency.txt"))]
    Latency(latency::LatencyArgs),
    /// How long writes are unavailable after the leader is killed or frozen, and whether any are
    /// lost
    #[command(after_long_help = include_str!("../help/failover.txt"))]
    Failover(failover::FailoverArgs),
    /// Trivial jobs per second, from submission to completion
    #[command(after_long_help = include_str!("../help/throughput.txt"))]
    Throughput(throughput::ThroughputArgs),
    /// GPU-minutes lost to a hang, a faulty node, an outage or an idle job; needs root
    #[command(after_long_help = include_str!("../help/goodput.txt"))]
    Goodput(goodput::GoodputArgs),
    /// Hangs that are noticed and healthy quiet jobs that are disturbed, with real libraries; needs
    /// root
    #[command(after_long_help = include_str!("../help/hangs.txt"))]
    Hangs(hangs::HangsArgs),
    /// The same scripts with Trainyard's Slurm commands and with Slurm from the PATH; needs root
    #[command(after_long_help = include_str!("../help/slurm.txt"))]
    Slurm(scripts::ScriptsArgs),
    /// Tasks that an agent starts per second, compared with starting the processes directly
    #[command(after_long_help = include_str!("../help/spawn.txt"))]
    Spawn(spawn::SpawnArgs),
    /// Latency of a log line from a task to a client, and read speed of a long log
    #[command(after_long_help = include_str!("../help/logs.txt"))]
    Logs(logs::LogsArgs),
    /// Memory and CPU time of idle daemons
    #[command(after_long_help = include_str!("../help/idle.txt"))]
    Idle(idle::IdleArgs),
    /// Time to read one page of a long job list, and the memory that the jobs use
    #[command(after_long_help = include_str!("../help/list.txt"))]
    List(list::ListArgs),
    /// Response times of the dashboard, metrics and REST, compared with gRPC
    #[command(after_long_help = include_str!("../help/http.txt"))]
    Http(http::HttpArgs),
    /// Downtime after all schedulers are killed with many jobs in their state
    #[command(after_long_help = include_str!("../help/restart.txt"))]
    Restart(restart::RestartArgs),
    /// Arrays of the maximum size: their effect on other clients, and the restart time afterwards
    #[command(after_long_help = include_str!("../help/sweep.txt"))]
    Sweep(sweep::SweepArgs),
    /// Planning cost of GPU-hour quotas, with a month of usage records
    #[command(after_long_help = include_str!("../help/quotas.txt"))]
    Quotas(quotas::QuotasArgs),
    /// Whether costs grow faster than the load: history, limits, watchers, followers
    #[command(after_long_help = include_str!("../help/growth.txt"))]
    Growth(growth::GrowthArgs),
    /// Whether the leader's memory levels off while jobs come and go
    #[command(after_long_help = include_str!("../help/turnover.txt"))]
    Turnover(turnover::TurnoverArgs),
    /// Cost of placing jobs on a large cluster
    #[command(after_long_help = include_str!("../help/placement.txt"))]
    Placement(placement::PlacementArgs),
    /// How fast a long queue starts when nodes are added, through the replicated log
    #[command(after_long_help = include_str!("../help/starts.txt"))]
    Starts(starts::StartsArgs),
    /// Replay a trace of real jobs under several scheduling policies, on a simulated clock
    #[command(after_long_help = include_str!("../help/trace.txt"))]
    Trace(trace::TraceArgs),
    /// Memory and CPU time for thousands of agent sessions, and their reconnection after the leader
    /// is killed
    #[command(after_long_help = include_str!("../help/agents.txt"))]
    Agents(agents::AgentsArgs),
}

impl Benchmark {
    async fn run(&self, rig: &RigArgs) -> Result<(&'static str, Value)> {
        let in_process = matches!(self, Self::Quotas(_) | Self::Placement(_) | Self::Trace(_));
        if !in_process && !matches!(self, Self::Goodput(_)) {
            eprintln!("starting {} schedulers", rig.schedulers);
        }
        Ok(match self {
            Self::Quotas(args) => ("quotas", quotas::run(args)?),
            Self::Placement(args) => {
                let args = args.clone();
                ("placement", apart(move || placement::run(&args)).await?)
            }
            Self::Trace(args) => {
                let args = args.clone();
                ("trace", apart(move || trace::run(&args)).await?)
            }
            Self::Starts(args) => ("starts", starts::run(rig, args).await?),
            Self::Growth(args) => ("growth", growth::run(rig, args).await?),
            Self::Turnover(args) => ("turnover", turnover::run(rig, args).await?),
            Self::Sweep(args) => ("sweep", sweep::run(rig, args).await?),
            Self::Submit(args) => ("submit", submit::run(rig, args).await?),
            Self::Latency(args) => ("latency", latency::run(rig, args).await?),
            Self::Failover(args) => ("failover", failover::run(rig, args).await?),
            Self::Throughput(args) => ("throughput", throughput::run(rig, args).await?),
            Self::Goodput(args) => ("goodput", goodput::run(rig, args).await?),
            Self::Hangs(args) => ("hangs", hangs::run(rig, args).await?),
            Self::Slurm(args) => ("slurm", scripts::run(rig, args).await?),
            Self::Spawn(args) => ("spawn", spawn::run(rig, args).await?),
            Self::Logs(args) => ("logs", logs::run(rig, args).await?),
            Self::Idle(args) => ("idle", idle::run(rig, args).await?),
            Self::List(args) => ("list", list::run(rig, args).await?),
            Self::Http(args) => ("http", http::run(rig, args).await?),
            Self::Restart(args) => ("restart", restart::run(rig, args).await?),
            Self::Agents(args) => ("agents", agents::run(rig, args).await?),
        })
    }
}

/// Runs what never waits on a thread of its own, so that a signal ends the process meanwhile.
async fn apart(work: impl FnOnce() -> Result<Value> + Send + 'static) -> Result<Value> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        // Nobody listens any more after a signal.
        let _ = sender.send(work());
    });
    receiver.await.cannot("finish: the benchmark broke down")?
}

/// As the schedulers', so that the clients leave them as much of the machine as they can.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

// The main future stays on the main thread, from which alone daemons may be started.
#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match run(&arguments).await {
        Ok(report) => {
            println!("{report}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("trainyard-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: &Arguments) -> Result<Value> {
    let mut interrupt = signal(SignalKind::interrupt()).cannot("listen for SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).cannot("listen for SIGTERM")?;
    // What is dropped when a signal comes first ends its daemons and removes its files.
    let (name, mut report) = tokio::select! {
        done = arguments.benchmark.run(&arguments.rig) => done?,
        _ = interrupt.recv() => return Err(BenchError::new("interrupted")),
        _ = terminate.recv() => return Err(BenchError::new("terminated")),
    };
    if let Value::Object(fields) = &mut report {
        fields.insert("benchmark".into(), name.into());
        fields.insert("version".into(), env!("CARGO_PKG_VERSION").into());
        let processors = std::thread::available_parallelism().map_or(0, usize::from);
        fields.insert("processors".into(), processors.into());
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_grammar_is_sound() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn every_benchmark_explains_its_method() {
        for benchmark in Arguments::command().get_subcommands() {
            assert!(benchmark.get_after_long_help().is_some(), "{benchmark}");
        }
    }

    #[test]
    fn documented_calls_parse() {
        let document = include_str!("../help/all.txt").replace("\\\n", "");
        let calls: Vec<&str> = document
            .lines()
            .filter(|line| line.starts_with("  trainyard-bench "))
            .collect();
        assert!(calls.len() >= 7, "{calls:?}");
        for call in calls {
            Arguments::try_parse_from(call.split_whitespace()).unwrap();
        }
    }
}
