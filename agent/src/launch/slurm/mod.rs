//! The Slurm toolkit: a script that runs once on the first node, or an allocation without one, and
//! the tasks of steps.
//!
//! The plan of the script has no secrets. The script's arguments and the submitter's environment
//! are added just before the start.
//!
//! - Start. The environment reaches the shim on stdin and is never written to disk. Only the job's
//!   user can read the script's copy. Its interpreter is started directly, so `noexec` does not
//!   matter. The user's directory may hang, so a failure to start appears only in the exit record.
//!   The attempt is reported as running once the script has been executed, or after 30 seconds
//!   (`attempt::runner::script_start`).
//! - Environment. The submitter's entries are bytes and are never expanded. The variables of the
//!   job, the step and the GPUs replace them. Network settings, `TMPDIR` and the site's
//!   `environment` are defaults, whose hashes in `TRAINYARD_DEFAULTS` let other nodes and jobs
//!   replace them.
//! - Node names. A private `/etc/hosts` has the job's nodes, without a loopback alias. Without
//!   mount namespaces, node lists use addresses where a node's name is not its host name.
//! - Output. A relay copies the task's pipes to the user's files and the spool
//!   (`process::shim::relay`). Streams with the same file share a pipe, which keeps their order.
//!   Hung storage blocks the task, never its shim.
//! - Signals skip `srun`, which would forward a second copy or kill its tasks
//!   (`process::shim::slurm_signals`). A stop sends SIGCONT and SIGTERM to all processes at once.
//!   When the script has exited, the remaining steps are killed without a grace period.
//! - MPI starts its daemons with `srun`, so ranks inherit the script's environment on every node.

mod environment;
pub(crate) mod hosts;
#[cfg(test)]
mod tests;
mod variables;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use trainyard_proto::v1::{Assignment, JobSetPeer, SlurmComponent, SlurmSettings, StepStart};
use trainyard_shared::job::accessors::array_number;
use trainyard_shared::job::array_indexes::ArrayIndexes;
use trainyard_shared::job::file_pattern::{self, Fields};
use trainyard_shared::job::heterogeneous::has_script;

use super::context::Context;
use super::preflight::Preflight;
use super::task_plan::{LaunchPlan, Purpose, TaskPlan};
use crate::isolation::paths::UserPath;
use crate::layout::environment::Environment;
use crate::layout::{Layout, NodeFacts, last_segment};
use crate::process::shim::{SlurmTask, StreamFiles};
pub(crate) use variables::cpus_on_node;

/// Name of the script's task.
pub(crate) const SCRIPT: &str = "script";
/// Start of the names of the tasks of steps.
pub(crate) const STEP_PREFIX: &str = "step-";
/// Directory in an attempt's state for the lists of [`StreamFiles::truncated`].
pub(crate) const TRUNCATED: &str = "truncated";
/// File in an attempt's state: see [`SlurmTask::claimed_kills`].
pub(crate) const CLAIMED_KILLS: &str = "kill-claims";

/// One task of a step.
#[derive(Debug, Clone)]
pub(crate) struct StepTask<'a> {
    /// Name of the task's directory.
    pub(crate) name: String,
    pub(crate) start: &'a StepStart,
    /// Number of the step.
    pub(crate) number: u32,
    /// For each rank, the index of its node in the attempt.
    pub(crate) task_nodes: &'a [u32],
    pub(crate) rank: u32,
    /// The task's GPUs, a subset of [`Layout::gpus`]. `None`: all.
    pub(crate) gpus: Option<&'a [u32]>,
    /// The GPUs of all of the step's tasks on this node.
    pub(crate) step_gpus: Option<&'a [u32]>,
    /// Whether the agent writes its stdin.
    pub(crate) input: bool,
}

impl StepTask<'_> {
    /// The index of a node of this step and a rank, as they count across all components.
    fn in_whole(&self, node: u32, rank: u32) -> (u32, u32) {
        self.start
            .heterogeneous
            .as_ref()
            .map_or((node, rank), |whole| {
                (
                    whole.first_node.saturating_add(node),
                    whole.first_rank.saturating_add(rank),
                )
            })
    }
}

