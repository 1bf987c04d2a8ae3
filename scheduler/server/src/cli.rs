//! The command line of the scheduler: `run`, `check-config`, `rejoin`, `init`, `join`, `issue`,
//! `backup`, `restore`.
//!
//! It only parses and dispatches. Exit status: 0 clean, 1 runtime error, 2 bad configuration or
//! usage.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgGroup, Args, CommandFactory, Parser, Subcommand};
use trainyard_core::levels::Level;
use trainyard_runtime::daemon::logging;
use trainyard_runtime::daemon::man_pages::{DAEMONS, ManualArgs};
use trainyard_runtime::daemon::stop_signals::StopSignal;
use trainyard_runtime::outln;
use trainyard_runtime::tls::Site;
use trainyard_shared::text::duration;

use crate::admin::backup::restore_here::{MAX_TERM, RecoverArgs, recover};
use crate::admin::backup::restore_new::{RestoreArgs, RestoreError, restore};
use crate::admin::backup::save::{SaveArgs, save};
use crate::admin::{init, setup};
use crate::config::{Config, Overrides};
use crate::daemon::{join, run};

/// The Trainyard scheduler: stores jobs, nodes and clusters, and decides where jobs run.
#[derive(Debug, Parser)]
#[command(name = "trainyard-scheduler", version = env!("TRAINYARD_VERSION"))]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run this scheduler until it receives SIGTERM, SIGINT or SIGHUP
    ///
    /// Closing the terminal sends SIGHUP; under `nohup`, the scheduler keeps running. With
    /// TRAINYARD_ON_HANGUP=reload, which the systemd unit sets, SIGHUP reloads the certificates and
    /// some settings instead.
    Run {
        #[command(flatten)]
        config: ConfigArgs,
        /// Format of the log lines on stderr
        #[arg(
            long,
            value_enum,
            default_value = "text",
            env = "TRAINYARD_SCHEDULER_LOG_FORMAT"
        )]
        log_format: LogFormat,
    },
    /// Check a configuration file and report its errors
    CheckConfig {
        #[command(flatten)]
        config: ConfigArgs,
    },
    /// Recover this scheduler when its data is damaged or lost: move the data aside and fetch a new
    /// copy from the other schedulers
    Rejoin {
        #[command(flatten)]
        config: ConfigArgs,
    },
    /// Create an installation with this host as its first scheduler, or with --out write the files
    /// for all hosts
    Init(InitCommand),
    /// Add this host to a running installation as another scheduler
    Join(setup::JoinArgs),
    /// Issue a certificate for an additional scheduler, node or client
    Issue(init::IssueArgs),
    /// Save a backup of the scheduler on this host and delete the oldest backups; intended for
    /// timers
    Backup {
        #[command(flatten)]
        config: ConfigArgs,
        #[command(flatten)]
        kept: SaveArgs,
    },
    /// Restore the site from a backup on this host, or with --out create a new installation from
    /// the backup
    Restore(RestoreCommand),
    /// Write the manual pages and completion scripts, for packages
    #[command(hide = true)]
    Manual(ManualArgs),
}

#[derive(Debug, Args)]
struct InitCommand {
    /// Directory to create for the files of all hosts; it must be empty or not exist
    #[arg(
        long,
        value_name = "DIR",
        requires = "members",
        conflicts_with_all = ["listen", "dir"]
    )]
    out: Option<PathBuf>,
    /// With --out: a scheduler's ID and the address at which other hosts reach it; repeat for each
    /// scheduler
    #[arg(long = "member", value_name = "ID=HOST:PORT", requires = "out", value_parser = init::parse_member)]
    members: Vec<(u64, String)>,
    /// With --out: a node that will run an agent; may be repeated
    #[arg(long = "node", value_name = "NAME", requires = "out")]
    nodes: Vec<String>,
    /// With --out: a user or program that will use the CLI or the API; may be repeated
    #[arg(long = "client", value_name = "NAME", requires = "out")]
    clients: Vec<String>,
    /// Directory with the ca.pem and ca.key of your own certificate authority (CA), which signs the
    /// installation's CA. The schedulers do not get this key
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    place: setup::HostArgs,
}

