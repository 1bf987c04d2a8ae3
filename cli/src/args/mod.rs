//! Defines the flags that several nouns have in common: the global ones, those that name a workspace or an experiment, and those of
//! deletions. Must never know a noun.

pub(crate) mod scope;
pub(crate) mod defaults;
pub(crate) mod bindings;
pub(crate) mod job_name;

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// Flags that every noun takes.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalArgs {
    /// Configuration file of the client [default: ~/.config/trainyard/config.toml]
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "TRAINYARD_CONFIG",
        hide_env_values = true
    )]
    pub(crate) config: Option<PathBuf>,
    /// Scheduler to talk to; may be given several times. Overrides the configuration file
    #[arg(
        long = "server",
        global = true,
        value_name = "HOST:PORT",
        env = "TRAINYARD_SERVERS",
        hide_env_values = true,
        value_delimiter = ','
    )]
    pub(crate) servers: Vec<String>,
    /// Directory with ca.pem, cert.pem and key.pem of this client. Overrides the configuration file
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        env = "TRAINYARD_TLS_DIR",
        hide_env_values = true
    )]
    pub(crate) tls_dir: Option<PathBuf>,
    /// Shape of the output: table for people, wide with all columns and rows, json or yaml for programs, name for resource names alone
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        hide_possible_values = true,
        value_name = "table|wide|json|yaml|name"
    )]
    pub(crate) output: Shape,
}

/// What `-o` says.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Shape {
    // For people, as far as it fits their terminal. (Not doc comments: clap would print a line for each value.)
    #[default]
    Table,
    // For people who want everything.
    Wide,
    // For programs.
    Json,
    // The same as YAML.
    Yaml,
    // Resource names alone, one per line.
    Name,
}

impl Shape {
    /// How results are written.
    pub(crate) fn format(self) -> Format {
        match self {
            Self::Table | Self::Wide => Format::Table,
            Self::Json => Format::Json,
            Self::Yaml => Format::Yaml,
            Self::Name => Format::Name,
        }
    }
}

impl PartialEq<Format> for Shape {
    fn eq(&self, format: &Format) -> bool {
        self.format() == *format
    }
}

/// Shape of what goes to stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// For people.
    Table,
    /// For programs.
    Json,
    /// The same as YAML.
    Yaml,
    /// Resource names alone, one per line.
    Name,
}

/// The workspace of a command.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct WorkspaceArg {
    /// Workspace
    #[arg(
        short,
        long,
        value_name = "WORKSPACE",
        env = "TRAINYARD_WORKSPACE",
        hide_env_values = true
    )]
    pub(crate) workspace: Option<String>,
}

/// The experiment of a command.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ExperimentArg {
    #[command(flatten)]
    pub(crate) workspace: WorkspaceArg,
    /// Experiment
    #[arg(
        short,
        long,
        value_name = "EXPERIMENT",
        env = "TRAINYARD_EXPERIMENT",
        hide_env_values = true
    )]
    pub(crate) experiment: Option<String>,
}

/// Whether to ask before something is deleted.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct YesArg {
    /// Do not ask. Without a terminal nothing is ever asked
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// Whether to wait for a deletion to be done.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct WaitArg {
    /// Return as soon as the deletion has begun. It goes on by itself
    #[arg(long)]
    pub(crate) no_wait: bool,
}

/// Reads a duration such as `120s`, `2h`, `PT2M` or `0.00:02:00`.
pub(crate) fn duration(text: &str) -> Result<prost_types::Duration, String> {
    trainyard_shared::text::duration::parse(text).map_err(|error| error.to_string())
}
