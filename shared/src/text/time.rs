//! Parses and formats points in time. Output is always in UTC.
//!
//! This module is pure: it must never read the clock or the local time zone.

use prost_types::Timestamp;

/// Why a text is not a point in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a time; write a date (2031-05-17) or a date and time (2031-05-17T08:30:00Z), in UTC unless you add an offset"
)]
pub struct TimeError(String);

/// The time that is `seconds` after the start of 1970.
#[must_use]
pub const fn from_seconds(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 0 }
}

/// Reads RFC 3339, a date and time without an offset (taken as UTC), or a date (taken as midnight
/// UTC).
pub fn parse(text: &str) -> Result<Timestamp, TimeError> {
    let without_offset = || {
        let time: Timestamp = text.trim().parse().ok()?;
        jiff::Timestamp::new(time.seconds, time.nanos).ok()
    };
    let time: Option<jiff::Timestamp> = text.trim().parse().ok();
    let time = time
        .or_else(without_offset)
        .ok_or_else(|| TimeError(text.chars().take(40).collect()))?;
    // The protocol counts nanoseconds upwards from the second below, also before 1970.
    let (seconds, nanos) = (time.as_second(), time.subsec_nanosecond());
    Ok(if nanos < 0 {
        Timestamp {
            seconds: seconds - 1,
            nanos: nanos + 1_000_000_000,
        }
    } else {
        Timestamp { seconds, nanos }
    })
}

/// Whether a date and time ends with `Z` or an offset from UTC.
#[must_use]
pub fn has_offset(text: &str) -> bool {
    let clock = text.trim().get("2031-05-17".len()..).unwrap_or_default();
    clock.contains(['Z', 'z', '+', '-'])
}

/// Writes RFC 3339 in UTC, with as many digits of the second as it has: `2031-05-17T08:30:00.25Z`.
/// A time outside of the years -9999 to 9999, which no Trainyard writes, becomes its number of
/// seconds since 1970.
#[must_use]
pub fn format(time: &Timestamp) -> String {
    match jiff::Timestamp::new(time.seconds, time.nanos) {
        Ok(time) => time.to_string(),
        Err(_) => time.seconds.to_string(),
    }
}

/// Writes a time for people, in whole seconds: `2031-05-17 08:30:00 UTC`.
#[must_use]
pub fn readable(time: &Timestamp) -> String {
    readable_seconds(time.seconds)
}

/// Like [`readable`], for seconds since 1970.
#[must_use]
pub fn readable_seconds(seconds: i64) -> String {
    format(&Timestamp { seconds, nanos: 0 })
        .replace('T', " ")
        .replace('Z', " UTC")
}

/// Formats an HTTP date: `Sat, 17 May 2031 08:30:00 GMT`. A time outside its range becomes 1970.
#[must_use]
pub fn http(seconds: i64) -> String {
    let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
    let printer = jiff::fmt::rfc2822::DateTimePrinter::new();
    let text = printer.timestamp_to_rfc9110_string(&time);
    text.unwrap_or_else(|_| "Thu, 01 Jan 1970 00:00:00 GMT".to_owned())
}

/// The calendar month in UTC that contains a time, in seconds since 1970. `None` outside of the
/// supported years.
#[must_use]
pub fn month_of(seconds: i64) -> Option<std::ops::Range<i64>> {
    let time = jiff::Timestamp::from_second(seconds).ok()?;
    let date = jiff::tz::Offset::UTC.to_datetime(time).date();
    let start = (seconds.div_euclid(86_400) - i64::from(date.day() - 1)) * 86_400;
    Some(start..start + i64::from(date.days_in_month()) * 86_400)
}

/// Whole seconds from one time to another, or 0 if `to` is earlier than `from`.
#[must_use]
pub fn seconds_between(from: &Timestamp, to: &Timestamp) -> u64 {
    u64::try_from(to.seconds.saturating_sub(from.seconds)).unwrap_or(0)
}

/// Whole milliseconds from one time to another; 0 if `to` is earlier.
#[must_use]
pub fn ms_between(from: &Timestamp, to: &Timestamp) -> u64 {
    let ms = |t: &Timestamp| i128::from(t.seconds) * 1_000 + i128::from(t.nanos / 1_000_000);
    u64::try_from(ms(to) - ms(from)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_get_whole_seconds() {
        let time = parse("2031-05-17T08:30:00.626656823Z").unwrap();
        assert_eq!(readable(&time), "2031-05-17 08:30:00 UTC");
    }

    #[test]
    fn http_dates_are_formatted() {
        assert_eq!(http(1_936_773_000), "Sat, 17 May 2031 08:30:00 GMT");
        assert_eq!(http(i64::MAX), "Thu, 01 Jan 1970 00:00:00 GMT");
    }

    #[test]
    fn a_time_without_an_offset_is_in_utc() {
        assert_eq!(parse("2031-05-17T08:30:00"), parse("2031-05-17T08:30:00Z"));
        assert_eq!(parse(" 2031-05-17 "), parse("2031-05-17T00:00:00Z"));
        for text in ["2031-13-01", "2031-02-30", "2031", "+100000-01-01", ""] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn formatted_times_round_trip() {
        for (seconds, nanos, text) in [
            (0, 0, "1970-01-01T00:00:00Z"),
            (1_936_773_000, 250_000_000, "2031-05-17T08:30:00.25Z"),
            (-1, 500_000_000, "1969-12-31T23:59:59.5Z"),
        ] {
            let time = Timestamp { seconds, nanos };
            assert_eq!(format(&time), text);
            assert_eq!(parse(text), Ok(time));
        }
        assert_eq!(
            parse("2031-05-17T10:30:00+02:00").unwrap().seconds,
            1_936_773_000
        );
        assert_eq!(
            format(&Timestamp {
                seconds: i64::MAX,
                nanos: 0
            }),
            i64::MAX.to_string()
        );
        assert!(parse("yesterday").is_err());
    }
}
