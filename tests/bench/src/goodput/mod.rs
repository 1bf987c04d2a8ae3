//! `goodput`: the GPU-minutes that one incident costs, with Trainyard and with Slurm.
//!
//! This file runs the trials. Each is a process of `tests/bench/goodput/trial.py`, which builds a
//! site with the commands of an administrator and returns the jobs' journal.

mod loss;
mod report;

use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use clap::builder::PossibleValuesParser;
use serde_json::Value;
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::error::{BenchError, Context, Result};
use crate::rig::RigArgs;
use crate::throughput;

const TRIAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/goodput/trial.py");
const TEN_HOURS_S: u64 = 36_000;
const COLUMNS: [&str; 4] = ["own", "peer", "own_default", "peer_default"];
const KINDS: [&str; 12] = [
    "hang",
    "hang_idle_memory",
    "deadlock",
    "dead_host",
    "bad_node",
    "bad_gpu",
    "full_disk",
    "storage_outage",
    "scheduler_outage",
    "idle_holder",
    "silent_work",
    "silent_wait",
];
const PROGRAMS: [&str; 4] = [
    "trainyard",
    "trainyard-agent",
    "trainyard-sampler",
    "trainyard-scheduler",
];

/// Flags of `goodput`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GoodputArgs {
    /// Real seconds in which the sites' clocks advance by ten hours; 36000 is real time
    #[arg(long, value_name = "N", default_value_t = 1_800, value_parser = clap::value_parser!(u64).range(120..=TEN_HOURS_S))]
    seconds: u64,
    /// The first seed
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Number of consecutive seeds
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    seeds: u64,
    /// Also measure the two columns of another scheduler
    #[arg(long, value_enum)]
    peer: Option<throughput::Peer>,
    /// Run only these kinds of incident
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(KINDS))]
    kind: Vec<String>,
    /// Run only these columns, with or without --peer
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(COLUMNS))]
    column: Vec<String>,
    /// Number of trials that run at the same time
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    parallel: u16,
    /// Stall timeout of the configured Trainyard
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    stall_minutes: u64,
    /// Silence after which the watchdog of the configured Slurm requeues a job
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=600))]
    watchdog_minutes: u64,
    /// Ranks that are stopped or lose their peer save the last step, which takes 20 s
    #[arg(long)]
    survivors_save: bool,
}

#[derive(Clone, Copy, Debug)]
struct Trial {
    kind: &'static str,
    column: &'static str,
    seed: u64,
}

impl GoodputArgs {
    /// The columns of an incident are adjacent, so that they meet the same load.
    fn trials(&self) -> Vec<Trial> {
        let allows = |only: &[String], name: &str| {
            only.is_empty() || only.iter().any(|listed| listed == name)
        };
        let with_peer = self.peer.is_some() || !self.column.is_empty();
        let mut trials = Vec::new();
        for seed in (0..self.seeds).map(|index| self.seed.wrapping_add(index)) {
            for kind in KINDS {
                trials.extend(COLUMNS.map(|column| Trial { kind, column, seed }));
            }
        }
        trials.retain(|trial| {
            allows(&self.kind, trial.kind)
                && allows(&self.column, trial.column)
                && (with_peer || trial.column.starts_with("own"))
        });
        trials
    }
}

/// Runs the benchmark.
pub(crate) async fn run(rig_args: &RigArgs, args: &GoodputArgs) -> Result<Value> {
    if !nix::unistd::geteuid().is_root() {
        return Err(BenchError::new(
            "goodput creates namespaces; run it as root",
        ));
    }
    let programs = PROGRAMS.iter().map(|name| rig_args.program(name));
    let programs = programs.collect::<Result<Vec<_>>>()?;
    let run_dir = rig_args.run_dir()?;
    let speed = TEN_HOURS_S / args.seconds;
    let mut waiting = args.trials().into_iter();
    let total = waiting.len();
    let mut running = JoinSet::new();
    let mut results = Vec::new();
    loop {
        let free = usize::from(args.parallel) - running.len();
        for trial in waiting.by_ref().take(free) {
            let Trial { kind, column, seed } = trial;
            let numbers = [seed, speed, args.stall_minutes, args.watchdog_minutes];
            let mut command = Command::new("/usr/bin/python3");
            command
                .args(["-B", TRIAL, kind, column])
                .args(numbers.map(|number| number.to_string()))
                .arg(run_dir.path().join(format!("{kind}-{column}-{seed}")))
                .args(&programs)
                .args(args.survivors_save.then_some("--survivors-save"))
                .stdin(Stdio::null())
                .kill_on_drop(true);
            running.spawn(run_trial(trial, command));
            // Setting up a site is the busiest part of a trial.
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        let Some(finished) = running.join_next().await else {
            break;
        };
        let result = finished.cannot("wait for a trial")??;
        eprintln!("{} of {total}: {result}", results.len() + 1);
        results.push(result);
    }
    let mut report = report::summarise(&results);
    report["seconds"] = args.seconds.into();
    report["speed"] = speed.into();
    report["seed"] = args.seed.into();
    report["seeds"] = args.seeds.into();
    report["stall_minutes"] = args.stall_minutes.into();
    report["watchdog_minutes"] = args.watchdog_minutes.into();
    report["survivors_save"] = args.survivors_save.into();
    report["trials"] = results.into();
    Ok(report)
}

async fn run_trial(trial: Trial, mut command: Command) -> Result<Value> {
    let Trial { kind, column, seed } = trial;
    let output = command.output().await.cannot("run /usr/bin/python3")?;
    if !output.status.success() {
        return Err(BenchError::new(format!(
            "the trial {kind}-{column}-{seed} failed; --keep keeps its logs\n{}",
            String::from_utf8_lossy(&output.stderr).trim_end()
        )));
    }
    let seen: Value = serde_json::from_slice(&output.stdout).cannot("read a trial's result")?;
    let mut result =
        loss::score(&seen).ok_or_else(|| BenchError::new("a trial's result is incomplete"))?;
    result["kind"] = kind.into();
    result["column"] = column.into();
    result["seed"] = seed.into();
    Ok(result)
}
