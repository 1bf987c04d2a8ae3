//! What administrators do with nodes while their agents are connected: drain, reserve, delete.

use std::time::{Duration, SystemTime};

use prost_types::Timestamp;
use tonic::Code;
use tonic::transport::Channel;
use trainyard_core::levels::Level;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::node_service_client::NodeServiceClient;
use trainyard_proto::v1::*;
use trainyard_runtime::rpc::overload::is_refused_for;
use trainyard_shared::rpc::reason::NODE_DELETED;
use trainyard_store::v1::StartNodeTest;
use trainyard_store::v1::command::Kind;

use crate::access::at_newest_level;
use crate::common::{FakeAgent, Group, create_job, furnish, get_job, job_request, within};

const NODE: &str = "nodes/node-1";

/// A group of one, at the newest level, with a cluster of this one node; and a client of its nodes.
async fn start() -> (Group, FakeAgent, NodeServiceClient<Channel>) {
    // These agents send no heartbeats, and nothing here waits for the end of a lease.
    let group = Group::start_with(1, |config| {
        config.lease.lease_ms = 60_000;
        config.lease.heartbeat_ms = 20_000;
    })
    .await;
    let daemon = group.daemons[0].as_ref().unwrap();
    let mut level = daemon.context.changes.level.subscribe();
    let risen = level.wait_for(|level| *level == Level::NEWEST);
    within("the newest level", risen).await.unwrap();
    furnish(&group.admin(0), 1).await;
    let agent = agent(&group).await;
    let nodes = NodeServiceClient::new(group.admin(0));
    (group, agent, nodes)
}

async fn agent(group: &Group) -> FakeAgent {
    let hello = FakeAgent::hello("node-1", "127.0.0.1:1");
    FakeAgent::open(group.channel(0, NODE), hello)
        .await
        .unwrap()
}

fn reserve(reservation: NodeReservation) -> ReserveNodeRequest {
    ReserveNodeRequest {
        name: NODE.into(),
        reservation: Some(reservation),
        deadline_after: None,
        clear_deadline: false,
    }
}

fn in_seconds(seconds: i64) -> Option<Timestamp> {
    let now = Timestamp::from(SystemTime::now());
    Some(Timestamp {
        seconds: now.seconds + seconds,
        nanos: 0,
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_leave_a_drained_node_at_the_deadline_and_come_back_when_it_is_open() {
    let (group, mut agent, mut nodes) = start().await;
    let admin = group.admin(0);
    let job = create_job(&admin, "j").await;
    let desired = agent.desired(|d| !d.assignments.is_empty()).await;
    let order = &desired.assignments[0];
    let status = |phase: AttemptNodePhase| AttemptNodeStatus {
        phase: phase.into(),
        ..AttemptNodeStatus::default()
    };
    agent
        .observe(order, status(AttemptNodePhase::Running))
        .await;

    let drain = NodeReservation {
        reason: "new disks".into(),
        deadline: in_seconds(1),
        ..NodeReservation::default()
    };
    let drained = nodes.reserve_node(reserve(drain)).await.unwrap();
    let kept = &drained.get_ref().reservations[0];
    assert_eq!(kept.user, "admin", "who did it");
    assert_eq!(kept.reason, "new disks");
    let is_ended = |d: &Desired| {
        let mut orders = d.assignments.iter();
        orders.any(|order| order.phase() == AttemptPhase::Stop)
    };
    agent.desired(is_ended).await;
    agent
        .observe(order, status(AttemptNodePhase::Cleaned))
        .await;
    agent.desired(|d| d.assignments.is_empty()).await;
    let waits = get_job(&admin, &job.name).await.unwrap();
    assert_eq!(waits.execution_state(), ExecutionState::Queued);

    let open = UnreserveNodeRequest {
        name: NODE.into(),
        start_time: kept.start_time,
    };
    nodes.unreserve_node(open.clone()).await.unwrap();
    let again = agent.desired(|d| !d.assignments.is_empty()).await;
    assert_eq!(again.assignments[0].attempt, 2);
    let refused = nodes.unreserve_node(open).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reservation_that_makes_no_sense_is_refused_by_its_field() {
    let (group, _agent, mut nodes) = start().await;
    for (reservation, field) in [
        (
            NodeReservation {
                workspace: "vision".into(),
                ..NodeReservation::default()
            },
            "reservation.workspace",
        ),
        (
            NodeReservation {
                reason: "x".repeat(1_001),
                ..NodeReservation::default()
            },
            "reservation.reason",
        ),
        (
            NodeReservation {
                end_time: in_seconds(-60),
                ..NodeReservation::default()
            },
            "reservation.end_time",
        ),
    ] {
        let refused = nodes.reserve_node(reserve(reservation)).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().starts_with(field), "{refused}");
    }
    let request = GetNodeRequest { name: NODE.into() };
    let node = nodes.get_node(request).await.unwrap().into_inner();
    assert!(node.reservations.is_empty());
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_node_stays_away_until_its_agent_is_started_again() {
    let (group, mut agent, mut nodes) = start().await;
    let request = DeleteNodeRequest { name: NODE.into() };
    nodes.delete_node(request).await.unwrap();
    agent.desired(|desired| desired.dismissed).await;
    let knows = Observed {
        sequence: 9,
        dismissed: true,
        ..Observed::default()
    };
    let say = agent_message::Kind::Observed(knows.clone());
    agent.send(say).await;
    let ended = loop {
        if let Err(ended) = agent.next().await {
            break ended;
        }
    };
    assert!(is_refused_for(&ended, NODE_DELETED), "{ended}");
    let refused = nodes.get_node(GetNodeRequest { name: NODE.into() }).await;
    assert_eq!(refused.unwrap_err().code(), Code::NotFound);

    // It had not heard the end of the session.
    let hello = Hello {
        observed: Some(knows),
        ..FakeAgent::hello("node-1", "127.0.0.1:1")
    };
    let refused = FakeAgent::greet(group.channel(0, NODE), hello).await;
    assert!(is_refused_for(&refused.err().unwrap(), NODE_DELETED));

    let _again = self::agent(&group).await;
    let job = create_job(&group.admin(0), "j").await;
    within("the node to be taken again", async {
        let mut look = tokio::time::interval(Duration::from_millis(50));
        while get_job(&group.admin(0), &job.name)
            .await
            .unwrap()
            .attempts
            .is_empty()
        {
            look.tick().await;
        }
    })
    .await;
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_goes_to_the_only_workspace_after_a_node_test() {
    let group = Group::start(1).await;
    at_newest_level(&group).await;
    let hello = FakeAgent::hello("node-1", "127.0.0.1:1");
    let _agent = FakeAgent::open(group.channel(0, "nodes/node-1"), hello)
        .await
        .unwrap();
    furnish(&group.admin(0), 0).await;
    let mut request = job_request("j", "");
    let test = Kind::StartNodeTest(StartNodeTest {
        id: "test".into(),
        uid: "test".into(),
        spec: request.job.clone().unwrap().spec,
        nodes: vec!["nodes/node-1".into()],
    });
    let context = &group.daemons[0].as_ref().unwrap().context;
    context.propose(test).await.unwrap();

    request.parent.clear();
    let job = JobServiceClient::new(group.admin(0))
        .create_job(request)
        .await;
    assert!(job.unwrap().get_ref().name.starts_with("workspaces/w/"));
    group.stop().await;
}
