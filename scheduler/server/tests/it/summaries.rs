//! The dashboard over real schedulers: what a guest of a shared cluster sees, and how pages report
//! missing schedulers.

use std::time::Duration;

use trainyard_grpc::cluster_service_client::ClusterServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::workspace_service_client::WorkspaceServiceClient;
use trainyard_proto::v1::*;

use crate::access::{new_token, user};
use crate::common::{Group, create_job, furnish, within};
use crate::http::{get, group};

/// Requests the page until it contains the text, and returns it.
async fn page_with(group: &Group, member: usize, token: &str, path: &str, text: &str) -> String {
    let address = group.daemons[member].as_ref().unwrap().http_address;
    let cookie = format!("cookie: trainyard={token}\r\n");
    let found = async {
        loop {
            let page = get(address.unwrap(), path, &cookie).await;
            if page.contains(text) {
                return page;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    within(text, found).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_sees_the_length_of_a_shared_queue_but_no_job_or_user_of_its_owner() {
    let group = group(1).await;
    group.leader().await;
    let admin = group.admin(0);
    furnish(&admin, 1).await;
    let guest = CreateWorkspaceRequest {
        workspace_id: "guest".into(),
        ..CreateWorkspaceRequest::default()
    };
    let mut workspaces = WorkspaceServiceClient::new(admin.clone());
    workspaces.create_workspace(guest).await.unwrap();
    user(&group, "gina", &[(Role::Contributor, "workspaces/guest")]).await;
    user(&group, "wanda", &[(Role::Owner, "workspaces/w")]).await;
    let share = ShareClusterRequest {
        name: "workspaces/w/clusters/c".into(),
        add: vec!["workspaces/guest".into()],
        remove: Vec::new(),
    };
    let mut clusters = ClusterServiceClient::new(admin.clone());
    clusters.share_cluster(share).await.unwrap();
    create_job(&admin, "private-queued").await;
    let name = create_job(&admin, "private-cancelled").await.name;
    let mut jobs = JobServiceClient::new(admin.clone());
    jobs.terminate_job(TerminateJobRequest { name })
        .await
        .unwrap();

    let wanda = new_token(&group, 0, "wanda").await.value;
    for (path, text) in [
        ("/ui/clusters/w/c", "private-queued"),
        ("/ui/clusters/w/c", ">admin<"),
        ("/ui/events", "private-cancelled"),
        ("/ui", "cancelled</span> <strong>1<"),
        ("/ui/workspaces/w", "<td>owner</td>"),
    ] {
        page_with(&group, 0, &wanda, path, text).await;
    }
    let gina = new_token(&group, 0, "gina").await.value;
    for (path, text) in [
        ("/ui/clusters/w/c", "a job of another workspace"),
        ("/ui/clusters", "<td class=\"number\">1</td>"),
        ("/ui/events", "created, ready"),
        ("/ui", "cancelled</span> <strong>0<"),
        ("/ui/workspaces/guest", "<td>contributor</td>"),
        ("/ui/workspaces/w", "Not allowed"),
    ] {
        let page = page_with(&group, 0, &gina, path, text).await;
        assert!(
            !page.contains("private-") && !page.contains("wanda"),
            "{page}"
        );
        assert!(
            path != "/ui/clusters/w/c" || !page.contains(">admin<"),
            "{page}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_count_the_schedulers_that_respond_even_without_a_leader() {
    let mut group = group(3).await;
    let leader = group.leader().await;
    let (own, other) = ((leader + 1) % 3, (leader + 2) % 3);
    furnish(&group.admin(leader), 0).await;
    user(&group, "ann", &[(Role::Reader, "workspaces/w")]).await;
    let token = new_token(&group, own, "ann").await.value;
    let address = group.daemons[other].as_ref().unwrap().http_address.unwrap();
    let link = format!("href=\"http://{address}/ui\"");
    page_with(&group, own, &token, "/ui/workspaces", &link).await;
    group.stop_member(other).await;
    page_with(
        &group,
        own,
        &token,
        "/ui/workspaces",
        "2 of 3 schedulers respond",
    )
    .await;
    group.stop_member(leader).await;
    page_with(&group, own, &token, "/ui/schedulers", "There is no leader").await;
    let page = page_with(
        &group,
        own,
        &token,
        "/ui/schedulers",
        "1 of 3 schedulers respond",
    )
    .await;
    assert!(page.contains("There is no leader"), "{page}");
}
