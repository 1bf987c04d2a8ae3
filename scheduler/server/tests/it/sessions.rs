//! Sessions of agents against a real scheduler.

use std::time::Duration;

use tonic::Code;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::node_service_client::NodeServiceClient;
use trainyard_proto::v1::*;

use crate::common::{FakeAgent, Group, create_job, furnish, get_job, within};

async fn agent(group: &Group, member: usize) -> FakeAgent {
    let channel = group.channel(member, "nodes/node-1");
    FakeAgent::open(channel, FakeAgent::hello("node-1", "127.0.0.1:1"))
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_runs_on_an_agent_to_its_end() {
    let group = Group::start(1).await;
    let admin = group.admin(0);
    furnish(&admin, 1).await;
    let mut agent = agent(&group, 0).await;
    assert_eq!(
        (agent.welcome.lease_ms, agent.welcome.heartbeat_ms),
        (3_000, 1_000)
    );
    agent.desired(|d| d.assignments.is_empty()).await;
    agent.heartbeat(1).await.unwrap();

    let job = create_job(&admin, "j").await;
    let desired = agent.desired(|d| !d.assignments.is_empty()).await;
    let assignment = &desired.assignments[0];
    assert_eq!(
        (assignment.uid.as_str(), assignment.phase()),
        (job.uid.as_str(), AttemptPhase::Run)
    );
    assert_eq!(assignment.stop_grace_ms, 10_000);
    let ended = agent.drive(&admin, assignment, 0).await;
    assert_eq!(ended.execution_state(), ExecutionState::Succeeded);

    create_job(&admin, "k").await;
    let desired = agent.desired(|d| !d.assignments.is_empty()).await;
    let ended = agent.drive(&admin, &desired.assignments[0], 3).await;
    assert_eq!(ended.execution_state(), ExecutionState::Failed);
    assert_eq!(ended.execution_info.unwrap().exit_code, Some(3));
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_session_ends_the_older_one() {
    let group = Group::start(1).await;
    let mut old = agent(&group, 0).await;
    old.heartbeat(1).await.unwrap();
    let mut new = agent(&group, 0).await;
    new.heartbeat(1).await.unwrap();
    let ended = old.heartbeat(2).await.unwrap_err();
    assert_eq!(ended.code(), Code::Aborted);
    new.heartbeat(2).await.unwrap();
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_host_with_the_same_identity_is_refused_by_name() {
    let group = Group::start(1).await;
    let mut first = agent(&group, 0).await;
    let copy = Hello {
        boot_id: "another".into(),
        instance: "another".into(),
        ..FakeAgent::hello("node-1", "127.0.0.1:2")
    };
    let refused = within("the refusal", async {
        let mut beat = tokio::time::interval(Duration::from_millis(200));
        for sequence in 1.. {
            beat.tick().await;
            first.heartbeat(sequence).await.unwrap();
            let channel = group.channel(0, "nodes/node-1");
            let status = FakeAgent::open(channel, copy.clone()).await.err().unwrap();
            if status.code() != Code::ResourceExhausted {
                return status;
            }
        }
        unreachable!("the heartbeats never end")
    })
    .await;
    assert_eq!(refused.code(), Code::FailedPrecondition);
    for words in ["nodes/node-1", "127.0.0.1:1", "127.0.0.1:2", "issue --node"] {
        assert!(refused.message().contains(words), "{words}: {refused}");
    }
    first.heartbeat(0).await.unwrap();
    // The first one is gone: its place is free.
    drop(first);
    within("the change", async {
        let mut beat = tokio::time::interval(Duration::from_millis(200));
        loop {
            beat.tick().await;
            let channel = group.channel(0, "nodes/node-1");
            if FakeAgent::open(channel, copy.clone()).await.is_ok() {
                return;
            }
        }
    })
    .await;
    group.stop().await;
}

/// Found by the simulator: an agent had given a connection up, and what was in it came when a newer
/// session had a job.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hello_whose_sender_does_not_answer_changes_nothing() {
    let group = Group::start(1).await;
    let admin = group.admin(0);
    furnish(&admin, 1).await;
    let mut agent = agent(&group, 0).await;
    create_job(&admin, "j").await;
    let desired = agent.desired(|d| !d.assignments.is_empty()).await;
    let running = AttemptNodeStatus {
        phase: AttemptNodePhase::Running.into(),
        ..AttemptNodeStatus::default()
    };
    agent.observe(&desired.assignments[0], running).await;

    let channel = group.channel(0, "nodes/node-1");
    let held_back = FakeAgent::greet(channel, FakeAgent::hello("node-1", "127.0.0.1:1"));
    drop(held_back.await.unwrap());
    agent.heartbeat(1).await.unwrap();
    let ended = agent.drive(&admin, &desired.assignments[0], 0).await;
    assert_eq!(ended.execution_state(), ExecutionState::Succeeded);
    assert_eq!(ended.attempts.len(), 1);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hello_under_another_name_is_refused() {
    let group = Group::start(1).await;
    let channel = group.channel(0, "nodes/node-1");
    let hello = FakeAgent::hello("node-2", "127.0.0.1:1");
    let refused = FakeAgent::open(channel, hello).await.err().unwrap();
    assert_eq!(refused.code(), Code::PermissionDenied);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_node_is_lost_and_its_job_runs_elsewhere() {
    // With witnesses, a site of two nodes waits until the host is known to be off.
    let group = Group::start_with(1, |config| config.lease_witnesses = Some(false)).await;
    let admin = group.admin(0);
    furnish(&admin, 2).await;
    let mut silent = agent(&group, 0).await;
    let assigned = silent.desired(|d| !d.assignments.is_empty());
    let (job, _) = tokio::join!(create_job(&admin, "j"), assigned);
    // node-2 comes, beats, and gets the job when the lease and the fence of node-1 have passed.
    let channel = group.channel(0, "nodes/node-2");
    let hello = FakeAgent::hello("node-2", "127.0.0.1:1");
    let mut other = FakeAgent::open(channel, hello).await.unwrap();
    let desired = other.desired(|d| !d.assignments.is_empty()).await;
    assert_eq!(desired.assignments[0].attempt, 2);
    let lost = NodeServiceClient::new(admin.clone())
        .get_node(GetNodeRequest {
            name: "nodes/node-1".into(),
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(lost.state(), NodeState::Lost);
    let refused = silent.heartbeat(9).await.unwrap_err();
    assert_eq!(
        refused.code(),
        Code::Aborted,
        "no heartbeat of a lost node is acknowledged"
    );
    let ended = other.drive(&admin, &desired.assignments[0], 0).await;
    assert_eq!(ended.execution_state(), ExecutionState::Succeeded);
    assert_eq!(ended.attempts[0].outcome(), AttemptOutcome::NodeLost);
    let error = JobServiceClient::new(admin)
        .list_job_files(ListJobFilesRequest {
            name: job.name,
            attempt: 1,
            ..Default::default()
        })
        .await
        .unwrap_err();
    assert!(error.message().contains("attempt 1"), "{error}");
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_moves_with_the_leadership_and_the_job_continues() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let channel = group.channel(follower, "nodes/node-1");
    let hello = || FakeAgent::hello("node-1", "127.0.0.1:1");
    let refused = FakeAgent::open(channel, hello()).await.err().unwrap();
    assert_eq!(refused.code(), Code::Unavailable);
    let hint = refused
        .metadata()
        .get("trainyard-leader")
        .unwrap()
        .to_str()
        .unwrap()
        .to_owned();
    assert_eq!(hint, group.addresses[leader].to_string());

    furnish(&group.admin(leader), 1).await;
    let mut first = agent(&group, leader).await;
    create_job(&group.admin(leader), "j").await;
    let before = first.desired(|d| !d.assignments.is_empty()).await;
    group.stop_member(leader).await;
    let leader = group.leader().await;
    let mut second = agent(&group, leader).await;
    assert!(second.welcome.term > first.welcome.term);
    let after = second.desired(|d| !d.assignments.is_empty()).await;
    assert_eq!(
        after.assignments[0].epoch, before.assignments[0].epoch,
        "the same attempt"
    );
    let ended = second
        .drive(&group.admin(leader), &after.assignments[0], 0)
        .await;
    assert_eq!(ended.execution_state(), ExecutionState::Succeeded);
    assert_eq!(ended.attempts.len(), 1);
    group.stop().await;
}

/// A long command holds the state. Calls that need it wait, and no agent does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_are_answered_while_the_state_is_busy() {
    let group = Group::start(1).await;
    let admin = group.admin(0);
    furnish(&admin, 1).await;
    let mut agent = agent(&group, 0).await;
    agent.heartbeat(1).await.unwrap();
    let job = create_job(&admin, "j").await;
    agent.desired(|d| !d.assignments.is_empty()).await;

    let state = std::sync::Arc::clone(&group.daemons[0].as_ref().unwrap().context.state);
    let (applied, applies) = std::sync::mpsc::channel::<()>();
    let (begun, begins) = tokio::sync::oneshot::channel();
    let applying = std::thread::spawn(move || {
        let held = state.write().unwrap();
        begun.send(()).unwrap();
        applies.recv().unwrap();
        drop(held);
    });
    begins.await.unwrap();
    // More than the runtime has threads.
    let readers: Vec<_> = (0..8)
        .map(|_| {
            let (admin, name) = (admin.clone(), job.name.clone());
            tokio::spawn(async move { get_job(&admin, &name).await })
        })
        .collect();
    for sequence in 2..6 {
        within("a heartbeat", agent.heartbeat(sequence))
            .await
            .unwrap();
    }
    assert!(readers.iter().all(|reader| !reader.is_finished()));
    applied.send(()).unwrap();
    for reader in readers {
        reader.await.unwrap().unwrap();
    }
    applying.join().unwrap();
    group.stop().await;
}
