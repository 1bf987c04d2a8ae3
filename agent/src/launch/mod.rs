//! Plans what a node runs for an attempt: the job preparation and the tasks of the toolkit.
//!
//! Pure but for [`preflight`]: the same assignment gives the same plan, whoever asks and however often, so that a restarted
//! agent finds its tasks again by name. One file per toolkit. A launcher must never look at the disk or the network:
//! what it needs to know of the node comes in [`Facts`], and what has to be true of the disk goes out as [`Preflight`].
//!
//! # How command lines are read
//! Batch AI's users write command lines for a shell, and so they are: the command of the custom toolkit and of the job
//! preparation goes to `bash -c` as it is. Python toolkits run `INTERPRETER SCRIPT ARGS` under `bash -c` too, where the
//! interpreter and the script (after `$NAME` expansion) are quoted and the arguments are not: quotes group words,
//! `$NAME` expands, an undefined variable is nothing. Line breaks between arguments are spaces, because a job file may
//! spread a long command over several lines.

mod caffe;
mod caffe2;
mod chainer;
mod cntk;
mod custom;
mod custom_mpi;
mod horovod;
pub(crate) mod mpi;
mod preflight;
mod preparation;
mod pytorch;
mod shares;
mod shell;
mod shm;
mod tensorflow;
mod torchrun;
mod visit;

use std::path::PathBuf;

use trainyard_proto::v1::{Assignment, Endpoint, JobSpec};
use trainyard_shared::job::toolkit::Toolkit;

use crate::container::Container;
use crate::environment::{Environment, expand, for_shell};
use crate::layout::{Facts, Layout, Mpi};
use crate::os::confinement::Confinement;
use crate::os::controllers::Bound;
use crate::os::network::host_port;
use crate::paths::UserPath;
use crate::sandbox::Sandbox;
use crate::shim::{COPY_DEADLINE_MS, KILL_DEADLINE_MS, Stream, TaskSpec};

use mpi::Ranks;
pub(crate) use preflight::PreflightRequest;
pub use preflight::{Preflight, default_python};
pub use preparation::preparation;
use shares::{share_of, spread};
pub(crate) use shm::wanted as wanted_shm;
pub(crate) use visit::{program_of, visit, words};

/// File of a task's stdout in its own directory, if it is not for the stdouterr directory.
pub(crate) const PRIVATE_STDOUT: &str = "stdout";
/// See [`PRIVATE_STDOUT`].
pub(crate) const PRIVATE_STDERR: &str = "stderr";

/// What the end of a task means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The node's part of the job has ended when all such tasks have. The first that fails, fails the job.
    Work,
    /// As work; but once the master has ended it only gets a while to finish, and is then ended without blame.
    Follower,
    /// Runs for as long as the job: a parameter server. If it fails, the job fails.
    Service,
    /// Asked for by a process of the job, on this or another node: its end is that one's business.
    Remote,
    /// Run by a person, and of no account for the job.
    Visit,
}

/// One process to start on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskPlan {
    /// Unique on the node, and the same whenever it is planned again.
    pub name: String,
    /// Which of the attempt's nodes it runs on.
    pub node_index: usize,
    /// Program, absolute, and its arguments.
    pub argv: Vec<String>,
    /// The whole environment.
    pub env: Environment,
    /// Working directory: the scratch directory of the job, unless it names another.
    pub cwd: UserPath,
    /// What its end means.
    pub purpose: Purpose,
    /// Whether somebody writes its stdin.
    pub input: bool,
    /// Name of the file of its stdout in the stdouterr directory. Empty: what it writes is not for the user and lies in the
    /// task's own directory.
    pub stdout: String,
    /// Name of the file of its stderr, likewise.
    pub stderr: String,
}

/// All that this node runs once every node is prepared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchPlan {
    /// The tasks; none: this node has nothing to run.
    pub tasks: Vec<TaskPlan>,
    /// What must be true before they start.
    pub preflight: Preflight,
}

