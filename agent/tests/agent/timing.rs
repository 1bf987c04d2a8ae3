//! The node measures run times and time limits, also across a restart of the agent.

use std::time::Duration;

use trainyard_proto::v1::{
    Assignment, AttemptNodePhase as Phase, AttemptPhase, AttemptSignal, JobConstraints,
};

use crate::node::{Agent, Change, Place, key, until_file};

fn limited(mut job: Assignment, seconds: i64) -> Assignment {
    job.spec.as_mut().unwrap().constraints = Some(Box::new(JobConstraints {
        max_wall_clock_time: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..JobConstraints::default()
    }));
    job
}

#[tokio::test]
async fn waiting_for_the_schedulers_at_the_barrier_does_not_use_up_the_limit() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let job = limited(place.job_on(&["n1", "n2"], "sleep 600"), 3).phase(AttemptPhase::Prepare);
    agent.desire(&[&job]).await;
    assert!(agent.until(&job, Phase::Prepared).await.preparation_seconds > 0);
    agent
        .until_observed(|observed| {
            observed
                .attempts()
                .pop()?
                .status?
                .time_limit_reached()
                .then_some(())
        })
        .await;

    let mut run = job.phase(AttemptPhase::Run);
    run.preparation_seconds = 1;
    let released = std::time::Instant::now();
    agent.desire(&[&run]).await;
    agent.until(&run, Phase::Running).await;
    agent
        .until_observed(|observed| {
            observed
                .attempts()
                .pop()?
                .status?
                .time_limit_reached()
                .then_some(())
        })
        .await;
    // Only a lower bound, which a slow machine cannot break.
    assert!(released.elapsed() >= Duration::from_secs(2));
    agent.finish(&run).await;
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

#[tokio::test]
async fn a_new_limit_moves_the_warning_and_signals_arrive_once_across_a_restart() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let said = place.share().join("said");
    let script = format!(
        "exec >>{}; trap 'echo warned' USR1; trap 'echo signalled' USR2; trap 'echo last' HUP; echo ready; while :; do sleep 0.02; done",
        said.display()
    );
    let first = place.job(&script);
    let job = |seconds, signals: &[&str]| {
        let mut job = limited(first.clone(), seconds);
        let constraints = job.spec.as_mut().unwrap().constraints.as_mut().unwrap();
        constraints.warning_time = Some(prost_types::Duration {
            seconds: 1,
            nanos: 0,
        });
        let numbered = (1..).zip(signals).map(|(number, signal)| AttemptSignal {
            number,
            signal: (*signal).to_owned(),
            audience: 0,
            ..Default::default()
        });
        job.signals = numbered.collect();
        job
    };
    let measures = async |agent: &Agent, seconds: u32, reached: bool| {
        let reported = agent.until_observed(|observed| {
            let status = observed.attempts().pop()?.status?;
            (status.time_limit_seconds == Some(seconds) && status.time_limit_reached() == reached)
                .then_some(())
        });
        reported.await;
    };
    agent.desire(&[&job(600, &[])]).await;
    until_file(&said, |text| text == "ready\n").await;
    agent.desire(&[&job(2, &[])]).await;
    until_file(&said, |text| text.ends_with("warned\n")).await;
    measures(&agent, 2, true).await;
    agent.desire(&[&job(900, &["SIGUSR2"])]).await;
    measures(&agent, 900, false).await;
    until_file(&said, |text| text.ends_with("signalled\n")).await;

    agent.die().await;
    let mut agent = Agent::start(&place);
    let last = job(900, &["SIGUSR2", "SIGHUP"]);
    agent.desire(&[&last]).await;
    measures(&agent, 900, false).await;
    until_file(&said, |text| text.contains("last\n")).await;
    agent.desire(&[&job(2, &["SIGUSR2", "SIGHUP"])]).await;
    let all = until_file(&said, |text| text.ends_with("warned\n")).await;
    assert_eq!(all, "ready\nwarned\nsignalled\nlast\nwarned\n");
    agent.finish(&last).await;
}

#[tokio::test]
async fn a_profile_that_hangs_can_remove_its_lock_and_the_job_starts() {
    let place = Place::new();
    let profile = r#"bash -c 'trap "touch ~/unlocked" EXIT; sleep 600'"#;
    std::fs::create_dir_all(place.path().join(".config/fish")).unwrap();
    for name in [".profile", ".zprofile", ".config/fish/config.fish"] {
        std::fs::write(place.path().join(name), profile).unwrap();
    }
    let mut agent = Agent::start(&place);
    let job = place.job("test -e ~/unlocked");
    agent.desire(&[&job]).await;
    assert_eq!(agent.until(&job, Phase::Exited).await.exit_code, Some(0));
    agent.finish(&job).await;
}
