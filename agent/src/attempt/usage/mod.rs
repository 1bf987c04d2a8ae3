//! Measures the resource usage of the host and its jobs, and serves it to the schedulers as
//! `NodeMetricsService`.
//!
//! Samples are taken every ten seconds by default, and only of attempts on the node, so an idle
//! host only reads two small files. The driver is queried for a sample only while an attempt holds
//! GPUs. Each attempt's curve is saved in its state directory.
//!
//! A sample stands for the time since the   previous sample, and the last sample also for the time
//! until the tasks exit. Nodes report their curves to the schedulers' log every five minutes, more
//! often at the start,   and after a new checkpoint. If a node dies, its later samples are lost,
//! and a checkpoint from   its last minute may be missed. If a period ends during an attempt,
//! start-up counts at the start of the attempt, lost time at   its end, and the other parts are
//! spread evenly between them.

mod measure;
mod recorder;
pub mod sampler;
mod tally;
mod times;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use trainyard_proto::v1::{Assignment, AttemptNodeUsage};

use crate::layout::AttemptKey;
use crate::os::clock;
pub(crate) use measure::process_ids;
use recorder::Recorder;
pub(crate) use recorder::Saves;
use tally::Tally;

/// The file of an attempt's [`Recorder`], in its state directory.
const RECORDER_FILE: &str = "usage.json";

/// The usage of the host and its attempts. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Metrics {
    tally: Arc<Mutex<Tally>>,
    attempts: Arc<Mutex<Attempts>>,
    connected: Arc<AtomicBool>,
    sampled: watch::Sender<()>,
    /// Wakes the sampler when it must sample sooner.
    hurry: Arc<Notify>,
}

/// The attempts that have launched their tasks.
#[derive(Debug, Default)]
struct Attempts {
    recorders: BTreeMap<AttemptKey, Recorder>,
    /// Seconds between samples that attempts need for their idle warnings.
    paces: BTreeMap<AttemptKey, u32>,
    /// The present time between samples.
    interval: Duration,
}

/// Seconds since an attempt started.
fn age(begun_ns: u64) -> f64 {
    Duration::from_nanos(clock::boottime_ns().saturating_sub(begun_ns)).as_secs_f64()
}

impl Metrics {
    /// Starts to record an attempt that has launched its tasks. `saved`: its state directory, if an
    /// earlier agent launched them.
    pub(crate) fn record(
        &self,
        key: &AttemptKey,
        assignment: &Assignment,
        begun_ns: u64,
        saved: Option<&Path>,
    ) {
        // CPU time from before now belongs to no sample.
        let before_ms = self.tally.lock().of(key).map_or(0, |used| used.cpu_ms);
        let cpu_ms = saved.is_none().then_some(before_ms);
        let saved = saved.and_then(|dir| std::fs::read(dir.join(RECORDER_FILE)).ok());
        let saved = saved.and_then(|text| serde_json::from_slice::<Recorder>(&text).ok());
        let mut recorder = saved
            .filter(|it| it.begun_ns == begun_ns)
            .unwrap_or_else(|| {
                let part = assignment.nodes.get(assignment.node_index as usize);
                let gpus = part.map(|part| part.gpus.clone()).unwrap_or_default();
                let now = age(begun_ns);
                let start = SystemTime::now() - Duration::from_secs_f64(now);
                Recorder::new(begun_ns, start.into(), gpus, assignment.nodes.len(), now)
            });
        recorder.cpu_ms = cpu_ms;
        self.attempts.lock().recorders.insert(key.clone(), recorder);
    }

    /// What an attempt has used; `None` before its first sample. `run_time`: when its tasks exited,
    /// if they have.
    pub(crate) fn usage(
        &self,
        key: &AttemptKey,
        run_time: Option<Duration>,
    ) -> Option<AttemptNodeUsage> {
        let mut attempts = self.attempts.lock();
        let interval = attempts.interval.as_secs_f64();
        let recorder = attempts.recorders.get_mut(key)?;
        if let Some(run_time) = run_time {
            recorder.finish(run_time.as_secs_f64(), interval);
        }
        recorder.usage().cloned()
    }

    /// Whether an attempt holds GPUs and has run long enough to be sampled, so that its checkpoints
    /// matter.
    pub(crate) fn needs_checkpoints(&self, key: &AttemptKey) -> bool {
        let attempts = self.attempts.lock();
        let recorder = attempts.recorders.get(key);
        recorder.is_some_and(|it| !it.gpus.is_empty() && it.usage().is_some())
    }

    /// Notes the result of a search for an attempt's checkpoints.
    pub(crate) fn set_saves(&self, key: &AttemptKey, saves: Saves) {
        if let Some(recorder) = self.attempts.lock().recorders.get_mut(key) {
            recorder.set_saves(saves, age(recorder.begun_ns));
        }
    }

    /// For how long all GPUs of a running attempt were seen idle. `None` if it has none, or one is
    /// busy or unknown.
    #[must_use]
    pub fn gpus_idle_for(&self, key: &AttemptKey) -> Option<Duration> {
        let attempts = self.attempts.lock();
        let recorder = attempts.recorders.get(key)?;
        Duration::try_from_secs_f64(recorder.idle_for(age(recorder.begun_ns))?).ok()
    }

    /// How many GPUs of a running attempt were seen idle for this many seconds.
    pub(crate) fn idle_gpu_count(&self, key: &AttemptKey, seconds: u32) -> u32 {
        let attempts = self.attempts.lock();
        let recorder = attempts.recorders.get(key);
        recorder.map_or(0, |recorder| {
            recorder.idle_count(age(recorder.begun_ns), seconds.into())
        })
    }

    /// Forgets for how long the GPUs of an attempt have been idle.
    pub(crate) fn restart_idle_time(&self, key: &AttemptKey) {
        if let Some(recorder) = self.attempts.lock().recorders.get_mut(key) {
            recorder.restart_idle_time();
        }
    }

    /// Samples often enough for an attempt that is warned after this idle time. 0: it is never
    /// warned.
    pub fn set_idle_warning(&self, key: &AttemptKey, seconds: u32) {
        let mut attempts = self.attempts.lock();
        if seconds == 0 {
            attempts.paces.remove(key);
            return;
        }
        let pace = (seconds / 4).max(1);
        attempts.paces.insert(key.clone(), pace);
        if Duration::from_secs(pace.into()) < attempts.interval {
            self.hurry.notify_one();
        }
    }

    /// Changes after each sample.
    #[must_use]
    pub fn samples(&self) -> watch::Receiver<()> {
        self.sampled.subscribe()
    }

    /// Records whether the node has a session with the schedulers.
    pub fn set_connected(&self, connected: bool) {
        self.connected.store(connected, Ordering::Relaxed);
    }

    /// Whether there is a session with the schedulers.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    /// Returns when there has been a session for this long without a break, counted from now. A
    /// client cannot reach the node without one.
    pub async fn connected_for(&self, time: std::time::Duration) {
        let mut seconds = 0;
        while seconds < time.as_secs() {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            seconds = if self.is_connected() { seconds + 1 } else { 0 };
        }
    }

    /// CPUs, memory and processes of all attempts on the node.
    #[must_use]
    pub fn sums(&self) -> (f64, u64, usize) {
        self.tally.lock().sums()
    }

    /// The highest sampled memory of an attempt; 0 before the first sample.
    #[must_use]
    pub fn peak_memory(&self, key: &AttemptKey) -> u64 {
        self.tally
            .lock()
            .of(key)
            .map_or(0, |used| used.peak_memory_bytes)
    }
}
