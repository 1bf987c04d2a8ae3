//! The tasks of one step on this node: starts them once, supervises them and sends them signals.
//!
//! Nothing here depends on a connection. Processes that a successful task leaves behind run until
//! the node's last task of the step exits.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tonic::Status;
use trainyard_proto::v1::{StepPart, StepSignal, StepStart, StepTaskExit, TaskUsage, TerminalSize};
use trainyard_shared::job::steps::total_usage;

use super::context::{Context, changed, until};
use super::exits::{combine, exit_of};
use super::gather::Gathers;
use super::input::{FeedError, Input};
use super::mpi_plan::has_server;
use super::mpi_server::MpiServer;
use super::output::copy_terminal;
use super::task_names::task_name;
use crate::attempt::ending::{Ended, Ending, Origin};
use crate::attempt::exec::streams::size;
use crate::attempt::monitor::{self, Control};
use crate::attempt::remote_run::{PlannedPart, PlannedTask, RunnerRequest};
use crate::launch::slurm::TRUNCATED;
use crate::os::removal::remove_tree;
use crate::os::terminal::{Terminal, TerminalPeer};
use crate::process::shim;

/// Signals that are kept for tasks that have not started yet.
pub(super) const SIGNALS_MAX: usize = 64;
/// Time for the last output of a terminal after its task has exited.
const TERMINAL_DRAIN: Duration = Duration::from_secs(2);

/// How tasks are ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Order {
    /// With the job's grace period.
    Stop,
    Kill,
}

/// Why tasks are not started, with a sentence for the client.
#[derive(Debug, Clone)]
pub(super) struct Refusal(pub(super) Ending, pub(super) String);

impl Refusal {
    pub(super) fn stopping() -> Refusal {
        let message = "not started, because the job is stopping";
        Refusal(Ending::Cancelled, message.to_owned())
    }
}

#[derive(Debug, Default)]
pub(super) struct Task {
    control: Option<Control>,
    /// Its first process has exited, and others are still running.
    is_detached: bool,
    /// What its exit says about its input.
    note: String,
    /// The highest sample of its memory.
    peak_bytes: u64,
    /// Set when nothing of it is left and its output is complete.
    pub(super) exit: Option<StepTaskExit>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) tasks: BTreeMap<u32, Task>,
    /// Whether this run of the agent has been asked to start the tasks.
    is_requested: bool,
    pub(super) is_starting: bool,
    /// How many tasks the step has on this node, once they are requested.
    requested: usize,
    order: Option<Order>,
    signals: Vec<StepSignal>,
}

impl State {
    pub(super) fn is_over(&self) -> bool {
        !self.is_starting && self.tasks.values().all(|task| task.exit.is_some())
    }

    /// The tasks that have not exited, including those that are still to be started.
    pub(super) fn unfinished(&self) -> usize {
        let exited = self.tasks.values().filter(|it| it.exit.is_some()).count();
        if self.is_starting {
            self.requested.saturating_sub(exited)
        } else {
            self.tasks.len() - exited
        }
    }

    /// The exit with the highest status, and the usage of all.
    pub(super) fn highest(&self) -> Option<StepTaskExit> {
        let exits = self.tasks.values().filter_map(|task| task.exit.as_ref());
        exits.cloned().reduce(combine)
    }

    fn controls(&self) -> impl Iterator<Item = &Control> {
        self.tasks.values().filter_map(|task| task.control.as_ref())
    }

    /// Whether tasks that have not started yet must not start.
    fn is_cancelled(&self) -> bool {
        self.order.is_some() || self.signals.iter().any(is_fatal)
    }
}

/// Whether a signal is meant to end the tasks.
pub(super) fn is_fatal(signal: &StepSignal) -> bool {
    let fatal = [Signal::SIGKILL, Signal::SIGTERM, Signal::SIGINT];
    fatal.iter().any(|fatal| *fatal as i32 == signal.signal)
}

pub(super) struct Part {
    context: Arc<Context>,
    number: u32,
    pub(super) state: watch::Sender<State>,
    pub(super) input: OnceLock<Input>,
    pub(super) mpi: Arc<MpiServer>,
    pub(super) terminal: parking_lot::Mutex<Option<Arc<Terminal>>>,
}

