//! A command that a user runs next to the tasks of a job or on the node itself: the request, and
//! the handle of the running command.

use std::path::PathBuf;

use tokio::sync::oneshot;

use crate::process::shim::{Control, ExitRecord, TaskLost, TaskSpec};

/// Milliseconds that a command has when its job ends.
pub(crate) const GRACE_MS: u64 = 500;

/// A command of `job exec` or `node exec`.
#[derive(Debug)]
pub(crate) struct ExecCommand {
    /// Unique in the attempt, and fit for a file name.
    pub(crate) name: String,
    pub(crate) user: String,
    /// Program and arguments; none: a shell.
    pub(crate) command: Vec<String>,
    /// The rank whose variables the command gets; `None`: the node's first task.
    pub(crate) rank: Option<u32>,
    pub(crate) streams: Streams,
}

/// Where the streams of a command lead.
#[derive(Debug, Clone)]
pub(crate) struct Streams {
    /// If set, all three streams use this terminal.
    pub(crate) terminal: Option<PathBuf>,
    /// Kind of the terminal, as programs know it.
    pub(crate) term: String,
    /// Whether the client sends stdin.
    pub(crate) input: bool,
    pub(crate) stdout: PathBuf,
    pub(crate) stderr: PathBuf,
}

impl Streams {
    /// Connects a task to these streams. The task stops with the agent, which holds their other
    /// ends.
    pub(crate) fn lead(self, spec: &mut TaskSpec) {
        if self.terminal.is_some() {
            spec.env.insert("TERM".to_owned(), self.term);
        }
        spec.terminal = self.terminal;
        spec.input = self.input;
        spec.stdout.spool = self.stdout;
        spec.stderr.spool = self.stderr;
        spec.attendant = i32::try_from(std::process::id()).ok();
    }
}

#[derive(Debug)]
pub(crate) struct RunningCommand {
    pub(crate) control: Control,
    /// The pids of the command's shim and of its first process.
    pub(crate) pids: Option<(i32, i32)>,
    /// The task directory, which has the link to stdin.
    pub(crate) dir: PathBuf,
    /// Closed without a value when the agent stops.
    pub(crate) ended: oneshot::Receiver<Result<ExitRecord, TaskLost>>,
}
