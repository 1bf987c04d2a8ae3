//! The command line of `trainyard run`.

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};

use crate::args::ExperimentArg;
use crate::args::defaults::{self, Key};
use crate::commands::job::create::{JobArgs, SweepArgs};
use crate::context_dir::ContextArgs;
use crate::error::Error;
use crate::remote_exec::StreamArgs;

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("attached").args(["interactive", "tty"]).multiple(true)
        .conflicts_with_all(["detach", "torchrun", "mpi", "each_node", "parameters", "max_retries"]),
    mut_arg("interactive", |arg| arg.short(None).help("Pass stdin to the command, and end the job when this client exits. Short: -i without \
        a value. With -it you get an interactive shell")),
    after_help = "`trainyard run --help` lists all options.",
    after_long_help = "The exit status is 0 if the job \
        succeeded. Otherwise it is the job's exit code, or 1 if the job has none (for example because it was cancelled). Ctrl-C asks \
        whether to detach from the job, cancel it, or keep following it.\n\nWithout --here, if the command refers to files in the current directory, \
        it runs at the same path on the nodes, so that path must be on shared storage. Any other command starts in a new directory for \
        the job. `--context .` uploads the current directory instead.\n\nWithout -w, the only workspace is used; without -c, its \
        default cluster; and without -e, the experiment `runs`. Use `trainyard config set` to choose other defaults. On a site \
        without a workspace, an operator's first run creates a workspace and a cluster."
)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(super) experiment: ExperimentArg,
    /// Cluster to run on. With a list (a,b), the first that has capacity [default: the cluster from
    /// `trainyard config`, the workspace's default, or all clusters with the requested hardware]
    #[arg(
        short,
        long,
        value_name = "CLUSTER",
        env = "TRAINYARD_CLUSTER",
        hide_env_values = true
    )]
    pub(super) cluster: Option<String>,
    /// Name of the job [default: derived from the command, such as train-3]
    #[arg(short, long, value_name = "JOB", value_parser = NonEmptyStringValueParser::new())]
    pub(super) name: Option<String>,
    #[command(flatten)]
    pub(super) job: JobArgs,
    /// Start a Python script or module with torchrun on every node, with one process per GPU
    #[arg(long, conflicts_with_all = ["mpi", "each_node"])]
    pub(super) torchrun: bool,
    /// Start the command with mpirun, with this many ranks or by default one per node
    #[arg(long, value_name = "RANKS", num_args = 0..=1, require_equals = true, default_missing_value = "0", conflicts_with = "each_node")]
    pub(super) mpi: Option<u32>,
    /// Start in the current directory with your environment, as srun does. --context and
    /// --directory choose another directory [default: the setting `here`]
    #[arg(long, overrides_with = "no_here", conflicts_with = "no_venv")]
    here: bool,
    /// Ignore the setting `here`
    #[arg(long)]
    no_here: bool,
    /// Working directory on the nodes [default: see below]
    #[arg(long, value_name = "DIR", conflicts_with = "context")]
    pub(super) directory: Option<String>,
    #[command(flatten)]
    pub(super) brought: ContextArgs,
    /// Directory on the nodes under which the logs are stored [default: next to $TRAINYARD_OUTPUT]
    #[arg(long, value_name = "DIR")]
    pub(super) logs: Option<String>,
    #[command(flatten)]
    pub(super) streams: StreamArgs,
    /// Return as soon as the job is queued
    #[arg(short, long)]
    pub(super) detach: bool,
    /// Submit nothing, and print the job file for `trainyard job create -f` (as JSON with -o json)
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Command to run and its arguments
    #[arg(value_name = "COMMAND", required_unless_present_any = ["interactive", "tty"], trailing_var_arg = true)]
    pub(crate) command: Vec<String>,
    #[command(flatten)]
    pub(super) sweep: SweepArgs,
}

impl RunArgs {
    /// Whether the job gets this shell's directory and environment.
    pub(super) fn is_here(&self) -> Result<bool, Error> {
        if self.here || self.no_here || self.job.no_venv {
            return Ok(self.here);
        }
        defaults::get(Key::Here)?.map_or(Ok(false), |value| defaults::switch(&value))
    }

    /// Whether the command runs with this client's stdin or terminal.
    pub(super) fn is_interactive(&self) -> bool {
        self.streams.interactive || self.streams.tty
    }
}