/// An attempt on this node, as far as its Slurm tasks depend on it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Job<'a> {
    pub(crate) assignment: &'a Assignment,
    pub(crate) layout: &'a Layout,
    pub(crate) facts: &'a NodeFacts,
    /// Whether nodes are listed by address, because their names may not resolve.
    pub(crate) by_address: bool,
    /// When the attempt started and when it reaches its time limit, in Unix seconds.
    pub(crate) times: Option<(u64, u64)>,
}

/// The settings, if this is a Slurm job.
pub(crate) fn settings_of(assignment: &Assignment) -> Option<&SlurmSettings> {
    assignment.spec.as_ref()?.slurm_settings.as_deref()
}

/// The components of the heterogeneous job to which this job belongs, including itself.
pub(crate) fn components(
    assignment: &Assignment,
) -> impl Iterator<Item = (&JobSetPeer, &SlurmComponent)> {
    let peers = assignment.peers.iter();
    peers.filter_map(|peer| Some((peer, peer.component.as_ref()?)))
}

pub(super) fn plan(context: &Context<'_>, settings: &SlurmSettings) -> LaunchPlan {
    let job = Job {
        assignment: context.assignment,
        layout: context.layout,
        facts: context.facts,
        by_address: false,
        times: None,
    };
    let has_script = job.layout.node_index == 0 && has_script(settings);
    let script = has_script.then(|| {
        let files = job.script_files(settings);
        let stderr = if files.stdout == files.stderr {
            "stdout.txt"
        } else {
            "stderr.txt"
        };
        TaskPlan {
            name: SCRIPT.to_owned(),
            argv: vec![job.layout.script_path().to_string_lossy().into_owned()],
            env: environment::without_submitter(&job, job.script_variables()),
            cwd: job.layout.work_dir.clone(),
            purpose: Purpose::Work,
            input: false,
            stdout: "stdout.txt".to_owned(),
            stderr: stderr.to_owned(),
        }
    });
    LaunchPlan {
        tasks: script.into_iter().collect(),
        preflight: Preflight::default(),
    }
}

