//! A user's registry login reaches only the job's node, also in a retry.

use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::*;

use crate::common::{FakeAgent, Group, furnish, job_request};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_is_never_returned_and_is_kept_for_a_retry() {
    let group = Group::start(1).await;
    group.leader().await;
    let admin = group.admin(0);
    furnish(&admin, 1).await;
    let hello = FakeAgent::hello("node-1", "127.0.0.1:1");
    let mut agent = FakeAgent::open(group.channel(0, "nodes/node-1"), hello)
        .await
        .unwrap();
    let mut jobs = JobServiceClient::new(admin.clone());
    let mut request = job_request("private", "");
    let spec = request.job.as_mut().unwrap().spec.as_mut().unwrap();
    spec.container_settings = Some(Box::new(ContainerSettings {
        image_source_registry: Some(ImageSourceRegistry {
            image: "registry.example/team/train:1".into(),
            ..ImageSourceRegistry::default()
        }),
        ..ContainerSettings::default()
    }));
    request.registry_logins = vec![RegistryLogin {
        registry: "registry.example".into(),
        username: "ann".into(),
        password: "hush".into(),
        ..Default::default()
    }];
    let mut large = request.clone();
    large.registry_logins[0].password = "hush".repeat(5_000);
    let refusal = jobs.create_job(large).await.unwrap_err();
    let refusal = refusal.message();
    assert!(
        refusal.contains("--no-registry-login") && !refusal.contains("hush"),
        "{refusal}"
    );

    let created = jobs.create_job(request.clone()).await.unwrap().into_inner();
    for _ in 0..2 {
        let desired = agent.desired(|it| !it.assignments.is_empty()).await;
        let assignment = &desired.assignments[0];
        assert_eq!(assignment.registry_logins, request.registry_logins);
        let failed = agent.drive(&admin, assignment, 1).await;
        assert!(!format!("{created:?} {failed:?}").contains("hush"));
        let retry = ChangeJobsRequest {
            names: vec![created.name.clone()],
            change: Some(JobChange {
                action: JobAction::Retry.into(),
                ..JobChange::default()
            }),
            ..ChangeJobsRequest::default()
        };
        jobs.change_jobs(retry).await.unwrap();
    }
}
