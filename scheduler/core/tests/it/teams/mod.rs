//! One cluster for several workspaces: `w` owns the cluster `c` and shares it with `a` and `b`.

mod default_cluster;
mod guarantees;
mod random;
mod storage;

use std::collections::BTreeSet;

use prost_types::{Duration, FieldMask, Timestamp};
use trainyard_core::access::Need;
use trainyard_core::{Change, ClustersQuery, ListCursor, Refusal, Reply, levels};
use trainyard_proto::v1::*;
use trainyard_shared::rpc::redact;
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{C, W, World, job, spec};

fn workspace(id: &str) -> String {
    format!("workspaces/{id}")
}

fn mask(path: &str) -> Option<FieldMask> {
    let paths = vec![path.to_owned()];
    Some(FieldMask { paths })
}

/// The users `a`, `b` and `w` are contributors of the workspace with their name, and `admin` is an
/// administrator.
fn site(nodes: u32) -> World {
    let mut w = World::new(nodes, 4);
    w.rise();
    for team in ["a", "b"] {
        w.add_team(team);
    }
    for (user, role, workspace) in [
        ("a", Role::Contributor, workspace("a")),
        ("b", Role::Contributor, workspace("b")),
        ("w", Role::Contributor, workspace("w")),
        ("admin", Role::Administrator, String::new()),
    ] {
        let role = role.into();
        let user = Some(User {
            name: format!("users/{user}"),
            grants: vec![RoleGrant { role, workspace }],
            ..User::default()
        });
        let request_id = String::new();
        w.ok(Kind::CreateUser(store::CreateUser { user, request_id }));
    }
    w.ok(Kind::EnforceRoles(store::EnforceRoles::default()));
    w.share(C, &["a", "b"], &[]).unwrap();
    w
}

fn gpus(count: u32) -> JobSpec {
    JobSpec {
        resources_per_node: Some(ResourcesPerNode {
            gpus: Some(count),
            ..ResourcesPerNode::default()
        }),
        ..spec(1)
    }
}

fn limited(seconds: i64) -> JobSpec {
    let mut spec = gpus(1);
    let constraints = spec.constraints.get_or_insert_default();
    constraints.max_wall_clock_time = Some(Duration { seconds, nanos: 0 });
    spec
}

impl World {
    fn add_team(&mut self, id: &str) {
        let name = workspace(id);
        let workspace = Some(Workspace {
            name: name.clone(),
            ..Workspace::default()
        });
        self.ok(Kind::CreateWorkspace(store::CreateWorkspace {
            workspace,
            request_id: String::new(),
        }));
        self.experiment(&format!("{name}/experiments/e")).unwrap();
    }

    fn share(&mut self, cluster: &str, add: &[&str], remove: &[&str]) -> Result<Reply, Refusal> {
        let names = |ids: &[&str]| ids.iter().map(|id| workspace(id)).collect();
        let command = store::ShareCluster {
            name: cluster.to_owned(),
            add: names(add),
            remove: names(remove),
        };
        self.apply(Kind::ShareCluster(command)).reply
    }

    /// Creates the job `TEAM/ID` as the user of that team.
    fn team_job(&mut self, id: &str, spec: JobSpec) -> Result<Reply, Refusal> {
        let wanted = Job {
            name: job(id),
            uid: format!("uid-{}", self.log.len()),
            user: id[..1].to_owned(),
            spec: Some(spec),
            ..Job::default()
        };
        let command = store::CreateJob {
            job: Some(wanted),
            ..store::CreateJob::default()
        };
        self.apply(Kind::CreateJob(command)).reply
    }

    fn start_team_job(&mut self, id: &str, spec: JobSpec) {
        self.team_job(id, spec).unwrap();
        self.plan();
    }

    fn cluster_of_job(&self, id: &str) -> String {
        self.job(id).spec.unwrap().cluster.unwrap().id
    }

    fn limit_gpus(&mut self, team: &str, gpus: u32) {
        let quota = Some(Quota {
            name: format!("workspaces/{team}/quota"),
            gpus: Some(gpus),
            ..Quota::default()
        });
        let update_mask = mask("gpus");
        self.ok(Kind::UpdateQuota(store::UpdateQuota { quota, update_mask }));
    }

    fn reserve_for(
        &mut self,
        node: &str,
        team: &str,
        start: Option<i64>,
    ) -> Result<Reply, Refusal> {
        let command = store::ReserveNode {
            node: format!("nodes/{node}"),
            reservation: Some(NodeReservation {
                start_time: start.map(|seconds| Timestamp { seconds, nanos: 0 }),
                workspace: workspace(team),
                ..NodeReservation::default()
            }),
            clear_deadline: false,
        };
        self.apply(Kind::ReserveNode(command)).reply
    }

