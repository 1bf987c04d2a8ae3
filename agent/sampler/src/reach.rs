//! Follows variables through attributes and containers, to all the objects that a loop may change.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher};

use crate::objects::Objects;

/// Most objects that are read.
const OBJECTS_MAX: usize = 4_096;

/// The objects that some variables lead to, the nearest first.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    pub(crate) objects: Vec<u64>,
    /// Hash of their values.
    pub(crate) state: u64,
    /// There are more objects, or one has a state that cannot be read.
    pub(crate) is_partial: bool,
}

impl Reach {
    pub(crate) fn of(objects: Objects, mut found: Vec<u64>) -> Self {
        let (mut visited, mut hasher) = (BTreeSet::new(), DefaultHasher::new());
        let (mut next, mut is_partial) = (0, false);
        while let Some(&object) = found.get(next).filter(|_| next < OBJECTS_MAX) {
            next += 1;
            objects.hash(object, 0, &mut hasher);
            if found.len() <= OBJECTS_MAX && visited.insert(object) {
                match objects.parts(object, OBJECTS_MAX as u64) {
                    Some(parts) => found.extend(parts),
                    None => is_partial = true,
                }
            }
        }
        is_partial |= found.len() > OBJECTS_MAX;
        found.truncate(OBJECTS_MAX);
        Self {
            objects: found,
            state: hasher.finish(),
            is_partial,
        }
    }
}
