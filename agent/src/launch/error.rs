//! The error of a job that cannot be launched.

/// A job that cannot be launched as it is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {message}")]
pub struct LaunchError {
    /// Field of the job file.
    pub field: String,
    /// What is wrong, and what to do.
    pub message: String,
}

impl LaunchError {
    pub(super) fn new(field: &str, message: impl Into<String>) -> Self {
        Self {
            field: field.to_owned(),
            message: message.into(),
        }
    }
}
