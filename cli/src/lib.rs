//! Trainyard's command line: `trainyard NOUN VERB`.
//!
//! A gRPC client and nothing more: it must never decide what the schedulers decide, read their data directories, or keep
//! state of its own. (`trainyard dev` starts daemons as child processes; it talks to them like any other client.)
//!
//! One module per noun; what they share: `flags` (common flags), `context` (connection and output of one run),
//! `api` (typed calls), `scope` (`-w -e -n` to resource names), `defaults` (what no flag names), `output` and `table` (what goes to stdout),
//! `console` (what goes to stderr while something lasts), `wait` and `deletion` (until something has happened), `text_file` (what people saved), `error` and `status` (sentences and exit statuses).
//!
//! Exit status: 0 success; 1 failure; 2 wrong usage; 130 left by Ctrl-C; 141 the reader of the output has closed it.
//! `run`, `job wait` and `job create --follow` return the job's own exit code (see `job`), `status` says by 3 and 4 how the site is (see `overview`).

mod api;
mod context;
mod context_dir;
mod error;
mod output;
#[cfg(test)]
mod testing;
mod wait;
mod commands;
mod args;
pub mod input;
mod remote_exec;
pub mod storage;

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use trainyard_shared::daemon::man_pages::COMMANDS;

use commands::{Arguments, Noun};
use context::Context;
use error::Error;

/// Parses the arguments of the process, does what they say, and returns the exit status of the process. Errors are
/// printed to stderr.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Two threads: one may be stuck in a write to a slow reader of stdout while the other keeps connections alive.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(run(arguments));
            // A read of stdin that nobody answers must not keep the process.
            runtime.shutdown_background();
            result
        }
        Err(error) => Err(Error::failure(format!("cannot start the runtime: {error}"))),
    };
    match result {
        Ok(status) => ExitCode::from(status),
        Err(error) => {
            error.print();
            ExitCode::from(error.exit_status())
        }
    }
}

async fn run(arguments: Arguments) -> Result<u8, Error> {
    args::defaults::begin(&arguments.global);
    let context = Context::new(arguments.global);
    // Somebody who has pressed Tab does not wait for a certificate.
    let completes = matches!(arguments.noun, Noun::CompleteNames(_));
    let result = dispatch(&context, arguments.noun).await;
    if !completes {
        commands::cert::renew_in_time(&context).await;
        commands::scheduler_addresses::learn(&context);
    }
    result
}

async fn dispatch(context: &Context, noun: Noun) -> Result<u8, Error> {
    match noun {
        Noun::Run(args) => commands::run::run(context, &args).await,
        Noun::Config(command) => commands::config::run(context, command),
        Noun::Workspace(command) => commands::workspace::run(context, command).await,
        Noun::Cluster(command) => commands::cluster::run(context, command).await,
        Noun::File(command) => commands::file::run(context, command).await,
        Noun::FileServer(command) => commands::file_server::run(context, command).await,
        Noun::Experiment(command) => commands::experiment::run(context, command).await,
        Noun::Job(command) => commands::run(context, command).await,
        Noun::Events(args) => commands::events::run(context, &args).await,
        Noun::Status(args) => commands::status::run(context, &args).await,
        Noun::SupportBundle(args) => commands::support_bundle::run(context, &args).await,
        Noun::Node(command) => commands::node::run(context, command).await,
        Noun::NodeClass(command) => commands::node_class::run(context, command).await,
        Noun::Usage(command) => commands::usage::run(context, command).await,
        Noun::User(command) => commands::user::run(context, command).await,
        Noun::Token(command) => commands::token::run(context, command).await,
        Noun::Audit(args) => commands::audit::run(context, args).await,
        Noun::Member(command) => commands::member::run(context, command).await,
        Noun::Cert(command) => commands::cert::run(context, command).await,
        Noun::Backup(command) => commands::backup::run(context, command).await,
        Noun::Completion(command) => commands::completion::run(&command, &mut Arguments::command()),
        Noun::CompleteNames(command) => commands::completion::names::run(context, &command).await,
        Noun::Dev(command) => commands::dev::run(command).await,
        Noun::Manual(manual) => manual
            .write(&Arguments::command(), COMMANDS)
            .map_err(Error::failure)
            .map(|()| 0),
    }
}
