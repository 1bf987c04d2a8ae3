//! `trainyard-agent`: the daemon of a GPU host, and the entry points of its helper processes.
//!
//! Helpers are dispatched first. They must start within a millisecond and stay small, so the
//! daemon's argument parser, logger and runtime must not be initialised before them.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, Parser, Subcommand};
use trainyard_agent::config::{Config, ConfigError, ContainerSettings, Settings};
use trainyard_agent::daemon::{self, join};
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
    /// Write the manual pages and completion scripts, for packaging.
    #[command(hide = true)]
    Manual(ManualArgs),
}

#[derive(Args, Clone)]
struct Options {
    /// Settings file. Flags and environment variables override it.
    #[arg(long, env = "TRAINYARD_AGENT_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Name of the node. Default: the host name.
    #[arg(long, env = "TRAINYARD_AGENT_NODE", value_name = "NAME")]
    node: Option<String>,
    /// Address of a scheduler. Can be repeated.
    #[arg(
        long = "scheduler",
        env = "TRAINYARD_AGENT_SCHEDULER",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    schedulers: Vec<String>,
    /// Directory that contains ca.pem, cert.pem and key.pem.
    #[arg(long, env = "TRAINYARD_AGENT_TLS_DIR", value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// Directory for all of the agent's data.
    #[arg(long, env = "TRAINYARD_AGENT_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address on which the agent serves files to schedulers. Port 0 selects any free port.
    #[arg(long, env = "TRAINYARD_AGENT_LISTEN", value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// Address that schedulers and other nodes use to reach this host.
    #[arg(long, env = "TRAINYARD_AGENT_ADDRESS", value_name = "HOST")]
    address: Option<String>,
    /// Declare this number of GPUs instead of querying NVML. For tests.
    #[arg(long, env = "TRAINYARD_AGENT_GPUS", value_name = "N")]
    gpus: Option<u32>,
    /// Node class. Default: derived from the hardware inventory.
    #[arg(long, env = "TRAINYARD_AGENT_NODE_CLASS", value_name = "CLASS")]
    node_class: Option<String>,
    /// Position of the node in the network, from the widest part to the narrowest, such as
    /// row1/rack3/switch7.
    #[arg(long, env = "TRAINYARD_AGENT_TOPOLOGY", value_name = "ROW/RACK/SWITCH")]
    topology: Option<String>,
    /// Labels that jobs can require, such as nvlink,infiniband.
    #[arg(
        long,
        env = "TRAINYARD_AGENT_LABELS",
        value_name = "LABEL",
        value_delimiter = ','
    )]
    labels: Vec<String>,
    /// User that tasks run as. Default: `trainyard`, or `nobody`.
    #[arg(long, env = "TRAINYARD_AGENT_TASK_USER", value_name = "NAME")]
    task_user: Option<String>,
    /// An additional user that clusters may run their tasks as. Can be repeated.
    #[arg(
        long = "also-task-user",
        env = "TRAINYARD_AGENT_TASK_USERS",
        value_name = "NAME",
        value_delimiter = ','
    )]
    task_users: Vec<String>,
    /// Image reference that describes this system, for clusters that require an image. Default:
    /// derived from /etc/os-release.
    #[arg(
        long,
        env = "TRAINYARD_AGENT_IMAGE",
        value_name = "PUBLISHER:OFFER:SKU[:VERSION]"
    )]
    image: Option<String>,
    /// Container runtime for jobs: podman, docker, apptainer, enroot, or the path of one of them.
    /// Default: the first one that is installed.
    #[arg(
        long,
        env = "TRAINYARD_AGENT_CONTAINER_RUNTIME",
        value_name = "PROGRAM"
    )]
    container_runtime: Option<String>,
    /// Timeout for one mount.
    #[arg(long, env = "TRAINYARD_AGENT_MOUNT_DEADLINE_S", value_name = "SECONDS")]
    mount_deadline_s: Option<u64>,
    /// PATH environment variable of tasks.
    #[arg(long, env = "TRAINYARD_AGENT_PATH", value_name = "PATH")]
    path: Option<String>,
    /// Disk space for keeping the logs of finished attempts.
    #[arg(long, env = "TRAINYARD_AGENT_SPOOL_KEEP_MIB", value_name = "MIB")]
    spool_keep_mib: Option<u64>,
    /// Disk space for keeping the files that jobs leave in their working directories.
    #[arg(long, env = "TRAINYARD_AGENT_WORK_KEEP_MIB", value_name = "MIB")]
    work_keep_mib: Option<u64>,
    /// Format of the agent's log: text or json.
    #[arg(long, env = "TRAINYARD_AGENT_LOG_FORMAT", default_value = "text")]
    log_format: logging::Format,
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
        Some("hold") => return trainyard_agent::container::hold(),
        Some("call") => {
            return trainyard_agent::attempt::remote_run::call::main(std::env::args_os().skip(2));
        }
        _ => {}
    }
    let (run, options) = match Cli::parse().command {
        Command::Run(options) => (true, options),
        Command::CheckConfig(options) => (false, options),
        Command::Join(args) => return join(&args),
        Command::Manual(manual) => {
            return match manual.write(&Cli::command(), DAEMONS) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => {
                    logging::fatal("trainyard-agent", &error);
                    ExitCode::FAILURE
                }
            };
        }
    };
    let format = options.log_format;
    if let Err(error) = logging::init("trainyard-agent", tracing::Level::INFO, format) {
        logging::fatal("trainyard-agent", &error);
        return ExitCode::from(EXIT_CONFIG);
    }
    let config = match options.clone().read() {
        Ok(config) => config,
        Err(error) => {
            logging::fatal("trainyard-agent", &error);
            return ExitCode::from(EXIT_CONFIG);
        }
    };
    if !run {
        return check(&config);
    }
    if let Err(error) = logging::set_level(&config.log) {
        logging::fatal("trainyard-agent", &error);
        return ExitCode::from(EXIT_CONFIG);
    }
    serve(config, options)
}

