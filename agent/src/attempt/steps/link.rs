//! The first node's connection to one node of a step. It resumes after every break, with the
//! offsets that it has passed on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;
use trainyard_grpc::node_task_service_client::NodeTaskServiceClient;
use trainyard_proto::v1::{
    Assignment, StepEvent, StepOffsets, StepPart, StepPartEvent, StepPartRequest, StepRequest,
    StepStart, StepTaskExit, step_event::Kind,
};

use super::client_state::{ClientState, Cursor};
use super::context::{Context, QUEUED};
use super::exits::combine;
use super::ledger::Record;
use super::part::has_input;
use super::parts::Parts;
use crate::attempt::reach::{PAUSES, Target, is_final};

/// How long a job that is stopping waits for a node that does not respond.
const STOPPING_WAIT: Duration = Duration::from_secs(5);

type Events = Box<dyn Stream<Item = Result<StepPartEvent, Status>> + Send + Unpin>;

/// What the nodes of a step have reported.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Stored input, for each node that still needs input.
    pub(super) stored: BTreeMap<u32, u64>,
    /// How much input the fastest task has read.
    pub(super) read: u64,
    pub(super) highest: StepTaskExit,
}

/// What the links of one client share.
pub(super) struct Shared {
    pub(super) context: Arc<Context>,
    pub(super) parts: Arc<Parts>,
    pub(super) record: Record,
    pub(super) start: StepStart,
    pub(super) client: watch::Sender<ClientState>,
    pub(super) progress: watch::Sender<Progress>,
    pub(super) events: mpsc::Sender<Result<StepEvent, Status>>,
}

/// Identifies what a node holds of an attempt.
pub(super) fn allocation(assignment: &Assignment, index: u32) -> String {
    let node = assignment.nodes.get(index as usize);
    node.map_or_else(String::new, |it| format!("{} {}", it.node, it.epoch))
}

pub(super) struct Link {
    shared: Arc<Shared>,
    node: u32,
    /// Output that was passed on, for each task whose exit was not.
    running: BTreeMap<u32, StepOffsets>,
    /// All ranks of the node.
    ranks: Vec<u32>,
    has_input: bool,
}

impl Link {
    pub(super) fn new(shared: Arc<Shared>, node: u32) -> Link {
        let ranks = (0..).zip(&shared.record.plan.task_nodes);
        let ranks: Vec<u32> = ranks.filter(|it| *it.1 == node).map(|it| it.0).collect();
        let from_start = |rank: &u32| StepOffsets {
            rank: *rank,
            ..StepOffsets::default()
        };
        let mut running: BTreeMap<_, _> = ranks.iter().map(|it| (*it, from_start(it))).collect();
        for offsets in &shared.start.offsets {
            running.entry(offsets.rank).and_modify(|it| *it = *offsets);
        }
        let has_input = ranks.iter().any(|rank| has_input(&shared.start, *rank));
        if has_input {
            shared.progress.send_modify(|progress| {
                progress.stored.insert(node, 0);
            });
        }
        Link {
            shared,
            node,
            running,
            ranks,
            has_input,
        }
    }

    /// Passes on output and exits until all tasks of the node have exited or are lost.
    pub(super) async fn run(mut self) {
        let mut pauses = PAUSES;
        let lost = loop {
            let context = Arc::clone(&self.shared.context);
            let given_up = async {
                context.until_stopping().await;
                tokio::time::sleep(STOPPING_WAIT).await;
            };
            let connected = tokio::select! {
                connected = self.connect() => connected,
                () = given_up => Err(Status::not_found("the job has stopped, and the task's node is not responding")),
            };
            let result = match connected {
                Ok((requests, events)) => {
                    let (shared, ranks) = (Arc::clone(&self.shared), self.ranks.clone());
                    let cursor = Cursor::new(ranks.into_iter(), self.has_input);
                    tokio::select! {
                        biased;
                        never = send_requests(&shared, cursor, requests) => match never {},
                        result = self.pass_events(events) => result,
                    }
                }
                Err(status) => Err(status),
            };
            match result {
                Ok(()) => break Status::ok(""),
                Err(status) if is_final(status.code()) => break status,
                Err(status) => tracing::debug!(%status, self.node, "resuming a step"),
            }
            tokio::time::sleep(pauses.next(None, fastrand::f64())).await;
        };
        for rank in self.running.keys().copied().collect::<Vec<_>>() {
            let exit = StepTaskExit {
                rank,
                exit_code: 1,
                message: lost.message().to_owned(),
                node_failure: lost.code() == tonic::Code::FailedPrecondition,
                ..StepTaskExit::default()
            };
            self.pass(Kind::Exit(exit)).await;
        }
        self.shared.progress.send_modify(|progress| {
            progress.stored.remove(&self.node);
        });
    }

