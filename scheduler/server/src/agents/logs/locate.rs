//! Finds the node that has a job's file, using only the state.

use prost_types::Timestamp;
use tonic::Status;
use trainyard_core::State;
use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptNodePhase, AttemptPhase, Job, NodeState, SharedDirectory,
};
use trainyard_shared::job::accessors::{all_parts, former_nodes, has_ended, is_held};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::files::ORDER_PREFIX;

use super::copies::{other_attempt, path_on_share, shared};
use super::request::RequestedFile;
use crate::rpc::status;

/// Most nodes outside the job that are asked for a file.
pub(super) const MAX_OTHER_NODES: usize = 3;

/// Where a file is.
#[derive(Debug)]
pub(super) enum FileLocation {
    /// Not known yet; a change of the job may tell. The text says what is missing, for a caller who
    /// does not wait.
    NotYet(String),
    /// On these nodes, in the order in which to ask them.
    At(Box<FileCandidates>),
    /// Nowhere, and that will not change.
    Never(Status),
}

/// The nodes that may have a file.
#[derive(Debug)]
pub(super) struct FileCandidates {
    pub(super) uid: String,
    /// Number of the attempt.
    pub(super) attempt: u32,
    /// Whether the file may still be written.
    pub(super) alive: bool,
    /// Name of the file, as resolved.
    pub(super) file: String,
    pub(super) readers: Vec<Reader>,
    /// The path on the job's nodes, if one of them reported it.
    pub(super) written_to: Option<String>,
    /// The directory as nodes outside the job reach it. They are asked last.
    pub(super) shared: Option<SharedDirectory>,
    /// The error if those nodes lack the file and the job's own nodes are lost.
    pub(super) lost: Option<Status>,
}

/// A node that may be able to read a file.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) node: String,
    /// Address of its agent.
    pub(super) address: String,
    /// See `ReadNodeFileRequest.other_attempt`.
    pub(super) other_attempt: u32,
    /// Whether it reads the copy of a log that the writer is not known to have completed.
    pub(super) may_be_incomplete: bool,
}

/// Finds the attempt: `number`, or the latest for 0.
pub(super) fn attempt(job: &Job, number: u32) -> Result<&Attempt, FileLocation> {
    let found = match number {
        0 => job.attempts.last(),
        n => job.attempts.iter().find(|a| a.number == n),
    };
    if let Some(attempt) = found {
        return Ok(attempt);
    }
    let name = &job.name;
    let text = match number {
        0 => format!("{name} has not started yet, so it has no files"),
        n => format!(
            "{name} has no attempt {n}; its number of attempts is {}",
            job.attempts.len()
        ),
    };
    let may_come = !has_ended(job) && job.attempts.last().map_or(0, |a| a.number) < number.max(1);
    Err(if may_come {
        FileLocation::NotYet(text)
    } else {
        FileLocation::Never(status::precondition("NO_ATTEMPT", name, text))
    })
}

/// Whether nodes still work on an attempt.
pub(super) fn is_alive(attempt: &Attempt) -> bool {
    match attempt.phase() {
        AttemptPhase::Unspecified | AttemptPhase::Prepare | AttemptPhase::Run => true,
        // While nodes clean up, tasks may still write.
        AttemptPhase::Stop => true,
        AttemptPhase::Ended => false,
    }
}

/// Which nodes to find for a file of a running attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// The node that writes it.
    Writer,
    /// Other nodes, which can read its copy on the share.
    Copy,
}

