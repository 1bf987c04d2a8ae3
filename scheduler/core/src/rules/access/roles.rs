//! Roles: which user may do what to which resource.
//!
//! Each role includes the permissions of the roles below it, so one comparison decides. A table in
//! the server lists the role that each request needs. Once roles are enforced, a user without a
//! role may do nothing.

use std::fmt;

use prost_types::Timestamp;
use trainyard_proto::v1::{Membership, Role, RoleGrant, User};
use trainyard_shared::names::last_segment;

use crate::model::job::workspace_of;
use crate::model::time;
use crate::state::State;

/// What a call needs of its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// No role: the request is about the caller, or about public information.
    Nothing,
    /// Any role. The response contains only what the caller may read.
    AnyRole,
    /// At least this role for the resource.
    Role(Role),
    /// A contributor. If the request names no workspace, the service chooses and checks one.
    Submit,
    /// A reader of the cluster or node, or of a workspace that the cluster is shared with.
    See,
    /// A reader of the resource. A list across workspaces contains only what the caller may read.
    List,
    /// The job's user while they can read the job, or an owner of its workspace.
    EndJob,
    /// The job's user as a contributor, or an owner of its workspace.
    DeleteJob,
    /// The job's user as a contributor, or an operator. Entering, changing or retrying a job acts
    /// as its user.
    EnterJob,
    /// An owner of the workspace, or an administrator for the roles of the whole site.
    GiveRole,
    /// The user that the resource is or belongs to, or an administrator.
    BeUser,
}

/// What a user may do.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Rights<'a> {
    /// Everything.
    All,
    /// What these roles allow.
    Roles(&'a [RoleGrant]),
    /// What a user's own roles and those of their groups allow. With a time, memberships that have
    /// expired by then do not count.
    Member(&'a [RoleGrant], &'a [Membership], Option<Timestamp>),
    /// The credential of a job, or a token for one workspace: this role in this workspace, and
    /// nothing that concerns the user.
    Workspace(Role, &'a str),
    /// A token for reading: as `Member`, but no role counts for more than a reader's, and nothing
    /// that concerns the user.
    ReadOnly(&'a [RoleGrant], &'a [Membership], Option<Timestamp>),
}

static SITE_READER: [RoleGrant; 1] = [RoleGrant {
    role: Role::Reader as i32,
    workspace: String::new(),
}];

impl<'a> Rights<'a> {
    /// The roles that count, each once. Empty for [`Rights::All`].
    pub fn roles(self) -> Vec<RoleGrant> {
        let mut roles = Vec::new();
        if let Self::Workspace(role, workspace) = self
            && role != Role::Unspecified
        {
            let (role, workspace) = (role.into(), workspace.to_owned());
            roles.push(RoleGrant { role, workspace });
        }
        for mut grant in self.grants().cloned() {
            if matches!(self, Self::ReadOnly(..)) {
                grant.set_role(Role::Reader);
            }
            if !roles.contains(&grant) {
                roles.push(grant);
            }
        }
        roles
    }

    /// These rights, reduced to reading.
    pub(crate) fn read_only(self) -> Self {
        match self {
            Self::All => Self::ReadOnly(&SITE_READER, &[], None),
            Self::Roles(own) => Self::ReadOnly(own, &[], None),
            Self::Member(own, memberships, now) => Self::ReadOnly(own, memberships, now),
            Self::Workspace(role, workspace) => Self::Workspace(role.min(Role::Reader), workspace),
            Self::ReadOnly(..) => self,
        }
    }

    /// The roles of a user and of their groups. Empty for [`Rights::All`] and
    /// [`Rights::Workspace`].
    fn grants(self) -> impl Iterator<Item = &'a RoleGrant> {
        let (own, memberships, now): (&[RoleGrant], &[Membership], _) = match self {
            Self::All | Self::Workspace(..) => (&[], &[], None),
            Self::Roles(own) => (own, &[], None),
            Self::Member(own, memberships, now) | Self::ReadOnly(own, memberships, now) => {
                (own, memberships, now)
            }
        };
        let is_current = move |it: &&Membership| {
            now.is_none_or(|now| it.expire_time.is_some_and(|end| !time::passed(&end, &now)))
        };
        let of_groups = memberships.iter().filter(is_current);
        own.iter().chain(of_groups.flat_map(|it| &it.grants))
    }

    /// Whether the user has at least this role in the workspace, or on the site if that is empty.
    pub fn include(self, role: Role, workspace: &str) -> bool {
        match self {
            Self::All => true,
            Self::Workspace(own, within) => own >= role && within == workspace,
            Self::ReadOnly(..) if role > Role::Reader => false,
            Self::Roles(_) | Self::Member(..) | Self::ReadOnly(..) => self.grants().any(|grant| {
                let counts = grant.workspace.is_empty() || grant.workspace == workspace;
                counts && grant.role() >= role
            }),
        }
    }

    /// Whether the user may read everything.
    pub fn read_all(self) -> bool {
        self.include(Role::Reader, "")
    }

    fn is_any(self) -> bool {
        match self {
            Self::All => true,
            Self::Workspace(role, _) => role != Role::Unspecified,
            Self::Roles(_) | Self::Member(..) | Self::ReadOnly(..) => {
                self.grants().next().is_some()
            }
        }
    }
}

