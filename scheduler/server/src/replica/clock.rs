//! The time of this scheduler: its host's, except just after that was set back.
//! [`trainyard_core::clocks`] decides.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use prost_types::Timestamp;
use tokio::sync::Notify;
use trainyard_core::clocks::{SetBack, onwards};

/// The host's time, except just after it was set back.
#[derive(Debug, Default)]
pub struct Clock {
    readings: Mutex<Readings>,
    set_back: Notify,
}

#[derive(Debug, Default)]
struct Readings {
    first: Option<Instant>,
    set_back: SetBack,
    last: (i64, i32),
}

impl Clock {
    /// The current time.
    pub fn now(&self) -> Timestamp {
        let ms = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let mut readings = self.readings.lock();
        let monotonic = readings.first.get_or_insert_with(Instant::now).elapsed();
        let host = SystemTime::now().duration_since(UNIX_EPOCH);
        let host = host.unwrap_or_default();
        let was_held = readings.set_back.is_held();
        let held_ms = readings.set_back.read(ms(host), ms(monotonic));
        if held_ms > 0 && !was_held {
            self.set_back.notify_one();
        }
        let time = host.saturating_add(Duration::from_millis(held_ms.unsigned_abs()));
        let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        let nanos = i32::try_from(time.subsec_nanos()).unwrap_or_default();
        readings.last = onwards(readings.last, (seconds, nanos));
        let (seconds, nanos) = readings.last;
        Timestamp { seconds, nanos }
    }

    /// Returns when the host's clock has been set back, and [`Clock::settle`] must decide on it.
    pub async fn set_back(&self) {
        self.set_back.notified().await;
    }

    /// See [`SetBack::settle`]. Returns whether the time still differs from the host's.
    pub fn settle(&self, others: &[Option<i64>]) -> bool {
        let mut readings = self.readings.lock();
        readings.set_back.settle(others);
        readings.set_back.is_held()
    }
}
