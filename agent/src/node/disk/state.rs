//! The last known state of the data directory's disk, shared by the disk check, the supervisor and
//! the runners.

use parking_lot::Mutex;
use tokio::sync::watch;

use super::space::{Amount, Space};

/// What is known of the disk.
#[derive(Debug, Default)]
pub struct Disk {
    pub(super) known: Mutex<DiskState>,
    /// What a full disk lacks to recover. Sent at every check while it is full.
    pub(super) shortage: watch::Sender<Option<Amount>>,
}

#[derive(Debug, Default)]
pub(super) struct DiskState {
    /// When it last refused writes, by [`crate::os::clock::boottime_ns`].
    pub(super) refused: Option<(u64, Space)>,
    pub(super) kept: Vec<KeptWorkdir>,
}

/// The working directory of a finished job that stays on a full disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeptWorkdir {
    /// Resource name of the job.
    pub(crate) job: String,
    pub(crate) size: Amount,
}

impl Disk {
    /// Wakes at every check of a full disk, and once when it recovers.
    pub(crate) fn shortage(&self) -> watch::Receiver<Option<Amount>> {
        self.shortage.subscribe()
    }

    /// The last state in which it refused writes, unless that was before this time.
    pub(crate) fn refused_since(&self, since_ns: u64) -> Option<Space> {
        let refused = self.known.lock().refused.clone();
        refused
            .filter(|(at_ns, _)| *at_ns >= since_ns)
            .map(|(_, space)| space)
    }

    /// When it last refused writes; 0 if never.
    pub(crate) fn last_refusal_ns(&self) -> u64 {
        let known = self.known.lock();
        known.refused.as_ref().map_or(0, |(at_ns, _)| *at_ns)
    }

    /// Sets the results that the condition names from the next check on.
    pub(crate) fn set_kept(&self, kept: Vec<KeptWorkdir>) {
        self.known.lock().kept = kept;
    }
}