/// A user lacks a role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denied {
    /// The user.
    pub user: String,
    /// What would be enough.
    pub role: Role,
    /// Resource name of the workspace for which it would be; empty: the site.
    pub workspace: String,
    /// Whose job or token it is, if that would be enough as well.
    pub owner: Option<String>,
    /// The resource that the request is about.
    pub resource: String,
    /// Whether a role in any one workspace would be enough.
    pub in_any_workspace: bool,
}

impl std::error::Error for Denied {}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = &self.user;
        // `-` stands for all users.
        if let Some(owner) = self.owner.as_ref().filter(|it| *it != "-") {
            let subject = if self.resource.contains("/jobs/") {
                self.resource.as_str()
            } else {
                "this"
            };
            write!(f, "{subject} belongs to {owner}, and ")?;
        }
        let role = name_of(self.role);
        write!(f, "{user} does not have the role {role}")?;
        if self.in_any_workspace {
            return write!(
                f,
                " in any workspace; an owner of a workspace or an administrator can grant it with `trainyard user update -n {user} --grant {role}:WORKSPACE`"
            );
        }
        if self.workspace.is_empty() {
            // The only role that exists both for the site and for a workspace.
            if self.role == Role::Reader {
                f.write_str(" site-wide (for all workspaces)")?;
            }
            return write!(
                f,
                "; an administrator can grant it with `trainyard user update -n {user} --grant {role}`"
            );
        }
        write!(
            f,
            " in {}; an owner of the workspace or an administrator can grant it with `trainyard user update -n {user} --grant {role}:{}`",
            self.workspace,
            last_segment(&self.workspace)
        )
    }
}

/// A role as people write it.
pub fn name_of(role: Role) -> &'static str {
    match role {
        Role::Unspecified => "none",
        Role::Reader => "reader",
        Role::Contributor => "contributor",
        Role::Owner => "owner",
        Role::Operator => "operator",
        Role::Administrator => "administrator",
    }
}

