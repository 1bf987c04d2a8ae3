//! This node's parts of all steps of an attempt, and the streams through which the first node
//! follows them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio_stream::{Stream, StreamExt};
use tonic::Status;
use trainyard_proto::v1::{
    RunningSteps, Step, StepEvent, StepInput, StepMpiStatus, StepOffsets, StepPart, StepPartEvent,
    StepRequest, StepTaskExit, step_event::Kind, step_request,
};

use super::context::{Context, Counted, QUEUED, changed, until};
use super::gather::Gathers;
use super::mpi_plan::refuses_mpi;
use super::part::{Order, Part, Refusal, State};
use super::placement::NODE_TASKS_MAX;
use super::task_names::{parse_server_name, parse_task_name, task_name};
use super::{mpi_missing, output, usage};
use crate::attempt::ending::Ending;
use crate::attempt::input_pipe::until_stored;
use crate::launch::slurm::SCRIPT;
use crate::process::mpi::task::{LACKS_SERVER, refusal};

/// Removed parts that a delayed request cannot start again.
const REMOVED_MAX: usize = 256;
/// Chunks of input that may wait for a full disk. The first node sends at most 1 MiB beyond what is
/// stored.
const UNSTORED_MAX: usize = 2_048;
/// Limits the work that an MPI server can cause.
const NOTES_PAUSE: Duration = Duration::from_millis(100);
/// Time between two samples of the tasks' memory.
const SAMPLE_EVERY: Duration = Duration::from_secs(5);

pub(super) type PartEvents = mpsc::Receiver<Result<StepPartEvent, Status>>;
type Sender = mpsc::Sender<Result<StepPartEvent, Status>>;

#[derive(Default)]
struct Table {
    parts: BTreeMap<u32, Arc<Part>>,
    removed: VecDeque<u32>,
    /// Set once the attempt ends its tasks.
    order: Option<Order>,
}

pub(super) struct Parts {
    context: Arc<Context>,
    table: Mutex<Table>,
    /// Used only on the first node.
    pub(super) gathers: Arc<Gathers>,
    sampler: Once,
    /// Streams that have not sent everything yet.
    pub(super) followers: watch::Sender<usize>,
}

impl Parts {
    pub(super) fn new(context: Arc<Context>) -> Parts {
        Parts {
            gathers: Arc::new(Gathers::new(context.dir())),
            sampler: Once::new(),
            context,
            table: Mutex::default(),
            followers: watch::Sender::default(),
        }
    }

    /// Finds the tasks that were started before the agent restarted.
    pub(super) async fn load(&self) {
        let dirs = std::fs::read_dir(self.context.tasks_dir());
        let dirs = dirs.into_iter().flatten().flatten();
        let names: Vec<String> = dirs
            .filter_map(|dir| dir.file_name().into_string().ok())
            .collect();
        for name in names {
            if let Some((number, rank)) = parse_task_name(&name) {
                self.part(number).adopt(rank).await;
            } else if let Some(number) = parse_server_name(&name) {
                self.part(number).mpi.adopt().await;
            }
        }
    }

    fn part(&self, number: u32) -> Arc<Part> {
        let new = || Part::new(Arc::clone(&self.context), Arc::clone(&self.gathers), number);
        Arc::clone(self.table.lock().parts.entry(number).or_insert_with(new))
    }

    fn all(&self) -> Vec<Arc<Part>> {
        self.table.lock().parts.values().cloned().collect()
    }

    pub(super) fn has_terminal(&self) -> bool {
        self.all().iter().any(|part| part.terminal.lock().is_some())
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.context.is_stopping() || self.table.lock().order.is_some()
    }

    /// Whether this run of the agent has had any part.
    pub(super) fn had_any(&self) -> bool {
        let table = self.table.lock();
        !table.parts.is_empty() || !table.removed.is_empty()
    }

