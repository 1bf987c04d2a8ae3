//! The borders between workspaces, and between users, as the state draws them.

use prost::Message;
use trainyard_core::State;
use trainyard_core::access::{Need, Rights};
use trainyard_core::levels::Feature;
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{self, C, W, World};

const V: &str = "workspaces/v";

pub(crate) fn grant(role: Role, workspace: &str) -> RoleGrant {
    RoleGrant {
        role: role.into(),
        workspace: workspace.into(),
    }
}

pub(crate) fn user(w: &mut World, name: &str, grants: &[RoleGrant]) {
    w.ok(Kind::CreateUser(store::CreateUser {
        user: Some(User {
            name: format!("users/{name}"),
            grants: grants.to_vec(),
            ..User::default()
        }),
        ..store::CreateUser::default()
    }));
}

pub(crate) fn revoke(w: &mut World, name: &str, grant: &RoleGrant) {
    w.ok(Kind::ChangeRole(store::ChangeRole {
        user: format!("users/{name}"),
        grant: Some(grant.clone()),
        revoke: true,
    }));
}

fn delete(name: &str) -> store::Delete {
    store::Delete {
        name: name.into(),
        ..store::Delete::default()
    }
}

fn workspace(name: &str, bindings: Vec<StorageBinding>) -> Workspace {
    Workspace {
        name: name.into(),
        uid: format!("uid-{name}"),
        storage_bindings: bindings,
        ..Workspace::default()
    }
}

fn create_workspace(w: &mut World, name: &str) {
    w.ok(Kind::CreateWorkspace(store::CreateWorkspace {
        workspace: Some(workspace(name, Vec::new())),
        ..store::CreateWorkspace::default()
    }));
}

fn bound(target: storage_binding::Target) -> Vec<StorageBinding> {
    vec![StorageBinding {
        share: "data".into(),
        target: Some(target),
        ..Default::default()
    }]
}

#[test]
fn losing_the_last_role_makes_no_administrator_while_roles_are_not_enforced() {
    let mut w = World::new(1, 4);
    create_workspace(&mut w, V);
    let all = |state: &State, user| state.rights(user, false) == Rights::All;
    let (reader, in_v) = (grant(Role::Reader, W), grant(Role::Reader, V));
    user(&mut w, "root", &[grant(Role::Administrator, "")]);
    user(&mut w, "never", &[]);
    user(&mut w, "revoked", std::slice::from_ref(&reader));
    user(&mut w, "deleted", std::slice::from_ref(&reader));
    user(&mut w, "of-v", &[in_v]);
    revoke(&mut w, "revoked", &reader);
    w.ok(Kind::DeleteUser(delete("users/deleted")));
    w.ok(Kind::DeleteWorkspace(delete(V)));
    w.sweep(9);
    assert!(w.state.user("users/of-v").unwrap().grants.is_empty());
    let restored = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    for state in [&w.state, &restored] {
        for user in ["revoked", "deleted", "of-v"] {
            assert!(!all(state, user), "{user}");
        }
        // As before there were roles.
        assert!(all(state, "never") && all(state, "unheard"));
    }
    // A recreated user has only their new roles, and trying roles locks no one out.
    user(&mut w, "deleted", &[]);
    assert!(!all(&w.state, "deleted"));
    revoke(&mut w, "root", &grant(Role::Administrator, ""));
    assert!(all(&w.state, "root"));
}

#[test]
fn the_loss_of_all_roles_is_remembered_until_the_user_gets_one() {
    let mut w = World::new(1, 4);
    w.rise();
    let remembered = |w: &World| {
        let snapshot = store::Snapshot::decode(&*w.state.to_snapshot());
        snapshot.unwrap().limited_users
    };
    let reader = grant(Role::Reader, W);
    user(&mut w, "root", &[grant(Role::Administrator, "")]);
    user(&mut w, "ann", std::slice::from_ref(&reader));
    revoke(&mut w, "ann", &reader);
    assert_eq!(remembered(&w), ["users/ann"]);
    w.ok(Kind::ChangeRole(store::ChangeRole {
        user: "users/ann".into(),
        grant: Some(reader.clone()),
        revoke: false,
    }));
    assert_eq!(remembered(&w), [""; 0]);
    w.ok(Kind::DeleteUser(delete("users/ann")));
    assert_eq!(remembered(&w), ["users/ann"]);
    user(&mut w, "ann", std::slice::from_ref(&reader));
    assert_eq!(remembered(&w), [""; 0]);
    revoke(&mut w, "ann", &reader);
    assert!(w.state.rights("ann", false) != Rights::All);
}

