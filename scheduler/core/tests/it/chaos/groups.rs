//! Random commands for groups, trusted hosts and memberships.

use trainyard_proto::v1::{GroupKind, Membership};

use super::*;

pub(super) fn command(s: &Step, now: Timestamp) -> Kind {
    let host = format!("n{}", s.c % 2);
    match s.a % 8 {
        0..3 => Kind::ChangeGroupRole(store::ChangeGroupRole {
            group: format!(
                "groups/{}",
                ["unix:g0", "unix:g1", "oidc:g0", "g0"][usize::from(s.b % 4)]
            ),
            grant: Some(RoleGrant {
                role: i32::from(s.c % 5),
                workspace: workspace(s.c),
            }),
            revoke: s.a.is_multiple_of(3),
        }),
        3 | 4 => Kind::TrustHost(store::TrustHost {
            name: format!("trustedHosts/{host}"),
            revoke: s.b.is_multiple_of(4),
        }),
        _ => Kind::RecordMemberships(store::RecordMemberships {
            updates: vec![store::MembershipUpdate {
                user: format!("users/u{}", s.b % 3),
                unix_uid: 1000 + u32::from(s.c % 2),
                keep_jobs: s.c.is_multiple_of(5),
                membership: Some(Membership {
                    kind: [GroupKind::Unix, GroupKind::Oidc][usize::from(s.a % 2)].into(),
                    groups: (0..s.c % 3).map(|number| format!("g{number}")).collect(),
                    expire_time: Some(now),
                    host,
                    grants: Vec::new(),
                }),
            }],
        }),
    }
}
