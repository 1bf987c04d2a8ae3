//! What the agent sends to a new shim, and the one line that the shim returns.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::node_guard::GuardAddress;
use crate::isolation::container::Container;
use crate::isolation::paths::UserPath;
use crate::isolation::sandbox::Sandbox;
use crate::os::controllers::LimitGroup;
use crate::os::numa::Binding;
use crate::os::user::Credentials;
use crate::process::mpi::task::TaskMpi;
use crate::process::program::write_line;

/// Name of the link to the pipe from which a task with input reads its stdin.
pub(crate) const INPUT: &str = "input";

/// See [`TaskSpec::lingers`].
pub(crate) const READY: &str = "ready";

/// What a process that runs a command on another node is called.
pub(crate) const CALL_NAME: &str = "trainyard-run";

/// Milliseconds that the copier has for the last bytes once the task has ended.
pub const COPY_DEADLINE_MS: u64 = 5_000;

/// Milliseconds after SIGKILL until a process that does not end (it hangs in the kernel) is given
/// up and reported.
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
    /// What differs for the script of a Slurm job and for the tasks of its steps. It replaces
    /// `argv` and `cwd`.
    #[serde(default)]
    pub slurm: Option<Box<SlurmTask>>,
    /// The container that has the task's program and working directory; `None`: the host.
    #[serde(default)]
    pub container: Option<Container>,
    /// Who to run as. Ignored if the agent is not root.
    pub user: Credentials,
    /// Default 022. A Slurm task has its own.
    #[serde(default)]
    pub umask: Option<u32>,
    /// The user who copies the output to the job's volume. Never root if others can write there,
    /// because root would follow their links. Ignored if the agent is not root.
    pub copy_as: Credentials,
    /// Whether its stdin is the pipe to which [`INPUT`] in `dir` leads, until
    /// [`super::Control::end_input`]. Else there is none.
    #[serde(default)]
    pub input: bool,
    /// The terminal that it gets instead of all three streams.
    #[serde(default)]
    pub terminal: Option<PathBuf>,
    /// The process that starts the shim, if the task is to end with it.
    #[serde(default)]
    pub attendant: Option<i32>,
    /// Whether it is a launcher whose first rank that fails is the cause: see
    /// [`super::ExitRecord::failed_ms`].
    #[serde(default)]
    pub has_ranks: bool,
    /// What it has to itself on the host. Has no effect in a container.
    #[serde(default)]
    pub sandbox: Sandbox,
    /// Whether what its first process leaves behind keeps running after exit status 0, as the
    /// daemon of a FUSE mount must. The shim then creates [`READY`] in `dir`, and records the
    /// result: see `read_result`. With an `attendant` the status does not matter, and detached
    /// processes outlive the attendant too.
    #[serde(default)]
    pub lingers: bool,
    /// Whether background processes keep running after the first process has exited with any
    /// status, as they do with SSH. The shim then records that status at once; see `read_detached`.
    /// The output of such a task passes through a relay.
    #[serde(default)]
    pub detaches: bool,
    /// Whether its streams are the logs of a user's program, which gets pipes instead of the spool
    /// files.
    #[serde(default)]
    pub has_logs: bool,
    /// The values that are masked in its logs, and in [`StreamFiles::logs`]. Its other output is
    /// never altered.
    #[serde(default)]
    pub masked: Vec<String>,
    /// Where stdout goes.
    pub stdout: Stream,
    /// Where stderr goes.
    pub stderr: Stream,
    /// cgroup v2 group to make for the task.
    pub group: Option<PathBuf>,
    /// Guards the task at first, if it has a `group`.
    #[serde(default)]
    pub node_guard: Option<GuardAddress>,
    /// Groups that hold its job to what it asked for.
    #[serde(default)]
    pub bounds: Vec<LimitGroup>,
    /// Whether the kernel kills it before other processes when the node runs out of memory.
    #[serde(default)]
    pub is_killed_first: bool,
    /// The interface in the default `NCCL_SOCKET_IFNAME`, which the job's NCCL files override.
    #[serde(default)]
    pub default_interface: Option<String>,
    /// The NUMA nodes that it runs on; `None`: all.
    #[serde(default)]
    pub binding: Option<Binding>,
    /// Deadline of the node's lease: nanoseconds of `CLOCK_BOOTTIME`, u64 little-endian. Absent: no
    /// lease.
    pub lease_file: Option<PathBuf>,
    /// Number of the attempt: from the second on, older files on the share are kept under another
    /// name.
    pub attempt: u32,
    /// Milliseconds between SIGTERM and SIGKILL.
    pub stop_grace_ms: u64,
    /// Signal that asks it to end instead of SIGTERM.
    #[serde(default)]
    pub stop_signal: Option<i32>,
    /// The signal before the time limit.
    #[serde(default)]
    pub warning: Option<Warning>,
    /// File with a changed warning and the signals of users; see
    /// [`super::Control::reload_signals`].
    #[serde(default)]
    pub signal_file: Option<PathBuf>,
    /// See [`COPY_DEADLINE_MS`].
    pub copy_deadline_ms: u64,
    /// See [`KILL_DEADLINE_MS`].
    pub kill_deadline_ms: u64,
}

