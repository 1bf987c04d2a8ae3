//! `hangs`: how well hang detection tells hung jobs from healthy quiet ones, on the programs in
//! `tests/bench/hangs`. It uses only what a user can see, and must never depend on how the
//! detection works.

mod programs;
mod score;
mod watch;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::calls;
use crate::error::{BenchError, Context, Result};
use crate::rig::{Rig, RigArgs};
use watch::Runner;

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/hangs");
const ENVIRONMENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/frameworks/hangs");
/// Set once the benchmark runs in its own network namespace.
const IS_OFFLINE: &str = "TRAINYARD_BENCH_OFFLINE";
const NODES: u64 = 2;
/// The most GPUs that a program requests on one node.
const GPUS_PER_JOB: u32 = 4;

/// Flags of `hangs`.
#[derive(Clone, Debug, Args)]
pub(crate) struct HangsArgs {
    /// Run only the programs whose name contains one of these texts, such as hung/ddp,shell
    #[arg(long, value_name = "TEXT", value_delimiter = ',')]
    only: Vec<String>,
    /// Number of jobs that run at the same time
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=16))]
    parallel: u32,
    /// The stall timeout and warning time. The programs are scaled to it
    #[arg(long, value_name = "SECONDS", default_value_t = 12, value_parser = clap::value_parser!(u64).range(4..=600))]
    stall_timeout: u64,
    /// Directory with scenario.py and the programs in hung/ and healthy/ [default:
    /// tests/bench/hangs]
    #[arg(long, value_name = "DIR", default_value = PROGRAMS, hide_default_value = true)]
    programs: PathBuf,
    /// The Python environment from `tests/setup/frameworks hangs` [default:
    /// target/frameworks/hangs]
    #[arg(long, value_name = "DIR", default_value = ENVIRONMENT, hide_default_value = true)]
    venv: PathBuf,
}

/// Runs the benchmark.
pub(crate) async fn run(rig_args: &RigArgs, args: &HangsArgs) -> Result<Value> {
    go_offline()?;
    let venv = args.venv.canonicalize().cannot(format_args!(
        "find {}; run `tests/setup/frameworks hangs`",
        args.venv.display()
    ))?;
    let programs = programs::load(&args.programs, &args.only)?;
    let timeout = Duration::from_secs(args.stall_timeout);
    let rig = Rig::start(rig_args, NODES, GPUS_PER_JOB * args.parallel).await?;
    calls::prepare(&rig.client()?, NODES).await?;
    programs::install(&args.programs, &programs, rig.path())?;
    let runner = Runner::new(&rig, rig_args.program("trainyard")?, venv, timeout).await?;
    let runner = Arc::new(runner);

    let total = programs.len();
    let mut waiting = programs.into_iter();
    let mut running = JoinSet::new();
    let mut results = Vec::new();
    loop {
        for program in waiting
            .by_ref()
            .take(args.parallel as usize - running.len())
        {
            let runner = Arc::clone(&runner);
            running.spawn(async move { runner.run(&program).await.map(|seen| (program, seen)) });
        }
        let Some(finished) = running.join_next().await else {
            break;
        };
        let (program, seen) = finished.cannot("watch a job")??;
        let outcome = score::outcome(&program, &seen).name();
        eprintln!("{}/{total} {}: {outcome}", results.len() + 1, program.name);
        results.push((program, seen));
    }
    results.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
    Ok(score::report(&results, timeout))
}

/// Starts the benchmark again in a network namespace that has only loopback, so that no library can
/// reach another host. The runtime's threads already exist, and `unshare(2)` would move only the
/// calling one.
fn go_offline() -> Result<()> {
    if std::env::var_os(IS_OFFLINE).is_some() {
        return Ok(());
    }
    if !nix::unistd::geteuid().is_root() {
        return Err(BenchError::new("this benchmark needs root"));
    }
    let script = r#"ip link set lo up && exec "$@""#;
    let error = Command::new("unshare")
        .args(["--net", "sh", "-c", script, "sh"])
        .arg(std::env::current_exe().cannot("find this program")?)
        .args(std::env::args_os().skip(1))
        .env(IS_OFFLINE, "1")
        .exec();
    Err(error).cannot("run unshare")
}
