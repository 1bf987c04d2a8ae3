//! `trainyard-agent`: the daemon of a GPU host, and the entry points of its helper processes.
//!
//! Helpers are dispatched first. They must start within a millisecond and stay small, so the
//! daemon's argument parser, logger and runtime must not be initialised before them.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory, Parser, Subcommand};
use trainyard_agent::config::Config;
use trainyard_agent::config::options::Options;
use trainyard_agent::container::cuda;
use trainyard_agent::daemon::{self, join};
use trainyard_agent::node::inventory;
use trainyard_agent::process::helper::Helper;
use trainyard_agent::process::program::{Role, fork_server};
use trainyard_agent::storage::volumes::remote::bucket;
use trainyard_runtime::daemon::logging;
use trainyard_runtime::daemon::man_pages::{DAEMONS, ManualArgs};

/// Exit status of bad settings or usage.
const EXIT_CONFIG: u8 = 2;
/// Threads for blocking calls on the node's own disk; they end when idle.
const BLOCKING_THREADS: usize = 32;

/// Trainyard's agent: runs the tasks of jobs on this host.
#[derive(Parser)]
#[command(
    name = "trainyard-agent",
    version = env!("TRAINYARD_VERSION"),
    arg_required_else_help = true
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the agent until it receives SIGTERM, SIGINT or SIGHUP. Tasks keep running, and the next
    /// agent reattaches to them.
    ///
    /// Closing the terminal sends SIGHUP; start the agent with `nohup` to keep it running. With
    /// TRAINYARD_ON_HANGUP=reload, which the systemd unit sets, SIGHUP reloads the certificates and
    /// some settings instead.
    Run(Options),
    /// Add this host to an installation: get a certificate, write the settings and start the agent.
    Join(join::JoinArgs),
    /// Check the settings, certificate, task users, data directory and route to the schedulers,
    /// then print the settings.
    CheckConfig(Options),
    /// Describe the host's GPUs for `trainyard dev`. Prints nothing if it has none.
    #[command(hide = true)]
    Gpus,
    /// Write the manual pages and completion scripts, for packaging.
    #[command(hide = true)]
    Manual(ManualArgs),
}

fn main() -> ExitCode {
    match std::env::args_os()
        .nth(1)
        .as_deref()
        .and_then(|first| first.to_str())
    {
        Some("shim") => return perform(Role::Shim),
        Some("mount") => return perform(Role::Helper),
        Some("share") => return perform(Role::Share),
        Some(fork_server::SUBCOMMAND) => return fork_server::main(perform),
        Some("store") => return perform(Role::Store),
        Some(bucket::SUBCOMMAND) => return bucket::main(),
        Some("mpi") => return trainyard_agent::process::mpi::main(),
        Some("unpack") => return trainyard_agent::files::context::main(std::env::args().skip(2)),
        Some(cuda::SUBCOMMAND) => return cuda::main(),
        Some("hold") => return trainyard_agent::container::hold(),
        Some("call") => {
            return trainyard_agent::attempt::remote_run::call::main(std::env::args_os().skip(2));
        }
        _ => {}
    }
    let (run, options) = match Cli::parse().command {
        Command::Run(options) => (true, options),
        Command::CheckConfig(options) => (false, options),
        Command::Join(args) => return finish(join::run(&args)),
        Command::Gpus => return finish(print_gpus()),
        Command::Manual(manual) => {
            return match manual.write(&Cli::command(), DAEMONS) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => fail(&error, ExitCode::FAILURE),
            };
        }
    };
    let format = options.log_format;
    if let Err(error) = logging::init("trainyard-agent", tracing::Level::INFO, format) {
        return fail(&error, ExitCode::from(EXIT_CONFIG));
    }
    let config = match options.clone().read() {
        Ok(config) => config,
        Err(error) => return fail(&error, ExitCode::from(EXIT_CONFIG)),
    };
    if !run {
        return check(&config);
    }
    if let Err(error) = logging::set_level(&config.log) {
        return fail(&error, ExitCode::from(EXIT_CONFIG));
    }
    serve(config, options)
}

async fn print_gpus() -> Result<(), String> {
    let helper = Helper::new(Path::new("/proc/self/exe"), Duration::ZERO);
    if let Some(gpus) = inventory::describe_gpus(&helper).await? {
        println!("{gpus}");
    }
    Ok(())
}

/// Runs a short command to its end.
fn finish(command: impl Future<Output = Result<(), String>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let result = match runtime {
        Ok(runtime) => runtime.block_on(command),
        Err(error) => Err(error.to_string()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error, ExitCode::FAILURE),
    }
}

fn check(config: &Config) -> ExitCode {
    let mistakes = daemon::mistakes(config);
    if mistakes.is_empty() {
        println!("{config:#?}");
        for warning in [daemon::missing_accounts(config), warnings()].concat() {
            eprintln!("trainyard-agent: warning: {warning}");
        }
        println!(
            "ok: node {}, connects to {}, keeps its data in {}",
            config.node,
            config.schedulers.join(", "),
            config.data_dir.display()
        );
        return ExitCode::SUCCESS;
    }
    for mistake in mistakes {
        eprintln!("trainyard-agent: {mistake}");
    }
    ExitCode::from(EXIT_CONFIG)
}

/// What the host and the agent's unit lack. Asking systemd needs a runtime.
fn warnings() -> Vec<String> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map(|runtime| runtime.block_on(daemon::warnings()))
        .unwrap_or_default()
}

fn serve(config: Config, options: Options) -> ExitCode {
    // Jobs must be able to enter the agent's directories, however the agent was started.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    // One thread does all: the agent's work is waiting. Blocking calls on the local disk get
    // threads of their own.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS)
        .build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error, ExitCode::FAILURE),
    };
    let result = runtime.block_on(daemon::run(
        config,
        Box::new(move || options.clone().read()),
    ));
    // A thread that hangs must not keep the agent from stopping.
    runtime.shutdown_background();
    match result {
        Ok(asked) => ExitCode::from(asked.exit_status()),
        Err(error) => fail(&error, ExitCode::from(error.exit_status())),
    }
}

/// What a process does that the agent has started, by an exec or by its fork server.
fn perform(role: Role) -> ExitCode {
    match role {
        Role::Shim => trainyard_agent::process::shim::main(),
        Role::Helper => trainyard_agent::daemon::helper_requests::main(),
        Role::Share => trainyard_agent::files::job::main(),
        Role::Store => trainyard_agent::files::workspace::main(),
    }
}

/// Prints the error that stops the program, and returns `status`.
fn fail(error: &impl std::fmt::Display, status: ExitCode) -> ExitCode {
    logging::fatal("trainyard-agent", error);
    status
}
