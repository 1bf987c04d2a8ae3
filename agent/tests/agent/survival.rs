//! Attempts that outlive their agent, and those whose lease, supervisor or host is lost, with real
//! processes.

use std::fs;
use std::time::Duration;

use trainyard_agent::attempt::record;
use trainyard_agent::daemon::leftovers;
use trainyard_proto::v1::{AttemptNodePhase as Phase, AttemptPhase};

use crate::node::{Agent, Change, Place, host, key, until_file};

#[tokio::test]
async fn a_task_survives_the_agent_and_is_taken_over() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let (go, begun) = (place.path().join("go"), place.path().join("begun"));
    nix::unistd::mkfifo(&go, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let job = place.job(&format!(
        "echo once >> {}; cat {}; exit 5",
        begun.display(),
        go.display()
    ));
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Running).await;
    until_file(&begun, |text| !text.is_empty()).await;
    agent.die().await;

    let mut agent = Agent::start(&place);
    let found = agent.observed(&key(&job)).unwrap();
    assert_eq!(found.status.unwrap().phase(), Phase::Running);
    agent.desire(&[&job]).await;
    // Nothing is launched again, however often the view comes.
    agent.desire(&[&job]).await;
    fs::write(&go, "").unwrap();
    let status = agent.until(&job, Phase::Exited).await;
    assert_eq!(status.exit_code, Some(5));
    assert_eq!(fs::read_to_string(&begun).unwrap(), "once\n");
    agent.finish(&job).await;
    assert!(place.read("execution.log").contains(": reattached"));
}

#[tokio::test]
async fn an_exit_while_no_agent_was_there_is_found() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let done = place.path().join("done");
    let job = place.job(&format!("sleep 0.3; echo x > {}; exit 6", done.display()));
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Running).await;
    agent.die().await;
    until_file(&done, |text| !text.is_empty()).await;
    tokio::time::sleep(Duration::from_millis(200)).await;

    let mut agent = Agent::start(&place);
    agent.desire(&[&job]).await;
    let status = agent.until(&job, Phase::Exited).await;
    assert_eq!(status.exit_code, Some(6));
    // A third agent knows the result without the task.
    agent.die().await;
    let mut agent = Agent::start(&place);
    agent.desire(&[&job]).await;
    assert_eq!(agent.until(&job, Phase::Exited).await.exit_code, Some(6));
    agent.finish(&job).await;
}

#[tokio::test]
async fn an_unwanted_leftover_is_stopped() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let pid = place.path().join("pid");
    let job = place.job(&format!("echo $$ > {}; exec sleep 1000", pid.display()));
    agent.desire(&[&job]).await;
    let pid: i32 = until_file(&pid, |text| text.ends_with('\n'))
        .await
        .trim()
        .parse()
        .unwrap();
    agent.until(&job, Phase::Running).await;
    agent.die().await;

    let mut agent = Agent::start(&place);
    agent.desire(&[]).await;
    let mut changes = agent.host.observed.changes();
    while agent.observed(&key(&job)).is_some() {
        tokio::time::timeout(crate::node::PATIENCE, changes.changed())
            .await
            .unwrap()
            .unwrap();
    }
    let alive = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), None);
    assert_eq!(alive, Err(nix::errno::Errno::ESRCH));
}

#[tokio::test]
async fn the_end_of_the_lease_ends_the_tasks_but_blames_the_node() {
    for agent_only in [true, false] {
        let place = Place::new();
        let mut agent = Agent::start(&place);
        let ready = place.path().join("ready");
        let job = place.job(&format!(
            "trap '' TERM; echo x > {}; while :; do sleep 0.02; done",
            ready.display()
        ));
        agent.desire(&[&job]).await;
        until_file(&ready, |text| !text.is_empty()).await;
        agent.until(&job, Phase::Running).await;
        if agent_only {
            agent.end_lease_of_agent();
        } else {
            agent.end_lease();
        }
        let status = agent.until(&job, Phase::Failed).await;
        assert_eq!(status.errors[0].code, "NodeLost");
        assert_eq!(status.exit_code, None);
        agent.finish(&job).await;
    }
}

/// As systemd does with its defaults when the agent's unit is restarted. A task that saves its
/// state and exits with 0 has not done its work.
#[tokio::test]
async fn a_task_that_a_service_manager_ends_is_no_failure_of_the_job() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let ready = place.path().join("ready");
    let job = place.job(&format!(
        "trap 'exit 0' TERM; echo $PPID > {}; while :; do sleep 0.02; done",
        ready.display()
    ));
    agent.desire(&[&job]).await;
    let shim = until_file(&ready, |text| text.ends_with('\n')).await;
    agent.until(&job, Phase::Running).await;
    let shim = nix::unistd::Pid::from_raw(shim.trim().parse().unwrap());
    nix::sys::signal::kill(shim, nix::sys::signal::Signal::SIGTERM).unwrap();
    let status = agent.until(&job, Phase::Failed).await;
    assert_eq!(status.errors[0].code, "NodeLost", "{status:?}");
    assert_eq!(status.exit_code, None);
    agent.finish(&job).await;
}

