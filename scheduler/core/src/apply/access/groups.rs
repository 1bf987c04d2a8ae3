//! Changes the roles of groups, the trusted hosts, and the groups of users.
//!
//! Each membership stores the roles of its groups, so that a request needs no lookup. Every change
//! here keeps them up to date.

use trainyard_proto::v1::{Group, GroupKind, Membership, Role, RoleGrant, TrustedHost, User};
use trainyard_shared::names::{GroupName, TrustedHostName, UserName, last_segment};
use trainyard_store::v1::{ChangeGroupRole, MembershipUpdate, RecordMemberships, TrustHost};

use crate::apply::access::roles::{MAX_GRANTS, sort_grants};
use crate::apply::context::{Applied, Context, parse, required};
use crate::model::levels::Feature;
use crate::model::outcome::{Refusal, Reply};
use crate::rules::access::groups::membership;
use crate::rules::access::name_of;
use crate::rules::access::vouching::MAX_GROUPS;
use crate::state::State;

/// Most groups with a role, and most trusted hosts.
const MAX_ENTRIES: usize = 10_000;
/// An owner gives no role to a further group once this many have one in the workspace, in all of
/// the owner's workspaces, or in the site.
const MAX_IN_WORKSPACE: usize = 100;
const MAX_OF_OWNER: usize = 500;
const MAX_OF_ALL_OWNERS: usize = 9_000;

impl State {
    pub(in crate::apply) fn change_group_role(
        &mut self,
        context: &mut Context,
        command: &ChangeGroupRole,
    ) -> Applied {
        let group = parse::<GroupName>(&command.group)?;
        let name = group.as_str();
        let wanted = required(&command.grant, "grant")?;
        let mut grants = self.group_grants(&group).to_vec();
        match (command.revoke, grants.contains(wanted)) {
            (true, true) => grants.retain(|grant| grant != wanted),
            (true, false) => {
                let role = name_of(wanted.role());
                let text = format!(
                    "{name} does not have the role {role} there; run `trainyard group list` to list the roles of groups"
                );
                return Err(Refusal::precondition(name, text));
            }
            (false, true) => return Ok(Reply::None),
            (false, false) => {
                self.check_grant(name, wanted)?;
                if grants.iter().all(|own| own.workspace != wanted.workspace) {
                    self.check_owner_limits(&context.user, name, &wanted.workspace)?;
                }
                let is_full = grants.is_empty() && self.access.groups.len() >= MAX_ENTRIES;
                if is_full || grants.len() >= MAX_GRANTS {
                    let text = format!(
                        "at most {MAX_ENTRIES} groups can have roles, and at most {MAX_GRANTS} each; revoke some first"
                    );
                    return Err(Refusal::precondition(name, text));
                }
                grants.push(wanted.clone());
                sort_grants(&mut grants);
            }
        }
        let members = self.set_group_grants(&group, grants);
        if command.revoke {
            let members: Vec<&str> = members.iter().map(|it| last_segment(it)).collect();
            self.hold_jobs_of_users_without_role(context, &members);
        }
        Ok(Reply::None)
    }

    /// Keeps owners from filling the site's table of groups. Operators and administrators can use
    /// all of it.
    fn check_owner_limits(&self, user: &str, group: &str, workspace: &str) -> Result<(), Refusal> {
        let rights = self.rights(user, false);
        if !self.level.has(Feature::GROUP_LIMITS)
            || user.is_empty()
            || rights.include(Role::Operator, "")
        {
            return Ok(());
        }
        let count = |counts: &dyn Fn(&str) -> bool| {
            let has_role = |group: &&Group| group.grants.iter().any(|own| counts(&own.workspace));
            self.access.groups.values().filter(has_role).count()
        };
        let (limit, place) = if count(&|other| other == workspace) >= MAX_IN_WORKSPACE {
            (MAX_IN_WORKSPACE, workspace.to_owned())
        } else if count(&|other| rights.include(Role::Owner, other)) >= MAX_OF_OWNER {
            (MAX_OF_OWNER, format!("the workspaces that {user} owns"))
        } else if self.access.groups.len() >= MAX_OF_ALL_OWNERS {
            (MAX_OF_ALL_OWNERS, "the site".to_owned())
        } else {
            return Ok(());
        };
        let text = format!(
            "an owner can give roles to at most {limit} groups in {place}; revoke the roles of some groups, or ask an administrator to grant this one"
        );
        Err(Refusal::precondition(group, text))
    }

    /// Returns the resource names of the group's members.
    fn set_group_grants(&mut self, group: &GroupName, grants: Vec<RoleGrant>) -> Vec<String> {
        let name = group.to_string();
        if grants.is_empty() {
            self.access.groups.remove(&name);
        } else {
            let group = Group {
                name: name.clone(),
                grants,
                members: Vec::new(),
            };
            self.access.groups.insert(name, group);
        }
        let members: Vec<User> = self.group_members(group).cloned().collect();
        let names = members.iter().map(|user| user.name.clone()).collect();
        for mut user in members {
            for membership in &mut user.memberships {
                membership.grants = self.grants_of(membership);
            }
            self.access.users.insert(user.name.clone(), user);
        }
        names
    }

    fn grants_of(&self, membership: &Membership) -> Vec<RoleGrant> {
        let names = membership.groups.iter();
        let groups = names.filter_map(|name| GroupName::of(membership.kind(), name));
        let mut grants = groups
            .flat_map(|group| self.group_grants(&group).to_vec())
            .collect();
        sort_grants(&mut grants);
        grants
    }

