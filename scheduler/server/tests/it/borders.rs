//! What an owner or a contributor cannot do beyond his workspace, and from when on a role that was
//! taken away is gone.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::Code;
use trainyard_grpc::access_service_client::AccessServiceClient;
use trainyard_grpc::cluster_service_client::ClusterServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::workspace_service_client::WorkspaceServiceClient;
use trainyard_proto::v1::*;
use trainyard_runtime::client::Client;

use crate::common::{Group, create_job, furnish, job_request, within};

const W: &str = "workspaces/w";
const V: &str = "workspaces/v";

/// A group where roles count, with the workspaces `w` and `v`, each with a cluster.
async fn start() -> Group {
    let group = Group::start_with(1, |config| {
        config.administrators = vec!["admin".into()];
        // These borders hold without this restriction too.
        config.user_limits.restrict_bindings = Some(false);
    })
    .await;
    group.leader().await;
    let admin = group.admin(0);
    furnish(&admin, 0).await;
    let v = CreateWorkspaceRequest {
        workspace_id: "v".into(),
        ..CreateWorkspaceRequest::default()
    };
    let mut workspaces = WorkspaceServiceClient::new(admin.clone());
    workspaces.create_workspace(v).await.unwrap();
    let cluster = CreateClusterRequest {
        parent: V.into(),
        cluster_id: "c".into(),
        cluster: Some(Cluster {
            scale_settings: Some(ScaleSettings {
                manual: Some(ManualScaleSettings::default()),
                ..ScaleSettings::default()
            }),
            ..Cluster::default()
        }),
        ..CreateClusterRequest::default()
    };
    let mut clusters = ClusterServiceClient::new(admin);
    clusters.create_cluster(cluster).await.unwrap();
    group
}

async fn revoke(group: &Group, user: &str, role: Role, workspace: &str) {
    let request = RevokeRoleRequest {
        name: format!("users/{user}"),
        role: role.into(),
        workspace: workspace.into(),
    };
    let mut access = AccessServiceClient::new(group.admin(0));
    access.revoke_role(request).await.unwrap();
}

fn bind(paths: &[(&str, &str)]) -> UpdateWorkspaceRequest {
    let bindings = paths.iter().map(|(share, path)| StorageBinding {
        share: (*share).to_owned(),
        target: Some(storage_binding::Target::HostPath((*path).to_owned())),
        ..Default::default()
    });
    UpdateWorkspaceRequest {
        workspace: Some(Workspace {
            name: W.into(),
            storage_bindings: bindings.collect(),
            ..Workspace::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["storage_bindings".into()],
        }),
    }
}

