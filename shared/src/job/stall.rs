//! Describes stalled jobs and the stacks of their ranks, for schedulers and clients. Pure.

use std::collections::BTreeMap;

use prost_types::Duration;
use trainyard_proto::v1::{
    AttemptPhase, BatchAiError, Cluster, Job, JobProgress, JobSpec, JobStacks, RankProcess, Stall,
};

use crate::names::last_segment;
use crate::text::{duration, escape, plural, time};

/// Detail of the error `JobStalled`: see [`log_before_stop`].
pub const LOG_FILE: &str = "logFile";
/// Detail of the error `JobStalled`: see [`log_before_stop`].
pub const LOG_BYTES: &str = "logBytes";

/// Most groups of workers of one stack.
pub const WORKERS_MAX: usize = 4;
/// Start of the frame of a process that cannot run.
pub const BLOCKED_FRAME: &str = "blocked: ";
/// Start of the frame that names the kernel function in which a process waits.
pub const KERNEL_FRAME: &str = "kernel: ";
/// Start of the frame of a process that polls for other ranks or for its GPU.
pub const SPINNING_FRAME: &str = "spinning: ";
/// Part of the frames in which a rank waits for the workers of its DataLoader.
pub const DATA_LOADER_FRAME: &str = "(torch/utils/data/dataloader.py:";
/// Start of the frame of the main loop of such a worker.
pub const WORKER_FRAME: &str = "_worker_loop (";
/// Parts of the frames in which a rank waits for other ranks. With NCCL, the wait shows in the next
/// call that needs a result.
pub const COLLECTIVES: [&str; 9] = [
    "distributed_c10d.py",
    "torch/nn/parallel/",
    "torch/autograd/",
    "torch/cuda/",
    "torch/distributed/",
    "deepspeed/comm/",
    "horovod/",
    "mpi4py/",
    "multihost_utils.py",
];

/// The stall timeout of a cluster that sets none.
const DEFAULT_TIMEOUT_S: i64 = 600;

/// The stall timeout that applies to a cluster's jobs because the cluster sets none. No one has
/// chosen it, so it needs more proof than one that is set.
#[must_use]
pub fn default_timeout(cluster: &Cluster) -> Option<Duration> {
    let is_set = cluster
        .job_limits
        .is_some_and(|it| it.stall_timeout.is_some());
    (cluster.watches_by_default && !is_set).then(|| duration::from_seconds(DEFAULT_TIMEOUT_S))
}

/// A cluster's stall timeout, for people. Empty if it has none.
#[must_use]
pub fn describe_timeout(cluster: &Cluster) -> String {
    let set = cluster.job_limits.and_then(|it| it.stall_timeout);
    match (set, default_timeout(cluster)) {
        (Some(set), _) if set.seconds == 0 => "none".to_owned(),
        (Some(set), _) => duration::exact(&set),
        (None, Some(default)) => format!("{} (default)", duration::exact(&default)),
        (None, None) => String::new(),
    }
}

/// Whether a frame such as `load (train.py:4)` is in the user's own code. Only the files of
/// libraries are named with a directory.
#[must_use]
pub fn is_user_frame(frame: &str) -> bool {
    let place = frame.rsplit_once(" (").map(|(_, place)| place);
    place.is_some_and(|place| {
        place.contains(':') && !place.contains('/') && !place.starts_with("<frozen")
    })
}

/// The frames that the innermost frame of the user's code has called, innermost first.
#[must_use]
pub fn library_frames(frames: &[String]) -> &[String] {
    let user = frames.iter().position(|frame| is_user_frame(frame));
    &frames[..user.unwrap_or(frames.len())]
}

/// Name of the report of stacks among the logs of a stalled attempt.
#[must_use]
pub fn stacks_file(attempt: u32) -> String {
    format!("stacks-{attempt}.txt")
}

