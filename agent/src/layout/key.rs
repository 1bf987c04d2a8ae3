//! The identity of an attempt, which names its directories on the node.

use trainyard_proto::v1::Assignment;

/// Which attempt: UUID of the job and number of the attempt.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptKey {
    /// UUID of the job.
    pub uid: String,
    /// Number of the attempt, from 1.
    pub attempt: u32,
}

impl AttemptKey {
    pub(crate) fn new(uid: &str, attempt: u32) -> AttemptKey {
        let uid = uid.to_owned();
        AttemptKey { uid, attempt }
    }

    /// The key of an assignment.
    #[must_use]
    pub fn of(assignment: &Assignment) -> AttemptKey {
        AttemptKey::new(&assignment.uid, assignment.attempt)
    }
}

impl std::fmt::Display for AttemptKey {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}#{}", self.uid, self.attempt)
    }
}

/// Whether a job's UUID is fit to be part of a path: it comes from outside.
#[must_use]
pub fn can_name_a_directory(uid: &str) -> bool {
    (1..=64).contains(&uid.len()) && uid.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}
