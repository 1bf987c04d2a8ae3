//! Finds the node that a request targets, using only the state.

use tonic::Status;
use trainyard_core::State;
use trainyard_proto::v1::{Attempt, AttemptNode, AttemptPhase, Job, NodeState};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::names::JobName;

use super::rank;
use crate::rpc::status;

/// Where it is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Target {
    /// Resource name of the node.
    pub(super) node: String,
    /// Address of its agent.
    pub(super) address: String,
    /// Resource name of the job; empty: the node itself is meant.
    pub(super) job: String,
    /// UUID of the job.
    pub(super) uid: String,
    /// Number of the attempt.
    pub(super) attempt: u32,
    /// Whether a client may retry automatically when the node does not respond.
    pub(super) may_repeat: bool,
}

/// A node of the job, which must run: the one of this name, the one that has this rank, or the
/// first.
pub(super) fn of_job(
    state: &State,
    name: &str,
    node: &str,
    rank: Option<u32>,
) -> Result<Target, Status> {
    let parsed: JobName = name.parse().map_err(|error| status::name("job", &error))?;
    let job = state.job(name).ok_or_else(|| status::not_found(name))?;
    let attempt = running(&job, &parsed)?;
    let chosen = choose(&job, attempt, node, rank)?;
    let known = reachable(state, &chosen.node)?;
    Ok(Target {
        node: chosen.node.clone(),
        address: known,
        job: name.to_owned(),
        uid: job.uid.clone(),
        attempt: attempt.number,
        may_repeat: false,
    })
}

/// The first node of the job, for a step or an allocation. `resumed` is the attempt in which the
/// step was started, or 0.
pub(super) fn of_step(state: &State, name: &str, resumed: u32) -> Result<Target, Status> {
    let parsed: JobName = name.parse().map_err(|error| status::name("job", &error))?;
    let job = state.job(name).ok_or_else(|| status::not_found(name))?;
    let attempt = attempt_of_step(&job, &parsed, resumed)?;
    let first = choose(&job, attempt, "", None)?;
    Ok(Target {
        node: first.node.clone(),
        address: reachable(state, &first.node)?,
        job: name.to_owned(),
        uid: job.uid.clone(),
        attempt: attempt.number,
        may_repeat: true,
    })
}

/// Unlike a command, a step can be reached while its job is stopping, because its tasks still write
/// output.
fn attempt_of_step<'a>(job: &'a Job, name: &JobName, resumed: u32) -> Result<&'a Attempt, Status> {
    let active = job.attempts.last().filter(|attempt| {
        matches!(attempt.phase(), AttemptPhase::Run | AttemptPhase::Stop)
            && [0, attempt.number].contains(&resumed)
    });
    match active {
        Some(attempt) => Ok(attempt),
        None if resumed == 0 || has_ended(job) => running(job, name),
        None => {
            let text = format!("{} was requeued, which stopped the step", job.name);
            Err(status::precondition("JOB_ENDED", &job.name, text))
        }
    }
}

/// The node itself.
pub(super) fn of_node(state: &State, node: &str) -> Result<Target, Status> {
    let node = full(node);
    if node == "nodes/" {
        return Err(status::invalid_field("node", "is missing"));
    }
    Ok(Target {
        address: reachable(state, &node)?,
        node,
        ..Target::default()
    })
}

/// Resource name of a node.
pub(super) fn full(node: &str) -> String {
    format!("nodes/{}", node.strip_prefix("nodes/").unwrap_or(node))
}

/// Address of the agent of a node that is there.
fn reachable(state: &State, name: &str) -> Result<String, Status> {
    let node = state.node(name).ok_or_else(|| status::not_found(name))?;
    if node.state() == NodeState::Lost {
        let text = format!("{name} is lost: {}", node.state_reason);
        return Err(status::precondition("NODE_LOST", name, text));
    }
    Ok(node.agent_address)
}

/// The attempt that runs now.
fn running<'a>(job: &'a Job, name: &JobName) -> Result<&'a Attempt, Status> {
    let command = |verb: &str| {
        format!(
            "trainyard job {verb} -n {}",
            trainyard_shared::names::ids(name.as_str())
        )
    };
    let refuse = |reason: &str, text: String| status::precondition(reason, &job.name, text);
    let attempt = job.attempts.last();
    let phase = attempt.map(Attempt::phase);
    if has_ended(job) || phase == Some(AttemptPhase::Stop) {
        let text = format!(
            "{} has finished: `{}` shows its output, and `{}` shows its files",
            job.name,
            command("logs"),
            command("file list")
        );
        return Err(refuse("JOB_ENDED", text));
    }
    match (attempt, phase) {
        (Some(attempt), Some(AttemptPhase::Run)) => Ok(attempt),
        (_, Some(AttemptPhase::Prepare)) => {
            let text = format!(
                "{} is being prepared and will run soon; `{}` shows the progress",
                job.name,
                command("logs") + " --follow"
            );
            Err(refuse("NOT_YET", text))
        }
        _ => {
            let text = format!(
                "{} is not running yet: `{}` shows why it is waiting",
                job.name,
                command("explain")
            );
            Err(refuse("NOT_YET", text))
        }
    }
}