fn join(args: &join::JoinArgs) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let joined = match runtime {
        Ok(runtime) => runtime.block_on(join::run(args)),
        Err(error) => Err(error.to_string()),
    };
    match joined {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            logging::fatal("trainyard-agent", &error);
            ExitCode::FAILURE
        }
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
    // One thread does all: the agent's work is waiting. Blocking calls on the local disk get
    // threads of their own.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS)
        .build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            logging::fatal("trainyard-agent", &error);
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(daemon::run(
        config,
        Box::new(move || options.clone().read()),
    ));
    // A thread that hangs must not keep the agent from stopping.
    runtime.shutdown_background();
    match result {
        Ok(asked) => ExitCode::from(asked.exit_status()),
        Err(error) => {
            logging::fatal("trainyard-agent", &error);
            ExitCode::from(error.exit_status())
        }
    }
}

impl Options {
    fn read(self) -> Result<Config, ConfigError> {
        let flags = Settings {
            node: self.node,
            schedulers: self.schedulers,
            tls_dir: self.tls_dir,
            data_dir: self.data_dir,
            listen: self.listen,
            address: self.address,
            gpus: self.gpus,
            node_class: self.node_class,
            topology: self.topology,
            labels: self.labels,
            task_user: self.task_user,
            task_users: self.task_users,
            image: self.image,
            container: ContainerSettings {
                runtime: self.container_runtime,
                ..ContainerSettings::default()
            },
            mount_deadline_s: self.mount_deadline_s,
            path: self.path,
            spool_keep_mib: self.spool_keep_mib,
            work_keep_mib: self.work_keep_mib,
            ..Default::default()
        };
        let file = match &self.config {
            Some(path) => Settings::read(path)?,
            None => Settings::default(),
        };
        flags.over(file).finish()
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
