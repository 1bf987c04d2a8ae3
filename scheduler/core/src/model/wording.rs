//! Keeps the wording of stored messages stable across releases.
//!
//! Some messages become part of the state: refusals in the audit trail, errors of attempts, and reasons of nodes. Replaying an old log, and
//! applying a log during a rolling upgrade, must give the same bytes as the older release did. The code therefore writes only today's
//! wording, and [`stored`] converts it back while the feature level is lower.
//!
//! `earlier_wording.txt` has one paragraph for each phrase: today's text, then the earlier text, each between bars.

use crate::model::levels::Level;

/// The message as the state stores it at this feature level.
pub(crate) fn stored(message: String, level: Level) -> String {
    if level >= Level::PLAIN_MESSAGES {
        return message;
    }
    phrases().fold(message, |message, (today, earlier)| {
        match message.contains(today) {
            true => message.replace(today, earlier),
            false => message,
        }
    })
}

fn phrases() -> impl Iterator<Item = (&'static str, &'static str)> {
    let paragraphs = include_str!("earlier_wording.txt").split("\n\n");
    paragraphs.filter_map(|paragraph| {
        let mut texts = paragraph.lines().map(|line| line.trim_matches('|'));
        Some((texts.next()?, texts.next()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_phrase_converts_to_exactly_its_earlier_text() {
        assert!(phrases().count() > 50);
        for (today, earlier) in phrases() {
            assert_eq!(stored(today.to_owned(), Level::HARDWARE_CHOICE), earlier);
            assert_eq!(stored(today.to_owned(), Level::PLAIN_MESSAGES), today);
        }
    }
}
