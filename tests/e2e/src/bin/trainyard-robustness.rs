//! `trainyard-robustness`: repeatedly injects faults into clusters of real daemons, and prints the
//! results as table rows. `docs/dev/robustness.md` describes each fault.
//!
//! Needs root and a dev build of everything: `cargo build --workspace`. Exits with 1 if any check
//! failed.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use trainyard_e2e::robustness::{Fault, Report, Seen, Trial, judge};

/// Inject faults into clusters of real schedulers and check what the clients observed
#[derive(Debug, Parser)]
#[command(name = "trainyard-robustness", version)]
struct Arguments {
    /// The fault to inject, named as in the result table; may be repeated [default: all]
    #[arg(long = "fault", value_name = "FAULT")]
    faults: Vec<Fault>,
    /// Number of runs for each fault
    #[arg(long, value_name = "N", default_value_t = 1)]
    runs: u64,
    /// Number of schedulers in each cluster
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    members: u64,
    /// Random seed for the clients of the first run; later runs use the following numbers
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Only check a history that a failed run wrote; inject no faults
    #[arg(long, value_name = "FILE")]
    judge: Option<PathBuf>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(path) = &arguments.judge {
        return judge_file(path);
    }
    let faults = if arguments.faults.is_empty() {
        Fault::ALL.to_vec()
    } else {
        arguments.faults.clone()
    };
    println!("| fault | members | runs | calls | without an answer | result | repeat |");
    println!("|---|---|---|---|---|---|---|");
    let mut all_held = true;
    for fault in faults {
        all_held &= row(fault, &arguments);
    }
    ExitCode::from(u8::from(!all_held))
}

/// Tries one fault, prints its row, and says whether everything held.
fn row(fault: Fault, arguments: &Arguments) -> bool {
    let members = arguments.members;
    let mut total = Report::default();
    let mut failed = 0;
    for run in 0..arguments.runs {
        let seed = arguments.seed.wrapping_add(run);
        let trial = Trial {
            fault,
            members,
            seed,
            stale_reads: false,
        };
        match trial.run() {
            Ok(report) => {
                total.calls += report.calls;
                total.unknown += report.unknown;
            }
            Err(error) => {
                failed += 1;
                eprintln!("{fault}, {members} members, seed {seed}: {error}");
            }
        }
    }
    let result = match failed {
        0 => "held".to_owned(),
        _ => format!("**{failed} failed**"),
    };
    let Report { calls, unknown } = total;
    let Arguments { runs, seed, .. } = arguments;
    println!(
        "| `{fault}` | {members} | {runs} | {calls} | {unknown} | {result} | \
         `--fault {fault} --members {members} --runs {runs} --seed {seed}` |"
    );
    failed == 0
}

fn judge_file(path: &std::path::Path) -> ExitCode {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
    let history = text.and_then(|text| Seen::from_lines(&text).map_err(|error| error.to_string()));
    let judged = history.and_then(|history| judge(&history).map_err(|error| error.to_string()));
    match judged {
        Ok(()) => {
            println!("linearizable");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{}: {error}", path.display());
            ExitCode::FAILURE
        }
    }
}