impl Job<'_> {
    /// What the shim of the script needs, and the variables that take precedence over the
    /// submitter's.
    ///
    /// The interpreter is started directly, so the script need not be on a file system that allows
    /// execution.
    pub(crate) fn script(&self, settings: &SlurmSettings) -> (SlurmTask, Environment) {
        let mut argv = interpreter(&settings.script);
        let path = self.layout.script_path();
        argv.push(path.as_os_str().as_encoded_bytes().to_vec());
        argv.extend(settings.arguments.iter().map(|word| word.to_vec()));
        let given = settings.environment.iter().map(|entry| &entry[..]);
        let is_login = settings.login_environment;
        let (task, env) = environment::compose(self, given, is_login, self.script_variables());
        let task = SlurmTask {
            is_script: true,
            argv,
            directory: settings.directory.clone().into_bytes(),
            files: self.script_files(settings),
            ..task
        };
        (task, env)
    }

    /// The plan of a step's task, and what its shim needs in addition.
    pub(crate) fn step(&self, step: &StepTask<'_>) -> (TaskPlan, SlurmTask) {
        let start = step.start;
        let given = start.environment.iter().map(|entry| &entry[..]);
        let (task, env) = environment::compose(self, given, false, self.step_variables(step));
        let directory = if start.directory.is_empty() {
            self.layout.work_dir.to_string().into_bytes()
        } else {
            start.directory.to_vec()
        };
        let (node_index, rank) = step.in_whole(variables::Position::of(step).node, step.rank);
        let fields = Fields {
            node_index,
            rank,
            step: Some(step.number),
            ..self.fields()
        };
        let stdout = path(&start.output, &fields);
        let truncated = self.layout.state_dir.join(TRUNCATED);
        let stderr = path(&start.error, &fields).or_else(|| stdout.clone());
        let base = UserPath::from(OsStr::from_bytes(&directory));
        let log_of = |file: &Option<UserPath>| self.log_of(&base.join(file.clone()?));
        let files = StreamFiles {
            directory: directory.clone(),
            stdin: None,
            logs: [log_of(&stdout), log_of(&stderr)],
            stderr,
            stdout,
            append: start.append,
            truncated: Some(truncated.join(step.number.to_string())),
        };
        let plan = TaskPlan {
            name: step.name.clone(),
            argv: vec![start.name.replace('\0', "")],
            env,
            cwd: self.layout.work_dir.clone(),
            purpose: Purpose::Remote,
            input: step.input,
            stdout: String::new(),
            stderr: String::new(),
        };
        let task = SlurmTask {
            argv: start.command.iter().map(|word| word.to_vec()).collect(),
            directory,
            files,
            claimed_kills: Some(self.layout.state_dir.join(CLAIMED_KILLS)),
            ..task
        };
        (plan, task)
    }

    /// The log that mirrors this file, if it is an output file of the script on this node. submitit
    /// gives the first task of its step the script's files.
    fn log_of(&self, file: &UserPath) -> Option<PathBuf> {
        let settings = settings_of(self.assignment)?;
        let has_script = self.layout.node_index == 0 && has_script(settings);
        if !has_script || file.starts_with(Path::new("/dev")) {
            return None;
        }
        let files = self.script_files(settings);
        let logs = [(files.stdout, "stdout.txt"), (files.stderr, "stderr.txt")];
        let (_, name) = logs.iter().find(|(own, _)| own.as_ref() == Some(file))?;
        Some(self.layout.spool(name))
    }

    fn script_files(&self, settings: &SlurmSettings) -> StreamFiles {
        let fields = self.fields();
        let output = file_pattern::or_default(&settings.output, fields.array.is_some());
        // Absolute, so that two spellings of one file are more often equal.
        let directory = UserPath::from(&settings.directory);
        let whole = |pattern| path(pattern, &fields).map(|path| directory.join(path));
        StreamFiles {
            directory: settings.directory.clone().into_bytes(),
            stdin: whole(&settings.input),
            stdout: whole(output),
            stderr: whole(&settings.error).or_else(|| whole(output)),
            logs: Default::default(),
            append: settings.append,
            truncated: None,
        }
    }

    fn fields(&self) -> Fields<'_> {
        let array = self.array();
        Fields {
            job: self.assignment.number,
            name: self.name(),
            user: self.user_name(),
            array: array.map(|(number, index, _)| (number, index)),
            node: &self.layout.node,
            ..Fields::default()
        }
    }

    fn name(&self) -> &str {
        let spec = self.assignment.spec.as_ref();
        let name = spec.map(|spec| spec.display_name.as_str());
        let name = name.filter(|name| !name.is_empty());
        name.unwrap_or_else(|| last_segment(&self.assignment.job))
    }

    /// The job's owner, whom clients show too. Its tasks may run under another account.
    fn user_name(&self) -> &str {
        match last_segment(&self.assignment.user) {
            "" => &self.layout.user.name,
            name => name,
        }
    }

    /// The array's number, the job's index and all indexes.
    fn array(&self) -> Option<(u32, u32, ArrayIndexes)> {
        let member = self.assignment.array.as_ref();
        let member = member.filter(|member| member.set.is_empty())?;
        let indexes = ArrayIndexes::of(self.assignment.spec.as_ref()?, member);
        let number = array_number(self.assignment.number, member);
        Some((number, indexes.nth(member.index)?, indexes))
    }
}

fn path(pattern: &str, fields: &Fields<'_>) -> Option<UserPath> {
    (!pattern.is_empty()).then(|| file_pattern::expand(pattern, fields).into())
}

/// The program in a script's `#!` line and its argument. As for the kernel, the rest of the line is
/// one word.
fn interpreter(script: &[u8]) -> Vec<Vec<u8>> {
    let line = script.split(|byte| matches!(byte, b'\n' | 0)).next();
    let line = line.and_then(|line| line.strip_prefix(b"#!"));
    let line = line.unwrap_or_default().trim_ascii();
    if line.is_empty() {
        return vec![b"/bin/sh".to_vec()];
    }
    let words = line.splitn(2, u8::is_ascii_whitespace);
    words.map(|word| word.trim_ascii().to_vec()).collect()
}