impl TaskSpec {
    /// Whether its output passes through a relay.
    pub(super) fn has_relay(&self) -> bool {
        (self.slurm.is_some() || self.detaches) && self.terminal.is_none()
    }
}

/// A task with Slurm's rules for its start, its output and its signals. The shim does not wait
/// until the program runs: a failure to start it is reported in the exit record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlurmTask {
    /// Whether it is the job's script, as opposed to a task of a step.
    pub is_script: bool,
    /// The program and its arguments. A program without `/` is looked up in the task's `PATH`.
    pub argv: Vec<Vec<u8>>,
    /// Variables as `NAME=VALUE`. Those of [`TaskSpec::env`] take precedence.
    pub environment: Vec<Vec<u8>>,
    /// Working directory.
    pub directory: Vec<u8>,
    /// The umask of the task and of its output files.
    pub umask: u32,
    /// Replaces a `TMPDIR` that cannot be created or written to.
    pub fallback_temp: Option<PathBuf>,
    /// The user's files for its streams.
    pub files: StreamFiles,
    /// What it does about MPI.
    #[serde(default)]
    pub mpi: Option<TaskMpi>,
    /// For a task of a step: a file of the agent with a byte for each of the job's out-of-memory
    /// kills, which is 1 once a task has claimed it.
    #[serde(default)]
    pub claimed_kills: Option<PathBuf>,
    /// Printed to the task's stderr before its program starts. Usually empty.
    #[serde(default)]
    pub warning: String,
}

/// Files on the host, which are opened as the job's user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamFiles {
    /// The directory that relative paths start from. It must exist.
    pub directory: Vec<u8>,
    /// See [`TaskSpec::input`] for a task without this file.
    pub stdin: Option<UserPath>,
    /// The spool gets a copy only if the task is the script.
    pub stdout: Option<UserPath>,
    /// If it is the same path as `stdout`, both streams are one pipe.
    pub stderr: Option<UserPath>,
    /// For a task of a step: the spools of the job's script that get a copy of stdout and of
    /// stderr.
    #[serde(default)]
    pub logs: [Option<PathBuf>; 2],
    /// Whether existing output files keep their content.
    pub append: bool,
    /// A file of the agent that lists the output files that other tasks of the step have truncated
    /// already.
    pub truncated: Option<PathBuf>,
}

/// A signal for the processes that catch it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    /// Number of the signal.
    pub signal: i32,
    /// When, by the clock of [`crate::os::clock::boottime_ns`].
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

/// What the shim answers on stdout.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Answer {
    /// The task runs.
    Started { task_pid: i32 },
    /// The task did not start.
    Failed { message: String },
    /// It does not, and the node is at fault.
    NodeFailed { message: String },
}

/// Writes the response to stdout. The agent may have exited.
pub(super) fn answer(answer: &Answer) {
    let _ = write_line(&mut std::io::stdout().lock(), answer);
}

/// Closes the pipes to the agent.
pub(super) fn leave_pipes() -> std::io::Result<()> {
    let mut options = std::fs::File::options();
    let null = options.read(true).write(true).open("/dev/null")?;
    nix::unistd::dup2_stdin(&null)?;
    nix::unistd::dup2_stdout(&null)?;
    Ok(())
}
