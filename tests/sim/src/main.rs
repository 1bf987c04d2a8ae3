//! `trainyard-sim`: runs simulated clusters, one for each seed, and tells which seeds fail and how
//! to repeat them.

use std::io::Write;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use trainyard_sim::seeds::{Summary, run_many};

/// Simulate whole clusters with faults, one history for each seed. Exits with 1 if a history
/// violates an invariant.
#[derive(Debug, Parser)]
#[command(name = "trainyard-sim", version)]
struct Args {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed. By default a random seed is chosen and printed.
    #[arg(long)]
    from: Option<u64>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
    /// Stop after this many failures.
    #[arg(long, default_value_t = 1)]
    failures: usize,
    /// Print this many of the last events of a failed history.
    #[arg(long, default_value_t = 60)]
    events: usize,
    /// Run with this deliberate bug, or with each in turn (`all`). Exits with 0 if the bug was
    /// detected.
    #[cfg(feature = "planted")]
    #[arg(long, value_name = "FAULT")]
    plant: Option<String>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let from = args.from.unwrap_or_else(|| fastrand::u64(..1 << 48));
    // A panic of the code under test is a finding; it is told with its seed.
    std::panic::set_hook(Box::new(|_| {}));
    #[cfg(feature = "planted")]
    if let Some(name) = &args.plant {
        return planted(&args, from, name);
    }
    let started = Instant::now();
    let summary = run_many(from, args.seeds, args.failures);
    let wall_s = started.elapsed().as_secs_f64();
    // Nobody may be there to read it.
    let _ = print(&args, from, &summary, wall_s);
    if summary.failures.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn print(args: &Args, from: u64, summary: &Summary, wall_s: f64) -> std::io::Result<()> {
    let mut err = std::io::stderr().lock();
    for failure in &summary.failures {
        let skipped = failure.trace.len().saturating_sub(args.events);
        writeln!(err, "seed {} failed\n", failure.seed)?;
        for line in failure.trace.iter().skip(skipped) {
            writeln!(err, "  {line}")?;
        }
        writeln!(err, "\nseed {}: {}", failure.seed, failure.violation)?;
        writeln!(err, "repeat it: {}\n", repeat(failure.seed))?;
    }
    let hours = summary.simulated as f64 / 3.6e12;
    let mut out = std::io::stdout().lock();
    if args.json {
        let object = serde_json::json!({
            "seeds": summary.seeds,
            "from": from,
            "failures": summary.failures.len(),
            "failed_seeds": summary.failures.iter().map(|f| f.seed).collect::<Vec<_>>(),
            "simulated_hours": (hours * 1000.0).round() / 1000.0,
            "log_entries": summary.entries,
            "tasks": summary.tasks,
            "wall_s": (wall_s * 100.0).round() / 100.0,
        });
        writeln!(out, "{object}")
    } else {
        for (situation, seeds) in &summary.situations {
            let first: Vec<_> = seeds.iter().take(3).collect();
            writeln!(
                out,
                "{situation:?}: {} seeds, such as {first:?}",
                seeds.len()
            )?;
        }
        writeln!(
            out,
            "{} seeds from {from}: {} failed; {hours:.1} simulated hours, {} log entries, {} tasks in {wall_s:.1} s",
            summary.seeds,
            summary.failures.len(),
            summary.entries,
            summary.tasks,
        )
    }
}

/// The one command that runs a seed again.
fn repeat(seed: u64) -> String {
    format!("cargo run -p trainyard-sim -- --seeds 1 --from {seed}")
}

/// Plants faults and prints which seed finds each, as the rows of a table.
#[cfg(feature = "planted")]
fn planted(args: &Args, from: u64, name: &str) -> ExitCode {
    use trainyard_planted::Fault;
    let faults = match (name, Fault::of_name(name)) {
        ("all", _) => Fault::ALL.to_vec(),
        (_, Some(fault)) => vec![fault],
        (_, None) => {
            let names: Vec<&str> = Fault::ALL.into_iter().map(Fault::name).collect();
            eprintln!(
                "there is no fault {name}; there are: all {}",
                names.join(" ")
            );
            return ExitCode::from(2);
        }
    };
    let mut missed = 0;
    for fault in faults {
        let summary = trainyard_sim::seeds::run_planted(from, args.seeds, 1, fault);
        match summary.failures.first() {
            Some(failure) => {
                let violation: String = failure.violation.chars().take(160).collect();
                let violation = violation.replace(['\n', '|'], " ");
                let seeds = failure.seed - from + 1;
                println!("| {} | {seeds} | {violation} |", fault.name());
            }
            None => {
                missed += 1;
                println!("| {} | not within {} | |", fault.name(), summary.seeds);
            }
        }
    }
    match missed {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}
