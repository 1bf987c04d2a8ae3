//! Parses and formats durations.
//!
//! This module is pure: it must never read the clock.

use jiff::{Span, SpanRelativeTo};
use prost_types::Duration;

/// Longest duration that the protocol can carry, in seconds: about 10,000 years.
const MAX_SECONDS: i64 = 315_576_000_000;
const SECONDS_PER_DAY: i64 = 86_400;

/// Why a text is not a duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// The text matches no supported format.
    #[error(
        "{0:?} is not a duration; write it with units (90s, 10m, 1h30m, 7d), as [d-]hh:mm:ss (48:00:00, 2-00:00:00), or in \
         ISO 8601 (PT1H30M, P7D)"
    )]
    Form(
        /// The start of the rejected text.
        String,
    ),
    /// The text has a sign or `ago`.
    #[error("{0:?} has a direction; give the whole length, without +, - or `ago`")]
    Signed(
        /// The start of the rejected text.
        String,
    ),
    /// The text uses months or years, which have no fixed length.
    #[error("{0:?} uses months or years, whose length varies; write days, such as 30d")]
    Calendar(
        /// The start of the rejected text.
        String,
    ),
    /// It is longer than the protocol can carry.
    #[error("{0:?} is too long")]
    TooLong(
        /// The start of the rejected text.
        String,
    ),
}

/// A duration of whole seconds.
#[must_use]
pub const fn from_seconds(seconds: i64) -> Duration {
    Duration { seconds, nanos: 0 }
}

/// Reads `P7D`, `PT1H30M`, `7.00:00:00`, `48:00:00`, `2-00:00:00`, `1-12`, `3600s`, `1h 30m`. A day
/// has 24 hours. `30` and `4:00` are refused, because tools disagree about their unit.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let (text, duration) = (text.trim(), parse_signed(text)?);
    // `+10m` is meant as an extension, but would shorten a limit to ten minutes.
    if text.starts_with(['+', '-']) || text.ends_with("ago") {
        return Err(DurationError::Signed(shown(text)));
    }
    Ok(duration)
}

/// As [`parse`], for what [`format`] has written, which can be negative.
pub fn parse_signed(text: &str) -> Result<Duration, DurationError> {
    let text = text.trim();
    let form = || DurationError::Form(shown(text));
    if let Some(result) = parse_clock(text).or_else(|| parse_days(text)) {
        return result.map_err(|()| DurationError::TooLong(shown(text)));
    }
    if text.contains(':') {
        // jiff would take 1:60:00.
        return Err(form());
    }
    let span: Span = text.parse().map_err(|_| form())?;
    if span.get_years() != 0 || span.get_months() != 0 {
        return Err(DurationError::Calendar(shown(text)));
    }
    let too_long = || DurationError::TooLong(shown(text));
    let length = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .map_err(|_| too_long())?;
    if length.as_secs().unsigned_abs() > MAX_SECONDS.unsigned_abs() {
        return Err(too_long());
    }
    Ok(Duration {
        seconds: length.as_secs(),
        nanos: length.subsec_nanos(),
    })
}

/// Reads a time limit as `sbatch --time` does: `30` is minutes and `4:30` is minutes and seconds.
/// Also reads every form of [`parse`].
pub fn parse_slurm(text: &str) -> Result<Duration, DurationError> {
    let text = text.trim();
    // `parse` is stricter about days, so that it refuses a date.
    match slurm_seconds(text).filter(|_| !text.contains('-')) {
        Some(seconds @ ..=MAX_SECONDS) => Ok(from_seconds(seconds)),
        Some(_) => Err(DurationError::TooLong(shown(text))),
        None => parse(text),
    }
}

/// Reads a job's time limit: `unlimited`, `infinite`, or any form of [`parse_slurm`].
pub fn parse_limit(text: &str) -> Result<Duration, DurationError> {
    match text.trim().to_ascii_lowercase().as_str() {
        "unlimited" | "infinite" => Ok(from_seconds(crate::limits::UNLIMITED_TIME_S)),
        _ => parse_slurm(text),
    }
}

/// Reads only Slurm's forms: `m`, `m:s`, `h:m:s` and `d-h[:m[:s]]`. The result saturates.
#[must_use]
pub fn slurm_seconds(text: &str) -> Option<i64> {
    let (days, clock) = match text.split_once('-') {
        Some((days, clock)) => (Some(number(days)?), clock),
        None => (None, text),
    };
    let parts = match (days, &numbers(clock)?[..]) {
        (None, &[minutes]) => [0, 0, minutes, 0],
        (None, &[minutes, seconds]) => [0, 0, minutes, seconds],
        (Some(days), &[hours]) => [days, hours, 0, 0],
        (Some(days), &[hours, minutes]) => [days, hours, minutes, 0],
        (days, &[hours, minutes, seconds]) => [days.unwrap_or(0), hours, minutes, seconds],
        _ => return None,
    };
    Some(total(parts).unwrap_or(i64::MAX))
}