impl Part {
    pub(super) fn new(context: Arc<Context>, gathers: Arc<Gathers>, number: u32) -> Arc<Part> {
        Arc::new(Part {
            mpi: MpiServer::new(Arc::clone(&context), gathers, number),
            context,
            number,
            state: watch::Sender::default(),
            input: OnceLock::new(),
            terminal: parking_lot::Mutex::default(),
        })
    }

    pub(super) fn task_dir(&self, rank: u32) -> PathBuf {
        self.context.tasks_dir().join(task_name(self.number, rank))
    }

    /// Watches the directory of a task; see [`changed`].
    pub(super) fn subscribe(&self, rank: u32) -> Option<watch::Receiver<()>> {
        let watcher = &self.context.remote.watcher;
        watcher.subscribe(&self.task_dir(rank)).ok()
    }

    fn input_path(&self) -> PathBuf {
        self.context.dir().join(format!("{}.input", self.number))
    }

    fn origin(&self, rank: u32) -> Origin {
        let number = self.number;
        Origin::Step { number, rank }
    }

    /// Supervises a task that was started before the agent restarted.
    pub(super) async fn adopt(self: &Arc<Self>, rank: u32) {
        let name = task_name(self.number, rank);
        match self.context.monitor.adopt(self.origin(rank), &name).await {
            Ok(Some(task)) => self.supervise(rank, task, None).await,
            Ok(None) => drop(remove_tree(&self.task_dir(rank))),
            Err(error) => self.refuse(rank, Refusal(Ending::Lost, error.to_string())),
        }
    }

    /// Starts those of `ranks` that were never started, in the background. `refusal` is why they
    /// cannot start.
    pub(super) fn start(
        self: &Arc<Self>,
        request: StepPart,
        ranks: &[u32],
        refusal: Option<Refusal>,
    ) -> std::io::Result<()> {
        if self.state.borrow().is_requested {
            return Ok(());
        }
        let mut readers = ranks.to_vec();
        readers.retain(|rank| request.start.iter().any(|it| has_input(it, *rank)));
        if !readers.is_empty() {
            std::fs::create_dir_all(self.context.dir())?;
            let _ = self.input.set(Input::open(&self.input_path(), &readers)?);
        }
        if request.plan.as_ref().is_some_and(has_server) {
            self.mpi.expect_ranks(ranks);
        }
        let mut missing = ranks.to_vec();
        self.state.send_modify(|state| {
            missing.retain(|rank| !state.tasks.contains_key(rank));
            (state.is_requested, state.is_starting) = (true, true);
            state.requested = ranks.len();
        });
        let part = Arc::clone(self);
        self.context.spawn(async move {
            let launched = match refusal {
                _ if missing.is_empty() => Ok(()),
                Some(refusal) => Err(refusal),
                None => part.launch(request, &missing).await,
            };
            if let Err(refusal) = launched {
                for rank in missing {
                    part.refuse(rank, refusal.clone());
                }
            }
            for rank in readers {
                part.context.spawn(Arc::clone(&part).feed(rank));
            }
            part.update(|state| state.is_starting = false);
        });
        Ok(())
    }

