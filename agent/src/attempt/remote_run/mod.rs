//! Commands that one node of a job starts on another without SSH: MPI daemons, and anything that a
//! job runs with `trainyard-run`.
//!
//! ```text
//! process of the job ─ trainyard-run HOST COMMAND ─unix socket─► its agent ─mTLS─► the other node's agent ─► runner ─► shim
//!                    ◄──────────────── stdout, stderr by offsets, exit status ────────────────────────────────────────┘
//! ```
//!
//! The caller's stdin takes the same route, in chunks.
//!
//! Such a command is an additional task of the attempt, with the same user, mounts and environment
//! variables, and stops with it. Either agent may restart meanwhile: output is in files, the caller
//! retries with an ID and offsets, and nothing runs twice. Only the other nodes of the same attempt
//! may start a command, and only from the job preparation until its end.

mod allocation;
pub mod call;
mod follow;
mod input;
pub(crate) mod socket;
mod stdin;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use trainyard_grpc::node_task_service_client::NodeTaskServiceClient;
use trainyard_proto::v1::{Assignment, EndTaskRequest, RunTaskRequest, StepPart, TaskEvent};
use trainyard_runtime::rpc::http2;
use trainyard_runtime::tls::{Gate, Live};

use crate::attempt::exec::command::{ExecCommand, RunningCommand};
use crate::layout::{AttemptKey, can_name_a_directory};
use crate::os::inotify::Watcher;
use crate::process::shim::TaskSpec;

use input::Inputs;

/// Longest wait of one request for this node's launch, which may come a little later than the
/// caller's.
const OPEN_MAX: Duration = Duration::from_secs(30);
/// Start of the names of the commands' tasks.
const TASK_PREFIX: &str = "remote-";
/// Most requests that are queued for one runner.
const ORDERS_QUEUED: usize = 64;
/// Commands of other nodes that an attempt runs at once on one node: each has a shim.
pub(crate) const COMMANDS_MAX: usize = 256;
/// Longest command: the kernel takes no longer argument.
const COMMAND_MAX: usize = 120 * 1024;
/// Silence after which the other agent is asked whether it is still there.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// A request to an attempt's runner.
#[derive(Debug)]
pub(crate) enum RunnerRequest {
    /// Start a command, unless a task of this id was started.
    Run {
        id: String,
        command: String,
        /// Whether it gets a stdin.
        input: bool,
        is_from_preparation: bool,
        started: oneshot::Sender<Result<(), String>>,
    },
    /// Start a `job exec` command.
    Enter {
        entry: Box<ExecCommand>,
        entered: oneshot::Sender<Result<RunningCommand, String>>,
    },
    /// Keep an allocation alive, or finish it with an exit status.
    Hold {
        exit_code: Option<i32>,
        answer: oneshot::Sender<Result<trainyard_proto::v1::HoldAllocationResponse, String>>,
    },
    /// Plan this node's tasks of a step.
    PlanStep {
        part: Box<StepPart>,
        planned: oneshot::Sender<Result<PlannedPart, String>>,
    },
    /// The stdin of a task is complete.
    EndInput {
        id: String,
        ended: oneshot::Sender<()>,
    },
    End {
        id: String,
    },
    /// Kill a task that Trainyard can no longer serve.
    Abort {
        id: String,
        why: String,
    },
}

/// What a node starts for a step.
#[derive(Debug)]
pub(crate) struct PlannedPart {
    pub(crate) tasks: Vec<PlannedTask>,
    pub(crate) mpi_server: Option<TaskSpec>,
}

/// A task of a step that is about to start.
#[derive(Debug)]
pub(crate) struct PlannedTask {
    pub(crate) rank: u32,
    pub(crate) spec: TaskSpec,
    /// The node's indexes of its GPUs, if the step has requested some.
    pub(crate) gpus: Vec<u32>,
}

/// Which requests an attempt accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// None yet: its volumes or its container are not ready.
    Mounting,
    /// Commands from the job preparation.
    Preparing,
    Launched,
}

