//! Passes input, output and signals between this program and a remote command, and reconnects to a
//! resumable one.

use std::io::{self, Read, Write};
use std::time::Duration;

use prost::Message;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tonic::{Code, Status};
use tonic_types::StatusExt;
use trainyard_proto::v1::{
    ExecEnd, ExecRequest, ExecStart, InputEnd, exec_request::Kind, exec_response,
};
use trainyard_runtime::client::terminal::{self, RawMode};
use trainyard_runtime::rpc::replay::Replay;
use trainyard_shared::rpc::reason::NODE_UNREACHABLE;

use super::{CHUNK_BYTES, Connection, ExecTarget, QUEUED, RequestSender, begin, is_broken, lost};
use crate::api::Api;
use crate::error::Error;
use crate::output::console::note;

/// Number of SIGINT, the same on every system.
const SIGINT: i32 = 2;
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);

/// A command that runs.
pub(super) struct Session<'a> {
    api: &'a Api,
    start: ExecStart,
    to: RequestSender,
    input: Replay<ExecRequest>,
    /// Number of the command's messages that have arrived.
    received: u64,
    /// Whether the node has confirmed that the command survives a lost connection.
    is_resumable: bool,
    interrupted: Signal,
    /// Signals that would otherwise end this program without restoring the terminal.
    ended: [Signal; 2],
}

impl<'a> Session<'a> {
    pub(super) fn new(api: &'a Api, start: ExecStart) -> io::Result<Self> {
        let (to, input) = mpsc::channel(QUEUED);
        if start.input {
            let to = to.clone();
            std::thread::spawn(move || read_stdin(&to));
        }
        Ok(Self {
            api,
            start,
            to,
            input: Replay::new(input, Message::encoded_len),
            received: 0,
            is_resumable: false,
            interrupted: signal(SignalKind::interrupt())?,
            ended: [
                signal(SignalKind::terminate())?,
                signal(SignalKind::hangup())?,
            ],
        })
    }

    /// Runs until the command ends. [`Error::Failure`] means that it ended while there was no
    /// connection.
    pub(super) async fn run(mut self, mut connection: Connection) -> Result<ExecEnd, Error> {
        loop {
            match self.pass(connection).await {
                Err(Error::Remote(status)) if self.is_resumable && is_temporary(&status) => {}
                Err(Error::Remote(status)) => return Err(lost(*status).into()),
                result => return result,
            }
            note(
                "\ntrainyard: the connection was lost; the command continues, and this session reconnects",
            );
            connection = tokio::select! {
                connection = reconnect(self.api, &self.start, self.received) => connection?,
                _ = self.interrupted.recv() => return Err(Error::Interrupted),
                () = any(&mut self.ended) => return Err(Error::Interrupted),
            };
            note("trainyard: reconnected");
            if self.start.terminal.is_some() {
                send(&self.to, Kind::Size(terminal::size()));
            }
        }
    }

