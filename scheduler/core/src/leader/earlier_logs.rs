//! Decides which node of a new attempt renames which logs of earlier attempts.
//!
//! All attempts write to one directory. A log must have its attempt's number before its name is
//! used again, and must get it even if the name is never used again. Until all nodes are prepared,
//! a node writes only files that are named after it. So a file is renamed by the node that wrote
//! it, or by the first node if the new attempt does not have that node.

use std::collections::BTreeSet;

use trainyard_proto::v1::{AttemptNode, AttemptNodePhase, EarlierLogs, Job};
use trainyard_shared::job::accessors::{all_parts, has_run};

use crate::model::attempt::phase_of;

/// Most names in one assignment. A log that is left out is renamed when its name is used again.
const MAX_FILES: usize = 10_000;

/// The logs that the node at this position of the job's latest attempt must rename.
pub(super) fn to_rename(job: &Job, position: usize) -> Vec<EarlierLogs> {
    let Some((latest, earlier)) = job.attempts.split_last() else {
        return Vec::new();
    };
    // A node that joins later would rename the logs of the running attempt.
    let is_starting = |part: &&AttemptNode| {
        let phases = [AttemptNodePhase::Unspecified, AttemptNodePhase::Preparing];
        !earlier.is_empty() && part.epoch == 0 && phases.contains(&phase_of(part))
    };
    let Some(own) = latest.nodes.get(position).filter(is_starting) else {
        return Vec::new();
    };
    let present: BTreeSet<&str> = latest.nodes.iter().map(|part| &*part.node).collect();
    let is_own = |writer: &&AttemptNode| {
        writer.node == own.node || position == 0 && !present.contains(&*writer.node)
    };
    // The last attempt that ran has renamed all older logs. The attempts after it may have failed
    // before they reached the directory, so its claim to a name comes first.
    let last_run = earlier.iter().rposition(has_run);
    let unstarted = &earlier[last_run.map_or(0, |index| index + 1)..];
    let attempts = last_run.map(|index| &earlier[index]).into_iter();
    let mut room = MAX_FILES;
    let logs = attempts.chain(unstarted.iter().rev()).map(|attempt| {
        let statuses = all_parts(attempt)
            .filter(is_own)
            .flat_map(|part| &part.status);
        let files = statuses.flat_map(|status| &status.files).take(room);
        let files: Vec<String> = files.cloned().collect();
        room -= files.len();
        EarlierLogs {
            attempt: attempt.number,
            files,
        }
    });
    logs.filter(|logs| !logs.files.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{Attempt, AttemptNodeStatus};

    use super::*;

    /// Each node has written `execution-NODE` and `stdout-POSITION`.
    fn attempt(number: u32, has_run: bool, nodes: &[&str]) -> Attempt {
        let part = |(position, node): (usize, &&str)| AttemptNode {
            node: (*node).to_owned(),
            status: Some(AttemptNodeStatus {
                files: vec![format!("execution-{node}"), format!("stdout-{position}")],
                ..AttemptNodeStatus::default()
            }),
            ..AttemptNode::default()
        };
        Attempt {
            number,
            launch_time: has_run.then(Default::default),
            nodes: nodes.iter().enumerate().map(part).collect(),
            ..Attempt::default()
        }
    }

    fn renamed(attempts: &[Attempt], position: usize) -> Vec<String> {
        let job = Job {
            attempts: attempts.to_vec(),
            ..Job::default()
        };
        let logs = to_rename(&job, position).into_iter();
        logs.map(|logs| format!("{}: {}", logs.attempt, logs.files.join(" ")))
            .collect()
    }

    #[test]
    fn each_log_is_renamed_by_one_node() {
        let attempts = [
            attempt(1, true, &["a", "b", "c"]),
            attempt(2, false, &["d", "a"]),
        ];
        assert_eq!(
            renamed(&attempts, 0),
            ["1: execution-b stdout-1 execution-c stdout-2"]
        );
        assert_eq!(renamed(&attempts, 1), ["1: execution-a stdout-0"]);
    }

    #[test]
    fn an_attempt_that_did_not_start_does_not_get_the_logs_of_the_one_before() {
        let attempts = [true, true, false, false, false].into_iter().zip(1..);
        let attempts: Vec<_> = attempts.map(|(ran, n)| attempt(n, ran, &["a"])).collect();
        let expected = [2, 4, 3].map(|number| format!("{number}: execution-a stdout-0"));
        assert_eq!(renamed(&attempts, 0), expected);
    }

    #[test]
    fn a_node_that_joins_or_is_prepared_renames_nothing() {
        let mut attempts = [attempt(1, true, &["a", "b"]), attempt(2, true, &["a", "b"])];
        attempts[1].nodes[1].epoch = 7;
        let first = attempts[1].nodes[0].status.as_mut().unwrap();
        first.set_phase(AttemptNodePhase::Prepared);
        assert!(renamed(&attempts, 0).is_empty() && renamed(&attempts, 1).is_empty());
    }
}
