//! Waits until a job is running, for commands that execute inside it.

use trainyard_proto::v1::{AttemptNodePhase, Job};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::names::JobName;

use crate::api::Api;
use crate::commands::job::state::state;
use crate::error::Error;
use crate::output::console::Console;

/// Returns when its tasks run on all of its nodes. Fails when it has ended.
pub(crate) async fn wait(api: &Api, name: &JobName, console: &mut Console) -> Result<(), Error> {
    let mut changes = api.client().watch_job(name.to_string());
    while let Some(job) = changes.message().await? {
        if has_ended(&job) {
            break;
        }
        if is_ready(&job) {
            console.done_waiting();
            return Ok(());
        }
        console.waiting(&match job.execution_state() {
            trainyard_proto::v1::ExecutionState::Running => format!("{name} is starting"),
            other => format!("{name} is {}; waiting for it to start", state(other)),
        });
    }
    Err(Error::failure(format!(
        "{name} has finished; `trainyard job logs` shows its output"
    )))
}

fn is_ready(job: &Job) -> bool {
    let phase = |status: Option<AttemptNodePhase>| {
        matches!(
            status,
            Some(AttemptNodePhase::Running | AttemptNodePhase::Exited)
        )
    };
    job.attempts.last().is_some_and(|attempt| {
        let mut nodes = attempt.nodes.iter();
        !attempt.nodes.is_empty()
            && nodes.all(|node| phase(node.status.as_ref().map(|status| status.phase())))
    })
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{Attempt, AttemptNode, AttemptNodeStatus, ExecutionState};

    use super::*;
    use crate::tests::{CapturedOutput, name_of, start_scheduler};

    fn job(phases: &[AttemptNodePhase]) -> Job {
        let node = |phase: &AttemptNodePhase| AttemptNode {
            status: Some(AttemptNodeStatus {
                phase: (*phase).into(),
                ..AttemptNodeStatus::default()
            }),
            ..AttemptNode::default()
        };
        Job {
            name: name_of("a"),
            execution_state: ExecutionState::Running.into(),
            attempts: vec![Attempt {
                nodes: phases.iter().map(node).collect(),
                ..Attempt::default()
            }],
            ..Job::default()
        }
    }

    #[test]
    fn a_job_runs_when_its_last_node_does() {
        use AttemptNodePhase::{Exited, Prepared, Running};
        assert!(!is_ready(&Job::default()));
        assert!(!is_ready(&job(&[])));
        assert!(!is_ready(&job(&[Running, Prepared])));
        assert!(is_ready(&job(&[Running, Exited])));
    }

    #[tokio::test]
    async fn waiting_ends_when_the_job_runs_or_finishes() {
        let (scheduler, api) = start_scheduler().await;
        let name: JobName = name_of("a").parse().unwrap();
        scheduler.put("a", ExecutionState::Queued);
        let (output, mut console) = CapturedOutput::console();
        let start = async {
            output.shows("is queued; waiting").await;
            scheduler.put_job(job(&[AttemptNodePhase::Running]));
        };
        let (waited, ()) = tokio::join!(wait(&api, &name, &mut console), start);
        waited.unwrap();
        scheduler.put("a", ExecutionState::Failed);
        let error = wait(&api, &name, &mut console).await.unwrap_err();
        assert!(error.to_string().contains("has finished"), "{error}");
    }
}
