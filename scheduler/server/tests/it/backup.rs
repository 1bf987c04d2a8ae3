//! A backup of a group under load, taken from a follower, makes a new group that serves, runs jobs,
//! and has nothing to do with the old one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::net::TcpListener;
use tonic::Code;
use tonic::transport::Channel;
use trainyard_grpc::backup_service_client::BackupServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::{
    Assignment, AttemptPhase, EnvironmentVariableWithSecretValue, ExecutionState,
    StreamBackupRequest,
};
use trainyard_scheduler::admin::backup::restore_new::{RestoreArgs, restore};
use trainyard_scheduler::admin::init::InitArgs;
use trainyard_scheduler::backup::file;

use crate::common::{FakeAgent, Group, create_job, furnish, get_job, job_request, within};

const EXPERIMENT: &str = "workspaces/w/experiments/e";
const SECRET: &str = "open-sesame";

async fn save(channel: Channel, path: &Path) {
    let request = StreamBackupRequest { stale: false };
    let mut chunks = BackupServiceClient::new(channel)
        .stream_backup(request)
        .await
        .unwrap()
        .into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = within("a chunk", chunks.message()).await.unwrap() {
        bytes.extend_from_slice(&chunk.data);
        assert_eq!(crc32fast::hash(&bytes), chunk.crc32);
    }
    std::fs::write(path, bytes).unwrap();
}

/// The job whose node is told its secret, before and after.
async fn create_secretive(channel: &Channel, id: &str) {
    let mut request = job_request(id, "");
    let spec = request.job.as_mut().unwrap().spec.as_mut().unwrap();
    spec.secrets.push(EnvironmentVariableWithSecretValue {
        name: "TOKEN".into(),
        value: SECRET.into(),
        ..Default::default()
    });
    let mut client = JobServiceClient::new(channel.clone());
    let answer = format!("{:?}", client.create_job(request).await.unwrap());
    assert!(answer.contains("TOKEN") && !answer.contains(SECRET));
}

fn secret(assignment: &Assignment) -> &str {
    assert_eq!(assignment.shortcoming, "");
    let spec = assignment.spec.as_ref().unwrap();
    spec.secrets.first().map_or("", |secret| &secret.value)
}

async fn run_next(admin: &Channel, agent: &mut FakeAgent) -> Assignment {
    let desired = agent
        .desired(|d| {
            d.assignments
                .first()
                .is_some_and(|a| a.phase() == AttemptPhase::Run)
        })
        .await;
    let assignment = desired.assignments.first().unwrap();
    agent.drive(admin, assignment, 0).await;
    assignment.clone()
}

fn args(
    file: PathBuf,
    secrets_key: PathBuf,
    out: PathBuf,
    members: Vec<(u64, String)>,
) -> RestoreArgs {
    RestoreArgs {
        file,
        secrets_key: Some(secrets_key),
        group: InitArgs {
            out,
            members,
            nodes: vec!["node-1".into()],
            clients: vec!["admin".into()],
        },
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_group_continues_from_a_backup_that_was_taken_from_a_follower_under_load() {
    let old = Group::start(3).await;
    let leader = old.leader().await;
    let follower = (leader + 1) % 3;
    furnish(&old.admin(leader), 1).await;
    let hello = FakeAgent::hello("node-1", "127.0.0.1:1");
    let mut agent = FakeAgent::open(old.channel(leader, "nodes/node-1"), hello.clone())
        .await
        .unwrap();
    create_job(&old.admin(leader), "done").await;
    run_next(&old.admin(leader), &mut agent).await;
    create_secretive(&old.admin(leader), "running").await;
    let desired = agent.desired(|d| !d.assignments.is_empty()).await;
    assert_eq!(secret(&desired.assignments[0]), SECRET);

    // Others write on while the backup is taken; what was acknowledged before is in it.
    let stop = Arc::new(AtomicBool::new(false));
    let (stopped, channel) = (Arc::clone(&stop), old.admin(leader));
    let load = tokio::spawn(async move {
        let mut number = 0;
        while !stopped.load(Ordering::Relaxed) {
            create_job(&channel, &format!("load-{number}")).await;
            number += 1;
        }
    });
    create_job(&old.admin(leader), "last").await;
    let folder = tempfile::tempdir().unwrap();
    let saved = folder.path().join("state.backup");
    save(old.admin(follower), &saved).await;
    let bytes = std::fs::read(&saved).unwrap();
    let mut windows = bytes.windows(SECRET.len());
    assert!(!windows.any(|window| window == SECRET.as_bytes()));
    stop.store(true, Ordering::Relaxed);
    load.await.unwrap();

    let mut listeners = Vec::new();
    for _ in 0..3 {
        listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    let addresses = listeners
        .iter()
        .map(|l| l.local_addr().unwrap().to_string());
    let members = (1..).zip(addresses).collect();
    let out = folder.path().join("ty");
    let key = old.path("members/2/tls/secrets.pem");
    restore(&args(saved.clone(), key.clone(), out.clone(), members)).unwrap();
    let one = vec![(1, "127.0.0.1:1".into())];
    let again = restore(&args(saved.clone(), key, out, one)).unwrap_err();
    assert!(again.to_string().contains("is not empty"), "{again}");
    let new = Group::open(folder, listeners).await;
    let leader = new.leader().await;
    let admin = new.admin(leader);

    // Every job is as it was, but for the one that ran.
    let (_, backup) = file::read(&saved).unwrap();
    let jobs = backup.jobs(EXPERIMENT, "", usize::MAX);
    assert!(jobs.iter().any(|job| job.name.ends_with("/last")));
    for job in &jobs {
        let found = get_job(&admin, &job.name).await.unwrap();
        assert_eq!(found.uid, job.uid);
        let expected = if job.name.ends_with("/done") {
            ExecutionState::Succeeded
        } else {
            ExecutionState::Queued
        };
        assert_eq!(found.execution_state(), expected, "{}", job.name);
    }

    // The new group takes the node with its new certificate and runs what the old one had started.
    let mut fresh = FakeAgent::open(new.channel(leader, "nodes/node-1"), hello)
        .await
        .unwrap();
    let ran = run_next(&admin, &mut fresh).await;
    assert_eq!(secret(&ran), SECRET);
    let ran = ran.job;
    assert_eq!(ran, format!("{EXPERIMENT}/jobs/running"));
    assert_eq!(
        get_job(&admin, &ran).await.unwrap().execution_state(),
        ExecutionState::Succeeded
    );

    // No one of the old group can speak to it.
    let stranger = new.channel_as(leader, old.identity("clients/admin"));
    let refused = get_job(&stranger, &ran).await.unwrap_err();
    assert!(
        matches!(
            refused.code(),
            Code::Unavailable | Code::Unknown | Code::Unauthenticated
        ),
        "{refused}"
    );
    new.stop().await;
    old.stop().await;
}
