//! Durations and local times as Slurm's commands print them, and the time arguments of `sacct`.

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;

use crate::output;

const STANDARD: &str = "%Y-%m-%dT%H:%M:%S";
const DAY: u64 = 86_400;

/// `0:05`, `1:30:00` or `1-02:00:00`.
pub(crate) fn short_duration(seconds: u64) -> String {
    match seconds {
        0..3600 => format!("{}:{:02}", seconds / 60, seconds % 60),
        3600..DAY => format!(
            "{}:{:02}:{:02}",
            seconds / 3600,
            seconds / 60 % 60,
            seconds % 60
        ),
        _ => long_duration(seconds),
    }
}

/// `00:10:00` or `1-02:00:00`.
pub(crate) fn long_duration(seconds: u64) -> String {
    let time = format!(
        "{:02}:{:02}:{:02}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60
    );
    match seconds / DAY {
        0 => time,
        days => format!("{days}-{time}"),
    }
}

/// The current time and the user's time zone. Times are seconds since 1970.
#[derive(Debug, Clone)]
pub(crate) struct Clock {
    pub(crate) now: i64,
    zone: TimeZone,
    /// As for `strftime`.
    pattern: String,
}

impl Clock {
    pub(crate) fn new(now: i64, zone: TimeZone) -> Clock {
        Clock {
            now,
            zone,
            pattern: STANDARD.to_owned(),
        }
    }

    /// Follows `TZ` and `SLURM_TIME_FORMAT`.
    pub(crate) fn local(now: i64) -> Clock {
        let mut clock = Clock::new(now, TimeZone::system());
        match std::env::var("SLURM_TIME_FORMAT")
            .unwrap_or_default()
            .as_str()
        {
            "" | "standard" => {}
            pattern if pattern.contains('%') && clock.format_as(now, pattern).is_some() => {
                pattern.clone_into(&mut clock.pattern)
            }
            _ => output::warn(
                "SLURM_TIME_FORMAT is ignored: it must be `standard` or a pattern for strftime",
            ),
        }
        clock
    }

    /// [`Clock::local`] at this host's time.
    pub(crate) fn system() -> Clock {
        Clock::local(Timestamp::now().as_second())
    }

    pub(crate) fn format(&self, time: i64) -> String {
        self.format_as(time, &self.pattern)
            .unwrap_or_else(|| time.to_string())
    }

    /// Like [`format`](Self::format), for a time that may not be known yet.
    pub(crate) fn format_or_unknown(&self, time: Option<i64>) -> String {
        time.map_or_else(|| "Unknown".to_owned(), |time| self.format(time))
    }

    pub(crate) fn format_as(&self, time: i64, pattern: &str) -> Option<String> {
        let local = Timestamp::from_second(time)
            .ok()?
            .to_zoned_datetime(self.zone.clone());
        jiff::fmt::strtime::format(pattern, &local).ok()
    }

    /// Reads `now-2days`, `today`, `noon`, `14:30`, `2031-05-17T08:30`, `05/17/31-08:30`, `0517`
    /// and similar forms.
    pub(crate) fn parse(&self, text: &str) -> Result<i64, String> {
        let time = self.read(&text.trim().to_ascii_lowercase());
        time.ok_or_else(|| {
            "expected a time such as 2031-05-17T08:30, 05/17, 08:30, today or now-2days".to_owned()
        })
    }

    /// Reads `--begin`. A time of day or a date without a year means its next occurrence. `None`:
    /// the time has come.
    pub(crate) fn parse_begin(&self, text: &str) -> Result<Option<i64>, String> {
        let text = text.trim().to_ascii_lowercase();
        let read = || {
            let time = self.read(&text)?;
            if time >= self.now
                || ["now", "today", "yesterday"]
                    .iter()
                    .any(|word| text.starts_with(word))
            {
                return Some(time);
            }
            let today = self
                .zone
                .to_datetime(Timestamp::from_second(self.now).ok()?)
                .date();
            let seen_from = |day: Date| {
                let now = day
                    .to_zoned_datetime(self.zone.clone())
                    .ok()?
                    .timestamp()
                    .as_second();
                Clock::new(now, self.zone.clone()).read(&text)
            };
            let is_today = time >= self.read("today")?;
            seen_from(
                if is_today {
                    today
                } else {
                    today.last_of_year()
                }
                .tomorrow()
                .ok()?,
            )
        };
        let time = read()
            .ok_or("expected a time such as 22:00, tomorrow, now+2hours or 2031-05-17T08:30")?;
        Ok((time > self.now).then_some(time))
    }

    fn read(&self, text: &str) -> Option<i64> {
        if let Some(offset) = text.strip_prefix("now") {
            return self.now.checked_add(read_offset(offset)?);
        }
        let today = self
            .zone
            .to_datetime(Timestamp::from_second(self.now).ok()?)
            .date();
        let (date, time) = match text {
            "today" | "midnight" => (today, "0:00"),
            "yesterday" => (today.yesterday().ok()?, "0:00"),
            "tomorrow" => (today.tomorrow().ok()?, "0:00"),
            "elevenses" => (today, "11:00"),
            "noon" => (today, "12:00"),
            "fika" => (today, "15:00"),
            "teatime" => (today, "16:00"),
            _ if read_time(text).is_some() => (today, text),
            _ if text.contains(':') => {
                let (date, time) = text.rsplit_once(['t', '-', ' '])?;
                (read_date(date, today)?, time)
            }
            _ => (read_date(text, today)?, "0:00"),
        };
        let local = date
            .to_datetime(read_time(time)?)
            .to_zoned_datetime(self.zone.clone());
        Some(local.ok()?.timestamp().as_second())
    }
}

