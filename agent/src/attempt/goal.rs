//! What the supervisor wants of an attempt.

use std::sync::Arc;

use trainyard_proto::v1::Assignment;
use trainyard_shared::job::mask::Mask;
use trainyard_shared::job::secret_values;

/// The orders for one attempt, as its runner gets them.
#[derive(Debug, Clone)]
pub struct Goal {
    /// Newest form of the assignment.
    pub assignment: Arc<Assignment>,
    /// End whatever runs and clean up.
    pub stop: bool,
    /// The lease is over: kill the tasks at once.
    pub fence: bool,
    /// Hides the job's secrets.
    pub mask: Mask,
    /// Whether the mask may be incomplete. The record from which a restarted agent resumes has no
    /// secrets, and the schedulers send them again.
    pub awaits_secrets: bool,
}

impl Goal {
    /// `had_secrets`: what the record of a resumed attempt says.
    pub(super) fn new(assignment: Assignment, had_secrets: bool) -> Self {
        let mut goal = Self {
            assignment: Arc::default(),
            stop: false,
            fence: false,
            mask: Mask::default(),
            awaits_secrets: had_secrets,
        };
        goal.assign(assignment);
        goal
    }

    pub(super) fn assign(&mut self, assignment: Assignment) {
        if let Some(spec) = assignment.spec.as_ref().filter(|_| self.mask.is_empty()) {
            self.mask = Mask::from_iter(secret_values::of(spec));
            self.awaits_secrets &= self.mask.is_empty();
        }
        self.assignment = Arc::new(assignment);
    }
}
