//! Runs a command in a job or on a node as if it ran locally: it uses this program's input, output,
//! terminal and exit status.
//!
//! The remote command stops when this program exits, for any reason. Only a resumable one survives
//! a lost connection. The user's terminal must always be restored to its original mode.

mod session;

use std::io::{self, IsTerminal};

use clap::Args;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use trainyard_grpc::inside_service_client::InsideServiceClient;
use trainyard_proto::v1::{
    ExecRequest, ExecResponse, ExecStart, exec_request::Kind, exec_response,
};
use trainyard_runtime::client::terminal;
use trainyard_shared::job::shell::quote;

use self::session::Session;
use crate::api::Api;
use crate::error::Error;
use crate::output::console::note;

/// Capacity of the request channel.
const QUEUED: usize = 4;
/// Maximum bytes of data in one message.
const CHUNK_BYTES: usize = 64 * 1024;

/// What a command gets of this terminal.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct StreamArgs {
    /// Pass stdin to the command
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Allocate a terminal for the command, as shells and editors need; stdin must be a terminal
    #[arg(short, long)]
    pub(crate) tty: bool,
}

/// Where a command runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExecTarget {
    Job,
    Node,
}

/// Runs the command to its end and returns its exit status.
pub(crate) async fn run(
    api: &Api,
    place: ExecTarget,
    mut start: ExecStart,
    streams: StreamArgs,
) -> Result<u8, Error> {
    let tty = streams.tty && io::stdin().is_terminal();
    if streams.tty && !tty {
        note("stdin is not a terminal, so the command runs without one");
    }
    start.input = streams.interactive || tty;
    if tty {
        start.terminal = Some(terminal::size());
        start.term = std::env::var("TERM").unwrap_or_default();
    }
    let connection = begin(api, place, &start).await?;
    let end = Session::new(api, start)?.run(connection).await?;
    if !end.message.is_empty() {
        note(&format!("trainyard: {}", end.message));
    }
    Ok(u8::try_from(end.exit_code).unwrap_or(u8::MAX))
}

/// Runs a command in a job without input and returns its stdout. If it fails, its stderr is the
/// error.
pub(crate) async fn output(api: &Api, start: ExecStart) -> Result<String, Error> {
    let (_to, mut answers) = begin(api, ExecTarget::Job, &start).await?;
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    loop {
        match answers.message().await.map_err(lost)?.and_then(|a| a.kind) {
            Some(exec_response::Kind::Stdout(bytes)) => stdout.extend(bytes),
            Some(exec_response::Kind::Stderr(bytes)) => stderr.extend(bytes),
            Some(exec_response::Kind::End(end)) if end.exit_code == 0 => return Ok(text(&stdout)),
            Some(exec_response::Kind::End(end)) => {
                return Err(Error::failure(match text(&stderr) {
                    said if !said.is_empty() => said,
                    _ => format!(
                        "a command in the job exited with status {} {}",
                        end.exit_code, end.message
                    ),
                }));
            }
            Some(exec_response::Kind::Begin(_)) => {}
            None => return Err(lost(Status::cancelled("the stream ended early")).into()),
        }
        stdout.truncate(CHUNK_BYTES);
        stderr.truncate(CHUNK_BYTES);
    }
}

/// The program and arguments for the words after `--`. As with `trainyard run`, a single word with
/// spaces is a line for bash.
pub(crate) fn command(words: Vec<String>) -> Vec<String> {
    let line = match &words[..] {
        [word] if word.contains(char::is_whitespace) => word,
        _ => return words,
    };
    let line = if line.starts_with(['/', '.']) {
        // It may also be the path of a program.
        format!("[ ! -f {0} ] || exec {0}; {line}", quote(line))
    } else {
        line.clone()
    };
    vec!["/bin/bash".to_owned(), "-c".to_owned(), line]
}

type RequestSender = mpsc::Sender<ExecRequest>;
type Connection = (RequestSender, Streaming<ExecResponse>);

/// Starts the command, at another scheduler if the first does not answer, but never twice.
async fn begin(api: &Api, place: ExecTarget, start: &ExecStart) -> Result<Connection, Status> {
    let call = |channel| {
        let first = ExecRequest {
            kind: Some(Kind::Start(start.clone())),
        };
        async move {
            let (to, requests) = mpsc::channel(QUEUED);
            // The channel is new, so this cannot block.
            let _ = to.send(first).await;
            let requests = ReceiverStream::new(requests);
            let mut inside = InsideServiceClient::new(channel);
            let answers = match place {
                ExecTarget::Job => inside.exec_job(requests).await?,
                ExecTarget::Node => inside.exec_node(requests).await?,
            };
            Ok(answers.map(|answers| (to, answers)))
        }
    };
    api.client().update(call).await
}

/// Explains what a broken connection means for the command.
fn lost(status: Status) -> Status {
    if !is_broken(&status) {
        return status;
    }
    Status::aborted(format!(
        "the connection was lost, which stops the command: {}; run it again",
        status.message()
    ))
}

fn is_broken(status: &Status) -> bool {
    use Code::{Cancelled, Internal, Unavailable, Unknown};
    matches!(status.code(), Unavailable | Unknown | Cancelled | Internal)
}
