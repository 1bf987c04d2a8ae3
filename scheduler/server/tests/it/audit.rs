//! The audit trail over the API: changes with their callers, refusals gathered, and the user in
//! events and jobs.

use std::time::Duration;

use prost::Message as _;
use trainyard_grpc::access_service_client::AccessServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::watch_service_client::WatchServiceClient;
use trainyard_proto::v1::*;
use trainyard_scheduler::rpc::methods::{Audited, Callers, Method};

use crate::common::{Group, furnish, job_request, within};

async fn trail(group: &Group) -> Vec<AuditRecord> {
    let mut access = AccessServiceClient::new(group.admin(0));
    let request = ListAuditRecordsRequest::default();
    let answer = access.list_audit_records(request).await.unwrap();
    answer.into_inner().records
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_trail_names_the_user_whichever_member_was_asked() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    crate::access::at_newest_level(&group).await;
    let follower = (leader + 1) % 3;
    furnish(&group.admin(follower), 0).await;
    let mut jobs = JobServiceClient::new(group.admin(follower));
    let name = jobs
        .create_job(job_request("j", ""))
        .await
        .unwrap()
        .into_inner()
        .name;
    let request = TerminateJobRequest { name: name.clone() };
    let ended = jobs.terminate_job(request).await.unwrap().into_inner();
    assert_eq!(ended.ended_by, "admin");
    let records = trail(&group).await;
    let ended = records
        .iter()
        .find(|record| record.action == "TerminateJob")
        .unwrap();
    assert_eq!((&*ended.user, &*ended.address), ("admin", "127.0.0.1"));
    assert_eq!((&ended.resource, &*ended.result), (&name, "OK"));
    assert!(
        !records
            .iter()
            .any(|record| record.action.starts_with("Get"))
    );

    let request = WatchRequest {
        prefixes: vec![name],
        start_revision: 1,
        until_now: true,
    };
    let mut watches = WatchServiceClient::new(group.admin(follower));
    let mut events = watches.watch(request).await.unwrap().into_inner();
    let mut users = Vec::new();
    while let Some(event) = within("an event", events.message()).await.unwrap() {
        if event.r#type() != WatchEventType::Progress {
            users.push(event.user);
        }
    }
    assert_eq!(users, ["admin", "admin"]);

    // Guesses at a member that does not lead come into the trail as one record.
    let guess = format!("ty_{}_{}", "a".repeat(12), "b".repeat(32));
    let guesser = crate::access::with_token(&group, follower, &guess);
    for _ in 0..5 {
        crate::access::who(&guesser).await.unwrap_err();
    }
    let found = within("the record", async {
        loop {
            let records = trail(&group).await;
            if let Some(found) = records.into_iter().find(|record| record.action == "SignIn") {
                break found;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let found = found.await;
    assert_eq!((found.count, &*found.address), (5, "127.0.0.1"));
    assert_eq!(found.result, "UNAUTHENTICATED");
    group.stop().await;
}

/// Paths of the methods that clients call to change something. Taken from the protocol, so a new
/// method counts as a change until its name says otherwise.
fn changing_methods() -> Vec<String> {
    const READS: [&str; 15] = [
        // It changes something only when it finishes the job, which its service records.
        "HoldAllocation",
        "SearchJobs",
        "PreviewJob",
        "FindJob",
        "ReadJobFile",
        "CopyJobFiles",
        "Get",
        "List",
        "Watch",
        "Explain",
        "Preview",
        "StreamLogs",
        "ReadStorage",
        "ReportUsage",
        "WhoAmI",
    ];
    let files =
        prost_types::FileDescriptorSet::decode(trainyard_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mut paths = Vec::new();
    for service in files.file.iter().flat_map(|file| &file.service) {
        // Agents serve the others that start with Node.
        let is_of_agents = service.name().starts_with("Node") && service.name() != "NodeService";
        for method in service.method.iter().map(|method| method.name()) {
            let path = format!("/trainyard.v1.{}/{method}", service.name());
            let is_internal = matches!(
                Method::of(&path).callers,
                Callers::Agents | Callers::Members
            );
            if !is_of_agents && !is_internal && !READS.iter().any(|verb| method.starts_with(verb)) {
                paths.push(path);
            }
        }
    }
    paths
}

/// Calls a method in the name of a user, as the HTTP port does.
async fn call<M: prost::Message + 'static>(group: &Group, user: &str, path: &str, message: M) {
    let mut grpc = tonic::client::Grpc::new(group.channel(0, "members/1"));
    let mut request = tonic::Request::new(tokio_stream::once(message));
    request
        .metadata_mut()
        .insert("trainyard-user", user.parse().unwrap());
    grpc.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<M, ()>::default();
    let _ = grpc.streaming(request, path.parse().unwrap(), codec).await;
}

/// The trail, once it has a record of this user.
async fn trail_with(group: &Group, user: &str) -> Vec<AuditRecord> {
    within("the record", async {
        loop {
            let records = trail(group).await;
            if records.iter().any(|record| record.user == user) {
                break records;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_changing_method_is_recorded_exactly_once() {
    let group = Group::start(1).await;
    crate::access::user(&group, "chief", &[(Role::Administrator, "")]).await;
    let paths = changing_methods();
    assert!(paths.len() > 40, "{paths:?}");
    let mut records = Vec::new();
    // One report tells at most 100 refusals apart.
    for (number, batch) in paths.chunks(45).enumerate() {
        for path in batch {
            assert_ne!(Method::audit(path).1, Audited::Denied, "{path}");
            // This would replace the authority of the certificates in use.
            if !path.ends_with("/ReplaceAuthority") {
                call(&group, "chief", path, ()).await;
            }
            call(&group, "stranger", path, ()).await;
        }
        let last = format!("last-{number}");
        call(&group, &last, "/trainyard.v1.JobService/GetJob", ()).await;
        records = trail_with(&group, &last).await;
    }
    for path in &paths {
        let action = path.rsplit('/').next().unwrap();
        let calls = |user: &str| -> u64 {
            let found = records
                .iter()
                .filter(|it| it.user == user && it.action == action);
            found.map(|record| record.count).sum()
        };
        assert_eq!(calls("stranger"), 1, "{action}");
        assert_eq!(
            calls("chief"),
            u64::from(action != "ReplaceAuthority"),
            "{action}"
        );
    }
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_by_services_are_recorded_with_bounded_and_escaped_text() {
    let group = Group::start(1).await;
    furnish(&group.admin(0), 0).await;
    crate::access::user(&group, "rita", &[(Role::Reader, "workspaces/w")]).await;
    let name = format!("x\nforged\u{1b}{}", "z".repeat(100_000));
    // Refused by its command, and by the router.
    let delete = || DeleteJoinTokenRequest { name: name.clone() };
    for user in ["admin", "rita"] {
        call(
            &group,
            user,
            "/trainyard.v1.CertificateService/DeleteJoinToken",
            delete(),
        )
        .await;
    }
    let start = StorageStart {
        workspace: "workspaces/w".into(),
        storage: "data".into(),
        path: "a/b".into(),
        operation: Some(storage_start::Operation::Delete(StorageDelete::default())),
        ..StorageStart::default()
    };
    let kind = Some(storage_request::Kind::Start(start));
    call(
        &group,
        "rita",
        "/trainyard.v1.StorageService/ChangeStorage",
        StorageRequest { kind },
    )
    .await;
    call(&group, "last", "/trainyard.v1.JobService/MadeUp", ()).await;
    let records = trail_with(&group, "last").await;
    let of = |action: &'static str| records.iter().filter(move |record| record.action == action);
    assert_eq!(
        (of("DeleteJoinToken").count(), of("UnknownMethod").count()),
        (2, 1)
    );
    for record in of("DeleteJoinToken") {
        assert!(
            record.resource.starts_with(r"x\nforged\u{1b}z"),
            "{record:?}"
        );
        for text in [&record.resource, &record.message] {
            assert!(
                text.len() <= 500 && !text.contains(char::is_control),
                "{record:?}"
            );
        }
    }
    let denied = of("ChangeStorage").next().unwrap();
    assert_eq!(
        (&*denied.user, &*denied.resource, &*denied.result),
        ("rita", "workspaces/w/storages/data/a/b", "ROLE_MISSING")
    );
    group.stop().await;
}