    fn change_team(&mut self, team: &str, path: &str, to: Workspace) {
        let name = workspace(team);
        self.ok(Kind::UpdateWorkspace(store::UpdateWorkspace {
            workspace: Some(Workspace { name, ..to }),
            update_mask: mask(path),
        }));
    }

    /// A managed file server on the new node `filer`.
    fn add_file_server(&mut self, team: &str) {
        let inventory = self.state.node("nodes/n1").unwrap().inventory.unwrap();
        let hello = Some(Hello {
            node: "filer".into(),
            inventory: Some(Inventory {
                address: "10.0.0.9".into(),
                can_export: true,
                ..inventory
            }),
            ..Hello::default()
        });
        self.ok(Kind::RegisterNode(store::RegisterNode { hello }));
        let file_server = Some(FileServer {
            name: format!("workspaces/{team}/fileServers/f"),
            kind: Some(file_server::Kind::Managed(ManagedFileServer::default())),
            ..FileServer::default()
        });
        self.ok(Kind::CreateFileServer(store::CreateFileServer {
            file_server,
            request_id: String::new(),
        }));
    }

    fn explain_to(&self, user: &str, id: &str) -> JobExplanation {
        let mut explanation = self.explain(id);
        let rights = self.state.rights(user, false);
        self.state.limit_explanation(rights, &mut explanation);
        explanation
    }
}

#[test]
fn teams_share_a_node_and_count_against_their_own_quotas() {
    let mut w = site(1);
    w.limit_gpus("w", 0);
    w.limit_gpus("a", 1);
    // More than placement looks at before it asks whether any job can still start.
    for i in 0..40 {
        w.team_job(&format!("a/j{i}"), gpus(1)).unwrap();
    }
    w.plan();
    w.set_policy(QueueOrder::Fifo, 16);
    w.start_team_job("b/last", gpus(2));
    assert_eq!(w.cluster_of_job("b/last"), C);
    assert_eq!(w.nodes_of("a/j0"), w.nodes_of("b/last"));
    let reason = w.explain("a/j1").blockers.remove(0).reason;
    assert!(
        matches!(reason, Some(blocker::Reason::OverQuota(it)) if it.quota == "workspaces/a/quota")
    );
    w.start_team_job("b/large", gpus(4));
    let queue = &w.state.census(&BTreeSet::new(), &w.time()).clusters[0].queue;
    assert_eq!((queue.limit, queue.nodes), (39, 1));
}

#[test]
fn a_short_name_means_the_own_cluster_or_else_the_one_that_was_shared_first() {
    let mut w = site(1);
    let (own, other) = ("workspaces/a/clusters/c", "workspaces/b/clusters/c");
    w.cluster(own, 0).unwrap();
    w.team_job("a/x", gpus(1)).unwrap();
    assert_eq!(w.cluster_of_job("a/x"), own);
    w.terminate("a/x");
    w.delete(own).unwrap();
    let job = Some(store::JobReference {
        name: job("a/x"),
        uid: String::new(),
    });
    w.ok(Kind::RetryJob(store::RetryJob { job }));
    assert_eq!(w.cluster_of_job("a/x"), C);

    w.cluster(other, 0).unwrap();
    w.share(other, &["a"], &[]).unwrap();
    w.share(C, &["a"], &[]).unwrap();
    w.team_job("a/y", gpus(1)).unwrap();
    assert_eq!(w.cluster_of_job("a/y"), C);
    w.share(C, &[], &["a"]).unwrap();
    w.share(C, &["a"], &[]).unwrap();
    w.team_job("a/z", gpus(1)).unwrap();
    assert_eq!(w.cluster_of_job("a/z"), other);
    for (include_shared, expected) in [(false, 0), (true, 2)] {
        let query = ClustersQuery {
            parent: workspace("a"),
            include_shared,
            ..ClustersQuery::default()
        };
        let listed = w.state.list_clusters(&query, &ListCursor::default(), 9, 9);
        assert_eq!(listed.items.len(), expected);
    }
}

#[test]
fn shares_of_an_earlier_level_have_no_order() {
    let mut w = World::new(0, 0);
    let level = levels::Feature::SHARE_ORDER.level().number() - 1;
    w.ok(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel { level }));
    w.add_team("a");
    w.add_team("b");
    let other = "workspaces/b/clusters/c";
    w.cluster(other, 0).unwrap();
    w.share(C, &["a"], &[]).unwrap();
    w.share(other, &["a"], &[]).unwrap();
    w.rise();
    let refused = w.team_job("a/y", gpus(1)).unwrap_err().to_string();
    assert!(refused.contains(C) && refused.contains(other), "{refused}");
}

