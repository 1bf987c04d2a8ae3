//! The only way to start a task of an attempt and to learn how it ended.
//!
//! Every end, and every failure to start, is classified here and reported to the attempt's runner
//! before the caller learns of it. The runner applies the same rules to all of them: see
//! [`crate::attempt::runner::ends`]. The linter rejects other calls of `shim::spawn`, and a
//! [`Task`] never reveals its handle.

mod background;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use tokio::sync::mpsc;
use trainyard_proto::v1::TaskTotals;

use super::ending::{End, Ended, Ending, Origin};
use super::lost_peer::has_lost_peer;
use crate::attempt::usage::Metrics;
use crate::launch::PRIVATE_STDERR;
use crate::os::clock;
use crate::os::file::load_json;
use crate::os::inotify::Watcher;
use crate::process::program::Program;
use crate::process::shim::{
    self, AdoptError, Adopted, ExitReason, Handle, SpawnError, TaskLost, TaskSpec,
};

/// An empty file in the directory of a subtask. Its time is when the task was first told to stop.
const CANCELLED: &str = "cancelled";
/// A file in the directory of a task that has its own GPUs, with their indexes.
const GPUS: &str = "gpus";
/// An empty file in the directory of a task whose usage was reported. A restarted agent sees the
/// task end again.
const COUNTED: &str = "counted";

/// An event for the runner.
#[derive(Debug)]
pub(super) enum Report {
    /// A task has ended, or a subtask will never start.
    Ended(Box<Ended>),
    /// The task of this name has left processes running. Its end is reported next.
    Background(String),
    /// Those processes have ended.
    BackgroundEnded(String, Box<End>),
    /// What a task has used. Reported once, before its end.
    Used(TaskTotals),
    /// This node cannot do its part of a step.
    Fault { step: Option<u32>, message: String },
    /// A step or a command has news of the node with this index.
    Peer(u32, Peer),
}

/// Whether another node of the attempt responds.
#[derive(Debug)]
pub(super) enum Peer {
    /// A step or a command has been waiting for it, for this reason.
    Unreachable(String),
    /// One of them waits no longer.
    NotAwaited,
    /// One of them has given up.
    GivenUp(Option<u32>, String),
}

/// Starts and watches the tasks of one attempt. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Monitor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    program: Program,
    /// Has one directory for each task.
    tasks: PathBuf,
    watcher: Watcher,
    metrics: Metrics,
    /// The number of tasks bounds it, and the runner reads it in every phase.
    reports: mpsc::UnboundedSender<Report>,
    running_subtasks: AtomicUsize,
    /// See [`Monitor::abandon`].
    fault: OnceLock<String>,
}

impl Monitor {
    /// Subtasks that are stopped from now on count as lost, even if they exit with 0.
    pub(super) fn abandon(&self, why: &str) {
        self.0.fault.get_or_init(|| why.to_owned());
    }

    pub(super) fn new(
        program: Program,
        tasks: PathBuf,
        watcher: Watcher,
        metrics: Metrics,
    ) -> (Monitor, mpsc::UnboundedReceiver<Report>) {
        let (reports, received) = mpsc::unbounded_channel();
        let shared = Shared {
            fault: OnceLock::new(),
            program,
            tasks,
            watcher,
            metrics,
            reports,
            running_subtasks: AtomicUsize::new(0),
        };
        (Monitor(Arc::new(shared)), received)
    }

    /// Starts a task. `gpus`: the node's indexes of its GPUs, if it has its own. A subtask that
    /// does not start is reported.
    pub(crate) async fn spawn(
        &self,
        origin: Origin,
        spec: &TaskSpec,
        gpus: Vec<u32>,
    ) -> Result<Task, Box<Ended>> {
        #[allow(clippy::disallowed_methods)] // This is the monitor.
        let spawned = shim::spawn(&self.0.program, spec).await;
        let error = match spawned {
            Ok(handle) => {
                if !gpus.is_empty() {
                    let text = serde_json::to_vec(&gpus).unwrap_or_default();
                    // Needed only after a restart of the agent.
                    let _ = std::fs::write(spec.dir.join(GPUS), text);
                }
                let mut task = self.task(origin, &spec.name, Ok(handle));
                (task.gpus, task.is_on_host) = (gpus, spec.container.is_none());
                return Ok(task);
            }
            Err(error) => error,
        };
        let record = shim::read_exit(&spec.dir).ok().flatten();
        let ending = match &error {
            _ if record.is_some_and(|it| it.reason == ExitReason::Lease) => Ending::LeaseExpired,
            SpawnError::Task(_) => Ending::NotStarted,
            SpawnError::Node(_) => Ending::NodeFailed,
            SpawnError::Shim(_) | SpawnError::NoAnswer | SpawnError::Deadline(_) => {
                Ending::NoSupervisor
            }
        };
        let ended = Ended {
            is_on_host: spec.container.is_none(),
            ..unstarted(origin, &spec.name, ending, error.to_string())
        };
        Err(Box::new(self.never_starts(ended)))
    }

