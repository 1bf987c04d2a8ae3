//! Plans everything that runs under `mpirun`: the number of processes, their nodes and their
//! commands.
//!
//! `mpirun` runs on the first node and starts its daemons on the other nodes with `trainyard-run`
//! (see [`crate::attempt::remote_run`]). The variables of [`Layout::environment`] configure this
//! for every supported MPI, even if the job calls `mpirun` itself. Each daemon has the environment
//! variables of its own node and passes them to its ranks, so `$AZ_BATCHAI_...` is correct in every
//! rank. A rank's command is therefore interpreted by a shell on its node, not before `mpirun`
//! starts.

use trainyard_proto::v1::{Assignment, JobSpec};

use super::context::Context;
use super::distribution::spread;
use super::error::LaunchError;
use super::preflight::Preflight;
use super::shell;
use super::task_plan::{LaunchPlan, Purpose, TaskPlan};
use crate::layout::environment::{Environment, quote};
use crate::layout::{Layout, Mpi};

/// Variable by which a user says which MPI it is.
const OVERRIDE: &str = "TRAINYARD_MPI";

/// Prefix of the variables in which a node's MPI daemon keeps that node's values of the job's
/// `OMPI_*` variables.
const SAVED: &str = "TRAINYARD_SAVED_";

/// What each rank does first: it goes where tasks of the job are at home, and says which one it is
/// in Batch AI's word.
const PRELUDE: &str = "cd \"$AZ_BATCHAI_JOB_TEMP\" || exit; \
                       export AZ_BATCHAI_TASK_INDEX=${OMPI_COMM_WORLD_RANK:-$PMI_RANK}; ";

impl Mpi {
    /// The program's name where several MPIs are installed side by side, as Debian has them.
    fn program(self) -> Option<&'static str> {
        match self {
            Mpi::OpenMpi => Some("mpirun.openmpi"),
            Mpi::Mpich => Some("mpirun.mpich"),
            Mpi::Intel => None,
        }
    }

    /// The words before the program. `hosts` is a file for Open MPI, and a list for the others.
    fn arguments(self, count: &str, hosts: &str) -> Vec<String> {
        let words: &[&str] = match self {
            // Ranks have threads of their own: binding each to a core, the default, would starve
            // them.
            Mpi::OpenMpi => &[
                "--hostfile",
                hosts,
                "-np",
                count,
                "--map-by",
                "slot",
                "--bind-to",
                "none",
            ],
            // Without `-genvnone` every rank gets the first node's variables.
            Mpi::Mpich | Mpi::Intel => &["-genvnone", "-hosts", hosts, "-n", count],
        };
        let words = words.iter().chain(&["-wdir", "/"]);
        words.map(|&word| word.to_owned()).collect()
    }
}

/// The processes of a job under `mpirun`.
pub(super) struct Ranks {
    /// How many; 0: one for each node.
    pub(super) count: u32,
    /// What each does, for a shell on its node.
    pub(super) command: String,
    /// What must be there on every node.
    pub(super) preflight: Preflight,
}

/// Plans `mpirun` on the first node. A toolkit that needs no MPI for a single process runs it
/// alone.
pub(super) fn plan(context: &Context<'_>, ranks: Ranks) -> Result<LaunchPlan, LaunchError> {
    let Ranks {
        count,
        command,
        preflight,
    } = ranks;
    let mut plan = LaunchPlan {
        tasks: Vec::new(),
        preflight,
    };
    if context.layout.node_index != 0 {
        return Ok(plan);
    }
    let env = context.layout.task_environment(&[]);
    let command = if uses_mpirun(context.assignment) {
        let mpi = match env.get(OVERRIDE) {
            Some(name) => Mpi::named(name).ok_or_else(|| {
                let message = format!("{OVERRIDE} is `{name}`; use openmpi, mpich or intel");
                LaunchError::new("environmentVariables", message)
            }),
            None => context.facts.mpi.ok_or_else(|| {
                LaunchError::new(
                    "mpirun",
                    "the MPI implementation must be known before the launch",
                )
            }),
        }?;
        let (count, hosts) = hosts(context, count);
        let prelude = at_home(PRELUDE, context.layout);
        let restore: String = forwarded_names(context.assignment)
            .map(|name| format!("export {name}=\"${{{SAVED}{name}-${name}}}\"; "))
            .collect();
        let rank = format!("{prelude}{restore}{command}");
        let (preparation, hosts) = match mpi {
            Mpi::OpenMpi => {
                let file = context.layout.rank_hostfile().display().to_string();
                (format!("{} && exec ", write_hostfile(&hosts, &file)), file)
            }
            Mpi::Mpich | Mpi::Intel => (String::new(), counted(&hosts)),
        };
        let arguments = mpi.arguments(&count.to_string(), &hosts);
        let mut words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        words.extend([shell::BASH, "-c", &rank]);
        let chosen = mpi.program().filter(|_| env.contains_key(OVERRIDE));
        let program = match chosen {
            Some(name) => format!("\"$(command -v {name} || echo mpirun)\""),
            None => "mpirun".to_owned(),
        };
        format!("{preparation}{program} {}", shell::command(&words, ""))
    } else {
        command
    };
    plan.tasks
        .push(context.task("main".to_owned(), command, "", env));
    Ok(plan)
}

/// The command that writes a host file for Open MPI. `--host` is no alternative: with it, Open MPI
/// 5.0.7 finds no slots on the local node if an address names that node.
fn write_hostfile(hosts: &[(String, usize)], file: &str) -> String {
    // Agents can share a host, and Open MPI refuses two lines for one.
    let mut slots: Vec<(&str, usize)> = Vec::new();
    for (host, count) in hosts {
        match slots.iter_mut().find(|(known, _)| known == host) {
            Some((_, sum)) => *sum += count,
            None => slots.push((host, *count)),
        }
    }
    let lines: String = slots
        .iter()
        .map(|(host, count)| format!(" {}", quote(&format!("{host} slots={count}"))))
        .collect();
    format!("printf '%s\\n'{lines} >{}", quote(file))
}

