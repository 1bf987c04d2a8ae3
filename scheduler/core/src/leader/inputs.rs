//! Tells a node where the inputs of a job are and which of them it must have, and adds the volumes
//! that they need.

use trainyard_proto::v1::{
    Attempt, DependencyCondition, ExecutionState, Job, JobDependency, JobInput, JobSpec,
    ResourceId, Volume,
};
use trainyard_shared::job::inputs::{Output, are_needed, outputs, succeeded};
use trainyard_shared::job::storage::{expand, is_on_node};

use crate::model::job::workspace_of;
use crate::rules::resolve;
use crate::state::State;

pub(super) fn order(state: &State, job: &Job, volumes: &mut Vec<Volume>) -> Vec<JobInput> {
    let mut inputs = job.inputs.clone();
    for input in inputs.iter_mut().filter(|it| !it.storage.is_empty()) {
        let Some(wanted) = volume_of(state, job, &input.storage) else {
            continue;
        };
        let is_same =
            |known: &&Volume| known.source == wanted.source && known.refresh_seconds.is_none();
        let known = volumes.iter().find(is_same);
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
        let later = state.current_name(name);
        let slot = state.jobs.slot(later.as_deref().unwrap_or(name));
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

/// Removes the UUID of each output that is on the disks of other nodes, so that `node` does not
/// take the files of an earlier attempt for it. An array with such an output is split into its
/// jobs.
pub(super) fn hide_outdated(state: &State, spec: &JobSpec, node: &str, inputs: &mut Vec<JobInput>) {
    let is_outdated = |output: &Output| {
        let names = state.indexes.sets.jobs(&output.job);
        let of_set = names.filter_map(|name| state.jobs.lean(name));
        let mut jobs = state.jobs.lean(&output.job).into_iter().chain(of_set);
        jobs.find(|job| job.uid == output.uid).is_some_and(|job| {
            let has_node = |attempt: &Attempt| attempt.nodes.iter().any(|it| it.node == node);
            job.attempts.iter().any(has_node) && !job.attempts.last().is_some_and(has_node)
        })
    };
    // A node has the files of an array's job under the UUID of the job that continues it.
    let current = |input: &JobInput, output: Output| {
        let later = state.newest_with_files(&output.path_segment);
        match later.filter(|_| input.array_size > 0) {
            Some(job) => Output {
                job: job.name.clone(),
                uid: job.uid.clone(),
                ..output
            },
            None => output,
        }
    };
    for input in std::mem::take(inputs) {
        let is_plain = |it: Output| !is_outdated(&it) && current(&input, it.clone()) == it;
        if !is_on_node(&input.path_prefix) || outputs(&input).all(is_plain) {
            inputs.push(input);
            continue;
        }
        // The node requires an input by the name in the job's dependency.
        let is_required = (spec.depends_on.iter().filter_map(succeeded)).any(|it| it == input.job);
        inputs.extend(
            outputs(&input)
                .map(|it| current(&input, it))
                .map(|output| JobInput {
                    uid: if is_outdated(&output) {
                        String::new()
                    } else {
                        output.uid
                    },
                    job: if is_required {
                        input.job.clone()
                    } else {
                        output.job
                    },
                    name: output.name,
                    array_size: 0,
                    ..input.clone()
                }),
        );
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
