//! `placement`: the cost of placing jobs on a large cluster, using the schedulers' state without
//! disks.
//!
//! The benchmark fills a cluster, queues more jobs, and then finishes and submits single jobs.
//! Before a **full** pass the state rebuilds all indexes that plans use; an **incremental** pass
//! follows a single event. This is repeated for smaller and larger clusters, with proportional
//! numbers of jobs.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use nix::unistd::Pid;
use serde_json::{Value, json};
use trainyard_core::placement;

use crate::error::{BenchError, Result};
use crate::policies::Policy;
use crate::site::{Happened, Site, Wanted};
use crate::stats::{Samples, round};
use crate::usage::resident_mib;

/// 2026-01-01, in milliseconds since 1970.
const BEGIN_MS: u64 = 1_767_225_600_000;
/// Between two events, in milliseconds.
const PAUSE_MS: u64 = 1_000;
/// Who creates the jobs.
const USERS: u32 = 100;

/// Flags of `placement`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PlacementArgs {
    /// Number of nodes in the cluster
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    nodes: u32,
    /// Number of GPUs per node
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    gpus_per_node: u32,
    /// Number of queued jobs
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pending: u32,
    /// Number of running jobs; together they use all GPUs
    #[arg(long, value_name = "N", default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    running: u32,
    /// Number of full planning passes to time
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    looks: u32,
    /// Number of single job completions and submissions to time
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    events: u32,
    /// Other cluster sizes to measure, in nodes, comma-separated
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "100,1000,5000,20000", value_parser = clap::value_parser!(u32).range(1..=50_000))]
    curve: Vec<u32>,
    /// Put the nodes into racks of 18, and require one rack for a tenth of the gangs
    #[arg(long)]
    segments: bool,
    /// Submit a tenth of the queued jobs as sets of two
    #[arg(long)]
    sets: bool,
    /// The cluster's policy
    #[arg(long, value_name = "NAME", value_enum, default_value = "default")]
    policy: Policy,
    /// Random seed for the jobs
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

/// Runs the benchmark.
pub(crate) fn run(args: &PlacementArgs) -> Result<Value> {
    let measured = measure(args)?;
    let mut report = measured.report();
    let mut curve = Vec::new();
    for nodes in &args.curve {
        let scaled = |jobs: u32| {
            let jobs = u64::from(jobs) * u64::from(*nodes) / u64::from(args.nodes);
            u32::try_from(jobs.max(1)).unwrap_or(u32::MAX)
        };
        let smaller = PlacementArgs {
            nodes: *nodes,
            pending: scaled(args.pending),
            running: scaled(args.running),
            looks: args.looks.div_ceil(4),
            events: args.events.div_ceil(4),
            ..args.clone()
        };
        let mut point = measure(&smaller)?.report();
        point["nodes"] = (*nodes).into();
        curve.push(point);
    }
    report["nodes"] = args.nodes.into();
    report["gpus_per_node"] = args.gpus_per_node.into();
    report["pending"] = args.pending.into();
    report["running"] = args.running.into();
    report["sets"] = args.sets.into();
    report["segments"] = args.segments.into();
    report["policy"] = args.policy.name().into();
    report["curve"] = curve.into();
    Ok(report)
}

struct Measured {
    full: Samples,
    incremental: Samples,
    starts: u32,
    starting: Duration,
    bytes_per_job: f64,
    bytes_per_node: f64,
}

impl Measured {
    fn report(&self) -> Value {
        json!({
            "full_p50_ms": self.full.percentile_ms(50),
            "full_p99_ms": self.full.percentile_ms(99),
            "incremental_p50_ms": self.incremental.percentile_ms(50),
            "incremental_p99_ms": self.incremental.percentile_ms(99),
            "starts_per_second": round(f64::from(self.starts) / self.starting.as_secs_f64()),
            "bytes_per_job": self.bytes_per_job.round(),
            "bytes_per_node": self.bytes_per_node.round(),
        })
    }
}

fn measure(args: &PlacementArgs) -> Result<Measured> {
    let mut random = fastrand::Rng::with_seed(args.seed);
    eprintln!("{} nodes", args.nodes);
    let empty = resident()?;
    let mut site = Site::in_racks(
        args.nodes,
        args.gpus_per_node,
        if args.segments { 18 } else { 0 },
        args.policy.settings(),
        BEGIN_MS,
    )?;
    let with_nodes = resident()?;
    let mut next = 0;
    let sizes = filling(
        args.nodes.saturating_mul(args.gpus_per_node),
        args.running,
        args.gpus_per_node,
    );
    for gpus in sizes {
        submit(args, &mut site, &mut next, &[(1, gpus)], &mut random)?;
    }
    eprintln!("{} nodes: {next} jobs start", args.nodes);
    let begun = Instant::now();
    let starts = site.plan()?;
    let starting = begun.elapsed();
    let mut running: Vec<u32> = started(&site.settle()?);
    let before_jobs = resident()?;
    let all = next.saturating_add(args.pending);
    while next < all {
        let sizes = sizes_at(args, next, &mut random);
        submit(args, &mut site, &mut next, &sizes, &mut random)?;
    }
    let with_jobs = resident()?;
    site.plan()?;
    running.extend(started(&site.settle()?));
    eprintln!(
        "{} nodes: {} jobs run, {} wait",
        args.nodes,
        running.len(),
        next as usize - running.len()
    );
    let full = (0..args.looks).map(|_| {
        let begun = Instant::now();
        placement::note_anew(&mut site.state);
        let plan = placement::plan(&site.state, &BTreeSet::new(), &site.time());
        let took = begun.elapsed();
        if placement::is_empty(&plan) {
            Ok(took)
        } else {
            Err(BenchError::new(
                "there was more to do after there was nothing to do",
            ))
        }
    });
    let full: Samples = full
        .collect::<Result<Vec<Duration>>>()?
        .into_iter()
        .collect();
    site.looks.clear();
    for event in 0..args.events {
        site.now_ms += PAUSE_MS;
        if event % 2 == 0 && !running.is_empty() {
            site.exit(running.swap_remove(random.usize(..running.len())))?;
        } else {
            let sizes = sizes_at(args, next, &mut random);
            submit(args, &mut site, &mut next, &sizes, &mut random)?;
        }
        running.extend(started(&site.settle()?));
        site.plan()?;
        running.extend(started(&site.settle()?));
    }
    Ok(Measured {
        full,
        incremental: std::mem::take(&mut site.looks).into_iter().collect(),
        starts: u32::try_from(starts).unwrap_or(u32::MAX),
        starting,
        bytes_per_job: (with_jobs - before_jobs) / f64::from(args.pending),
        bytes_per_node: (with_nodes - empty) / f64::from(args.nodes),
    })
}

