//! `trainyard job explain`: explains why a job is queued or why it failed. The texts are built here
//! from the typed explanation, so that the text and JSON outputs cannot disagree.

mod blockers;

use prost_types::Timestamp;
use trainyard_proto::v1::start_option::Change;
use trainyard_proto::v1::{
    EstimateBasis, ExecutionState, JobExplanation, NodeProblem, SilentNode, StartEstimate,
};
use trainyard_shared::job::accessors::is_final;
use trainyard_shared::job::{set, trial};
use trainyard_shared::names::host_list;
use trainyard_shared::text::duration;
use trainyard_shared::text::json::to_json;

use super::outcome::reasons;
use super::selection::as_array;
use super::state::state;
use crate::args::Format;
use crate::args::job_name::NameArg;
use crate::context::Context;
use crate::error::Error;
use crate::output;
use crate::output::table::one_line;
use crate::output::text::{age, count, ids, last_segment, now, time};
use crate::output::write_lines;
use blockers::blocker_text;

/// Explains one job, or each job of a set.
pub(super) async fn run(context: &Context, args: &NameArg) -> Result<u8, Error> {
    let found = args.find(context).await?;
    let (name, api) = (found.to_string(), context.api()?);
    let members = as_array(&api, &found).await?;
    if let Some(first) = members.first().filter(|job| set::name(job).is_none()) {
        return Err(Error::failure(format!(
            "{name} is an array; pass one of its jobs, such as {}",
            trainyard_shared::job::accessors::short_name(first)
        )));
    }
    let mut values = Vec::new();
    for name in members
        .iter()
        .map(|job| &job.name)
        .chain(members.is_empty().then_some(&name))
    {
        let explanation = api.explain_job(name).await?;
        match context.output().format() {
            Format::Table if is_final(explanation.execution_state()) => {
                let job = api.get_job(name).await?;
                let mut lines = reasons(&job);
                // The job's own error names only the stage before it.
                let is_consequence = !explanation.first_failure.is_empty();
                lines.extend(
                    is_consequence
                        .then(|| format!("  {}", output::table::one_line(&explanation.summary))),
                );
                lines.extend(trial::describe(&job).map(|trial| format!("  {trial}")));
                write_lines(lines)?;
            }
            Format::Table => output::write(&text(&explanation, &now()))?,
            Format::Name => output::write(&format!("{}\n", explanation.job))?,
            Format::Json | Format::Yaml => values.push(to_json(&explanation)),
        }
    }
    match &values[..] {
        [] => {}
        [one] if members.is_empty() => context.output().value(one)?,
        _ => context.output().value(&values.into())?,
    }
    Ok(0)
}

fn text(explanation: &JobExplanation, now: &Timestamp) -> String {
    let preparing = &explanation.preparing_nodes;
    let mut text = if preparing.is_empty() {
        format!(
            "{} is {}",
            explanation.job,
            state(explanation.execution_state())
        )
    } else {
        format!("{} is starting", explanation.job)
    };
    if explanation.queue_position > 0 {
        text.push_str(&format!(
            ", place {} of {} in the queue of its cluster",
            explanation.queue_position, explanation.queue_length
        ));
    }
    if !explanation.location.is_empty() {
        text.push_str(&format!(" on {}", explanation.location));
    }
    text.push('\n');
    if !preparing.is_empty() {
        text.push_str(&format!(
            "- waiting for {} to prepare the job (prolog, mounts, image, job preparation)\n  the job's execution log shows the current step\n",
            host_list::compress(preparing.iter().map(|node| last_segment(node)))
        ));
    }
    for reason in [
        &explanation.trial,
        &explanation.growth_obstacle,
        &explanation.set_wait,
    ] {
        if !reason.is_empty() {
            text.push_str(&format!("- {}\n", one_line(reason)));
        }
    }
    if !explanation.suspension.is_empty() {
        text.push_str(&format!(
            "- stall and idle times are not counted while {}\n",
            one_line(&explanation.suspension)
        ));
    }
    if let Some(idle) = &explanation.idle_gpus {
        let warning = trainyard_shared::job::idle_gpus::describe(idle);
        text.push_str(&format!("- {warning}\n"));
    }
    if let Some(stall) = &explanation.stall {
        text.push_str(&format!(
            "- stalled: {}\n  to see which rank is stuck, run `trainyard job stacks {}`\n",
            trainyard_shared::job::stall::describe(stall),
            ids(&explanation.job)
        ));
    }
    for silent in &explanation.silent_nodes {
        text.push_str(&silent_text(silent, now));
    }
    let problems: String = explanation.node_problems.iter().map(problem_text).collect();
    if explanation.execution_state() != ExecutionState::Queued {
        return text + &problems;
    }
    if let Some(preemption) = &explanation.preemption {
        text.push_str(&format!("- previous attempt: {}\n", preemption.message));
    }
    if explanation.blockers.is_empty() {
        text.push_str("nothing is blocking the job; it is about to start\n");
        return text;
    }
    for blocker in &explanation.blockers {
        text.push_str(&format!("- {}\n", blocker_text(blocker)));
        if !blocker.remedy.is_empty() {
            text.push_str(&format!("  {}\n", blocker.remedy));
        }
    }
    text.push_str(&problems);
    if let Some(estimate) = &explanation.estimated_start {
        text.push_str(&estimate_text(estimate));
    }
    for option in &explanation.starts_now_with {
        if let Some(change) = &option.change {
            text.push_str(&format!(
                "the job would start now with {}\n",
                change_text(change)
            ));
        }
    }
    if explanation.suggests_trial {
        text.push_str(&format!("{}\n", trial::SUGGESTION));
    }
    text
}

