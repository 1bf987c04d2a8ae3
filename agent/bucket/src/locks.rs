//! Keeps requests away from paths that are being renamed or deleted. A late upload would otherwise
//! bring a deleted object back, and a late listing its name.

use parking_lot::{Condvar, Mutex};

use crate::tree::{is_within, split};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Claim {
    /// Reads or writes an object.
    Use(String),
    /// Lists a directory. Others that need the listing wait for it.
    List(String),
    /// Renames or deletes these paths and everything below them.
    Change(Vec<String>),
}

impl Claim {
    fn excludes(&self, other: &Claim) -> bool {
        let Claim::Change(changed) = self else {
            return matches!(self, Claim::List(_)) && self == other;
        };
        changed.iter().any(|top| match other {
            Claim::Use(path) | Claim::List(path) => is_within(path, top) || split(top).0 == path,
            Claim::Change(paths) => paths.iter().any(|path| is_within(path, top)),
        })
    }
}

#[derive(Debug, Default)]
pub(crate) struct Locks {
    held: Mutex<Vec<Claim>>,
    released: Condvar,
}

pub(crate) struct Guard<'a>(&'a Locks, Claim);

impl Locks {
    /// Waits for the claim. A thread must hold only one at a time.
    pub(crate) fn take(&self, claim: Claim) -> Guard<'_> {
        let conflicts = |other: &Claim| claim.excludes(other) || other.excludes(&claim);
        let mut held = self.held.lock();
        while held.iter().any(conflicts) {
            self.released.wait(&mut held);
        }
        held.push(claim.clone());
        Guard(self, claim)
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        let mut held = self.0.held.lock();
        if let Some(index) = held.iter().position(|claim| *claim == self.1) {
            held.swap_remove(index);
        }
        self.0.released.notify_all();
    }
}
