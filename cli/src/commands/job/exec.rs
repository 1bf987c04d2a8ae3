//! `trainyard job exec` and `trainyard job shell`: run a command, or a shell, in a job that runs.

use clap::Args;
use trainyard_proto::v1::ExecStart;

use super::wait::running;
use crate::output::console::Console;
use crate::context::Context;
use crate::error::Error;
use crate::remote_exec::{self, StreamArgs, Where};
use crate::args::job_name::NameArg;

/// Which node of the job.
#[derive(Debug, Clone, Args)]
pub(super) struct PartArgs {
    /// Node of the job [default: its first]
    #[arg(long, value_name = "NODE", conflicts_with = "rank")]
    pub(super) node: Option<String>,
    /// The node that has this rank, with the variables of the rank where it is a task of its own
    #[arg(long, value_name = "R")]
    pub(super) rank: Option<u32>,
    /// Wait until the job runs, if it does not yet
    #[arg(long)]
    pub(super) wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    part: PartArgs,
    #[command(flatten)]
    streams: StreamArgs,
    /// Program and arguments
    #[arg(required = true, last = true, value_name = "CMD")]
    command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ShellArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    part: PartArgs,
}

/// Runs the command; its exit status is this program's.
pub(super) async fn exec(context: &Context, args: ExecArgs) -> Result<u8, Error> {
    begin(context, &args.name, args.part, args.command, args.streams).await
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
    part: PartArgs,
    command: Vec<String>,
    streams: StreamArgs,
) -> Result<u8, Error> {
    let name = name.find(context).await?;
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
    remote_exec::run(&api, Where::Job, start, streams).await
}
