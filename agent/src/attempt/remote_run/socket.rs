//! The socket through which the processes of an attempt ask their agent to run a command on a node
//! of the job, or a step.
//!
//! The socket is in the attempt's scratch directory, belongs to the job's user, and serves only
//! that attempt. It allows nothing that the user's tasks could not do anyway.

use std::fs::Permissions;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;
use tonic::transport::Channel;
use trainyard_grpc::node_task_service_client::NodeTaskServiceClient;
use trainyard_proto::v1::{
    Assignment, CallRequest, EndTaskRequest, RunTaskRequest, TaskEvent, TaskExit, TaskInput,
    WriteTaskRequest, task_event::Kind,
};
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::rpc::frame::{self, shorten};

use super::Remote;
use crate::attempt::goal::Goal;
use crate::attempt::monitor::Monitor;
use crate::attempt::reach::{PAUSES, Target, is_final};
use crate::attempt::steps::socket::Caller;
use crate::attempt::steps::{self, Table};
use crate::layout::{AttemptKey, last_segment};
use crate::os::sys;
use crate::os::user::Credentials;

/// Calls of one attempt at a time.
const CALLS_MAX: usize = 1024;
/// Deadline for a process to send its request.
const REQUEST_MAX: Duration = Duration::from_secs(10);
/// Exit status if the command did not run, as with ssh.
pub(super) const NOT_RUN: i32 = 255;

type Events = Box<dyn Stream<Item = Result<TaskEvent, Status>> + Send + Unpin>;

/// Dropping this closes the socket; running commands continue.
#[derive(Debug)]
pub(crate) struct RunSocket {
    listening: JoinHandle<()>,
}

impl Drop for RunSocket {
    fn drop(&mut self) {
        self.listening.abort();
    }
}

impl RunSocket {
    /// Opens the socket for the attempt of `goal`.
    ///
    /// # Errors
    /// A file operation fails.
    pub(crate) fn open(
        path: &Path,
        user: &Credentials,
        remote: Remote,
        steps: Table,
        monitor: Monitor,
        goal: watch::Receiver<Goal>,
    ) -> io::Result<RunSocket> {
        let _ = std::fs::remove_file(path);
        let (short, _directory) = shorten(path)?;
        let listener = UnixListener::bind(short)?;
        std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
        if Credentials::own().is_root() {
            std::os::unix::fs::lchown(path, Some(user.uid), Some(user.gid))?;
        }
        let listening = spawn::spawn(async move {
            let calls = Arc::new(Semaphore::new(CALLS_MAX));
            let memory = steps::socket::Budget::default();
            // Further callers wait in the kernel's backlog.
            while let Ok(place) = Arc::clone(&calls).acquire_owned().await {
                let Ok((socket, _)) = listener.accept().await else {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                };
                let (remote, steps, goal) = (remote.clone(), steps.clone(), goal.clone());
                let (memory, monitor) = (memory.clone(), monitor.clone());
                spawn::spawn(async move {
                    let mut goal = goal;
                    tokio::select! {
                        () = answer(socket, &remote, &steps, &memory, &monitor, goal.clone()) => {}
                        // The agent is stopping; the process calls the next one.
                        () = until_dropped(&mut goal) => {}
                    }
                    drop(place);
                });
            }
        });
        Ok(RunSocket { listening })
    }
}

async fn until_dropped(goal: &mut watch::Receiver<Goal>) {
    while goal.changed().await.is_ok() {}
}

async fn answer(
    socket: UnixStream,
    remote: &Remote,
    steps: &Table,
    memory: &steps::socket::Budget,
    monitor: &Monitor,
    goal: watch::Receiver<Goal>,
) {
    // Unread input may hide the end of the stream.
    let Ok(gone) = until_gone(&socket) else {
        return;
    };
    let (mut reader, mut writer) = socket.into_split();
    let asked = tokio::time::timeout(REQUEST_MAX, frame::receive::<CallRequest>(&mut reader)).await;
    let Ok(Ok(mut asked)) = asked else { return };
    if let Some(start) = asked.step.take() {
        drop(gone);
        let key = AttemptKey::of(&goal.borrow().assignment);
        if remote.is_preparing(&key) {
            let status = Status::failed_precondition("steps cannot run in the job preparation");
            return steps::socket::refuse(&mut writer, &status).await;
        }
        let caller = Caller {
            start,
            job_number: asked.job_number,
            reader,
            writer,
        };
        return steps::socket::serve(steps, memory, &key, caller).await;
    }
    let mut call = match Call::new(remote, goal, asked) {
        Ok(call) => call,
        Err(message) => return refuse(&mut writer, message).await,
    };
    let (begun, running) = watch::channel(false);
    let (confirm, confirmed) = watch::channel(0);
    let feeder = call.clone();
    let fed = tokio::select! {
        biased;
        () = gone => Ok(()),
        ended = call.relay(monitor, &mut writer, &begun, confirmed) => {
            if ended {
                return;
            }
            Ok(())
        }
        fed = feeder.feed(&mut reader, running, confirm) => fed,
    };
    call.end().await;
    if let Err(status) = fed {
        refuse(&mut writer, status.message().to_owned()).await;
    }
}