/// Truncates a text for an error message.
fn shown(text: &str) -> String {
    text.chars().take(40).collect()
}

/// Reads digits. A number that does not fit is `i64::MAX`, which [`total`] refuses.
fn number(digits: &str) -> Option<i64> {
    let is_plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    is_plain.then(|| digits.parse().unwrap_or(i64::MAX))
}

/// Reads numbers that are separated by colons.
fn numbers(text: &str) -> Option<Vec<i64>> {
    text.split(':').map(number).collect()
}

/// Converts days, hours, minutes and seconds to seconds. Fails if the protocol cannot carry the
/// result.
fn total(parts: [i64; 4]) -> Result<i64, ()> {
    let units = parts.into_iter().zip([SECONDS_PER_DAY, 3600, 60, 1]);
    let seconds = units.fold(0_i64, |sum, (count, unit)| {
        sum.saturating_add(count.saturating_mul(unit))
    });
    (seconds <= MAX_SECONDS).then_some(seconds).ok_or(())
}

/// Reads `d.hh:mm:ss` and `hh:mm:ss`, with an optional fraction of the second; None if the text has
/// another form.
fn parse_clock(text: &str) -> Option<Result<Duration, ()>> {
    let [head, minutes, seconds] = text.split(':').collect::<Vec<_>>()[..] else {
        return None;
    };
    let (days, hours) = match head.split_once('.') {
        Some((days, hours)) => (number(days)?, number(hours).filter(|hours| *hours < 24)?),
        None => (0, number(head)?),
    };
    let (seconds, fraction) = seconds.split_once('.').unwrap_or((seconds, "0"));
    let (minutes @ 0..60, seconds @ 0..60) = (number(minutes)?, number(seconds)?) else {
        return None;
    };
    number(fraction)?;
    let nanos = format!("{fraction:0<9.9}").parse().unwrap_or_default();
    Some(total([days, hours, minutes, seconds]).map(|seconds| Duration { seconds, nanos }))
}

/// Reads Slurm's `d-hh`, `d-hh:mm` and `d-hh:mm:ss`; None if the text has another form.
fn parse_days(text: &str) -> Option<Result<Duration, ()>> {
    let (days, clock) = text.split_once('-')?;
    let parts = match (number(days)?, &numbers(clock)?[..]) {
        // `2031-05` is a month.
        (days @ 0..1000, &[hours]) => [days, hours, 0, 0],
        (days, &[hours, minutes @ 0..60]) => [days, hours, minutes, 0],
        (days, &[hours, minutes @ 0..60, seconds @ 0..60]) => [days, hours, minutes, seconds],
        _ => return None,
    };
    Some(total(parts).map(from_seconds))
}

/// A length of time in at most two units, as people write it: `1m30s`.
#[must_use]
pub fn length(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => two(seconds / 60, 'm', seconds % 60, 's'),
        3600..86_400 => two(seconds / 3600, 'h', seconds % 3600 / 60, 'm'),
        _ if seconds < 10 * 86_400 => two(seconds / 86_400, 'd', seconds % 86_400 / 3600, 'h'),
        _ => format!("{}d", seconds / 86_400),
    }
}

fn two(large: u64, large_unit: char, small: u64, small_unit: char) -> String {
    if small == 0 {
        format!("{large}{large_unit}")
    } else {
        format!("{large}{large_unit}{small}{small_unit}")
    }
}

/// Writes a setting for people, without rounding and in a form that [`parse`] reads: `7d`, `1h30m`,
/// `0.25s`.
#[must_use]
pub fn exact(duration: &Duration) -> String {
    format(duration)
        .replace(['P', 'T'], "")
        .to_ascii_lowercase()
}