/// What a [`TaskSpec`] needs beyond the plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecOptions {
    /// See [`TaskSpec::lease_file`].
    pub lease_file: Option<PathBuf>,
    /// See [`TaskSpec::stop_grace_ms`].
    pub stop_grace_ms: u64,
    /// See [`TaskSpec::container`].
    pub container: Option<Container>,
    /// See [`TaskSpec::bounds`].
    pub bounds: Vec<Bound>,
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
                share: Some(layout.stdouterr_dir.join(name)),
            },
        };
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
            copy_as: layout.user.credentials.clone(),
            stdout: stream(&self.stdout, PRIVATE_STDOUT),
            stderr: stream(&self.stderr, PRIVATE_STDERR),
            group,
            bounds: options.bounds.clone(),
            lease_file: options.lease_file.clone(),
            attempt: layout.attempt,
            stop_grace_ms: options.stop_grace_ms,
            stop_signal: None,
            warning: None,
            signal_file: None,
            copy_deadline_ms: COPY_DEADLINE_MS,
            sandbox: options.sandbox.clone(),
            lingers: false,
            has_ranks: false,
            terminal: None,
            attendant: None,
            kill_deadline_ms: KILL_DEADLINE_MS,
        }
    }
}

/// Plans the tasks of this node.
///
/// # Errors
/// The job has a toolkit that this agent does not launch, or a setting that cannot be used; the field is named.
pub fn plan(
    assignment: &Assignment,
    layout: &Layout,
    facts: &Facts,
) -> Result<LaunchPlan, LaunchError> {
    let spec = spec_of(assignment)?;
    let context = Context {
        assignment,
        layout,
        facts,
    };
    let mut plan = match Toolkit::of(spec)
        .map_err(|error| LaunchError::new("job", error.to_string()))?
    {
        Toolkit::Custom => custom::plan(&context, settings(&spec.custom_toolkit_settings)?),
        Toolkit::PyTorch if mpi::torch_count(spec).is_some() => mpi::plan(
            &context,
            pytorch::ranks(&context, settings(&spec.py_torch_settings)?)?,
        ),
        Toolkit::PyTorch => pytorch::plan(&context, settings(&spec.py_torch_settings)?),
        Toolkit::Torchrun => torchrun::plan(&context, settings(&spec.torchrun_settings)?),
        Toolkit::TensorFlow => tensorflow::plan(&context, settings(&spec.tensor_flow_settings)?),
        Toolkit::Caffe2 => caffe2::plan(&context, settings(&spec.caffe2_settings)?),
        Toolkit::Cntk => mpi::plan(
            &context,
            cntk::ranks(&context, settings(&spec.cntk_settings)?)?,
        ),
        Toolkit::Caffe => mpi::plan(
            &context,
            caffe::ranks(&context, settings(&spec.caffe_settings)?)?,
        ),
        Toolkit::Chainer => mpi::plan(
            &context,
            chainer::ranks(&context, settings(&spec.chainer_settings)?)?,
        ),
        Toolkit::Horovod => horovod::plan(&context, settings(&spec.horovod_settings)?),
        Toolkit::CustomMpi => mpi::plan(
            &context,
            custom_mpi::ranks(settings(&spec.custom_mpi_settings)?)?,
        ),
    }?;
    if assignment.image.is_empty() {
        plan.preflight.shm_bytes = shm::wanted(spec)?;
    }
    plan.preflight.directory =
        (!spec.working_directory.is_empty()).then(|| layout.work_dir.clone());
    Ok(plan)
}

fn settings<S>(settings: &Option<S>) -> Result<&S, LaunchError> {
    settings
        .as_ref()
        .ok_or_else(|| LaunchError::new("job", "its toolkit has no settings"))
}

/// The tasks of this node as far as they can be told before the nodes have met: names, files and purposes are right, ports and
/// what depends on the node's software are not.
#[must_use]
pub fn foreseen(assignment: &Assignment, layout: &Layout, facts: &Facts) -> Vec<TaskPlan> {
    let mut assumed = assignment.clone();
    assumed.rendezvous_port = assumed.rendezvous_port.max(1);
    assumed
        .endpoints
        .resize(assumed.nodes.len(), Endpoint::default());
    for endpoint in &mut assumed.endpoints {
        endpoint.port = endpoint.port.max(1);
    }
    let facts = Facts {
        mpi: Some(Mpi::OpenMpi),
        ..facts.clone()
    };
    // Whether it can be launched at all is judged when it is due.
    plan(&assumed, layout, &facts).map_or_else(|_| Vec::new(), |plan| plan.tasks)
}

