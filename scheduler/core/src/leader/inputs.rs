//! Tells a node where the inputs of a job are and which of them it must have, and adds the volumes
//! that they need.

use trainyard_proto::v1::{
    DependencyCondition, ExecutionState, Job, JobDependency, JobInput, JobSpec, ResourceId, Volume,
};
use trainyard_shared::job::inputs::{are_needed, outputs, succeeded};
use trainyard_shared::job::storage::expand;

use crate::model::job::workspace_of;
use crate::rules::resolve;
use crate::state::State;

pub(super) fn order(state: &State, job: &Job, volumes: &mut Vec<Volume>) -> Vec<JobInput> {
    let mut inputs = job.inputs.clone();
    for input in inputs.iter_mut().filter(|it| !it.storage.is_empty()) {
        let Some(wanted) = volume_of(state, job, &input.storage) else {
            continue;
        };
        let known = volumes.iter().find(|known| known.source == wanted.source);
        let mut path = format!("trainyard-input-{}", volumes.len());
        match known {
            Some(known) => path.clone_from(&known.relative_mount_path),
            None => volumes.push(Volume {
                relative_mount_path: path.clone(),
                is_optional: true,
                ..wanted
            }),
        }
        input.path_prefix = format!("$AZ_BATCHAI_JOB_MOUNT_ROOT/{path}");
    }
    inputs
}

/// A node insists on the outputs of `success` dependencies. This adds such a dependency to the
/// order for each job that has succeeded although it did not have to.
pub(super) fn add_successes(state: &State, job: &Job, spec: &mut JobSpec) {
    let is_certain = |input: &&JobInput| {
        let mut certain = spec.depends_on.iter().filter_map(succeeded);
        certain.any(|name| name == input.job)
    };
    let others: Vec<&JobInput> = job.inputs.iter().filter(|it| !is_certain(it)).collect();
    if others.is_empty() || !are_needed(spec) {
        return;
    }
    let has_succeeded = |name: &str| {
        let slot = state.jobs.slot(name);
        slot.is_some_and(|(_, slot)| slot.state() == ExecutionState::Succeeded)
    };
    for output in others.into_iter().flat_map(outputs) {
        let sets = &state.indexes.sets;
        if has_succeeded(&output.job) || sets.jobs(&output.job).any(|name| has_succeeded(name)) {
            spec.depends_on.push(JobDependency {
                job: Some(ResourceId { id: output.job }),
                condition: DependencyCondition::Success.into(),
                array: false,
            });
        }
    }
}

fn volume_of(state: &State, job: &Job, storage: &str) -> Option<Volume> {
    let workspace = state.workspaces.get(workspace_of(&job.name))?;
    let spec = JobSpec {
        output_storage: storage.to_owned(),
        ..JobSpec::default()
    };
    let mounts = expand(spec, Some(workspace)).mount_volumes?;
    resolve::volumes(state, workspace, &mounts, "").ok()?.pop()
}