impl InitCommand {
    fn run(self) -> Result<(), init::InitError> {
        let site = self.authority.as_deref().map(Site::load).transpose();
        let site = site.map_err(|e| init::InitError::Usage(format!("--authority: {e}")))?;
        let Some(out) = self.out else {
            return setup::init_host(&self.place, site.as_ref());
        };
        let args = init::InitArgs {
            out,
            members: self.members,
            nodes: self.nodes,
            clients: self.clients,
        };
        init::create(&args, site.as_ref(), |_, _| Ok(()))
    }
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("how").args(["here", "out"]).required(true))]
struct RestoreCommand {
    /// Backup file written by `trainyard backup save` or the daily timer
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Start this host as the site's only scheduler, with the same certificate authority, settings
    /// and secrets
    #[arg(long)]
    here: bool,
    /// The secrets.pem of the old schedulers. It decrypts the keys in the backup and the secrets of
    /// jobs [default with --here: tls/secrets.pem in --dir]
    #[arg(long, value_name = "FILE")]
    secrets_key: Option<PathBuf>,
    /// With --here: move aside the files of a stopped scheduler on this host
    #[arg(long, conflicts_with = "out")]
    replace: bool,
    /// With --here: how long all old schedulers have certainly been down, such as 20m. Jobs from
    /// the backup wait that much less. The value is capped at the age of the backup
    #[arg(long, value_name = "DURATION", conflicts_with = "out", value_parser = parse_ms)]
    down_for: Option<u64>,
    /// With --here: start above this term. Needed only if agents log "term ... is below TERM" after
    /// a restore
    #[arg(long, value_name = "TERM", conflicts_with = "out", value_parser = clap::value_parser!(u64).range(..=MAX_TERM))]
    above_term: Option<u64>,
    #[command(flatten)]
    place: setup::HostArgs,
    /// Directory to create for the files of a new installation with a new certificate authority; it
    /// must be empty or not exist
    #[arg(long, value_name = "DIR", requires = "members", conflicts_with_all = ["listen", "dir"])]
    out: Option<PathBuf>,
    /// With --out: a scheduler's ID and the address at which other hosts reach it; repeat for each
    /// scheduler
    #[arg(long = "member", value_name = "ID=HOST:PORT", conflicts_with = "here", value_parser = init::parse_member)]
    members: Vec<(u64, String)>,
    /// With --out: a node that will run an agent; may be repeated
    #[arg(long = "node", value_name = "NAME", conflicts_with = "here")]
    nodes: Vec<String>,
    /// With --out: a user or program that will use the CLI or the API; may be repeated
    #[arg(long = "client", value_name = "NAME", conflicts_with = "here")]
    clients: Vec<String>,
}

impl RestoreCommand {
    async fn run(self) -> Result<(), RestoreError> {
        let (file, secrets_key) = (self.file, self.secrets_key);
        if let Some(out) = self.out {
            let group = init::InitArgs {
                out,
                members: self.members,
                nodes: self.nodes,
                clients: self.clients,
            };
            return restore(&RestoreArgs {
                file,
                secrets_key,
                group,
            });
        }
        let args = RecoverArgs {
            file,
            secrets_key,
            place: self.place,
            replace: self.replace,
            above_term: self.above_term.unwrap_or_default(),
            down_for_ms: self.down_for.unwrap_or_default(),
        };
        outln!("{}", recover(&args).await?);
        Ok(())
    }
}

fn parse_ms(text: &str) -> Result<u64, String> {
    let length = duration::parse(text).map_err(|error| error.to_string())?;
    let seconds = u64::try_from(length.seconds).map_err(|_| "must not be negative")?;
    Ok(seconds.saturating_mul(1000))
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum LogFormat {
    /// Human-readable lines
    Text,
    /// One JSON object per line
    Json,
}

#[derive(Debug, Args)]
struct ConfigArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE", env = "TRAINYARD_SCHEDULER_CONFIG")]
    config: PathBuf,
    /// Address to listen on; overrides the configuration file
    #[arg(long, value_name = "HOST:PORT", env = "TRAINYARD_SCHEDULER_LISTEN")]
    listen: Option<String>,
    /// Directory for the log and the state; overrides the configuration file
    #[arg(long, value_name = "DIR", env = "TRAINYARD_SCHEDULER_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Directory with ca.pem, cert.pem and key.pem; overrides the configuration file
    #[arg(long, value_name = "DIR", env = "TRAINYARD_SCHEDULER_TLS_DIR")]
    tls_dir: Option<PathBuf>,
    /// Keep the installation at this feature level, so that an upgrade can be undone
    #[arg(
        long,
        value_name = "LEVEL",
        env = "TRAINYARD_SCHEDULER_MAX_FEATURE_LEVEL"
    )]
    max_feature_level: Option<u32>,
}

