//! `trace`: real jobs, replayed under several scheduling policies through the schedulers' own state
//! and placement.
//!
//! In this process, on a simulated clock, without disks and daemons. Each policy is a replay of its
//! own and gets the same jobs.

mod figures;
mod jobs;
mod plot;
mod replay;

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::thread::available_parallelism;
use std::time::Instant;

use clap::Args;
use serde_json::{Map, Value, json};

use self::figures::Figures;
use self::jobs::{Shape, Workload};
use self::replay::Conditions;
use crate::error::{BenchError, Context, Result};
use crate::policies::Policy;
use crate::stats::round;

/// Flags of `trace`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TraceArgs {
    /// Jobs as lines of `timestamp,duration,num_gpus,gpu_time,cluster`, and optionally `limit`
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Number of nodes in the simulated cluster
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    nodes: u32,
    /// Number of GPUs per node
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    gpus_per_node: u32,
    /// GPU time that the jobs need, as a fraction of the cluster's capacity while they arrive
    #[arg(long, value_name = "SHARE", default_value_t = 0.9, value_parser = share)]
    load: f64,
    /// Random seed for values that the trace does not have
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Replay only this many consecutive jobs, chosen by the seed
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    jobs: Option<u32>,
    /// Begin after this many jobs of the trace [default: chosen by the seed]
    #[arg(long, value_name = "N", requires = "jobs")]
    skip: Option<usize>,
    /// Policies to compare, comma-separated [default: all]
    #[arg(long, value_name = "NAME", value_enum, value_delimiter = ',')]
    policy: Vec<Policy>,
    /// If the trace has no time limits, most generated limits are up to this multiple of the run
    /// time
    #[arg(long, value_name = "FACTOR", default_value_t = 10.0, value_parser = factor)]
    limit_factor: f64,
    /// Percentage of jobs without a time limit [default: 30, or 0 if the trace has limits]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(0..=100))]
    without_limit: Option<u32>,
    /// Minutes of run time between a job's checkpoints; with 0, a preempted job restarts from the
    /// beginning
    #[arg(long, value_name = "MINUTES", default_value_t = 30, value_parser = clap::value_parser!(u32).range(0..=100_000))]
    checkpoint: u32,
    /// Do not measure the estimates of `job explain`, which take most of a replay's time
    #[arg(long)]
    no_estimates: bool,
    /// Plot the jobs' waiting times as SVG
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

fn share(text: &str) -> std::result::Result<f64, String> {
    let number = text
        .parse()
        .ok()
        .filter(|share: &f64| *share > 0.0 && *share <= 10.0);
    number.ok_or_else(|| "write a number above 0 and up to 10; 0.9 is a busy cluster".to_owned())
}

fn factor(text: &str) -> std::result::Result<f64, String> {
    let number = text
        .parse()
        .ok()
        .filter(|factor: &f64| (1.0..=1_000.0).contains(factor));
    number.ok_or_else(|| "write a number from 1 to 1000".to_owned())
}

/// Runs the benchmark.
pub(crate) fn run(args: &TraceArgs) -> Result<Value> {
    let shape = Shape {
        nodes: args.nodes,
        gpus_per_node: args.gpus_per_node,
        load: args.load,
        jobs: args.jobs.map(|jobs| jobs as usize),
        skip: args.skip,
        limit_factor: args.limit_factor,
        unlimited_percent: args.without_limit,
        seed: args.seed,
    };
    let work = jobs::read(&args.file, &shape)?;
    let days = work.jobs.last().map_or(0, |job| job.arrives_ms) as f64 / 86_400_000.0;
    eprintln!(
        "{} jobs within {days:.1} days; {} do not fit the cluster",
        work.jobs.len(),
        work.left_out
    );
    let conditions = Conditions {
        nodes: args.nodes,
        gpus_per_node: args.gpus_per_node,
        has_estimates: !args.no_estimates,
        checkpoint_ms: u64::from(args.checkpoint) * 60_000,
    };
    let policies = match &args.policy[..] {
        [] => &Policy::ALL[..],
        chosen => chosen,
    };
    // Before the replays, which take a while: the path may be wrong.
    let plot = args.plot.as_ref().map(|path| {
        let file = File::create(path).cannot(format_args!("write {}", path.display()))?;
        Ok::<_, BenchError>((file, path))
    });
    let plot = plot.transpose()?;
    let begun = Instant::now();
    let replays = replay_all(&work, &conditions, policies)?;
    // Nobody can say of a job that it waits longer than the last in line would that it is served.
    let fifo = replays.iter().find(|(policy, _)| *policy == Policy::Fifo);
    let patience_s = fifo.map(|(_, figures)| figures.longest_wait_s());
    let reports: Map<String, Value> = replays
        .iter()
        .map(|(policy, figures)| {
            let mut report = figures.report(patience_s.unwrap_or(f64::INFINITY));
            if patience_s.is_none() {
                report["starved"] = Value::Null;
            }
            (policy.name().to_owned(), report)
        })
        .collect();
    eprint!("{}", table(&reports));
    if let Some((mut file, path)) = plot {
        let lines: Vec<(&str, &[f64])> = replays
            .iter()
            .map(|(policy, figures)| (policy.name(), &figures.waits_s[..]))
            .collect();
        let title = format!(
            "Waiting times of {} jobs on {} × {} GPUs, load {}",
            work.jobs.len(),
            args.nodes,
            args.gpus_per_node,
            args.load
        );
        file.write_all(plot::draw(&title, &lines).as_bytes())
            .cannot(format_args!("write {}", path.display()))?;
    }
    Ok(json!({
        "policies": reports,
        "jobs": work.jobs.len(),
        "left_out": work.left_out,
        "real_limits": work.has_real_limits,
        "days": round(days),
        "stretch": round(work.stretch),
        "nodes": args.nodes,
        "gpus_per_node": args.gpus_per_node,
        "load": args.load,
        "seed": args.seed,
        "patience_s": patience_s,
        "replays_s": round(begun.elapsed().as_secs_f64()),
    }))
}

