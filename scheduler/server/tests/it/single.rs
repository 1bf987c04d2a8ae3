//! One member, its services, and what it says when something is wrong.

use tonic::{Code, Request};
use tonic_types::StatusExt as _;
use trainyard_grpc::cluster_service_client::ClusterServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::member_service_client::MemberServiceClient;
use trainyard_grpc::peer_service_client::PeerServiceClient;
use trainyard_grpc::workspace_service_client::WorkspaceServiceClient;
use trainyard_proto::v1::*;

use crate::common::{self, Group, create_job, furnish, get_job, job_request};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resources_are_created_once_read_and_listed() {
    let group = Group::start(1).await;
    let admin = group.admin(0);
    furnish(&admin, 0).await;
    let mut jobs = JobServiceClient::new(admin.clone());
    let first = jobs
        .create_job(job_request("j-1", "request-1"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(first.name, "workspaces/w/experiments/e/jobs/j-1");
    assert_eq!(first.execution_state(), ExecutionState::Queued);
    assert!(!first.uid.is_empty() && first.creation_time.is_some());
    let again = jobs
        .create_job(job_request("j-1", "request-1"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(again.uid, first.uid, "a repeat gives the first result");

    create_job(&admin, "j-2").await;
    let page = |page_token: String| ListJobsRequest {
        parent: "workspaces/w/experiments/-".into(),
        page_size: 1,
        page_token,
        ..ListJobsRequest::default()
    };
    let one = jobs
        .list_jobs(page(String::new()))
        .await
        .unwrap()
        .into_inner();
    let two = jobs
        .list_jobs(page(one.next_page_token.clone()))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((one.jobs.len(), two.jobs.len()), (1, 1));
    assert_ne!(one.jobs[0].name, two.jobs[0].name);
    assert_eq!(two.next_page_token, "");

    let explained = jobs
        .explain_job(ExplainJobRequest {
            name: first.name.clone(),
        })
        .await
        .unwrap()
        .into_inner();
    assert!(!explained.blockers.is_empty() && !explained.summary.is_empty());
    let ended = jobs
        .terminate_job(TerminateJobRequest {
            name: first.name.clone(),
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(ended.execution_state(), ExecutionState::Failed);

    let members = MemberServiceClient::new(admin.clone())
        .list_members(ListMembersRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(members.members[0].role(), MemberRole::Leader);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_carry_code_reason_and_fields() {
    let group = Group::start(1).await;
    let admin = group.admin(0);
    furnish(&admin, 0).await;
    let mut jobs = JobServiceClient::new(admin.clone());

    let missing = get_job(&admin, "workspaces/w/experiments/e/jobs/none")
        .await
        .unwrap_err();
    assert_eq!(missing.code(), Code::NotFound);
    let details = missing.get_error_details();
    assert_eq!(
        details.resource_info().unwrap().resource_type,
        "trainyard.v1.Job"
    );

    let misnamed = get_job(&admin, "jobs/none").await.unwrap_err();
    assert_eq!(misnamed.code(), Code::InvalidArgument);

    let mut wrong = job_request("j", "");
    wrong
        .job
        .get_or_insert_default()
        .spec
        .get_or_insert_default()
        .node_count = u32::MAX;
    let refused = jobs.create_job(wrong).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    let details = refused.get_error_details();
    assert_eq!(details.error_info().unwrap().reason, "INVALID_ARGUMENT");
    let fields = &details.bad_request().unwrap().field_violations;
    assert!(fields.iter().any(|f| f.field == "nodeCount"), "{fields:?}");

    create_job(&admin, "twice").await;
    let taken = jobs.create_job(job_request("twice", "")).await.unwrap_err();
    assert_eq!(taken.code(), Code::AlreadyExists);

    let busy = ClusterServiceClient::new(admin.clone())
        .delete_cluster(DeleteClusterRequest {
            name: "workspaces/w/clusters/c".into(),
            ..Default::default()
        })
        .await
        .unwrap_err();
    assert_eq!(busy.code(), Code::FailedPrecondition);
    let stale = WorkspaceServiceClient::new(admin.clone())
        .update_workspace(UpdateWorkspaceRequest {
            workspace: Some(Workspace {
                name: "workspaces/w".into(),
                etag: "old".into(),
                allow_root: true,
                ..Workspace::default()
            }),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["allow_root".into()],
            }),
        })
        .await
        .unwrap_err();
    assert_eq!(stale.code(), Code::Aborted);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificate_decides_who_may_call_what() {
    let group = Group::start(1).await;
    let node = group.channel(0, "nodes/node-1");
    let refused = get_job(&node, "workspaces/w/experiments/e/jobs/j")
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    let refused = common::FakeAgent::open(
        group.admin(0),
        common::FakeAgent::hello("node-1", "127.0.0.1:1"),
    )
    .await
    .err()
    .unwrap();
    assert_eq!(refused.code(), Code::PermissionDenied);
    let refused = PeerServiceClient::new(group.admin(0))
        .exchange(tokio_stream::empty())
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    let stranger = Group::start(1).await;
    let tls = stranger
        .identity("clients/admin")
        .client_tls(trainyard_runtime::tls::Server::Member);
    let foreign =
        tonic::transport::Endpoint::from_shared(format!("https://{}", group.addresses[0]))
            .unwrap()
            .tls_config(tls)
            .unwrap()
            .connect_lazy();
    let refused = get_job(&foreign, "workspaces/w/experiments/e/jobs/j")
        .await
        .unwrap_err();
    assert_eq!(
        refused.code(),
        Code::Unavailable,
        "no TLS with another authority"
    );
    stranger.stop().await;
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_shows_changes_until_the_end() {
    let group = Group::start(1).await;
    let admin = group.admin(0);
    furnish(&admin, 0).await;
    let job = create_job(&admin, "j").await;
    let mut jobs = JobServiceClient::new(admin.clone());
    let mut watch = jobs
        .watch_job(WatchJobRequest {
            name: job.name.clone(),
        })
        .await
        .unwrap()
        .into_inner();
    let now = common::within("the present", watch.message())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(now.execution_state(), ExecutionState::Queued);
    jobs.terminate_job(TerminateJobRequest {
        name: job.name.clone(),
    })
    .await
    .unwrap();
    let mut last = now;
    while let Some(next) = common::within("a change", watch.message()).await.unwrap() {
        last = next;
    }
    assert_eq!(last.execution_state(), ExecutionState::Failed);
    let missing = jobs
        .watch_job(WatchJobRequest {
            name: "workspaces/w/experiments/e/jobs/none".into(),
        })
        .await
        .unwrap_err();
    assert_eq!(missing.code(), Code::NotFound);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_changes_survive_a_restart() {
    let mut group = Group::start(1).await;
    furnish(&group.admin(0), 0).await;
    let job = create_job(&group.admin(0), "j").await;
    group.stop_member(0).await;
    group.start_member(0).await;
    let mut request = Request::new(GetJobRequest {
        name: job.name.clone(),
    });
    request.set_timeout(common::LIMIT);
    let again = JobServiceClient::new(group.admin(0))
        .get_job(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(again.uid, job.uid);
    group.stop().await;
}

/// What a client of a later release may send for a job's name.
#[derive(Clone, PartialEq, prost::Message)]
struct NewerGetJobRequest {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint32, tag = "900")]
    colour: u32,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_field_of_a_later_release_is_refused_and_not_ignored() {
    let group = Group::start(1).await;
    furnish(&group.admin(0), 0).await;
    let job = create_job(&group.admin(0), "j").await;
    let mut client = tonic::client::Grpc::new(group.admin(0));
    let mut ask = async |colour: u32| {
        client.ready().await.unwrap();
        let request = NewerGetJobRequest {
            name: job.name.clone(),
            colour,
        };
        let path = "/trainyard.v1.JobService/GetJob".parse().unwrap();
        let codec = tonic_prost::ProstCodec::<NewerGetJobRequest, Job>::default();
        client.unary(Request::new(request), path, codec).await
    };
    assert_eq!(ask(0).await.unwrap().into_inner().uid, job.uid);
    let refused = ask(7).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("field 900"), "{refused}");
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_tools_find_what_they_show_errors_with() {
    use tonic_reflection::pb::v1alpha::ServerReflectionRequest;
    use tonic_reflection::pb::v1alpha::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1alpha::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1alpha::server_reflection_response::MessageResponse;
    let group = Group::start(1).await;
    let symbols = [
        "trainyard.v1.JobService",
        "grpc.health.v1.Health",
        "google.rpc.BadRequest",
    ];
    let requests = symbols.map(|symbol| ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::FileContainingSymbol(symbol.to_owned())),
    });
    let mut answers = ServerReflectionClient::new(group.admin(0))
        .server_reflection_info(tokio_stream::iter(requests))
        .await
        .unwrap()
        .into_inner();
    for symbol in symbols {
        let answer = common::within(symbol, answers.message()).await.unwrap();
        let answer = answer.unwrap().message_response;
        assert!(
            matches!(answer, Some(MessageResponse::FileDescriptorResponse(_))),
            "{symbol}: {answer:?}"
        );
    }
    group.stop().await;
}
