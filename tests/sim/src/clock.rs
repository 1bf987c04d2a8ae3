//! The clocks of one machine, derived from the simulator's true time.
//!
//! The monotonic clock counts from boot, runs slightly fast or slow, and measures leases. The wall
//! clock may be wrong by any amount, and jumps. Nothing here depends on the machine's processes.

use prost_types::Timestamp;

/// A moment or a length in nanoseconds of true time.
pub(crate) type Nanos = u64;

/// One millisecond.
pub(crate) const MS: Nanos = 1_000_000;
/// One second.
pub(crate) const SECOND: Nanos = 1_000 * MS;

/// When the histories begin, by a wall clock that is right.
pub(crate) const EPOCH_S: i64 = 1_790_000_000;

/// The clocks of one simulated machine.
#[derive(Debug, Clone)]
pub(crate) struct Clock {
    booted: Nanos,
    /// Parts per million that it runs too fast.
    drift_ppm: i64,
    /// Nanoseconds that the wall clock is ahead.
    wall_offset: i64,
}

impl Clock {
    /// A clock of a machine that boots now.
    pub(crate) fn new(now: Nanos, drift_ppm: i64) -> Self {
        Clock {
            booted: now,
            drift_ppm,
            wall_offset: 0,
        }
    }

    /// The machine was started again.
    pub(crate) fn boot(&mut self, now: Nanos) {
        self.booted = now;
    }

    /// Whether the machine has power.
    pub(crate) fn runs(&self, now: Nanos) -> bool {
        self.booted <= now
    }

    /// Nanoseconds since a little before the boot, as the machine counts them.
    pub(crate) fn boottime_ns(&self, now: Nanos) -> u64 {
        let real = i128::from(now.saturating_sub(self.booted));
        let counted = real + real * i128::from(self.drift_ppm) / 1_000_000;
        SECOND + u64::try_from(counted).unwrap_or(0)
    }

    /// As [`Clock::boottime_ns`], in milliseconds.
    pub(crate) fn boottime_ms(&self, now: Nanos) -> u64 {
        self.boottime_ns(now) / MS
    }

    /// The first moment at which [`Clock::boottime_ns`] gives at least `local`.
    pub(crate) fn when(&self, local: u64) -> Nanos {
        let counted = i128::from(local.saturating_sub(SECOND));
        let real = counted * 1_000_000 / (1_000_000 + i128::from(self.drift_ppm));
        let mut at = self.booted + u64::try_from(real).unwrap_or(0);
        while self.boottime_ns(at) < local {
            at += 1;
        }
        at
    }

    /// Sets the wall clock so many milliseconds ahead of the truth.
    pub(crate) fn set_wall(&mut self, ahead_ms: i64) {
        self.wall_offset = ahead_ms * 1_000_000;
    }

    pub(crate) fn is_wrong(&self) -> bool {
        self.wall_offset != 0
    }

    /// What the wall clock shows.
    pub(crate) fn wall(&self, now: Nanos) -> Timestamp {
        let nanos = i128::from(now) + i128::from(self.wall_offset);
        Timestamp {
            seconds: EPOCH_S + i64::try_from(nanos.div_euclid(1_000_000_000)).unwrap_or(0),
            nanos: i32::try_from(nanos.rem_euclid(1_000_000_000)).unwrap_or(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_time_is_reached_when_it_says() {
        for drift in [-90_000, -3, 0, 7, 90_000] {
            let clock = Clock::new(5 * SECOND, drift);
            for local in [SECOND, SECOND + 1, 77 * SECOND + 13] {
                let at = clock.when(local);
                assert!(clock.boottime_ns(at) >= local);
                assert!(at == 5 * SECOND || clock.boottime_ns(at - 1) < local);
            }
        }
    }
}
