//! `goodput`: how much of the healthy hardware's time becomes useful training steps, under a seeded series of faults. Trainyard and Slurm
//! run at the same time, each on its own hosts.

mod hosts;
mod own;
mod peer;
mod workload;

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use crate::error::{BenchError, Result};
use crate::rig::RigArgs;
use crate::throughput;
use own::Own;
use peer::Peer;
use workload::{DAY, Workload};

/// Time between two checks for marked jobs.
const POLL: Duration = Duration::from_millis(500);
/// How late a fault or the end of the run may be.
const LATEST: Duration = Duration::from_secs(2);

/// Flags of `goodput`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GoodputArgs {
    /// Length of the run. Jobs, faults and timeouts are scaled to it
    #[arg(long, value_name = "N", default_value_t = 600, value_parser = clap::value_parser!(u64).range(120..=36_000))]
    seconds: u64,
    /// Seed of the jobs and faults
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Give the same jobs and faults to another scheduler at the same time
    #[arg(long, value_enum)]
    peer: Option<throughput::Peer>,
}

/// Runs the benchmark.
pub(crate) async fn run(rig_args: &RigArgs, args: &GoodputArgs) -> Result<Value> {
    let workload = Workload::new(args.seed, Duration::from_secs(args.seconds));
    hosts::use_private_mounts()?;
    let mut own = Own::start(rig_args, &workload).await?;
    let mut peer = match args.peer {
        Some(_) => Some(Peer::start(rig_args, &workload).await?),
        None => None,
    };
    let start = Instant::now();
    for job in &workload.jobs {
        own.submit(&workload, job).await?;
        peer.iter().try_for_each(|it| it.submit(&workload, job))?;
    }
    for fault in &workload.faults {
        for (minute, is_on) in [(fault.from, true), (fault.until, false)] {
            watch_until(&mut own, start + workload.scaled(minute)).await?;
            let (seconds, node) = (start.elapsed().as_secs(), hosts::node_name(fault.node));
            let event = if is_on { "starts" } else { "ends" };
            eprintln!("{seconds} s: {:?} on {node} {event}", fault.trouble);
            own.hosts.set_fault(fault, is_on)?;
            peer.iter_mut()
                .try_for_each(|it| it.hosts.set_fault(fault, is_on))?;
        }
    }
    watch_until(&mut own, start + workload.scaled(DAY)).await?;
    let share = |steps| f64::from(steps) / f64::from(workload.possible_steps());
    let goodput = share(own.hosts.useful_steps(&workload));
    let mut report = json!({
        "seconds": args.seconds,
        "seed": args.seed,
        "goodput": rounded(goodput),
        "false_alarms": own.false_alarms(&workload),
    });
    if let Some(peer) = peer {
        let peer_goodput = share(peer.hosts.useful_steps(&workload));
        report["peer_goodput"] = rounded(peer_goodput).into();
        report["ratio"] = rounded((1.0 - goodput) / (1.0 - peer_goodput)).into();
        report["peer_innocent_failures"] = peer.innocent_failures()?.into();
    }
    let (failures, interruptions) = own.finish().await?;
    report["innocent_failures"] = failures.into();
    report["interruptions"] = interruptions.into();
    Ok(report)
}

/// Collects alarms until `end`.
async fn watch_until(own: &mut Own, end: Instant) -> Result<()> {
    let watch = async {
        loop {
            own.note_alarms().await?;
            sleep(POLL).await;
        }
    };
    timeout_at(end, watch).await.unwrap_or(Ok(()))?;
    match end.elapsed() {
        late if late > LATEST => Err(BenchError::new(format!(
            "the run is {late:.1?} behind its schedule, so its figures would be wrong; stop other load, or raise --seconds"
        ))),
        _ => Ok(()),
    }
}

fn rounded(share: f64) -> f64 {
    (share * 1_000.0).round() / 1_000.0
}
