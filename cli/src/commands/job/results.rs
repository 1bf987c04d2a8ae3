//! Says where a job's results are and how to download them, for `job show` and the end of `run`.

use std::time::Duration;

use trainyard_proto::v1::{Job, JobSpec, ListJobFilesRequest};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::job::continuation::output_segment;
use trainyard_shared::job::error_code::{ErrorCode, is_mount_error};
use trainyard_shared::job::files::WORKDIR;
use trainyard_shared::job::storage::{OUTPUT, directory, expanded, is_on_node};
use trainyard_shared::names::{JobName, ids};

use super::logs::path;
use crate::api::Api;
use crate::args::job_name::flags;
use crate::output::console::note;

/// Where the job's output directory `id` is, and the command that downloads it. Empty if the job
/// has no such directory.
pub(super) async fn location(api: &Api, job: &Job, id: &str) -> Vec<String> {
    let spec = expanded(job);
    let found = directory(&spec, id);
    let (Some(found), Ok(name)) = (found, job.name.parse::<JobName>()) else {
        return Vec::new();
    };
    let place = if is_on_node(&found.path_prefix) {
        ON_NODE.to_owned()
    } else {
        let prefix = found.path_prefix.trim_end_matches('/');
        let segment = output_segment(job);
        let written = format!("{prefix}/{segment}/outputs/{}", found.path_suffix);
        path::resolve(api, job, written).await
    };
    if !job.continued_by.is_empty() {
        return vec![format!(
            "with the files of {}: {place}",
            ids(&job.continued_by)
        )];
    }
    vec![place, download(&name, &found.id)]
}

/// As [`location`], but says when and why the job's node has removed the directory, if it has.
pub(super) async fn current_location(api: &Api, job: &Job, id: &str) -> Vec<String> {
    let spec = expanded(job);
    let is_local = match directory(&spec, id) {
        Some(found) => is_on_node(&found.path_prefix),
        None => id == WORKDIR && works_on_node(&spec),
    };
    if is_local && has_ended(job) && !job.attempts.is_empty() {
        let listing = api.list_job_files(listing_of(job, id));
        if let Ok(Err(status)) = tokio::time::timeout(NODE_WAIT, listing).await
            && let Some(removal) = removal(&status)
        {
            return vec![format!("gone: {removal}")];
        }
    }
    location(api, job, id).await
}

/// The node's own words in the error of a listing.
fn removal(status: &tonic::Status) -> Option<&str> {
    let (_, why) = status.message().split_once(" is not available: ")?;
    (status.code() == tonic::Code::NotFound).then_some(why)
}

fn works_on_node(spec: &JobSpec) -> bool {
    spec.working_directory.is_empty() || is_on_node(&spec.working_directory)
}

fn listing_of(job: &Job, id: &str) -> ListJobFilesRequest {
    ListJobFilesRequest {
        name: job.name.clone(),
        output_directory_id: id.to_owned(),
        ..ListJobFilesRequest::default()
    }
}

/// A node that is down must not hold up `job show`.
const NODE_WAIT: Duration = Duration::from_secs(2);

const ON_NODE: &str = "on the job's node, until the node needs the space";

fn download(name: &JobName, id: &str) -> String {
    format!("download: trainyard job file get {} -d {id}", flags(name))
}

/// Prints where the results of a job that was followed are. A directory is named only if the job
/// has written to it.
pub(crate) async fn announce(api: &Api, name: &JobName) {
    // The job's result was reported already, so an error here changes nothing.
    let Ok(job) = api.get_job(name.as_str()).await else {
        return;
    };
    let spec = &expanded(&job);
    let cause = job.execution_info.iter().flat_map(|it| &it.errors).next();
    if cause
        .is_some_and(|it| it.code == ErrorCode::OutputDirectoryError || is_mount_error(&it.code))
    {
        if directory(spec, OUTPUT).is_some_and(|it| !is_on_node(&it.path_prefix)) {
            note(
                "  if the storage of $TRAINYARD_OUTPUT is the cause, pass --output-storage STORAGE or --no-output-storage",
            );
        }
        return;
    }
    if job.attempts.is_empty() {
        return;
    }
    for (id, title) in [(OUTPUT, "output"), (WORKDIR, "working directory")] {
        let lines = match directory(spec, id) {
            None if !works_on_node(spec) => continue,
            _ if !has_new_files(api, &job, id).await => continue,
            Some(_) => location(api, &job, id).await,
            None => vec![ON_NODE.to_owned(), download(name, id)],
        };
        note(&format!("{title}: {}", lines.join("\n  ")));
    }
}

async fn has_new_files(api: &Api, job: &Job, id: &str) -> bool {
    // The files of a context keep their times.
    let has_context = job.spec.iter().any(|spec| spec.context.is_some());
    let created = job
        .creation_time
        .filter(|_| has_context)
        .map(|time| time.seconds);
    let listed = api.list_job_files(listing_of(job, id)).await;
    // The scratch directory has the job's logs and output below `workspaces`.
    listed.is_ok_and(|it| {
        it.files.iter().any(|file| {
            id == OUTPUT || file.name != "workspaces" && Some(file.modified_seconds) > created
        })
    })
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn only_a_removal_counts_as_gone() {
        let why =
            "on n1, its working directory was removed at noon, because the node's disk was full";
        let text = format!("output of attempt 1 of train is not available: {why}");
        assert_eq!(removal(&Status::not_found(&text)), Some(why));
        assert_eq!(removal(&Status::unavailable(&text)), None);
        let empty = Status::not_found("attempt 1 of train has no directory output");
        assert_eq!(removal(&empty), None);
    }
}
