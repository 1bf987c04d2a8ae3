//! Rare situations that have revealed a bug. A change to the simulator or the daemons can give a
//! seed another history, so a test that pins a seed also checks that its situation occurs.

use trainyard_core::State;
use trainyard_proto::v1::{AttemptNodePhase, ExecutionState, Job};
use trainyard_shared::job::trial;
use trainyard_store::v1::{Command, command::Kind};

/// A situation that a history can contain. None is a violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Situation {
    /// A gang with one GPU on each node waits for nodes that another cluster holds.
    SmallGangNeedsLentNodes,
    /// An agent reconnects after it has cleaned up a failed attempt, but before it reported that.
    CleanupNotReported,
    /// A step fails its script on a host whose clock is wrong.
    StepFailsUnderWrongClock,
    /// A node or a GPU is quarantined again after its probation.
    RepeatedQuarantine,
    /// An agent gets a new lease while it has an unstarted assignment from an expired one.
    OutdatedAssignment,
    /// A host with a task shuts down in order.
    ShutdownUnderJob,
    /// A job starts out of turn because its time limit is short.
    ShortJob,
    /// A trial continues with the job's own time limit.
    ContinuedTrial,
    /// A gang starts after its trial was stopped.
    GangAfterTrial,
}

/// The situations of a job that `command` has just changed.
pub(crate) fn of_job(
    state: &State,
    command: &Command,
    job: &Job,
) -> impl Iterator<Item = Situation> + use<> {
    let last = job.attempts.last();
    [
        (
            needs_lent_nodes(state, job),
            Situation::SmallGangNeedsLentNodes,
        ),
        (
            was_cleaned_unseen(command, job),
            Situation::CleanupNotReported,
        ),
        (
            last.map(|it| it.out_of_turn && it.trial_seconds == 0),
            Situation::ShortJob,
        ),
        (
            last.map(|it| !it.out_of_turn && it.trial_seconds > 0),
            Situation::ContinuedTrial,
        ),
        (
            last.map(|it| {
                it.nodes.len() > 1 && it.number > 1 && job.attempts.iter().any(trial::was_stopped)
            }),
            Situation::GangAfterTrial,
        ),
    ]
    .into_iter()
    .filter_map(|(occurs, situation)| occurs?.then_some(situation))
}

fn needs_lent_nodes(state: &State, job: &Job) -> Option<bool> {
    let spec = job.spec.as_ref().filter(|spec| spec.node_count > 1)?;
    if job.execution_state() != ExecutionState::Queued
        || spec.resources_per_node.as_ref()?.gpus? != 1
    {
        return Some(false);
    }
    let cluster = &spec.cluster.as_ref()?.id;
    let nodes = state.nodes("", usize::MAX);
    let usable = nodes
        .iter()
        .filter(|node| node.cluster.is_empty() || node.cluster == *cluster);
    Some((usable.count() + 1..=nodes.len()).contains(&(spec.node_count as usize)))
}

fn was_cleaned_unseen(command: &Command, job: &Job) -> Option<bool> {
    let Kind::RegisterNode(register) = command.kind.as_ref()? else {
        return Some(false);
    };
    let hello = register.hello.as_ref()?;
    let attempt = job.attempts.last().filter(|last| !last.errors.is_empty())?;
    let part = attempt
        .nodes
        .iter()
        .find(|part| part.node.ends_with(&hello.node))?;
    let is_reported = hello
        .observed
        .as_ref()?
        .attempts
        .iter()
        .any(|seen| seen.uid == job.uid);
    Some(!is_reported && part.status.as_ref()?.phase() == AttemptNodePhase::Cleaned)
}

/// Whether [`Situation::RepeatedQuarantine`] holds for this node.
pub(crate) fn is_quarantined_again(state: &State, node: &str) -> bool {
    state.node(node).is_some_and(|node| {
        node.quarantine.iter().any(|whole| whole.round > 1)
            || node.gpu_quarantines.iter().any(|gpu| gpu.round > 1)
    })
}
