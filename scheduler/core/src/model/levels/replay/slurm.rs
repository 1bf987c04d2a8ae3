//! Finds the fields for Slurm's commands in the commands that existed before them.

use trainyard_proto::v1::{DependencyCondition, Job, JobAction, JobChange, JobSpec};
use trainyard_shared::text::signals;
use trainyard_store::v1::command::Kind;

pub(crate) const LABEL_PATHS: [&str; 2] = ["spec.display_name", "spec.comment"];

pub(super) fn has_settings(kind: &Kind) -> bool {
    let is_new_job = |job: &Job| job.held || job.spec.as_ref().is_some_and(spec_has_settings);
    match kind {
        Kind::CreateJob(it) => it.append_number || it.job.iter().any(is_new_job),
        Kind::CreateJobArray(it) => it.append_number || it.job.iter().any(is_new_job),
        Kind::UpdateJob(it) => {
            let mut paths = it.update_mask.iter().flat_map(|mask| &mask.paths);
            paths.any(|path| LABEL_PATHS.contains(&path.as_str()))
                || it
                    .job
                    .iter()
                    .flat_map(|job| &job.spec)
                    .any(spec_has_settings)
        }
        Kind::ChangeJobs(it) => it.change.iter().any(change_has_settings),
        Kind::ReportAttempts(it) => {
            let mut statuses = it.attempts.iter().flat_map(|it| &it.status);
            statuses.any(|it| !it.steps.is_empty() || it.exit_signal != 0)
        }
        _ => false,
    }
}

pub(super) fn retries_on_hold(kind: &Kind) -> bool {
    let Kind::ChangeJobs(command) = kind else {
        return false;
    };
    let mut changes = command.change.iter();
    changes.any(|change| change.hold && change.action() == JobAction::Retry)
}

fn spec_has_settings(spec: &JobSpec) -> bool {
    spec.slurm_settings.is_some()
        || spec.singleton
        || !spec.display_name.is_empty()
        || !spec.comment.is_empty()
        || (spec.constraints.iter()).any(|it| it.no_requeue || it.warning_audience != 0)
        || spec.node_selector.iter().any(|it| !it.nodes.is_empty())
        || (spec.depends_on.iter()).any(|it| it.condition() == DependencyCondition::Start)
}

fn change_has_settings(change: &JobChange) -> bool {
    change.hold
        || change.audience != 0
        || change.display_name.is_some()
        || change.comment.is_some()
        || !change.signal.is_empty() && signals::number(&change.signal).is_none()
}
