//! Trainyard's command line: `trainyard NOUN VERB`.
//!
//! It is only a gRPC client: it must never decide what the schedulers decide, read their data
//! directories, or keep state of its own. (`trainyard dev` starts daemons as child processes, and
//! talks to them like any other client.)
//!
//! | module | contents |
//! |---|---|
//! | `commands` | the grammar, and one module for each noun |
//! | `args` | shared flags, defaults, and the resolution of `-w -e -n` to resource names |
//! | `help` | the examples and groups of `--help` |
//! | `context` | the connection and output of one invocation |
//! | `api` | typed requests to the schedulers, their errors and their clock |
//! | `input` | job files and cluster files |
//! | `output` | results on stdout (tables, JSON, YAML) and progress on stderr |
//! | `storage` | uploads, downloads and path patterns |
//! | `context_dir` | `--context`: which files are uploaded, and their archive |
//! | `remote_exec` | commands and shells in jobs and on nodes |
//! | `wait` | waiting for a state or a deletion |
//! | `error` | error messages and exit statuses |
//! | `testing` | a fake scheduler for unit tests |
//!
//! Exit status: 0 success; 1 failure; 2 usage error; 124 a wait has timed out; 130 interrupted by
//! Ctrl-C; 141 the reader closed the output; 143 SIGTERM.
//! `run`, `job wait` and `job create --follow` return the job's exit code (see
//! `commands::job::state`). `status` returns 3 or 4 if the site has problems (see
//! `commands::status`).

mod api;
mod args;
mod commands;
mod context;
mod context_dir;
mod error;
mod help;
mod input;
mod output;
mod remote_exec;
mod storage;
#[cfg(test)]
mod tests;
mod wait;

use std::process::ExitCode;

use commands::Arguments;
use error::Error;

/// Parses the arguments of the process, does what they say, and returns the exit status of the
/// process. Errors are printed to stderr.
pub fn main() -> ExitCode {
    let arguments = match Arguments::from_words(std::env::args_os().collect()) {
        Ok(arguments) => arguments,
        Err(refusal) if refusal.use_stderr() && args::asks_for_json(std::env::args_os()) => {
            error::use_json();
            let text = refusal.to_string();
            return report(&Error::usage(text.trim_start_matches("error: ").trim_end()));
        }
        Err(refusal) => refusal.exit(),
    };
    if arguments.global.output == args::Format::Json {
        error::use_json();
    }
    // Two threads: one may be stuck in a write to a slow reader of stdout while the other keeps
    // connections alive.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(commands::execute(arguments));
            // A pending read of stdin must not keep the process alive.
            runtime.shutdown_background();
            result
        }
        Err(error) => Err(Error::failure(format!("cannot start the runtime: {error}"))),
    };
    result.map_or_else(|error| report(&error), ExitCode::from)
}

fn report(error: &Error) -> ExitCode {
    error.print();
    ExitCode::from(error.exit_status())
}
