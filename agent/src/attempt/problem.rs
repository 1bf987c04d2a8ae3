//! The errors of an attempt on a node, as reported to the scheduler and the user.
//!
//! Error codes are stable, because users match on them. Messages name the file, volume or node and
//! the next step.

use std::fmt::Display;
use std::time::Duration;

use prost_types::Timestamp;
use trainyard_proto::v1::{Assignment, BatchAiError, NameValuePair, SubtaskFailureKind};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::image::NEEDS_NEWER_DRIVER;
use trainyard_shared::job::memory;
use trainyard_shared::text::duration;

use crate::container::ContainerError;
use crate::files::job::JobFilesError;
use crate::launch::LaunchError;
use crate::layout::{LayoutError, USER, USER_LOOKUP};
use crate::observed::problem::{KILLED, Problem as Recorded, detail, signal_words};
use crate::os::clock;
use crate::storage::volumes::MountError;

/// Value of the detail `cause` by which schedulers know that a GPU failed.
const GPU_FAULT: &str = "GpuFault";

/// Value of the detail `cause` when storage or the directory service did not answer: schedulers
/// queue the job again.
const STORAGE_TIMEOUT: &str = "StorageTimeout";
/// Value of the detail `cause` when the job would fail in the same way on every node: schedulers
/// try no other.
const JOB_DEFINITION: &str = "JobDefinition";

/// Value of the detail `cause` when the job's container explains the failure: schedulers do not
/// count it against the node.
const CONTAINER: &str = "Container";
/// How runtimes pass on a registry's two errors for a missing or wrong login. The job may then
/// succeed on a node that has a copy, which proves nothing against this one.
const REFUSALS: [&str; 2] = ["unauthorized", "access to the resource is denied"];

/// A task that was killed at the end of its grace period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Killed {
    pub(super) task: String,
    /// Programs that still ran.
    pub(super) processes: Vec<String>,
}

/// A cause.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Problem {
    /// Code, message, details.
    pub(super) error: BatchAiError,
    /// Exit status of the task that failed.
    pub(super) exit_code: Option<i32>,
    /// When.
    pub(super) time: Timestamp,
}

impl Problem {
    fn new(code: ErrorCode, message: String, details: Vec<NameValuePair>) -> Problem {
        Problem {
            error: BatchAiError {
                code: code.into(),
                message,
                details,
            },
            exit_code: None,
            time: clock::wall(),
        }
    }

    /// A problem whose message starts with the name of this node.
    fn on_node(assignment: &Assignment, code: ErrorCode, message: impl Display) -> Problem {
        let node = node_name(assignment);
        let message = format!("{node}: {message}");
        Problem::new(code, message, vec![detail("node", node)])
    }

    /// A service did not accept connections.
    pub(super) fn not_ready(assignment: &Assignment, message: String) -> Problem {
        Problem::on_node(assignment, ErrorCode::ServiceNotReady, message).of_definition()
    }

    /// The client of an allocation reported a failure, or disappeared.
    pub(super) fn allocation(
        assignment: &Assignment,
        message: String,
        exit_code: Option<i32>,
    ) -> Problem {
        let mut details = vec![detail("node", node_name(assignment))];
        details.extend(exit_code.map(|code| detail("exitCode", code.to_string())));
        Problem {
            exit_code,
            ..Problem::new(ErrorCode::JobFailed, message, details)
        }
    }

    /// A task of the toolkit ended with another status than 0.
    pub(super) fn job_failed(
        assignment: &Assignment,
        task: &str,
        stderr: &str,
        exit_code: i32,
        time: Timestamp,
    ) -> Problem {
        let node = node_name(assignment);
        let signal = signal_words(exit_code);
        let mut message = format!("Task {task} exited with status {exit_code}{signal} on {node}");
        let mut details = vec![detail("node", node), detail("task", task)];
        if !stderr.is_empty() {
            let is_slurm = (assignment.spec.iter()).any(|spec| spec.slurm_settings.is_some());
            message.push_str(&match (is_slurm, stderr) {
                (true, "stdout.txt") => "; see the job's output file".to_owned(),
                (true, _) => "; see the job's error file".to_owned(),
                (false, _) => format!("; see {stderr} in the stdouterr directory"),
            });
            details.push(detail("file", stderr));
        }
        details.push(detail("exitCode", exit_code.to_string()));
        Problem {
            exit_code: Some(exit_code),
            time,
            ..Problem::new(ErrorCode::JobFailed, message + ".", details)
        }
    }

