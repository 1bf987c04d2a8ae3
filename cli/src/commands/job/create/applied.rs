//! The record of which flag has set which field of a job, and the warnings about them.

/// Fields that flags have given, each with its flag.
pub(crate) type FieldFlags = Vec<(String, String)>;

/// What applying the flags has produced besides the job.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    /// The fields that flags have set, each with its flag.
    pub(crate) given: FieldFlags,
    /// What the user should know before the job is queued.
    pub(crate) warnings: Vec<String>,
}

impl Applied {
    pub(crate) fn flag(&mut self, field: impl Into<String>, flag: impl Into<String>) {
        self.given.push((field.into(), flag.into()));
    }
}

/// Replaces the item at `known`, or else appends. Returns the index.
pub(super) fn put<T>(list: &mut Vec<T>, known: Option<usize>, item: T) -> usize {
    let index = known.unwrap_or(list.len());
    list.splice(index..known.map_or(index, |known| known + 1), [item]);
    index
}