    /// An error means that none of the tasks was started.
    async fn launch(self: &Arc<Self>, request: StepPart, ranks: &[u32]) -> Result<(), Refusal> {
        let context = &self.context;
        let start = request.start.as_ref();
        let terminal = start.and_then(|start| start.terminal);
        let container = start.and_then(|start| start.container.clone());
        let login = start.and_then(|start| start.registry_login.as_ref().map(Into::into));
        let cancelled = || {
            Refusal(
                Ending::Cancelled,
                "cancelled before it was started".to_owned(),
            )
        };
        let inside = tokio::select! {
            biased;
            () = until(&self.state, State::is_cancelled) => return Err(cancelled()),
            inside = context.containers.enter(container.as_ref(), login) => inside,
        };
        let inside = inside.map_err(|message| Refusal(Ending::NotStarted, message))?;
        let stopping = Refusal::stopping;
        let (planned, specs) = oneshot::channel();
        let order = RunnerRequest::PlanStep {
            part: Box::new(request),
            planned,
        };
        let runner = context.runner.as_ref().ok_or_else(stopping)?;
        runner.send(Box::new(order)).await.map_err(|_| stopping())?;
        let planned = specs.await.map_err(|_| stopping())?;
        let PlannedPart {
            mut tasks,
            mpi_server,
        } = planned.map_err(|message| Refusal(Ending::Cancelled, message))?;
        if let Some(server) = mpi_server {
            let failed = |message| Refusal(Ending::NotStarted, message);
            self.mpi.start(&server).await.map_err(failed)?;
            tokio::select! {
                () = until(&self.state, State::is_cancelled) => return Err(cancelled()),
                ready = self.mpi.until_ready() => ready.map_err(failed)?,
            }
        }
        tasks.retain(|task| ranks.contains(&task.rank));
        if let Some((inside, first)) = inside.as_ref().zip(tasks.first_mut()) {
            inside.warn_in(&mut first.spec);
        }
        let mut starting = JoinSet::new();
        for mut task in tasks {
            if let Some(inside) = &inside {
                inside.apply(&mut task.spec);
            }
            task.spec.input = self
                .input
                .get()
                .is_some_and(|input| input.is_for(task.rank));
            let terminal = terminal.filter(|_| task.rank == 0);
            let part = Arc::clone(self);
            starting.spawn(async move { part.spawn(task, terminal).await });
        }
        while starting.join_next().await.is_some() {}
        Ok(())
    }

    async fn spawn(self: &Arc<Self>, task: PlannedTask, terminal: Option<TerminalSize>) {
        let PlannedTask {
            rank,
            mut spec,
            gpus,
        } = task;
        let terminal = terminal.map(|it| Terminal::open(size(&it), &spec.user));
        let terminal = match terminal.transpose() {
            Ok(terminal) => terminal.map(|(terminal, peer)| (Arc::new(terminal), peer)),
            Err(error) => {
                let message = format!("cannot open a terminal: {error}");
                return self.refuse(rank, Refusal(Ending::NodeFailed, message));
            }
        };
        if let Some((terminal, peer)) = &terminal {
            (spec.terminal, spec.input) = (Some(peer.path.clone()), false);
            *self.terminal.lock() = Some(Arc::clone(terminal));
        }
        match self
            .context
            .monitor
            .spawn(self.origin(rank), &spec, gpus)
            .await
        {
            Ok(task) => self.supervise(rank, task, terminal).await,
            Err(ended) => self.ended(rank, &ended),
        }
    }

    /// Waits for a running task in the background.
    async fn supervise(
        self: &Arc<Self>,
        rank: u32,
        task: monitor::Task,
        terminal: Option<(Arc<Terminal>, TerminalPeer)>,
    ) {
        let Some(control) = task.control() else {
            return self.ended(rank, &task.wait().await);
        };
        self.update(|state| {
            for signal in &state.signals {
                self.deliver(rank, &control, signal);
            }
            // The files of signals may have changed while the shim was starting.
            control.reload_signals();
            if let Some(order) = state.order {
                give(&control, order);
            }
            state.tasks.entry(rank).or_default().control = Some(control.clone());
        });
        let part = Arc::clone(self);
        self.context.spawn(async move {
            let dir = part.task_dir(rank);
            let (terminal, peer) = terminal.unzip();
            let mut copying = std::pin::pin!(async {
                if let Some(terminal) = &terminal
                    && let Err(error) = copy_terminal(terminal, &dir).await
                    && error.kind() == std::io::ErrorKind::StorageFull
                {
                    control.abort(format!("its output could not be stored: {error}"));
                }
            });
            let mut detaching = std::pin::pin!(part.until_detached(rank));
            let (mut is_copied, mut is_detached) = (false, false);
            let mut waiting = std::pin::pin!(task.wait());
            let ended = loop {
                tokio::select! {
                    ended = &mut waiting => break ended,
                    () = &mut copying, if !is_copied => is_copied = true,
                    () = &mut detaching, if !is_detached => is_detached = true,
                }
            };
            drop(peer);
            if !is_copied {
                let _ = tokio::time::timeout(TERMINAL_DRAIN, copying).await;
            }
            part.ended(rank, &ended);
        });
    }

