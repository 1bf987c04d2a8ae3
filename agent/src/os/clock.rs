//! The host's clocks: the boot clock for leases, which restarts at each boot, and the wall clock
//! for display.
//!
//! Leases must never be measured with the wall clock, which can jump.

use std::time::{SystemTime, UNIX_EPOCH};

use prost_types::Timestamp;
use trainyard_shared::text::time;

/// Nanoseconds of `CLOCK_BOOTTIME`: since the boot of the host, time spent suspended included.
///
/// Every process of the host reads the same clock, so that shims can judge a deadline the agent
/// wrote.
#[must_use]
pub fn boottime_ns() -> u64 {
    // The call cannot fail for a clock every supported kernel has; should it, time zero would make
    // every lease look fresh, hence the end of time, which ends tasks instead of running them
    // twice.
    match nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME) {
        Ok(time) => {
            let seconds = u64::try_from(time.tv_sec()).unwrap_or(0);
            let nanos = u64::try_from(time.tv_nsec()).unwrap_or(0);
            seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
        }
        Err(_) => u64::MAX,
    }
}

/// Changes at each boot of the host.
#[must_use]
pub fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// The wall clock in milliseconds since 1970.
#[must_use]
pub fn unix_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |elapsed| {
            u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
        })
}

/// The wall clock as a protocol timestamp.
#[must_use]
pub fn wall() -> Timestamp {
    wall_at(SystemTime::now())
}

/// A point of the wall clock as a protocol timestamp; times before 1970 become 1970.
#[must_use]
pub fn wall_at(time: SystemTime) -> Timestamp {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp {
        seconds: i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(since.subsec_nanos()).unwrap_or(0),
    }
}

/// `2026-03-01T12:00:00.123Z`, for lines of the execution log.
#[must_use]
pub fn rfc3339(time: &Timestamp) -> String {
    let whole = time::format(&time::from_seconds(time.seconds));
    let millis = time.nanos / 1_000_000;
    whole.replace('Z', &format!(".{millis:03}Z"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted_readably() {
        let cases = [
            (0, 0, "1970-01-01T00:00:00.000Z"),
            (951_782_400, 5_000_000, "2000-02-29T00:00:00.005Z"),
            (1_772_366_399, 999_999_999, "2026-03-01T11:59:59.999Z"),
            (4_102_444_800, 0, "2100-01-01T00:00:00.000Z"),
        ];
        for (seconds, nanos, text) in cases {
            assert_eq!(rfc3339(&Timestamp { seconds, nanos }), text);
        }
    }

    #[test]
    fn boot_time_moves_forward() {
        let first = boottime_ns();
        assert!(first > 0 && boottime_ns() >= first);
    }

    #[test]
    fn a_boot_has_an_id() {
        assert!(!boot_id().is_empty());
    }
}