#[test]
fn a_first_role_reduces_no_rights_while_roles_are_not_enforced() {
    let mut w = World::new(1, 4);
    let (reader, administrator) = (grant(Role::Reader, W), grant(Role::Administrator, ""));
    let all = |w: &World, user| w.state.rights(user, false) == Rights::All;
    let give = |w: &mut World, user: &str, role: &RoleGrant| {
        w.ok(Kind::ChangeRole(store::ChangeRole {
            user: format!("users/{user}"),
            grant: Some(role.clone()),
            revoke: false,
        }));
    };
    user(&mut w, "old", &[]);
    give(&mut w, "old", &reader);
    assert!(!all(&w, "old"), "as earlier releases apply it");
    let level = Feature::ROLES_ADD.level().number();
    w.ok(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel { level }));
    for name in ["root", "second", "third", "gone"] {
        user(&mut w, name, &[]);
    }
    user(&mut w, "ann", std::slice::from_ref(&reader));
    // What any owner of the workspace may do.
    for name in ["root", "second", "third", "gone", "ann"] {
        give(&mut w, name, &reader);
    }
    revoke(&mut w, "second", &reader);
    assert!(all(&w, "root") && all(&w, "second"));
    assert!(!all(&w, "ann"), "who began with a role has that alone");
    // What takes an administrator.
    give(&mut w, "third", &administrator);
    give(&mut w, "root", &administrator);
    assert!(all(&w, "third"));
    revoke(&mut w, "third", &administrator);
    w.ok(Kind::DeleteUser(delete("users/gone")));
    assert!(!all(&w, "third") && !all(&w, "gone"));
    let restored = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    assert_eq!(restored, w.state);

    let mut enforce = |off| {
        w.ok(Kind::EnforceRoles(store::EnforceRoles {
            administrators: Vec::new(),
            off,
        }));
        ["root", "second"].map(|user| w.state.rights(user, false) == Rights::All)
    };
    assert_eq!(enforce(false), [false, false]);
    assert_eq!(
        enforce(true),
        [false, true],
        "who has no role, and lost none that counted"
    );
    let roles = w.state.rights("root", false);
    assert!(roles.include(Role::Administrator, ""));
}

#[test]
fn a_recreated_user_has_only_their_new_roles() {
    let mut w = World::new(1, 4);
    w.rise();
    let reader = grant(Role::Reader, W);
    user(&mut w, "root", &[]);
    for role in [reader.clone(), grant(Role::Administrator, "")] {
        w.ok(Kind::ChangeRole(store::ChangeRole {
            user: "users/root".into(),
            grant: Some(role),
            revoke: false,
        }));
    }
    w.ok(Kind::DeleteUser(delete("users/root")));
    user(&mut w, "root", &[reader]);
    assert!(w.state.rights("root", false) != Rights::All);
}

#[test]
fn a_user_demoted_to_reader_can_only_cancel_their_own_jobs() {
    let mut w = World::new(1, 4);
    let job = world::job("j");
    w.ok(Kind::CreateJob(store::CreateJob {
        job: Some(Job {
            name: job.clone(),
            uid: "uid-j".into(),
            user: "ann".into(),
            spec: Some(world::spec(1)),
            ..Job::default()
        }),
        ..store::CreateJob::default()
    }));
    w.ok(Kind::EnforceRoles(store::EnforceRoles {
        administrators: vec!["users/root".into()],
        off: false,
    }));
    let may = |role, need| {
        let grants = [grant(role, W)];
        let decided = w.state.authorize("ann", Rights::Roles(&grants), need, &job);
        decided.map_err(|denied| denied.role)
    };
    assert_eq!(may(Role::Reader, Need::EndJob), Ok(()));
    assert_eq!(may(Role::Reader, Need::DeleteJob), Err(Role::Contributor));
    assert_eq!(may(Role::Contributor, Need::DeleteJob), Ok(()));
}

