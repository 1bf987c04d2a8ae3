//! How other tasks tell the supervisor about the files that finished attempts have left. Only the
//! supervisor counts and removes those.

use std::sync::Arc;

use tokio::sync::{Mutex, watch};

use crate::layout::AttemptKey;

/// A change of what a finished attempt has left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeptChange {
    /// A later attempt has taken some of its files.
    Shrunk(AttemptKey),
    /// Its job was deleted with its files.
    Deleted(AttemptKey),
}

impl KeptChange {
    pub(crate) fn key(&self) -> &AttemptKey {
        let (Self::Shrunk(key) | Self::Deleted(key)) = self;
        key
    }
}

/// Shared by the supervisor, the runners and the RPCs.
#[derive(Debug, Default)]
pub struct Kept {
    /// The changes that the supervisor has not handled yet.
    pub(crate) changes: watch::Sender<Vec<KeptChange>>,
    /// Held while scratch directories are removed, so that no job takes over half of one.
    pub(crate) removal: Arc<Mutex<()>>,
}

impl Kept {
    pub(crate) fn tell(&self, change: KeptChange) {
        self.changes.send_modify(|changes| changes.push(change));
    }
}
