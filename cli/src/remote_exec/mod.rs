//! Runs a command in a job or on a node as if it ran locally: it uses this program's input, output, terminal and exit status.
//!
//! The remote command stops when this program exits, for any reason. The user's terminal must always be restored to its original mode.

use std::io::{self, IsTerminal, Read, Write};

use clap::Args;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use trainyard_proto::v1::inside_service_client::InsideServiceClient;
use trainyard_proto::v1::{
    ExecEnd, ExecRequest, ExecResponse, ExecStart, InputEnd, exec_request::Kind, exec_response,
};
use trainyard_shared::client::terminal::{self, RawMode};

use crate::api::Api;
use crate::error::Error;
use crate::output::console::note;

/// Messages on their way to the command.
const QUEUED: usize = 4;
/// Bytes of a message at most.
const CHUNK_BYTES: usize = 64 * 1024;
/// Number of SIGINT, the same on every system.
const SIGINT: i32 = 2;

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

/// Where a command shall run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExecTarget {
    /// In a job.
    Job,
    /// On a node.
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
    let (to, answers) = begin(api, place, &start).await?;
    let raw = tty.then(RawMode::begin).transpose()?;
    if start.input {
        let to = to.clone();
        std::thread::spawn(move || read_stdin(&to));
    }
    let end = Session { to, answers, tty }.run().await;
    // Before anything is said.
    drop(raw);
    let end = end?;
    if !end.message.is_empty() {
        note(&format!("trainyard: {}", end.message));
    }
    Ok(u8::try_from(end.exit_code).unwrap_or(u8::MAX))
}

/// Runs a command in a job without input and returns its stdout. If it fails, its stderr is the error.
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

/// The program and arguments for the words after `--`. As with `trainyard run`, a single word with spaces is a line for bash.
pub(crate) fn command(words: Vec<String>) -> Vec<String> {
    let line = match &words[..] {
        [word] if word.contains(char::is_whitespace) => word,
        _ => return words,
    };
    let line = match line.starts_with(['/', '.']) {
        // It may also be the path of a program.
        true => format!("[ ! -f {0} ] || exec {0}; {line}", quoted(line)),
        false => line.clone(),
    };
    vec!["/bin/bash".to_owned(), "-c".to_owned(), line]
}

/// Quotes a word for a shell.
pub(crate) fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_@%+=:,./-".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

type RequestSender = mpsc::Sender<ExecRequest>;

/// Begins the command, at another scheduler if the first does not answer, but never twice.
async fn begin(
    api: &Api,
    place: ExecTarget,
    start: &ExecStart,
) -> Result<(RequestSender, Streaming<ExecResponse>), Error> {
    let call = |channel| {
        let first = ExecRequest {
            kind: Some(Kind::Start(start.clone())),
        };
        async move {
            let (to, requests) = mpsc::channel(QUEUED);
            // There is room.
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
    Ok(api.client().update(call).await?)
}

/// Passes stdin on until its end. Has a thread of its own, which may wait for ever.
fn read_stdin(to: &RequestSender) {
    let mut stdin = io::stdin().lock();
    let mut block = vec![0; CHUNK_BYTES];
    loop {
        let kind = match stdin.read(&mut block) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Ok(count @ 1..) => Kind::Input(block[..count].to_vec()),
            // What cannot be read any more has an end as well.
            Ok(0) | Err(_) => Kind::InputEnd(InputEnd {}),
        };
        let last = matches!(kind, Kind::InputEnd(_));
        if to.blocking_send(ExecRequest { kind: Some(kind) }).is_err() || last {
            return;
        }
    }
}

/// A command that runs.
struct Session {
    to: RequestSender,
    answers: Streaming<ExecResponse>,
    tty: bool,
}

impl Session {
    async fn run(mut self) -> Result<ExecEnd, Error> {
        let mut resized = signal(SignalKind::window_change())?;
        // These would end this program and leave the terminal as it is.
        let mut ended = [SignalKind::terminate(), SignalKind::hangup()].map(signal);
        let mut interrupted = signal(SignalKind::interrupt())?;
        let mut asked = false;
        loop {
            tokio::select! {
                answer = self.answers.message() => match answer.map_err(lost)?.and_then(|a| a.kind) {
                    Some(exec_response::Kind::Stdout(bytes)) => write(&mut io::stdout().lock(), &bytes)?,
                    Some(exec_response::Kind::Stderr(bytes)) => write(&mut io::stderr().lock(), &bytes)?,
                    Some(exec_response::Kind::End(end)) => return Ok(end),
                    Some(exec_response::Kind::Begin(_)) => {}
                    None => return Err(lost(Status::cancelled("the stream ended early")).into()),
                },
                _ = resized.recv(), if self.tty => self.send(Kind::Size(terminal::size())),
                // In a terminal of its own the command reads it as typed.
                _ = interrupted.recv(), if !self.tty => {
                    if std::mem::replace(&mut asked, true) {
                        return Err(Error::Interrupted);
                    }
                    self.send(Kind::Signal(SIGINT));
                }
                () = any(&mut ended) => return Err(Error::Interrupted),
            }
        }
    }

    /// A command that takes nothing any more misses it.
    fn send(&self, kind: Kind) {
        let _ = self.to.try_send(ExecRequest { kind: Some(kind) });
    }
}

async fn any(signals: &mut [io::Result<Signal>; 2]) {
    match signals {
        [Ok(first), Ok(second)] => tokio::select! {
            _ = first.recv() => {}
            _ = second.recv() => {}
        },
        _ => std::future::pending().await,
    }
}

fn write(to: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes)?;
    to.flush()
}

/// Says of a connection that broke what became of the command.
fn lost(status: Status) -> Status {
    match status.code() {
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal => {
            let text = format!(
                "the connection was lost, which stops the command: {}; run it again",
                status.message()
            );
            Status::aborted(text)
        }
        _ => status,
    }
}
