//! A client repeats a delete or a cancellation after the name was given to a new resource.

use std::sync::atomic::{AtomicBool, Ordering};

use tonic::{Code, Response, Status};
use trainyard_core::levels::Level;
use trainyard_grpc::cluster_service_client::ClusterServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::*;
use trainyard_runtime::client::{Calls, Client, ClientConfig};

use crate::common::{Group, LIMIT, create_job, furnish, get_job, within};

const JOB: &str = "workspaces/w/experiments/e/jobs/j";

/// Sends a request whose first response is lost. `meanwhile` runs before the repeat.
async fn repeated<T, F, M>(
    client: &Client,
    send: impl Fn(Calls) -> F,
    meanwhile: impl Fn() -> M,
) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
    M: Future,
{
    let (is_first, send, meanwhile) = (&AtomicBool::new(true), &send, &meanwhile);
    let call = |calls| async move {
        let response = send(calls).await?;
        if !is_first.swap(false, Ordering::Relaxed) {
            return Ok(response);
        }
        meanwhile().await;
        Err(Status::unavailable("the response was lost"))
    };
    client.unary(call).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_request_spares_a_new_resource_of_the_same_name() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let mut level = group.daemons[leader]
        .as_ref()
        .unwrap()
        .context
        .changes
        .level
        .subscribe();
    within(
        "the newest level",
        level.wait_for(|level| *level == Level::NEWEST),
    )
    .await
    .unwrap();
    let admin = &group.admin(leader);
    furnish(admin, 0).await;
    let client = &Client::new(ClientConfig {
        servers: group.addresses.iter().map(ToString::to_string).collect(),
        credentials: group.identity("clients/admin").into(),
        timeout: LIMIT,
    })
    .unwrap();

    let delete = |calls: Calls| async move {
        let request = DeleteJobRequest {
            name: JOB.into(),
            ..Default::default()
        };
        JobServiceClient::new(calls).delete_job(request).await
    };
    let old = create_job(admin, "j").await;
    repeated(client, delete, || create_job(admin, "j"))
        .await
        .unwrap();
    assert_ne!(get_job(admin, JOB).await.unwrap().uid, old.uid);

    let cancel = |calls: Calls| async move {
        let request = TerminateJobRequest { name: JOB.into() };
        JobServiceClient::new(calls).terminate_job(request).await
    };
    let replace = || async move {
        client.delete(delete).await.unwrap();
        create_job(admin, "j").await
    };
    let gone = repeated(client, cancel, replace).await.unwrap_err();
    assert_eq!(gone.code(), Code::NotFound);
    let new = get_job(admin, JOB).await.unwrap();
    assert_eq!(new.execution_state(), ExecutionState::Queued);
    let cancelled = repeated(client, cancel, || async {}).await.unwrap();
    assert_eq!(cancelled.execution_state(), ExecutionState::Failed);

    let cancel_named = |revision| ChangeJobsRequest {
        names: vec![JOB.into()],
        change: Some(JobChange {
            action: JobAction::Terminate.into(),
            ..Default::default()
        }),
        revision,
        ..Default::default()
    };
    let revision = replace().await.sequence;
    let change = |calls: Calls| async move {
        let request = cancel_named(revision);
        JobServiceClient::new(calls).change_jobs(request).await
    };
    let gone = repeated(client, change, replace).await.unwrap_err();
    assert_eq!(gone.code(), Code::NotFound);
    let new = get_job(admin, JOB).await.unwrap();
    assert_eq!(new.execution_state(), ExecutionState::Queued);
    let changed = client.change_named_jobs(cancel_named(0)).await.unwrap();
    assert_eq!(changed.jobs, [JOB]);

    let delete_cluster = |calls: Calls| async move {
        let request = DeleteClusterRequest {
            name: "workspaces/w/clusters/c".into(),
            ..Default::default()
        };
        ClusterServiceClient::new(calls)
            .delete_cluster(request)
            .await
    };
    repeated(client, delete_cluster, || async {}).await.unwrap();
    group.stop().await;
}