    /// Finds a task that was started before the agent restarted. `None`: it was never started.
    pub(crate) async fn adopt(
        &self,
        origin: Origin,
        name: &str,
    ) -> Result<Option<Task>, AdoptError> {
        let dir = self.0.tasks.join(name);
        let state = match shim::adopt(&dir).await? {
            Adopted::Running(handle) => Ok(handle),
            Adopted::Ended(record) => Err(Ok(record)),
            Adopted::Lost(lost) => Err(Err(lost)),
            Adopted::NeverStarted => return Ok(None),
        };
        let mut task = self.task(origin, name, state);
        task.gpus = load_json(&dir.join(GPUS)).unwrap_or_default();
        if let Some(time_ms) = read_cancelled(&dir) {
            let _ = task.marks.cancelled_ms.set(time_ms);
        }
        Ok(Some(task))
    }

    /// Reports a subtask that will never start, and records that, so that it is not started later.
    pub(crate) fn refuse(
        &self,
        origin: Origin,
        name: &str,
        ending: Ending,
        message: String,
    ) -> Ended {
        self.never_starts(unstarted(origin, name, ending, message))
    }

    fn never_starts(&self, ended: Ended) -> Ended {
        if let (true, Err(lost)) = (ended.origin.is_subtask(), &ended.end) {
            let dir = self.0.tasks.join(&ended.name);
            let _ = std::fs::create_dir_all(&dir);
            // A restarted agent must not mistake the record for that of a lost task.
            write_cancelled(&dir, 0);
            shim::write_lost(&dir, lost);
            self.report(Report::Ended(Box::new(ended.clone())));
        }
        ended
    }

    /// Reports that this node cannot do its part of a step.
    pub(crate) fn fault(&self, step: Option<u32>, message: String) {
        self.report(Report::Fault { step, message });
    }

    pub(super) fn report(&self, report: Report) {
        // Without a runner the agent is stopping, and its next run finds the task again.
        let _ = self.0.reports.send(report);
    }

    fn count_usage(&self, origin: Origin, name: &str, end: &End) {
        let Some(usage) = end.as_ref().ok().and_then(|record| record.usage) else {
            return;
        };
        let marked = File::create_new(self.0.tasks.join(name).join(COUNTED));
        if marked.is_err_and(|error| error.kind() == std::io::ErrorKind::AlreadyExists) {
            return;
        }
        let usage = usage.with_peak(0);
        self.report(Report::Used(TaskTotals {
            script: (!origin.is_subtask()).then_some(usage),
            steps: origin.is_subtask().then_some(usage),
        }));
    }

    pub(super) fn has_running_subtasks(&self) -> bool {
        self.0.running_subtasks.load(Ordering::Relaxed) > 0
    }

    /// Whether the agent has a session with the schedulers.
    pub(super) fn is_connected(&self) -> bool {
        self.0.metrics.is_connected()
    }

    fn task(&self, origin: Origin, name: &str, state: Result<Handle, End>) -> Task {
        Task {
            monitor: self.clone(),
            name: name.to_owned(),
            origin,
            state,
            marks: Arc::new(Marks {
                dir: origin.is_subtask().then(|| self.0.tasks.join(name)),
                ..Marks::default()
            }),
            gpus: Vec::new(),
            is_on_host: false,
        }
    }
}

fn unstarted(origin: Origin, name: &str, ending: Ending, message: String) -> Ended {
    Ended {
        name: name.to_owned(),
        origin,
        ending,
        end: Err(TaskLost { message }),
        time: clock::wall(),
        gpus: Vec::new(),
        is_on_host: false,
        has_lost_peer: false,
    }
}

fn write_cancelled(dir: &Path, time_ms: u64) {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms);
    let _ = File::create(dir.join(CANCELLED)).and_then(|file| file.set_modified(time));
}

fn read_cancelled(dir: &Path) -> Option<u64> {
    let time = dir.join(CANCELLED).metadata().ok()?.modified().ok()?;
    u64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
}

/// Why the agent has told a task to stop.
#[derive(Debug, Default)]
struct Marks {
    /// Only for a subtask: the end of any other task counts only until the attempt stops it.
    dir: Option<PathBuf>,
    cancelled_ms: OnceLock<u64>,
    fault: OnceLock<String>,
}

