//! What a job that holds its nodes still needs of its set.

use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::is_provisional;
use trainyard_shared::names::last_segment;

use crate::model::sets::is_awaited;
use crate::state::State;

/// Why the program of a set's job that is reported as running does not run.
pub(super) fn of(state: &State, job: &Job) -> Option<String> {
    if is_provisional(job) {
        let text = "the job's program has exited with 0, and runs again if its set restarts";
        return Some(text.to_owned());
    }
    let is_held_back = |job: &Job| job.attempts.last().is_none_or(|last| last.awaits_set);
    let mut services = state.open_jobs_of_set(job).filter(|_| is_held_back(job));
    let service = services.find(|other| is_awaited(other) && !is_held_back(other))?;
    let service = last_segment(&service.name);
    (job.execution_state() == ExecutionState::Running)
        .then(|| format!("the job's program starts when {service} accepts connections"))
}
