//! Grants and revokes the roles of users, and turns on their enforcement.

use trainyard_proto::v1::{Role, RoleGrant, User};
use trainyard_shared::names::{UserName, last_segment};
use trainyard_store::v1::{ChangeRole, EnforceRoles};

use crate::apply::context::{Applied, Context, parse, required};
use crate::model::levels::Feature;
use crate::model::outcome::{Refusal, Reply};
use crate::rules::access::{Rights, name_of};
use crate::state::State;

/// Most roles of a user.
pub(super) const MAX_GRANTS: usize = 1_000;

/// One order for the same roles.
pub(in crate::apply) fn sort_grants(grants: &mut Vec<RoleGrant>) {
    grants.sort_by(|a, b| (&a.workspace, a.role).cmp(&(&b.workspace, b.role)));
    grants.dedup();
}

fn is_administrator(user: &User) -> bool {
    let administers = |grant: &RoleGrant| grant.role() == Role::Administrator;
    user.grants.iter().any(administers)
}

pub(in crate::apply) fn last_administrator(user: &str) -> Refusal {
    let text = format!(
        "{user} is the last administrator; first grant the role to another user: trainyard user update -n USER --grant administrator"
    );
    Refusal::precondition(user, text)
}

impl State {
    /// Refuses a role that there is not, or not there.
    pub(in crate::apply) fn check_grant(
        &self,
        user: &str,
        grant: &RoleGrant,
    ) -> Result<(), Refusal> {
        let wrong = |field: &str, text: String| Err(Refusal::invalid_field(user, field, text));
        let role = name_of(grant.role());
        match (grant.role(), grant.workspace.as_str()) {
            (Role::Unspecified, _) => wrong(
                "role",
                "is not a role; use administrator, operator or reader for the site, or owner, contributor or reader for a workspace".to_owned(),
            ),
            (Role::Administrator | Role::Operator, workspace) if !workspace.is_empty() => wrong(
                "workspace",
                format!("{role} is a role for the whole site; leave the workspace out, or choose owner"),
            ),
            (Role::Owner | Role::Contributor, "") => wrong(
                "workspace",
                format!("is missing: {role} is a role in a workspace, such as {role}:WORKSPACE"),
            ),
            (_, "") => Ok(()),
            (_, workspace) if self.workspaces.contains_key(workspace) => Ok(()),
            (_, workspace) => Err(Refusal::not_found(workspace)),
        }
    }

    pub(super) fn is_last_administrator(&self, user: &str) -> bool {
        let active = self
            .access
            .users
            .values()
            .filter(|u| u.suspend_time.is_none());
        let mut administrators = active.filter(|u| is_administrator(u));
        let first = administrators.next();
        first.is_some_and(|first| first.name == user) && administrators.next().is_none()
    }

    /// Records that a user, as they were before the change, loses roles. Otherwise they would count
    /// as never having had one, and so as an administrator while roles are not enforced. The last
    /// administrator is exempt, so that the site is not locked out.
    pub(in crate::apply) fn limit(&mut self, user: &User) {
        if user.grants.is_empty() {
            return;
        }
        if self.is_last_administrator(&user.name) {
            self.access.limited.remove(&user.name);
        } else {
            self.access.limited.insert(user.name.clone());
            self.access.unlimited.remove(&user.name);
        }
    }

    /// Removes that record for a user who has roles again. [`State::limit`] restores it before they
    /// lose them.
    pub(in crate::apply) fn forget_limit(&mut self, user: &User) {
        if !user.grants.is_empty() && self.has_feature(Feature::ROLES_REGAINED) {
            self.access.limited.remove(&user.name);
        }
    }

    /// Refuses to remove the last administrator, because no one could grant roles afterwards.
    pub(in crate::apply) fn check_last_administrator(&self, user: &str) -> Result<(), Refusal> {
        if self.access.enforced && self.is_last_administrator(user) {
            return Err(last_administrator(user));
        }
        Ok(())
    }