/// How many ports of a node the tasks listen on: consecutive ones, found free before the launch.
#[must_use]
pub fn ports(assignment: &Assignment, node: usize) -> u16 {
    let Some(spec) = &assignment.spec else {
        return 0;
    };
    if let Some(settings) = &spec.tensor_flow_settings {
        return tensorflow::ports(settings, assignment, node);
    }
    let meet = spec.torchrun_settings.is_some()
        || (spec.py_torch_settings.is_some() && mpi::torch_count(spec).is_none());
    u16::from(meet && node == 0)
}

/// A command that another process of the job asked for.
#[must_use]
pub(crate) fn remote(
    assignment: &Assignment,
    layout: &Layout,
    name: String,
    command: String,
    input: bool,
) -> TaskPlan {
    let mut env = layout.task_environment(&[]);
    if mpi::by_gloo(assignment) {
        env.extend([horovod::node_function(&env)]);
    }
    TaskPlan {
        name,
        node_index: layout.node_index,
        argv: shell::bash(command),
        env,
        cwd: layout.work_dir.clone(),
        purpose: Purpose::Remote,
        input,
        stdout: String::new(),
        stderr: String::new(),
    }
}

/// Names of the files that tasks write.
pub fn files<'p>(tasks: impl IntoIterator<Item = &'p TaskPlan>) -> impl Iterator<Item = String> {
    tasks
        .into_iter()
        .flat_map(|task| [task.stdout.clone(), task.stderr.clone()])
        .filter(|name| !name.is_empty())
}

/// A job that cannot be launched as it is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {message}")]
pub struct LaunchError {
    /// Field of the job file.
    pub field: String,
    /// What is wrong, and what to do.
    pub message: String,
}

impl LaunchError {
    fn new(field: &str, message: impl Into<String>) -> Self {
        Self {
            field: field.to_owned(),
            message: message.into(),
        }
    }
}

fn spec_of(assignment: &Assignment) -> Result<&JobSpec, LaunchError> {
    assignment
        .spec
        .as_ref()
        .ok_or_else(|| LaunchError::new("spec", "is missing from the assignment"))
}

/// What every launcher looks at.
struct Context<'a> {
    assignment: &'a Assignment,
    layout: &'a Layout,
    facts: &'a Facts,
}

