//! Tells a node where the inputs of a job are, and adds the volumes that they need.

use trainyard_proto::v1::{Job, JobInput, JobSpec, Volume};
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

fn volume_of(state: &State, job: &Job, storage: &str) -> Option<Volume> {
    let workspace = state.workspaces.get(workspace_of(&job.name))?;
    let spec = JobSpec {
        output_storage: storage.to_owned(),
        ..JobSpec::default()
    };
    let mounts = expand(spec, Some(workspace)).mount_volumes?;
    resolve::volumes(state, workspace, &mounts, "").ok()?.pop()
}
