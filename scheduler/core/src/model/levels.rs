//! Feature levels: which release understands which command.
//!
//! Schedulers are upgraded one at a time, so two releases apply the same log. Their states must
//! never differ, so a command is written only when every scheduler understands it. The
//! installation's level is part of the state: a command raises it once every scheduler supports the
//! next level, and it never decreases. Commands and snapshots carry the level that their reader
//! must support in `format`.
//!
//! Only the levels from [`Level::FLOOR`] to [`Level::NEWEST`] run. Lower levels only replay: a
//! leader raises such a state before it does anything else.
//!
//! To add a kind of command, a field that changes what a command does, or new behaviour for an
//! existing command: name a [`Feature`] of the unreleased level, and use it in `fields` or with
//! [`Level::has`]. The meaning of a level must never change.

mod features;
mod fields;
mod members;

use std::fmt;

use prost_types::Timestamp;
use trainyard_proto::v1::Hello;
use trainyard_shared::rpc::FEATURE_LEVEL;
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{Caller, Command};

pub use self::features::Feature;
pub use self::members::{MemberRelease, admit, next};

/// A feature level. It has no `<` or `>`, so that code names the feature that it depends on: see
/// [`Level::has`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Level(u32);

impl Level {
    /// The level of an empty state, and of releases from before feature levels.
    pub const LOWEST: Self = Self(1);
    /// The lowest level at which this release runs: that of the last release.
    pub const FLOOR: Self = Self(21);
    /// The highest level that this release supports.
    pub const NEWEST: Self = Self(FEATURE_LEVEL);

    /// 0, which releases from before feature levels report, is the lowest level.
    pub fn new(number: u32) -> Self {
        Self(number).max(Self::LOWEST)
    }

    /// The number that is stored and sent.
    pub fn number(self) -> u32 {
        self.0
    }

    /// Whether the feature may be used at this level.
    pub fn has(self, feature: Feature) -> bool {
        self.supports(feature.level())
    }

    /// Whether a reader of this level understands a command, a snapshot or a data directory that
    /// carries the level `needed`.
    pub fn supports(self, needed: Level) -> bool {
        self.0 >= needed.0
    }

    /// The higher of two levels.
    #[must_use]
    pub fn max(self, other: Level) -> Level {
        Self(self.0.max(other.0))
    }
}

impl Feature {
    /// The level that introduced this feature.
    pub fn level(self) -> Level {
        Level(self.0)
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::LOWEST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "feature level {}", self.0)
    }
}

/// The level that a scheduler must support to apply this command.
pub fn level_of(kind: &Kind) -> Level {
    let features = fields::features_of(kind);
    let level = features.map(Feature::level).fold(Level::FLOOR, Level::max);
    match kind {
        // A scheduler that applies this must understand the commands that follow.
        Kind::RaiseFeatureLevel(raise) => level.max(Level(raise.level)),
        _ => level,
    }
}

/// Takes out of a node's inventory what the site cannot store yet. Returns whether there was any.
pub fn strip_inventory(hello: &mut Hello, level: Level) -> bool {
    let inventory = hello.inventory.as_mut();
    let limited = inventory.filter(|_| !level.has(Feature::AGENT_LEVELS));
    limited.is_some_and(|agent| std::mem::take(&mut agent.feature_level) > 0)
}

/// A command as it is written to the log.
pub fn command(kind: Kind, time: Timestamp) -> Command {
    Command {
        format: level_of(&kind).number(),
        time: Some(time),
        caller: None,
        kind: Some(kind),
        request_id: String::new(),
    }
}

/// Adds the user who requested the command.
pub fn asked_by(caller: Caller, mut command: Command) -> Command {
    command.caller = Some(caller);
    command
}

/// Adds the client's request ID to a command that removes something.
pub fn with_request_id(mut command: Command, id: &str) -> Command {
    if command.kind.as_ref().and_then(super::removal::of).is_some() {
        id.clone_into(&mut command.request_id);
    }
    command
}

#[cfg(test)]
mod tests;