/// Found by the simulator: the agent had stood still until its lease was over, and heard of the job
/// just before the lease was renewed.
#[tokio::test]
async fn a_job_that_came_without_a_lease_starts_with_the_next_lease() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    agent.end_lease();
    let job = place.job("true");
    let mut unknown = job.clone().phase(AttemptPhase::Stop);
    unknown.uid = "22222222-2222-3333-4444-555555555555".to_owned();
    agent.desire(&[&job, &unknown]).await;
    // Both have been looked at.
    agent.until(&unknown, Phase::Cleaned).await;
    assert!(agent.observed(&key(&job)).is_none());
    agent.renew_lease();
    agent.until(&job, Phase::Exited).await;
    agent.finish(&job).await;
}

#[tokio::test]
async fn the_lease_of_a_new_session_starts_no_order_of_the_previous_one() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    agent.end_lease();
    let job = place.job("true");
    let mut unknown = job.clone().phase(AttemptPhase::Stop);
    unknown.uid = "22222222-2222-3333-4444-555555555555".to_owned();
    agent.desire(&[&job, &unknown]).await;
    agent.until(&unknown, Phase::Cleaned).await;
    agent.welcome().await;
    assert!(agent.observed(&key(&job)).is_none());
    // Unless this one wants it too.
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Exited).await;
    agent.finish(&job).await;
}

#[tokio::test]
async fn tasks_of_an_earlier_boot_are_lost_with_it() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let job = place.job("sleep 0.2");
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Running).await;
    agent.die().await;

    let mut rebooted = host(&place);
    rebooted.boot_id = "the next one".to_owned();
    let mut agent = Agent::start_as(rebooted, 1 << 30);
    agent.desire(&[&job]).await;
    let status = agent.until(&job, Phase::Failed).await;
    assert_eq!(status.errors[0].code, "NodeLost");
    agent.finish(&job).await;
}

#[tokio::test]
async fn an_attempt_with_a_damaged_record_is_ended_and_removed() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let pid = place.path().join("pid");
    let job = place.job(&format!("echo $$ > {}; exec sleep 1000", pid.display()));
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Running).await;
    let pid = until_file(&pid, |text| text.ends_with('\n')).await;
    agent.die().await;
    let host = host(&place);
    let state = host.dirs.state_dir(&job.uid, 1);
    fs::write(state.join("attempt.json"), "{ torn").unwrap();

    let scan = record::scan(&host.dirs).unwrap();
    assert_eq!(scan.unreadable[0].0, state);
    leftovers::discard(&host, &state, &scan).await;
    leftovers::sweep(&host, &scan, None).await;
    let pid = nix::unistd::Pid::from_raw(pid.trim().parse().unwrap());
    assert_eq!(
        nix::sys::signal::kill(pid, None),
        Err(nix::errno::Errno::ESRCH)
    );
    assert!(!state.exists());
    assert_eq!(fs::read_dir(host.dirs.jobs()).unwrap().count(), 0);
}

/// A node can fill a vacancy in an elastic attempt that it has left. Views can be skipped, so the
/// node may never see one without the attempt.
#[tokio::test]
async fn a_node_that_returns_to_an_attempt_starts_without_a_further_view() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let mut job = place.job("true");
    for epoch in [10, 20] {
        job.epoch = epoch;
        agent.desire(&[&job]).await;
        agent.until(&job, Phase::Exited).await;
        assert_eq!(agent.observed(&key(&job)).unwrap().epoch, epoch);
        agent.finish(&job).await;
    }
}

/// The schedulers ignore a report with the earlier epoch, and would never free the GPUs.
#[tokio::test]
async fn a_node_that_returns_to_a_stopped_attempt_reports_its_new_epoch() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let mut job = place.job("exit 3");
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Exited).await;
    let earlier = agent.finish(&job).await;
    agent.desire(&[]).await;
    agent
        .until_observed(|state| state.attempts().is_empty().then_some(()))
        .await;
    job.epoch += 10;
    let status = agent.finish(&job).await;
    assert_eq!(agent.observed(&key(&job)).unwrap().epoch, job.epoch);
    assert_eq!((status.exit_code, status.errors), (None, Vec::new()));
    assert_eq!(status.files, earlier.files);
}
