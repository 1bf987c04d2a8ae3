//! A job that waits for a job of another workspace does not show its name to those who may not read it.

use trainyard_proto::v1::experiment_service_client::ExperimentServiceClient;
use trainyard_proto::v1::job_service_client::JobServiceClient;
use trainyard_proto::v1::watch_service_client::WatchServiceClient;
use trainyard_proto::v1::workspace_service_client::WorkspaceServiceClient;
use trainyard_proto::v1::*;
use trainyard_shared::rpc::redact;

use crate::access::{new_token, user};
use crate::common::{furnish, job_request, within};
use crate::http::group;
use crate::streams::{bearing, without_certificate};

const EXPERIMENT: &str = "workspaces/w/experiments/e";
const JOB: &str = "workspaces/w/experiments/e/jobs/second";
const OTHER: &str = "workspaces/other";
const COMMENT: &str = "like workspaces/other/experiments/e/jobs/public";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_singleton_names_the_job_ahead_only_to_its_readers() {
    let group = group(1).await;
    let admin = group.admin(group.leader().await);
    furnish(&admin, 0).await;
    let workspace = CreateWorkspaceRequest {
        workspace_id: "other".into(),
        ..Default::default()
    };
    let mut workspaces = WorkspaceServiceClient::new(admin.clone());
    workspaces.create_workspace(workspace).await.unwrap();
    let experiment = CreateExperimentRequest {
        parent: OTHER.into(),
        experiment_id: "e".into(),
        ..Default::default()
    };
    let mut experiments = ExperimentServiceClient::new(admin.clone());
    experiments.create_experiment(experiment).await.unwrap();
    let own = (Role::Owner, "workspaces/w");
    user(&group, "rita", &[own]).await;
    user(&group, "bob", &[own, (Role::Reader, OTHER)]).await;
    for (parent, id) in [
        ("workspaces/other/experiments/e", "secret"),
        (EXPERIMENT, "second"),
    ] {
        let mut request = job_request(id, "");
        request.parent = parent.into();
        let spec = request.job.as_mut().unwrap().spec.as_mut().unwrap();
        (spec.singleton, spec.display_name, spec.comment) = (true, "train".into(), COMMENT.into());
        JobServiceClient::new(admin.clone())
            .create_job(request)
            .await
            .unwrap();
    }

    for (user, may_read) in [("rita", false), ("bob", true)] {
        let token = new_token(&group, 0, user).await.value;
        let channel = without_certificate(&group, 0);
        let mut jobs = JobServiceClient::new(channel.clone());
        let get = GetJobRequest { name: JOB.into() };
        let job = jobs
            .get_job(bearing(&token, get))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(job.spec.as_ref().unwrap().comment, COMMENT);
        assert_eq!(
            job.waiting_for == [format!("{}:singleton", redact::JOB)],
            !may_read
        );
        let list = ListJobsRequest {
            parent: EXPERIMENT.into(),
            ..Default::default()
        };
        let update = UpdateJobRequest {
            job: Some(job),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["spec.comment".into()],
            }),
        };
        let explain = ExplainJobRequest { name: JOB.into() };
        let watch = bearing(&token, WatchJobRequest { name: JOB.into() });
        let mut states = jobs.watch_job(watch).await.unwrap().into_inner();
        let watch = WatchRequest {
            prefixes: vec![JOB.into()],
            ..Default::default()
        };
        let mut watches = WatchServiceClient::new(channel);
        let mut events = watches
            .watch(bearing(&token, watch))
            .await
            .unwrap()
            .into_inner();
        events.message().await.unwrap();
        let updated = jobs.update_job(bearing(&token, update)).await.unwrap();
        let event = within("the event", async {
            loop {
                let event = events.message().await.unwrap().unwrap();
                if event.name == JOB {
                    break event;
                }
            }
        });
        let event = event.await;
        for shown in [
            format!("{updated:?}"),
            format!("{:?}", event.resource),
            event.summary,
            format!("{:?}", states.message().await.unwrap()),
            format!("{:?}", jobs.list_jobs(bearing(&token, list)).await.unwrap()),
            format!(
                "{:?}",
                jobs.explain_job(bearing(&token, explain)).await.unwrap()
            ),
        ] {
            assert_eq!(shown.contains("jobs/secret"), may_read, "{user}: {shown}");
        }
    }
    group.stop().await;
}