    /// Removes the roles that groups have in a deleted workspace.
    pub(in crate::apply) fn forget_group_grants(&mut self, workspace: &str) {
        let has = |group: &&Group| group.grants.iter().any(|it| it.workspace == workspace);
        let groups: Vec<Group> = self.access.groups.values().filter(has).cloned().collect();
        for mut group in groups {
            group.grants.retain(|grant| grant.workspace != workspace);
            if let Ok(name) = group.name.parse() {
                self.set_group_grants(&name, group.grants);
            }
        }
    }

    pub(in crate::apply) fn trust_host(
        &mut self,
        context: &mut Context,
        command: &TrustHost,
    ) -> Applied {
        let host = parse::<TrustedHostName>(&command.name)?;
        let name = host.as_str();
        if command.revoke {
            let removed = self.access.trusted_hosts.remove(name);
            removed.ok_or_else(|| Refusal::not_found(name))?;
            self.forget_reports_of(context, host.id());
            return Ok(Reply::None);
        }
        if self.access.trusted_hosts.contains_key(name) {
            return Ok(Reply::None);
        }
        if self.access.trusted_hosts.len() >= MAX_ENTRIES {
            let text =
                format!("{MAX_ENTRIES} hosts are trusted, which is the maximum; remove some first");
            return Err(Refusal::precondition(name, text));
        }
        let trusted = TrustedHost {
            name: name.to_owned(),
            creation_time: Some(context.now),
        };
        self.access.trusted_hosts.insert(name.to_owned(), trusted);
        Ok(Reply::None)
    }

    /// Another trusted host can report these users again, so their jobs stay as they are.
    fn forget_reports_of(&mut self, context: &mut Context, host: &str) {
        let reported =
            |user: &&User| membership(user, GroupKind::Unix).is_some_and(|it| it.host == host);
        let users = self.access.users.values().filter(reported);
        let users: Vec<String> = users.map(|user| user.name.clone()).collect();
        for user in users {
            let none = Membership {
                kind: GroupKind::Unix.into(),
                ..Membership::default()
            };
            self.set_membership(context, &user, none, true);
        }
    }

    pub(in crate::apply) fn record_memberships(
        &mut self,
        context: &mut Context,
        command: &RecordMemberships,
    ) -> Applied {
        for update in &command.updates {
            self.record_membership(context, update);
        }
        Ok(Reply::None)
    }

    fn record_membership(&mut self, context: &mut Context, update: &MembershipUpdate) {
        let (Ok(name), Some(membership)) = (update.user.parse::<UserName>(), &update.membership)
        else {
            return;
        };
        let known = self.user(name.as_str());
        let is_valid = match membership.kind() {
            GroupKind::Unspecified => false,
            GroupKind::Oidc => true,
            GroupKind::Unix => {
                self.trusted_host(&membership.host).is_some()
                    && known.is_none_or(|user| [0, update.unix_uid].contains(&user.unix_uid))
            }
        };
        if !is_valid || known.is_none() && self.access.deleted.contains_key(name.id()) {
            return;
        }
        let mut user = known.cloned().unwrap_or_else(|| User {
            name: name.to_string(),
            creation_time: Some(context.now),
            ..User::default()
        });
        if membership.kind() == GroupKind::Unix {
            user.unix_uid = update.unix_uid;
        }
        // The user must not become an administrator if enforcement is turned off.
        if user.grants.is_empty() && self.access.enforced {
            self.access.limited.insert(name.to_string());
        }
        self.access.users.insert(name.to_string(), user);
        self.set_membership(context, name.as_str(), membership.clone(), update.keep_jobs);
    }

    /// Replaces an existing user's groups of one kind. Unless `keep_jobs` is set, holds the queued
    /// jobs that the user could no longer create.
    pub(in crate::apply) fn set_membership(
        &mut self,
        context: &mut Context,
        name: &str,
        mut new: Membership,
        keep_jobs: bool,
    ) {
        let Some(mut user) = self.user(name).cloned() else {
            return;
        };
        let kind = new.kind();
        new.groups.retain(|it| GroupName::of(kind, it).is_some());
        new.groups
            .sort_by_cached_key(|it| (!self.group_has_role(kind, it), it.clone()));
        new.groups.dedup();
        new.groups.truncate(MAX_GROUPS);
        new.groups.sort();
        new.grants = self.grants_of(&new);
        let old = membership(&user, kind);
        let loses_role =
            old.is_some_and(|old| old.grants.iter().any(|it| !new.grants.contains(it)));
        // A renewal must not fail an administrator's update.
        if old.is_none_or(|old| old.groups != new.groups) {
            user.etag = context.etag();
        }
        user.memberships.retain(|it| it.kind() != kind);
        user.memberships.push(new);
        user.memberships.sort_by_key(|it| it.kind);
        self.access.users.insert(name.to_owned(), user);
        if loses_role && !keep_jobs {
            self.hold_jobs_without_role(context, last_segment(name));
        }
    }

    /// Refuses a join under the name of a trusted host, except the first one with an
    /// administrator's token: the new host could act as any user.
    pub(in crate::apply) fn check_trusted_name(
        &self,
        holder: &str,
        token_user: &str,
    ) -> Result<(), Refusal> {
        let id = holder.strip_prefix("node/");
        let Some(id) = id.filter(|id| self.trusted_host(id).is_some()) else {
            return Ok(());
        };
        let is_first = !self.certificates.issued.contains_key(holder)
            && self.node(&format!("nodes/{id}")).is_none();
        if is_first && (token_user.is_empty() || self.is_administrator(token_user)) {
            return Ok(());
        }
        let text = format!(
            "{id} is a trusted host: choose another name with --node, or ask an administrator to run `trainyard trusted-host remove -n \
             {id}` before this join and to add the host again afterwards"
        );
        Err(Refusal::precondition(&format!("trustedHosts/{id}"), text))
    }
}
