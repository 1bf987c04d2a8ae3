//! The agent's side of a shim: starts it, reattaches to it, waits for it and stops it.
//!
//! Dropping a [`Handle`] leaves the task running. Waiting uses a pidfd, never polling.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::Signal;
use tokio::io::unix::AsyncFd;
use trainyard_runtime::private_dir;

use super::copier::timeout_until;
use super::exit::{ExitRecord, read_exit};
use super::pid_file::{PidFile, claim, pid_path, read_pid};
use super::protocol::{Answer, TaskSpec};
use crate::os::processes::{self, Process, signal_all};
use crate::os::{clock, sys};
use crate::process::program::{Program, Role, Started};

/// Time for a shim to say that its task runs.
const START_DEADLINE: Duration = Duration::from_secs(30);
/// Most bytes of an answer.
const ANSWER_MAX_BYTES: u64 = 64 * 1024;

/// A task under its shim.
#[derive(Debug)]
pub struct Handle {
    dir: PathBuf,
    pid: i32,
    /// Unknown for an adopted task.
    task_pid: Option<i32>,
    pidfd: AsyncFd<Arc<OwnedFd>>,
}

/// Ends a task while someone else waits for it.
#[derive(Debug, Clone)]
pub struct Control {
    pidfd: Arc<OwnedFd>,
}

impl Control {
    /// SIGTERM to all of the task; SIGKILL after the grace of its spec.
    pub fn stop(&self) {
        self.signal(Signal::SIGTERM);
    }

    /// SIGKILL to all of the task.
    pub fn kill(&self) {
        self.signal(Signal::SIGINT);
    }

    /// The task's stdin ends with what has been written. Only for a task with input.
    pub fn end_input(&self) {
        self.signal(Signal::SIGUSR1);
    }

    /// The client of a command has left. Stops the task, except for what it may leave running: see
    /// [`TaskSpec::lingers`].
    pub fn hang_up(&self) {
        self.signal(Signal::SIGUSR2);
    }

    /// Makes the shim read [`TaskSpec::signal_file`] again.
    pub fn reload_signals(&self) {
        self.signal(Signal::SIGHUP);
    }

    fn signal(&self, signal: Signal) {
        // A shim that has ended needs no signal.
        let _ = sys::pidfd_send_signal(self.pidfd.as_fd(), signal as i32);
    }
}

impl Handle {
    fn new(dir: PathBuf, pid: i32, task_pid: Option<i32>, pidfd: OwnedFd) -> io::Result<Self> {
        Ok(Self {
            dir,
            pid,
            task_pid,
            pidfd: sys::watch(pidfd)?,
        })
    }

    /// Process id of the shim.
    #[must_use]
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Process id of the task's first process, unless the task was adopted.
    pub(crate) fn task_pid(&self) -> Option<i32> {
        self.task_pid
    }

    /// To end the task from elsewhere.
    #[must_use]
    pub fn control(&self) -> Control {
        Control {
            pidfd: Arc::clone(self.pidfd.get_ref()),
        }
    }

    /// SIGTERM to all of the task; SIGKILL after the grace of its spec.
    pub fn stop(&self) {
        self.control().stop();
    }

    /// SIGKILL to all of the task.
    pub fn kill(&self) {
        self.control().kill();
    }