/// An attempt that takes orders.
#[derive(Debug, Clone)]
struct OpenAttempt {
    stage: Stage,
    /// Resource names of its nodes.
    nodes: Vec<String>,
    /// Directory with one directory for each task.
    tasks: PathBuf,
    /// Boxed, since a channel takes room for 32 at once and most attempts never get one.
    orders: mpsc::Sender<Box<RunnerRequest>>,
}

/// The attempts of this node that accept requests, and the connections to other nodes. Cheap to
/// clone.
#[derive(Debug, Clone)]
pub struct Remote {
    open: watch::Sender<BTreeMap<AttemptKey, OpenAttempt>>,
    inputs: Inputs,
    pub(crate) watcher: Watcher,
    tls: Option<(Live, Gate)>,
}

/// Name of the task with this id: also of its directory.
pub(crate) fn task_name(id: &str) -> String {
    format!("{TASK_PREFIX}{id}")
}

/// Whether this is the name of a command's task.
pub(crate) fn is_task_name(name: &str) -> bool {
    name.starts_with(TASK_PREFIX)
}

impl Remote {
    /// `tls`: what this node proves itself with, and which certificates of other nodes count;
    /// `None`: it reaches no other node.
    #[must_use]
    pub fn new(watcher: Watcher, tls: Option<(Live, Gate)>) -> Remote {
        Remote {
            open: watch::Sender::default(),
            inputs: Inputs::default(),
            watcher,
            tls,
        }
    }

    /// Lets an attempt take orders from now on.
    pub(crate) fn open(
        &self,
        assignment: &Assignment,
        tasks: PathBuf,
        stage: Stage,
    ) -> mpsc::Receiver<Box<RunnerRequest>> {
        let (orders, receiver) = mpsc::channel(ORDERS_QUEUED);
        let nodes = assignment.nodes.iter().map(|node| node.node.clone());
        let open = OpenAttempt {
            stage,
            nodes: nodes.collect(),
            tasks,
            orders,
        };
        self.open
            .send_modify(|all| drop(all.insert(AttemptKey::of(assignment), open)));
        receiver
    }

    /// Also updates the nodes, which can change while an elastic job is being prepared.
    pub(crate) fn advance(&self, assignment: &Assignment, stage: Stage) {
        self.open.send_modify(|all| {
            if let Some(open) = all.get_mut(&AttemptKey::of(assignment)) {
                let nodes = assignment.nodes.iter().map(|node| node.node.clone());
                (open.stage, open.nodes) = (stage, nodes.collect());
            }
        });
    }

    fn is_preparing(&self, key: &AttemptKey) -> bool {
        let all = self.open.borrow();
        all.get(key)
            .is_some_and(|open| open.stage < Stage::Launched)
    }

    /// The attempt takes no more orders.
    pub(crate) fn close(&self, key: &AttemptKey) {
        self.open.send_if_modified(|all| all.remove(key).is_some());
        self.inputs.forget(key);
    }

    /// The channel to an attempt's runner, from the launch until the cleanup.
    pub(crate) fn orders(&self, key: &AttemptKey) -> Option<mpsc::Sender<Box<RunnerRequest>>> {
        let all = self.open.borrow();
        let open = all.get(key).filter(|open| open.stage == Stage::Launched)?;
        Some(open.orders.clone())
    }

    /// Ready when the attempt takes no more orders.
    pub(crate) async fn closed(&self, key: &AttemptKey) {
        let mut open = self.open.subscribe();
        // Cannot fail, because `self` holds the sender.
        let _ = open.wait_for(|all| !all.contains_key(key)).await;
    }

