//! Keeps a command running while its client reconnects, so that the loss of a scheduler does not
//! end an interactive job.
//!
//! The command's [`Session`] sees one connection that never breaks. Both directions count their
//! messages, and a new connection continues with the first one that the other side lacks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use trainyard_proto::v1::exec_response::Kind;
use trainyard_proto::v1::{ExecBegin, ExecResponse, InsideTarget, NodeExecRequest};
use trainyard_runtime::rpc::replay::Replay;

use super::common::{QUEUED, key};
use super::session::{ResponseSender, Session};
use crate::attempt::usage::Metrics;
use crate::layout::AttemptKey;
use crate::node::host::Host;

/// How long a command waits for its client while the node is connected to the schedulers.
const CLIENT_WAIT: Duration = Duration::from_secs(20);

/// A client's stream.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) requests: Streaming<NodeExecRequest>,
    pub(crate) out: ResponseSender,
    /// Number of the command's messages that the client has already.
    pub(crate) received: u64,
}

impl Connection {
    /// Sends the first message, for which a new stream has room.
    pub(crate) fn begin(&self, host: &Host, resumable: bool, received: u64) {
        let begin = ExecBegin {
            node: format!("nodes/{}", host.node),
            resumable,
            received,
        };
        let kind = Some(Kind::Begin(begin));
        let _ = self.out.try_send(Ok(ExecResponse { kind }));
    }
}

/// The resumable command of each attempt: its user, and where it takes new connections.
#[derive(Debug, Default)]
pub(crate) struct Resumable(Mutex<BTreeMap<AttemptKey, (String, mpsc::Sender<Connection>)>>);

impl Resumable {
    /// Reserves the attempt's place for a new command, if it is free.
    pub(crate) fn register(&self, target: &InsideTarget) -> Option<mpsc::Receiver<Connection>> {
        let mut commands = self.commands();
        if target.job.is_empty() || commands.contains_key(&key(target)) {
            return None;
        }
        let (sender, connections) = mpsc::channel(1);
        commands.insert(key(target), (target.user.clone(), sender));
        Some(connections)
    }

    /// Gives a command a new connection, which replaces the earlier one.
    pub(crate) async fn resume(
        &self,
        target: &InsideTarget,
        connection: Connection,
    ) -> Result<(), Status> {
        let ended = || Status::failed_precondition("the command is no longer running");
        let command = self.commands().get(&key(target)).cloned();
        let own = command.filter(|(user, _)| *user == target.user);
        let (_, connections) = own.ok_or_else(ended)?;
        connections.send(connection).await.map_err(|_| ended())
    }

    fn commands(&self) -> MutexGuard<'_, BTreeMap<AttemptKey, (String, mpsc::Sender<Connection>)>> {
        let mut commands = self.0.lock();
        commands.retain(|_, (_, connections)| !connections.is_closed());
        commands
    }
}

/// Runs a command until it has ended, or its client has not come back in time.
pub(crate) async fn run(
    host: Arc<Host>,
    metrics: Metrics,
    session: Session,
    first: Connection,
    connections: mpsc::Receiver<Connection>,
) {
    let (input, requests) = mpsc::channel(QUEUED);
    let (out, responses) = mpsc::channel(QUEUED);
    let size =
        |response: &Result<ExecResponse, Status>| response.as_ref().map_or(0, Message::encoded_len);
    let bridge = Bridge {
        host,
        metrics,
        input,
        received: 0,
        output: Replay::new(responses, size),
    };
    tokio::join!(
        session.run(ReceiverStream::new(requests), out),
        bridge.run(first, connections)
    );
}

/// Connects a session to its client's current connection. The session stops its command when this
/// is dropped.
struct Bridge {
    host: Arc<Host>,
    metrics: Metrics,
    input: mpsc::Sender<Result<NodeExecRequest, Status>>,
    /// Number of the client's messages that were passed on.
    received: u64,
    output: Replay<Result<ExecResponse, Status>>,
}

impl Bridge {
    async fn run(mut self, first: Connection, mut connections: mpsc::Receiver<Connection>) {
        let mut next = Some(first);
        while let Some(connection) = next {
            next = tokio::select! {
                () = self.serve(connection) => None,
                newer = connections.recv() => newer,
            };
        }
    }

    /// Returns when the command is over for this client. If the connection breaks, that takes until
    /// the client is given up.
    async fn serve(&mut self, mut connection: Connection) {
        if !self.output.can_resume(connection.received) {
            let lost = Status::data_loss("some of the command's output was lost, so it is stopped");
            let _ = connection.out.try_send(Err(lost));
            return;
        }
        connection.begin(&self.host, true, self.received);
        let pass_input = async {
            while let Ok(room) = self.input.reserve().await {
                let Ok(Some(request)) = connection.requests.message().await else {
                    return;
                };
                room.send(Ok(request));
                self.received += 1;
            }
            // The command has ended, and its last output is still to be sent.
            std::future::pending().await
        };
        let is_complete = tokio::select! {
            is_complete = self.output.send(connection.received, &connection.out) => is_complete,
            () = pass_input => false,
        };
        drop(connection);
        if !is_complete {
            let collect = async {
                self.output.collect().await;
                std::future::pending().await
            };
            tokio::select! {
                () = collect => {}
                () = self.metrics.connected_for(CLIENT_WAIT) => {}
            }
        }
    }
}