    /// The output of a subtask is incomplete.
    pub(super) fn output_lost(assignment: &Assignment, task: &str, why: &str) -> Problem {
        let node = node_name(assignment);
        let message = format!("Task {task} lost output on {node}: {why}.");
        Problem::new(ErrorCode::JobFailed, message, vec![detail("node", node)])
    }

    /// A step or a command cannot reach the node `peer`. `blamed`: the node that is probably at
    /// fault.
    pub(super) fn unreachable(
        assignment: &Assignment,
        peer: &str,
        blamed: &str,
        why: &str,
    ) -> Problem {
        let node = node_name(assignment);
        let message = format!(
            "{node} cannot reach {peer} to run a step or a command ({why}); check the network and the firewalls between their agents."
        );
        Problem::new(ErrorCode::NodeError, message, vec![detail("node", blamed)])
    }

    /// What the error of a subtask says about who is at fault.
    pub(super) fn subtask_kind(&self) -> SubtaskFailureKind {
        match ErrorCode::parse(&self.error.code) {
            Some(ErrorCode::JobFailed) if !Problem::blames_gpu(&(&self.error).into()) => {
                SubtaskFailureKind::Program
            }
            Some(ErrorCode::LaunchError) => SubtaskFailureKind::Start,
            _ => SubtaskFailureKind::Node,
        }
    }

    /// Adds that there was no memory for the task. A job that stayed below its own limit is not to
    /// blame, and gets a code for which schedulers queue it again.
    pub(super) fn blame_memory(&mut self, assignment: &Assignment, is_at_limit: bool) {
        let spec = assignment.spec.as_ref();
        let part = spec.and_then(|spec| spec.resources_per_node);
        let part = part.unwrap_or_default();
        let option = |key| memory::option(spec, key);
        let why = match memory::describe(&part) {
            None if part.all_memory => "the node ran out of memory; use nodes with more".to_owned(),
            None => format!(
                "the node ran out of memory; reserve memory for the job with {}",
                option("memoryGB")
            ),
            Some((most, _)) if !is_at_limit => {
                self.error.code = ErrorCode::TaskLost.into();
                format!("the node ran out of memory, although the job was within its {most}")
            }
            Some((most, key)) => format!(
                "it used all of its {most} of memory; request more with {}",
                option(key)
            ),
        };
        let said = &mut self.error.message;
        *said = said.replace(KILLED, "");
        said.push_str(&format!(" The kernel killed a process of the job: {why}."));
        self.error.details.push(detail("cause", "OutOfMemory"));
    }

    /// Adds that a GPU failed, by the kernel's word: so the job is not to blame.
    pub(super) fn blame_gpu(&mut self, fault: &str) {
        self.error.message.push_str(&format!(" {fault}"));
        self.error.details.push(detail("cause", GPU_FAULT));
    }

    /// Says that a volume of the job broke, and the task failed for it: so the job is not to blame.
    pub(super) fn blame_volume(&mut self, assignment: &Assignment, error: &MountError) {
        let mut details = error.details();
        details.push(detail("node", node_name(assignment)));
        let known = |other: &NameValuePair| details.iter().any(|own| own.name == other.name);
        let others = self.error.details.iter().filter(|other| !known(other));
        let others: Vec<NameValuePair> = others.cloned().collect();
        details.extend(others);
        self.error = BatchAiError {
            code: error.code().into(),
            message: format!("{error}. {}", self.error.message),
            details,
        };
    }

    /// A GPU failed on this node, but another node reported its failure first.
    pub(super) fn gpu(assignment: &Assignment, fault: &str) -> Problem {
        let node = node_name(assignment);
        let details = vec![detail("node", node.as_str()), detail("cause", GPU_FAULT)];
        Problem::new(ErrorCode::GpuFault, format!("{node}: {fault}"), details)
    }

    /// The agent stops the job because one of its GPUs has failed. It has the code of a failed
    /// program, for which schedulers look for the cause.
    pub(super) fn gpu_stops_job(assignment: &Assignment, fault: &str) -> Problem {
        let node = node_name(assignment);
        let details = vec![detail("node", node.as_str()), detail("cause", GPU_FAULT)];
        let message = format!("The job was stopped on {node}. {fault}");
        Problem::new(ErrorCode::JobFailed, message, details)
    }