impl ConfigArgs {
    fn load(&self) -> Result<Config, String> {
        let floor = Level::FLOOR.number();
        if let Some(held) = self.max_feature_level.filter(|held| *held < floor) {
            return Err(format!(
                "this release cannot hold the site at feature level {held}; remove TRAINYARD_SCHEDULER_MAX_FEATURE_LEVEL from every \
                 scheduler or set it to {floor}, or go back to the release that ran before"
            ));
        }
        let overrides = Overrides {
            listen: self.listen.clone(),
            data_dir: self.data_dir.clone(),
            tls_dir: self.tls_dir.clone(),
            feature_level: (self.max_feature_level).map(|held| held.min(Level::NEWEST.number())),
        };
        Config::load(&self.config, &overrides).map_err(|e| e.to_string())
    }
}

/// Why the program ends with another status than 0.
enum Failure {
    /// Status 2.
    Usage(String),
    /// Status 1.
    Runtime(String),
    /// A daemon that ended in good order with a status of its own, which says all.
    Status(u8),
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    match dispatch(Cli::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure::Usage(message)) => {
            logging::fatal("trainyard-scheduler", &message);
            ExitCode::from(2)
        }
        Err(Failure::Runtime(message)) => {
            logging::fatal("trainyard-scheduler", &message);
            ExitCode::from(1)
        }
        Err(Failure::Status(status)) => ExitCode::from(status),
    }
}

fn dispatch(command: Command) -> Result<(), Failure> {
    match command {
        Command::Run {
            config: given,
            log_format,
        } => {
            let config = given.load().map_err(Failure::Usage)?;
            let format = match log_format {
                LogFormat::Text => logging::Format::Text,
                LogFormat::Json => logging::Format::Json,
            };
            logging::init("trainyard-scheduler", tracing::Level::INFO, format)
                .and_then(|()| logging::set_level(&config.log))
                .map_err(|e| Failure::Usage(e.to_string()))?;
            if trainyard_replication::failpoint::arm() {
                tracing::warn!("FAILPOINTS is set: this scheduler will fail on purpose");
            }
            let ended = run::until_stopped(config, || given.load()).map_err(|e| {
                if e.is_configuration() {
                    Failure::Usage(e.to_string())
                } else {
                    Failure::Runtime(e.to_string())
                }
            })?;
            match ended.map_or(0, StopSignal::exit_status) {
                0 => Ok(()),
                status => Err(Failure::Status(status)),
            }
        }
        Command::CheckConfig { config } => {
            let config = config.load().map_err(Failure::Usage)?;
            let identity =
                run::load_identity(&config).map_err(|e| Failure::Usage(e.to_string()))?;
            outln!(
                "ok: scheduler {} of installation {}, listens on {}, keeps its data in {}",
                config.member_id,
                identity.cluster_id(),
                config.listen,
                config.data_dir.display()
            );
            Ok(())
        }
        Command::Rejoin { config } => {
            let path = config.config.clone();
            let config = config.load().map_err(Failure::Usage)?;
            rejoin(&path, &config)
        }
        Command::Init(command) => command.run().map_err(init_failure),
        Command::Join(args) => runtime()?
            .block_on(setup::join(&args))
            .map_err(init_failure),
        Command::Issue(args) => init::issue(&args).map_err(init_failure),
        Command::Backup { config, kept } => {
            let config = config.load().map_err(Failure::Usage)?;
            let (path, advice) = runtime()?
                .block_on(save(&config, &kept))
                .map_err(Failure::Runtime)?;
            outln!("saved {}", path.display());
            eprintln!("{advice}");
            Ok(())
        }
        Command::Manual(manual) => manual
            .write(&Cli::command(), DAEMONS)
            .map_err(Failure::Runtime),
        Command::Restore(command) => {
            runtime()?
                .block_on(command.run())
                .map_err(|error| match error {
                    RestoreError::Init(error) => init_failure(error),
                    RestoreError::File(error) => Failure::Runtime(error.to_string()),
                    error @ RestoreError::Key(_) => Failure::Usage(error.to_string()),
                })
        }
    }
}

fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Failure::Runtime(e.to_string()))
}

fn rejoin(path: &Path, config: &Config) -> Result<(), Failure> {
    let identity = run::load_identity(config).map_err(|e| Failure::Usage(e.to_string()))?;
    let aside = runtime()?
        .block_on(join::rejoin(config, &identity))
        .map_err(|e| Failure::Runtime(e.to_string()))?;
    outln!(
        "scheduler {} has been admitted again, with an empty data directory. Now start it: trainyard-scheduler run --config {}\nIt \
         will fetch the data from the other schedulers and then vote again; `trainyard member list` shows the progress.\nThe previous \
         data is in {}: delete it when you no longer need it",
        config.member_id,
        path.display(),
        aside.display()
    );
    Ok(())
}

fn init_failure(error: init::InitError) -> Failure {
    match error {
        init::InitError::Usage(message) => Failure::Usage(message),
        other => Failure::Runtime(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
