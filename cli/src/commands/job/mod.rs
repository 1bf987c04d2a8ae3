//! `trainyard job`: create, validate, show, list, export, delete, terminate, retry, update, hold, release, requeue, signal, wait, top, explain, logs, exec, shell, forward, file.

mod bulk;
mod change;
mod create;
mod delete;
mod exec;
mod explain;
mod export;
mod follow;
mod forward;
mod list;
mod logs;
pub(crate) mod metrics;
mod parameters;
pub(crate) mod selection;
mod show;
pub(crate) mod state;
mod terminate;
mod validate;
mod wait;
mod file;
mod outcome;

use clap::Subcommand;
use trainyard_proto::v1::JobAction;

use crate::context::Context;
use crate::error::Error;
use crate::args::job_name::NameArg;
use crate::commands::top::{self, JobTopArgs};

/// See the head of this file.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Submit a job
    Create(Box<create::CreateArgs>),
    /// Judge job files, without asking a scheduler
    Validate(validate::ValidateArgs),
    /// Show one job, or the states of the jobs of an array
    Show(show::ShowArgs),
    /// List the jobs of an experiment, of a workspace, or all
    List(list::ListArgs),
    /// Write jobs that have ended as JSON, one per line
    Export(export::ExportArgs),
    /// Delete jobs; those that have not ended are terminated first
    Delete(delete::DeleteArgs),
    /// End jobs
    Terminate(terminate::TerminateArgs),
    /// Queue jobs again that have failed, with the same settings and parameters
    Retry(change::RetryArgs),
    /// Change priority, limits or cluster of jobs that wait, or the time limit of running jobs
    Update(Box<change::UpdateArgs>),
    /// Keep jobs that wait from starting
    Hold(change::JobsArgs),
    /// Let held jobs start
    Release(change::JobsArgs),
    /// Stop running jobs with their grace time and queue them again; no retry is counted
    Requeue(change::JobsArgs),
    /// Send a signal to the tasks of running jobs, on all their nodes
    Signal(change::SignalArgs),
    /// Wait until jobs have ended; returns the job's exit code
    Wait(wait::WaitArgs),
    /// Show what running jobs use now: processors, memory, GPUs, and GPUs that they leave idle
    Top(JobTopArgs),
    /// Say why a job waits, or why it failed
    Explain(NameArg),
    /// Print what a job wrote to stdout and stderr
    Logs(logs::LogsArgs),
    /// Run a command in a job that runs: as its user, with its variables, GPUs and container
    Exec(exec::ExecArgs),
    /// Open a shell in a job that runs
    Shell(exec::ShellArgs),
    /// Lead ports of this machine to ports of a job, such as those of TensorBoard and Jupyter
    Forward(forward::ForwardArgs),
    /// Files that a job wrote
    #[command(subcommand)]
    File(file::Command),
}

/// Does what the command says.
pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::Create(args) => create::run(context, *args).await,
        Command::Validate(args) => validate::run(context, &args),
        Command::Show(args) => show::run(context, &args).await,
        Command::List(args) => list::run(context, &args).await,
        Command::Export(args) => export::run(context, &args).await,
        Command::Delete(args) => delete::run(context, &args).await,
        Command::Terminate(args) => terminate::run(context, &args).await,
        Command::Retry(args) => change::retry(context, &args).await,
        Command::Update(args) => change::update(context, &args).await,
        Command::Hold(args) => change::simple(context, &args, JobAction::Hold, "held").await,
        Command::Release(args) => {
            change::simple(context, &args, JobAction::Release, "released").await
        }
        Command::Requeue(args) => {
            change::simple(context, &args, JobAction::Requeue, "requeued").await
        }
        Command::Signal(args) => change::signal(context, &args).await,
        Command::Wait(args) => wait::run(context, &args).await,
        Command::Top(args) => top::jobs(context, &args).await.map(|()| 0),
        Command::Explain(args) => explain::run(context, &args).await,
        Command::Logs(args) => logs::run(context, &args).await,
        Command::Exec(args) => exec::exec(context, args).await,
        Command::Shell(args) => exec::shell(context, args).await,
        Command::Forward(args) => forward::run(context, args).await,
        Command::File(command) => file::run(context, command).await,
    }
}
