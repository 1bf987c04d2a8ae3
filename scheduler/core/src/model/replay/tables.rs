//! The failures that the state remembers below feature level 20.

use imbl::OrdMap;
use trainyard_store::v1::{NodeFailures, SimilarJobs};

/// The nodes that have failures or quarantined GPUs, by name.
pub(crate) type FailureTable = OrdMap<String, NodeFailures>;

/// The sets that have failures, by key.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct SimilarTable(pub(crate) OrdMap<u64, SimilarJobs>);

impl FromIterator<SimilarJobs> for SimilarTable {
    fn from_iter<T: IntoIterator<Item = SimilarJobs>>(sets: T) -> Self {
        Self(sets.into_iter().map(|set| (set.key, set)).collect())
    }
}