fn problem_text(problem: &NodeProblem) -> String {
    let (node, message) = (last_segment(&problem.node), one_line(&problem.message));
    match problem.remedy.as_str() {
        "" => format!("- node {node}: {message}\n"),
        remedy => format!("- node {node}: {message}\n  {remedy}\n"),
    }
}

/// The expected start time, and the basis of the estimate.
fn estimate_text(estimate: &StartEstimate) -> String {
    let expected = format!("expected to start at {}", time(estimate.time.as_ref()));
    let unknown = "the start time is unknown, because a job ahead has no time limit or the queue is very long";
    let (start, basis) = match estimate.basis() {
        EstimateBasis::Limit => (expected, "based on the time limits of"),
        EstimateBasis::Learned => (expected, "estimated from the users' earlier jobs; after"),
        EstimateBasis::Idle => (expected, "if the idle-GPU policy stops"),
        EstimateBasis::Guess | EstimateBasis::Unspecified => (unknown.to_owned(), "it waits for"),
    };
    let after = match estimate.after.first() {
        None => String::new(),
        Some(first) if estimate.after_count == 1 => format!(" ({basis} {})", ids(first)),
        Some(first) => {
            let more = count(u64::from(estimate.after_count) - 1, "more job");
            format!(" ({basis} {} and {more})", ids(first))
        }
    };
    format!("{start}{after}\n")
}

fn change_text(change: &Change) -> String {
    match change {
        Change::NodeCount(nodes) => count((*nodes).into(), "node"),
        Change::GpusPerNode(gpus) => format!("{} per node", count((*gpus).into(), "GPU")),
        Change::MaxWallClockTime(limit) => {
            format!("maxWallClockTime {} or less", duration::exact(limit))
        }
        Change::Cluster(cluster) => format!("cluster {}", ids(cluster)),
    }
}

fn silent_text(silent: &SilentNode, now: &Timestamp) -> String {
    let node = last_segment(&silent.node);
    let confirm = format!("you confirm that it is off with `trainyard node lost -n {node}`");
    let until = match &silent.lost_time {
        Some(lost) => format!(
            ", {confirm}, or the timeout expires at {}",
            time(Some(lost))
        ),
        None => format!(" or {confirm}"),
    };
    format!(
        "- {node} has not responded for {}\n  the job will not restart elsewhere until the host reboots{until}\n",
        age(silent.silent_since.as_ref(), now),
    )
}

/// What the user who has just submitted a job should know about trials.
pub(crate) fn trial_advice(explanation: &JobExplanation) -> Option<&str> {
    if explanation.suggests_trial {
        Some(trial::SUGGESTION)
    } else {
        Some(explanation.trial.as_str())
            .filter(|text| !text.is_empty() && explanation.queue_position > 0)
    }
}

/// One line for the stderr of a command that follows a job which waits.
pub(super) fn waiting_text(explanation: &JobExplanation) -> Option<String> {
    if explanation.execution_state() != ExecutionState::Queued {
        return None;
    }
    let Some(first) = explanation.blockers.first() else {
        return Some("queued: about to start".to_owned());
    };
    let summary = if explanation.summary.is_empty() {
        blocker_text(first)
    } else {
        explanation.summary.clone()
    };
    let place = if explanation.queue_length > 1 {
        format!(
            " (place {} of {})",
            explanation.queue_position, explanation.queue_length
        )
    } else {
        String::new()
    };
    Some(format!("queued{place}: {summary}"))
}

#[cfg(test)]
mod tests {
    use prost_types::Timestamp;
    use trainyard_proto::v1::blocker::Reason;
    use trainyard_proto::v1::{
        ArrayLimit, Blocker, ClusterDeleting, NotEnoughNodes, OverQuota, WaitingForJobs,
    };

    use super::*;

    fn explanation() -> JobExplanation {
        JobExplanation {
            job: "workspaces/w/experiments/e/jobs/j".into(),
            execution_state: ExecutionState::Queued.into(),
            queue_position: 2,
            queue_length: 3,
            blockers: vec![Blocker {
                remedy: "it starts when 1 more node is free".into(),
                reason: Some(Reason::NotEnoughNodes(NotEnoughNodes {
                    wanted: 2,
                    free: 1,
                    busy: 1,
                    unusable: 0,
                    missing: 0,
                    ..NotEnoughNodes::default()
                })),
            }],
            summary: "waits for 2 nodes; 1 is free".into(),
            ..JobExplanation::default()
        }
    }

