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
mod args;
mod audit;
mod backup;
mod bindings;
mod cert;
mod clock;
mod cluster;
mod completion;
mod config;
mod console;
mod context;
mod context_dir;
mod defaults;
mod deletion;
mod dev;
mod error;
mod events;
mod experiment;
mod file;
mod file_server;
mod flags;
mod inside;
mod job;
mod job_file;
mod job_name;
mod join_token;
mod member;
mod node;
mod node_class;
mod output;
mod overview;
mod placeholders;
mod reservation;
mod schedulers;
mod scope;
mod status;
mod support;
mod table;
#[cfg(test)]
mod testing;
mod text;
mod text_file;
mod token;
mod top;
mod usage;
mod user;
mod wait;
mod workspace;

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use trainyard_shared::daemon::man_pages::COMMANDS;

use args::{Arguments, Noun};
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
    defaults::begin(&arguments.global);
    let context = Context::new(arguments.global);
    // Somebody who has pressed Tab does not wait for a certificate.
    let completes = matches!(arguments.noun, Noun::CompleteNames(_));
    let result = dispatch(&context, arguments.noun).await;
    if !completes {
        cert::renew_in_time(&context).await;
        schedulers::learn(&context);
    }
    result
}

async fn dispatch(context: &Context, noun: Noun) -> Result<u8, Error> {
    match noun {
        Noun::Run(args) => job::run::run(context, &args).await,
        Noun::Config(command) => config::run(context, command),
        Noun::Workspace(command) => workspace::run(context, command).await,
        Noun::Cluster(command) => cluster::run(context, command).await,
        Noun::File(command) => file::run(context, command).await,
        Noun::FileServer(command) => file_server::run(context, command).await,
        Noun::Experiment(command) => experiment::run(context, command).await,
        Noun::Job(command) => job::run(context, command).await,
        Noun::Events(args) => events::run(context, &args).await,
        Noun::Status(args) => overview::run(context, &args).await,
        Noun::SupportBundle(args) => support::run(context, &args).await,
        Noun::Node(command) => node::run(context, command).await,
        Noun::NodeClass(command) => node_class::run(context, command).await,
        Noun::Usage(command) => usage::run(context, command).await,
        Noun::User(command) => user::run(context, command).await,
        Noun::Token(command) => token::run(context, command).await,
        Noun::Audit(args) => audit::run(context, args).await,
        Noun::Member(command) => member::run(context, command).await,
        Noun::Cert(command) => cert::run(context, command).await,
        Noun::Backup(command) => backup::run(context, command).await,
        Noun::Completion(command) => completion::run(&command, &mut Arguments::command()),
        Noun::CompleteNames(command) => completion::names::run(context, &command).await,
        Noun::Dev(command) => dev::run(command).await,
        Noun::Manual(manual) => manual
            .write(&Arguments::command(), COMMANDS)
            .map_err(Error::failure)
            .map(|()| 0),
    }
}