/// Writes a duration for programs, in ISO 8601: `P7D`, `PT1H30M`, `PT0.25S`, `PT0S`.
#[must_use]
pub fn format(duration: &Duration) -> String {
    let total = i128::from(duration.seconds) * 1_000_000_000 + i128::from(duration.nanos);
    let sign = if total < 0 { "-" } else { "" };
    let total = total.unsigned_abs();
    let (seconds, nanos) = (total / 1_000_000_000, total % 1_000_000_000);
    let (days, hours) = (seconds / 86_400, seconds / 3600 % 24);
    let (minutes, seconds) = (seconds / 60 % 60, seconds % 60);
    let mut text = format!("{sign}P");
    if days > 0 {
        text.push_str(&format!("{days}D"));
    }
    let mut time = String::new();
    if hours > 0 {
        time.push_str(&format!("{hours}H"));
    }
    if minutes > 0 {
        time.push_str(&format!("{minutes}M"));
    }
    if nanos > 0 {
        let fraction = format!("{nanos:09}");
        time.push_str(&format!("{seconds}.{}S", fraction.trim_end_matches('0')));
    } else if seconds > 0 || (time.is_empty() && days == 0) {
        time.push_str(&format!("{seconds}S"));
    }
    if !time.is_empty() {
        text.push('T');
        text.push_str(&time);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_forms_that_are_accepted() {
        let error = parse("10").unwrap_err().to_string();
        for form in ["90s", "10m", "1h30m", "7d", "PT1H30M", "P7D", "2-00:00:00"] {
            assert!(
                error.contains(form) && parse(form).is_ok(),
                "{form}: {error}"
            );
        }
    }

    #[test]
    fn every_form_is_read() {
        for (text, seconds, nanos) in [
            ("P7D", 604_800, 0),
            ("P1W", 604_800, 0),
            ("PT1H30M", 5_400, 0),
            ("P1DT1S", 86_401, 0),
            ("PT0.25S", 0, 250_000_000),
            ("PT0S", 0, 0),
            ("7.00:00:00", 604_800, 0),
            ("01:30:00", 5_400, 0),
            ("0.00:00:01.5", 1, 500_000_000),
            ("24:00:00", 86_400, 0),
            ("100:00:01", 360_001, 0),
            ("2-00:00:00", 172_800, 0),
            ("0-48:00:00", 172_800, 0),
            ("1-12", 129_600, 0),
            ("1-12:30", 131_400, 0),
            ("3600s", 3_600, 0),
            ("1h 30m", 5_400, 0),
            (" P1D ", 86_400, 0),
        ] {
            assert_eq!(parse(text), Ok(Duration { seconds, nanos }), "{text}");
        }
    }

    #[test]
    fn an_invalid_duration_suggests_valid_forms() {
        for text in [
            "",
            "7",
            "3600",
            "P",
            "PT",
            "soon",
            "1:2",
            "1.2.3:00:00",
            "1.24:00:00",
            "1-",
            "1-2-3",
            "1-00:60",
            "2031-05",
            "1:60:00",
            "🕐",
        ] {
            let error = parse(text).unwrap_err();
            assert!(matches!(error, DurationError::Form(_)), "{text}: {error}");
            assert!(error.to_string().contains("P7D"));
        }
        for text in ["+10m", " -10m", "10m ago", "-PT1S"] {
            assert!(matches!(parse_limit(text), Err(DurationError::Signed(_))));
        }
        assert!(matches!(parse("P1M"), Err(DurationError::Calendar(_))));
        assert!(matches!(parse("P1Y"), Err(DurationError::Calendar(_))));
        assert!(matches!(
            parse("99999999999999999999.00:00:00"),
            Err(DurationError::TooLong(_))
        ));
        assert!(parse("9223372036854775807d").is_err());
    }

    #[test]
    fn a_slurm_time_limit_counts_in_minutes() {
        for (text, seconds) in [
            ("30", 1_800),
            ("90:30", 5_430),
            ("0:90:00", 5_400),
            ("1-12", 129_600),
            ("2h", 7_200),
        ] {
            assert_eq!(parse_slurm(text), Ok(Duration { seconds, nanos: 0 }));
        }
        assert!(matches!(parse_slurm("1:"), Err(DurationError::Form(_))));
        assert_eq!(parse_limit("UNLIMITED"), parse("3650d"));
        assert_eq!(parse_limit("30"), parse("30m"));
        let long = parse_slurm("99999999999999999999");
        assert!(matches!(long, Err(DurationError::TooLong(_))));
    }

    #[test]
    fn formatted_durations_round_trip() {
        for (seconds, nanos, text) in [
            (0, 0, "PT0S"),
            (604_800, 0, "P7D"),
            (5_400, 0, "PT1H30M"),
            (90_061, 250_000_000, "P1DT1H1M1.25S"),
            (-1, -500_000_000, "-PT1.5S"),
        ] {
            let duration = Duration { seconds, nanos };
            assert_eq!(format(&duration), text);
            assert_eq!(parse_signed(text), Ok(duration));
            assert_eq!(parse_signed(&exact(&duration)), Ok(duration));
        }
        assert_eq!(exact(&parse("P1DT90S").unwrap()), "1d1m30s");
    }
}
