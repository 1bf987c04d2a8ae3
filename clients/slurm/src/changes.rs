//! Applies one change to many jobs, for `scancel` and `scontrol`.

use tonic::Code;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::{ChangeJobsRequest, JobAction, JobChange, JobSummary};
use trainyard_runtime::client::MAX_MESSAGE_BYTES;

use crate::error::Error;
use crate::site::Site;
use crate::{job_id, output};

/// Most names in a request.
const MAX_NAMES: usize = 10_000;

pub(crate) fn action(action: JobAction) -> JobChange {
    JobChange {
        action: action.into(),
        ..JobChange::default()
    }
}

/// Returns why jobs were not changed. `jobs` has the oldest first.
pub(crate) async fn apply(
    site: &Site,
    jobs: &[&JobSummary],
    change: &JobChange,
) -> Result<Vec<String>, Error> {
    let mut problems = Vec::new();
    // Newest first, so that no job of the list starts on the nodes of one that was cancelled before
    // it.
    for jobs in jobs.rchunks(MAX_NAMES) {
        let request = ChangeJobsRequest {
            names: jobs.iter().map(|job| job.name.clone()).collect(),
            change: Some(change.clone()),
            ..ChangeJobsRequest::default()
        };
        let call = |channel| {
            let request = request.clone();
            async move {
                JobServiceClient::new(channel)
                    .max_decoding_message_size(MAX_MESSAGE_BYTES)
                    .change_jobs(request)
                    .await
            }
        };
        // A job's credential expires with its attempt, so a repeated request cannot requeue the
        // next one.
        let is_own = matches!(jobs, [job] if own_job() == Some(job.number));
        let result = match change.action() {
            JobAction::Signal | JobAction::Retry => site.client.update(call).await,
            JobAction::Requeue if !is_own => site.client.update(call).await,
            JobAction::Requeue => site.client.unary(call).await,
            _ => site.client.change_named_jobs(request.clone()).await,
        };
        match result {
            Ok(response) => {
                response
                    .warnings
                    .iter()
                    .for_each(|warning| output::warn(with_id(warning, jobs)));
                problems.extend(
                    response
                        .skipped
                        .iter()
                        .filter(|skipped| skipped.refused)
                        .map(|skipped| match skipped.count {
                            0 | 1 => with_id(&skipped.reason, jobs),
                            count => format!(
                                "{} (and {} more)",
                                with_id(&skipped.reason, jobs),
                                count - 1
                            ),
                        }),
                );
            }
            Err(status)
                if matches!(
                    status.code(),
                    Code::NotFound
                        | Code::FailedPrecondition
                        | Code::InvalidArgument
                        | Code::PermissionDenied
                ) =>
            {
                problems.push(with_id(status.message(), jobs));
            }
            Err(status) => return Err(status.into()),
        }
    }
    Ok(problems)
}

/// The number of the job in which this command runs.
pub(crate) fn own_job() -> Option<u32> {
    std::env::var("SLURM_JOB_ID").ok()?.parse().ok()
}

/// Prints the problems, and returns the exit status.
pub(crate) fn report(problems: &[String]) -> u8 {
    problems.iter().for_each(output::error);
    u8::from(!problems.is_empty())
}

/// Replaces the resource name in a message of the schedulers by the job's ID.
fn with_id(message: &str, jobs: &[&JobSummary]) -> String {
    let named = jobs
        .iter()
        .filter(|job| message.contains(&job.name))
        .max_by_key(|job| job.name.len());
    named.map_or(message.to_owned(), |job| {
        message.replace(&job.name, &format!("job {}", job_id::shown(job)))
    })
}
