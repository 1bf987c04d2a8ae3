//! The shim: a small supervisor process around each task that outlives the agent.
//!
//! ```text
//! agent --spawn--> shim (own session, subreaper) --fork--> task (own process group, job's user)
//!                   |  \--clone--> copier (job's user): spool -> stdouterr directory
//!                   |  \--exec--> guard: kills the task if the shim dies
//!                   `-- DIR/pid, DIR/exit
//! ```
//!
//! The shim reads its [`TaskSpec`] from stdin (so that no variable of a job is ever in an argument or a file), answers
//! one line on stdout once the task runs, and from then on needs nobody. It ends the task when told to (SIGTERM: SIGTERM
//! in the order of [`stop`] and after the grace SIGKILL; SIGINT or SIGQUIT: SIGKILL at once) and by itself when the node's
//! lease passes. When the task's first process has ended it ends whatever that left behind, lets the copier bring the last
//! bytes to the share, and only then writes the exit record: a record means that nothing of the task is left.
//!
//! It must never wait for the job's volumes (only the copier touches them, and is abandoned when it hangs), never use
//! threads or tokio (it forks, and there is one per task), and never keep a task alive without a lease.

mod copier;
mod exit;
mod guard;
mod handle;
mod lease;
mod limits;
mod ranks;
mod signals;
mod stop;
mod supervise;
mod task;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde::{Deserialize, Serialize};

use crate::container::Container;
use crate::os::controllers::Bound;
use crate::os::user::Credentials;
use crate::os::{clock, processes};
use crate::paths::UserPath;
use crate::sandbox::Sandbox;

pub use handle::{AdoptError, Adopted, Control, Handle, SpawnError, TaskLost, adopt, spawn};
pub(crate) use handle::{Supervised, remove_groups, supervised};
pub(crate) use signals::SignalFile;

/// Name of the link to the pipe from which a task with input reads its stdin.
pub(crate) const INPUT: &str = "input";
/// See [`TaskSpec::lingers`].
pub(crate) const READY: &str = "ready";
/// What a process that runs a command on another node is called.
pub(crate) const CALL_NAME: &str = "trainyard-run";
/// Milliseconds that the copier has for the last bytes once the task has ended.
pub const COPY_DEADLINE_MS: u64 = 5_000;
/// Milliseconds after SIGKILL until a process that does not end (it hangs in the kernel) is given up and reported.
pub const KILL_DEADLINE_MS: u64 = 10_000;

/// What a shim runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSpec {
    /// Name of the task, for messages.
    pub name: String,
    /// Directory for the pid file and the exit record, of this task alone.
    pub dir: PathBuf,
    /// Program, absolute, and its arguments.
    pub argv: Vec<String>,
    /// The whole environment.
    pub env: BTreeMap<String, String>,
    /// Working directory.
    pub cwd: UserPath,
    /// The container that it runs in, where program and working directory lie; `None`: the host.
    #[serde(default)]
    pub container: Option<Container>,
    /// Who to run as. Ignored if the agent is not root.
    pub user: Credentials,
    /// Who brings the output to the job's volume. Never root where others can write there: it would follow their
    /// links. Ignored if the agent is not root.
    pub copy_as: Credentials,
    /// Whether its stdin is the pipe to which [`INPUT`] in `dir` leads, until [`Control::end_input`]. Else there is none.
    #[serde(default)]
    pub input: bool,
    /// The terminal that it gets instead of all three streams.
    #[serde(default)]
    pub terminal: Option<PathBuf>,
    /// The process that starts the shim, if the task is to end with it.
    #[serde(default)]
    pub attendant: Option<i32>,
    /// Whether it is a launcher whose first rank that fails is the cause: see [`ExitRecord::failed_ms`].
    #[serde(default)]
    pub has_ranks: bool,
    /// What it has to itself on the host. Has no effect in a container.
    #[serde(default)]
    pub sandbox: Sandbox,
    /// Whether what its first process leaves behind keeps running after exit status 0, as the daemon of a FUSE mount must. The shim then
    /// creates [`READY`] in `dir`.
    #[serde(default)]
    pub lingers: bool,
    /// Where stdout goes.
    pub stdout: Stream,
    /// Where stderr goes.
    pub stderr: Stream,
    /// cgroup v2 group to make for the task.
    pub group: Option<PathBuf>,
    /// Groups that hold its job to what it asked for.
    #[serde(default)]
    pub bounds: Vec<Bound>,
    /// Deadline of the node's lease: nanoseconds of `CLOCK_BOOTTIME`, u64 little-endian. Absent: no lease.
    pub lease_file: Option<PathBuf>,
    /// Number of the attempt: from the second on, older files on the share are kept under another name.
    pub attempt: u32,
    /// Milliseconds between SIGTERM and SIGKILL.
    pub stop_grace_ms: u64,
    /// Signal that asks it to end instead of SIGTERM.
    #[serde(default)]
    pub stop_signal: Option<i32>,
    /// What its processes are told before their time is over.
    #[serde(default)]
    pub warning: Option<Warning>,
    /// File with a changed warning and the signals of users; see [`Control::reload_signals`].
    #[serde(default)]
    pub signal_file: Option<PathBuf>,
    /// See [`COPY_DEADLINE_MS`].
    pub copy_deadline_ms: u64,
    /// See [`KILL_DEADLINE_MS`].
    pub kill_deadline_ms: u64,
}