    #[test]
    fn a_blocked_job() {
        assert_eq!(
            text(&explanation(), &Timestamp::default()),
            "workspaces/w/experiments/e/jobs/j is queued, place 2 of 3 in the queue of its cluster\n\
             - the job needs 2 nodes: 1 free, 1 busy, 0 not usable\n  \
               it starts when 1 more node is free\n"
        );
        assert_eq!(
            waiting_text(&explanation()).unwrap(),
            "queued (place 2 of 3): waits for 2 nodes; 1 is free"
        );
    }

    #[test]
    fn a_running_job_has_nothing_to_explain() {
        let mut explanation = explanation();
        explanation.set_execution_state(ExecutionState::Running);
        assert_eq!(waiting_text(&explanation), None);
        assert!(text(&explanation, &Timestamp::default()).contains("is running"));
        explanation.queue_position = 0;
        explanation.location = "2 nodes of row1/rack3".into();
        let said = text(&explanation, &Timestamp::default());
        assert!(
            said.contains("is running on 2 nodes of row1/rack3"),
            "{said}"
        );
    }

    fn said(reason: Reason) -> String {
        blocker_text(&Blocker {
            reason: Some(reason),
            ..Blocker::default()
        })
    }

    #[test]
    fn a_job_waits_for_a_domain() {
        let nodes = NotEnoughNodes {
            wanted: 4,
            segment: 2,
            scattered: 3,
            ..NotEnoughNodes::default()
        };
        let text = said(Reason::NotEnoughNodes(nodes));
        assert!(
            text.contains("each 2 in one topology domain") && text.contains("3 free but too few"),
            "{text}"
        );
    }

    #[test]
    fn every_reason_has_its_numbers() {
        let jobs = (0..7)
            .map(|number| format!("workspaces/w/experiments/e/jobs/j{number}"))
            .collect();
        let cases = [
            (
                Reason::WaitingForJobs(WaitingForJobs { jobs }),
                "waiting for 7 jobs: w/e/j0, w/e/j1, w/e/j2, w/e/j3, w/e/j4, and 2 more",
            ),
            (
                Reason::OverQuota(OverQuota {
                    quota: "workspaces/w/quota".into(),
                    limit_name: "gpus".into(),
                    wanted: 4.0,
                    used: 6.0,
                    limit: 8.0,
                    ..OverQuota::default()
                }),
                "GPU limit of workspace w: 6 used, 4 more requested, 8 allowed",
            ),
            (
                Reason::OverQuota(OverQuota {
                    quota: "quota".into(),
                    limit_name: "gpuHours".into(),
                    wanted: 0.0,
                    used: 10.125,
                    limit: 10.0,
                    next_period: Some(Timestamp {
                        seconds: 86_400,
                        nanos: 0,
                    }),
                    ..OverQuota::default()
                }),
                "GPU-hour limit of the whole installation: 10.12 used, 0 more requested, 10 allowed; the next period starts at \
                 1970-01-02T00:00:00Z",
            ),
            (
                Reason::OverQuota(OverQuota {
                    quota: "workspaces/w/quota".into(),
                    limit_name: "gpus".into(),
                    wanted: 1.0,
                    used: 2.0,
                    limit: 4.0,
                    user: "ann".into(),
                    kept: 4.0,
                    kept_for: "workspaces/w/experiments/e/jobs/big".into(),
                    ..OverQuota::default()
                }),
                "GPU limit of user ann in workspace w: 2 used, 1 more requested, 4 allowed; 4 reserved for w/e/big",
            ),
            (
                Reason::NotEnoughNodes(NotEnoughNodes {
                    wanted: 1,
                    busy: 2,
                    too_few_cpus: 2,
                    reserved: 1,
                    drained: 1,
                    ..NotEnoughNodes::default()
                }),
                "the job needs 1 node: 0 free, 0 busy, 0 not usable, 2 with too few free CPUs, 1 drained",
            ),
            (
                Reason::ArrayLimit(ArrayLimit {
                    max_running_jobs: 2,
                    running: 2,
                }),
                "2 jobs of its array are running; the limit is 2",
            ),
            (
                Reason::ClusterDeleting(ClusterDeleting {
                    cluster: "workspaces/w/clusters/c".into(),
                }),
                "cluster w/c is being deleted",
            ),
            (
                Reason::NotEnoughNodes(NotEnoughNodes {
                    wanted: 1,
                    preparing: 2,
                    ..NotEnoughNodes::default()
                }),
                "the job needs 1 node: 0 free, 0 busy, 0 not usable, 2 being set up or powered on",
            ),
        ];
        for (reason, text) in cases {
            assert_eq!(said(reason), text);
        }
    }
}
