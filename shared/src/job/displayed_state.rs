//! A job's state as lists, pages and filters show it, which is finer than its execution state.

use trainyard_proto::v1::{ExecutionState, Job};

use super::accessors::{is_cancelled, is_late_replica};
use super::{idle_gpus, stall};

/// Each job is in exactly one of these. Searches sort by the order of the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DisplayedState {
    /// Running without a warning.
    Running,
    /// Running without progress.
    Stalled,
    /// Running with a warning about idle GPUs.
    Idle,
    /// Being cancelled.
    Terminating,
    /// Waiting to start.
    Queued,
    /// Queued, but on hold.
    Held,
    /// Finished without success, and not cancelled.
    Failed,
    /// Cancelled by a user or by the failure limit of its array. Its execution state is `failed`,
    /// except for a replica that crashed too late to restart.
    Cancelled,
    /// Finished with success.
    Succeeded,
    /// A state of a newer release.
    Unknown,
}

impl DisplayedState {
    /// In the order of the variants.
    pub const ALL: [Self; 10] = [
        Self::Running,
        Self::Stalled,
        Self::Idle,
        Self::Terminating,
        Self::Queued,
        Self::Held,
        Self::Failed,
        Self::Cancelled,
        Self::Succeeded,
        Self::Unknown,
    ];

    /// Combines the execution state with the job's hold, warnings and errors.
    #[must_use]
    pub fn of(job: &Job) -> Self {
        match Self::from(super::accessors::reported_state(job)) {
            Self::Queued if job.held => Self::Held,
            Self::Running if stall::of(job).is_some() => Self::Stalled,
            Self::Running if idle_gpus::of(job).is_some() => Self::Idle,
            Self::Failed if is_cancelled(job) => Self::Cancelled,
            Self::Succeeded if is_late_replica(job) => Self::Cancelled,
            state => state,
        }
    }

    /// The inverse of [`Self::word`].
    #[must_use]
    pub fn parse(word: &str) -> Self {
        let known = Self::ALL.into_iter().find(|state| state.word() == word);
        known.unwrap_or(Self::Unknown)
    }

    /// The word in responses and filters.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stalled => "stalled",
            Self::Idle => "idle",
            Self::Terminating => "terminating",
            Self::Queued => "queued",
            Self::Held => "held",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Succeeded => "succeeded",
            Self::Unknown => "unknown",
        }
    }

    /// The word for people.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Terminating => "cancelling",
            state => state.word(),
        }
    }

    /// The state without a hold or a warning.
    #[must_use]
    pub fn general(self) -> Self {
        match self {
            Self::Running | Self::Stalled | Self::Idle => Self::Running,
            Self::Queued | Self::Held => Self::Queued,
            Self::Terminating
            | Self::Failed
            | Self::Cancelled
            | Self::Succeeded
            | Self::Unknown => self,
        }
    }
}

impl From<ExecutionState> for DisplayedState {
    fn from(state: ExecutionState) -> Self {
        match state {
            ExecutionState::Unspecified => Self::Unknown,
            ExecutionState::Queued => Self::Queued,
            ExecutionState::Running => Self::Running,
            ExecutionState::Terminating => Self::Terminating,
            ExecutionState::Succeeded => Self::Succeeded,
            ExecutionState::Failed => Self::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_state_has_its_own_word_and_position() {
        for (position, state) in DisplayedState::ALL.into_iter().enumerate() {
            assert_eq!(state as usize, position);
            assert_eq!(DisplayedState::parse(state.word()), state);
        }
        assert_eq!(DisplayedState::parse("migrating"), DisplayedState::Unknown);
    }
}
