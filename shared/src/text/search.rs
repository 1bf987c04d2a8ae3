//! The text that a user searches logs for. Nodes, the command and the dashboard must agree on what
//! matches, because a node leaves out the other lines.

use super::escape::without_terminal_codes;

/// Longest text that a request may search for.
pub const MAX_BYTES: usize = 4_096;

/// Matches regardless of letter case and terminal codes.
#[derive(Debug, Clone)]
pub struct Needle(String);

impl Needle {
    /// For the text as the user wrote it.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(fold(text))
    }

    /// Whether any of these lines has the text.
    #[must_use]
    pub fn is_in(&self, lines: &[u8]) -> bool {
        let has = |text: &str| fold(text).contains(&self.0);
        let text = String::from_utf8_lossy(lines);
        if !text.contains('\u{1b}') {
            return has(&text);
        }
        // An unfinished code must not hide the next line.
        (text.split_inclusive(['\n', '\r'])).any(|line| has(&without_terminal_codes(line)))
    }

    /// The bytes of the first match in a line without terminal codes.
    #[must_use]
    pub fn find(&self, line: &str) -> Option<std::ops::Range<usize>> {
        let start = fold(line).find(&self.0)?;
        Some(start..start + self.0.len())
    }
}

/// Lower case with the same offsets, so the few letters whose lower case has another length stay as
/// they are.
fn fold(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let lower = |c: char| {
        let lower = c.to_lowercase().next();
        lower
            .filter(|lower| lower.len_utf8() == c.len_utf8())
            .unwrap_or(c)
    };
    text.chars().map(lower).collect()
}
