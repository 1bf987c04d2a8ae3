//! Runs one command for a client: relays its input and output, and stops it when the client
//! disconnects.
//!
//! Nothing is buffered, so a command that writes faster than its client reads is blocked.

use std::sync::Arc;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::{oneshot, watch};
use tokio_stream::{Stream, StreamExt};
use tonic::Status;
use tracing::info;
use trainyard_proto::v1::{
    ExecEnd, ExecStart, InsideTarget, NodeExecRequest, exec_request, exec_response::Kind,
};

use super::common::{key, not_running};
use super::node;
pub(crate) use super::output::ResponseSender;
use super::output::{Source, send};
use super::streams::{self, AgentEnds};
use crate::attempt::exec::command::{ExecCommand, RunningCommand};
use crate::attempt::remote_run::{Remote, RunnerRequest};
use crate::launch::program_of;
use crate::node::host::Host;
use crate::os::processes;
use crate::os::terminal::Terminal;
use crate::os::user::Credentials;
use crate::process::shim::{self, Control, ExitReason};

/// Control-D, which a terminal turns into the end of the input.
const END_OF_TYPING: &[u8] = &[4];

pub(crate) trait Requests: Stream<Item = Result<NodeExecRequest, Status>> + Unpin {}

impl<S: Stream<Item = Result<NodeExecRequest, Status>> + Unpin> Requests for S {}

#[derive(Debug)]
pub(crate) struct Session {
    ours: AgentEnds,
    input: Option<pipe::Sender>,
    entered: RunningCommand,
    /// Describes the command in the agent's log.
    told: String,
}

/// Starts a command in a job, or on the host.
pub(crate) async fn begin(
    host: &Arc<Host>,
    remote: &Remote,
    target: &InsideTarget,
    start: ExecStart,
) -> Result<Session, Status> {
    let failed = |message: String| Status::failed_precondition(message);
    let user = match target.job.as_str() {
        "" => Credentials::own(),
        _ => {
            let files = host.observed.files(&key(target));
            let user = files.and_then(|files| files.borrow().credentials.clone());
            user.ok_or_else(|| not_running(target))?
        }
    };
    let (ours, streams, held) = streams::open(&start, &user).map_err(|error| {
        failed(format!(
            "cannot create the command's input and output streams: {error}"
        ))
    })?;
    let place = match target.job.as_str() {
        "" => "this host",
        job => job,
    };
    let program = program_of(&start.command);
    let entry = ExecCommand {
        name: format!("exec-{:012x}", fastrand::u64(..1 << 48)),
        user: target.user.clone(),
        command: start.command,
        rank: start.rank,
        streams,
    };
    let told = format!("{} of {} in {place}", entry.name, target.user);
    let entered = if target.job.is_empty() {
        node::enter(host, entry).await
    } else {
        let orders = remote
            .orders(&key(target))
            .ok_or_else(|| not_running(target))?;
        let (sender, entered) = oneshot::channel();
        let order = RunnerRequest::Enter {
            entry: Box::new(entry),
            entered: sender,
        };
        orders
            .send(Box::new(order))
            .await
            .map_err(|_| not_running(target))?;
        entered.await.map_err(|_| not_running(target))?
    };
    let entered = entered.map_err(failed)?;
    drop(held);
    info!("{told}: began {program}");
    // A command that has already exited has no stdin.
    let input = pipe::OpenOptions::new().open_sender(entered.dir.join(shim::INPUT));
    Ok(Session {
        ours,
        input: input.ok(),
        entered,
        told,
    })
}