#[test]
fn sharing_with_a_wrong_workspace_changes_nothing() {
    let mut w = site(1);
    let before = w.state.cluster(C);
    for (add, remove, words) in [
        (&["x"][..], &["a"][..], "workspaces/x does not exist"),
        (&["w"], &[], "can always use it"),
        (&["a"], &["a"], "name it once"),
        (&[], &[], "contains no workspace"),
    ] {
        let refused = w.share(C, add, remove).unwrap_err().to_string();
        assert!(refused.contains(words), "{refused}");
    }
    w.share(C, &["a"], &[]).unwrap();
    assert_eq!(w.state.cluster(C), before);
}

#[test]
fn after_unsharing_running_jobs_keep_their_storage_and_queued_ones_are_held() {
    let mut w = site(1);
    w.add_file_server("a");
    let clients = |w: &World| w.state.exports_of("nodes/filer").remove(0).clients;
    assert_eq!(clients(&w), ["10.0.0.1"]);
    w.start_team_job("a/runs", gpus(4));
    w.start_team_job("a/waits", gpus(4));
    w.share(C, &[], &["a"]).unwrap();
    assert_eq!(w.execution("a/runs"), ExecutionState::Running);
    assert_eq!(clients(&w), ["10.0.0.1"]);
    assert!(w.job("a/waits").held);
    assert!(w.team_job("a/new", gpus(1)).is_err());

    let release = |w: &mut World| {
        let job = Some(Job {
            name: job("a/waits"),
            ..Job::default()
        });
        let update_mask = mask("held");
        let command = levels::command(
            Kind::UpdateJob(store::UpdateJob { job, update_mask }),
            w.time(),
        );
        let caller = store::Caller {
            user: "a".into(),
            address: String::new(),
            ..Default::default()
        };
        w.log.push(levels::asked_by(caller, command));
        w.state
            .apply(w.log.len() as u64, w.log.last().unwrap())
            .reply
    };
    let refused = release(&mut w).unwrap_err().to_string();
    assert!(
        refused.contains("is not shared with workspaces/a"),
        "{refused}"
    );

    w.lose("n1");
    assert!(w.job("a/runs").held, "it is not started again");
    assert!(clients(&w).is_empty());
    let (_, changes) = w.ok(Kind::ShareCluster(store::ShareCluster {
        name: C.into(),
        add: vec![workspace("a")],
        remove: Vec::new(),
    }));
    assert!(changes.contains(&Change::Desired("nodes/filer".into())));
    release(&mut w).unwrap();
}

#[test]
fn deleting_a_workspace_neither_surprises_guests_nor_passes_on_their_access() {
    let mut w = site(1);
    w.team_job("a/x", gpus(1)).unwrap();
    let refused = w.delete(W).unwrap_err().to_string();
    assert!(
        refused.contains("workspaces/a has unfinished jobs"),
        "{refused}"
    );
    w.delete("workspaces/a").unwrap();
    w.sweep(10);
    w.add_team("a");
    assert_eq!(w.state.cluster(C).unwrap().shared_with, [workspace("b")]);
    w.delete(W).unwrap();
}

#[test]
fn a_guest_is_root_only_if_the_owner_allows_root_too() {
    let mut w = site(1);
    let root = || Workspace {
        allow_root: true,
        storage_bindings: vec![StorageBinding {
            share: "s".into(),
            target: Some(storage_binding::Target::HostPath("/data".into())),
            ..Default::default()
        }],
        ..Workspace::default()
    };
    w.change_team("a", "allow_root", root());
    w.change_team("a", "storage_bindings", root());
    w.start_team_job("a/x", gpus(1));
    w.start_team_job("b/x", gpus(1));
    let as_root = |w: &World| {
        let jobs = w.state.desired("nodes/n1").assignments;
        let places = w
            .state
            .storage_places("workspaces/a", "s", false, &w.time());
        let files = places.unwrap()[0].directory.run_as_root;
        let logs = w.state.readers_of(&w.job("a/x")).1;
        [jobs[0].run_as_root, files, logs, jobs[1].run_as_root]
    };
    assert_eq!(as_root(&w), [false; 4]);
    w.change_team("w", "allow_root", root());
    assert_eq!(as_root(&w), [true, true, true, false]);
}

#[test]
fn a_contributor_of_the_owner_is_not_root_beside_the_file_server_of_another_guest() {
    let mut w = site(1);
    let root = Workspace {
        allow_root: true,
        ..Workspace::default()
    };
    w.change_team("a", "allow_root", root);
    w.start_team_job("a/x", gpus(1));
    let is_root = |w: &World| {
        ["a", "w", "admin"].map(|user| {
            let user = user.to_owned();
            w.state
                .readers_of(&Job {
                    user,
                    ..w.job("a/x")
                })
                .1
        })
    };
    assert_eq!(is_root(&w), [false, true, true]);
    assert!(!w.state.sharing_exposes_to_root(C, "workspaces/b"));
    w.add_file_server("b");
    assert_eq!(is_root(&w), [false, false, true]);
    assert!(w.state.sharing_exposes_to_root(C, "workspaces/b"));
    w.share(C, &[], &["b"]).unwrap();
    assert_eq!(is_root(&w), [false, true, true]);
}

