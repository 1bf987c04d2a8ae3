//! Reads the times in flags and filters. As with `sbatch`, a time without an offset is local.

use jiff::ZonedDateTime;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use prost_types::Timestamp;
use trainyard_shared::text::{duration, lookalikes, time};

use crate::output::console::note;

const EXPECTED: &str =
    "expected a time such as 2031-05-17T22:00 (local), 2031-05-17T22:00Z or 2031-05-17T22:00+02:00";
const EXPECTED_BEGIN: &str = "expected a delay such as 2h, or a time such as 22:00, 2031-05-17T22:00 or 2031-05-17T22:00+02:00";

/// A date, or a date and time.
pub(crate) fn parse(text: &str) -> Result<Timestamp, String> {
    in_zone(text, &TimeZone::system(), EXPECTED)
}

/// As [`parse`], but a date alone starts at midnight UTC, like the days and months of usage
/// reports.
pub(crate) fn report_boundary(text: &str) -> Result<Timestamp, String> {
    let (day, local) = (text.trim(), parse(text));
    match time::parse(day) {
        Ok(utc) if day.len() == "2031-05-17".len() => {
            if local != Ok(utc) {
                note(&format!(
                    "trainyard: the days of usage reports are in UTC; for local midnight, write {day}T00:00"
                ));
            }
            Ok(utc)
        }
        _ => local,
    }
}

/// As [`parse`], or the latest occurrence of a time of day. `expected` is the error for other text.
pub(crate) fn past(text: &str, expected: &str) -> Result<Timestamp, String> {
    let now = ZonedDateTime::now();
    let Some(clock) = time_of_day(text.trim()) else {
        return in_zone(text, now.time_zone(), expected);
    };
    let day = now.date().yesterday().ok().filter(|_| clock > now.time());
    local(
        day.unwrap_or(now.date()).to_datetime(clock),
        now.time_zone(),
    )
}

/// As [`parse`], or a delay, or the next occurrence of a time of day.
pub(crate) fn begin(text: &str) -> Result<Timestamp, String> {
    let now = ZonedDateTime::now();
    let seconds = seconds(text.trim(), &now)?;
    if seconds < now.timestamp().as_second() - 60 {
        note("warning: the begin time is in the past, so the job does not wait");
    }
    Ok(time::from_seconds(seconds))
}

/// Seconds since 1970.
fn seconds(text: &str, now: &ZonedDateTime) -> Result<i64, String> {
    let delay = text.strip_prefix("now+").or(text.strip_prefix('+'));
    let delay = duration::parse(delay.unwrap_or(text)).ok();
    if text == "now" {
        Ok(now.timestamp().as_second())
    } else if let Some(delay) = delay.filter(|_| text.ends_with(char::is_alphabetic)) {
        Ok(now.timestamp().as_second().saturating_add(delay.seconds))
    } else if let Some(clock) = time_of_day(text) {
        let day = now.date().tomorrow().ok().filter(|_| clock < now.time());
        Ok(local(
            day.unwrap_or(now.date()).to_datetime(clock),
            now.time_zone(),
        )?
        .seconds)
    } else {
        Ok(in_zone(text, now.time_zone(), EXPECTED_BEGIN)?.seconds)
    }
}

fn time_of_day(text: &str) -> Option<Time> {
    Time::strptime("%H:%M", text)
        .or_else(|_| Time::strptime("%H:%M:%S", text))
        .ok()
}

fn in_zone(text: &str, zone: &TimeZone, expected: &str) -> Result<Timestamp, String> {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let text = text
        .replace(" UTC", "Z")
        .replace(" +", "+")
        .replace(" -", "-");
    if let Some(exact) = with_abbreviation(&text, zone) {
        return Ok(time::from_seconds(exact.as_second()));
    }
    if time::has_offset(&text) {
        return time::parse(&text).map_err(|_| expected.to_owned());
    }
    // The parser would ignore the name of a zone in brackets.
    let civil = text
        .parse::<DateTime>()
        .ok()
        .filter(|_| !text.contains('['));
    local(civil.ok_or(expected)?, zone)
}

/// A time as the command prints it, such as `2031-05-17 10:30:00 CEST`. Abbreviations are not
/// unique, so only those of `zone` are known.
fn with_abbreviation(text: &str, zone: &TimeZone) -> Option<jiff::Timestamp> {
    let (civil, abbreviation) = text.rsplit_once(' ')?;
    let civil: DateTime = civil.parse().ok()?;
    let candidates = || zone.to_ambiguous_timestamp(civil);
    let mut both = [candidates().earlier(), candidates().later()]
        .into_iter()
        .flatten();
    both.find(|exact| zone.to_offset_info(*exact).abbreviation() == abbreviation)
}