    /// Uses one connection. The terminal is in raw mode only meanwhile.
    async fn pass(&mut self, (sink, mut answers): Connection) -> Result<ExecEnd, Error> {
        let tty = self.start.terminal.is_some();
        let _raw = tty.then(RawMode::begin).transpose()?;
        let mut resized = signal(SignalKind::window_change())?;
        let first = tokio::select! {
            first = answers.message() => first?.and_then(|first| first.kind),
            () = any(&mut self.ended) => return Err(Error::Interrupted),
        };
        let Some(exec_response::Kind::Begin(begin)) = first else {
            return Err(ended_early());
        };
        if self.is_resumable && !self.input.can_resume(begin.received) {
            let text = "the session cannot continue, because input was lost; run the command again";
            return Err(Status::data_loss(text).into());
        }
        self.is_resumable = begin.resumable;
        let sending = async {
            self.input.send(begin.received, &sink).await;
            // The answers tell why the command takes no more input.
            std::future::pending().await
        };
        let mut sending = std::pin::pin!(sending);
        let mut asked = false;
        let mut writing = None;
        loop {
            tokio::select! {
                answer = answers.message(), if writing.is_none() => {
                    writing = match answer?.ok_or_else(ended_early)?.kind {
                        Some(exec_response::Kind::Stdout(bytes)) => Some(write(io::stdout(), bytes)),
                        Some(exec_response::Kind::Stderr(bytes)) => Some(write(io::stderr(), bytes)),
                        Some(exec_response::Kind::End(end)) => return Ok(end),
                        Some(exec_response::Kind::Begin(_)) | None => None,
                    };
                    self.received += 1;
                }
                Some(written) = async { Some(writing.as_mut()?.await) } => {
                    writing = None;
                    written.map_err(io::Error::other)??;
                }
                () = &mut sending => {}
                _ = resized.recv(), if tty => send(&self.to, Kind::Size(terminal::size())),
                // With a remote terminal, Ctrl-C arrives as input instead.
                _ = self.interrupted.recv(), if !tty => {
                    if std::mem::replace(&mut asked, true) {
                        return Err(Error::Interrupted);
                    }
                    send(&self.to, Kind::Signal(SIGINT));
                }
                () = any(&mut self.ended) => return Err(Error::Interrupted),
            }
        }
    }
}

/// Tries without a time limit, because the command keeps running.
async fn reconnect(api: &Api, start: &ExecStart, received: u64) -> Result<Connection, Error> {
    let start = ExecStart {
        job: start.job.clone(),
        command: vec!["true".to_owned()],
        resume_after: Some(received),
        ..ExecStart::default()
    };
    loop {
        tokio::time::sleep(RECONNECT_PAUSE).await;
        let status = match begin(api, ExecTarget::Job, &start).await {
            Ok(connection) => return Ok(connection),
            Err(status) => status,
        };
        match status.code() {
            _ if is_temporary(&status) => {}
            // The call may have been carried out, which does no harm here.
            Code::Aborted | Code::DeadlineExceeded | Code::ResourceExhausted => {}
            Code::FailedPrecondition => {
                let text = "the command ended while the connection was lost, and its last output is missing";
                return Err(Error::failure(text));
            }
            _ => return Err(status.into()),
        }
    }
}

/// Whether the connection to a scheduler, or from there to the node, has failed.
fn is_temporary(status: &Status) -> bool {
    let details = status.get_details_error_info();
    is_broken(status) || details.is_some_and(|details| details.reason == NODE_UNREACHABLE)
}

fn ended_early() -> Error {
    Status::cancelled("the stream ended early").into()
}

/// Drops the message if the command's input is full or closed.
fn send(to: &RequestSender, kind: Kind) {
    let _ = to.try_send(ExecRequest { kind: Some(kind) });
}

async fn any([first, second]: &mut [Signal; 2]) {
    tokio::select! {
        _ = first.recv() => {}
        _ = second.recv() => {}
    }
}

/// Forwards stdin until EOF. Runs on its own thread, because it may block forever.
fn read_stdin(to: &RequestSender) {
    let mut stdin = io::stdin().lock();
    let mut block = vec![0; CHUNK_BYTES];
    loop {
        let kind = match stdin.read(&mut block) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Ok(count @ 1..) => Kind::Input(block[..count].to_vec()),
            // Treat a read error as EOF.
            Ok(0) | Err(_) => Kind::InputEnd(InputEnd {}),
        };
        let last = matches!(kind, Kind::InputEnd(_));
        if to.blocking_send(ExecRequest { kind: Some(kind) }).is_err() || last {
            return;
        }
    }
}

/// Writes on another thread, so that input and signals pass while nobody reads the output.
fn write(mut to: impl Write + Send + 'static, bytes: Vec<u8>) -> JoinHandle<io::Result<()>> {
    spawn_blocking(move || to.write_all(&bytes).and_then(|()| to.flush()))
}