/// Finds a file of the job `name` with the UUID `uid`.
pub(super) fn file(
    state: &State,
    now: &Timestamp,
    (name, uid): (&str, &str),
    number: u32,
    wanted: &RequestedFile,
    source: Source,
) -> FileLocation {
    let Some(job) = state.job(name).filter(|job| job.uid == uid) else {
        return FileLocation::Never(status::not_found(name));
    };
    let job = &*job;
    let attempt = match attempt(job, number) {
        Ok(attempt) => attempt,
        Err(place) => return place,
    };
    let file = match resolve(job, attempt, wanted) {
        Ok(file) => file,
        Err(place) => return place,
    };
    let log = file.strip_prefix(ORDER_PREFIX).unwrap_or(&file).to_owned();
    let writes = |node: &&AttemptNode| wanted.is_reported() && files(node).contains(&log);
    let mut writers: Vec<&AttemptNode> = attempt.nodes.iter().filter(writes).collect();
    let has_writer = writers.iter().any(|node| is_held(attempt, node));
    if writers.is_empty() {
        writers.extend(former_nodes(attempt).iter().rfind(writes));
    }
    let is_known = !writers.is_empty();
    let is_lost = |node: &&AttemptNode| phase(node) == AttemptNodePhase::Lost;
    let has_writer_left = is_known && (!has_writer || writers.iter().all(is_lost));
    if is_of_other_attempt(job, attempt, wanted, &file) {
        let number = attempt.number;
        let text = format!("attempt {number} of {name} did not start the task that writes {file}");
        let facts = [("attempt", number.to_string())];
        return FileLocation::Never(status::precondition_with("NO_FILE", name, text, facts));
    }
    let written_to = is_known.then(|| path_on_share(job, wanted, &file));
    // A file that no agent reported, such as one of an output directory, may lie on a share that
    // all nodes mount.
    let candidates = if is_known {
        writers
    } else {
        attempt.nodes.iter().collect()
    };
    let alive = is_alive(attempt) && !has_writer_left;
    let wants_copy = !alive || source == Source::Copy;
    let shared = wants_copy
        .then(|| shared(job, wanted, state, now))
        .flatten()
        // An object store has no file that is still open.
        .filter(|(directory, _)| !alive || directory.remote.is_none());
    let mut nodes = reachable(state, &candidates);
    if shared.is_none() || is_alive(attempt) {
        nodes.extend(returned(state, &candidates));
    }
    let lost = nodes
        .is_empty()
        .then(|| lost(job, attempt, &candidates, wanted, &file));
    // The other nodes of a running attempt have its share mounted, even if only the job mounts it.
    let peers = attempt.nodes.iter().filter(|node| has_launched(node));
    let peers: Vec<_> = peers.filter(|_| wants_copy && is_alive(attempt)).collect();
    let peers = some_others(&reachable(state, &peers), &[&nodes]);
    let others = shared.as_ref().map_or(&[][..], |(_, others)| others);
    let others = some_others(others, &[&nodes, &peers]);
    if source == Source::Copy {
        nodes.clear();
    }
    let unfinished = candidates.iter().find(|part| is_known && !has_copied(part));
    let reader = |(node, address): (String, String)| Reader {
        other_attempt: other_attempt(job, attempt, &file, &node)
            .filter(|_| is_known)
            .unwrap_or(0),
        may_be_incomplete: unfinished.is_some_and(|writer| writer.node != node),
        node,
        address,
    };
    let readers: Vec<Reader> = [peers, nodes, others]
        .into_iter()
        .flatten()
        .map(reader)
        .collect();
    match lost {
        Some(lost) if readers.is_empty() => FileLocation::Never(lost),
        lost => FileLocation::At(Box::new(FileCandidates {
            uid: job.uid.clone(),
            attempt: attempt.number,
            alive,
            file,
            readers,
            written_to,
            shared: shared.map(|(directory, _)| directory),
            lost,
        })),
    }
}

/// The first few of these nodes that are not `known`.
fn some_others(nodes: &[(String, String)], known: &[&[(String, String)]]) -> Vec<(String, String)> {
    let others = nodes
        .iter()
        .filter(|node| !known.iter().any(|list| list.contains(node)));
    others.take(MAX_OTHER_NODES).cloned().collect()
}

/// Whether the node has brought all its output to the share, if the job has one.
fn has_copied(node: &AttemptNode) -> bool {
    let mut errors = node.status.iter().flat_map(|status| &status.errors);
    phase(node) == AttemptNodePhase::Cleaned
        && errors.all(|error| error.code != ErrorCode::OutputIncomplete)
}