    /// Ends all tasks, and starts no more.
    pub(super) fn end_all(&self, order: Order) {
        self.table.lock().order = Some(order);
        self.all().iter().for_each(|part| part.end(order));
    }

    pub(super) fn reload_signals(&self) {
        self.all().iter().for_each(|part| part.reload_signals());
    }

    pub(super) fn signal_once(&self, number: u32, signal: i32) {
        if self.table.lock().removed.contains(&number) {
            return;
        }
        self.part(number).signal_once(signal);
    }

    /// What the script and each step have used on this node.
    pub(super) async fn measure(&self) -> RunningSteps {
        let tasks = self.context.tasks_dir();
        let sample = spawn_blocking(move || usage::measure(&tasks))
            .await
            .unwrap_or_default();
        let parts = self.table.lock().parts.clone().into_iter();
        let steps = parts.map(|(number, part)| Step {
            number,
            usage: part.note_usage(&sample),
            ..Step::default()
        });
        RunningSteps {
            steps: steps.collect(),
            script_usage: sample.get(SCRIPT).copied(),
        }
    }

    async fn sample(self: Arc<Self>) {
        while !self.is_stopping() {
            tokio::time::sleep(SAMPLE_EVERY).await;
            if !self.all().is_empty() {
                self.measure().await;
            }
        }
    }

    /// Waits until no task is left.
    pub(super) async fn until_over(&self) {
        for part in self.all() {
            part.until_over().await;
        }
    }

    /// The highest exit of a step's tasks on this node.
    pub(super) fn highest(&self, number: u32) -> Option<StepTaskExit> {
        let part = self.table.lock().parts.get(&number).cloned()?;
        part.state.borrow().highest()
    }

    /// Kills a step's tasks and removes their files. Returns their highest exit.
    pub(super) async fn remove(&self, number: u32) -> StepTaskExit {
        let part = self.part(number);
        if !self.is_stopping() {
            part.end(Order::Kill);
        }
        {
            let removed = &mut self.table.lock().removed;
            removed.push_back(number);
            removed.drain(..removed.len().saturating_sub(REMOVED_MAX));
        }
        part.until_over().await;
        part.remove().await;
        self.table.lock().parts.remove(&number);
        part.state.borrow().highest().unwrap_or_default()
    }

