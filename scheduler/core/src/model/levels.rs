//! Feature levels: which release understands which command.
//!
//! Schedulers are upgraded one at a time, so two releases apply the same log. Their states must
//! never differ, so a command is written only when every scheduler understands it. Each release
//! supports the levels up to [`Level::NEWEST`]. The installation's level is part of the state: a
//! command raises it once every scheduler supports the next level, and it never decreases. Commands
//! and snapshots carry the level that their reader must support in `format`, which releases from
//! before feature levels check as well.
//!
//! To add a kind of command, a field that changes what a command does, or new behaviour for an
//! existing command: raise [`Level::NEWEST`] (once per release), name a [`Feature`] of that level,
//! and use it in `kinds`, `fields` or `new_jobs`, or with [`Level::has`]. The meaning of a level
//! must never change.

mod features;
mod fields;
mod kinds;
mod members;
mod new_jobs;
mod paths;
mod replay;
mod user_limits;

use std::fmt;

use prost_types::Timestamp;
use trainyard_proto::v1::{Hello, Job};
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{Caller, Command};

pub use self::features::Feature;
pub use self::members::{MemberRelease, admit, next, older_member};
pub(crate) use self::paths::{COMMENT, DISPLAY_NAME, POLICY};
pub use self::paths::{IDLE_POLICY_PATHS, JOB_LIMIT_PATHS, STALL_PATHS};
pub(crate) use self::replay::new_jobs::asks_for_notifications;
pub(crate) use self::replay::reports::strip_status;
pub use self::user_limits::{SUBMISSION_LIMIT_PATHS, USER_LIMIT_PATHS};

/// A feature level. It has no `<` or `>`, so that code names the feature that it depends on: see
/// [`Level::has`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Level(u32);

impl Level {
    /// Supported by every release, including those from before feature levels.
    pub const LOWEST: Self = Self(1);
    /// The highest level that this release supports.
    pub const NEWEST: Self = Self(21);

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

/// The level that a scheduler must support to apply this command: the highest among its kind and
/// the fields that it sets.
pub fn level_of(kind: &Kind) -> Level {
    let features = kinds::feature_of(kind)
        .into_iter()
        .chain(fields::features_of(kind));
    let level = highest(features).max(of_job(replay::new_jobs::created_by(kind)));
    match kind {
        // A scheduler that applies this must understand the commands that follow.
        Kind::RaiseFeatureLevel(raise) => level.max(Level(raise.level)),
        _ => level,
    }
}

fn of_job(job: Option<&Job>) -> Level {
    let spec = job.and_then(|job| job.spec.as_ref());
    highest(spec.into_iter().flat_map(new_jobs::features_of))
}

fn highest(features: impl Iterator<Item = Feature>) -> Level {
    features.map(Feature::level).fold(Level::LOWEST, Level::max)
}

/// Takes out of a node's inventory what the site cannot store yet. Returns whether there was any.
pub fn strip_inventory(hello: &mut Hello, level: Level) -> bool {
    let before = hello.inventory.clone();
    replay::inventory::strip(hello, |feature| level.has(feature));
    if let Some(inventory) = &mut hello.inventory {
        inventory.unpacks_contexts &= level.has(Feature::JOB_CONTEXTS);
        inventory.continues_jobs &= level.has(Feature::JOB_SEQUENCES);
        if !level.has(Feature::DATA_DIRECTORY_ID) {
            inventory.data_directory_id.clear();
        }
    }
    hello.inventory != before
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

/// Adds the user who requested the command. Needs [`Feature::USERS`].
pub fn asked_by(caller: Caller, mut command: Command) -> Command {
    command.format = command.format.max(Feature::USERS.level().number());
    command.caller = Some(caller);
    command
}

/// Adds the client's request ID to a command that removes something, if `level` allows that.
pub fn with_request_id(mut command: Command, id: &str, level: Level) -> Command {
    let removes = command.kind.as_ref().and_then(super::removal::of).is_some();
    if removes && level.has(Feature::REMOVAL_IDS) {
        command.format = command.format.max(Feature::REMOVAL_IDS.level().number());
        id.clone_into(&mut command.request_id);
    }
    command
}

#[cfg(test)]
mod tests;