    /// Waits until nothing of the task is left. Can be dropped and called again.
    ///
    /// # Errors
    /// The shim was killed from outside and left no record; whatever was left of its task was
    /// killed.
    pub async fn wait(&mut self) -> Result<ExitRecord, TaskLost> {
        loop {
            match self.pidfd.readable().await {
                // Ready once and for all: a process ends once.
                Ok(_) => break,
                Err(error) => {
                    tracing::warn!(%error, pid = self.pid, "cannot wait for a shim; retrying");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
        sys::reap(self.pidfd.get_ref().as_fd());
        let dir = self.dir.clone();
        let pid = self.pid;
        blocking(move || match read_exit(&dir) {
            Ok(Some(record)) => Ok(record),
            Ok(None) => Err(lost(&dir, "its shim was killed")),
            Err(error) => Err(lost(&dir, &error.to_string())),
        })
        .await
        .unwrap_or_else(|error| {
            Err(TaskLost {
                message: format!("the task of shim {pid} is unknown: {error}"),
            })
        })
    }
}

/// A task whose shim did not record an exit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TaskLost {
    /// What is known.
    pub message: String,
}

/// What an agent finds in the directory of a task.
#[derive(Debug)]
pub enum Adopted {
    /// The task is running.
    Running(Handle),
    /// The task has exited.
    Ended(ExitRecord),
    /// Its shim died without a record, or the host was started again; nothing of it runs any more.
    Lost(TaskLost),
    /// No shim ever came, and none can come any more.
    NeverStarted,
}

/// Starts a task under a shim: `program shim`.
///
/// # Errors
/// The task did not start; nothing of it is left.
pub async fn spawn(program: impl Into<Program>, spec: &TaskSpec) -> Result<Handle, SpawnError> {
    let program = program.into();
    let spec = spec.clone();
    let dir = spec.dir.clone();
    let (pid, task_pid, pidfd) = blocking(move || start(&program, &spec))
        .await
        .map_err(SpawnError::Shim)??;
    Handle::new(dir, pid, Some(task_pid), pidfd).map_err(SpawnError::Shim)
}

/// Finds a task again.
///
/// # Errors
/// The directory cannot be read; whether the task runs is unknown.
pub async fn adopt(dir: &Path) -> Result<Adopted, AdoptError> {
    let owned = dir.to_owned();
    let found = blocking(move || find(&owned)).await;
    found.flatten().map_err(|error| AdoptError {
        dir: dir.display().to_string(),
        error,
    })
}

fn find(dir: &Path) -> io::Result<Adopted> {
    if let Some(record) = read_exit(dir)? {
        return Ok(Adopted::Ended(record));
    }
    if !dir.is_dir() {
        return Ok(Adopted::NeverStarted);
    }
    let tombstone = PidFile {
        shim_pid: 0,
        shim_start: 0,
        boot_id: String::new(),
        uid: 0,
        group: None,
        bounds: Vec::new(),
    };
    if !pid_path(dir).exists() && claim(dir, &tombstone)? {
        return Ok(Adopted::NeverStarted);
    }
    let Some(file) = read_pid(dir)?.filter(|file| file.shim_pid > 0) else {
        return Ok(Adopted::NeverStarted);
    };
    if file.boot_id != clock::boot_id() {
        return Ok(Adopted::Lost(TaskLost {
            message: "the host was restarted while the task was running".to_owned(),
        }));
    }
    // The descriptor first: afterwards the start time proves whose it is.
    if let Ok(pidfd) = sys::pidfd_open(file.shim_pid)
        && processes::is_alive(file.shim_pid, file.shim_start)
    {
        return Handle::new(dir.to_owned(), file.shim_pid, None, pidfd).map(Adopted::Running);
    }
    // It may have written its record between our two looks.
    match read_exit(dir)? {
        Some(record) => Ok(Adopted::Ended(record)),
        None => Ok(Adopted::Lost(lost(dir, "its shim was killed"))),
    }
}

/// Ends what a dead shim left behind: its task's first process died with it, and its guard kills
/// the others unless it was killed too.
fn lost(dir: &Path, why: &str) -> TaskLost {
    let mut killed = Vec::new();
    if let Ok(Some(file)) = read_pid(dir) {
        killed = kill_orphans(&file);
    }
    let mut message = format!("the result of the task is unknown: {why}");
    if !killed.is_empty() {
        let pids: Vec<String> = killed
            .iter()
            .map(|process| process.pid.to_string())
            .collect();
        message = format!(
            "{message}; its remaining processes were killed: {}",
            pids.join(", ")
        );
    }
    TaskLost { message }
}

fn kill_orphans(file: &PidFile) -> Vec<Process> {
    let mut killed: Vec<Process> = Vec::new();
    // A few rounds, for those that fork meanwhile.
    for _ in 0..5 {
        if let Some(group) = &file.group {
            let _ = std::fs::write(group.join("cgroup.kill"), "1");
        }
        let all = processes::all();
        // The number of the shim is that of its session. Should it belong to a later process, the
        // session is gone.
        if all
            .iter()
            .any(|process| process.pid == file.shim_pid && process.start != file.shim_start)
        {
            break;
        }
        let orphans: Vec<Process> = all
            .into_iter()
            .filter(|process| process.session == file.shim_pid && process.pid != file.shim_pid)
            .filter(|process| process.start >= file.shim_start && !process.has_exited())
            .filter(|process| owner(process.pid) == Some(file.uid))
            .collect();
        if orphans.is_empty() {
            break;
        }
        signal_all(&orphans, Signal::SIGKILL);
        killed.extend(
            orphans
                .iter()
                .filter(|new| !killed.iter().any(|old| old.pid == new.pid))
                .copied()
                .collect::<Vec<_>>(),
        );
        std::thread::sleep(Duration::from_millis(10));
    }
    if let Some(group) = &file.group {
        remove_group(group);
    }
    killed
}

/// Removes a group whose processes were just killed, once the kernel has let go of them.
fn remove_group(group: &Path) {
    for _ in 0..50 {
        match std::fs::remove_dir(group) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                std::thread::sleep(Duration::from_millis(10));
            }
            _ => break,
        }
    }
    super::job_groups::remove(group);
}