/// Whether this is a task's log that no node of an ended attempt has reported, and so can only be
/// another attempt's: all attempts write to one directory on the share.
pub(super) fn is_of_other_attempt(
    job: &Job,
    attempt: &Attempt,
    wanted: &RequestedFile,
    file: &str,
) -> bool {
    let has_reported = |node| phase(node) == AttemptNodePhase::Cleaned;
    let has_file = |attempt| all_parts(attempt).flat_map(files).any(|name| name == file);
    // The job's own programs may write files with such names too.
    let mut others = job
        .attempts
        .iter()
        .filter(|other| other.number != attempt.number);
    wanted.is_reported()
        && is_task_log(file)
        && attempt.nodes.iter().all(has_reported)
        && (!has_ended(job) || others.any(has_file))
        && !has_file(attempt)
}

/// The nodes that are not lost, with the addresses of their agents.
pub(super) fn reachable(state: &State, nodes: &[&AttemptNode]) -> Vec<(String, String)> {
    agents(state, nodes, |phase| phase != AttemptNodePhase::Lost)
}

/// The nodes that the attempt lost and that are back. A copy on a share is preferred to theirs,
/// which a power cut may have shortened.
pub(super) fn returned(state: &State, nodes: &[&AttemptNode]) -> Vec<(String, String)> {
    agents(state, nodes, |phase| phase == AttemptNodePhase::Lost)
}

fn agents(
    state: &State,
    nodes: &[&AttemptNode],
    is_wanted: fn(AttemptNodePhase) -> bool,
) -> Vec<(String, String)> {
    nodes
        .iter()
        .filter(|node| is_wanted(phase(node)))
        .filter_map(|node| state.node(&node.node))
        .filter(|node| node.state() != NodeState::Lost)
        .map(|node| (node.name, node.agent_address))
        .collect()
}

/// The name of the file: as given, or the first stdout of the job, which the master writes.
fn resolve(job: &Job, attempt: &Attempt, wanted: &RequestedFile) -> Result<String, FileLocation> {
    if !wanted.file.is_empty() {
        // Nodes report only logs, and a task may run before its node reports that it does. So only
        // a node can tell whether any other file exists.
        let unknown = wanted.is_reported()
            && (is_task_log(&wanted.file) || is_execution_log(&wanted.file))
            && is_alive(attempt)
            && !all_parts(attempt).any(|n| files(n).contains(&wanted.file))
            && attempt.nodes.iter().any(|n| !has_launched(n));
        if unknown {
            return Err(FileLocation::NotYet(format!(
                "attempt {} of {} is starting, and no node has reported {} yet",
                attempt.number, job.name, wanted.file
            )));
        }
        return Ok(wanted.file.clone());
    }
    let master = attempt.nodes.first();
    let stdout = |node: &AttemptNode| {
        let names = files(node).iter().filter(|name| is_stdout(name));
        names.min_by_key(|name| natural(name)).cloned()
    };
    if let Some(found) = master.and_then(stdout) {
        return Ok(found);
    }
    let launching = is_alive(attempt) && master.is_none_or(|node| !has_launched(node));
    if launching {
        return Err(FileLocation::NotYet(format!(
            "attempt {} of {} has not started its tasks yet",
            attempt.number, job.name
        )));
    }
    let all = attempt.nodes.iter().filter_map(stdout);
    if let Some(found) = all.min_by(|a, b| natural(a).cmp(&natural(b))) {
        return Ok(found);
    }
    let written: Vec<&str> = attempt
        .nodes
        .iter()
        .flat_map(files)
        .map(String::as_str)
        .collect();
    let text = format!(
        "attempt {} of {} started no task, so it has no stdout; its files are: {}",
        attempt.number,
        job.name,
        if written.is_empty() {
            "none".to_owned()
        } else {
            written.join(", ")
        }
    );
    let attempt = attempt.number.to_string();
    Err(FileLocation::Never(status::precondition_with(
        "NO_STDOUT",
        &job.name,
        text,
        [("attempt", attempt)],
    )))
}

fn files(node: &AttemptNode) -> &[String] {
    node.status.as_ref().map_or(&[], |s| &s.files)
}

fn phase(node: &AttemptNode) -> AttemptNodePhase {
    node.status
        .as_ref()
        .map_or(AttemptNodePhase::Unspecified, |s| s.phase())
}

