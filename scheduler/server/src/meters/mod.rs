//! Counters that exist only for monitoring. All other values on `/metrics` are read from existing
//! state on request.

pub mod grpc;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use prost_types::Timestamp;
use trainyard_core::AttemptTurn;
use trainyard_proto::v1::AttemptOutcome;
use trainyard_runtime::daemon::atomic_file;
use trainyard_runtime::daemon::prometheus::{Histogram, Page, SHORT};

use grpc::Calls;

/// File in the data directory with the time of the last backup that was sent whole, in seconds
/// since 1970.
const BACKUP: &str = "last-backup";
/// Bounds for the time that jobs wait, in seconds: from a second to a month.
const WAITS: &[f64] = &[
    1.0,
    5.0,
    15.0,
    60.0,
    300.0,
    900.0,
    3_600.0,
    14_400.0,
    43_200.0,
    86_400.0,
    259_200.0,
    604_800.0,
    2_592_000.0,
];

/// The counters of this scheduler.
#[derive(Debug)]
pub struct Meters {
    /// The time from proposing a command to applying it.
    pub proposals: Histogram,
    /// Calls of the gRPC services.
    pub calls: Arc<Calls>,
    /// Requests to the HTTP port.
    pub requests: Requests,
    data_dir: PathBuf,
    backup: Mutex<Option<i64>>,
}

impl Meters {
    /// Reads the time of the last backup from the data directory.
    pub fn new(data_dir: &Path) -> Self {
        let noted = std::fs::read_to_string(data_dir.join(BACKUP)).ok();
        Self {
            proposals: Histogram::new(SHORT),
            calls: Arc::default(),
            requests: Requests::default(),
            data_dir: data_dir.to_owned(),
            backup: Mutex::new(noted.and_then(|text| text.trim().parse().ok())),
        }
    }

    /// Records that a complete backup was sent. Blocks on the disk.
    pub fn backed_up(&self, time: &Timestamp) {
        *self.backup.lock() = Some(time.seconds);
        let text = format!("{}\n", time.seconds);
        let path = self.data_dir.join(BACKUP);
        if let Err(error) = atomic_file::replace_durably(&path, text.as_bytes(), 0o644) {
            tracing::warn!(%error, "cannot record the time of the backup in the data directory");
        }
    }

    /// The time of the last complete backup, in seconds since 1970.
    pub fn last_backup(&self) -> Option<i64> {
        *self.backup.lock()
    }
}

/// Counts the starts and outcomes of attempts since this scheduler started.
#[derive(Debug)]
pub struct Attempts {
    /// Seconds since 1970. Older commands are being replayed, and were counted before.
    since: i64,
    waits: Histogram,
    ended: Mutex<BTreeMap<&'static str, u64>>,
}

impl Default for Attempts {
    fn default() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let since = since.unwrap_or_default().as_secs();
        Self {
            since: i64::try_from(since).unwrap_or(i64::MAX),
            waits: Histogram::new(WAITS),
            ended: Mutex::default(),
        }
    }
}

impl Attempts {
    /// Counts the attempts that a command started or ended.
    pub fn count(&self, time: Option<&Timestamp>, turns: &[AttemptTurn]) {
        if turns.is_empty() || time.is_none_or(|time| time.seconds < self.since) {
            return;
        }
        for turn in turns {
            match turn {
                AttemptTurn::Began { waited } => self.waits.observe(*waited),
                AttemptTurn::Ended(outcome) => {
                    *self.ended.lock().entry(name(*outcome)).or_default() += 1;
                }
            }
        }
    }

    /// Adds the counts to a page.
    pub fn write(&self, page: &mut Page) {
        // The wait starts at the submission, or at the end of the last attempt.
        page.histogram(
            "trainyard_job_waiting_seconds",
            "Time that jobs waited for their nodes. The count is the number of starts.",
        )
        .times(&[], &self.waits);
        // Labels: `outcome`. The outcomes are `succeeded`, `failed`, `terminated`, `node_lost` and
        // `preempted`.
        let mut ended = page.counter(
            "trainyard_attempts_ended_total",
            "Finished job attempts, by outcome.",
        );
        let counts = self.ended.lock().clone();
        for outcome in OUTCOMES {
            let outcome = name(outcome);
            let count = counts.get(outcome).copied().unwrap_or(0);
            ended.with(&[("outcome", outcome)], count);
        }
    }
}

const OUTCOMES: [AttemptOutcome; 5] = [
    AttemptOutcome::Succeeded,
    AttemptOutcome::Failed,
    AttemptOutcome::Terminated,
    AttemptOutcome::NodeLost,
    AttemptOutcome::Preempted,
];

fn name(outcome: AttemptOutcome) -> &'static str {
    match outcome {
        AttemptOutcome::Succeeded => "succeeded",
        AttemptOutcome::Failed => "failed",
        // A job that was deleted while it ran.
        AttemptOutcome::Terminated | AttemptOutcome::Unspecified => "terminated",
        AttemptOutcome::NodeLost => "node_lost",
        AttemptOutcome::Preempted => "preempted",
    }
}

/// Requests to the HTTP port. Paths are not counted one by one, since anybody can make up new ones.
#[derive(Debug)]
pub struct Requests {
    counts: Mutex<BTreeMap<(&'static str, u16), u64>>,
    times: Histogram,
}

impl Default for Requests {
    fn default() -> Self {
        Self {
            counts: Mutex::default(),
            times: Histogram::new(SHORT),
        }
    }
}

impl Requests {
    /// Counts a request. `took` excludes the body of the response.
    pub fn count(&self, part: &'static str, code: u16, took: Duration) {
        *self.counts.lock().entry((part, code)).or_default() += 1;
        self.times.observe(took);
    }

    /// Adds the counts to a page.
    pub fn write(&self, page: &mut Page) {
        // Labels: `part`, `code`.
        let mut counted = page.counter(
            "trainyard_http_requests_total",
            "Requests to the HTTP port, by purpose and response status.",
        );
        for ((part, code), count) in self.counts.lock().iter() {
            counted.with(&[("part", part), ("code", &code.to_string())], *count);
        }
        page.histogram(
            "trainyard_http_request_duration_seconds",
            "Time until the response to an HTTP request started.",
        )
        .times(&[], &self.times);
    }
}
