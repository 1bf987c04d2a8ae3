//! Measures the resource usage of the host and its jobs, and serves it to the schedulers as `NodeMetricsService`.
//!
//! Samples are taken every ten seconds, and only of attempts on the node, so an idle host only reads two small files. GPU figures come
//! from the driver's last response, which is polled anyway. Only an attempt's peak memory and printed metrics are stored, in its record.

mod measure;
mod printed;
pub mod sampler;
mod tally;
mod times;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use trainyard_proto::v1::PrintedMetric;

use crate::layout::Dirs;
use crate::supervisor::reconcile::AttemptKey;
use printed::Printed;
use tally::Tally;

/// What is known by now. Cheap to share.
#[derive(Debug, Clone, Default)]
pub struct Metrics {
    tally: Arc<Mutex<Tally>>,
    connected: Arc<AtomicBool>,
    printed: Arc<Mutex<BTreeMap<AttemptKey, Printed>>>,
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

    /// Processors, memory and processes of all attempts on the node.
    #[must_use]
    pub fn sums(&self) -> (f64, u64, usize) {
        self.tally().sums()
    }

    /// The metrics that an attempt has printed by now, of which `known` were found before. Reads files of the node's own disk. `is_over`:
    /// it prints nothing more, and is not asked for again.
    #[must_use]
    pub fn printed(
        &self,
        dirs: &Dirs,
        key: &AttemptKey,
        known: Vec<PrintedMetric>,
        is_over: bool,
    ) -> Vec<PrintedMetric> {
        let mut all = self.printed.lock().unwrap_or_else(PoisonError::into_inner);
        let before = all.remove(key);
        drop(all);
        let mut printed = before.unwrap_or_else(|| Printed::after(known));
        let spool = dirs.spool_dir(&key.uid, key.attempt);
        let work = dirs.scratch_dir(&key.uid, key.attempt);
        let metrics = printed.look(&spool, &work, is_over).to_vec();
        if !is_over {
            let mut all = self.printed.lock().unwrap_or_else(PoisonError::into_inner);
            all.insert(key.clone(), printed);
        }
        metrics
    }

    /// Keeps of what was printed only that of these attempts: one may end while its files are looked at.
    fn keep_printed(&self, running: &BTreeSet<AttemptKey>) {
        let mut all = self.printed.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|key, _| running.contains(key));
    }

    /// The most memory that an attempt was seen to have; 0: it was not seen.
    #[must_use]
    pub fn peak_memory(&self, key: &AttemptKey) -> u64 {
        self.tally()
            .of(key)
            .map_or(0, |used| used.peak_memory_bytes)
    }
}
