//! Formats short values for display: states, times, ages and sizes. The current time is a
//! parameter.

use std::borrow::Cow;
use std::sync::OnceLock;

use jiff::tz::TimeZone;
use prost_types::Timestamp;
use trainyard_proto::v1::{BatchAiError, EstimateBasis, StartEstimate};
use trainyard_shared::rpc::redact;
use trainyard_shared::text::escape::is_unsafe;

pub(crate) use trainyard_shared::names::last_segment;
pub(crate) use trainyard_shared::text::{
    plural::count, size::format as bytes, time::seconds_between,
};

pub(crate) use crate::api::clock::now;

/// The time zone of the person who reads the output. Not set if a program reads it.
static READER_ZONE: OnceLock<TimeZone> = OnceLock::new();

/// Maximum number of names in one sentence.
const MAX_NAMES: usize = 5;

/// Replaces control characters, except line feeds and tabs, with spaces.
pub(crate) fn terminal_safe(text: &str) -> Cow<'_, str> {
    let drives = |c: char| is_unsafe(c) && !matches!(c, '\n' | '\t');
    if text.contains(drives) {
        Cow::Owned(text.replace(drives, " "))
    } else {
        Cow::Borrowed(text)
    }
}

/// The ids of a resource name without the collection names: `workspaces/w/clusters/c` gives `w/c`.
pub(crate) fn ids(name: &str) -> String {
    if name.starts_with(redact::JOB) {
        return redact::JOB_TEXT.to_owned();
    }
    trainyard_shared::names::ids(name)
}

/// The ID of a resource, optionally after the IDs of its parents.
pub(crate) fn short_name(name: &str, with_parents: bool) -> String {
    if with_parents {
        ids(name)
    } else {
        last_segment(name).to_owned()
    }
}

/// The IDs of resources, as one text.
pub(crate) fn id_list(names: &[String], separator: &str) -> String {
    let ids: Vec<&str> = names.iter().map(|name| last_segment(name)).collect();
    ids.join(separator)
}

/// The code and message of an error.
pub(crate) fn error_line(error: &BatchAiError) -> String {
    format!("{}: {}", error.code, error.message)
}

/// An enum value as it is written in files: `EXECUTION_STATE_RUNNING` with the prefix
/// `EXECUTION_STATE_` is `running`.
pub(crate) fn short(value: &str, prefix: &str) -> String {
    value
        .strip_prefix(prefix)
        .unwrap_or(value)
        .to_ascii_lowercase()
        .replace('_', "-")
}

/// How long ago, in at most two units: `42s`, `3m12s`, `5h7m`, `9d`.
pub(crate) fn age(from: Option<&Timestamp>, now: &Timestamp) -> String {
    from.map_or_else(String::new, |from| length(seconds_between(from, now)))
}

pub(crate) use trainyard_shared::text::duration::length;

/// The time until a job's expected start. `~` marks an estimate that is not based on time limits.
/// Empty if the job is not waiting for nodes.
pub(crate) fn starts_in(estimate: Option<&StartEstimate>, now: &Timestamp) -> String {
    let Some((estimate, at)) = estimate.and_then(|it| Some((it, it.time.as_ref()?))) else {
        return String::new();
    };
    let span = length(seconds_between(now, at));
    match estimate.basis() {
        EstimateBasis::Limit => span,
        EstimateBasis::Guess | EstimateBasis::Unspecified => "unknown".to_owned(),
        EstimateBasis::Learned | EstimateBasis::Idle => {
            format!("~{span}")
        }
    }
}

/// Names when they are few, else the first ones and how many more.
pub(crate) fn abbreviated_list(names: &[String], what: &str) -> String {
    let shown: Vec<String> = names.iter().take(MAX_NAMES).map(|name| ids(name)).collect();
    let mut text = format!("{}: {}", count(names.len() as u64, what), shown.join(", "));
    if names.len() > MAX_NAMES {
        text.push_str(&format!(", and {} more", names.len() - MAX_NAMES));
    }
    text
}

/// The notice for logs that were read from the share instead of their node.
pub(crate) fn copy_notice(files: &str) -> String {
    format!(
        "trainyard: read {files} from the share, which may lack the end; a node is lost or does not respond"
    )
}

/// From now on, times are written for a person at this machine.
pub(crate) fn use_local_times() {
    READER_ZONE.get_or_init(|| TimeZone::try_system().unwrap_or(TimeZone::UTC));
}

/// Seconds since 1970 as `2026-01-31 13:00:00 CET` for a person. Scripts get one word that never
/// changes its form: `2026-01-31T12:00:00Z`.
pub(crate) fn time_of_seconds(seconds: i64) -> String {
    match (READER_ZONE.get(), jiff::Timestamp::from_second(seconds)) {
        (Some(zone), Ok(time)) => time
            .to_zoned_datetime(zone.clone())
            .strftime("%Y-%m-%d %H:%M:%S %Z")
            .to_string(),
        _ => Timestamp { seconds, nanos: 0 }.to_string(),
    }
}

/// Like [`time_of_seconds`]; empty when there is none.
pub(crate) fn time(time: Option<&Timestamp>) -> String {
    time.map_or_else(String::new, |time| time_of_seconds(time.seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        assert_eq!(last_segment("workspaces/w/clusters/c"), "c");
        assert_eq!(ids("workspaces/w/experiments/e/jobs/j"), "w/e/j");
        assert_eq!(ids(&format!("{}:singleton", redact::JOB)), redact::JOB_TEXT);
        assert_eq!(
            short("EXECUTION_STATE_RUNNING", "EXECUTION_STATE_"),
            "running"
        );
    }

    #[test]
    fn nothing_but_lines_and_tabs_reaches_a_terminal() {
        assert_eq!(terminal_safe("a\tb\n"), "a\tb\n");
        assert_eq!(
            terminal_safe("\u{1b}[31mred\u{9b}1m\u{7f}\r\n"),
            " [31mred 1m  \n"
        );
    }

    #[test]
    fn lengths() {
        let cases = [
            (0, "0s"),
            (59, "59s"),
            (192, "3m12s"),
            (180, "3m"),
            (18_420, "5h7m"),
            (864_000, "10d"),
        ];
        for (seconds, text) in cases {
            assert_eq!(length(seconds), text);
        }
    }

    #[test]
    fn a_clock_behind_the_cluster_gives_no_negative_age() {
        let later = Timestamp {
            seconds: 10,
            nanos: 0,
        };
        assert_eq!(
            age(
                Some(&later),
                &Timestamp {
                    seconds: 5,
                    nanos: 0
                }
            ),
            "0s"
        );
    }
}