    /// Whether an error that was recorded blames a GPU.
    pub(super) fn blames_gpu(error: &Recorded) -> bool {
        let mut details = error.details.iter();
        details.any(|(name, value)| name == "cause" && value == GPU_FAULT)
    }

    /// The job preparation ended with another status than 0.
    pub(super) fn preparation_failed(
        assignment: &Assignment,
        stderr: &str,
        exit_code: i32,
        time: Timestamp,
    ) -> Problem {
        let node = node_name(assignment);
        let own = assignment.nodes.get(assignment.node_index as usize);
        let has_joined = own.is_some_and(|part| part.epoch != 0);
        let place = if has_joined { " there" } else { "" };
        let message = format!(
            "The job preparation exited with status {exit_code}{} on {node}, so the job was not started{place}; see \
             {stderr} in the stdouterr directory.",
            signal_words(exit_code)
        );
        Problem {
            exit_code: Some(exit_code),
            time,
            ..Problem::new(
                ErrorCode::JobPreparationFailed,
                message,
                vec![
                    detail("node", node),
                    detail("file", stderr),
                    detail("exitCode", exit_code.to_string()),
                ],
            )
        }
    }

    /// The tasks were killed because the lease was over, or died with the host. The job is not to
    /// blame: the scheduler treats this code as the loss of the node.
    pub(super) fn node_lost(assignment: &Assignment, why: &str) -> Problem {
        Problem::on_node(assignment, ErrorCode::NodeLost, why)
    }

    /// The supervisor of a task is gone and left no exit status.
    pub(super) fn task_lost(assignment: &Assignment, task: &str, lost: &str) -> Problem {
        let node = node_name(assignment);
        Problem::new(
            ErrorCode::TaskLost,
            format!("Task {task} ended on {node} without an exit status: {lost}."),
            vec![detail("node", node), detail("task", task)],
        )
    }

    /// Not a failure: the schedulers decide whether the exit counts as a timeout.
    pub(super) fn exited_after_warning(assignment: &Assignment) -> Problem {
        let node = node_name(assignment);
        let message =
            format!("The tasks on {node} exited after they had received the warning signal.");
        Problem::new(
            ErrorCode::ExitedAfterWarning,
            message,
            vec![detail("node", node)],
        )
    }

    /// Tasks did not exit within their grace period. Another error says why they were stopped.
    pub(super) fn tasks_killed(assignment: &Assignment, killed: &Killed) -> Problem {
        let node = node_name(assignment);
        let Killed { task, processes } = killed;
        let grace = duration::length(assignment.stop_grace_ms.div_ceil(1_000));
        Problem::new(
            ErrorCode::TasksKilled,
            format!(
                "Task {task} was still running on {node} {grace} after SIGTERM ({}) and was killed, so files that it was saving \
                 may be incomplete. Raise constraints.stopGraceTime to give it more time.",
                processes.join(", ")
            ),
            vec![detail("node", node), detail("task", task.as_str())],
        )
    }

    /// A volume cannot be mounted.
    pub(super) fn mount(assignment: &Assignment, error: &MountError) -> Problem {
        let mut details = error.details();
        details.push(detail("node", node_name(assignment)));
        if error.is_timeout() {
            details.push(detail("cause", STORAGE_TIMEOUT));
        }
        Problem::new(error.code(), error.to_string(), details)
    }

    /// Files of the job did not reach an object store.
    pub(super) fn upload(assignment: &Assignment, message: &str) -> Problem {
        Problem::on_node(assignment, ErrorCode::UploadFailed, format!("{message}."))
    }

    /// A program got an error instead of a file or a listing.
    pub(super) fn object_store(assignment: &Assignment, message: &str) -> Problem {
        let message = format!("{message}. Check the store, and run the job again.");
        Problem::on_node(assignment, ErrorCode::ObjectStoreError, message)
    }

    /// The job's container cannot be had on this node.
    pub(super) fn container(assignment: &Assignment, error: &ContainerError) -> Problem {
        let (node, image) = (node_name(assignment), &assignment.image);
        let mut problem = Problem::new(
            ErrorCode::FailedStartingContainer,
            format!("{node}: cannot run a container of {image}: {error}"),
            vec![detail("node", node), detail("imageName", image.as_str())],
        );
        problem.note_old_driver();
        let text = error.0.to_lowercase();
        if REFUSALS.iter().any(|refusal| text.contains(refusal)) {
            problem.blame_container();
        }
        problem
    }

