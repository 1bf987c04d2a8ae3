//! Members of two releases in one group: what the older one does not know is not written, and it
//! can never come back once it is.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use trainyard_core::levels::Level;
use trainyard_core::{Refusal, RefusalKind};
use trainyard_grpc::workspace_service_client::WorkspaceServiceClient;
use trainyard_proto::v1::CreateWorkspaceRequest;
use trainyard_scheduler::context::Context;
use trainyard_scheduler::monitoring::warnings;
use trainyard_store::v1::{RaiseFeatureLevel, command::Kind};

use crate::common::{FakeAgent, Group, create_job, furnish, within};

const NEWEST: u32 = trainyard_shared::rpc::FEATURE_LEVEL;

/// Ids of the members that stand in for an older release from their next start on.
type Older = Arc<Mutex<BTreeSet<u64>>>;

async fn start(older: &Older, level: Level) -> Group {
    let older = Arc::clone(older);
    Group::start_with(3, move |config| {
        if older.lock().unwrap().contains(&config.member_id) {
            config.feature_level = level;
        }
    })
    .await
}

/// Asks the leader for more than the group has.
async fn raise(group: &Group) -> Result<(), Refusal> {
    let leader = group.leader().await;
    let context = &group.daemons[leader].as_ref().unwrap().context;
    let kind = Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: NEWEST });
    context.decide(kind).await.unwrap().map(drop)
}

async fn said(group: &Group, list: fn(&Context) -> Vec<String>, words: &str) {
    let leader = group.leader().await;
    let all = list(&group.daemons[leader].as_ref().unwrap().context);
    assert!(all.concat().contains(words), "{all:?}");
}

async fn wait_level(group: &Group, level: u32) {
    for daemon in group.daemons.iter().flatten() {
        let mut risen = daemon.context.changes.level.subscribe();
        let risen = risen.wait_for(|known| known.number() == level);
        within("the new level", risen).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_group_rises_with_its_last_member_and_never_goes_back() {
    let older = Older::new(Mutex::new(BTreeSet::from([3])));
    let mut group = start(&older, Level::FLOOR).await;
    let leader = group.leader().await;
    furnish(&group.admin(leader), 0).await;
    let refusal = within("members/3 to be heard", async {
        loop {
            let refusal = raise(&group).await.unwrap_err();
            if refusal.message.contains("upgrade it") {
                return refusal;
            }
        }
    })
    .await;
    assert_eq!(refusal.kind, RefusalKind::FeatureLevel);
    assert_eq!(refusal.resource, "members/3");
    said(&group, warnings::notices, "members/3 holds the site").await;

    group.stop_member(2).await;
    older.lock().unwrap().clear();
    group.start_member(2).await;
    wait_level(&group, NEWEST).await;

    // Back to the older release: the note beside the data refuses, and changes nothing.
    group.stop_member(2).await;
    older.lock().unwrap().insert(3);
    let refused = group.try_start_member(2).await.unwrap_err().to_string();
    assert!(
        refused.contains(&format!(
            "the installation has reached feature level {NEWEST}"
        )),
        "{refused}"
    );
    // A real older release knows of no note; it stops at what it cannot apply.
    let note = group.config(2).data_dir.join("feature-level");
    std::fs::remove_file(&note).unwrap();
    let daemon = group.try_start_member(2).await.unwrap();
    let why = within("its end", daemon.failed()).await.to_string();
    assert!(
        why.contains(&format!("needs feature level {NEWEST}")),
        "{why}"
    );
    let noted = std::fs::read_to_string(&note).unwrap_or_default();
    assert!(!noted.starts_with(&NEWEST.to_string()), "{noted}");

    // The group does not mind, and the newer release continues where the older one stopped.
    group.stop_member(2).await;
    older.lock().unwrap().clear();
    let leader = group.leader().await;
    create_job(&group.admin(leader), "meanwhile").await;
    group.start_member(2).await;
    wait_level(&group, NEWEST).await;
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_site_waits_for_a_member_below_the_floor_and_names_it() {
    let older = Older::new(Mutex::new(BTreeSet::from([3])));
    let mut group = start(&older, Level::new(Level::FLOOR.number() - 1)).await;
    let request = CreateWorkspaceRequest {
        workspace_id: "early".into(),
        ..Default::default()
    };
    within("the reason", async {
        loop {
            let mut client = WorkspaceServiceClient::new(group.admin(0));
            let refused = client.create_workspace(request.clone()).await.unwrap_err();
            if refused.message().ends_with("start members/3") {
                break;
            }
        }
    })
    .await;
    wait_level(&group, Level::LOWEST.number()).await;

    group.stop_member(2).await;
    older.lock().unwrap().clear();
    group.start_member(2).await;
    wait_level(&group, NEWEST).await;
    furnish(&group.admin(group.leader().await), 0).await;
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_site_takes_agents_of_both_levels_and_refuses_older_ones() {
    let older = Older::new(Mutex::new(BTreeSet::from([1])));
    let mut group = start(&older, Level::FLOOR).await;
    let open = async |group: &Group, continues_jobs, feature_level| {
        let mut hello = FakeAgent::hello("node-1", "127.0.0.1:1");
        let inventory = hello.inventory.as_mut().unwrap();
        (inventory.continues_jobs, inventory.feature_level) = (continues_jobs, feature_level);
        let leader = group.leader().await;
        FakeAgent::open(group.channel(leader, "nodes/node-1"), hello).await?;
        let node = group.daemons[leader]
            .as_ref()
            .unwrap()
            .context
            .state()
            .node("nodes/node-1");
        Ok::<_, tonic::Status>(node.unwrap().inventory.unwrap().feature_level)
    };
    let refused = open(&group, false, 0).await.unwrap_err();
    assert!(
        refused.message().contains("upgrade trainyard-agent"),
        "{refused}"
    );
    said(&group, warnings::current, "node-1 are older").await;
    assert_eq!(open(&group, true, 0).await.unwrap(), 0);
    let context = &group.daemons[group.leader().await]
        .as_ref()
        .unwrap()
        .context;
    assert!(!warnings::current(context).concat().contains("are older"));
    assert_eq!(open(&group, true, NEWEST).await.unwrap(), 0);

    group.stop_member(0).await;
    older.lock().unwrap().clear();
    group.start_member(0).await;
    wait_level(&group, NEWEST).await;
    assert_eq!(open(&group, true, NEWEST).await.unwrap(), NEWEST);
    group.stop().await;
}