#[test]
fn a_node_that_is_reserved_for_a_team_takes_only_its_jobs() {
    let mut w = site(1);
    w.reserve_for("n1", "a", Some(w.now + 7_200)).unwrap();
    w.start_team_job("b/long", limited(10_000));
    w.start_team_job("b/short", limited(1_000));
    w.start_team_job("a/long", limited(10_000));
    assert_eq!(w.execution("b/short"), ExecutionState::Running);
    assert_eq!(w.execution("a/long"), ExecutionState::Running);
    let reason = |w: &World, id| w.explain(id).blockers.remove(0).reason.unwrap();
    assert!(matches!(reason(&w, "b/long"), blocker::Reason::RoomKept(_)));

    w.now += 7_200;
    w.start_team_job("w/owner", limited(100));
    w.start_team_job("a/later", gpus(1));
    assert_eq!(w.execution("a/later"), ExecutionState::Running);
    let blocker::Reason::NotEnoughNodes(nodes) = reason(&w, "w/owner") else {
        panic!("{:?}", w.explain("w/owner"));
    };
    assert_eq!((nodes.reserved, nodes.avoided, nodes.free), (1, 0, 0));
}

#[test]
fn an_automatic_cluster_takes_a_reserved_node_only_for_its_team() {
    let mut w = site(0);
    w.delete(C).unwrap();
    w.auto_cluster(C);
    w.share(C, &["a", "b"], &[]).unwrap();
    for node in ["n1", "n2"] {
        w.hello(node, 4, "boot-1", vec![]);
    }
    w.reserve_for("n1", "a", None).unwrap();
    w.start_team_job("b/x", gpus(4));
    w.start_team_job("a/x", gpus(4));
    assert_eq!([w.nodes_of("a/x"), w.nodes_of("b/x")], [["n1"], ["n2"]]);
}

#[test]
fn guests_see_the_cluster_but_neither_its_setup_nor_other_teams_jobs() {
    let mut w = site(1);
    let preemption = Some(PreemptionSettings {
        by_priority: true,
        minimum_run_time: Some(Duration::default()),
        ..Default::default()
    });
    let cluster = Some(Cluster {
        name: C.into(),
        scheduling_policy: Some(SchedulingPolicy {
            preemption,
            ..SchedulingPolicy::default()
        }),
        ..Cluster::default()
    });
    let update_mask = mask("scheduling_policy");
    w.ok(Kind::UpdateCluster(store::UpdateCluster {
        cluster,
        update_mask,
    }));
    w.start_team_job("a/x", gpus(4));
    let mut urgent = gpus(4);
    urgent.set_scheduling_priority(SchedulingPriority::High);
    w.start_team_job("b/merger", urgent);
    assert!(
        w.attempt("a/x").errors[0]
            .message
            .contains(redact::JOB_TEXT)
    );
    w.report("n1", "a/x", AttemptNodePhase::Cleaned);
    w.plan();

    let rights = w.state.rights("a", false);
    let mut node = w.state.node("nodes/n1").unwrap();
    rights.limit_node(&mut node);
    assert_eq!(node.attempts, [format!("{}#1", redact::JOB)]);
    let seen = format!("{:?} {:?}", w.job("a/x"), w.explain_to("a", "a/x"));
    assert!(!seen.contains("merger"), "{seen}");
    assert!(format!("{:?}", w.explain_to("admin", "a/x")).contains("merger"));

    for (user, sees_setup) in [("w", true), ("a", false)] {
        let mut cluster = w.state.cluster(C).unwrap();
        cluster.node_setup = Some(NodeSetup::default());
        w.state.rights(user, false).limit_cluster(&mut cluster);
        assert_eq!(cluster.node_setup.is_some(), sees_setup);
    }
    let may = |w: &World, need, resource| {
        let rights = w.state.rights("a", false);
        w.state.authorize("a", rights, need, resource).is_ok()
    };
    assert!(may(&w, Need::See, C) && may(&w, Need::See, "nodes/n1"));
    assert!(!may(&w, Need::Role(Role::Reader), W) && !may(&w, Need::Role(Role::Owner), C));
    w.share(C, &[], &["a"]).unwrap();
    assert!(!may(&w, Need::See, C) && !may(&w, Need::See, "nodes/n1"));
}
