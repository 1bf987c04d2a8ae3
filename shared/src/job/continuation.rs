//! Where the files of a job are if it has taken them over from an earlier job, or keeps them on a
//! node.

use trainyard_proto::v1::{Attempt, Job, JobContinuation, JobSpec};

use super::accessors::{all_parts, has_run};
use crate::names::last_segment;

/// The detail `step` of an error, if the job failed because its context could not be unpacked.
pub const UNPACK: &str = "unpack";

/// Whether the job's context never became the code in its working directory.
#[must_use]
pub fn has_refused_context(job: &Job) -> bool {
    let errors = job.execution_info.iter().flat_map(|info| &info.errors);
    (errors.flat_map(|error| &error.details)).any(|it| it.name == "step" && it.value == UNPACK)
}

/// The path segment of the job's output directories.
#[must_use]
pub fn output_segment(job: &Job) -> &str {
    shared_segment(job.spec.as_ref(), job.continuation.as_deref())
        .unwrap_or(&job.job_output_directory_path_segment)
}

/// That path segment, if the directories are those of the job's set or of an earlier job.
#[must_use]
pub fn shared_segment<'a>(
    spec: Option<&'a JobSpec>,
    continuation: Option<&'a JobContinuation>,
) -> Option<&'a str> {
    let member = spec.and_then(|spec| spec.set_member.as_deref());
    let segment = member.map(|member| &member.path_segment);
    let segment = segment.or(continuation.map(|earlier| &earlier.path_segment));
    segment.map(String::as_str)
}

/// The UUID in the path of the job's output directories. Jobs with the same files share it.
#[must_use]
pub fn files_uid(job: &Job) -> &str {
    last_segment(output_segment(job))
}

/// Leaves, for each place in an array or a set, only the newest of the jobs that have had it, and
/// sorts the jobs by their places.
pub fn keep_current_members(jobs: &mut Vec<Job>) {
    let index = |job: &Job| job.array.as_ref().map(|array| array.index);
    jobs.sort_by_key(|job| (index(job), std::cmp::Reverse(job.sequence)));
    jobs.dedup_by_key(|job| index(job));
}

/// The first node of the last of the `earlier` attempts that has run, or else that of the job
/// which this one continues.
#[must_use]
pub fn previous_node<'a>(job: &'a Job, earlier: &'a [Attempt]) -> Option<&'a str> {
    let last = earlier.iter().rfind(|attempt| has_run(attempt));
    let own = last.and_then(|attempt| attempt.nodes.first());
    let node = own.map(|part| &part.node);
    let node = node.or(job.continuation.as_ref().map(|earlier| &earlier.node))?;
    Some(node.as_str()).filter(|node| !node.is_empty())
}

/// Which files of earlier attempts and jobs the latest attempt lacks. Nodes that say the same count
/// once.
#[must_use]
pub fn warnings(job: &Job) -> Vec<String> {
    let parts = job.attempts.last().into_iter().flat_map(all_parts);
    let statuses = parts.flat_map(|part| &part.status);
    let mut warnings: Vec<String> = Vec::new();
    for warning in statuses.flat_map(|status| &status.missing_files) {
        if !warnings.contains(warning) {
            warnings.push(warning.clone());
        }
    }
    warnings
}
