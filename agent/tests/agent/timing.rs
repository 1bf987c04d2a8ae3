//! The node measures run times and time limits, also across a restart of the agent.

use std::time::Duration;

use trainyard_proto::v1::{Assignment, AttemptNodePhase as Phase, JobConstraints};

use crate::node::{Agent, Change, Place, key};

fn limited(mut job: Assignment, seconds: i64) -> Assignment {
    job.spec.as_mut().unwrap().constraints = Some(Box::new(JobConstraints {
        max_wall_clock_time: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..JobConstraints::default()
    }));
    job
}

#[tokio::test]
async fn the_limit_is_reported_while_a_task_or_the_preparation_runs() {
    for preparation in ["true", "sleep 600"] {
        let place = Place::new();
        let mut agent = Agent::start(&place);
        let job = limited(place.job("sleep 600").preparing(preparation), 1);
        agent.desire(&[&job]).await;
        let reached = agent.until_observed(|observed| {
            let status = observed.attempts().pop()?.status?;
            status.time_limit_reached().then_some(())
        });
        reached.await;
        let cleaned = agent.finish(&job).await;
        assert!(cleaned.run_time.unwrap().seconds >= 1, "{cleaned:?}");
    }
}

#[tokio::test]
async fn an_exit_in_time_stands_when_the_agent_returns_after_the_limit() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let go = place.path().join("go");
    let wait = format!("until [ -e {} ]; do sleep 0.05; done", go.display());
    let job = limited(place.job(&wait), 4);
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Running).await;
    agent.die().await;
    std::fs::write(&go, "").unwrap();
    tokio::time::sleep(Duration::from_millis(4_300)).await;

    let mut agent = Agent::start(&place);
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Exited).await;
    let status = agent.observed(&key(&job)).unwrap().status.unwrap();
    assert_eq!(status.time_limit_reached, Some(false));
    let cleaned = agent.finish(&job).await;
    assert!(cleaned.run_time.unwrap().seconds < 4, "{cleaned:?}");
}