impl Session {
    /// Runs until the command exits or the client disconnects.
    pub(crate) async fn run(self, requests: impl Requests, out: ResponseSender) {
        let Session {
            ours,
            input,
            entered,
            told,
        } = self;
        let RunningCommand {
            control,
            pids,
            ended,
            ..
        } = entered;
        let (terminal, pipes) = match ours {
            AgentEnds::Terminal(terminal) => (Some(terminal), None),
            AgentEnds::Pipes(stdout, stderr) => (None, Some((stdout, stderr))),
        };
        let (running, exit) = watch::channel(());
        let passed = async {
            match (&terminal, pipes) {
                (Some(terminal), _) => {
                    let source = Source::Terminal(terminal);
                    source.pass(Kind::Stdout, &out, exit).await;
                }
                (None, Some((stdout, stderr))) => {
                    tokio::join!(
                        Source::Pipe(stdout).pass(Kind::Stdout, &out, exit.clone()),
                        Source::Pipe(stderr).pass(Kind::Stderr, &out, exit)
                    );
                }
                (None, None) => {}
            }
        };
        let exited = async {
            let end = ended.await;
            drop(running);
            end
        };
        let written = async { tokio::join!(exited, passed).0 };
        let feeding = InputFeeder {
            terminal: terminal.as_ref(),
            input,
            control: &control,
            pids,
        };
        let end = tokio::select! {
            end = written => Some(end),
            () = feeding.run(requests) => None,
            () = out.closed() => None,
        };
        drop(terminal);
        control.hang_up();
        match end {
            Some(Ok(end)) => {
                let (exit_code, message) = match end {
                    Ok(record) => (record.exit_code, sentence(record.reason, record.message)),
                    Err(lost) => (-1, lost.to_string()),
                };
                info!("{told}: exited with status {exit_code}");
                send(&out, Kind::End(ExecEnd { exit_code, message })).await;
            }
            Some(Err(_)) => {
                let text = "this node's agent is stopping, which stops the command; run the command again in a moment";
                let _ = out.send(Err(Status::aborted(text))).await;
            }
            None => info!("{told}: the client has disconnected; stopping the command"),
        }
    }
}

/// Explains an exit that the user did not request.
fn sentence(reason: ExitReason, message: String) -> String {
    match reason {
        ExitReason::Exited => String::new(),
        ExitReason::Stopped | ExitReason::Killed => {
            "the job has finished, which stopped the command".to_owned()
        }
        ExitReason::Lease | ExitReason::NotStarted => message,
    }
}

/// Passes a client's input to its command.
struct InputFeeder<'a> {
    terminal: Option<&'a Terminal>,
    input: Option<pipe::Sender>,
    control: &'a Control,
    pids: Option<(i32, i32)>,
}

impl InputFeeder<'_> {
    /// Returns when the caller has left.
    async fn run(mut self, mut requests: impl Requests) {
        while let Some(Ok(message)) = requests.next().await {
            match message.request.and_then(|request| request.kind) {
                Some(exec_request::Kind::Input(bytes)) => self.feed(&bytes).await,
                Some(exec_request::Kind::InputEnd(_)) => match self.terminal {
                    Some(_) => self.feed(END_OF_TYPING).await,
                    None => {
                        self.input = None;
                        self.control.end_input();
                    }
                },
                Some(exec_request::Kind::Size(size)) => {
                    if let Some(terminal) = self.terminal {
                        let _ = terminal.resize(streams::size(&size));
                    }
                }
                Some(exec_request::Kind::Signal(number)) => signal(self.pids, number),
                Some(exec_request::Kind::Start(_)) | None => {}
            }
        }
    }

    /// Input that the command no longer reads is dropped.
    async fn feed(&mut self, bytes: &[u8]) {
        if let Some(terminal) = self.terminal {
            let _ = terminal.write(bytes).await;
        } else if let Some(input) = &mut self.input
            && input.write_all(bytes).await.is_err()
        {
            self.input = None;
        }
    }
}

/// Sends a signal to the process group of the command, and so not to what it has detached.
fn signal(pids: Option<(i32, i32)>, number: i32) {
    if let (Some((shim, first)), Ok(signal)) = (pids, Signal::try_from(number))
        && processes::get(first).is_some_and(|process| process.parent == shim)
    {
        let _ = killpg(Pid::from_raw(first), signal);
    }
}
