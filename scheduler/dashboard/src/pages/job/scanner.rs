//! Finds the lines of a log that contain a text, in bounded memory. Letter case and terminal codes
//! are ignored. Pure.

use trainyard_shared::text::escape::without_terminal_codes;
use trainyard_shared::text::search::Needle;

/// A longer line is searched in parts of about this size.
const LONGEST_LINE: usize = 64 << 10;
/// Bytes that such parts share, so that a match across their border is found.
const OVERLAP: usize = 1_024;
/// Characters that are kept before and after a match.
const CONTEXT: (usize, usize) = (80, 200);

/// The start of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) offset: u64,
    /// From 1. The states of a progress bar have the same number.
    pub(super) line: u64,
}

/// A matching line.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Match {
    pub(super) at: Position,
    /// The text before the match, the match, and the text after it.
    pub(super) parts: [String; 3],
}

#[derive(Debug)]
pub(super) struct Scanner {
    wanted: Needle,
    /// Everything before this has been searched.
    pub(super) at: Position,
    /// The bytes that follow `at`.
    rest: Vec<u8>,
    pub(super) found: Vec<Match>,
    most: usize,
}

fn plain(data: &[u8]) -> String {
    without_terminal_codes(&String::from_utf8_lossy(data))
}

fn ends_line(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

impl Scanner {
    /// Starts at `at`, and stops after `most` matches.
    pub(super) fn new(wanted: &str, at: Position, most: usize) -> Self {
        Self {
            wanted: Needle::new(wanted),
            at,
            rest: Vec::new(),
            found: Vec::new(),
            most,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.found.len() >= self.most
    }

    /// Searches the next bytes of the file.
    pub(super) fn take(&mut self, data: &[u8]) {
        self.rest.extend_from_slice(data);
        if let Some(end) = self.rest.iter().rposition(ends_line) {
            self.search(end + 1);
        }
        if self.rest.len() > LONGEST_LINE && !self.is_full() {
            let kept = if self.wanted.is_in(&self.rest) {
                0
            } else {
                OVERLAP
            };
            self.search(self.rest.len() - kept);
        }
    }

    /// Continues at `offset`, after so many lines without a match.
    pub(super) fn skip(&mut self, offset: u64, lines: u64) {
        self.finish();
        if !self.is_full() {
            self.at.offset = offset;
            self.at.line = self.at.line.saturating_add(lines);
        }
    }

    /// Searches the last line, which has no end.
    pub(super) fn finish(&mut self) {
        self.search(self.rest.len());
    }

    fn search(&mut self, length: usize) {
        let lines: Vec<u8> = self.rest.drain(..length).collect();
        // Most blocks have no match, and are not split into lines.
        if !self.is_full() && !self.wanted.is_in(&lines) {
            return self.pass(&lines);
        }
        for line in lines.split_inclusive(ends_line) {
            if self.is_full() {
                return;
            }
            if let Some(parts) = self.excerpt(&plain(line)) {
                self.found.push(Match { at: self.at, parts });
            }
            self.pass(line);
        }
    }

    fn pass(&mut self, data: &[u8]) {
        let lines = data.iter().filter(|byte| **byte == b'\n').count();
        self.at.offset = self.at.offset.saturating_add(data.len() as u64);
        self.at.line = self.at.line.saturating_add(lines as u64);
    }

    fn excerpt(&self, line: &str) -> Option<[String; 3]> {
        let found = self.wanted.find(line)?;
        let (before, rest) = line.split_at_checked(found.start)?;
        let (matched, after) = rest.split_at_checked(found.len())?;
        let before = match before.char_indices().nth_back(CONTEXT.0) {
            Some((at, _)) => format!("…{}", before.get(at..)?),
            None => before.to_owned(),
        };
        Some([
            before,
            matched.to_owned(),
            crate::view::text::cut(after.trim_end(), CONTEXT.1),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Position = Position { offset: 0, line: 1 };

    fn scan(text: &[u8], wanted: &str, at: Position, most: usize, piece: usize) -> Scanner {
        let mut scanner = Scanner::new(wanted, at, most);
        for data in text[at.offset as usize..].chunks(piece) {
            scanner.take(data);
            assert!(scanner.rest.len() <= LONGEST_LINE);
        }
        scanner.finish();
        scanner
    }

    #[test]
    fn matches_ignore_case_colours_and_the_borders_of_pieces() {
        let text = b"\xff\n1%\r\x1b[31m\xc3\x89RROR\x1b[0m: disk\n\xc4\xb0 \xc3\xa9rror: x";
        for piece in [1, 5, 100] {
            let found = scan(text, "érror: ", START, 10, piece).found;
            let places: Vec<_> = found.iter().map(|it| (it.at.offset, it.at.line)).collect();
            assert_eq!(places, [(5, 2), (27, 3)]);
            assert_eq!(found[0].parts, ["", "ÉRROR: ", "disk"]);
            assert_eq!(found[1].parts, ["İ ", "érror: ", "x"]);
        }
    }

    #[test]
    fn a_search_that_stopped_continues_without_a_gap() {
        let text = "a\nb\n".repeat(5);
        let first = scan(text.as_bytes(), "b", START, 2, 7);
        let second = scan(text.as_bytes(), "b", first.at, 9, 7);
        let lines: Vec<u64> = first
            .found
            .iter()
            .chain(&second.found)
            .map(|it| it.at.line)
            .collect();
        assert_eq!(lines, [2, 4, 6, 8, 10]);
    }

    #[test]
    fn an_endless_line_is_searched_in_parts() {
        for before in [70_000 - 3, 70_000 - 500, 200_000] {
            let text = format!("{}needle{}", "x".repeat(before), "y".repeat(200_000));
            let found = scan(text.as_bytes(), "needle", START, 9, 70_000).found;
            assert_eq!(found.len(), 1, "{before}");
            assert!(found[0].parts.concat().len() < 400);
        }
    }
}