async fn update(
    client: &Client,
    request: UpdateWorkspaceRequest,
) -> Result<Workspace, tonic::Status> {
    let call = client.unary(|calls| {
        let request = request.clone();
        async move {
            let mut service = WorkspaceServiceClient::new(calls);
            service.update_workspace(request).await
        }
    });
    call.await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_binds_no_directory_of_the_hosts_and_learns_nothing_of_other_workspaces() {
    let group = start().await;
    let ann = crate::access::user(&group, "ann", &[(Role::Owner, W)]).await;
    let refused = update(&ann, bind(&[("logs", "/srv/logs")])).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    let words = "/srv/logs is a directory on the hosts, which only an operator can bind";
    assert!(refused.message().contains(words), "{refused}");
    let both = bind(&[("logs", "/srv/logs"), ("data", "/srv/data")]);
    let mut workspaces = WorkspaceServiceClient::new(group.admin(0));
    workspaces.update_workspace(both).await.unwrap();
    // What the workspace has can be named otherwise, and left out.
    let renamed = update(&ann, bind(&[("output", "/srv/logs")])).await;
    assert_eq!(renamed.unwrap().storage_bindings.len(), 1);
    let again = update(&ann, bind(&[("data", "/srv/data")])).await;
    assert_eq!(again.unwrap_err().code(), Code::PermissionDenied);

    crate::access::user(&group, "bob", &[(Role::Reader, V), (Role::Reader, "")]).await;
    let given = ann.unary(|calls| async move {
        let request = GrantRoleRequest {
            name: "users/bob".into(),
            role: Role::Reader.into(),
            workspace: W.into(),
        };
        AccessServiceClient::new(calls).grant_role(request).await
    });
    let bob = given.await.unwrap();
    let workspaces = bob.grants.iter().map(|grant| grant.workspace.as_str());
    assert_eq!(workspaces.collect::<Vec<_>>(), [W]);
    assert_eq!((&*bob.name, bob.creation_time), ("users/bob", None));
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_binds_images_of_registries_only() {
    let bind = |image: &str, other: &str| UpdateWorkspaceRequest {
        workspace: Some(Workspace {
            name: W.into(),
            image_bindings: vec![ImageBinding {
                image: image.into(),
                target: Some(image_binding::Target::OtherImage(other.into())),
                ..Default::default()
            }],
            ..Workspace::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["image_bindings".into()],
        }),
    };
    let group = start().await;
    let ann = crate::access::user(&group, "ann", &[(Role::Owner, W)]).await;
    for image in ["ubuntu:24.04", "docker://registry.example:5000/a/b"] {
        update(&ann, bind("mine", image)).await.unwrap();
    }
    let mut workspaces = WorkspaceServiceClient::new(group.admin(0));
    for source in [
        "docker-archive:/a.tar",
        "docker-archive:a.tar",
        "/images/a.sif",
        "oci:a",
    ] {
        let refused = update(&ann, bind("mine", source)).await.unwrap_err();
        assert_eq!(
            refused.code(),
            Code::PermissionDenied,
            "{source}: {refused}"
        );
        workspaces
            .update_workspace(bind("mine", source))
            .await
            .unwrap();
        update(&ann, bind("renamed", source)).await.unwrap();
    }
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_that_was_taken_away_is_gone_for_jobs_and_streams_that_are_there() {
    let group = start().await;
    let roles = [(Role::Contributor, W), (Role::Contributor, V)];
    let ann = crate::access::user(&group, "ann", &roles).await;
    let mut request = job_request("j", "");
    let spec = request.job.as_mut().and_then(|job| job.spec.as_mut());
    spec.unwrap().cluster = Some(ResourceId {
        id: format!("{V}/clusters/c"),
    });
    let created = ann.unary(|calls| {
        let request = request.clone();
        async move { JobServiceClient::new(calls).create_job(request).await }
    });
    let name = created.await.unwrap().name;
    let end = TerminateJobRequest { name: name.clone() };
    let mut jobs = JobServiceClient::new(group.admin(0));
    jobs.terminate_job(end).await.unwrap();
    let retry = || {
        ann.unary(|calls| {
            let request = RetryJobRequest { name: name.clone() };
            async move { JobServiceClient::new(calls).retry_job(request).await }
        })
    };
    revoke(&group, "ann", Role::Contributor, V).await;
    let refused = retry().await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(refused.message().contains(V), "{refused}");

    let other = create_job(&group.admin(0), "watched").await.name;
    let mut watch = ann.watch_job(other.clone());
    let first = within("the job", watch.message()).await.unwrap();
    assert!(first.is_some());
    revoke(&group, "ann", Role::Contributor, W).await;
    let end = TerminateJobRequest { name: other };
    jobs.terminate_job(end).await.unwrap();
    let refused = within("the end", watch.message()).await.unwrap_err();
    assert!(
        refused.message().contains("does not have the role reader"),
        "{refused}"
    );
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_over_http_stand_in_the_trail_with_their_address() {
    let group = crate::http::group(3).await;
    let leader = group.leader().await;
    crate::access::at_newest_level(&group).await;
    let mut access = AccessServiceClient::new(group.admin(leader));
    let request = CreateTokenRequest {
        parent: "users/admin".into(),
        ..CreateTokenRequest::default()
    };
    let token = access.create_token(request).await.unwrap().into_inner();
    // A member that does not lead passes the address on.
    let member = group.daemons[(leader + 1) % 3].as_ref().unwrap();
    let mut stream = TcpStream::connect(member.http_address.unwrap())
        .await
        .unwrap();
    let path = "/subscriptions/s/resourceGroups/g/providers/Microsoft.BatchAI/workspaces/w?api-version=2018-05-01";
    let body = r#"{"location": "eastus"}"#;
    let request = format!(
        "PUT {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Bearer {}\r\ncontent-type: application/json\r\n\
         content-length: {}\r\n\r\n{body}",
        token.value,
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    within("an answer", stream.read_to_string(&mut answer))
        .await
        .unwrap();
    assert!(answer.starts_with("HTTP/1.1 2"), "{answer}");
    let request = ListAuditRecordsRequest {
        prefix: W.into(),
        ..ListAuditRecordsRequest::default()
    };
    let trail = access.list_audit_records(request).await.unwrap();
    let records = trail.into_inner().records;
    let made = records.iter().find(|r| r.action == "CreateWorkspace");
    let made = made.unwrap();
    assert_eq!((&*made.user, &*made.address), ("admin", "127.0.0.1"));
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equal_searches_depend_on_the_reader_and_show_every_change() {
    let group = start().await;
    let ann = crate::access::user(&group, "ann", &[(Role::Reader, W)]).await;
    let bob = crate::access::user(&group, "bob", &[(Role::Reader, V)]).await;
    let request = || SearchJobsRequest {
        parent: "workspaces/-/experiments/-".into(),
        page_size: 10,
        ..SearchJobsRequest::default()
    };
    let counts = |it: SearchJobsResponse| (it.rows.len(), it.total_jobs, it.own_jobs);
    let search = async |client: &Client| {
        let found = client.unary(|calls| async move {
            JobServiceClient::new(calls).search_jobs(request()).await
        });
        counts(found.await.unwrap())
    };
    let mut admin = JobServiceClient::new(group.admin(0));
    for (id, rows, jobs) in [("a", 1, 1), ("b", 2, 2)] {
        create_job(&group.admin(0), id).await;
        let found = admin.search_jobs(request()).await.unwrap().into_inner();
        assert_eq!(counts(found), (rows, jobs, jobs));
        assert_eq!(search(&ann).await, (rows, jobs, 0));
        assert_eq!(search(&bob).await, (0, 0, 0));
    }
    group.stop().await;
}