    /// Retries until the node responds, refuses permanently or is given up.
    async fn connect(&self) -> Result<(mpsc::Sender<StepRequest>, Events), Status> {
        let Shared {
            context,
            record,
            events,
            ..
        } = &*self.shared;
        let target = Target {
            index: self.node,
            name: &context.node_name(self.node),
            step: Some(record.plan.number),
        };
        let request = || async {
            let (sender, requests) = mpsc::channel(QUEUED);
            Ok((sender, self.request(ReceiverStream::new(requests)).await?))
        };
        let warn = |text| async {
            let kind = Some(Kind::Warning(text));
            let _ = events.send(Ok(StepEvent { kind })).await;
        };
        context.monitor.reach(target, request, warn).await
    }

    async fn request(&self, requests: ReceiverStream<StepRequest>) -> Result<Events, Status> {
        let Shared {
            context, record, ..
        } = &*self.shared;
        let assignment = context.assignment();
        if record.allocations.get(&self.node) != Some(&allocation(&assignment, self.node)) {
            return Err(Status::not_found("the task's node has left the job"));
        }
        // The output of tasks whose exit was passed on is skipped.
        let offsets = self.ranks.iter().map(|rank| {
            self.running.get(rank).copied().unwrap_or(StepOffsets {
                rank: *rank,
                stdout: u64::MAX,
                stderr: u64::MAX,
            })
        });
        let part = StepPart {
            uid: context.key.uid.clone(),
            attempt: context.key.attempt,
            start: Some(StepStart {
                offsets: offsets.collect(),
                ..self.shared.start.clone()
            }),
            plan: Some(record.plan.clone()),
        };
        if self.node == assignment.node_index {
            let events = self.shared.parts.follow(part, requests)?;
            return Ok(Box::new(ReceiverStream::new(events)));
        }
        let first = StepPartRequest {
            part: Some(part),
            request: None,
        };
        let requests = tokio_stream::once(first).chain(requests.map(wrap));
        let run = |channel| async {
            let mut agent = NodeTaskServiceClient::new(channel);
            agent.run_step_part(requests).await
        };
        Ok(Box::new(context.call(self.node, run).await?.into_inner()))
    }

    async fn pass_events(&mut self, mut events: Events) -> Result<(), Status> {
        while !self.running.is_empty() {
            let closed = || Status::unavailable("the connection was closed");
            let StepPartEvent {
                event, input_read, ..
            } = events.next().await.ok_or_else(closed)??;
            match event.and_then(|event| event.kind) {
                Some(Kind::InputOffset(stored)) => self.shared.progress.send_modify(|progress| {
                    progress.stored.insert(self.node, stored);
                    progress.read = progress.read.max(input_read);
                }),
                Some(kind) => self.pass(kind).await,
                None => {}
            }
        }
        Ok(())
    }

    async fn pass(&mut self, mut kind: Kind) {
        let is_new = match &mut kind {
            Kind::Stdout(output) => (self.running.get_mut(&output.rank))
                .map(|offsets| offsets.stdout += output.data.len() as u64),
            Kind::Stderr(output) => (self.running.get_mut(&output.rank))
                .map(|offsets| offsets.stderr += output.data.len() as u64),
            Kind::Exit(exit) => self.running.remove(&exit.rank).map(|_| {
                self.shared.progress.send_modify(|progress| {
                    progress.highest = combine(std::mem::take(&mut progress.highest), exit.clone());
                });
            }),
            Kind::Warning(text) => {
                *text = format!("{}: {text}", self.shared.context.node_name(self.node));
                Some(())
            }
            Kind::Mpi(_) => Some(()),
            _ => None,
        };
        if is_new.is_some() {
            // The session notices a client that has left.
            let event = StepEvent { kind: Some(kind) };
            let _ = self.shared.events.send(Ok(event)).await;
        }
    }
}

fn wrap(request: StepRequest) -> StepPartRequest {
    StepPartRequest {
        part: None,
        request: Some(request),
    }
}

/// Sends what the client has sent. A break is noticed on the stream of events.
async fn send_requests(
    shared: &Shared,
    mut cursor: Cursor,
    requests: mpsc::Sender<StepRequest>,
) -> ! {
    let mut client = shared.client.subscribe();
    loop {
        let kind = client.borrow_and_update().next(&mut cursor);
        let is_open = match kind {
            Some(_) => requests.send(StepRequest { kind }).await.is_ok(),
            None => client.changed().await.is_ok(),
        };
        if !is_open {
            std::future::pending::<!>().await;
        }
    }
}
