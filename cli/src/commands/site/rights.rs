//! Checks in advance that the caller may send every request, and that no one is locked out
//! afterwards.
//!
//! The schedulers check each request again. This only keeps a file from being applied halfway.

use trainyard_proto::v1::{
    GroupKind, Role, RoleGrant, SiteFile, Workspace, image_binding, storage_binding,
};
use trainyard_shared::job::bindings;
use trainyard_shared::job::image::Reference;
use trainyard_shared::names::last_segment;

use super::current::Current;
use super::kinds::{Kind, find, workspace_of};
use super::merge::Merged;
use super::references::{mounts, shares};
use super::roles;
use super::steps::{Deleted, Request, Step};

const ADMINISTRATOR: &str = "administrator";

pub(super) fn check(merged: &mut Merged, current: &Current, steps: &[Step]) {
    // A resource that the caller may not create gets one error, and none for its later steps.
    let mut refused: Vec<&str> = Vec::new();
    for step in steps {
        let mut keys: Vec<&str> = step.changes.iter().map(|it| it.top()).collect();
        keys.dedup();
        if step.action() != "update" {
            let is_host = matches!(step.request, Request::Trust);
            keys = vec![if is_host { "" } else { "name" }];
        }
        for key in keys {
            let (role, workspace) = needed(step, key, &merged.before);
            if current.may(role, workspace) || refused.contains(&step.resource.as_str()) {
                continue;
            }
            if step.action() == "create" {
                refused.push(&step.resource);
            }
            let role = roles::texts(&[RoleGrant {
                role: role.into(),
                workspace: workspace.to_owned(),
            }]);
            let message = format!(
                "you need the role {} to {} this; ask an administrator for the role, or to apply the file",
                role.concat(),
                step.action()
            );
            merged.report.error(&step.resource, key, message);
        }
    }
    check_lockout(merged, current);
}

/// The role that changing this key needs, and its workspace.
fn needed<'a>(step: &'a Step, key: &str, before: &SiteFile) -> (Role, &'a str) {
    let workspace = step.resource.split('/').nth(1).unwrap_or_default();
    let old = find(&before.workspaces, workspace);
    let is_for_owners = match &step.request {
        Request::Grant(grant) | Request::Revoke(grant) if !grant.workspace.is_empty() => {
            return (Role::Owner, last_segment(&grant.workspace));
        }
        Request::Grant(_)
        | Request::Revoke(_)
        | Request::CreateUser(_)
        | Request::UpdateUser(_)
        | Request::Trust
        | Request::UpdateSlurmConfig(_)
        | Request::Delete(Deleted::User | Deleted::TrustedHost) => {
            return (Role::Administrator, "");
        }
        Request::UpdateWorkspace(new) => old.is_some_and(|old| match key {
            "tags" | "retention" | "defaultStorage" | "defaultCluster" => true,
            "storageBindings" => {
                !adds_operator_storage(old, new) && !redirects_setup(before, old, new)
            }
            "imageBindings" => !adds_image_file(old, new),
            _ => false,
        }),
        Request::UpdateCluster(_) => key != "idleGpuPolicy",
        Request::Share { add, .. } => add.is_empty() || old.is_some_and(|it| !it.allow_root),
        _ => false,
    };
    if is_for_owners {
        (Role::Owner, workspace)
    } else {
        (Role::Operator, "")
    }
}

fn adds_operator_storage(old: &Workspace, new: &Workspace) -> bool {
    new.storage_bindings.iter().any(|binding| {
        matches!(binding.target, Some(storage_binding::Target::HostPath(_)))
            && old
                .storage_bindings
                .iter()
                .all(|it| it.target != binding.target)
            || matches!(binding.target, Some(storage_binding::Target::Remote(_)))
                && !old.storage_bindings.contains(binding)
    })
}

fn adds_image_file(old: &Workspace, new: &Workspace) -> bool {
    new.image_bindings.iter().any(|binding| {
        let Some(image_binding::Target::OtherImage(image)) = &binding.target else {
            return false;
        };
        Reference::parse(image.strip_prefix("docker://").unwrap_or(image)).is_err()
            && old
                .image_bindings
                .iter()
                .all(|it| it.target != binding.target)
    })
}

/// Whether a setup task, which runs as root, would find other storage under its mounts.
fn redirects_setup(before: &SiteFile, old: &Workspace, new: &Workspace) -> bool {
    let own = before
        .clusters
        .iter()
        .filter(|it| workspace_of(&it.name) == old.name);
    let with_task = own.filter(|it| {
        it.node_setup
            .as_ref()
            .is_some_and(|it| it.setup_task.is_some())
    });
    with_task
        .filter_map(mounts)
        .flat_map(shares)
        .any(|(_, (account, share))| {
            let [old, new] =
                [old, new].map(|it| bindings::bind(it, account, share).map(|it| &it.target));
            old != new
        })
}

/// The caller's user and groups, each with its resource name and roles.
fn sources<'a>(site: &'a SiteFile, current: &Current) -> Vec<(String, &'a [String])> {
    let user = find(&site.users, current.caller_id());
    let mut found: Vec<_> = user
        .map(|it| (it.resource(), &it.roles[..]))
        .into_iter()
        .collect();
    for membership in &current.caller.memberships {
        let kind = match membership.kind() {
            GroupKind::Oidc => "oidc",
            _ => "unix",
        };
        let groups = membership.groups.iter();
        let groups = groups.filter_map(|name| find(&site.groups, &format!("{kind}:{name}")));
        found.extend(groups.map(|it| (it.resource(), &it.roles[..])));
    }
    found
}

fn check_lockout(merged: &mut Merged, current: &Current) {
    let Merged {
        before,
        after,
        report,
    } = merged;
    let left = sources(after, current);
    let left: Vec<RoleGrant> = left
        .iter()
        .flat_map(|(_, list)| roles::grants(list))
        .collect();
    let mut is_reported = false;
    for (resource, list) in sources(before, current) {
        for grant in roles::grants(list).filter(|it| it.role() >= Role::Owner) {
            if !roles::include(&left, grant.role(), last_segment(&grant.workspace)) {
                let role = roles::texts(&[grant]).concat();
                let message = format!(
                    "you would lose your own role {role}; keep it, or have another administrator apply the file"
                );
                report.error(&resource, "roles", message);
                is_reported = true;
            }
        }
    }
    let administrator = |site: &SiteFile| {
        let mut users = site.users.iter();
        users
            .find(|it| it.roles.iter().any(|role| role == ADMINISTRATOR))
            .map(Kind::resource)
    };
    if let (Some(last), None, false) = (administrator(before), administrator(after), is_reported) {
        let message =
            "no user would have the role administrator any more; keep it for at least one user";
        report.error(&last, "roles", message);
    }
    for membership in &current.caller.memberships {
        let host = last_segment(&membership.host).to_owned();
        if before.trusted_hosts.contains(&host) && !after.trusted_hosts.contains(&host) {
            let message = "you signed in on this host and could be locked out; keep it, or use `trainyard trusted-host remove`";
            report.error(&format!("trustedHosts/{host}"), "", message);
        }
    }
}
