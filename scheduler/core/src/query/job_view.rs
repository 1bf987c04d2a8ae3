//! A job as clients see it.

use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::is_provisional;
use trainyard_shared::job::files::WORKDIR;
use trainyard_shared::job::storage::{self, directory, expanded};
use trainyard_shared::names::ids;

use crate::model::job::workspace_of;
use crate::state::State;

impl State {
    /// Adds what follows from other jobs and from the workspace, and hides a success that is not
    /// final.
    pub fn show_job(&self, job: &mut Job) {
        if let Some(later) = self.continued_by(job) {
            job.continued_by = later;
        }
        job.short_name = self.distinct_name(&job.name, job).unwrap_or_default();
        if is_provisional(job) {
            job.set_execution_state(ExecutionState::Running);
            if let Some(info) = &mut job.execution_info {
                (info.end_time, info.exit_code) = (None, None);
            }
        }
        if let Some(spec) = &mut job.spec {
            storage::show_directories(spec, self.workspaces.get(workspace_of(&job.name)));
        }
    }

    /// Why the job's directory with this ID has another job's files.
    pub fn taken_over(&self, name: &str, id: &str) -> Option<String> {
        let job = self.jobs.lean(name)?;
        let Some(later) = self.continued_by(&job) else {
            let why = self.lost_files(&job)?;
            return Some(format!(
                "{why}; `trainyard job show {}` says where they are",
                ids(name)
            ));
        };
        let place = |job: &Job| {
            let spec = expanded(job);
            let is_workdir = id.eq_ignore_ascii_case(WORKDIR);
            let output =
                directory(&spec, id).map(|it| (it.path_prefix.clone(), it.path_suffix.clone()));
            (output, is_workdir.then_some(spec.working_directory))
        };
        (place(&job) == place(&*self.jobs.lean(&later)?)).then(|| {
            format!(
                "{name} has only its logs, because {later} has continued it in the same directories; ask for the files of {}",
                ids(&later)
            )
        })
    }
}