impl State {
    /// What this user may do. `enforced`: roles count, whatever the log says.
    pub fn rights(&self, user: &str, enforced: bool) -> Rights<'_> {
        let name = format!("users/{user}");
        let access = &self.access;
        let known = access.users.get(&name);
        let grants = known.map_or(&[][..], |user| &user.grants);
        // Users who never had a role, or got their first one while roles were not enforced, keep
        // all rights.
        let is_unlimited = match grants {
            [] => !access.limited.contains(&name),
            _ => access.unlimited.contains(&name),
        };
        if !enforced && !access.enforced && is_unlimited {
            Rights::All
        } else {
            match known.filter(|user| !user.memberships.is_empty()) {
                Some(user) => Rights::Member(grants, &user.memberships, None),
                None => Rights::Roles(grants),
            }
        }
    }

    /// Whether the log says that this user is an administrator, whatever their groups are.
    pub fn is_administrator(&self, user: &str) -> bool {
        let own = self.access.users.get(&format!("users/{user}"));
        own.is_some_and(|user| Rights::Roles(&user.grants).include(Role::Administrator, ""))
    }

    /// Resource names of the first administrators that the log has.
    pub fn administrators(&self, limit: usize) -> Vec<String> {
        let users = self.access.users.values();
        let administers = |user: &&User| {
            let mut grants = user.grants.iter();
            grants.any(|grant| grant.role() == Role::Administrator)
        };
        let names = users.filter(administers).map(|user| user.name.clone());
        names.take(limit).collect()
    }

    /// Whether users without a role are denied everything.
    pub fn roles_are_enforced(&self) -> bool {
        self.access.enforced
    }

    /// The workspace whose roles count for a resource; empty: none but the site's. A node is read
    /// by those who read its cluster.
    pub fn workspace_for<'a>(&'a self, resource: &'a str) -> &'a str {
        if resource.starts_with("workspaces/") {
            return workspace_of(resource);
        }
        let node = self.nodes.get(resource);
        match node.map_or("", |node| node.cluster.as_str()) {
            "" => "",
            cluster => workspace_of(cluster),
        }
    }

    /// Whether a user with these rights may see the resource in a list or a watch.
    pub fn shows(&self, rights: Rights<'_>, user: &str, resource: &str) -> bool {
        rights.read_all()
            || match resource.strip_prefix("users/") {
                Some(named) => named.split('/').next() == Some(user),
                None => match self.workspace_for(resource) {
                    // Node classes only describe hardware.
                    "" => resource.starts_with("nodeClasses/") && rights.is_any(),
                    workspace => rights.include(Role::Reader, workspace),
                },
            }
    }

    /// Decides whether `user`, who has these rights, may make a call that needs this for the
    /// resource.
    ///
    /// # Errors
    /// What is missing, and who can give it.
    pub fn authorize(
        &self,
        user: &str,
        rights: Rights<'_>,
        need: Need,
        resource: &str,
    ) -> Result<(), Denied> {
        let denied = |role, workspace: &str, owner: Option<&str>| {
            Err(Denied {
                user: user.to_owned(),
                role,
                workspace: workspace.to_owned(),
                owner: owner.map(str::to_owned),
                resource: resource.to_owned(),
                in_any_workspace: false,
            })
        };
        let role = |role, workspace: &str| {
            if rights.include(role, workspace) {
                Ok(())
            } else {
                denied(role, workspace, None)
            }
        };
        let any = || {
            if rights.is_any() {
                Ok(())
            } else {
                denied(Role::Reader, "", None).map_err(|denied| Denied {
                    in_any_workspace: true,
                    ..denied
                })
            }
        };
        match need {
            Need::Nothing => Ok(()),
            Need::AnyRole => any(),
            Need::Submit if resource.is_empty() => any(),
            Need::Submit => role(Role::Contributor, self.workspace_for(resource)),
            Need::Role(needed) => {
                // A role in a workspace gives no rights on the site.
                let workspace = match needed {
                    Role::Operator | Role::Administrator => "",
                    _ => self.workspace_for(resource),
                };
                role(needed, workspace)
            }
            Need::See if self.is_shared_with_reader(rights, resource) => Ok(()),
            Need::See => role(Role::Reader, self.workspace_for(resource)),
            Need::List => match self.workspace_for(resource) {
                "" | "workspaces/-" => any(),
                workspace => role(Role::Reader, workspace),
            },
            Need::EndJob | Need::DeleteJob | Need::EnterJob => {
                let workspace = self.workspace_for(resource);
                let (for_any_job, scope) = match need {
                    Need::EnterJob => (Role::Operator, ""),
                    _ => (Role::Owner, workspace),
                };
                if rights.include(for_any_job, scope) {
                    return Ok(());
                }
                role(Role::Reader, workspace)?;
                match self.jobs.lean(resource) {
                    // The answer says that there is none.
                    None => role(Role::Contributor, workspace),
                    Some(job) if self.is_orphan(&job) => {
                        let owner = format!("the deleted user {}", job.user);
                        denied(for_any_job, scope, Some(&owner))
                    }
                    Some(job) if job.user != user => denied(for_any_job, scope, Some(&job.user)),
                    // Users who have become readers can still stop their jobs.
                    Some(_) if need == Need::EndJob => Ok(()),
                    Some(_) => role(Role::Contributor, workspace),
                }
            }
            Need::GiveRole => match resource {
                "" => role(Role::Administrator, ""),
                workspace => role(Role::Owner, workspace),
            },
            Need::BeUser => {
                let owner = resource.split('/').nth(1).unwrap_or_default();
                let is_user = owner == user
                    && !matches!(rights, Rights::Workspace(..) | Rights::ReadOnly(..));
                if is_user || rights.include(Role::Administrator, "") {
                    return Ok(());
                }
                denied(Role::Administrator, "", Some(owner))
            }
        }
    }
}