    /// Starts a command for `caller` (the resource name of a node) and returns the directory of its
    /// task.
    async fn start(&self, caller: &str, request: &RunTaskRequest) -> Result<PathBuf, Status> {
        let id = checked(&request.id)?;
        if request.command.len() > COMMAND_MAX {
            let message = format!("command: longer than {COMMAND_MAX} bytes; put it into a file");
            return Err(Status::invalid_argument(message));
        }
        // A task's command needs the ports and files that this node gets with its own launch.
        let stage = if request.is_from_preparation {
            Stage::Mounting
        } else {
            Stage::Launched
        };
        let open = self
            .admitted(caller, &request.uid, request.attempt, stage)
            .await?;
        if open.stage == Stage::Mounting {
            return Err(Status::aborted("the job preparation has not started here"));
        }
        let (started, answer) = oneshot::channel();
        let order = RunnerRequest::Run {
            id: id.to_owned(),
            command: request.command.clone(),
            input: request.input,
            is_from_preparation: request.is_from_preparation,
            started,
        };
        let gone = || Status::not_found("the attempt is stopping on this node");
        open.orders
            .send(Box::new(order))
            .await
            .map_err(|_| gone())?;
        match answer.await {
            Ok(Ok(())) => Ok(open.tasks.join(task_name(id))),
            Ok(Err(message)) => Err(Status::failed_precondition(message)),
            Err(_) => Err(gone()),
        }
    }

    /// Starts a command unless it has been started, and follows its output from the given offsets.
    pub(crate) async fn run(
        &self,
        caller: &str,
        request: &RunTaskRequest,
    ) -> Result<mpsc::Receiver<Result<TaskEvent, Status>>, Status> {
        let dir = self.start(caller, request).await?;
        let (stdout, stderr) = (request.stdout_offset, request.stderr_offset);
        Ok(follow::follow(dir, self.watcher.clone(), stdout, stderr))
    }

    pub(crate) async fn end(&self, caller: &str, request: &EndTaskRequest) -> Result<(), Status> {
        let id = checked(&request.id)?.to_owned();
        let open = self
            .admitted(caller, &request.uid, request.attempt, Stage::Preparing)
            .await?;
        // An attempt that is stopping stops the command anyway.
        let _ = open.orders.send(Box::new(RunnerRequest::End { id })).await;
        Ok(())
    }

    /// The attempt, once it has reached `stage`, if `caller` is one of its nodes.
    async fn admitted(
        &self,
        caller: &str,
        uid: &str,
        attempt: u32,
        stage: Stage,
    ) -> Result<OpenAttempt, Status> {
        let key = AttemptKey::new(uid, attempt);
        let mut open = self.open.subscribe();
        let opening = open.wait_for(|all| all.get(&key).is_some_and(|open| open.stage >= stage));
        let found = match tokio::time::timeout(OPEN_MAX, opening).await {
            Ok(Ok(all)) => all.get(&key).cloned(),
            // After a restart, the agent may be waiting for the schedulers.
            Ok(Err(_)) | Err(_) => {
                return Err(Status::unavailable(
                    "the job is not running on this node yet",
                ));
            }
        };
        found
            .filter(|open| open.nodes.iter().any(|node| node == caller))
            .ok_or_else(|| {
                Status::not_found(format!(
                    "attempt {key} with {caller} is not running on this node"
                ))
            })
    }

    /// A connection to the agent of another node.
    async fn reach(
        &self,
        node: &str,
        address: &str,
    ) -> Result<NodeTaskServiceClient<Channel>, Status> {
        let channel = self.connect(node, address).await?;
        Ok(NodeTaskServiceClient::new(channel))
    }

    /// A channel for any service of another node's agent.
    pub(crate) async fn connect(&self, node: &str, address: &str) -> Result<Channel, Status> {
        let unavailable = |error: tonic::transport::Error| {
            Status::unavailable(format!("cannot reach the agent at {address}: {error}"))
        };
        let (tls, gate) = self.tls.as_ref().ok_or_else(|| {
            Status::failed_precondition("this agent cannot connect to other nodes")
        })?;
        // The connector adds TLS.
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(unavailable)?;
        http2::endpoint(endpoint)
            .connect_timeout(KEEPALIVE)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .connect_with_connector(tls.node_connector(node, gate.clone(), None, KEEPALIVE))
            .await
            .map_err(unavailable)
    }
}

/// An id becomes part of a path.
fn checked(id: &str) -> Result<&str, Status> {
    if can_name_a_directory(id) {
        return Ok(id);
    }
    Err(Status::invalid_argument(
        "id: must be 1 to 64 letters, digits and `-`",
    ))
}
