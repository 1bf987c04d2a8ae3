//! Measures the resource usage of the host and its jobs, and serves it to the schedulers as `NodeMetricsService`.
//!
//! Samples are taken every ten seconds, and only of attempts on the node, so an idle host only reads two small files. GPU figures come
//! from the driver's last response, which is polled anyway. Only an attempt's peak memory is stored, in its record.

mod measure;
pub mod sampler;
mod tally;
mod times;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::supervisor::reconcile::AttemptKey;
pub(crate) use measure::process_ids;
use tally::Tally;

/// What is known by now. Cheap to share.
#[derive(Debug, Clone, Default)]
pub struct Metrics {
    tally: Arc<Mutex<Tally>>,
    connected: Arc<AtomicBool>,
}

impl Metrics {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A session with the schedulers has begun or ended.
    pub fn set_connected(&self, connected: bool) {
        self.connected.store(connected, Ordering::Relaxed);
    }

    /// Whether there is a session with the schedulers.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    /// CPUs, memory and processes of all attempts on the node.
    #[must_use]
    pub fn sums(&self) -> (f64, u64, usize) {
        self.tally().sums()
    }

    /// The most memory that an attempt was seen to have; 0: it was not seen.
    #[must_use]
    pub fn peak_memory(&self, key: &AttemptKey) -> u64 {
        self.tally()
            .of(key)
            .map_or(0, |used| used.peak_memory_bytes)
    }
}
