//! What can be done to jobs, and who may do it. The schedulers check again.

use trainyard_proto::v1::{ExecutionState, Job, JobAction, JobChange};
use trainyard_shared::job::accessors::applies_to;

use crate::auth::rights::Rights;
use crate::view::text::hex;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Hold,
    Release,
    Retry,
    Update,
    Cancel,
    Delete,
}

impl Verb {
    pub(crate) const ALL: [Self; 6] = [
        Self::Hold,
        Self::Release,
        Self::Retry,
        Self::Update,
        Self::Cancel,
        Self::Delete,
    ];

    /// The action, its label, and its past participle.
    fn words(self) -> (JobAction, &'static str, &'static str) {
        match self {
            Self::Hold => (JobAction::Hold, "Hold", "held"),
            Self::Release => (JobAction::Release, "Release", "released"),
            Self::Retry => (JobAction::Retry, "Retry", "queued again"),
            Self::Update => (JobAction::Update, "Change", "changed"),
            Self::Cancel => (JobAction::Terminate, "Cancel", "cancelled"),
            Self::Delete => (JobAction::Delete, "Delete", "deleted"),
        }
    }

    /// Its value in forms.
    pub(crate) fn name(self) -> String {
        self.label().to_lowercase()
    }

    pub(crate) fn label(self) -> &'static str {
        self.words().1
    }

    pub(super) fn done(self) -> &'static str {
        self.words().2
    }

    pub(crate) fn is_dangerous(self) -> bool {
        matches!(self, Self::Cancel | Self::Delete)
    }

    pub(super) fn change(self) -> JobChange {
        JobChange {
            action: self.words().0.into(),
            ..JobChange::default()
        }
    }

    pub(crate) fn is_allowed(self, rights: &Rights, job: &str, submitter: &str) -> bool {
        match self {
            Self::Cancel => rights.end(job, submitter),
            Self::Update | Self::Delete => rights.delete(job, submitter),
            Self::Hold | Self::Release | Self::Retry => rights.retry(job, submitter),
        }
    }

    /// Whether it would change this job. A continuation has taken the place of its job.
    pub(crate) fn changes(self, job: &Job) -> bool {
        let state = job.execution_state();
        let is_open = matches!(state, ExecutionState::Queued | ExecutionState::Running);
        let is_needed = match self {
            Self::Hold => !job.held,
            Self::Release => job.held,
            Self::Retry => job.continued_by.is_empty(),
            Self::Update => return is_open,
            Self::Cancel => is_open,
            Self::Delete => true,
        };
        is_needed && applies_to(&self.change(), state)
    }

    /// A filter that saves reading most jobs which it would not change.
    pub(super) fn filter(self) -> &'static str {
        match self {
            Self::Hold | Self::Release => "state = queued",
            Self::Retry => "state != succeeded",
            Self::Update | Self::Cancel => "state != succeeded AND state != failed",
            Self::Delete => "",
        }
    }

    /// Identifies the job in a form. For a retry, it is another one after each failure.
    pub(crate) fn mark(self, job: &Job) -> String {
        let end = job.execution_info.as_ref().and_then(|info| info.end_time);
        let end = end.filter(|_| self == Self::Retry).unwrap_or_default();
        let text = format!("{} {} {} {}", job.name, job.uid, end.seconds, end.nanos);
        let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        hex(digest.as_ref().get(..8).unwrap_or_default())
    }
}
