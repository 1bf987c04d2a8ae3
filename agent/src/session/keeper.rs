//! Holds the node's [`Lease`] and [`Witness`] for the tasks that share them, and publishes each new
//! deadline.
//!
//! The session renews the lease, [`super::outage`] extends it, and the witness service confirms
//! outages. One lock orders the three.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;
use trainyard_proto::v1::{Welcome, WitnessReport, WitnessSet};

use super::lease::{Lease, LeaseFile, Round};
use super::witness::Witness;
use crate::os::clock;

/// See the module.
#[derive(Debug)]
pub struct Keeper {
    inner: Mutex<Inner>,
    file: Arc<LeaseFile>,
    deadline: watch::Sender<u64>,
    witnesses: watch::Sender<Option<WitnessSet>>,
}

#[derive(Debug)]
struct Inner {
    lease: Lease,
    witness: Witness,
    /// Generation of the witnesses in the file, which a restarted agent would use.
    stored_generation: u64,
}

impl Keeper {
    /// Starts with `lease`, and writes each change to `file`.
    #[must_use]
    pub fn new(lease: Lease, file: Arc<LeaseFile>) -> Arc<Keeper> {
        Arc::new(Keeper {
            file,
            deadline: watch::Sender::new(lease.deadline_ns()),
            witnesses: watch::Sender::new(lease.witnesses().cloned()),
            inner: Mutex::new(Inner {
                stored_generation: lease.generation(),
                lease,
                witness: Witness::new(fastrand::u64(..)),
            }),
        })
    }

    /// The deadline of the lease, in nanoseconds of `CLOCK_BOOTTIME`.
    #[must_use]
    pub fn deadline(&self) -> watch::Receiver<u64> {
        self.deadline.subscribe()
    }

    /// The witnesses that this node asks.
    pub(super) fn witnesses(&self) -> watch::Receiver<Option<WitnessSet>> {
        self.witnesses.subscribe()
    }

    /// See [`Lease::welcomed`].
    pub(super) fn welcomed(&self, hello_sent_ns: u64, welcome: &Welcome) {
        let mut inner = self.inner.lock();
        inner.lease.welcomed(hello_sent_ns, welcome.lease_ms);
        inner
            .witness
            .renewed(clock::boottime_ns(), welcome.heartbeat_ms);
        self.publish(&mut inner);
    }

    /// A heartbeat is about to be sent. Returns its report; `leader_ms` is the time in the
    /// session's latest acknowledgement.
    pub(super) fn sent(&self, sequence: u64, leader_ms: u64) -> WitnessReport {
        let mut inner = self.inner.lock();
        inner.lease.sent(sequence, clock::boottime_ns());
        WitnessReport {
            token: inner.witness.token(),
            leader_ms,
            generation: inner.stored_generation,
        }
    }

    /// See [`Lease::acked`].
    pub(super) fn acked(&self, sequence: u64, heartbeat_ms: u64) {
        let mut inner = self.inner.lock();
        if inner.lease.acked(sequence).is_some() {
            inner.witness.renewed(clock::boottime_ns(), heartbeat_ms);
            self.publish(&mut inner);
        }
    }

    /// See [`Lease::adopt`].
    pub(super) fn adopt(&self, witnesses: Option<WitnessSet>) {
        let mut inner = self.inner.lock();
        if inner.lease.adopt(witnesses) {
            self.publish(&mut inner);
            self.witnesses
                .send_replace(inner.lease.witnesses().cloned());
        }
    }

    /// See [`Lease::round`].
    pub(super) fn round(&self) -> Option<Round> {
        self.inner.lock().lease.round(clock::boottime_ns())
    }

    /// See [`Lease::extend`]. Returns whether the lease was extended.
    pub(super) fn extend(&self, round: &Round, confirmations: usize) -> bool {
        let mut inner = self.inner.lock();
        let extended = inner
            .lease
            .extend(round, confirmations, clock::boottime_ns());
        if extended {
            self.publish(&mut inner);
        }
        extended
    }

    /// See [`Witness::has_leader`].
    pub(super) fn has_leader(&self) -> bool {
        self.inner.lock().witness.has_leader(clock::boottime_ns())
    }

    /// See [`Witness::confirm`].
    pub(crate) fn confirm_outage(&self) -> bool {
        self.inner.lock().witness.confirm(clock::boottime_ns())
    }

    fn publish(&self, inner: &mut Inner) {
        // The file first, so that the shims' deadline is the earlier one only for a moment.
        match self.file.store(&inner.lease) {
            Ok(()) => inner.stored_generation = inner.lease.generation(),
            Err(error) => {
                warn!(%error, "cannot write the lease file; tasks will be killed at the last deadline that was written");
            }
        }
        self.deadline.send_replace(inner.lease.deadline_ns());
    }
}
