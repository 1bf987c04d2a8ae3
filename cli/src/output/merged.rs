//! Keeps the lines of a job's stdout and stderr whole where both go to one terminal, pipe or file.
//! Pure.
//!
//! The two logs arrive separately, in pieces that can end in the middle of a line. While one stream
//! has an unfinished line, the other waits. If the rest of the line does not come, a line feed ends
//! it.

/// Most bytes that wait.
const MAX_WAITING_BYTES: usize = 64 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    Out,
    Err,
}

/// Each method returns the bytes that can be printed now.
#[derive(Debug, Default)]
pub(super) struct Merged {
    /// The stream whose last line is unfinished.
    open: Option<Stream>,
    /// Whether that line is a progress bar, which stays unfinished for long.
    is_redrawn: bool,
    /// Output of the other stream.
    waiting: Vec<u8>,
    /// Whether that output was waiting at the last tick already.
    is_overdue: bool,
}

impl Merged {
    pub(super) fn push(&mut self, stream: Stream, data: &[u8]) -> Vec<u8> {
        let mut ready = Vec::new();
        if self.open.is_some_and(|open| open != stream) {
            self.waiting.extend_from_slice(data);
            if self.is_redrawn || self.waiting.len() > MAX_WAITING_BYTES {
                return self.release();
            }
            return ready;
        }
        if !self.waiting.is_empty()
            && let Some(end) = data.iter().rposition(|byte| *byte == b'\n')
        {
            self.print(stream, &data[..=end], &mut ready);
            self.print_waiting(stream, &mut ready);
            ready.append(&mut self.push(stream, &data[end + 1..]));
            return ready;
        }
        self.print(stream, data, &mut ready);
        ready
    }

    /// To be called regularly while more output can come.
    pub(super) fn tick(&mut self) -> Vec<u8> {
        if std::mem::replace(&mut self.is_overdue, !self.waiting.is_empty()) {
            return self.release();
        }
        Vec::new()
    }

    /// Stops waiting for the rest of the unfinished line.
    pub(super) fn release(&mut self) -> Vec<u8> {
        let mut ready = Vec::new();
        if let Some(open) = self.open.filter(|_| !self.waiting.is_empty()) {
            self.print(open, b"\n", &mut ready);
            self.print_waiting(open, &mut ready);
        }
        ready
    }

    /// Makes room for a line of this command.
    pub(super) fn end_line(&mut self) -> Vec<u8> {
        let mut ready = self.release();
        if let Some(open) = self.open {
            self.print(open, b"\n", &mut ready);
        }
        ready
    }

    fn print_waiting(&mut self, after: Stream, ready: &mut Vec<u8>) {
        let other = match after {
            Stream::Out => Stream::Err,
            Stream::Err => Stream::Out,
        };
        let waiting = std::mem::take(&mut self.waiting);
        self.is_overdue = false;
        self.print(other, &waiting, ready);
    }

    fn print(&mut self, stream: Stream, data: &[u8], ready: &mut Vec<u8>) {
        if data.is_empty() {
            return;
        }
        let unfinished = data.rsplit(|byte| *byte == b'\n').next().unwrap_or(data);
        let is_same_line = unfinished.len() == data.len();
        self.is_redrawn = unfinished.contains(&b'\r') || is_same_line && self.is_redrawn;
        self.open = (!unfinished.is_empty()).then_some(stream);
        ready.extend_from_slice(data);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `steps`: pieces that start with `1` for stdout or `2` for stderr, `tick` and `end`.
    fn printed(steps: &[&str]) -> String {
        let mut merged = Merged::default();
        let ready = steps.iter().flat_map(|step| match step.split_at(1) {
            ("1", data) => merged.push(Stream::Out, data.as_bytes()),
            ("2", data) => merged.push(Stream::Err, data.as_bytes()),
            ("t", _) => merged.tick(),
            _ => merged.end_line(),
        });
        String::from_utf8(ready.collect()).unwrap()
    }

    #[test]
    fn the_other_stream_waits_for_the_end_of_a_line() {
        let steps = ["1lo", "2warn", "tick", "1ss\nst", "2ing\n", "1ep\n"];
        assert_eq!(printed(&steps), "loss\nwarning\nstep\n");
    }

    #[test]
    fn a_line_that_stays_unfinished_is_ended_only_for_other_output() {
        assert_eq!(printed(&["1wait", "tick", "tick"]), "wait");
        assert_eq!(
            printed(&["1wait", "2note\n", "tick", "tick"]),
            "wait\nnote\n"
        );
        assert_eq!(printed(&["1out", "2err", "end"]), "out\nerr\n");
        assert_eq!(printed(&["2\r1/", "29", "1loss\n"]), "\r1/9\nloss\n");
        let much = format!("2{}", "x".repeat(MAX_WAITING_BYTES + 1));
        assert!(printed(&["1wait", &much]).starts_with("wait\nx"));
    }
}
