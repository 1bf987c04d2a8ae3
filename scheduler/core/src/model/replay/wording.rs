//! Keeps the wording of stored messages stable across releases.
//!
//! Some messages become part of the state: refusals in the audit trail, errors of attempts, and
//! reasons of nodes. Replaying an old log, and applying a log during a rolling upgrade, must give
//! the same bytes as the older release did. The code therefore writes only today's wording, and
//! [`stored`] converts it back while the feature level is lower.
//!
//! `wording_before_N.txt` and `earlier_wording.txt` (before level 12) have one paragraph for each
//! phrase: the newer text, then the earlier text, each between bars.

use prost_types::Timestamp;
use trainyard_shared::text::{duration, shorten, time};

use crate::model::levels::{Feature, Level};
use crate::model::outcome::Refusal;

const BEFORE_12: &str = include_str!("earlier_wording.txt");
const BEFORE_14: &str = include_str!("wording_before_14.txt");
const BEFORE_16: &str = include_str!("wording_before_16.txt");

/// Phrases that follow a duration, which was in ISO 8601 before level 14.
const AFTER_DURATIONS: &[&str] = &[
    " is longer than the maximum time ",
    "; ask for less, or ask an owner of workspace ",
    "; shorten it, or set maxWallClockTime",
    " must come before the timeout of ",
    "; change both together",
];

/// The message as the state stores it at this feature level.
pub(crate) fn stored(mut message: String, level: Level) -> String {
    if !level.has(Feature::PRECISE_REASONS) {
        message = replace(message, BEFORE_16);
    }
    if !level.has(Feature::READABLE_TIMES) {
        message = before_14(message);
    }
    if !level.has(Feature::PLAIN_MESSAGES) {
        message = replace(message, BEFORE_12);
    }
    message
}

/// Like [`stored`]. A list of violations is shortened by its length, so it is converted before it
/// is shortened.
pub(crate) fn stored_refusal(refusal: &Refusal, level: Level) -> String {
    if level.has(Feature::READABLE_TIMES)
        || refusal.message != shorten::sentence(&refusal.violations)
    {
        return stored(refusal.message.clone(), level);
    }
    let mut violations = refusal.violations.clone();
    for violation in &mut violations {
        violation.message = before_14(std::mem::take(&mut violation.message));
    }
    stored(shorten::sentence(&violations), level)
}

/// A time in a stored message. Its fraction of a second cannot be restored later, so the form is
/// chosen here.
pub(crate) fn moment(at: &Timestamp, level: Level, earlier: fn(&Timestamp) -> String) -> String {
    if !level.has(Feature::READABLE_TIMES) {
        earlier(at)
    } else {
        time::readable(at)
    }
}

/// A length of time in a stored message.
pub(crate) fn length(seconds: u64, level: Level) -> String {
    if !level.has(Feature::READABLE_TIMES) {
        format!("{seconds} s")
    } else {
        duration::length(seconds)
    }
}

fn before_14(mut message: String) -> String {
    for phrase in AFTER_DURATIONS {
        let convert = |part: &str| {
            let head = part.strip_suffix(phrase)?;
            let word = head.rsplit([' ', '(']).next()?;
            let iso = duration::format(&duration::parse_signed(word).ok()?);
            Some(format!("{}{iso}{phrase}", head.strip_suffix(word)?))
        };
        message = message
            .split_inclusive(phrase)
            .map(|part| convert(part).unwrap_or_else(|| part.to_owned()))
            .collect();
    }
    replace(message, BEFORE_14)
}

fn replace(message: String, pairs: &str) -> String {
    phrases(pairs).fold(message, |message, (today, earlier)| {
        if message.contains(today) {
            message.replace(today, earlier)
        } else {
            message
        }
    })
}

fn phrases(pairs: &str) -> impl Iterator<Item = (&str, &str)> {
    pairs.split("\n\n").filter_map(|paragraph| {
        let mut texts = paragraph.lines().map(|line| line.trim_matches('|'));
        Some((texts.next()?, texts.next()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_phrase_converts_to_exactly_its_earlier_text() {
        assert!(phrases(BEFORE_12).count() > 50);
        for (today, earlier) in phrases(BEFORE_12) {
            assert_eq!(stored(today.to_owned(), Level::new(11)), earlier);
            assert_eq!(
                stored(today.to_owned(), Feature::PLAIN_MESSAGES.level()),
                today
            );
        }
        for (today, earlier) in phrases(BEFORE_14) {
            assert_eq!(stored(today.to_owned(), Level::new(13)), earlier);
            assert_eq!(
                stored(today.to_owned(), Feature::READABLE_TIMES.level()),
                today
            );
        }
    }

    #[test]
    fn durations_convert_to_their_earlier_form_and_names_do_not() {
        let text = |asked, most| {
            format!(
                "{asked} is longer than the maximum time of cluster 4h, {most}; ask for less, or ask an owner of workspace 1d"
            )
        };
        let refusal = Refusal::invalid_field("j", "limit", text("1d1.5s", "4h"));
        let earlier = Refusal::invalid_field("j", "limit", text("P1DT1.5S", "PT4H"));
        assert_eq!(stored_refusal(&refusal, Level::new(13)), earlier.message);
        assert_eq!(
            stored_refusal(&refusal, Feature::READABLE_TIMES.level()),
            refusal.message
        );
    }
}