/// A task of the attempt. Dropping it leaves the task running.
#[derive(Debug)]
pub(crate) struct Task {
    monitor: Monitor,
    name: String,
    origin: Origin,
    /// An error if it had already ended when it was adopted.
    state: Result<Handle, End>,
    marks: Arc<Marks>,
    gpus: Vec<u32>,
    is_on_host: bool,
}

impl Task {
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// The pids of its shim and its first process, unless it was adopted.
    pub(super) fn pids(&self) -> Option<(i32, i32)> {
        let handle = self.state.as_ref().ok()?;
        Some((handle.pid(), handle.task_pid()?))
    }

    /// `None`: it has ended.
    pub(crate) fn control(&self) -> Option<Control> {
        let handle = self.state.as_ref().ok()?;
        Some(Control {
            shim: handle.control(),
            marks: Arc::clone(&self.marks),
        })
    }

    /// Waits until nothing of the task is left, and reports its end.
    pub(crate) async fn wait(mut self) -> Ended {
        let end = self.end().await;
        self.report_end(end)
    }

    async fn end(&mut self) -> End {
        let running = &self.monitor.0.running_subtasks;
        match &mut self.state {
            Ok(handle) => {
                let count = usize::from(self.origin.is_subtask());
                running.fetch_add(count, Ordering::Relaxed);
                let end = handle.wait().await;
                running.fetch_sub(count, Ordering::Relaxed);
                end
            }
            Err(end) => end.clone(),
        }
    }

    fn report_end(&self, end: End) -> Ended {
        let (origin, mut end) = (self.origin, end.map(shim::ExitRecord::of_ranks));
        let mut ending = Ending::of(origin, &end, self.marks.cancelled_ms.get().copied());
        if let (Some(fault), Ok(record), Ending::Cancelled) = (
            self.marks.fault.get().or(self.monitor.0.fault.get()),
            &mut end,
            ending,
        ) {
            record.message.clone_from(fault);
            ending = Ending::Lost;
        }
        let dir = self.marks.dir.as_deref();
        if let (Some(dir), Err(lost)) = (dir, &end) {
            // The client of a command waits for a record.
            shim::write_lost(dir, lost);
        }
        self.monitor.count_usage(origin, &self.name, &end);
        let time_ms = end.as_ref().map_or_else(
            |_| clock::unix_ms(),
            |record| record.failed_ms.unwrap_or(record.time_ms),
        );
        let ended = Ended {
            has_lost_peer: matches!(ending, Ending::Exited(_))
                && dir.is_some_and(|dir| has_lost_peer(&dir.join(PRIVATE_STDERR))),
            name: self.name.clone(),
            origin,
            ending,
            end,
            time: clock::wall_at(UNIX_EPOCH + Duration::from_millis(time_ms)),
            gpus: self.gpus.clone(),
            is_on_host: self.is_on_host,
        };
        self.monitor.report(Report::Ended(Box::new(ended.clone())));
        ended
    }
}

/// Stops a task, and remembers that its end was requested.
#[derive(Debug, Clone)]
pub(crate) struct Control {
    shim: shim::Control,
    marks: Arc<Marks>,
}

impl Control {
    /// SIGTERM, and SIGKILL after the grace period.
    pub(crate) fn stop(&self) {
        self.cancel_with(shim::Control::stop);
    }

    pub(crate) fn kill(&self) {
        self.cancel_with(shim::Control::kill);
    }

    /// Kills a task that Trainyard can no longer serve. It counts as lost.
    pub(crate) fn abort(&self, why: String) {
        let _ = self.marks.fault.set(why);
        self.kill();
    }

    /// Delivers the queued signals, of which one is meant to end the task.
    pub(crate) fn deliver_fatal_signal(&self) {
        self.cancel_with(shim::Control::reload_signals);
    }

    pub(crate) fn reload_signals(&self) {
        self.shim.reload_signals();
    }

    pub(crate) fn end_input(&self) {
        self.shim.end_input();
    }

    /// The shim's own control, for a user's command, whose end never counts.
    pub(super) fn for_exec(self) -> shim::Control {
        self.shim
    }

    /// The signal is sent first, because the disk may be slow.
    fn cancel_with(&self, signal: fn(&shim::Control)) {
        let (marks, now_ms) = (&self.marks, clock::unix_ms());
        let first = (marks.dir.as_ref()).filter(|_| marks.cancelled_ms.set(now_ms).is_ok());
        signal(&self.shim);
        if let Some(dir) = first {
            write_cancelled(dir, now_ms);
        }
    }
}