    /// A container has exited under its tasks. `failure`: why its runtime does not work.
    pub(super) fn container_lost(
        assignment: &Assignment,
        failure: Option<&ContainerError>,
    ) -> Problem {
        let why = match failure {
            Some(error) => format!("its runtime has failed ({error})"),
            None => {
                "its runtime was restarted, or its first process was killed, for example by the job"
                    .to_owned()
            }
        };
        let message = format!("a container exited while the job was running: {why}.");
        let mut problem = Problem::on_node(assignment, ErrorCode::TaskLost, message);
        if failure.is_none() {
            problem.blame_container();
        }
        problem
    }

    /// Adds that the node is not at fault.
    pub(super) fn blame_container(&mut self) {
        self.error.details.push(detail("cause", CONTAINER));
    }

    /// Does so if a container did not start because its image is too new for the driver.
    pub(super) fn note_old_driver(&mut self) {
        if self.error.message.contains(NEEDS_NEWER_DRIVER) {
            self.blame_container();
        }
    }

    /// Something that must be there before a task can start is not.
    pub(super) fn launch(assignment: &Assignment, message: String) -> Problem {
        Problem::on_node(assignment, ErrorCode::LaunchError, message)
    }

    /// A path of the job cannot be used.
    pub(super) fn layout(assignment: &Assignment, error: &LayoutError) -> Problem {
        let mut problem = Problem::launch(assignment, error.to_string());
        if error.field == USER_LOOKUP {
            problem.error.details.push(detail("cause", STORAGE_TIMEOUT));
        }
        if error.field == USER || error.field == USER_LOOKUP {
            // Another node may know the user.
            problem.error.code = ErrorCode::JobUserError.into();
            return problem;
        }
        problem.of_definition()
    }

    /// Adds that no node could run the job as it is defined.
    pub(super) fn of_definition(mut self) -> Problem {
        self.error.details.push(detail("cause", JOB_DEFINITION));
        self
    }

    /// Storage did not answer. `storage`: its name.
    pub(super) fn storage(
        assignment: &Assignment,
        code: ErrorCode,
        storage: &str,
        waited: Duration,
    ) -> Problem {
        let (node, waited) = (node_name(assignment), duration::length(waited.as_secs()));
        let message = format!(
            "{node}: {storage} did not respond within {waited}; check its server and the network."
        );
        let details = vec![detail("node", node), detail("cause", STORAGE_TIMEOUT)];
        Problem::new(code, message, details)
    }

    /// The plan of the launch is refused.
    pub(super) fn plan(assignment: &Assignment, error: &LaunchError) -> Problem {
        Problem::launch(assignment, error.to_string())
    }

    /// A directory of the job cannot be made.
    pub(super) fn directory(assignment: &Assignment, error: &JobFilesError) -> Problem {
        let message = format!("cannot create an output directory: {error}.");
        Problem::on_node(assignment, ErrorCode::OutputDirectoryError, message)
    }

    /// The node's own disk refuses.
    pub(super) fn node(assignment: &Assignment, what: &str, error: &impl Display) -> Problem {
        Problem::on_node(assignment, ErrorCode::NodeError, format!("{what}: {error}"))
    }
}

/// Which node of the attempt this is.
pub(super) fn node_name(assignment: &Assignment) -> String {
    assignment
        .nodes
        .get(assignment.node_index as usize)
        .map_or_else(|| "this node".to_owned(), |node| node.node.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_proto::v1::AttemptNode;

    #[test]
    fn messages_name_the_node_the_status_and_the_file() {
        let assignment = Assignment {
            nodes: vec![AttemptNode {
                node: "nodes/n1".to_owned(),
                ..AttemptNode::default()
            }],
            ..Assignment::default()
        };
        let time = Timestamp::default();
        let problem = Problem::job_failed(&assignment, "task", "stderr.txt", 139, time);
        assert_eq!(problem.exit_code, Some(139));
        assert_eq!(
            problem.error.message,
            "Task task exited with status 139 (SIGSEGV) on nodes/n1; see stderr.txt in the stdouterr directory."
        );
        let problem = Problem::preparation_failed(&assignment, "stderr-job_prep.txt", 3, time);
        assert_eq!(problem.error.code, "JobPreparationFailed");
        assert!(
            problem
                .error
                .message
                .contains("exited with status 3 on nodes/n1")
        );
        assert_eq!(signal_words(1), "");
        assert_eq!(signal_words(255), "");
    }
}