/// Removes the groups of a job and of its tasks, which have ended, by the records in a directory of
/// tasks: a process that hung in the kernel may have outlived its shim. The kernel removes empty
/// ones only.
pub(crate) fn remove_groups(tasks: &Path) {
    let tasks = std::fs::read_dir(tasks).into_iter().flatten().flatten();
    let records = tasks.filter_map(|task| read_pid(&task.path()).ok()?);
    let mut jobs = BTreeSet::new();
    for record in records {
        if let Some(group) = record.group {
            super::job_groups::remove(&group);
        }
        jobs.extend(record.bounds);
    }
    // The cgroups of tasks may be below these.
    for group in jobs {
        let _ = std::fs::remove_dir(group);
    }
}

/// A task that may run: its supervisor, and the group of its processes if it has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Supervised {
    pub(crate) name: String,
    pub(crate) shim: i32,
    /// The shim's start time and boot. A record can outlive its shim, and the PID can then be
    /// another process's.
    pub(crate) shim_start: u64,
    pub(crate) boot_id: String,
    pub(crate) group: Option<PathBuf>,
    /// The groups of its job.
    pub(crate) bounds: Vec<PathBuf>,
}

/// The tasks that have not ended, by the records in a directory of tasks.
pub(crate) fn supervised(tasks: &Path) -> Vec<Supervised> {
    let tasks = std::fs::read_dir(tasks).into_iter().flatten().flatten();
    let running = tasks.map(|task| task.path()).filter(|task| {
        // An unreadable record belongs to a task that is starting.
        !matches!(read_exit(task), Ok(Some(_)))
    });
    running
        .filter_map(|task| Some((read_pid(&task).ok()??, task)))
        .filter(|(record, _)| record.shim_pid > 0)
        .map(|(record, task)| Supervised {
            name: task
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
            shim: record.shim_pid,
            shim_start: record.shim_start,
            boot_id: record.boot_id,
            group: record.group,
            bounds: record.bounds,
        })
        .collect()
}

fn owner(pid: i32) -> Option<u32> {
    use std::os::unix::fs::MetadataExt;
    Some(std::fs::metadata(format!("/proc/{pid}")).ok()?.uid())
}

