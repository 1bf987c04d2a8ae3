//! Finds the settings for stalls and NaN losses in the commands that existed before them.

use trainyard_proto::v1::{Job, RetryCause};
use trainyard_shared::job::progress_signal;
use trainyard_store::v1::command::Kind;

pub(super) fn has_settings(kind: &Kind) -> bool {
    match kind {
        Kind::CreateJob(it) => job_has_settings(it.job.as_ref()),
        Kind::CreateJobArray(it) => job_has_settings(it.job.as_ref()),
        Kind::UpdateJob(it) => job_has_settings(it.job.as_ref()),
        Kind::ChangeJobs(it) => it.change.iter().any(|it| it.stall_timeout.is_some()),
        Kind::CreateCluster(it) => {
            let limits = it.cluster.as_ref().and_then(|it| it.job_limits);
            limits.is_some_and(|it| it.stall_timeout.or(it.stall_warning_time).is_some())
        }
        _ => false,
    }
}

pub(super) fn has_evidence_or_signal(kind: &Kind) -> bool {
    let job = match kind {
        Kind::ReportProgress(report) => {
            return report.stall.iter().any(|stall| stall.evidence.is_some());
        }
        Kind::CreateJob(create) => create.job.as_ref(),
        Kind::CreateJobArray(create) => create.job.as_ref(),
        Kind::UpdateJob(update) => update.job.as_ref(),
        _ => None,
    };
    let constraints = job.and_then(|job| job.spec.as_ref()?.constraints.as_deref());
    constraints.is_some_and(progress_signal::is_set)
}

fn job_has_settings(job: Option<&Job>) -> bool {
    let constraints = job.and_then(|job| job.spec.as_ref()?.constraints.as_ref());
    constraints.is_some_and(|it| {
        let is_new = |cause| matches!(cause, RetryCause::Stall | RetryCause::Nan);
        it.stall_timeout.is_some() || it.fail_on_nan || it.retry_on().any(is_new)
    })
}