/// Nothing, or a sign, a number and the start of a unit.
fn read_offset(text: &str) -> Option<i64> {
    if text.is_empty() {
        return Some(0);
    }
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let units = [
        ("seconds", 1),
        ("minutes", 60),
        ("hours", 3600),
        ("days", 86_400),
        ("weeks", 604_800),
    ];
    let (_, seconds) = units
        .iter()
        .find(|(unit, _)| unit.starts_with(&text[number.len()..]))?;
    let count: i64 = number
        .trim_end()
        .parse()
        .ok()
        .filter(|_| text.starts_with(['+', '-']))?;
    count.checked_mul(*seconds)
}

fn numbers<'a>(parts: impl Iterator<Item = &'a str>) -> Option<Vec<i16>> {
    parts.map(|part| part.parse().ok()).collect()
}

fn read_date(text: &str, today: Date) -> Option<Date> {
    let parts = if text.contains(['-', '/', '.']) {
        numbers(text.split(['-', '/', '.']))?
    } else {
        numbers(
            text.as_bytes()
                .chunks(2)
                .map(|pair| str::from_utf8(pair).unwrap_or_default()),
        )?
    };
    let (year, month, day) = match parts[..] {
        [year, month, day] if text.contains('-') => (year, month, day),
        [month, day, year @ 0..100] => (2000 + year, month, day),
        [month, day, year] => (year, month, day),
        [month, day] => (today.year(), month, day),
        _ => return None,
    };
    Date::new(year, month.try_into().ok()?, day.try_into().ok()?).ok()
}

fn read_time(text: &str) -> Option<Time> {
    let digits = text.trim_end_matches(['a', 'p', 'm']);
    let (hour, minute, second) = match numbers(digits.trim_end().split(':'))?[..] {
        [hour, minute] => (hour, minute, 0),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    let hour = match (&text[digits.len()..], hour) {
        ("", _) => hour,
        ("am", 1..=12) => hour % 12,
        ("pm", 1..=12) => hour % 12 + 12,
        _ => return None,
    };
    Time::new(
        hour.try_into().ok()?,
        minute.try_into().ok()?,
        second.try_into().ok()?,
        0,
    )
    .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_two_forms() {
        assert_eq!(
            [5, 600, 5400, 93_600].map(short_duration),
            ["0:05", "10:00", "1:30:00", "1-02:00:00"]
        );
        assert_eq!(
            [0, 600, 93_600].map(long_duration),
            ["00:00:00", "00:10:00", "1-02:00:00"]
        );
    }

    #[test]
    fn time_arguments_are_local() {
        let now = "2031-05-17T22:30:10Z"
            .parse::<Timestamp>()
            .unwrap()
            .as_second();
        let clock = Clock::new(now, TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap());
        for (text, wanted) in [
            ("now", "2031-05-18T00:30:10"),
            ("now-2days", "2031-05-16T00:30:10"),
            ("NOW+1hour", "2031-05-18T01:30:10"),
            ("now-10", "2031-05-18T00:30:00"),
            ("today", "2031-05-18T00:00:00"),
            ("noon", "2031-05-18T12:00:00"),
            ("3:05 PM", "2031-05-18T15:05:00"),
            ("2031-01-02", "2031-01-02T00:00:00"),
            ("2031-01-02T03:00", "2031-01-02T03:00:00"),
            ("2031-01-02-03:04:05", "2031-01-02T03:04:05"),
            ("01/02/30-03:04", "2030-01-02T03:04:00"),
            ("0102", "2031-01-02T00:00:00"),
            ("010229", "2029-01-02T00:00:00"),
        ] {
            assert_eq!(clock.format(clock.parse(text).unwrap()), wanted, "{text}");
        }
        for text in [
            "",
            "now2",
            "now-1year",
            "now-9223372036854775807weeks",
            "25:00",
            "13:00pm",
            "2031-02-30",
            "aäb",
        ] {
            assert!(clock.parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_begin_time_is_the_next_occurrence() {
        // 2031-05-17T08:30.
        let clock = Clock::new(1_936_773_000, TimeZone::UTC);
        for (text, wanted) in [
            ("now", ""),
            ("today", ""),
            ("2020-01-01", ""),
            ("now+90", "2031-05-17T08:31:30"),
            ("noon", "2031-05-17T12:00:00"),
            ("08:00", "2031-05-18T08:00:00"),
            ("midnight", "2031-05-18T00:00:00"),
            ("01/02", "2032-01-02T00:00:00"),
        ] {
            let time = clock.parse_begin(text).unwrap();
            assert_eq!(
                time.map(|time| clock.format(time)).unwrap_or_default(),
                wanted,
                "{text}"
            );
        }
    }
}
