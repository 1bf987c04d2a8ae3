//! Plans what a node runs for an attempt: the job preparation and the tasks of the toolkit, with
//! one file per toolkit.
//!
//! Pure except for [`preflight`]: the same assignment always gives the same plan, so a restarted
//! agent finds its tasks by name. A launcher must never access the disk or the network. It gets
//! what it needs to know about the node in [`NodeFacts`], and returns its requirements on the disk
//! as a [`Preflight`].
//!
//! # How command lines are interpreted
//! Batch AI's users write command lines for a shell. The command of the custom toolkit and of the
//! job preparation is passed unchanged to `bash -c`. Python toolkits also run
//! `INTERPRETER SCRIPT ARGS` under `bash -c`. The interpreter and the script are quoted after
//! `$NAME` expansion, and the arguments are not: quotes group words, `$NAME` expands, and an
//! undefined variable is empty. Line breaks between arguments count as spaces, because a job file
//! may spread a long command over several lines.

mod caffe;
mod caffe2;
mod chainer;
mod cntk;
mod context;
mod custom;
mod custom_mpi;
mod distribution;
mod error;
mod exec;
pub(crate) mod flight_recorder;
mod horovod;
pub(crate) mod mpi;
mod preflight;
mod preparation;
mod pytorch;
mod remote;
mod shell;
mod shm;
pub(crate) mod slurm;
mod task_plan;
mod tensorflow;
mod torchrun;

use trainyard_proto::v1::{Assignment, Endpoint, JobSpec};
use trainyard_shared::job::toolkit::Toolkit;

use crate::layout::{Layout, Mpi, NodeFacts};

pub(crate) use caffe::default_stop_signal;
use context::Context;
pub use error::LaunchError;
pub(crate) use exec::{program_of, visit, words};
pub(crate) use preflight::PreflightRequest;
pub use preflight::{Preflight, default_python};
pub use preparation::preparation;
pub(crate) use preparation::{PROFILE_SECONDS, login_path};
pub(crate) use remote::remote;
pub(crate) use shm::wanted as wanted_shm;
pub use task_plan::{LaunchPlan, Purpose, SpecOptions, TaskPlan};
pub(crate) use task_plan::{PRIVATE_STDERR, PRIVATE_STDOUT};

/// Plans the tasks of this node.
///
/// # Errors
/// The job has a toolkit that this agent does not launch, or a setting that cannot be used; the
/// field is named.
pub fn plan(
    assignment: &Assignment,
    layout: &Layout,
    facts: &NodeFacts,
) -> Result<LaunchPlan, LaunchError> {
    let spec = spec_of(assignment)?;
    let context = Context {
        assignment,
        layout,
        facts,
    };
    let under_mpi = |ranks| mpi::plan(&context, ranks);
    let mut plan = match Toolkit::of(spec)
        .map_err(|error| LaunchError::new("job", error.to_string()))?
    {
        Toolkit::Custom => custom::plan(&context, settings(&spec.custom_toolkit_settings)?),
        Toolkit::PyTorch if mpi::torch_count(spec).is_some() => under_mpi(pytorch::ranks(
            &context,
            settings(&spec.py_torch_settings)?,
        )?),
        Toolkit::PyTorch => pytorch::plan(&context, settings(&spec.py_torch_settings)?),
        Toolkit::Torchrun => torchrun::plan(&context, settings(&spec.torchrun_settings)?),
        Toolkit::TensorFlow => tensorflow::plan(&context, settings(&spec.tensor_flow_settings)?),
        Toolkit::Caffe2 => caffe2::plan(&context, settings(&spec.caffe2_settings)?),
        Toolkit::Cntk => under_mpi(cntk::ranks(&context, settings(&spec.cntk_settings)?)?),
        Toolkit::Caffe => under_mpi(caffe::ranks(&context, settings(&spec.caffe_settings)?)?),
        Toolkit::Chainer => under_mpi(chainer::ranks(&context, settings(&spec.chainer_settings)?)?),
        Toolkit::Slurm => Ok(slurm::plan(&context, settings(&spec.slurm_settings)?)),
        Toolkit::Horovod => horovod::plan(&context, settings(&spec.horovod_settings)?),
        Toolkit::CustomMpi => under_mpi(custom_mpi::ranks(settings(&spec.custom_mpi_settings)?)?),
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

/// This node's tasks as far as they are known before the barrier. Names, files and purposes are
/// final; ports and what depends on the node's software are not.
#[must_use]
pub fn preview_tasks(assignment: &Assignment, layout: &Layout, facts: &NodeFacts) -> Vec<TaskPlan> {
    let mut assumed = assignment.clone();
    assumed.rendezvous_port = assumed.rendezvous_port.max(1);
    assumed
        .endpoints
        .resize(assumed.nodes.len(), Endpoint::default());
    for endpoint in &mut assumed.endpoints {
        endpoint.port = endpoint.port.max(1);
    }
    let facts = NodeFacts {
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
    let custom = spec.custom_toolkit_settings.as_ref();
    let meet = spec.torchrun_settings.is_some()
        || custom.is_some_and(|settings| settings.each_node)
        || (spec.py_torch_settings.is_some() && mpi::torch_count(spec).is_none());
    u16::from(meet && node == 0)
}

/// Names of the files that tasks write.
pub fn files<'p>(tasks: impl IntoIterator<Item = &'p TaskPlan>) -> impl Iterator<Item = String> {
    tasks
        .into_iter()
        .flat_map(|task| {
            let stderr = (task.stderr != task.stdout).then(|| task.stderr.clone());
            std::iter::once(task.stdout.clone()).chain(stderr)
        })
        .filter(|name| !name.is_empty())
}

fn spec_of(assignment: &Assignment) -> Result<&JobSpec, LaunchError> {
    assignment
        .spec
        .as_ref()
        .ok_or_else(|| LaunchError::new("spec", "is missing from the assignment"))
}

#[cfg(test)]
mod tests;