/// As many replays at a time as there are CPUs.
fn replay_all(
    work: &Workload,
    conditions: &Conditions,
    policies: &[Policy],
) -> Result<Vec<(Policy, Figures)>> {
    let next = Mutex::new(policies.iter().copied());
    let done = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let threads = available_parallelism()
            .map_or(1, usize::from)
            .min(policies.len());
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let policy = next.lock().unwrap_or_else(PoisonError::into_inner).next();
                    let Some(policy) = policy else { return };
                    let result = replay::replay(work, conditions, policy);
                    done.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push((policy, result));
                }
            });
        }
    });
    let mut done = done.into_inner().unwrap_or_else(PoisonError::into_inner);
    done.sort_by_key(|(policy, _)| policies.iter().position(|chosen| chosen == policy));
    if done.len() != policies.len() {
        return Err(BenchError::new("a replay broke down"));
    }
    done.into_iter()
        .map(|(policy, result)| Ok((policy, result?)))
        .collect()
}

/// The figures that decide, for people.
fn table(reports: &Map<String, Value>) -> String {
    let heads = [
        "policy",
        "completion: mean",
        "median",
        "p99",
        "wait: mean",
        "median",
        "p99",
        "longest",
        "starved",
        "used",
        "split",
        "fairness",
        "preempted",
        "estimate off by",
        "first start: mean",
        "long jobs wait: mean",
    ];
    let mut rows = vec![heads.map(str::to_owned)];
    for (name, report) in reports {
        let time = |key: &str| {
            report[key]
                .as_f64()
                .map_or_else(|| "–".to_owned(), duration)
        };
        let percent =
            |key: &str| format!("{:.1} %", report[key].as_f64().unwrap_or_default() * 100.0);
        let count = |key: &str| {
            report[key]
                .as_u64()
                .map_or_else(|| "–".to_owned(), |n| n.to_string())
        };
        rows.push([
            name.clone(),
            time("mean_completion_s"),
            time("median_completion_s"),
            time("p99_completion_s"),
            time("mean_wait_s"),
            time("median_wait_s"),
            time("p99_wait_s"),
            time("max_wait_s"),
            count("starved"),
            percent("utilisation"),
            percent("fragmentation"),
            report["fairness"].to_string(),
            count("preemptions"),
            time("estimate_error_median_s"),
            time("mean_first_start_s"),
            time("long_jobs_wait_s"),
        ]);
    }
    let lines = rows.iter().enumerate().map(|(number, row)| {
        let rule = if number == 1 {
            format!("|{}\n", "---|".repeat(row.len()))
        } else {
            String::new()
        };
        format!("{rule}| {} |\n", row.join(" | "))
    });
    lines.collect()
}

/// A time as people say it.
fn duration(seconds: f64) -> String {
    match seconds {
        s if s < 100.0 => format!("{s:.0} s"),
        s if s < 6_000.0 => format!("{:.0} min", s / 60.0),
        s if s < 172_800.0 => format!("{:.1} h", s / 3_600.0),
        s => format!("{:.1} days", s / 86_400.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seeded jobs of three teams, of which one wants whole nodes.
    fn trace() -> String {
        let mut random = fastrand::Rng::with_seed(5);
        let mut text = "timestamp,duration,num_gpus,gpu_time,cluster\n".to_owned();
        for number in 0..120 {
            let team = number % 3;
            let gpus = if team == 0 { 16 } else { random.u32(1..=4) };
            text += &format!(
                "{},{},{gpus},0,team {team}\n",
                random.u32(..20_000),
                random.u32(10..4_000)
            );
        }
        text
    }

    #[test]
    fn every_policy_runs_all_jobs() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), trace()).unwrap();
        let plot = tempfile::NamedTempFile::new().unwrap();
        let args = TraceArgs {
            file: file.path().into(),
            nodes: 4,
            gpus_per_node: 8,
            load: 0.9,
            seed: 1,
            jobs: Some(100),
            skip: None,
            policy: Vec::new(),
            limit_factor: 10.0,
            without_limit: Some(30),
            checkpoint: 30,
            no_estimates: false,
            plot: Some(plot.path().into()),
        };
        let report = run(&args).unwrap();
        for policy in Policy::ALL {
            let figures = &report["policies"][policy.name()];
            assert_eq!(figures["jobs"], 100, "{policy:?}");
            assert!(figures["utilisation"].as_f64().unwrap() <= 1.0);
        }
        let again = run(&args).unwrap();
        let same = |report: &Value| report["policies"]["fifo"]["mean_wait_s"].clone();
        assert_eq!(same(&report), same(&again));
        assert!(
            std::fs::read_to_string(plot.path())
                .unwrap()
                .contains("default")
        );
    }

    #[test]
    fn times_are_said_in_their_own_unit() {
        assert_eq!(
            [5.0, 600.0, 36_000.0, 864_000.0].map(duration),
            ["5 s", "10 min", "10.0 h", "10.0 days"]
        );
    }
}