impl Context<'_> {
    /// Host and port where the tasks meet.
    fn rendezvous(&self) -> Result<(String, u16), LaunchError> {
        let port = match self.assignment.rendezvous_port {
            0 => self.facts.rendezvous_port,
            port => u16::try_from(port).unwrap_or(0),
        };
        let master = self
            .assignment
            .nodes
            .first()
            .map(|node| node.address.clone())
            .unwrap_or_default();
        if port == 0 || master.is_empty() {
            return Err(LaunchError::new(
                "rendezvousPort",
                "the tasks need a port of the first node to meet at, and the assignment has none",
            ));
        }
        Ok((master, port))
    }

    /// Address of a node, and the first port that was free there.
    fn port_of(&self, index: usize) -> Result<(String, u16), LaunchError> {
        if self.assignment.nodes.len() == 1 {
            return self.rendezvous();
        }
        let address = self
            .assignment
            .nodes
            .get(index)
            .map(|node| node.address.clone());
        let port = self
            .assignment
            .endpoints
            .get(index)
            .and_then(|endpoint| u16::try_from(endpoint.port).ok());
        match (address, port) {
            (Some(address), Some(port)) if port > 0 => Ok((address, port)),
            _ => Err(LaunchError::new(
                "endpoints",
                "the tasks need ports of every node, and the assignment has none; upgrade the schedulers",
            )),
        }
    }

    /// Variables of the successor of Batch AI that name the meeting point.
    fn master_variable(&self) -> Option<(&'static str, String)> {
        let (master, port) = self.rendezvous().ok()?;
        Some(("AZ_BATCH_MASTER_NODE", host_port(&master, port)))
    }

    /// Address of this node.
    fn address(&self) -> String {
        let own = self.assignment.nodes.get(self.layout.node_index);
        own.map(|node| node.address.clone()).unwrap_or_default()
    }

    fn gpus(&self) -> &[u32] {
        &self.layout.gpus
    }

    /// A task with the common parts filled in; `suffix` makes the file names.
    fn task(&self, name: String, command: String, suffix: &str, env: Environment) -> TaskPlan {
        TaskPlan {
            name,
            node_index: self.layout.node_index,
            argv: shell::bash(command),
            env,
            cwd: self.layout.work_dir.clone(),
            purpose: Purpose::Work,
            stdout: format!("stdout{suffix}.txt"),
            stderr: format!("stderr{suffix}.txt"),
            input: false,
        }
    }

    /// A Python script in every rank of `mpirun`: names are expanded on each rank's own node.
    fn python_ranks(
        &self,
        key: &str,
        script: &str,
        interpreter: &str,
        arguments: &str,
        count: u32,
    ) -> Result<Ranks, LaunchError> {
        let env = self.layout.task_environment(&[]);
        let python = self.python(key, script, interpreter, &env)?;
        let interpreter = match interpreter.trim() {
            "" => python.interpreter.as_str(),
            written => written,
        };
        let words = [interpreter, script].map(for_shell).join(" ");
        Ok(Ranks {
            count,
            command: format!("{words} {}", shell::arguments(arguments))
                .trim_end()
                .to_owned(),
            preflight: python.preflight(&env, self.layout),
        })
    }

    /// A toolkit's own program in every rank, with the file that it is told by its first argument.
    fn program_ranks(
        &self,
        field: &str,
        program: &str,
        option: &str,
        file: &str,
        arguments: &str,
        count: u32,
    ) -> Result<Ranks, LaunchError> {
        let env = self.layout.task_environment(&[]);
        let path = expand(file, &env);
        if path.trim().is_empty() {
            let message = format!("`{file}` is empty after expansion; name the file");
            return Err(LaunchError::new(field, message));
        }
        let command = format!(
            "{program} {option}{} {}",
            for_shell(file),
            shell::arguments(arguments)
        );
        Ok(Ranks {
            count,
            command: command.trim_end().to_owned(),
            preflight: Preflight {
                files: vec![(field.to_owned(), UserPath::from(path))],
                programs: vec![(field.to_owned(), program.to_owned())],
                shm_bytes: None,
                path: env.get("PATH").cloned().unwrap_or_default(),
                cwd: self.layout.work_dir.clone(),
                directory: None,
            },
        })
    }

    /// Interpreter and script of a Python toolkit, expanded for a task.
    fn python<'s>(
        &self,
        key: &'s str,
        script: &str,
        interpreter: &str,
        env: &Environment,
    ) -> Result<Python<'s>, LaunchError> {
        let field = format!("{key}.pythonScriptFilePath");
        let expanded = expand(script, env);
        if expanded.trim().is_empty() {
            return Err(LaunchError::new(
                &field,
                format!("`{script}` is empty after expansion; name the script"),
            ));
        }
        let chosen = expand(interpreter, env);
        let interpreter = if chosen.trim().is_empty() {
            self.facts.default_python.clone()
        } else {
            chosen
        };
        Ok(Python {
            key,
            script: expanded,
            interpreter,
        })
    }
}

/// Interpreter and script.
struct Python<'a> {
    key: &'a str,
    script: String,
    interpreter: String,
}

impl Python<'_> {
    fn preflight(&self, env: &Environment, layout: &Layout) -> Preflight {
        Preflight {
            files: vec![(
                format!("{}.pythonScriptFilePath", self.key),
                UserPath::from(&self.script),
            )],
            programs: vec![(
                format!("{}.pythonInterpreterPath", self.key),
                self.interpreter.clone(),
            )],
            shm_bytes: None,
            path: env.get("PATH").cloned().unwrap_or_default(),
            cwd: layout.work_dir.clone(),
            directory: None,
        }
    }
}

#[cfg(test)]
mod tests;
