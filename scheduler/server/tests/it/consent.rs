//! What one team or user cannot do to another: share a cluster unasked, rebind what jobs run, or
//! fill the schedulers' memory.

use std::time::Duration;

use tonic::{Code, Status};
use trainyard_grpc::access_service_client::AccessServiceClient;
use trainyard_grpc::cluster_service_client::ClusterServiceClient;
use trainyard_grpc::file_server_service_client::FileServerServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::workspace_service_client::WorkspaceServiceClient;
use trainyard_proto::v1::*;
use trainyard_runtime::client::Client;
use trainyard_scheduler::config::UserLimitsConfig;
use trainyard_scheduler::monitoring::warnings::user_notices;

use crate::access::user;
use crate::common::{Group, furnish, job_request, within};

const W: &str = "workspaces/w";
const V: &str = "workspaces/v";
const C: &str = "workspaces/w/clusters/c";

/// The workspace `w` has the cluster, and `v` has none.
async fn start(limits: UserLimitsConfig) -> Group {
    let group = Group::start_with(1, move |config| {
        config.administrators = vec!["admin".into()];
        config.user_limits = limits;
    })
    .await;
    group.leader().await;
    furnish(&group.admin(0), 0).await;
    let v = CreateWorkspaceRequest {
        workspace_id: "v".into(),
        ..CreateWorkspaceRequest::default()
    };
    let mut workspaces = WorkspaceServiceClient::new(group.admin(0));
    workspaces.create_workspace(v).await.unwrap();
    group
}

/// Adds the guest `v`, or removes it.
async fn share(client: &Client, is_added: bool) -> Result<Cluster, Status> {
    let guests = |is_named: bool| Vec::from_iter(is_named.then(|| V.to_owned()));
    let call = client.unary(|calls| {
        let request = ShareClusterRequest {
            name: C.into(),
            add: guests(is_added),
            remove: guests(!is_added),
        };
        async move {
            ClusterServiceClient::new(calls)
                .share_cluster(request)
                .await
        }
    });
    call.await
}

async fn update(client: &Client, path: &str, workspace: Workspace) -> Result<Workspace, Status> {
    let request = UpdateWorkspaceRequest {
        workspace: Some(Workspace {
            name: W.into(),
            ..workspace
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec![path.into()],
        }),
    };
    let call = client.unary(|calls| {
        let request = request.clone();
        async move {
            WorkspaceServiceClient::new(calls)
                .update_workspace(request)
                .await
        }
    });
    call.await
}