/// Ready when the process has closed its end, whatever is left to read.
fn until_gone(socket: &UnixStream) -> io::Result<impl Future<Output = ()> + use<>> {
    let own = sys::watch(socket.as_fd().try_clone_to_owned()?)?;
    Ok(async move {
        // Every event on the socket wakes this loop, including its close.
        while let Ok(mut changed) = own.readable().await {
            let mut ends = [PollFd::new(own.as_fd(), PollFlags::POLLHUP)];
            if poll(&mut ends, PollTimeout::ZERO) != Ok(0) {
                return;
            }
            changed.clear_ready();
        }
    })
}

async fn refuse(writer: &mut OwnedWriteHalf, message: String) {
    let exit = TaskExit {
        exit_code: NOT_RUN,
        message,
    };
    let event = TaskEvent {
        kind: Some(Kind::Exit(exit)),
    };
    let _ = frame::send(writer, &event).await;
}

/// One command on one node.
#[derive(Clone)]
struct Call<'a> {
    remote: &'a Remote,
    goal: watch::Receiver<Goal>,
    /// Which of the attempt's nodes shall run it.
    node: usize,
    run: RunTaskRequest,
}

impl<'a> Call<'a> {
    fn new(
        remote: &'a Remote,
        goal: watch::Receiver<Goal>,
        asked: CallRequest,
    ) -> Result<Call<'a>, String> {
        let assignment = Arc::clone(&goal.borrow().assignment);
        let node = find(&assignment, &asked.host)?;
        Ok(Call {
            remote,
            goal,
            node,
            run: RunTaskRequest {
                uid: assignment.uid.clone(),
                attempt: assignment.attempt,
                is_from_preparation: remote.is_preparing(&AttemptKey::of(&assignment)),
                ..asked.run.unwrap_or_default()
            },
        })
    }

    /// Forwards the command's output, and resumes after a broken connection. Returns true if the
    /// command has exited or never started, and false if the caller has disconnected.
    async fn relay(
        &mut self,
        monitor: &Monitor,
        writer: &mut OwnedWriteHalf,
        begun: &watch::Sender<bool>,
        mut confirmed: watch::Receiver<u64>,
    ) -> bool {
        let mut pauses = PAUSES;
        loop {
            let failed = match self.reach(monitor, writer).await {
                Ok(mut events) => {
                    pauses.reset();
                    begun.send_replace(true);
                    loop {
                        let next = tokio::select! {
                            next = events.next() => next,
                            Ok(()) = confirmed.changed() => {
                                let kind = Some(Kind::InputOffset(*confirmed.borrow()));
                                Some(Ok(TaskEvent { kind }))
                            }
                        };
                        let event = match next {
                            Some(Ok(event)) => event,
                            Some(Err(status)) => break status,
                            None => break Status::unavailable("the connection was closed"),
                        };
                        match &event.kind {
                            Some(Kind::Stdout(bytes)) => {
                                self.run.stdout_offset += bytes.len() as u64
                            }
                            Some(Kind::Stderr(bytes)) => {
                                self.run.stderr_offset += bytes.len() as u64
                            }
                            Some(Kind::Exit(_) | Kind::Warning(_) | Kind::InputOffset(_))
                            | None => {}
                        }
                        let last = matches!(event.kind, Some(Kind::Exit(_)));
                        let sent = frame::send(writer, &event).await;
                        if sent.is_err() || last {
                            return last;
                        }
                    }
                }
                Err(status) => status,
            };
            if is_final(failed.code()) {
                refuse(writer, failed.message().to_owned()).await;
                return true;
            }
            tracing::debug!(%failed, id = self.run.id, "retrying a command on another node");
            tokio::time::sleep(pauses.next(None, fastrand::f64())).await;
        }
    }

    /// Brings the command what the process sends, until that is gone.
    async fn feed(
        &self,
        reader: &mut OwnedReadHalf,
        mut running: watch::Receiver<bool>,
        confirm: watch::Sender<u64>,
    ) -> Result<(), Status> {
        let mut closed = false;
        let mut agent = None;
        while let Ok(input) = frame::receive::<TaskInput>(reader).await {
            if closed || running.wait_for(|running| *running).await.is_err() {
                continue;
            }
            let end = input.offset.saturating_add(input.data.len() as u64);
            let request = WriteTaskRequest {
                uid: self.run.uid.clone(),
                attempt: self.run.attempt,
                id: self.run.id.clone(),
                input: Some(input),
            };
            let mut pauses = PAUSES;
            closed = loop {
                match self.write(&mut agent, &request).await {
                    Ok(closed) => break closed,
                    Err(status) if is_final(status.code()) => return Err(status),
                    Err(_) => tokio::time::sleep(pauses.next(None, fastrand::f64())).await,
                }
            };
            confirm.send_replace(end);
        }
        Ok(())
    }

    /// `agent` caches the connection to the other node until a request fails.
    async fn write(
        &self,
        agent: &mut Option<NodeTaskServiceClient<Channel>>,
        request: &WriteTaskRequest,
    ) -> Result<bool, Status> {
        let Some(address) = self.address() else {
            return self.remote.write(&self.own(), request).await;
        };
        let mut there = match agent.take() {
            Some(agent) => agent,
            None => self.remote.reach(&self.other(), &address).await?,
        };
        let answer = there.write_task(request.clone()).await?;
        *agent = Some(there);
        Ok(answer.into_inner().closed)
    }

    /// Stops the command, because its caller has exited.
    async fn end(&self) {
        let request = EndTaskRequest {
            uid: self.run.uid.clone(),
            attempt: self.run.attempt,
            id: self.run.id.clone(),
        };
        let ended = match self.address() {
            None => self.remote.end(&self.own(), &request).await,
            Some(address) => match self.remote.reach(&self.other(), &address).await {
                Ok(mut agent) => agent.end_task(request).await.map(drop),
                Err(status) => Err(status),
            },
        };
        if let Err(status) = ended {
            tracing::debug!(%status, id = self.run.id, "cannot stop a remote command; it will stop with its attempt");
        }
    }

    /// Retries until the node responds, refuses permanently or is given up.
    async fn reach(
        &self,
        monitor: &Monitor,
        writer: &mut OwnedWriteHalf,
    ) -> Result<Events, Status> {
        let other = self.other();
        let target = Target {
            index: self.node as u32,
            name: last_segment(&other),
            step: None,
        };
        let begin = || async {
            match self.begin().await {
                // The other node may have cleaned up already.
                Err(_) if self.goal.borrow().stop => Err(Status::not_found("the job is stopping")),
                // The node responds, but may need any time for its mounts and its image.
                Err(status) if status.code() == tonic::Code::Aborted => Ok(Err(status)),
                begun => begun.map(Ok),
            }
        };
        let warn = move |text| async move {
            let kind = Some(Kind::Warning(text));
            let _ = frame::send(writer, &TaskEvent { kind }).await;
        };
        monitor.reach(target, begin, warn).await?
    }

    async fn begin(&self) -> Result<Events, Status> {
        let Some(address) = self.address() else {
            let events = self.remote.run(&self.own(), &self.run).await?;
            return Ok(Box::new(ReceiverStream::new(events)));
        };
        if address.is_empty() {
            let message = "the schedulers did not send the address of that node's agent";
            return Err(Status::failed_precondition(message));
        }
        let mut agent = self.remote.reach(&self.other(), &address).await?;
        let events = agent.run_task(self.run.clone()).await?;
        Ok(Box::new(events.into_inner()))
    }

    /// Resource name of this node.
    fn own(&self) -> String {
        let assignment = Arc::clone(&self.goal.borrow().assignment);
        let own = assignment.nodes.get(assignment.node_index as usize);
        own.map(|node| node.node.clone()).unwrap_or_default()
    }

    /// Resource name of the node that runs the command.
    fn other(&self) -> String {
        let assignment = Arc::clone(&self.goal.borrow().assignment);
        let other = assignment.nodes.get(self.node);
        other.map(|node| node.node.clone()).unwrap_or_default()
    }

    /// The current address of the target node's agent; `None`: the target is this node.
    fn address(&self) -> Option<String> {
        let assignment = Arc::clone(&self.goal.borrow().assignment);
        if assignment.node_index as usize == self.node {
            return None;
        }
        let endpoint = assignment.endpoints.get(self.node);
        Some(
            endpoint
                .map(|e| e.agent_address.clone())
                .unwrap_or_default(),
        )
    }
}

/// The node of this address or name.
fn find(assignment: &Assignment, host: &str) -> Result<usize, String> {
    let is_meant = |name: &str, address: &str| [name, last_segment(name), address].contains(&host);
    let found = assignment
        .nodes
        .iter()
        .position(|node| is_meant(&node.node, &node.address));
    found.ok_or_else(|| {
        let nodes: Vec<&str> = assignment
            .nodes
            .iter()
            .map(|n| n.address.as_str())
            .collect();
        format!(
            "{host} is not a node of this job; its nodes are {}",
            nodes.join(", ")
        )
    })
}
