//! `trainyard job`: create, validate, show, list, export, delete, terminate, retry, update, hold,
//! release, requeue, signal, wait, top, explain, stacks, logs, exec, shell, forward, ssh-config,
//! file.

mod attempt_lines;
mod bulk;
mod change;
pub(crate) mod create;
mod delete;
mod delete_files;
mod exec;
pub(crate) mod explain;
mod export;
mod file;
pub(crate) mod follow;
mod forward;
mod list;
pub(crate) mod logs;
pub(crate) mod metrics;
pub(crate) mod outcome;
mod parameters;
pub(crate) mod results;
pub(crate) mod selection;
pub(crate) mod shortcuts;
mod show;
pub(crate) mod ssh;
mod stacks;
pub(crate) mod state;
pub(crate) mod terminate;
mod update;
mod validate;
pub(crate) mod wait;
mod whole_nodes;

use clap::Subcommand;

use crate::args::job_name::NameArg;
use crate::commands::top::{self, JobTopArgs};
use crate::context::Context;
use crate::error::Error;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Submit a job, or an array of jobs, from a job file
    Create(Box<create::CreateArgs>),
    /// Validate job files without contacting a scheduler
    Validate(validate::ValidateArgs),
    /// Show the details of a job, or the states of the jobs in an array
    Show(show::ShowArgs),
    /// List the jobs of an experiment, of a workspace, or of all workspaces
    List(list::ListArgs),
    /// Export finished jobs as JSON, one per line
    Export(export::ExportArgs),
    /// Delete jobs; unfinished jobs are cancelled first
    Delete(delete::DeleteArgs),
    /// Cancel jobs: stop (kill) running jobs and remove queued jobs from the queue
    #[command(name = "cancel", aliases = ["terminate", "stop", "kill"])]
    Terminate(terminate::TerminateArgs),
    /// Retry failed jobs with the same settings and parameters
    Retry(change::RetryArgs),
    /// Change what queued jobs ask for, the time limit (timeout) of running jobs, or the throttle
    /// of a sweep
    Update(Box<update::UpdateArgs>),
    /// Hold queued jobs so that they do not start
    Hold(change::HoldArgs),
    /// Release held jobs so that they can start
    Release(selection::SelectionArgs),
    /// Stop running jobs, with their grace period, and queue them again; this does not count as a
    /// retry. With --hold, pause them
    Requeue(change::RequeueArgs),
    /// Send a signal to the tasks of running jobs, on all their nodes
    Signal(change::SignalArgs),
    /// Wait until jobs finish, and exit with the job's exit code
    Wait(wait::WaitArgs),
    /// Show the current CPU, memory and GPU usage of running jobs, and their idle GPUs
    Top(JobTopArgs),
    /// Explain why a job is still queued (pending), whether it has stalled, or why it failed
    Explain(NameArg),
    /// Show the stack traces of all ranks of a job that hangs (is stuck or stalled), and name the
    /// odd ranks
    Stacks(stacks::StacksArgs),
    /// Print a job's logs (stdout and stderr)
    Logs(logs::LogsArgs),
    /// Run a command in a running job, with the job's user, environment variables, GPUs and
    /// container
    Exec(exec::ExecArgs),
    /// Open a shell in a running job
    Shell(exec::ShellArgs),
    /// Forward local ports to a job, for example for TensorBoard or Jupyter
    Forward(forward::ForwardArgs),
    /// Print an entry for ~/.ssh/config that connects ssh, rsync and VS Code to a running job
    SshConfig(ssh::ConfigArgs),
    /// List, download or stream the files that a job wrote
    #[command(subcommand)]
    File(file::Command),
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::Create(args) => create::run(context, *args).await,
        Command::Validate(args) => validate::run(context, &args),
        Command::Show(args) => show::run(context, &args).await,
        Command::List(args) => list::run(context, &args, None).await,
        Command::Export(args) => export::run(context, &args).await,
        Command::Delete(args) => delete::run(context, &args).await,
        Command::Terminate(args) => terminate::run(context, &args).await,
        Command::Retry(args) => change::retry(context, &args).await,
        Command::Update(args) => update::run(context, &args).await,
        Command::Hold(args) => change::hold(context, &args).await,
        Command::Release(args) => change::release(context, &args).await,
        Command::Requeue(args) => change::requeue(context, &args).await,
        Command::Signal(args) => change::signal(context, &args).await,
        Command::Wait(args) => wait::run(context, &args).await,
        Command::Top(args) => top::jobs(context, &args).await.map(|()| 0),
        Command::Explain(args) => explain::run(context, &args).await,
        Command::Stacks(args) => stacks::run(context, &args).await,
        Command::Logs(args) => logs::run(context, &args).await,
        Command::Exec(args) => exec::exec(context, args).await,
        Command::Shell(args) => exec::shell(context, args).await,
        Command::Forward(args) => forward::run(context, args).await,
        Command::SshConfig(args) => ssh::config(context, &args).await,
        Command::File(command) => file::run(context, command).await,
    }
}