fn local(civil: DateTime, zone: &TimeZone) -> Result<Timestamp, String> {
    if zone.is_unknown() {
        note(
            "warning: your time zone is unknown, so the time is read as UTC; check the variable TZ, or add an offset such as +02:00",
        );
    }
    let candidates = zone.to_ambiguous_timestamp(civil);
    if candidates.is_ambiguous() {
        return Err(format!(
            "{civil} occurs twice or never in your time zone, because the clocks change; add an offset such as +02:00"
        ));
    }
    let exact = candidates
        .unambiguous()
        .map_err(|error| error.to_string())?;
    time::parse(&exact.to_string()).map_err(|error| error.to_string())
}

/// A filter of jobs with its local times converted to UTC, because the schedulers do not know the
/// user's time zone.
pub(crate) fn filter(text: &str) -> Result<String, String> {
    filter_in_zone(text, &TimeZone::system())
}

/// As [`filter`], for a command that changes the jobs. An unset shell variable must not select all.
pub(crate) fn filter_of_change(text: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        return Err("--filter is empty and would match every job; give a condition, such as `state = queued`".to_owned());
    }
    filter(text)
}

fn filter_in_zone(mut rest: &str, zone: &TimeZone) -> Result<String, String> {
    let (mut out, mut previous) = (String::new(), "");
    let is_separator = |c: char| c.is_whitespace() || "=!<>~()".contains(c);
    while let Some(start) = rest.find(|c| !is_separator(c)) {
        let (operator, tail) = rest.split_at(start);
        let end = quoted_length(tail).or_else(|| tail.find(is_separator));
        let (word, after) = tail.split_at(end.unwrap_or(tail.len()));
        let value = word.trim_matches(['"', '\'']);
        if let Some(found) = lookalikes::first(word).filter(|_| value == word) {
            return Err(format!("the filter has {found}"));
        }
        out.push_str(operator);
        if ["creation_time", "active_time"].contains(&previous) && !operator.trim().is_empty() {
            out.push_str(&format!(
                "\"{}\"",
                time::format(&in_zone(value, zone, EXPECTED)?)
            ));
        } else {
            out.push_str(word);
        }
        (previous, rest) = (word, after);
    }
    Ok(out + rest)
}

/// Length of the quoted value at the start of the text.
fn quoted_length(text: &str) -> Option<usize> {
    let mut chars = text.char_indices();
    let (_, quote) = chars.next().filter(|(_, c)| matches!(c, '"' | '\''))?;
    loop {
        match chars.next()? {
            (at, c) if c == quote => return Some(at + 1),
            (_, '\\') => chars.next(),
            _ => None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_local_and_a_delay_needs_a_unit() {
        let now: ZonedDateTime = "2031-05-17T12:00+02:00[+02:00]".parse().unwrap();
        let hours = |text| Some((seconds(text, &now).ok()? - now.timestamp().as_second()) / 3_600);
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

    fn berlin() -> TimeZone {
        TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
    }

    #[test]
    fn a_local_time_must_name_one_moment() {
        let read = |text| in_zone(text, &berlin(), EXPECTED).map(|at| time::format(&at));
        for text in [
            "2031-05-17\u{a0}10:00",
            "2031-05-17 08:00 UTC",
            "2031-05-17 10:00:00 CEST",
            "2031-05-17 03:00:00 -0500",
        ] {
            assert_eq!(read(text).unwrap(), "2031-05-17T08:00:00Z");
        }
        for text in ["2031-03-30T02:30", "2031-10-26T02:30"] {
            assert!(read(text).unwrap_err().contains("clocks change"));
        }
        assert!(read("2031-05-17T10:00[Asia/Tokyo]").is_err());
    }

    #[test]
    fn only_the_times_of_a_filter_are_converted() {
        let read = |text| filter_in_zone(text, &berlin());
        assert_eq!(
            read("creation_time>='2031-05-17 10:00' AND creation_time < 2031-12-02").unwrap(),
            r#"creation_time>="2031-05-17T08:00:00Z" AND creation_time < "2031-12-01T23:00:00Z""#
        );
        let other = r#"name = creation_time AND text : "\" creation_time > 2031-05-17" "#;
        assert_eq!(read(other).unwrap(), other);
        assert!(
            read("user != “ann”")
                .unwrap_err()
                .contains("typographic quote")
        );
    }
}
