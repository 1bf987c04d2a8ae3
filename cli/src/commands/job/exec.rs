//! `trainyard job exec` and `trainyard job shell`: run a command or a shell in a running job.

use clap::Args;
use trainyard_proto::v1::ExecStart;

use super::wait::running;
use crate::args::job_name::NameArg;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::Console;
use crate::remote_exec::{self, ExecTarget, StreamArgs};

/// Which node of the job.
#[derive(Debug, Clone, Args)]
pub(super) struct JobNodeArgs {
    /// Which of the job's nodes to use [default: the first]
    #[arg(long, value_name = "NODE", conflicts_with = "rank")]
    pub(super) node: Option<String>,
    /// Use the node that runs this rank, with the rank's environment variables if the rank is a
    /// separate task
    #[arg(long, value_name = "R")]
    pub(super) rank: Option<u32>,
    /// If the job is not running yet, wait until it is
    #[arg(long)]
    pub(super) wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    part: JobNodeArgs,
    #[command(flatten)]
    streams: StreamArgs,
    /// Program to run and its arguments; a single argument with spaces is a bash command line
    #[arg(required = true, last = true, value_name = "CMD")]
    command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ShellArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    part: JobNodeArgs,
}

/// Runs the command; its exit status is this program's.
pub(super) async fn exec(context: &Context, args: ExecArgs) -> Result<u8, Error> {
    let command = remote_exec::command(args.command);
    begin(context, &args.name, args.part, command, args.streams).await
}

/// Opens a shell. Without a terminal here it reads commands from stdin.
pub(super) async fn shell(context: &Context, args: ShellArgs) -> Result<u8, Error> {
    let streams = StreamArgs {
        interactive: true,
        tty: std::io::IsTerminal::is_terminal(&std::io::stdin()),
    };
    begin(context, &args.name, args.part, Vec::new(), streams).await
}

async fn begin(
    context: &Context,
    name: &NameArg,
    part: JobNodeArgs,
    command: Vec<String>,
    streams: StreamArgs,
) -> Result<u8, Error> {
    let name = name.find_single(context).await?;
    let api = context.api()?;
    if part.wait {
        running::wait(&api, &name, &mut Console::standard()).await?;
    }
    let start = ExecStart {
        job: name.to_string(),
        node: part.node.unwrap_or_default(),
        rank: part.rank,
        command,
        ..ExecStart::default()
    };
    remote_exec::run(&api, ExecTarget::Job, start, streams).await
}
