//! Describes stalled jobs and the stacks of their ranks, for schedulers and clients. Pure.

use std::collections::BTreeMap;

use trainyard_proto::v1::{AttemptPhase, Job, JobSpec, JobStacks, RankProcess, Stall};

use crate::names::last_segment;
use crate::text::{duration, escape, plural, time};

/// Error code of an attempt that made no progress for its stall timeout.
pub const JOB_STALLED: &str = "JobStalled";
/// Error code of an attempt whose loss was not finite.
pub const LOSS_IS_NAN: &str = "LossIsNaN";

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

/// A number of seconds as users write durations.
#[must_use]
pub fn seconds(seconds: u32) -> String {
    duration::format(&prost_types::Duration {
        seconds: seconds.into(),
        nanos: 0,
    })
}

/// One phrase, starting with `no progress`.
#[must_use]
pub fn describe(stall: &Stall) -> String {
    let since = time::format(&stall.since.unwrap_or_default());
    let pace = match stall.longest_pause_seconds {
        0 => String::new(),
        pause => format!(" (longest earlier pause: {})", seconds(pause)),
    };
    let action = match stall.timeout_seconds {
        0 => "the job keeps running, because it has no stall timeout".to_owned(),
        timeout => format!(
            "the attempt is stopped after {} without progress",
            seconds(timeout)
        ),
    };
    format!("no progress since {since}{pace}; {action}")
}

/// Whether the job's task only waits for a user: `trainyard run -it`, or a placeholder for `job exec` and SSH.
#[must_use]
pub fn is_interactive(spec: &JobSpec) -> bool {
    spec.custom_toolkit_settings.as_ref().is_some_and(|custom| {
        let line = custom.command_line.trim();
        line.starts_with(": interactive ")
            || matches!(
                line.strip_prefix("exec ").unwrap_or(line),
                "sleep infinity" | "sleep inf" | "tail -f /dev/null"
            )
    })
}

/// Names ranks with their nodes, such as `ranks 0-2 on a, rank 5 on b`. Nodes beyond `most_nodes` are only counted.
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
