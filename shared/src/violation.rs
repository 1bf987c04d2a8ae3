//! A validation error in one field of a resource. `validate` re-exports the type.

use std::fmt;

/// One thing wrong with a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldViolation {
    /// The field's path as in files, such as `mountVolumes.azureFileShares[0].relativeMountPath`.
    /// Empty for the whole resource.
    pub field: String,
    /// What is wrong and what to write.
    pub message: String,
}

/// Creates a [`FieldViolation`].
pub fn violation(field: impl Into<String>, message: impl Into<String>) -> FieldViolation {
    FieldViolation {
        field: field.into(),
        message: message.into(),
    }
}

impl FieldViolation {
    /// Prefixes the field's path with `outer`.
    #[must_use]
    pub fn inside(self, outer: &str) -> Self {
        let field = if self.field.is_empty() {
            outer.to_owned()
        } else {
            format!("{outer}.{}", self.field)
        };
        Self { field, ..self }
    }
}

impl fmt::Display for FieldViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.field.is_empty() {
            f.write_str(&self.message)
        } else {
            write!(f, "{}: {}", self.field, self.message)
        }
    }
}
