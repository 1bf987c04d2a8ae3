//! Tracks whether this scheduler can trust its clock to delete data by age, and the time that a
//! single scheduler records on disk. `trainyard-core` has the rules, and [`crate::leader::loops`]
//! queries the other schedulers.

use std::path::Path;
use std::time::Instant;

use parking_lot::Mutex;
use trainyard_core::clocks::{Doubt, Pace};
use trainyard_runtime::daemon::atomic_file;

/// File in the data directory with the last time that was believed, in seconds since 1970.
const NOTE: &str = "believed-time";
/// Seconds after which the note is written again.
const NOTE_EVERY_S: u64 = 600;

/// Whether the clock can be trusted to delete data by age.
#[derive(Debug)]
pub struct Clocks {
    started: Instant,
    alone: Mutex<Option<SoloClock>>,
    doubt: Mutex<Option<Doubt>>,
}

/// Of a scheduler that is alone.
#[derive(Debug)]
struct SoloClock {
    pace: Pace,
    noted_s: Option<i64>,
}

impl Default for Clocks {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            alone: Mutex::default(),
            doubt: Mutex::default(),
        }
    }
}

impl Clocks {
    /// Why nothing is removed because of its age, as it was found last.
    pub fn doubt(&self) -> Option<String> {
        self.doubt.lock().as_ref().map(Doubt::to_string)
    }

    /// Keeps what was found, and says in the log when that changes. Returns whether the clock is
    /// sure.
    pub fn settle(&self, found: Result<(), Doubt>) -> bool {
        let doubt = found.err();
        let mut known = self.doubt.lock();
        match (&*known, &doubt) {
            (None, Some(why)) => tracing::warn!(
                "finished jobs and usage records are kept regardless of their age: {why}"
            ),
            (Some(_), None) => tracing::info!(
                "the clock is trusted again: expired jobs and usage records will be removed"
            ),
            (None, None) | (Some(_), Some(_)) => {}
        }
        *known = doubt;
        known.is_none()
    }

    /// Judges the clock of a scheduler that is alone, by its own pace. `newest_s`: the latest time
    /// that the state knows of. Also gives the time that is to be noted with [`note`], if it is
    /// time for that.
    pub fn look_alone(
        &self,
        clock_s: i64,
        data_dir: &Path,
        newest_s: impl FnOnce() -> Option<i64>,
    ) -> (Result<(), Doubt>, Option<i64>) {
        let now_s = i64::try_from(self.started.elapsed().as_secs()).unwrap_or(i64::MAX);
        let mut alone = self.alone.lock();
        let alone = alone.get_or_insert_with(|| {
            let noted_s = read(data_dir);
            let believed_s = noted_s.or_else(newest_s).unwrap_or(clock_s);
            SoloClock {
                pace: Pace::new(believed_s, now_s),
                noted_s,
            }
        });
        let found = alone.pace.look(clock_s, now_s);
        let believed_s = alone.pace.believed_s();
        let is_old = |noted: i64| believed_s.abs_diff(noted) >= NOTE_EVERY_S;
        let news = alone.noted_s.is_none_or(is_old).then_some(believed_s);
        alone.noted_s = news.or(alone.noted_s);
        (found, news)
    }
}

fn read(data_dir: &Path) -> Option<i64> {
    let text = std::fs::read_to_string(data_dir.join(NOTE)).ok()?;
    text.trim().parse().ok()
}

/// Writes the time that was believed last beside the data.
pub fn note(data_dir: &Path, believed_s: i64) -> std::io::Result<()> {
    let text = format!("{believed_s}\n");
    atomic_file::replace_durably(&data_dir.join(NOTE), text.as_bytes(), 0o644)
}
