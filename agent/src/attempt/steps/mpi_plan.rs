//! Decides whether a step has MPI servers, and plans the one on this node. Pure.

use trainyard_proto::v1::{Assignment, StepMpi, StepPlan, StepStart};
use trainyard_shared::job::steps::{INDEPENDENT_TASKS, MPI_DEFAULT_VARIABLE, mpi_named};

use super::task_names::server_name;
use crate::attempt::remote_run::PlannedTask;
use crate::launch::slurm::settings_of;
use crate::launch::{PRIVATE_STDERR, PRIVATE_STDOUT};
use crate::layout::environment::Environment;
use crate::layout::{Layout, last_segment};
use crate::process::mpi::task::{NEVER_INHERITED, TaskMpi};
use crate::process::mpi::world::{self, Paths, World};
use crate::process::shim::{Stream, TaskSpec};

/// Settings of `libpmix` that need no shared memory, MUNGE or zlib, so that another version in a
/// container can connect.
const PMIX_SETTINGS: [(&str, &str); 3] = [
    ("PMIX_MCA_gds", "hash"),
    ("PMIX_MCA_psec", "native"),
    ("PMIX_MCA_preg", "^compress"),
];

/// What the step requests, or else the job's default.
pub(super) fn interface(assignment: &Assignment, start: &StepStart) -> StepMpi {
    let of_job = || {
        mpi_named(
            settings_of(assignment)?
                .variables
                .get(MPI_DEFAULT_VARIABLE)?,
        )
    };
    match start.mpi() {
        StepMpi::Unspecified => of_job().unwrap_or(StepMpi::None),
        chosen => chosen,
    }
}

pub(super) fn has_server(plan: &StepPlan) -> bool {
    matches!(plan.mpi(), StepMpi::Pmi2 | StepMpi::Pmix)
}

/// Whether an MPI program would fall apart in this step, although the user has not asked for that.
pub(super) fn refuses_mpi(start: &StepStart, plan: &StepPlan) -> bool {
    if start.heterogeneous.is_some() {
        return !start
            .environment
            .iter()
            .any(|entry| entry == INDEPENDENT_TASKS);
    }
    start.mpi() == StepMpi::Unspecified && !has_server(plan) && plan.task_nodes.len() > 1
}

/// Tells this node's tasks what to do about MPI, and returns their server if they have one. It
/// always runs on the host.
pub(crate) fn plan_mpi(
    assignment: &Assignment,
    layout: &Layout,
    start: &StepStart,
    plan: &StepPlan,
    tasks: &mut [PlannedTask],
) -> Option<TaskSpec> {
    let paths = Paths::of(&layout.job_root, plan.number);
    for PlannedTask { rank, spec, .. } in tasks.iter_mut() {
        let task = spec.slurm.as_mut()?;
        task.environment.retain(|entry| {
            !NEVER_INHERITED
                .iter()
                .any(|name| entry.starts_with(name.as_bytes()))
        });
        task.mpi = if has_server(plan) {
            Some(TaskMpi::Connect(paths.task_socket(), *rank))
        } else {
            let is_heterogeneous = start.heterogeneous.is_some();
            (*rank == 0 && refuses_mpi(start, plan)).then_some(TaskMpi::Refuse { is_heterogeneous })
        };
    }
    let task = &tasks.first().filter(|_| has_server(plan))?.spec;
    let world = serde_json::to_string(&world(assignment, start, plan, paths)).ok()?;
    let given = task.slurm.iter().flat_map(|task| &task.environment);
    let given = given.filter_map(|entry| str::from_utf8(entry).ok()?.split_once('='));
    let env: Environment = PMIX_SETTINGS
        .into_iter()
        .chain(given.filter(|(name, _)| name.starts_with("PMIX_MCA_")))
        .chain([(world::VARIABLE, world.as_str())])
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let name = server_name(plan.number);
    let stream = |file| Stream {
        spool: layout.task_dir(&name).join(file),
        share: None,
    };
    let mut server = TaskSpec {
        dir: layout.task_dir(&name),
        argv: vec!["/proc/self/exe".to_owned(), "mpi".to_owned()],
        env,
        cwd: "/".into(),
        slurm: None,
        container: None,
        detaches: false,
        stdout: stream(PRIVATE_STDOUT),
        stderr: stream(PRIVATE_STDERR),
        group: task
            .group
            .as_ref()
            .map(|group| sibling(group, &task.name, &name)),
        // The job's signals are not for it.
        warning: None,
        signal_file: None,
        name,
        ..task.clone()
    };
    server.sandbox.mount_paths.clear();
    server.sandbox.snapshot = None;
    Some(server)
}

/// The name of a task's cgroup ends with that of the task.
fn sibling(group: &std::path::Path, task: &str, other: &str) -> std::path::PathBuf {
    [group.to_string_lossy().trim_end_matches(task), other]
        .concat()
        .into()
}

fn world(assignment: &Assignment, start: &StepStart, plan: &StepPlan, paths: Paths) -> World {
    let mut nodes = plan.task_nodes.clone();
    nodes.sort_unstable();
    nodes.dedup();
    let position = |node: &u32| nodes.partition_point(|other| other < node) as u32;
    let members = nodes
        .iter()
        .filter_map(|index| assignment.nodes.get(*index as usize));
    World {
        name: format!("{}.{}.{}", assignment.number, plan.number, start.id),
        nodes: members
            .map(|member| last_segment(&member.node).to_owned())
            .collect(),
        task_nodes: plan.task_nodes.iter().map(position).collect(),
        node: position(&assignment.node_index),
        has_pmix: plan.mpi() == StepMpi::Pmix,
        paths,
    }
}