/// Starts the shim and waits for its answer. Returns its pid, that of the task, and its pidfd.
fn start(program: &Program, spec: &TaskSpec) -> Result<(i32, i32, OwnedFd), SpawnError> {
    let shim = SpawnError::Shim;
    private_dir::create(&spec.dir)
        .map_err(|error| SpawnError::Node(format!("{}: {error}", spec.dir.display())))?;
    let text = serde_json::to_vec(spec).map_err(|error| SpawnError::Shim(error.into()))?;
    let Started {
        pid,
        pidfd,
        mut input,
        output,
    } = program.start(Role::Shim).map_err(shim)?;
    // A shim that is gone says so by its missing answer.
    let _ = input.write_all(&text);
    drop(input);
    let failure = match read_answer(output, START_DEADLINE) {
        Ok(Answer::Started { task_pid }) => return Ok((pid, task_pid, pidfd)),
        Ok(Answer::Failed { message }) => SpawnError::Task(message),
        Ok(Answer::NodeFailed { message }) => SpawnError::Node(message),
        Err(error) => {
            let _ = sys::pidfd_send_signal(pidfd.as_fd(), Signal::SIGKILL as i32);
            error
        }
    };
    sys::collect(pidfd.as_fd());
    Err(failure)
}

fn read_answer(stdout: impl Read + AsFd, deadline: Duration) -> Result<Answer, SpawnError> {
    let end = Instant::now() + deadline;
    loop {
        let mut fds = [PollFd::new(stdout.as_fd(), PollFlags::POLLIN)];
        match poll(&mut fds, timeout_until(end)) {
            Err(nix::errno::Errno::EINTR) => {}
            Ok(0) => return Err(SpawnError::Deadline(deadline.as_secs())),
            Ok(_) => break,
            Err(error) => return Err(SpawnError::Shim(error.into())),
        }
    }
    // The line is written at once, so that it is all there.
    let mut line = String::new();
    BufReader::new(stdout.take(ANSWER_MAX_BYTES))
        .read_line(&mut line)
        .map_err(SpawnError::Shim)?;
    serde_json::from_str(&line).map_err(|_| SpawnError::NoAnswer)
}

/// Runs what may wait for the disk away from the main loop.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)
}

/// Why a task did not start.
#[derive(Debug, thiserror::Error)]
pub enum SpawnError {
    /// The task itself: its message names the path.
    #[error("{0}")]
    Task(String),
    /// The node cannot set the task up: its files, its cgroups or its guard.
    #[error("{0}")]
    Node(String),
    /// The shim.
    #[error("cannot start the supervisor of the task: {0}")]
    Shim(io::Error),
    /// The shim ended early; its `shim.log` may say why.
    #[error(
        "the task's supervisor exited without a response; see shim.log in the task's state directory"
    )]
    NoAnswer,
    /// The shim hung.
    #[error("the task did not start within {0} s")]
    Deadline(u64),
}

/// A directory of a task that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot determine the state of the task in {dir}: {error}")]
pub struct AdoptError {
    dir: String,
    error: io::Error,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_groups_that_a_record_names_are_removed() {
        let place = tempfile::tempdir().unwrap();
        let at = |path: &str| place.path().join(path);
        for task in ["ended", "hangs"] {
            std::fs::create_dir_all(at("tasks").join(task)).unwrap();
            std::fs::create_dir(at(task)).unwrap();
            let file = PidFile {
                shim_pid: 1,
                shim_start: 1,
                boot_id: clock::boot_id(),
                uid: 0,
                group: Some(at(task)),
                bounds: vec![at("job")],
            };
            assert!(claim(&at("tasks").join(task), &file).unwrap());
        }
        std::fs::create_dir(at("hangs/within")).unwrap();
        std::fs::create_dir(at("other")).unwrap();
        std::fs::create_dir(at("job")).unwrap();
        remove_groups(&at("tasks"));
        assert!(!at("ended").exists() && at("hangs").exists() && at("other").exists());
        assert!(!at("job").exists());
    }
}
