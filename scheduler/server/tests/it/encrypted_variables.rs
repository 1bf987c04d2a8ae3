//! A credential among a job's variables reaches only its node, also in a retry.

use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::*;

use crate::common::{FakeAgent, Group, furnish, job_request};

fn secret(name: &str, value: &str) -> EnvironmentVariableWithSecretValue {
    EnvironmentVariableWithSecretValue {
        name: name.into(),
        value: value.into(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_credential_is_never_returned_and_is_kept_for_a_retry() {
    let group = Group::start(1).await;
    group.leader().await;
    let admin = group.admin(0);
    furnish(&admin, 1).await;
    let hello = FakeAgent::hello("node-1", "127.0.0.1:1");
    let mut agent = FakeAgent::open(group.channel(0, "nodes/node-1"), hello)
        .await
        .unwrap();
    let mut jobs = JobServiceClient::new(admin.clone());
    for (id, secrets) in [("plain", vec![]), ("both", vec![secret("OTHER", "other")])] {
        let mut request = job_request(id, "");
        let spec = request.job.as_mut().unwrap().spec.as_mut().unwrap();
        spec.secrets.clone_from(&secrets);
        spec.environment_variables.push(EnvironmentVariable {
            name: "HF_TOKEN".into(),
            value: "hush-first".into(),
        });
        let created = jobs.create_job(request).await.unwrap().into_inner();
        let stored = created.spec.clone().unwrap();
        assert_eq!(stored.environment_variables[0].value, "(encrypted)");

        let mut copy = job_request("copy", "");
        let spec = copy.job.as_mut().unwrap().spec.as_mut().unwrap();
        spec.environment_variables = stored.environment_variables;
        let refusal = jobs.create_job(copy).await.unwrap_err();
        assert!(refusal.message().contains("--env HF_TOKEN"), "{refusal}");

        let replaced = [secrets.clone(), vec![secret("HF_TOKEN", "hush-second")]].concat();
        for (expected, retry) in [
            ("hush-first", Some(secrets.clone())),
            ("hush-first", Some(replaced)),
            ("hush-second", None),
        ] {
            let desired = agent.desired(|it| !it.assignments.is_empty()).await;
            let assignment = &desired.assignments[0];
            let sent = assignment.spec.as_ref().unwrap();
            assert_eq!(sent.environment_variables[0].value, expected);
            assert_eq!(sent.secrets, secrets);
            let failed = agent.drive(&admin, assignment, 1).await;
            assert!(!format!("{failed:?}").contains("hush"));
            let Some(variables) = retry else { break };
            let request = ChangeJobsRequest {
                names: vec![created.name.clone()],
                change: Some(JobChange {
                    action: JobAction::Retry.into(),
                    ..JobChange::default()
                }),
                secrets: (!variables.is_empty()).then(|| RetrySecrets {
                    variables,
                    ..RetrySecrets::default()
                }),
                ..ChangeJobsRequest::default()
            };
            jobs.change_jobs(request).await.unwrap();
        }
    }
}