    /// Waits until the first process of a task has exited and left others behind.
    async fn until_detached(&self, rank: u32) {
        let dir = self.task_dir(rank);
        let mut writes = self.subscribe(rank);
        let exit_code = loop {
            if let Ok(Some(exit_code)) = shim::read_detached(&dir) {
                break exit_code;
            }
            changed(&mut writes).await;
        };
        self.update(|state| {
            let task = state.tasks.entry(rank).or_default();
            task.is_detached = true;
            // The client may be waiting for a failure, to end the other tasks.
            if let Some(control) = task.control.as_ref().filter(|_| exit_code != 0) {
                control.kill();
            }
        });
    }

    async fn feed(self: Arc<Self>, rank: u32) {
        let Some(input) = self.input.get() else {
            return;
        };
        let terminal = self.terminal.lock().clone().filter(|_| rank == 0);
        let dir = self.task_dir(rank);
        let feeding = async {
            match &terminal {
                Some(terminal) => input.feed_terminal(rank, terminal).await.or(Ok(())),
                None => input.feed(rank, &dir).await,
            }
        };
        let has_exited = |state: &State| state.tasks.get(&rank).is_none_or(|it| it.exit.is_some());
        let fed = tokio::select! {
            biased;
            () = until(&self.state, has_exited) => Ok(()),
            fed = feeding => fed,
        };
        input.leave(rank);
        // The shim may reuse the descriptor that the link names.
        let _ = std::fs::remove_file(dir.join(shim::INPUT));
        self.update(|state| {
            let task = state.tasks.entry(rank).or_default();
            match (&task.control, &fed) {
                (Some(control), Err(error @ FeedError::Lost(_))) => {
                    control.abort(error.to_string())
                }
                (Some(control), _) => control.end_input(),
                (None, _) => {}
            }
            task.note = fed.err().map(|it| it.to_string()).unwrap_or_default();
        });
    }

    fn refuse(&self, rank: u32, Refusal(ending, message): Refusal) {
        let (monitor, name) = (&self.context.monitor, task_name(self.number, rank));
        self.ended(
            rank,
            &monitor.refuse(self.origin(rank), &name, ending, message),
        );
    }

    /// Reports that this node cannot do its part. Returns the error for the first node.
    pub(super) fn fault(&self, message: String) -> Status {
        self.context
            .monitor
            .fault(Some(self.number), message.clone());
        Status::failed_precondition(message)
    }

    fn ended(&self, rank: u32, ended: &Ended) {
        self.update(|state| {
            let task = state.tasks.entry(rank).or_default();
            let mut exit = exit_of(rank, ended, task.peak_bytes);
            if exit.message.is_empty() {
                exit.message = std::mem::take(&mut task.note);
            }
            (task.control, task.exit) = (None, Some(exit));
        });
    }

    /// Changes the state, and kills the background processes and the MPI server once all tasks have
    /// exited.
    fn update(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(|state| {
            change(state);
            if state.is_over() && (state.is_requested || state.order.is_some()) {
                self.mpi.kill();
            }
            let mut tasks = state.tasks.values();
            let is_known = state.is_requested && !state.is_starting;
            if is_known && tasks.all(|it| it.is_detached || it.exit.is_some()) {
                // In a graceful stop they have the rest of the grace period.
                if state.order != Some(Order::Stop) {
                    state.controls().for_each(Control::kill);
                }
            }
        });
    }

    /// Sends a signal to all tasks, unless they have had it.
    pub(super) fn signal(&self, signal: StepSignal) {
        self.update(|state| {
            let is_known = state.signals.iter().any(|it| it.number >= signal.number);
            let is_stopping = state.order.is_some() || self.context.is_stopping();
            if is_known || (signal.unless_stopping && is_stopping) {
                return;
            }
            for (rank, task) in &state.tasks {
                if let Some(control) = &task.control {
                    self.deliver(*rank, control, &signal);
                }
            }
            let signals = &mut state.signals;
            signals.push(signal);
            signals.drain(..signals.len().saturating_sub(SIGNALS_MAX));
        });
    }