/// A signal for the processes that catch it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    /// Number of the signal.
    pub signal: i32,
    /// When, by the clock of [`clock::boottime_ns`].
    pub at_ns: u64,
}

/// Where an output stream goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stream {
    /// Local file; appended to.
    pub spool: PathBuf,
    /// File on the job's volume that follows it.
    pub share: Option<UserPath>,
}

/// How a task ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// Exit status; 128+N for signal N; -1 if it never started.
    pub exit_code: i32,
    /// The signal that ended it.
    pub signal: Option<i32>,
    /// Why it ended.
    pub reason: ExitReason,
    /// A sentence for people; empty where there is nothing to say.
    pub message: String,
    /// When it ended, in Unix milliseconds.
    pub time_ms: u64,
    /// When it ended, by [`clock::boottime_ns`]; `None`: unknown.
    #[serde(default)]
    pub end_ns: Option<u64>,
    /// Why the stdouterr directory lacks bytes that the spool has.
    pub share_error: Option<String>,
    /// Processes that SIGKILL did not end in time, because they hang in the kernel: the node is not clean while one of
    /// them lives.
    pub leftover: Vec<Leftover>,
    /// It was asked to end, and something of it still ran when its grace was over: names of the processes that were killed then.
    #[serde(default)]
    pub overdue: Vec<String>,
    /// When the first rank of a launcher failed by itself, in Unix milliseconds.
    #[serde(default)]
    pub failed_ms: Option<u64>,
    /// The kernel killed a process of its job meanwhile, because there was no memory for it.
    #[serde(default)]
    pub out_of_memory: bool,
    /// Bytes that its processes wrote, to any file system.
    #[serde(default)]
    pub written_bytes: u64,
}

impl ExitRecord {
    /// The end of a launcher whose rank failed: it exits with 1 once it notices, but is often asked to end before that, since other nodes
    /// have failed because of this one. Any other end stays as it is.
    pub(crate) fn of_ranks(mut self) -> ExitRecord {
        if self.failed_ms.is_some()
            && matches!(self.reason, ExitReason::Stopped | ExitReason::Killed)
        {
            self.exit_code = 1;
            self.reason = ExitReason::Exited;
        }
        self
    }
}

/// A process that does not end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftover {
    /// Process id.
    pub pid: i32,
    /// Start time, in clock ticks since boot: tells it from a later process of the same number.
    pub start: u64,
}

impl Leftover {
    /// Whether it still runs.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        processes::is_alive(self.pid, self.start)
    }
}

/// Why a task ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitReason {
    /// By itself, or by a signal that is not ours.
    Exited,
    /// After a request to stop.
    Stopped,
    /// After a request to kill.
    Killed,
    /// Because the node's lease passed.
    Lease,
    /// It never ran: the message says why.
    NotStarted,
}

/// What `DIR/pid` says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PidFile {
    /// The shim; 0: an agent gave the directory up before a shim came, and none may start there.
    shim_pid: i32,
    shim_start: u64,
    /// Pids mean nothing after a reboot.
    boot_id: String,
    /// For the case that the shim dies without a record.
    uid: u32,
    group: Option<PathBuf>,
    /// Those of its job.
    #[serde(default)]
    bounds: Vec<PathBuf>,
}

/// What the shim answers on stdout.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Answer {
    /// The task runs.
    Started { task_pid: i32 },
    /// It does not.
    Failed { message: String },
    /// It does not, and the node is at fault.
    NodeFailed { message: String },
}

