//! Looks up groups and trusted hosts, and finds the roles that a user has through groups.

use std::collections::BTreeSet;
use std::ops::Bound;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Group, GroupKind, HostAccount, Membership, RoleGrant, TrustedHost, User,
};
use trainyard_shared::names::{GroupName, last_segment};

use crate::rules::access::roles::Rights;
use crate::state::State;

/// Most members that a list names for one group.
const MAX_MEMBERS: usize = 1_000;

/// A user's groups of one kind.
pub(crate) fn membership(user: &User, kind: GroupKind) -> Option<&Membership> {
    user.memberships.iter().find(|it| it.kind() == kind)
}

impl State {
    /// At most `limit` groups after the resource name `after`, with their members.
    pub fn groups(&self, after: &str, limit: usize) -> Vec<Group> {
        let from = (Bound::Excluded(after.to_owned()), Bound::Unbounded);
        let groups = self.access.groups.range(from).take(limit);
        let with_members = |group: &Group| Group {
            members: self.members_of(&group.name),
            ..group.clone()
        };
        groups.map(|(_, group)| with_members(group)).collect()
    }

    /// All groups, without their members: finding those reads every user once for each group.
    pub fn groups_without_members(&self) -> impl Iterator<Item = &Group> {
        self.access.groups.values()
    }

    fn members_of(&self, group: &str) -> Vec<String> {
        let Ok(group) = group.parse::<GroupName>() else {
            return Vec::new();
        };
        let members = self.group_members(&group).take(MAX_MEMBERS);
        members
            .map(|it| last_segment(&it.name).to_owned())
            .collect()
    }

    /// The users who were last reported to be in a group.
    pub(crate) fn group_members<'a>(
        &'a self,
        group: &'a GroupName,
    ) -> impl Iterator<Item = &'a User> {
        let (kind, name) = group.parts();
        self.access.users.values().filter(move |user| {
            membership(user, kind).is_some_and(|it| it.groups.iter().any(|it| it == name))
        })
    }

    /// The roles of a group.
    pub fn group_grants(&self, group: &GroupName) -> &[RoleGrant] {
        let group = self.access.groups.get(group.as_str());
        group.map_or(&[], |group| &group.grants)
    }

    /// Whether the group that a directory service calls `name` has a role.
    pub fn group_has_role(&self, kind: GroupKind, name: &str) -> bool {
        GroupName::of(kind, name).is_some_and(|group| !self.group_grants(&group).is_empty())
    }

    /// Whether one of these groups has a role.
    pub fn groups_have_role(&self, kind: GroupKind, names: &[String]) -> bool {
        names.iter().any(|name| self.group_has_role(kind, name))
    }

    /// Names of the Unix groups that have a role.
    pub fn unix_groups(&self) -> Vec<String> {
        let names = self.access.groups.keys();
        let names = names.filter_map(|name| name.strip_prefix("groups/unix:"));
        names.map(str::to_owned).collect()
    }

    /// Those of [`State::unix_groups`] in which no user is recorded.
    pub fn empty_unix_groups(&self) -> Vec<String> {
        let users = self.access.users.values();
        let memberships = users.filter_map(|user| membership(user, GroupKind::Unix));
        let used: BTreeSet<&String> = memberships.flat_map(|known| &known.groups).collect();
        let mut names = self.unix_groups();
        names.retain(|name| !used.contains(name));
        names
    }

    /// The Unix groups with a role in which the user is recorded, and which this report of their
    /// account lacks.
    pub fn lost_unix_groups(&self, account: &HostAccount) -> Vec<String> {
        let user = self.user(&format!("users/{}", account.name));
        let known = user.and_then(|user| membership(user, GroupKind::Unix));
        let earlier = known.into_iter().flat_map(|known| &known.groups);
        let is_lost = |group: &&String| {
            !account.groups.contains(group) && self.group_has_role(GroupKind::Unix, group)
        };
        earlier.filter(is_lost).cloned().collect()
    }

    /// At most `limit` trusted hosts after the resource name `after`.
    pub fn trusted_hosts(&self, after: &str, limit: usize) -> Vec<TrustedHost> {
        let from = (Bound::Excluded(after.to_owned()), Bound::Unbounded);
        let hosts = self.access.trusted_hosts.range(from).take(limit);
        hosts.map(|(_, host)| host.clone()).collect()
    }

    /// The trusted host with this node name.
    pub fn trusted_host(&self, node: &str) -> Option<&TrustedHost> {
        self.access
            .trusted_hosts
            .get(&format!("trustedHosts/{node}"))
    }

    /// What a user may do in a request at this time: [`State::rights`] without the memberships that
    /// have expired.
    pub fn rights_at(&self, user: &str, enforced: bool, now: &Timestamp) -> Rights<'_> {
        match self.rights(user, enforced) {
            Rights::Member(own, memberships, _) => Rights::Member(own, memberships, Some(*now)),
            other => other,
        }
    }
}