/// The stall of a job that is still running.
#[must_use]
pub fn of(job: &Job) -> Option<&Stall> {
    let attempt = job.attempts.last()?;
    let stall = attempt.stall.as_ref();
    stall.filter(|_| attempt.phase() == AttemptPhase::Run)
}

/// One or more sentences without a final full stop, starting with `no progress`.
#[must_use]
pub fn describe(stall: &Stall) -> String {
    let since = time::readable(&stall.since.unwrap_or_default());
    let evidence = stall.evidence.as_deref().cloned().unwrap_or_default();
    let mut remarks = Vec::new();
    if !evidence.last_progress.is_empty() {
        remarks.push(format!("last progress: {}", evidence.last_progress));
    }
    if stall.longest_pause_seconds > 0 {
        let pause = duration::length(stall.longest_pause_seconds.into());
        remarks.push(format!("longest earlier pause: {pause}"));
    }
    let remarks = if remarks.is_empty() {
        String::new()
    } else {
        format!(" ({})", remarks.join("; "))
    };
    let action = match (stall.timeout_seconds, evidence.doubt.as_str()) {
        (0, "") => "the job keeps running, because it has no stall timeout".to_owned(),
        (timeout, "") => format!(
            "the attempt is stopped after {} without progress",
            duration::length(timeout.into())
        ),
        (_, doubt) => format!("the job keeps running, because a hang is only suspected: {doubt}"),
    };
    let text = format!("no progress since {since}{remarks}; {action}");
    match evidence.ranks.trim_end_matches('.') {
        "" => text,
        ranks => format!("{text}. {ranks}"),
    }
}

/// What last counted as progress, and how closely the job is watched.
#[must_use]
pub fn describe_progress(progress: &JobProgress) -> String {
    let last = match progress.cause.as_str() {
        "" => "none seen yet".to_owned(),
        cause => format!(
            "{cause}, {} ago",
            duration::length(progress.age_seconds.into())
        ),
    };
    match progress.limitation.as_str() {
        "" => last,
        limitation => format!("{last}; {limitation}"),
    }
}

/// The log that a stalled attempt wrote last, and its size before Trainyard's signal made the job
/// print more.
#[must_use]
pub fn log_before_stop(error: &BatchAiError) -> Option<(&str, u64)> {
    let value = |name: &str| {
        let detail = error.details.iter().find(|detail| detail.name == name)?;
        Some(detail.value.as_str())
    };
    Some((value(LOG_FILE)?, value(LOG_BYTES)?.parse().ok()?))
}

/// Whether the job's task only waits for a user: `trainyard run -it`, or a placeholder for
/// `job exec` and SSH.
#[must_use]
pub fn is_interactive(spec: &JobSpec) -> bool {
    spec.custom_toolkit_settings.as_ref().is_some_and(|custom| {
        let line = custom.command_line.trim();
        let command = line.strip_prefix("exec ").unwrap_or(line);
        let is_time = |time: &str| time.chars().all(|c| c.is_ascii_alphanumeric() || c == '.');
        line.starts_with(": interactive ")
            || command == "tail -f /dev/null"
            || command.strip_prefix("sleep ").is_some_and(is_time)
    })
}

/// Names ranks with their nodes, such as `ranks 0-2 on a, rank 5 on b`. Nodes beyond `most_nodes`
/// are only counted.
#[must_use]
pub fn name_ranks(ranks: &[RankProcess], most_nodes: usize) -> String {
    let mut by_node: BTreeMap<(&str, bool), Vec<i64>> = BTreeMap::new();
    for it in ranks {
        let numbers = by_node.entry((last_segment(&it.node), it.rank.is_some()));
        numbers
            .or_default()
            .push(it.rank.map_or(it.pid.into(), i64::from));
    }
    let omitted = by_node.len().saturating_sub(most_nodes);
    let name = |((node, is_rank), mut numbers): ((&str, bool), Vec<i64>)| {
        numbers.sort_unstable();
        let runs = numbers.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            run => run.iter().map(i64::to_string).collect(),
        });
        let noun = match (is_rank, numbers.len()) {
            (true, 1) => "rank",
            (true, _) => "ranks",
            (false, 1) => "process",
            (false, _) => "processes",
        };
        format!("{noun} {} on {node}", runs.collect::<Vec<_>>().join(","))
    };
    let named: Vec<String> = by_node.into_iter().take(most_nodes).map(name).collect();
    match omitted {
        0 => named.join(", "),
        more => format!(
            "{} and others on {}",
            named.join(", "),
            plural::count(more as u64, "more node")
        ),
    }
}

