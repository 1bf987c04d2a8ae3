//! The result of planning: the tasks that a node starts, and their conversion to what a shim runs.

use std::path::PathBuf;

use super::preflight::Preflight;
use crate::isolation::container::Container;
use crate::isolation::paths::UserPath;
use crate::isolation::sandbox::Sandbox;
use crate::layout::Layout;
use crate::layout::environment::Environment;
use crate::os::confinement::Confinement;
use crate::os::controllers::LimitGroup;
use crate::process::shim::{COPY_DEADLINE_MS, GuardAddress, KILL_DEADLINE_MS, Stream, TaskSpec};

/// File of a task's stdout in its own directory, if it is not for the stdouterr directory.
pub(crate) const PRIVATE_STDOUT: &str = "stdout";

/// See [`PRIVATE_STDOUT`].
pub(crate) const PRIVATE_STDERR: &str = "stderr";

/// What the end of a task means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The node's part of the job has ended when all such tasks have. The first that fails, fails
    /// the job.
    Work,
    /// As work; but once the master has ended it only gets a while to finish, and is then ended
    /// without blame.
    Follower,
    /// Runs for as long as the job: a parameter server. If it fails, the job fails.
    Service,
    /// Asked for by a process of the job, on this or another node: its end is that one's business.
    Remote,
    /// A `job exec` command, which does not affect the job's result.
    Exec,
}

/// One process to start on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskPlan {
    /// Unique on the node, and the same whenever it is planned again.
    pub name: String,
    /// Program, absolute, and its arguments.
    pub argv: Vec<String>,
    /// The whole environment.
    pub env: Environment,
    /// Working directory: the scratch directory of the job, unless it names another.
    pub cwd: UserPath,
    /// What its end means.
    pub purpose: Purpose,
    /// Whether a client sends stdin.
    pub input: bool,
    /// The name of its stdout in the stdouterr directory. Empty: the output stays in the task's own
    /// directory.
    pub stdout: String,
    /// Name of the file of its stderr, likewise.
    pub stderr: String,
}

/// All that this node runs once every node is prepared.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LaunchPlan {
    /// The tasks; none: this node has nothing to run.
    pub tasks: Vec<TaskPlan>,
    /// What must be true before they start.
    pub preflight: Preflight,
}

/// What a [`TaskSpec`] needs beyond the plan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpecOptions {
    /// See [`TaskSpec::lease_file`].
    pub lease_file: Option<PathBuf>,
    /// See [`TaskSpec::node_guard`].
    pub node_guard: Option<GuardAddress>,
    /// See [`TaskSpec::stop_grace_ms`].
    pub stop_grace_ms: u64,
    /// See [`TaskSpec::container`].
    pub container: Option<Container>,
    /// See [`TaskSpec::default_interface`].
    pub default_interface: Option<String>,
    /// See [`TaskSpec::bounds`].
    pub bounds: Vec<LimitGroup>,
    /// See [`TaskSpec::is_killed_first`].
    pub is_killed_first: bool,
    /// See [`TaskSpec::masked`].
    pub masked: Vec<String>,
    /// See [`TaskSpec::sandbox`].
    pub sandbox: Sandbox,
}

impl TaskPlan {
    /// What the shim gets.
    #[must_use]
    pub fn spec(
        &self,
        layout: &Layout,
        confinement: &Confinement,
        options: &SpecOptions,
    ) -> TaskSpec {
        let stream = |name: &str, private: &str| match name {
            "" => Stream {
                spool: layout.task_dir(&self.name).join(private),
                share: None,
            },
            name => Stream {
                spool: layout.spool(name),
                share: layout
                    .has_stdouterr
                    .then(|| layout.stdouterr_dir.join(name)),
            },
        };
        let has_logs = !self.stdout.is_empty();
        let job = options.bounds.iter().find(|bound| !bound.joined);
        let group = match job {
            Some(job) => Some(job.group.join(&self.name)),
            None => confinement.task_group(&layout.node, &layout.uid, layout.attempt, &self.name),
        };
        TaskSpec {
            name: self.name.clone(),
            dir: layout.task_dir(&self.name),
            argv: self.argv.clone(),
            env: self.env.clone(),
            cwd: self.cwd.clone(),
            container: options.container,
            input: self.input,
            user: layout.user.credentials.clone(),
            umask: layout.umask,
            copy_as: layout.user.credentials.clone(),
            stdout: stream(&self.stdout, PRIVATE_STDOUT),
            stderr: stream(&self.stderr, PRIVATE_STDERR),
            group,
            node_guard: options.node_guard.clone(),
            bounds: options.bounds.clone(),
            is_killed_first: options.is_killed_first,
            lease_file: options.lease_file.clone(),
            attempt: layout.attempt,
            stop_grace_ms: options.stop_grace_ms,
            binding: None,
            stop_signal: None,
            warning: None,
            signal_file: None,
            copy_deadline_ms: COPY_DEADLINE_MS,
            sandbox: options.sandbox.clone(),
            lingers: false,
            has_logs,
            masked: if has_logs {
                options.masked.clone()
            } else {
                Vec::new()
            },
            detaches: self.purpose == Purpose::Remote,
            has_ranks: false,
            default_interface: options.default_interface.clone(),
            terminal: None,
            slurm: None,
            attendant: None,
            kill_deadline_ms: KILL_DEADLINE_MS,
        }
    }
}