    /// Starts a part unless it was started, and follows it until its tasks have exited or the
    /// result is dropped.
    pub(super) fn follow(
        self: &Arc<Self>,
        request: StepPart,
        requests: impl Stream<Item = StepRequest> + Send + Unpin + 'static,
    ) -> Result<PartEvents, Status> {
        let (Some(start), Some(plan)) = (&request.start, &request.plan) else {
            return Err(Status::invalid_argument(
                "part: start and plan are required",
            ));
        };
        if self.table.lock().removed.contains(&plan.number) {
            return Err(Status::not_found("the step has ended"));
        }
        let node = self.context.assignment().node_index;
        let ranks = (0..).zip(&plan.task_nodes).filter(|(_, it)| **it == node);
        let ranks: Vec<u32> = ranks.map(|(rank, _)| rank).collect();
        let offsets_of = |rank: &u32| {
            let known = start.offsets.iter().find(|it| it.rank == *rank).copied();
            known.unwrap_or(StepOffsets {
                rank: *rank,
                ..StepOffsets::default()
            })
        };
        let offsets: Vec<StepOffsets> = ranks.iter().map(offsets_of).collect();
        let is_heterogeneous = start.heterogeneous.is_some();
        let lacks_mpi = (ranks.first() == Some(&0)
            && refuses_mpi(start, plan)
            && start.attempt == 0)
            .then(|| mpi_missing::loads_mpich(self.context.tasks_dir(), task_name(plan.number, 0)));
        let part = self.part(plan.number);
        let refusal = self.refusal(&part, ranks.len());
        part.start(request, &ranks, refusal)
            .map_err(|error| input_error(&part, &error))?;
        let (sender, events) = mpsc::channel(QUEUED);
        self.sampler
            .call_once(|| self.context.spawn(Arc::clone(self).sample()));
        let follower = Counted::new(&self.followers);
        self.context.spawn(async move {
            let _follower = follower;
            let (chunks, unstored) = mpsc::channel(UNSTORED_MAX);
            let result = tokio::select! {
                biased;
                () = sender.closed() => Ok(()),
                () = obey(&part, requests, chunks) => Ok(()),
                result = store_input(&part, unstored) => result,
                () = send_input_offsets(&part, &sender) => Ok(()),
                () = send_mpi_status(&part, &sender) => Ok(()),
                never = refuse_loaded_mpi(&part, lacks_mpi, is_heterogeneous, &sender) => match never {},
                result = send_tasks(&part, offsets, &sender) => result,
            };
            if let Err(status) = result {
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(events)
    }

    /// Why this many new tasks of a part cannot start.
    fn refusal(&self, part: &Arc<Part>, tasks: usize) -> Option<Refusal> {
        if self.is_stopping() {
            return Some(Refusal::stopping());
        }
        let others = self.all().into_iter().filter(|it| !Arc::ptr_eq(it, part));
        let running = others.map(|other| {
            let state = other.state.borrow();
            state.unfinished()
        });
        (running.sum::<usize>() + tasks > NODE_TASKS_MAX as usize).then(|| {
            let message = format!("the job's steps can run at most {NODE_TASKS_MAX} tasks on a node; wait for other steps to finish");
            Refusal(Ending::Cancelled, message)
        })
    }
}

fn input_error(part: &Part, error: &std::io::Error) -> Status {
    let message = format!("cannot store the input of the step: {error}");
    if error.kind() == std::io::ErrorKind::InvalidInput {
        return Status::invalid_argument(message);
    }
    part.fault(message)
}

/// Stores the input. Other requests do not wait for a full disk.
async fn store_input(part: &Part, mut chunks: mpsc::Receiver<StepInput>) -> Result<(), Status> {
    while let Some(chunk) = chunks.recv().await {
        if let Some(input) = part.input.get() {
            let stored = until_stored(|| input.append(&chunk)).await;
            stored.map_err(|error| input_error(part, &error))?;
        }
    }
    Ok(())
}

/// Carries out requests until their stream ends.
async fn obey(
    part: &Part,
    mut requests: impl Stream<Item = StepRequest> + Unpin,
    chunks: mpsc::Sender<StepInput>,
) {
    while let Some(request) = requests.next().await {
        match request.kind {
            Some(step_request::Kind::Input(chunk)) => drop(chunks.send(chunk).await),
            Some(step_request::Kind::Signal(signal)) => part.signal(signal),
            Some(step_request::Kind::Size(size)) => part.resize(&size),
            Some(step_request::Kind::Received(received)) => {
                let offsets = received.offsets.into_iter();
                let tasks: Vec<_> = offsets.map(|it| (part.task_dir(it.rank), it)).collect();
                let release = move || {
                    for (dir, offsets) in tasks {
                        output::release(&dir, &offsets);
                    }
                };
                let _ = spawn_blocking(release).await;
            }
            Some(step_request::Kind::Start(_) | step_request::Kind::Done(_)) | None => {}
        }
    }
}

/// Returns whether the receiver still listens.
async fn send(sender: &Sender, kind: Kind, input_read: u64) -> bool {
    let event = StepPartEvent {
        event: Some(StepEvent { kind: Some(kind) }),
        input_read,
        knows_mpi: true,
    };
    sender.send(Ok(event)).await.is_ok()
}

/// Reports the progress of the input for as long as the receiver listens.
async fn send_input_offsets(part: &Part, sender: &Sender) {
    let Some(input) = part.input.get() else {
        return std::future::pending().await;
    };
    let mut sent = (0, 0);
    loop {
        until(&input.state, |state| (state.accepted(), state.read) != sent).await;
        sent = {
            let state = input.state.borrow();
            (state.accepted(), state.read)
        };
        if !send(sender, Kind::InputOffset(sent.0), sent.1).await {
            return;
        }
    }
}

async fn refuse_loaded_mpi(
    part: &Part,
    lacks_mpi: Option<impl Future<Output = bool>>,
    is_heterogeneous: bool,
    sender: &Sender,
) -> ! {
    until(&part.state, |state| !state.is_starting).await;
    if let Some(lacks_mpi) = lacks_mpi
        && lacks_mpi.await
    {
        let reason = refusal("task 0, which has loaded MPICH,", is_heterogeneous);
        send(sender, Kind::Mpi(abort(reason)), 0).await;
    }
    std::future::pending().await
}

/// Makes the client end the step.
fn abort(abort_reason: String) -> StepMpiStatus {
    StepMpiStatus {
        abort_reason,
        abort_status: 1,
        ..StepMpiStatus::default()
    }
}

/// Reports what the tasks do with MPI for as long as the receiver listens.
async fn send_mpi_status(part: &Part, sender: &Sender) {
    until(&part.state, |state| !state.is_starting).await;
    let status = || Some(part.mpi.notes().as_ref()?.status.clone());
    let mut writes = status().and_then(|_| part.mpi.subscribe());
    let mut sent = StepMpiStatus::default();
    while let Some(status) = status() {
        if status != sent && !send(sender, Kind::Mpi(status.clone()), 0).await {
            return;
        }
        sent = status;
        tokio::time::sleep(NOTES_PAUSE).await;
        changed(&mut writes).await;
    }
    std::future::pending().await
}

/// Sends the output and the exit of each task.
async fn send_tasks(
    part: &Arc<Part>,
    offsets: Vec<StepOffsets>,
    sender: &Sender,
) -> Result<(), Status> {
    until(&part.state, |state| !state.is_starting).await;
    let mut tasks = JoinSet::new();
    for offsets in offsets {
        tasks.spawn(send_task(Arc::clone(part), offsets, sender.clone()));
    }
    while let Some(sent) = tasks.join_next().await {
        sent.map_err(|error| Status::unavailable(error.to_string()))?
            .map_err(|error| part.fault(format!("cannot read a task's output: {error}")))?;
    }
    Ok(())
}

async fn send_task(
    part: Arc<Part>,
    mut offsets: StepOffsets,
    sender: Sender,
) -> std::io::Result<()> {
    let (rank, dir) = (offsets.rank, part.task_dir(offsets.rank));
    let exit_in = |state: &State| state.tasks.get(&rank)?.exit.clone();
    let mut writes = part.subscribe(rank);
    loop {
        // Before the read, so that no byte is missed.
        let exit = exit_in(&part.state.borrow());
        let dir = dir.clone();
        let read = move || output::read(&dir, &mut offsets).map(|chunks| (chunks, offsets));
        let chunks;
        (chunks, offsets) = spawn_blocking(read).await??;
        let is_drained = chunks.is_empty();
        for chunk in chunks {
            send(&sender, chunk, 0).await;
        }
        match exit {
            _ if !is_drained => {}
            Some(mut exit) => {
                let status = part.mpi.notes().as_ref().map(|notes| {
                    notes.complete(&mut exit);
                    notes.status.clone()
                });
                let is_refused = exit.message.contains(LACKS_SERVER);
                let status =
                    status.or_else(|| is_refused.then(|| abort("it has no MPI server".to_owned())));
                // The client must learn of an abort before the exit that it has caused.
                if let Some(status) = status {
                    send(&sender, Kind::Mpi(status), 0).await;
                }
                send(&sender, Kind::Exit(exit), 0).await;
                return Ok(());
            }
            None => tokio::select! {
                () = changed(&mut writes) => {}
                () = until(&part.state, |state| exit_in(state).is_some()) => {}
            },
        }
    }
}
