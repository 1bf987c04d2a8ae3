//! The flags that several nouns share (global options, workspace, experiment and deletion), and the
//! modules that resolve their values to resource names. It must never depend on a noun.

pub(crate) mod bare_names;
pub(crate) mod bindings;
pub(crate) mod defaults;
pub(crate) mod dev_site;
pub(crate) mod job_name;
pub(crate) mod limit;
pub(crate) mod scope;
pub(crate) mod time;

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// Flags that every noun takes.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalArgs {
    /// Client configuration file [default: ~/.config/trainyard/config.toml]
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "TRAINYARD_CONFIG",
        hide_short_help = true,
        hide_env_values = true
    )]
    pub(crate) config: Option<PathBuf>,
    /// Address of a scheduler; can be repeated. Overrides the configuration file
    #[arg(
        long = "server",
        global = true,
        value_name = "HOST:PORT",
        env = "TRAINYARD_SERVERS",
        hide_short_help = true,
        hide_env_values = true,
        value_delimiter = ','
    )]
    pub(crate) servers: Vec<String>,
    /// Directory that contains this client's ca.pem, cert.pem and key.pem. Overrides the
    /// configuration file
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        env = "TRAINYARD_TLS_DIR",
        hide_short_help = true,
        hide_env_values = true
    )]
    pub(crate) tls_dir: Option<PathBuf>,
    /// Output format: table, wide (a table with all columns and rows), json, yaml, or name (only
    /// resource names)
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        hide_possible_values = true,
        value_name = "table|wide|json|yaml|name"
    )]
    pub(crate) output: OutputFlag,
}

/// Whether a command line that cannot be parsed has `-o json`.
pub(crate) fn asks_for_json(words: impl Iterator<Item = std::ffi::OsString>) -> bool {
    let words = Vec::from_iter(words.take_while(|word| word != "--"));
    let is_one_of = |word, all: &[&str]| all.iter().any(|it| word == it);
    (words.iter()).any(|word| is_one_of(word, &["-ojson", "-o=json", "--output=json"]))
        || (words.array_windows())
            .any(|[flag, value]| is_one_of(flag, &["-o", "--output"]) && value == "json")
}

/// What `-o` says.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFlag {
    // For people, as far as it fits their terminal. (Not doc comments: clap would print a line for
    // each value.)
    #[default]
    Table,
    // A table with all columns.
    Wide,
    // For programs.
    Json,
    // The same data as JSON, in YAML syntax.
    Yaml,
    // Resource names alone, one per line.
    Name,
}

impl OutputFlag {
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

impl PartialEq<Format> for OutputFlag {
    fn eq(&self, format: &Format) -> bool {
        self.format() == *format
    }
}

/// The format of stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// For people.
    Table,
    /// For programs.
    Json,
    /// The same data as JSON, in YAML syntax.
    Yaml,
    /// Resource names alone, one per line.
    Name,
}

/// The workspace of a command.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct WorkspaceArg {
    /// Name of the workspace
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
    /// Name of the experiment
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
    /// Do not ask for confirmation. Without a terminal, the command never asks
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// Whether to wait for a deletion to be done.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct WaitArg {
    /// Return as soon as the deletion has started; it continues in the background
    #[arg(long)]
    pub(crate) no_wait: bool,
}
