//! Reads `--begin`. As with `sbatch`, a time without an offset is local.

use jiff::ZonedDateTime;
use jiff::civil::{DateTime, Time};
use prost_types::Timestamp;
use trainyard_shared::text::duration;

const EXPECTED: &str = "expected a delay such as 2h, or a time such as 22:00, 2031-05-17T22:00 or 2031-05-17T22:00+02:00";

pub(super) fn parse(text: &str) -> Result<Timestamp, &'static str> {
    let seconds = seconds(text.trim(), &ZonedDateTime::now()).ok_or(EXPECTED)?;
    Ok(Timestamp { seconds, nanos: 0 })
}

/// Seconds since 1970.
fn seconds(text: &str, now: &ZonedDateTime) -> Option<i64> {
    let local = |time: DateTime| Some(now.time_zone().to_timestamp(time).ok()?.as_second());
    if text == "now" {
        Some(now.timestamp().as_second())
    } else if let Ok(time) = text.parse::<jiff::Timestamp>() {
        Some(time.as_second())
    } else if text.ends_with(char::is_alphabetic) {
        let delay = duration::parse(text.strip_prefix("now+").unwrap_or(text)).ok()?;
        now.timestamp().as_second().checked_add(delay.seconds)
    } else if let Ok(time) =
        Time::strptime("%H:%M", text).or_else(|_| Time::strptime("%H:%M:%S", text))
    {
        let day = if time < now.time() {
            now.date().tomorrow().ok()?
        } else {
            now.date()
        };
        local(day.to_datetime(time))
    } else {
        local(text.parse().ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_local_and_a_delay_needs_a_unit() {
        let now: ZonedDateTime = "2031-05-17T12:00+02:00[+02:00]".parse().unwrap();
        let hours = |text| Some((seconds(text, &now)? - now.timestamp().as_second()) / 3_600);
        for (text, wanted) in [
            ("now", 0),
            ("2h", 2),
            ("now+2hours", 2),
            ("22:00:00", 10),
            ("8:00", 20),
            ("2031-05-18", 12),
            ("2031-05-17 22:00", 10),
            ("2031-05-17T22:00Z", 12),
        ] {
            assert_eq!(hours(text), Some(wanted), "{text}");
        }
        for text in ["30", "12-24", "25:00", "10pm", "soon", ""] {
            assert_eq!(hours(text), None, "{text}");
        }
    }
}
