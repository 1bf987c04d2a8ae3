//! Names of groups and of trusted hosts.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use trainyard_proto::v1::GroupKind;

use super::{NameError, check_node_id, id_error, last_segment, shorten, split};

/// Longest name of a group without its prefix, in bytes.
const MAX_GROUP_LEN: usize = 255;
const PREFIX_RULE: &str =
    "write unix:NAME for a Unix group, or oidc:NAME for a group of the OpenID provider";
const GROUP_RULE: &str = "use a name of 1 to 255 bytes without control characters";
const KINDS: [(GroupKind, &str); 2] = [(GroupKind::Unix, "unix:"), (GroupKind::Oidc, "oidc:")];

name_type!(
    /// `groups/unix:NAME` or `groups/oidc:NAME`. Directory services choose the name, so it may
    /// contain spaces and slashes.
    GroupName,
    "group",
    "groups/unix:NAME or groups/oidc:NAME"
);
name_type!(
    /// `trustedHosts/NODE`, a host whose agent may identify users by their uid.
    TrustedHostName,
    "trusted host",
    "trustedHosts/NODE"
);

impl GroupName {
    /// The group of this id, such as `unix:vision`.
    pub fn new(id: &str) -> Result<Self, NameError> {
        let name = KINDS.iter().find_map(|(_, prefix)| id.strip_prefix(prefix));
        let name = name.ok_or_else(|| id_error("group", id, PREFIX_RULE))?;
        if name.is_empty() || name.len() > MAX_GROUP_LEN || name.contains(char::is_control) {
            return Err(id_error("group", id, GROUP_RULE));
        }
        Ok(Self(format!("groups/{id}")))
    }

    /// The group that a directory service of this kind calls `name`. `None`: no group can have that
    /// name.
    #[must_use]
    pub fn of(kind: GroupKind, name: &str) -> Option<Self> {
        let (_, prefix) = KINDS.iter().find(|(known, _)| *known == kind)?;
        Self::new(&format!("{prefix}{name}")).ok()
    }

    /// The name without `groups/`.
    #[must_use]
    pub fn id(&self) -> &str {
        self.0.strip_prefix("groups/").unwrap_or_default()
    }

    /// The kind, and the name in the directory service.
    #[must_use]
    pub fn parts(&self) -> (GroupKind, &str) {
        let mut kinds = KINDS.iter();
        let parts = kinds.find_map(|(kind, prefix)| Some((*kind, self.id().strip_prefix(prefix)?)));
        parts.unwrap_or_default()
    }
}

impl FromStr for GroupName {
    type Err = NameError;

    fn from_str(name: &str) -> Result<Self, NameError> {
        let id = name.strip_prefix("groups/");
        Self::new(id.ok_or_else(|| Self::shape_error(name))?)
    }
}

top_level!(TrustedHostName, "trustedHosts", check_node_id);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_provider_cannot_name_a_unix_group() {
        let claimed = GroupName::of(GroupKind::Oidc, "unix:vision").unwrap();
        assert_eq!(claimed.parts(), (GroupKind::Oidc, "unix:vision"));
        assert_ne!(Some(claimed), GroupName::of(GroupKind::Unix, "vision"));
        let nested: GroupName = "groups/oidc:/staff/ml team".parse().unwrap();
        assert_eq!(nested.id(), "oidc:/staff/ml team");
        for wrong in ["vision", "unix:", "ldap:vision", "UNIX:a", "unix:a\nb"] {
            assert!(GroupName::new(wrong).is_err(), "{wrong}");
        }
    }
}
