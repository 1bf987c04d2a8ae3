//! Assembles chunks of a file into whole lines with a prefix. Pure.
//!
//! A progress bar rewrites its line repeatedly, with a carriage return before or after each frame.
//! With a prefix, a line is printed as a terminal would finally show it; until then,
//! [`Lines::picture`] returns some of the frames.

use std::borrow::Cow;

use trainyard_shared::text::search::Needle;

use crate::commands::job::logs::stamps::Stamps;

/// Longest line that is kept together; a longer one is cut, so that a file without line feeds
/// cannot fill the memory.
const MAX_LINE_BYTES: usize = 64 * 1024;
/// Maximum number of ticks between printed frames. The interval grows, so that a long progress bar
/// does not fill the screen.
const MAX_REST: u32 = 10;

/// A line buffer. Without a prefix or filter, bytes pass through immediately.
#[derive(Debug, Default)]
pub(crate) struct Lines {
    prefix: String,
    /// The text that lines must contain.
    only: Option<Needle>,
    /// The times that start the lines.
    stamps: Option<Stamps>,
    /// The length of the file up to the next piece.
    offset: u64,
    /// The line as a terminal would show it now.
    pending: Vec<u8>,
    /// After a carriage return, the next byte restarts the line unless it is a line feed.
    returned: bool,
    /// Whether the line has been overwritten, as by a progress bar.
    is_moving: bool,
    /// The last frame that was printed.
    shown: Vec<u8>,
    /// The current interval between frames, and the ticks left until the next.
    rest: (u32, u32),
}

impl Lines {
    pub(crate) fn new(prefix: String) -> Self {
        Self {
            prefix,
            ..Self::default()
        }
    }

    /// Keeps only lines that contain this text, ignoring case.
    pub(crate) fn only(mut self, text: Option<&str>) -> Self {
        self.only = text.map(Needle::new);
        self
    }

    /// Starts each line with its time, if that is known.
    pub(crate) fn set_stamps(&mut self, stamps: Option<Stamps>) {
        self.stamps = stamps;
    }

    /// Says where in the file the next piece starts.
    pub(crate) fn at(&mut self, offset: u64) -> &mut Self {
        self.offset = offset;
        self
    }