    /// Sends a signal that has no sequence number. One that is meant to end the tasks kills a part
    /// that is still starting.
    pub(super) fn signal_once(&self, signal: i32) {
        let signal = StepSignal {
            signal,
            ..StepSignal::default()
        };
        let is_starting = {
            let state = self.state.borrow();
            state.is_starting && state.tasks.len() < state.requested || state.tasks.is_empty()
        };
        if signal.signal == libc::SIGKILL || is_starting && is_fatal(&signal) {
            return self.end(Order::Kill);
        }
        for (rank, task) in &self.state.borrow().tasks {
            if let Some(control) = &task.control {
                self.deliver(*rank, control, &signal);
            }
        }
    }

    /// Takes a sample of the running tasks, by name. Returns what all tasks have used.
    pub(super) fn note_usage(&self, sample: &BTreeMap<String, TaskUsage>) -> Option<TaskUsage> {
        let mut total = None;
        self.state.send_if_modified(|state| {
            total = total_usage(state.tasks.iter_mut().map(|(rank, task)| {
                let Some(now) = sample.get(&task_name(self.number, *rank)) else {
                    return task.exit.as_ref()?.usage;
                };
                task.peak_bytes = task.peak_bytes.max(now.max_memory_bytes);
                Some(TaskUsage {
                    max_memory_bytes: task.peak_bytes,
                    total_memory_bytes: task.peak_bytes,
                    ..*now
                })
            }));
            false
        });
        total
    }

    /// Waits until no process is left.
    pub(super) async fn until_over(&self) {
        until(&self.state, State::is_over).await;
        self.mpi.kill();
        self.mpi.until_exited().await;
    }

    fn deliver(&self, rank: u32, control: &Control, signal: &StepSignal) {
        let dir = self.task_dir(rank);
        match shim::send_signal(&dir, signal.number, signal.signal, signal.unless_stopping) {
            Ok(()) if is_fatal(signal) => control.deliver_fatal_signal(),
            Ok(()) => control.reload_signals(),
            // A full disk must not keep a task alive.
            Err(_) if signal.signal == Signal::SIGKILL as i32 => control.kill(),
            Err(_) if is_fatal(signal) => control.stop(),
            Err(error) => tracing::warn!(dir = %dir.display(), %error, "cannot signal a task"),
        }
    }

    pub(super) fn resize(&self, new: &TerminalSize) {
        if let Some(terminal) = &*self.terminal.lock() {
            let _ = terminal.resize(size(new));
        }
    }

    /// Ends the tasks, including those that are starting.
    pub(super) fn end(&self, order: Order) {
        self.update(|state| {
            state.order = state.order.max(Some(order));
            state.controls().for_each(|control| give(control, order));
        });
    }

    pub(super) fn reload_signals(&self) {
        let state = self.state.borrow();
        state.controls().for_each(Control::reload_signals);
    }

    /// Removes the files of tasks that have exited.
    pub(super) async fn remove(&self) {
        let ranks: Vec<u32> = self.state.borrow().tasks.keys().copied().collect();
        let dirs: Vec<PathBuf> = ranks.iter().map(|rank| self.task_dir(*rank)).collect();
        let input = self.input_path();
        let truncated = self.context.state_dir.join(TRUNCATED);
        let truncated = truncated.join(self.number.to_string());
        let mpi = Arc::clone(&self.mpi);
        let remove = move || {
            mpi.remove();
            let _ = std::fs::remove_file(truncated);
            Input::remove(&input);
            for dir in dirs {
                let _ = remove_tree(&dir);
            }
        };
        let _ = tokio::task::spawn_blocking(remove).await;
    }
}

/// Whether the task with this rank gets stdin.
pub(super) fn has_input(start: &StepStart, rank: u32) -> bool {
    let only = start.input_rank.or(start.terminal.map(|_| 0));
    start.input && only.is_none_or(|only| only == rank)
}

fn give(control: &Control, order: Order) {
    match order {
        Order::Stop => control.stop(),
        Order::Kill => control.kill(),
    }
}