fn started(happened: &[Happened]) -> Vec<u32> {
    let jobs = happened.iter().filter_map(|happened| match happened {
        Happened::Started(job, _) => Some(*job),
        Happened::Ended(..) | Happened::Requeued(..) => None,
    });
    jobs.collect()
}

fn submit(
    args: &PlacementArgs,
    site: &mut Site,
    next: &mut u32,
    sizes: &[(u32, u32)],
    random: &mut fastrand::Rng,
) -> Result<()> {
    let user = random.u32(..USERS);
    let experiment = format!("e{user}");
    if site
        .state
        .experiment(&format!("workspaces/w/experiments/{experiment}"))
        .is_none()
    {
        site.add_experiment(&experiment)?;
    }
    let (user, limit_s) = (
        format!("u{user}"),
        (random.u32(..10) < 7).then(|| random.u64(600..600_000)),
    );
    let jobs = (*next..)
        .zip(sizes)
        .map(|(number, &(nodes, gpus_per_node))| Wanted {
            number,
            segment: if args.segments && number.is_multiple_of(10) {
                nodes
            } else {
                0
            },
            experiment: &experiment,
            user: &user,
            nodes,
            gpus_per_node,
            limit_s,
            ..Wanted::default()
        });
    let jobs: Vec<Wanted> = jobs.collect();
    *next += jobs.len() as u32;
    match &jobs[..] {
        [single] => site.submit(single),
        set => site.submit_set(set),
    }
}

/// The size of the job with this number, and of the next one if the two are a set.
fn sizes_at(args: &PlacementArgs, number: u32, random: &mut fastrand::Rng) -> Vec<(u32, u32)> {
    let jobs = if args.sets && number.is_multiple_of(20) {
        2
    } else {
        1
    };
    (0..jobs).map(|_| size(args, random)).collect()
}

/// Nodes and GPUs of a job that waits: mostly one GPU, some parts of nodes, a few gangs of whole
/// nodes.
fn size(args: &PlacementArgs, random: &mut fastrand::Rng) -> (u32, u32) {
    let whole = args.gpus_per_node;
    match random.u32(..100) {
        0..=84 => (1, 1),
        85..=94 => (1, random.u32(1..=whole)),
        95..=97 => (1, whole),
        _ => (random.u32(1..=16).min(args.nodes), whole),
    }
}

/// GPUs of so many jobs of one node each that together take all there are, the largest first. As
/// many as fit, if they cannot.
fn filling(gpus: u32, jobs: u32, largest: u32) -> Vec<u32> {
    let jobs = jobs.min(gpus);
    let mut sizes = Vec::with_capacity(jobs as usize);
    // What is left after one GPU for each is given to the first ones.
    let mut more = gpus - jobs;
    let mut size = largest;
    while sizes.len() < jobs as usize {
        // Half of it at each size.
        let extra = (size - 1).min(more);
        let share = if size > 2 {
            more / 2 / extra.max(1)
        } else {
            more / extra.max(1)
        };
        let share = if extra == 0 {
            jobs
        } else {
            share.max(u32::from(size == 2))
        };
        for _ in 0..share.min(jobs - sizes.len() as u32) {
            sizes.push(1 + extra);
            more -= extra;
        }
        size = (size / 2).max(1);
    }
    sizes
}

fn resident() -> Result<f64> {
    Ok(resident_mib(Pid::this())? * 1024.0 * 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_jobs_fill_the_cluster() {
        for (gpus, jobs) in [(80_000, 50_000), (800, 500), (8, 8), (8, 20)] {
            let sizes = filling(gpus, jobs, 8);
            assert_eq!(sizes.len(), jobs.min(gpus) as usize);
            assert_eq!(sizes.iter().sum::<u32>(), gpus, "{gpus} {jobs}");
            assert!(sizes.is_sorted_by(|a, b| a >= b));
        }
    }

    #[test]
    fn a_small_cluster_is_measured() {
        let args = PlacementArgs {
            segments: true,
            sets: false,
            nodes: 10,
            gpus_per_node: 8,
            pending: 100,
            running: 50,
            looks: 3,
            events: 20,
            curve: vec![5],
            policy: Policy::Default,
            seed: 1,
        };
        let report = run(&args).unwrap();
        assert!(report["starts_per_second"].as_f64().unwrap() > 0.0);
        assert_eq!(report["curve"][0]["nodes"], 5);
    }
}