/// Entry point of the hidden subcommand.
#[must_use]
pub fn main() -> ExitCode {
    let mut text = String::new();
    if let Err(error) = io::stdin().lock().read_to_string(&mut text) {
        return refuse(&format!("cannot read the task from stdin: {error}"));
    }
    // An agent that died half-way leaves a torn text: nothing is started.
    let spec: TaskSpec = match serde_json::from_str(&text) {
        Ok(spec) => spec,
        Err(error) => return refuse(&format!("cannot understand the task on stdin: {error}")),
    };
    drop(text);
    let log = spec.dir.join("shim.log");
    std::panic::set_hook(Box::new(move |panic| note(&log, &panic.to_string())));
    match supervise::run(&spec) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let message = error.to_string();
            note(&spec.dir.join("shim.log"), &message);
            if error.is_of_node() {
                answer(&Answer::NodeFailed { message });
                return ExitCode::FAILURE;
            }
            refuse(&message)
        }
    }
}

/// Leaves what went wrong where people look for it. Its stderr leads nowhere, since it outlives whoever would read that.
fn note(log: &Path, message: &str) {
    let log = File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(log);
    let _ = log.and_then(|mut log| writeln!(log, "{message}"));
}

fn refuse(message: &str) -> ExitCode {
    answer(&Answer::Failed {
        message: message.to_owned(),
    });
    ExitCode::FAILURE
}

/// Writes the one line on stdout. Nobody may be there to read it.
fn answer(answer: &Answer) {
    if let Ok(mut line) = serde_json::to_vec(answer) {
        line.push(b'\n');
        let mut stdout = io::stdout().lock();
        let _ = stdout.write_all(&line).and_then(|()| stdout.flush());
    }
}

fn pid_path(dir: &Path) -> PathBuf {
    dir.join("pid")
}

/// Makes `DIR/pid` unless there is one: `Ok(false)`. The file appears with its content.
fn claim(dir: &Path, content: &PidFile) -> io::Result<bool> {
    let temporary = dir.join(format!("pid.{}", std::process::id()));
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(&serde_json::to_vec(content)?)?;
    drop(file);
    let linked = std::fs::hard_link(&temporary, pid_path(dir));
    let _ = std::fs::remove_file(&temporary);
    match linked {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    }
}

fn read_pid(dir: &Path) -> io::Result<Option<PidFile>> {
    read_json(&pid_path(dir))
}

/// Reads the exit record of a task's directory, if it has ended.
///
/// # Errors
/// Those of the file system; a damaged record.
pub fn read_exit(dir: &Path) -> io::Result<Option<ExitRecord>> {
    read_json(&exit::path(dir))
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match std::fs::read(path) {
        // Reserved and not written yet, or a power cut left the name without the bytes.
        Ok(bytes) if bytes.first().is_none_or(|byte| *byte == 0) => Ok(None),
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes).map_err(|error| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{} is damaged: {error}", path.display()),
            )
        })?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(
            error.kind(),
            format!("{}: {error}", path.display()),
        )),
    }
}

/// Leaves a record for a task whose shim could not. Whoever waits for it looks at the file.
pub(crate) fn write_lost(dir: &Path, lost: &TaskLost) {
    let record = ExitRecord {
        exit_code: -1,
        signal: None,
        reason: ExitReason::Killed,
        message: lost.message.clone(),
        time_ms: clock::unix_ms(),
        end_ns: None,
        share_error: None,
        leftover: Vec::new(),
        overdue: Vec::new(),
        failed_ms: None,
        out_of_memory: false,
        written_bytes: 0,
    };
    if let Err(error) = exit::ExitFile::reserve(dir).and_then(|file| file.write(&record)) {
        tracing::warn!(dir = %dir.display(), %error, "the end of a task cannot be recorded");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_launcher_that_was_asked_to_end_after_a_rank_had_failed_has_failed() {
        let record = |reason, failed_ms| ExitRecord {
            exit_code: 143,
            signal: Some(15),
            reason,
            message: String::new(),
            time_ms: 9,
            end_ns: None,
            share_error: None,
            leftover: Vec::new(),
            overdue: Vec::new(),
            failed_ms,
            out_of_memory: false,
            written_bytes: 0,
        };
        for reason in [ExitReason::Stopped, ExitReason::Killed] {
            let ended = record(reason, Some(8)).of_ranks();
            assert_eq!((ended.reason, ended.exit_code), (ExitReason::Exited, 1));
            let asked = record(reason, None);
            assert_eq!(asked.clone().of_ranks(), asked);
        }
        let cut_off = record(ExitReason::Lease, Some(8));
        assert_eq!(cut_off.clone().of_ranks(), cut_off);
    }
}
