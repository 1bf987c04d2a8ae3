//! One node of a job of several: its address, and the order of failures.

use trainyard_proto::v1::AttemptNodePhase as Phase;

use crate::node::{Agent, Place, until_file};

#[tokio::test]
async fn a_node_with_a_loopback_address_refuses_a_job_with_other_hosts() {
    let place = Place::new();
    let mut job = place.job_on(&["n1", "n2"], "true");
    "192.0.2.1".clone_into(&mut job.nodes[1].address);
    let mut agent = Agent::start(&place);
    agent.desire(&[&job]).await;
    let error = &agent.until(&job, Phase::Failed).await.errors[0];
    assert_eq!(error.code, "NodeError");
    assert!(
        error.message.contains("127.0.0.1 is a loopback address"),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_node_that_only_lost_a_peer_reports_after_the_first_cause() {
    let place = Place::new();
    let command = "echo 'RuntimeError: Connection closed by peer' >&2; exit 1";
    let mut job = place.job_on(&["n1", "n2"], command);
    job.rendezvous_port = 1;
    let mut agent = Agent::start(&place);
    agent.desire(&[&job]).await;
    let log = agent
        .host
        .dirs
        .spool_dir(&job.uid, 1)
        .join("execution-n1.log");
    until_file(&log, |log| log.contains("lost a peer")).await;
    let first_cause = trainyard_agent::os::clock::wall();
    let failed = agent.finish(&job).await.failure_time.unwrap();
    assert!((failed.seconds, failed.nanos) >= (first_cause.seconds, first_cause.nanos));
}
