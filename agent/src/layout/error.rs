//! The error of a path or name in a job that cannot be used.

/// A path of the job that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {message}")]
pub struct LayoutError {
    /// Field of the job file.
    pub field: String,
    /// What is wrong with it.
    pub message: String,
}

impl LayoutError {
    pub(crate) fn new(field: &str, message: impl Into<String>) -> Self {
        Self {
            field: field.to_owned(),
            message: message.into(),
        }
    }
}