    pub(in crate::apply) fn change_role(
        &mut self,
        context: &mut Context,
        command: &ChangeRole,
    ) -> Applied {
        let name = &command.user;
        let wanted = required(&command.grant, "grant")?;
        let mut user = Refusal::if_missing(self.user(name), name)?.clone();
        let has = user.grants.contains(wanted);
        if command.revoke {
            if !has {
                let role = name_of(wanted.role());
                let text = format!(
                    "{name} does not have the role {role} there; run `trainyard user show` to list the user's roles"
                );
                return Err(Refusal::precondition(name, text));
            }
            if wanted.role() == Role::Administrator {
                self.check_last_administrator(name)?;
            }
            // Owners take roles in their workspaces away: that must not take more than was given.
            if wanted.role() == Role::Administrator || !self.access.unlimited.contains(name) {
                self.limit(&user);
            }
            user.grants.retain(|grant| grant != wanted);
            if user.grants.is_empty() {
                self.access.unlimited.remove(name);
            }
        } else if !has {
            self.check_grant(name, wanted)?;
            if user.grants.len() >= MAX_GRANTS {
                let text = format!(
                    "{name} has {MAX_GRANTS} roles, which is the maximum; revoke some first"
                );
                return Err(Refusal::precondition(name, text));
            }
            let id = name.strip_prefix("users/").unwrap_or(name);
            if self.has_feature(Feature::ROLES_ADD) && self.rights(id, false) == Rights::All {
                self.access.unlimited.insert(name.clone());
            }
            user.grants.push(wanted.clone());
            sort_grants(&mut user.grants);
        }
        user.etag = context.etag();
        self.forget_limit(&user);
        self.access.users.insert(name.clone(), user.clone());
        if command.revoke {
            self.hold_jobs_without_role(context, last_segment(name));
        }
        Ok(Reply::User(user))
    }

    pub(in crate::apply) fn enforce_roles(
        &mut self,
        context: &Context,
        command: &EnforceRoles,
    ) -> Applied {
        if command.off {
            self.access.enforced = false;
            return Ok(Reply::None);
        }
        let names = command.administrators.iter();
        let names = names.map(|name| parse::<UserName>(name).map(|name| name.to_string()));
        let names = names.collect::<Result<Vec<_>, _>>()?;
        let exists = !names.is_empty() || self.access.users.values().any(is_administrator);
        if !exists {
            let text = "there is no administrator yet, so no one could grant roles; make a user an administrator first";
            return Err(Refusal::precondition("users", text));
        }
        for name in names {
            let mut user = self.user(&name).cloned().unwrap_or_else(|| User {
                name: name.clone(),
                creation_time: Some(context.now),
                ..User::default()
            });
            if !is_administrator(&user) {
                user.grants.push(RoleGrant {
                    role: Role::Administrator.into(),
                    workspace: String::new(),
                });
                sort_grants(&mut user.grants);
                user.etag = context.etag();
                self.forget_limit(&user);
                self.access.users.insert(name, user);
            }
        }
        self.access.enforced = true;
        // From now on their roles say what they may do, also if this is taken back.
        self.access.unlimited.clear();
        Ok(Reply::None)
    }

    /// Removes the grants of a deleted workspace, so that a new one with its name does not inherit
    /// them.
    pub(in crate::apply) fn forget_grants(&mut self, workspace: &str) {
        self.forget_group_grants(workspace);
        let has = |user: &&User| user.grants.iter().any(|grant| grant.workspace == workspace);
        let users: Vec<User> = self.access.users.values().filter(has).cloned().collect();
        for mut user in users {
            if !self.access.unlimited.contains(&user.name) {
                self.limit(&user);
            }
            user.grants.retain(|grant| grant.workspace != workspace);
            if user.grants.is_empty() {
                self.access.unlimited.remove(&user.name);
            }
            self.forget_limit(&user);
            self.access.users.insert(user.name.clone(), user);
        }
    }
}