fn choose<'a>(
    job: &Job,
    attempt: &'a Attempt,
    node: &str,
    rank: Option<u32>,
) -> Result<&'a AttemptNode, Status> {
    let spec = job.spec.clone().unwrap_or_default();
    let found = match (node, rank) {
        ("", None) => attempt.nodes.first(),
        ("", Some(rank)) => {
            let ranks = rank::of_nodes(&spec, attempt);
            let node = rank::node_of(&ranks, rank);
            let node = node.and_then(|index| attempt.nodes.get(index));
            return node.ok_or_else(|| {
                let count = ranks.iter().sum::<u32>();
                let text = match count {
                    1 => "the job has only rank 0".to_owned(),
                    count => format!("the job has ranks 0 to {}", count.saturating_sub(1)),
                };
                status::invalid_field("rank", text)
            });
        }
        (node, _) => {
            let name = full(node);
            attempt.nodes.iter().find(|known| known.node == name)
        }
    };
    found.ok_or_else(|| {
        let nodes = attempt.nodes.iter().map(|known| {
            let name = known.node.as_str();
            name.strip_prefix("nodes/").unwrap_or(name)
        });
        let nodes = nodes.collect::<Vec<_>>().join(", ");
        status::invalid_field(
            "node",
            format!("the job does not run on {node}; it runs on {nodes}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{ExecutionState, JobSpec};

    use super::*;

    fn job(state: ExecutionState, phase: Option<AttemptPhase>) -> Job {
        let nodes = ["nodes/a", "nodes/b"].map(|node| AttemptNode {
            node: node.into(),
            ..AttemptNode::default()
        });
        Job {
            name: "workspaces/w/experiments/e/jobs/j".into(),
            execution_state: state.into(),
            spec: Some(JobSpec::default()),
            attempts: phase
                .map(|phase| Attempt {
                    number: 1,
                    phase: phase.into(),
                    nodes: nodes.to_vec(),
                    ..Attempt::default()
                })
                .into_iter()
                .collect(),
            ..Job::default()
        }
    }

    fn refused(job: &Job) -> String {
        let name = job.name.parse().unwrap();
        running(job, &name).unwrap_err().message().to_owned()
    }

    #[test]
    fn only_a_job_that_runs_can_be_entered_and_others_say_how_to_continue() {
        let running = job(ExecutionState::Running, Some(AttemptPhase::Run));
        assert!(super::running(&running, &running.name.parse().unwrap()).is_ok());
        let queued = refused(&job(ExecutionState::Queued, None));
        assert!(
            queued.contains("`trainyard job explain -n w/e/j`"),
            "{queued}"
        );
        let ended = job(ExecutionState::Succeeded, Some(AttemptPhase::Ended));
        assert!(refused(&ended).contains("has finished"));
        let prepared = job(ExecutionState::Queued, Some(AttemptPhase::Prepare));
        assert!(refused(&prepared).contains("is being prepared"));
    }

    #[test]
    fn a_step_is_resumed_only_in_its_own_attempt_also_while_the_job_stops() {
        let find = |state, phase, resumed| {
            let job = job(state, Some(phase));
            let found = attempt_of_step(&job, &job.name.parse().unwrap(), resumed);
            found
                .map(|attempt| attempt.number)
                .map_err(|status| status.message().to_owned())
        };
        assert_eq!(find(ExecutionState::Running, AttemptPhase::Run, 0), Ok(1));
        assert_eq!(
            find(ExecutionState::Terminating, AttemptPhase::Stop, 1),
            Ok(1)
        );
        for (state, phase, resumed, wanted) in [
            (
                ExecutionState::Running,
                AttemptPhase::Run,
                2,
                "was requeued",
            ),
            (
                ExecutionState::Queued,
                AttemptPhase::Ended,
                1,
                "was requeued",
            ),
            (
                ExecutionState::Queued,
                AttemptPhase::Ended,
                0,
                "is not running yet",
            ),
            (
                ExecutionState::Failed,
                AttemptPhase::Ended,
                1,
                "has finished",
            ),
        ] {
            assert!(
                find(state, phase, resumed).unwrap_err().contains(wanted),
                "{wanted}"
            );
        }
    }

    #[test]
    fn a_node_is_named_or_has_the_rank() {
        let job = job(ExecutionState::Running, Some(AttemptPhase::Run));
        let attempt = &job.attempts[0];
        let chosen = |node: &str, rank| {
            choose(&job, attempt, node, rank)
                .map(|node| node.node.clone())
                .map_err(|status| status.message().to_owned())
        };
        assert_eq!(chosen("", None).unwrap(), "nodes/a");
        assert_eq!(chosen("b", None).unwrap(), "nodes/b");
        assert_eq!(chosen("nodes/b", None).unwrap(), "nodes/b");
        assert_eq!(chosen("", Some(1)).unwrap(), "nodes/b");
        assert!(chosen("c", None).unwrap_err().contains("it runs on a, b"));
        assert!(chosen("", Some(7)).unwrap_err().contains("ranks 0 to 1"));
    }
}