/// Whether the list of files of a node is complete.
fn has_launched(node: &AttemptNode) -> bool {
    match phase(node) {
        AttemptNodePhase::Unspecified
        | AttemptNodePhase::Preparing
        | AttemptNodePhase::Prepared => false,
        AttemptNodePhase::Running
        | AttemptNodePhase::Exited
        | AttemptNodePhase::Failed
        | AttemptNodePhase::Cleaned
        | AttemptNodePhase::Lost => true,
    }
}

fn is_task_log(name: &str) -> bool {
    (name.starts_with("stdout") || name.starts_with("stderr")) && name.ends_with(".txt")
}

fn is_execution_log(name: &str) -> bool {
    name.strip_suffix(".log")
        .is_some_and(|stem| stem == "execution" || stem.starts_with("execution-"))
}

fn is_stdout(name: &str) -> bool {
    name.starts_with("stdout") && !name.starts_with("stdout-job_prep")
}

/// `stdout.txt` before `stdout-2.txt` before `stdout-10.txt`.
fn natural(name: &str) -> (usize, &str) {
    (name.len(), name)
}

/// All nodes that could have a file are lost: says so, and where the file is if the job wrote it to
/// a share.
fn lost(
    job: &Job,
    attempt: &Attempt,
    nodes: &[&AttemptNode],
    wanted: &RequestedFile,
    file: &str,
) -> Status {
    let names: Vec<&str> = nodes.iter().map(|n| n.node.as_str()).collect();
    let path = path_on_share(job, wanted, file);
    let has_only_output_file = (job.spec.iter())
        .any(|spec| spec.slurm_settings.is_some() && spec.std_out_err_path_prefix.is_empty());
    let place = if has_only_output_file {
        format!(
            "`scontrol show job {}` names the script's output file",
            job.number
        )
    } else if path.starts_with("$AZ_BATCHAI_JOB_TEMP") {
        "its output is only on that node".to_owned()
    } else {
        format!("the output that reached the share is in {path}")
    };
    let text = format!(
        "attempt {} of {} ran on {}, which is lost; {place}",
        attempt.number,
        job.name,
        names.join(", ")
    );
    let facts = [
        ("attempt", attempt.number.to_string()),
        ("node", names.join(",")),
        ("path", path),
    ];
    status::precondition_with("NODE_LOST", &job.name, text, facts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_proto::v1::{AttemptNodeStatus, ExecutionState, JobSpec};

    fn node(name: &str, phase: AttemptNodePhase, files: &[&str]) -> AttemptNode {
        AttemptNode {
            node: format!("nodes/{name}"),
            status: Some(AttemptNodeStatus {
                phase: phase.into(),
                files: files.iter().map(|f| (*f).to_owned()).collect(),
                ..AttemptNodeStatus::default()
            }),
            ..AttemptNode::default()
        }
    }

    fn job(state: ExecutionState, nodes: Vec<AttemptNode>, phase: AttemptPhase) -> Job {
        Job {
            name: "workspaces/w/experiments/e/jobs/j".into(),
            execution_state: state.into(),
            job_output_directory_path_segment: "u/workspaces/w/experiments/e/jobs/j/x".into(),
            spec: Some(JobSpec {
                std_out_err_path_prefix: "/mnt/share/".into(),
                ..JobSpec::default()
            }),
            attempts: vec![Attempt {
                number: 1,
                nodes,
                phase: phase.into(),
                ..Attempt::default()
            }],
            ..Job::default()
        }
    }

    fn wanted(file: &str) -> RequestedFile {
        RequestedFile::check("", "", file).unwrap()
    }

    #[test]
    fn the_log_of_a_task_that_never_started_is_not_read_from_the_share() {
        let is_of_other = |state, phase, file| {
            let nodes = vec![node("a", phase, &["execution.log"])];
            let job = job(state, nodes, AttemptPhase::Ended);
            is_of_other_attempt(&job, &job.attempts[0], &wanted(file), file)
        };
        let (queued, cleaned) = (ExecutionState::Queued, AttemptNodePhase::Cleaned);
        assert!(is_of_other(queued, cleaned, "stdout.txt"));
        assert!(!is_of_other(queued, cleaned, "events.json"));
        assert!(!is_of_other(queued, AttemptNodePhase::Lost, "stdout.txt"));
        assert!(!is_of_other(ExecutionState::Failed, cleaned, "stdout.txt"));
    }

    #[test]
    fn a_file_that_a_retried_job_wrote_itself_is_no_other_attempts_log() {
        let cleaned = |files| vec![node("a", AttemptNodePhase::Cleaned, files)];
        let mut job = job(ExecutionState::Failed, cleaned(&[]), AttemptPhase::Ended);
        job.attempts.push(Attempt {
            number: 2,
            nodes: cleaned(&["stdout.txt"]),
            ..Attempt::default()
        });
        let is_of_other = |file| is_of_other_attempt(&job, &job.attempts[0], &wanted(file), file);
        assert!(is_of_other("stdout.txt") && !is_of_other("stdout-eval.txt"));
    }

    #[test]
    fn the_default_is_the_first_stdout_of_the_master() {
        use AttemptNodePhase::{Failed, Preparing, Running};
        let prepared = ["execution.log", "stdout-job_prep.txt"];
        let resolved = |nodes: Vec<AttemptNode>| {
            let job = job(ExecutionState::Running, nodes, AttemptPhase::Run);
            resolve(&job, &job.attempts[0], &wanted("")).map_err(|place| format!("{place:?}"))
        };
        let ranks = node(
            "a",
            Running,
            &["stdout-10.txt", "stdout-2.txt", "stderr-2.txt"],
        );
        assert_eq!(resolved(vec![ranks]).unwrap(), "stdout-2.txt");
        let waiting = vec![
            node("a", Preparing, &prepared),
            node("b", Running, &["stdout-1.txt"]),
        ];
        assert!(
            resolved(waiting).unwrap_err().starts_with("NotYet"),
            "master not launched"
        );
        let failed = resolved(vec![node("a", Failed, &prepared)]).unwrap_err();
        assert!(
            failed.starts_with("Never") && failed.contains("execution.log"),
            "{failed}"
        );
    }

    #[test]
    fn only_a_log_is_awaited_until_all_nodes_have_launched() {
        let nodes = vec![
            node("a", AttemptNodePhase::Running, &["stdout-0.txt"]),
            node("b", AttemptNodePhase::Prepared, &[]),
        ];
        let mut job = job(ExecutionState::Running, nodes, AttemptPhase::Run);
        let file = |job: &Job, name: &str| resolve(job, &job.attempts[0], &wanted(name)).ok();
        assert_eq!(file(&job, "stdout-0.txt").as_deref(), Some("stdout-0.txt"));
        assert_eq!(file(&job, "stdout-1.txt"), None);
        assert_eq!(file(&job, "execution-b.log"), None);
        assert_eq!(file(&job, "own.txt").as_deref(), Some("own.txt"));
        job.attempts[0].set_phase(AttemptPhase::Ended);
        assert_eq!(file(&job, "stdout-1.txt").as_deref(), Some("stdout-1.txt"));
    }

    #[test]
    fn attempts_that_may_come_are_awaited() {
        let queued = Job {
            execution_state: ExecutionState::Queued.into(),
            ..Job::default()
        };
        assert!(matches!(attempt(&queued, 0), Err(FileLocation::NotYet(_))));
        assert!(matches!(attempt(&queued, 1), Err(FileLocation::NotYet(_))));
        let ended = job(ExecutionState::Succeeded, vec![], AttemptPhase::Ended);
        assert!(matches!(attempt(&ended, 2), Err(FileLocation::Never(_))));
        assert_eq!(attempt(&ended, 0).unwrap().number, 1);
    }

    #[test]
    fn a_lost_file_is_named_with_its_place_on_the_share() {
        let nodes = vec![node("a", AttemptNodePhase::Lost, &["stdout.txt"])];
        let job = job(ExecutionState::Queued, nodes, AttemptPhase::Ended);
        let attempt = &job.attempts[0];
        let status = lost(
            &job,
            attempt,
            &[&attempt.nodes[0]],
            &wanted("stdout.txt"),
            "stdout.txt",
        );
        let path = "/mnt/share/u/workspaces/w/experiments/e/jobs/j/x/stdouterr/stdout.txt";
        assert!(
            status.message().contains(path) && status.message().contains("attempt 1"),
            "{status}"
        );
    }
}