fn assert_denied<T: std::fmt::Debug>(result: Result<T, Status>, words: &str) {
    let refused = result.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    assert!(refused.message().contains(words), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sharing_needs_both_sides_and_either_side_can_end_it() {
    let group = start(UserLimitsConfig::default()).await;
    let host = user(&group, "host", &[(Role::Owner, W), (Role::Contributor, V)]).await;
    let guest = user(&group, "guest", &[(Role::Owner, V)]).await;
    let member = user(
        &group,
        "member",
        &[(Role::Contributor, W), (Role::Contributor, V)],
    )
    .await;
    let both = user(&group, "both", &[(Role::Owner, W), (Role::Owner, V)]).await;
    let operator = user(&group, "op", &[(Role::Operator, "")]).await;

    assert_denied(share(&host, true).await, "an owner of both workspaces");
    assert_denied(share(&guest, true).await, W);
    assert_denied(share(&guest, false).await, W);
    for (adds, removes) in [(&both, &guest), (&operator, &host)] {
        assert_eq!(share(adds, true).await.unwrap().shared_with, [V]);
        // A site file repeats what is there.
        share(&host, true).await.unwrap();
        assert_denied(share(&member, false).await, W);
        assert!(share(removes, false).await.unwrap().shared_with.is_empty());
    }
    let root = Workspace {
        allow_root: true,
        ..Workspace::default()
    };
    update(&operator, "allow_root", root).await.unwrap();
    assert_denied(share(&both, true).await, "jobs that run as root");
    share(&operator, true).await.unwrap();

    let mut access = AccessServiceClient::new(group.admin(0));
    let refusal = within("the record of the refusal", async {
        loop {
            let trail = access.list_audit_records(ListAuditRecordsRequest::default());
            let mut records = trail.await.unwrap().into_inner().records.into_iter();
            match records.find(|record| record.user == "host" && record.result != "OK") {
                Some(record) => break record,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    });
    let refusal = refusal.await;
    assert_eq!((&*refusal.action, &*refusal.resource), ("ShareCluster", C));
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_operator_changes_what_the_names_in_jobs_mean() {
    let group = start(UserLimitsConfig::default()).await;
    let owner = user(&group, "ann", &[(Role::Owner, W)]).await;
    let operator = user(&group, "op", &[(Role::Operator, "")]).await;
    let images = |others: &[&str]| Workspace {
        image_bindings: Vec::from_iter(others.iter().map(|other| ImageBinding {
            image: "torch".into(),
            target: Some(image_binding::Target::OtherImage((*other).into())),
            ..Default::default()
        })),
        ..Workspace::default()
    };
    let shares = |paths: &[(&str, &str)]| Workspace {
        storage_bindings: Vec::from_iter(paths.iter().map(|(share, path)| StorageBinding {
            share: (*share).into(),
            target: Some(storage_binding::Target::HostPath((*path).into())),
            ..Default::default()
        })),
        ..Workspace::default()
    };
    assert_denied(
        update(&owner, "image_bindings", images(&["a"])).await,
        "the image torch",
    );
    update(&operator, "image_bindings", images(&["a"]))
        .await
        .unwrap();
    for others in [&["b"][..], &[]] {
        assert_denied(
            update(&owner, "image_bindings", images(others)).await,
            "the image torch",
        );
    }
    let (code, data) = (("code", "/code"), ("data", "/data"));
    update(&operator, "storage_bindings", shares(&[code, data]))
        .await
        .unwrap();
    let server = CreateFileServerRequest {
        parent: W.into(),
        file_server_id: "nas".into(),
        file_server: Some(FileServer {
            kind: Some(file_server::Kind::External(ExternalFileServer {
                address: "nas.example".into(),
                export: "/export".into(),
                ..ExternalFileServer::default()
            })),
            ..FileServer::default()
        }),
        ..CreateFileServerRequest::default()
    };
    let mut servers = FileServerServiceClient::new(group.admin(0));
    servers.create_file_server(server).await.unwrap();
    let hiding = update(
        &owner,
        "storage_bindings",
        shares(&[code, data, ("nas", "/data")]),
    );
    assert_denied(hiding.await, "nas, so only an operator");
    for paths in [
        &[("code", "/data"), data][..],
        &[data],
        &[code, data, ("account/code", "/data")],
    ] {
        let refused = update(&owner, "storage_bindings", shares(paths)).await;
        assert_denied(refused, "code, so only an operator");
    }
    let added = shares(&[data, code, ("new", "/data")]);
    let updated = update(&owner, "storage_bindings", added).await.unwrap();
    assert_eq!(
        (updated.storage_bindings.len(), updated.image_bindings.len()),
        (3, 1)
    );
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_beyond_its_users_limit_does_not_enter_the_log() {
    let group = start(UserLimitsConfig {
        queued_jobs: Some(1),
        stored_mib: Some(1),
        ..Default::default()
    })
    .await;
    let context = &group.daemons[0].as_ref().unwrap().context;
    within("the setting", async {
        while context
            .state()
            .site_settings()
            .is_none_or(|site| site.user_queued_jobs == 0)
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert_eq!(user_notices(context), [""; 0]);
    let mut jobs = JobServiceClient::new(group.admin(0));
    let first = jobs.create_job(job_request("one", "id")).await.unwrap();
    let before = context.state().index();
    for _ in 0..50 {
        let refused = jobs.create_job(job_request("two", "")).await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert!(
            refused.message().contains("queued jobs of admin is 1"),
            "{refused}"
        );
    }
    // The audit trail and the leader's loops write a few entries.
    assert!(context.state().index() < before + 25);
    let repeated = jobs.create_job(job_request("one", "id")).await.unwrap();
    assert_eq!(repeated.get_ref().uid, first.get_ref().uid);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_existing_site_is_told_which_lines_it_lacks() {
    let group = start(UserLimitsConfig::default()).await;
    let notices = user_notices(&group.daemons[0].as_ref().unwrap().context).join("\n");
    for line in ["`user_queued_jobs = ", "`user_stored_mib = "] {
        assert!(notices.contains(line), "{notices}");
    }
    group.stop().await;
}
