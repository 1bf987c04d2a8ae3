//! Finds a job's files on shared storage, for reading them through nodes that did not write them.

use std::cmp::Ordering;

use prost_types::Timestamp;
use trainyard_core::State;
use trainyard_proto::v1::{Attempt, Job, SharedDirectory};
use trainyard_shared::job::accessors::{all_parts, has_run};
use trainyard_shared::job::continuation::output_segment;
use trainyard_shared::job::storage::expanded;

use super::request::{RequestedFile, STDOUTERR};

/// The directory as nodes outside the job reach it, and those nodes. `None` if only the job mounted
/// its volume.
pub(crate) fn shared(
    job: &Job,
    wanted: &RequestedFile,
    state: &State,
    now: &Timestamp,
) -> Option<(SharedDirectory, Vec<(String, String)>)> {
    let written = directory_on_share(job, wanted);
    let (nodes, run_as_root, task_user) = state.readers_of(job);
    let directory = |cluster, path, remote| SharedDirectory {
        remote,
        cluster,
        path,
        run_as_root,
        task_user: task_user.clone(),
        user: job.user.clone(),
        as_nobody: false,
    };
    let own_cluster = job.spec.as_ref()?.cluster.as_ref()?.id.clone();
    let path = state.path_elsewhere(job, &written);
    let places = if path.is_none() || nodes.is_empty() {
        state.job_volume_places(job, &written, now)
    } else {
        Vec::new()
    };
    let Some(first) = places.first().map(|place| place.directory.clone()) else {
        let nodes = nodes.into_iter();
        let nodes = nodes.map(|node| (node.name.clone(), node.agent_address.clone()));
        return Some((directory(own_cluster, path?, None), nodes.collect()));
    };
    // One request goes to all of them.
    let alike = places
        .into_iter()
        .filter(|place| place.directory.path == first.path);
    let nodes = alike
        .map(|place| (place.node, place.agent_address))
        .collect();
    let cluster = Some(first.cluster).filter(|it| !it.is_empty());
    Some((
        directory(cluster.unwrap_or(own_cluster), first.path, first.remote),
        nodes,
    ))
}

/// Another attempt whose log `reader` may find under this name. The directory may be shared by all
/// nodes, or be on each node's own disk.
pub(super) fn other_attempt(
    job: &Job,
    attempt: &Attempt,
    file: &String,
    reader: &str,
) -> Option<u32> {
    let wrote = |attempt: &Attempt, node: Option<&str>| {
        all_parts(attempt)
            .filter(|part| node.is_none_or(|node| node == part.node))
            .flat_map(|part| &part.status)
            .any(|status| status.files.contains(file))
    };
    let is_writer = wrote(attempt, Some(reader));
    let mut others = job.attempts.iter().filter(|other| has_run(other));
    let found = others.rfind(|other| match other.number.cmp(&attempt.number) {
        Ordering::Greater => wrote(other, is_writer.then_some(reader)),
        Ordering::Less => !is_writer && wrote(other, Some(reader)),
        Ordering::Equal => false,
    });
    found.map(|other| other.number)
}

/// The path of a file as the job's nodes see it.
pub(super) fn path_on_share(job: &Job, wanted: &RequestedFile, file: &str) -> String {
    let directory = directory_on_share(job, wanted);
    join([directory.as_str(), &wanted.directory, file])
}

/// The path of the output directory itself.
fn directory_on_share(job: &Job, wanted: &RequestedFile) -> String {
    let spec = expanded(job);
    let segment = job.job_output_directory_path_segment.as_str();
    if wanted.is_named_workdir {
        // Other nodes do not know the job's variables, and would take them for empty.
        let named = spec.working_directory.as_str();
        let rest = named.strip_prefix("$AZ_BATCHAI_").unwrap_or(named);
        return if rest.contains('$') { "" } else { named }.to_owned();
    }
    if wanted.output_directory_id == STDOUTERR {
        return join([&spec.std_out_err_path_prefix, segment, STDOUTERR]);
    }
    let mut outputs = spec.output_directories.iter();
    let output = outputs.find(|output| output.id == wanted.output_directory_id);
    let prefix = output.map_or("", |o| &o.path_prefix);
    let suffix = output.map_or("", |o| &o.path_suffix);
    join([prefix, output_segment(job), "outputs", suffix])
}

fn join<const N: usize>(parts: [&str; N]) -> String {
    let parts = parts.map(|part| part.trim_end_matches('/'));
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{AttemptNode, AttemptNodeStatus};

    use super::*;

    #[test]
    fn a_reader_is_told_which_other_attempt_may_have_written_the_file() {
        let mut job = Job::default();
        for (number, writer) in (1..).zip(["a", "b", "c"]) {
            job.attempts.push(Attempt {
                number,
                exit_code: Some(1),
                nodes: vec![AttemptNode {
                    node: format!("nodes/{writer}"),
                    status: Some(AttemptNodeStatus {
                        files: vec!["log".to_owned()],
                        ..AttemptNodeStatus::default()
                    }),
                    ..AttemptNode::default()
                }],
                ..Attempt::default()
            });
        }
        let others = |attempt| {
            let readers = ["nodes/a", "nodes/b", "nodes/c", "nodes/d"];
            readers.map(|reader| other_attempt(&job, attempt, &"log".to_owned(), reader))
        };
        assert_eq!(others(&job.attempts[0]), [None, Some(3), Some(3), Some(3)]);
        assert_eq!(others(&job.attempts[2]), [Some(1), Some(2), None, None]);
    }
}