    fn lead(&self) -> Cow<'_, str> {
        match &self.stamps {
            Some(stamps) => format!("{} {}", stamps.text(self.offset), self.prefix).into(),
            None => self.prefix.as_str().into(),
        }
    }

    /// Lines that begin from now on have this prefix.
    pub(crate) fn set_prefix(&mut self, prefix: String) {
        self.prefix = prefix;
    }

    /// Takes the next piece; gives what can be printed now.
    pub(crate) fn push(&mut self, data: &[u8]) -> Vec<u8> {
        if self.prefix.is_empty() && self.only.is_none() && self.stamps.is_none() {
            return data.to_vec();
        }
        let mut ready = Vec::with_capacity(data.len() + self.prefix.len());
        for piece in data.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
            let (text, end) = match piece.split_last() {
                Some((end @ (b'\n' | b'\r'), text)) => (text, Some(*end)),
                _ => (piece, None),
            };
            if !text.is_empty() && std::mem::take(&mut self.returned) {
                self.pending.clear();
                self.is_moving = true;
            }
            self.pending.extend_from_slice(text);
            self.offset += piece.len() as u64;
            match end {
                Some(b'\r') => self.returned = true,
                Some(_) => self.take_line(&mut ready),
                None if self.pending.len() >= MAX_LINE_BYTES => self.take_line(&mut ready),
                None => {}
            }
        }
        ready
    }

    /// As [`Self::push`], for a message of a stream from which the node may leave out lines.
    pub(crate) fn push_after(&mut self, skipped_lines: Option<u64>, data: &[u8]) -> Vec<u8> {
        if skipped_lines.is_none() {
            return self.push(data);
        }
        [self.finish(), self.push(data)].concat()
    }

    /// Called once a second. Returns a progress bar's current frame, if it has changed and is due.
    pub(crate) fn picture(&mut self) -> Vec<u8> {
        let is_wanted = self.is_wanted();
        let (rest, left) = &mut self.rest;
        *left = left.saturating_sub(1);
        let is_moving = self.is_moving || self.returned;
        let is_new = is_moving && is_wanted && self.pending != self.shown;
        if *left > 0 || !is_new || self.pending.is_empty() {
            return Vec::new();
        }
        *rest = (*rest * 2).clamp(1, MAX_REST);
        *left = *rest;
        self.shown.clone_from(&self.pending);
        [self.lead().as_bytes(), &self.pending, b"\n"].concat()
    }

    /// The file has ended: the last line, if it had no line feed.
    pub(crate) fn finish(&mut self) -> Vec<u8> {
        let mut ready = Vec::new();
        if !self.pending.is_empty() {
            self.take_line(&mut ready);
        }
        ready
    }

    /// Whether the current line matches the filter.
    fn is_wanted(&self) -> bool {
        (self.only.as_ref()).is_none_or(|only| only.is_in(&self.pending))
    }

    fn take_line(&mut self, ready: &mut Vec<u8>) {
        let is_known = !self.pending.is_empty() && self.pending == self.shown;
        if !is_known && self.is_wanted() {
            ready.extend_from_slice(self.lead().as_bytes());
            ready.append(&mut self.pending);
            ready.push(b'\n');
        }
        self.pending.clear();
        self.shown.clear();
        self.returned = false;
        self.is_moving = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(bytes: Vec<u8>) -> String {
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn pieces_become_lines() {
        let mut lines = Lines::new("[0] ".into());
        assert_eq!(text(lines.push(b"epoch 1")), "");
        assert_eq!(
            text(lines.push(b" done\nepoch 2\nep")),
            "[0] epoch 1 done\n[0] epoch 2\n"
        );
        assert_eq!(text(lines.finish()), "[0] ep\n");
        assert_eq!(text(lines.finish()), "");
    }

    #[test]
    fn lines_can_be_searched() {
        let mut lines = Lines::new(String::new()).only(Some("loss"));
        assert_eq!(text(lines.push(b"epoch 1\nLoss 0.5\nlo")), "Loss 0.5\n");
        assert_eq!(text(lines.push(b"ss 0.4")), "");
        assert_eq!(text(lines.finish()), "loss 0.4\n");
    }

    #[test]
    fn without_a_prefix_nothing_is_held_back() {
        let mut lines = Lines::new(String::new());
        assert_eq!(text(lines.push(b"50%\r")), "50%\r");
        assert_eq!(text(lines.finish()), "");
    }

    #[test]
    fn a_progress_bar_is_seen_while_it_moves_and_stays_as_it_ends() {
        let mut lines = Lines::new("[0] ".into());
        assert_eq!(text(lines.push(b"epoch 1\r\n\r 0/3")), "[0] epoch 1\n");
        let mut seen = String::new();
        for second in 0..30 {
            lines.push(format!("\r{second}/30").as_bytes());
            seen.push_str(&text(lines.picture()));
        }
        assert_eq!(
            seen,
            "[0] 0/30\n[0] 1/30\n[0] 3/30\n[0] 7/30\n[0] 15/30\n[0] 25/30\n"
        );
        assert_eq!(
            text(lines.push(b"\r30/30\nnext\n")),
            "[0] 30/30\n[0] next\n"
        );
        // With trailing carriage returns, the last frame is not printed twice.
        lines.push(b"50%\r100%\r");
        for _ in 0..MAX_REST {
            seen = text(lines.picture());
            if !seen.is_empty() {
                break;
            }
        }
        assert_eq!(seen, "[0] 100%\n");
        assert_eq!(text(lines.push(b"\n")), "");
        lines.push(b"no bar");
        assert_eq!((0..20).map(|_| lines.picture().len()).sum::<usize>(), 0);
        assert_eq!(text(lines.finish()), "[0] no bar\n");
    }

    #[test]
    fn an_endless_line_is_cut() {
        let mut lines = Lines::new("[0] ".into());
        let ready = lines.push(&vec![b'x'; MAX_LINE_BYTES + 1]);
        assert_eq!(ready.len(), MAX_LINE_BYTES + 1 + "[0] \n".len());
        assert!(lines.pending.is_empty());
    }
}
