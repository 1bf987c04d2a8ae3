//! Sessions, limited tokens and suspensions through a follower, which must tell the leader about
//! the credential.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::Code;
use trainyard_grpc::access_service_client::AccessServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::*;

use crate::access::{new_token, user};
use crate::common::{create_job, furnish, job_request, within};
use crate::http::{get, group};
use crate::streams::{bearing, refusal, without_certificate};

const JOB: &str = "workspaces/w/experiments/e/jobs/j";

/// The cookie that the dashboard sets for this token.
async fn sign_in(address: SocketAddr, token: &str) -> Option<String> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "POST /ui/sign-in HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-type: application/x-www-form-urlencoded\r\n\
         content-length: {}\r\n\r\ntoken={token}",
        token.len() + 6
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (_, cookie) = response.split_once("set-cookie: trainyard=")?;
    Some(cookie.split(';').next()?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_dashboard_accepts_a_session_and_a_suspension_stops_everything() {
    let group = group(3).await;
    let follower = (group.leader().await + 1) % 3;
    furnish(&group.admin(follower), 0).await;
    create_job(&group.admin(follower), "j").await;
    user(&group, "ann", &[(Role::Reader, "workspaces/w")]).await;
    let token = new_token(&group, follower, "ann").await.value;
    let http = |member: usize| {
        group.daemons[member]
            .as_ref()
            .unwrap()
            .http_address
            .unwrap()
    };
    let session = sign_in(http(follower), &token).await.unwrap();
    assert!(!session.contains(&token[16..]));
    assert_eq!(sign_in(http(follower), &session).await, None);
    let cookie = format!("cookie: trainyard={session}\r\n");
    let shows = async |member| {
        get(http(member), "/ui/jobs", &cookie)
            .await
            .starts_with("HTTP/1.1 200")
    };
    assert!(shows(follower).await && shows((follower + 1) % 3).await);
    let mut jobs = JobServiceClient::new(without_certificate(&group, follower));
    let watch = |value| bearing(value, WatchJobRequest { name: JOB.into() });
    let refused = jobs.watch_job(watch(&session)).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    let path = "/subscriptions/s/providers/Microsoft.BatchAI/workspaces?api-version=2018-05-01";
    for (value, status) in [(&token, "HTTP/1.1 200"), (&session, "HTTP/1.1 401")] {
        let response = get(
            http(follower),
            path,
            &format!("authorization: Bearer {value}\r\n"),
        )
        .await;
        assert!(response.starts_with(status), "{response}");
    }

    let stream = jobs.watch_job(watch(&token)).await.unwrap().into_inner();
    let mut access = AccessServiceClient::new(group.admin(follower));
    let name = || "users/ann".to_owned();
    access
        .suspend_user(SuspendUserRequest { name: name() })
        .await
        .unwrap();
    assert!(refusal(stream).await.message().contains("is suspended"));
    assert!(!shows(follower).await);
    access
        .resume_user(ResumeUserRequest { name: name() })
        .await
        .unwrap();
    within("the session", async { while !shows(follower).await {} }).await;
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_for_reading_changes_nothing_and_its_uses_are_recorded() {
    let group = group(3).await;
    let follower = (group.leader().await + 1) % 3;
    furnish(&group.admin(follower), 0).await;
    create_job(&group.admin(follower), "j").await;
    user(&group, "ann", &[(Role::Owner, "workspaces/w")]).await;
    let mut access = AccessServiceClient::new(group.admin(follower));
    let create = |read_only| CreateTokenRequest {
        parent: "users/ann".into(),
        token: Some(Token {
            read_only,
            ..Token::default()
        }),
        ..CreateTokenRequest::default()
    };
    let created = access
        .create_token(create(true))
        .await
        .unwrap()
        .into_inner();
    let (value, token) = (created.value, created.token.unwrap());
    let origin = token.origin.unwrap();
    assert!(origin.credential.starts_with("certificate/") && origin.issuers == ["admin"]);

    let channel = without_certificate(&group, follower);
    let mut jobs = JobServiceClient::new(channel.clone());
    let read = GetJobRequest { name: JOB.into() };
    jobs.get_job(bearing(&value, read.clone())).await.unwrap();
    // The value in a sign-in link is no API token.
    let link = CreateTokenRequest {
        dashboard_session: true,
        ..create(false)
    };
    let link = access.create_token(link).await.unwrap().into_inner().value;
    let refused = jobs.get_job(bearing(&link, read)).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    let cancel = ChangeJobsRequest {
        names: vec![JOB.into()],
        change: Some(JobChange {
            action: JobAction::Terminate.into(),
            ..JobChange::default()
        }),
        ..ChangeJobsRequest::default()
    };
    let mut own = AccessServiceClient::new(channel);
    for refused in [
        jobs.create_job(bearing(&value, job_request("k", "")))
            .await
            .unwrap_err(),
        jobs.change_jobs(bearing(&value, cancel)).await.unwrap_err(),
        own.create_token(bearing(&value, create(false)))
            .await
            .unwrap_err(),
    ] {
        assert!(refused.message().contains("can only read"), "{refused}");
    }

    let credential = format!("token/{}", &value[3..15]);
    within("the reports", async {
        loop {
            let request = ListAuditRecordsRequest {
                prefix: JOB.into(),
                ..Default::default()
            };
            let records = access
                .list_audit_records(request)
                .await
                .unwrap()
                .into_inner()
                .records;
            let request = ListTokensRequest {
                parent: "users/ann".into(),
                ..Default::default()
            };
            let tokens = access
                .list_tokens(request)
                .await
                .unwrap()
                .into_inner()
                .tokens;
            if records
                .iter()
                .any(|record| record.action == "ChangeJobs" && record.credential == credential)
                && tokens
                    .iter()
                    .any(|used| used.name == token.name && used.last_use_time.is_some())
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await;
    group.stop().await;
}