#[test]
fn a_file_server_of_another_workspace_cannot_be_named_anywhere() {
    let mut w = World::new(1, 4);
    create_workspace(&mut w, V);
    let server = format!("{V}/fileServers/f");
    w.ok(Kind::CreateFileServer(store::CreateFileServer {
        file_server: Some(FileServer {
            name: server.clone(),
            kind: Some(file_server::Kind::External(ExternalFileServer {
                address: "10.0.0.9".into(),
                export: "/srv".into(),
                ..ExternalFileServer::default()
            })),
            ..FileServer::default()
        }),
        ..store::CreateFileServer::default()
    }));
    let mut refusals = Vec::new();
    let mut spec = world::spec(1);
    spec.mount_volumes = Some(MountVolumes {
        file_servers: vec![FileServerReference {
            file_server: Some(ResourceId { id: server.clone() }),
            relative_mount_path: "f".into(),
            ..FileServerReference::default()
        }],
        ..MountVolumes::default()
    });
    refusals.push(w.try_job("j", spec, "").unwrap_err());
    let bindings = bound(storage_binding::Target::FileServer(FileServerDirectory {
        file_server: server.clone(),
        ..Default::default()
    }));
    let create = store::CreateWorkspace {
        workspace: Some(workspace("workspaces/u", bindings.clone())),
        ..store::CreateWorkspace::default()
    };
    refusals.push(w.apply(Kind::CreateWorkspace(create)).reply.unwrap_err());
    let update = store::UpdateWorkspace {
        workspace: Some(workspace(W, bindings)),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["storage_bindings".into()],
        }),
    };
    refusals.push(w.apply(Kind::UpdateWorkspace(update)).reply.unwrap_err());
    for refusal in refusals {
        let text = refusal.to_string();
        assert!(text.contains("belongs to another workspace"), "{text}");
    }
    let refused = w.state.storage_places(W, &server, true, &w.time());
    let refused = refused.unwrap_err();
    assert!(refused.to_string().contains("has no storage"), "{refused}");
}

#[test]
fn a_directory_of_the_hosts_is_reached_where_jobs_of_the_workspace_may_run() {
    let mut w = World::new(1, 4);
    create_workspace(&mut w, V);
    w.cluster(&format!("{V}/clusters/c"), 1).unwrap();
    w.hello("n2", 4, "boot-1", vec![]);
    w.plan();
    w.hello("n3", 4, "boot-1", vec![]);
    assert_eq!(w.state.node("nodes/n1").unwrap().cluster, C);
    assert!(w.state.node("nodes/n2").unwrap().cluster.starts_with(V));
    create_workspace(&mut w, "workspaces/u");
    let bindings = bound(storage_binding::Target::HostPath("/srv".into()));
    for name in [W, "workspaces/u"] {
        w.ok(Kind::UpdateWorkspace(store::UpdateWorkspace {
            workspace: Some(workspace(name, bindings.clone())),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["storage_bindings".into()],
            }),
        }));
    }
    let reached = |workspace, everywhere| {
        let places = w
            .state
            .storage_places(workspace, "data", everywhere, &w.time());
        let places = places.map_err(|refusal| refusal.to_string())?;
        Ok::<_, String>(
            places
                .into_iter()
                .map(|place| place.node)
                .collect::<Vec<_>>(),
        )
    };
    assert_eq!(reached(W, false).unwrap(), ["nodes/n1", "nodes/n3"]);
    let all = ["nodes/n1", "nodes/n2", "nodes/n3"];
    assert_eq!(reached(W, true).unwrap(), all);
    // Without a cluster no job gets anywhere.
    let refused = reached("workspaces/u", false).unwrap_err();
    assert!(refused.contains("a directory on the hosts"), "{refused}");
    assert_eq!(reached("workspaces/u", true).unwrap(), all);
    // Nor does one of this workspace to a node that is kept for another, as long as it is.
    let later = |seconds| prost_types::Timestamp {
        seconds: w.time().seconds + seconds,
        ..w.time()
    };
    let (end, over) = (later(3_600), later(3_601));
    w.ok(Kind::ReserveNode(store::ReserveNode {
        node: "nodes/n3".into(),
        reservation: Some(NodeReservation {
            workspace: V.into(),
            end_time: Some(end),
            ..NodeReservation::default()
        }),
        clear_deadline: false,
    }));
    let reached = |now| {
        let places = w.state.storage_places(W, "data", false, &now).unwrap();
        places
            .into_iter()
            .map(|place| place.node)
            .collect::<Vec<_>>()
    };
    assert_eq!(reached(w.time()), ["nodes/n1"]);
    assert_eq!(reached(over), ["nodes/n1", "nodes/n3"]);
}
