//! Which feature level the releases of the schedulers allow, and the refusal of a command that
//! needs a higher one.

use trainyard_store::v1::Command;
use trainyard_store::v1::command::Kind;

use super::Level;
use crate::model::outcome::{Refusal, RefusalKind};

/// What the leader knows of the release of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRelease {
    /// Its resource name, such as `members/3`.
    pub member: String,
    /// Such as `0.2.0`; empty if it has not connected.
    pub version: String,
    /// The highest level that it supports; `None` while it is unreachable.
    pub knows: Option<Level>,
}

/// The level to which the installation can be raised now, if any.
pub fn next(group: Level, members: &[MemberRelease]) -> Option<Level> {
    let known: Option<Vec<Level>> = members.iter().map(|member| member.knows).collect();
    known?
        .into_iter()
        .min_by_key(|level| level.0)
        .filter(|lowest| !group.supports(*lowest))
}

/// Refuses a command above the installation's level, and names the member that prevents a raise.
/// The rise to the floor waits for no one, because members below it are refused.
pub fn admit(command: &Command, group: Level, members: &[MemberRelease]) -> Result<(), Refusal> {
    let needed = Level::new(command.format);
    let raises = matches!(command.kind, Some(Kind::RaiseFeatureLevel(_)));
    let reachable = next(group, members).unwrap_or_default().max(Level::FLOOR);
    if group.supports(needed) || raises && reachable.supports(needed) {
        return Ok(());
    }
    let behind = members
        .iter()
        .find(|member| member.knows.is_none_or(|level| !level.supports(needed)));
    let (resource, why) = match behind {
        None => (
            "members",
            "every scheduler now supports it, and the level is about to be raised: try again in a moment"
                .to_owned(),
        ),
        Some(MemberRelease {
            member,
            knows: None,
            ..
        }) => (
            member.as_str(),
            format!(
                "{member} is unreachable, so its release is unknown: start it with this release, or remove it from the installation"
            ),
        ),
        Some(MemberRelease {
            member,
            version,
            knows: Some(level),
        }) => {
            let why = format!(
                "{member} runs {version}, which supports levels up to {}: upgrade it, or remove its TRAINYARD_SCHEDULER_MAX_FEATURE_LEVEL if that is set",
                level.0
            );
            (member.as_str(), why)
        }
    };
    let mut refusal = Refusal::new(
        RefusalKind::FeatureLevel,
        resource,
        format!(
            "this needs {needed}, and the schedulers are at {}; {why}",
            group.0
        ),
    );
    refusal.facts = vec![
        ("neededLevel", needed.0.to_string()),
        ("groupLevel", group.0.to_string()),
    ];
    Err(refusal)
}