/// The report that `job stacks` prints and [`stacks_file`] contains.
#[must_use]
pub fn report(stacks: &JobStacks) -> String {
    let mut lines = vec![stacks.summary.clone()];
    for group in &stacks.groups {
        let mark = if group.odd { " (odd)" } else { "" };
        lines.push(String::new());
        lines.push(format!("{}{mark}:", name_ranks(&group.ranks, usize::MAX)));
        lines.extend(group.frames.iter().map(|frame| format!("    {frame}")));
        for workers in &group.workers {
            lines.push(format!(
                "    started {}:",
                name_ranks(&workers.ranks, usize::MAX)
            ));
            lines.extend(
                workers
                    .frames
                    .iter()
                    .map(|frame| format!("        {frame}")),
            );
        }
    }
    if !stacks.warnings.is_empty() {
        lines.push(String::new());
    }
    lines.extend(stacks.warnings.iter().map(|it| format!("note: {it}")));
    let escaped = lines.iter().map(|line| escape::line(line).into_owned());
    escaped.map(|line| line + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_that_does_nothing_but_wait_is_a_placeholder() {
        let is_placeholder = |line: &str| {
            let mut spec = JobSpec::default();
            spec.custom_toolkit_settings
                .get_or_insert_default()
                .command_line = line.to_owned();
            is_interactive(&spec)
        };
        assert!(
            ["sleep 4h", "exec sleep infinity", "sleep 1.5d"]
                .into_iter()
                .all(is_placeholder)
        );
        assert!(
            !["sleep 5; train", "sleep 5 && train", "train"]
                .into_iter()
                .any(is_placeholder)
        );
    }

    #[test]
    fn a_suspected_hang_is_described_with_its_doubt_and_its_rank() {
        let stall = Stall {
            since: Some(prost_types::Timestamp {
                seconds: 60,
                nanos: 5,
            }),
            longest_pause_seconds: 90,
            timeout_seconds: 600,
            evidence: Some(Box::new(trainyard_proto::v1::StallEvidence {
                last_progress: "a new step".to_owned(),
                doubt: "a rank computes".to_owned(),
                ranks: "Probably stuck: rank 1.".to_owned(),
                ..Default::default()
            })),
            ..Stall::default()
        };
        assert_eq!(
            describe(&stall),
            "no progress since 1970-01-01 00:01:00 UTC (last progress: a new step; longest earlier pause: 1m30s); the job keeps running, \
             because a hang is only suspected: a rank computes. Probably stuck: rank 1"
        );
    }

    #[test]
    fn ranks_are_named_in_ranges_with_their_nodes() {
        let on = |node: &str, rank| RankProcess {
            rank,
            node: format!("nodes/{node}"),
            pid: 77,
        };
        let mut ranks = [2, 0, 1, 4].map(|rank| on("a", Some(rank))).to_vec();
        ranks.extend([on("b", Some(5)), on("c", None)]);
        assert_eq!(
            name_ranks(&ranks, 3),
            "ranks 0-2,4 on a, rank 5 on b, process 77 on c"
        );
        assert_eq!(
            name_ranks(&ranks, 1),
            "ranks 0-2,4 on a and others on 2 more nodes"
        );
    }
}
