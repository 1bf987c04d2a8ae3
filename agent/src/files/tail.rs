//! Finds where the last lines of a log start, by reading it backwards.
//!
//! A line starts after a line feed, and at a carriage return that has text on both sides, as
//! between the frames of a progress bar.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};

use crate::process::log_gaps::first_byte;

const BLOCK_BYTES: u64 = 64 << 10;

/// The state of a search, which can continue in another copy of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tail {
    /// The first byte that has been examined, and the result when no line is left.
    pub(crate) offset: u64,
    /// Lines whose start is still to be found.
    pub(crate) lines: u64,
    /// The byte at `offset`. `None` at the end of the file.
    next: Option<u8>,
    /// Whether text follows from `offset` on, after any carriage returns.
    has_text: bool,
}

impl Tail {
    /// A search for this many lines from the end of a file.
    pub(crate) fn new(lines: u64) -> Self {
        Self {
            offset: u64::MAX,
            lines,
            next: None,
            has_text: false,
        }
    }

    /// Continues until the lines are found, or the file has no earlier bytes.
    pub(crate) fn search(mut self, file: &File) -> io::Result<Self> {
        self.offset = self.offset.min(file.metadata()?.len());
        let (first, mut block) = (first_byte(file, 0), Vec::new());
        while self.lines > 0 && self.offset > first {
            let length = (self.offset - first).min(BLOCK_BYTES);
            block.resize(usize::try_from(length).map_err(io::Error::other)?, 0);
            file.read_exact_at(&mut block, self.offset - length)?;
            self.examine(&block);
        }
        Ok(self)
    }

    /// Takes the bytes that end at `offset`.
    fn examine(&mut self, bytes: &[u8]) {
        for byte in bytes.iter().rev().copied() {
            let starts_line = match (byte, self.next) {
                (b'\n', Some(_)) => true,
                (b'\r', _) => false,
                (_, next) => next == Some(b'\r') && self.has_text,
            };
            self.lines -= u64::from(starts_line);
            if self.lines == 0 {
                return;
            }
            if byte != b'\r' {
                self.has_text = byte != b'\n';
            }
            self.next = Some(byte);
            self.offset -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn file(text: &str) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    }

    #[test]
    fn lines_and_the_frames_of_a_progress_bar_are_counted_from_the_end() {
        for (text, lines, expected) in [
            ("a\nbc\nd\n", 2, "bc\nd\n"),
            ("a\nbc\nd", 1, "d"),
            ("a\n\n\n", 2, "\n\n"),
            ("a\nb", 9, "a\nb"),
            ("a\n", 0, ""),
            ("", 3, ""),
            ("a\r\nb\r\r\nc\r\n", 2, "b\r\r\nc\r\n"),
            ("a\n\r1%\r2%\r3%", 2, "\r2%\r3%"),
            ("a\n\r1%\r2%\n", 3, "a\n\r1%\r2%\n"),
            ("1%\r2%\r3%\r", 1, "\r3%\r"),
        ] {
            let tail = Tail::new(lines).search(&file(text)).unwrap();
            assert_eq!(&text[tail.offset as usize..], expected, "{text:?}");
        }
    }

    #[test]
    fn a_search_continues_in_the_copy_that_has_the_start_of_the_log() {
        let text = "123456789\n".repeat(20_000);
        let spool = file(&text);
        assert!(crate::process::log_gaps::free(&spool, 0, 2 * BLOCK_BYTES));
        let begun = Tail::new(15_000).search(&spool).unwrap();
        assert_eq!(begun.offset, 2 * BLOCK_BYTES);
        let lagging_copy = file(&text[..150_000]);
        assert_eq!(begun.search(&lagging_copy).unwrap().offset, 50_000);
    }
}