/// The words that bring a rank to its directory, where the job names one.
pub(super) fn at_home(prelude: &str, layout: &Layout) -> String {
    if layout.work_dir == layout.job_root {
        prelude.to_owned()
    } else {
        prelude.replace("$AZ_BATCHAI_JOB_TEMP", "$AZ_BATCHAI_JOB_WORK_DIR")
    }
}

/// The job's environment variables that Open MPI overwrites in every rank with the first node's
/// values. The names are safe as shell text.
fn forwarded_names(assignment: &Assignment) -> impl Iterator<Item = &str> {
    let spec = assignment.spec.iter();
    spec.flat_map(|spec| &spec.environment_variables)
        .map(|variable| variable.name.as_str())
        .filter(|name| name.starts_with("OMPI_"))
        .filter(|name| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
}

/// Copies of those variables for an MPI daemon, from which its ranks restore the values of their
/// own node.
pub(super) fn saved_parameters(assignment: &Assignment, env: &Environment) -> Environment {
    forwarded_names(assignment)
        .filter_map(|name| Some((format!("{SAVED}{name}"), env.get(name)?.clone())))
        .collect()
}

/// `HOST:COUNT,...`.
pub(super) fn counted(hosts: &[(String, usize)]) -> String {
    let words = hosts.iter().map(|(host, count)| format!("{host}:{count}"));
    words.collect::<Vec<_>>().join(",")
}

/// How many processes there are (`asked`; 0: one for each node), and how many on which host, in
/// even blocks.
pub(super) fn hosts(context: &Context<'_>, asked: u32) -> (usize, Vec<(String, usize)>) {
    let nodes = &context.assignment.nodes;
    let processes = if asked == 0 {
        nodes.len()
    } else {
        asked as usize
    };
    let hosts = nodes
        .iter()
        .enumerate()
        .map(|(index, node)| {
            let count = spread(index, nodes.len(), processes).len();
            (node.address.clone(), count)
        })
        .filter(|(_, count)| *count > 0)
        .collect();
    (processes, hosts)
}

/// Whether the job needs `mpirun`.
pub(super) fn uses_mpirun(assignment: &Assignment) -> bool {
    let Some(spec) = &assignment.spec else {
        return false;
    };
    let several = |count: u32| match count {
        0 => assignment.nodes.len() > 1,
        count => count > 1,
    };
    (spec.horovod_settings.is_some() && !by_gloo(assignment))
        || spec.chainer_settings.is_some()
        || spec.custom_mpi_settings.is_some()
        || spec
            .cntk_settings
            .as_ref()
            .is_some_and(|s| several(s.process_count))
        || spec
            .caffe_settings
            .as_ref()
            .is_some_and(|s| several(s.process_count))
        || spec.py_torch_settings.as_ref().is_some_and(|s| {
            s.communication_backend.eq_ignore_ascii_case("mpi") && several(s.process_count)
        })
}

/// Whether a job of Horovod wants no MPI.
pub(super) fn by_gloo(assignment: &Assignment) -> bool {
    let spec = assignment.spec.as_ref();
    spec.is_some_and(|spec| {
        let mut variables = spec.environment_variables.iter();
        variables.any(|v| v.name == "HOROVOD_CONTROLLER" && v.value.eq_ignore_ascii_case("gloo"))
    })
}

/// A task that asks the job's own `mpirun` who wrote it, where the launch depends on that. It runs
/// as all tasks do: the job's preparation, user and container decide which `mpirun` there is.
#[must_use]
pub(crate) fn question(assignment: &Assignment, layout: &Layout) -> Option<TaskPlan> {
    let env = layout.task_environment(&[]);
    let open = layout.node_index == 0 && uses_mpirun(assignment) && !env.contains_key(OVERRIDE);
    open.then(|| TaskPlan {
        name: "mpi-version".to_owned(),
        argv: shell::bash("mpirun --version".to_owned()),
        env,
        cwd: (&layout.job_root).into(),
        purpose: Purpose::Work,
        stdout: String::new(),
        stderr: String::new(),
        input: false,
    })
}

/// What came of the question.
///
/// # Errors
/// There is no `mpirun`, or none that we know.
pub(crate) fn answered(
    question: &TaskPlan,
    exit_code: i32,
    text: &str,
) -> Result<Mpi, LaunchError> {
    const NOT_FOUND: i32 = 127;
    if exit_code == NOT_FOUND {
        let path = question.env.get("PATH").map_or("", String::as_str);
        return Err(LaunchError::new(
            "mpirun",
            format!(
                "there is no mpirun on the job's PATH ({path}); install Open MPI, MPICH or Intel MPI on the nodes or in the image, or \
                 set PATH in environmentVariables"
            ),
        ));
    }
    Mpi::of_version(text).ok_or_else(|| {
        let said = text.lines().next().unwrap_or("nothing");
        LaunchError::new(
            "mpirun",
            format!(
                "`mpirun --version` exited with status {exit_code} and printed `{said}`, which is not a known MPI implementation; set \
                 {OVERRIDE} to openmpi, mpich or intel in environmentVariables"
            ),
        )
    })
}

/// Processes that the job wants; 0: one for each node. `None`: not a toolkit of processes under
/// MPI.
pub(super) fn torch_count(spec: &JobSpec) -> Option<u32> {
    let settings = spec.py_torch_settings.as_ref()?;
    settings
        .communication_backend
        .eq_ignore_ascii_case("mpi")
        .then_some(settings.process_count)
}
