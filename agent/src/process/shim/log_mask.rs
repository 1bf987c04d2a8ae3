//! Replaces the exact values of secrets with `***` in a log while it is written.
//!
//! A value can arrive in several writes, so the end of the output is held back while it could be
//! the start of one. Everything else passes at once. Ordinary output can end in the first letters
//! of a secret too, so those are released after a pause; the rest of the value is still masked.

use std::time::{Duration, Instant};

use trainyard_shared::job::mask::HIDDEN;

/// The shortest value. The search looks for this many first bytes of each.
const HEAD: usize = 6;
/// The search reads four bytes at every third position, which cannot skip a whole head.
const STEP: usize = 3;
/// Longer values are masked piece by piece, which bounds the work for each byte of output.
const PIECE: usize = 256;
/// Most held bytes that are released after [`PAUSE`].
const RELEASED_MAX: usize = 2;
const PAUSE: Duration = Duration::from_millis(200);

/// A set of numbers that may also claim to contain others.
struct Filter(Box<[bool; 1 << 16]>);

impl Filter {
    fn new(keys: impl Iterator<Item = u64>) -> Self {
        let mut filter = Self(Box::new([false; 1 << 16]));
        keys.for_each(|key| filter.0[Self::slot(key)] = true);
        filter
    }

    // Here and below, `always`: the packaged agent is optimised for size.
    #[inline(always)]
    fn slot(key: u64) -> usize {
        (key.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 48) as usize
    }

    #[inline(always)]
    fn may_have(&self, key: u64) -> bool {
        self.0[Self::slot(key)]
    }
}

/// Four bytes as a number.
#[inline(always)]
fn sample(text: &[u8], at: usize) -> u64 {
    let last = text[at + 3] as u64;
    text[at] as u64 | (text[at + 1] as u64) << 8 | (text[at + 2] as u64) << 16 | last << 24
}

/// [`HEAD`] bytes as a number.
#[inline(always)]
fn head(text: &[u8], at: usize) -> u64 {
    sample(text, at) | sample(text, at + 2) << 16
}

/// The values to find.
struct Values {
    sorted: Vec<Vec<u8>>,
    samples: Filter,
    heads: Filter,
}

impl Values {
    /// The start and the end of the longest value at each position that has one, in order.
    fn find(&self, text: &[u8]) -> Vec<(usize, usize)> {
        let (mut found, mut at, length) = (Vec::new(), STEP - 1, text.len());
        while at + 4 <= length {
            if self.samples.may_have(sample(text, at)) {
                let mut start = at + 1 - STEP;
                while start <= at && start + HEAD <= length {
                    if self.heads.may_have(head(text, start)) {
                        found.extend(self.longest(&text[start..]).map(|it| (start, start + it)));
                    }
                    start += 1;
                }
            }
            at += STEP;
        }
        found
    }

    /// The length of the longest value with which the text starts.
    fn longest(&self, mut text: &[u8]) -> Option<usize> {
        loop {
            let after = self.sorted.partition_point(|value| **value <= *text);
            let nearest = &self.sorted[after.checked_sub(1)?];
            if text.starts_with(nearest) {
                return Some(nearest.len());
            }
            // Any other such value sorts before the nearest one, and so starts it too.
            text = &text[..nearest.iter().zip(text).take_while(|(a, b)| a == b).count()];
        }
    }

    /// Where the longest end of the text starts that more output could complete to a value.
    fn open_end(&self, text: &[u8]) -> usize {
        let is_open = |start: &usize| {
            let end = &text[*start..];
            (end.len() < HEAD || self.heads.may_have(head(end, 0))) && {
                let after = self.sorted.partition_point(|value| **value <= *end);
                (self.sorted.get(after)).is_some_and(|value| value.starts_with(end))
            }
        };
        let mut starts = text.len().saturating_sub(PIECE)..text.len();
        starts.find(is_open).unwrap_or(text.len())
    }
}

/// Masks one stream. Without secrets it passes the output on untouched.
#[derive(Default)]
pub(super) struct LogMask {
    values: Option<Values>,
    /// The end of the output that could start a value.
    end: Vec<u8>,
    /// How many bytes of `end` are in the log already, or were masked.
    done: usize,
    /// Whether the last of the bytes that are done was masked.
    is_masking: bool,
    release_at: Option<Instant>,
    output: Vec<u8>,
}

impl LogMask {
    pub(super) fn new(secrets: &[String]) -> Self {
        let mut sorted = Vec::new();
        for secret in secrets.iter().filter(|secret| secret.len() >= HEAD) {
            // The last piece overlaps the one before, so that it is no shorter.
            let last = &secret.as_bytes()[secret.len().saturating_sub(PIECE)..];
            let (whole, _) = secret.as_bytes().as_chunks::<PIECE>();
            sorted.extend(whole.iter().map(|it| it.to_vec()).chain([last.to_vec()]));
        }
        sorted.sort();
        sorted.dedup();
        let samples = (sorted.iter()).flat_map(|value| (0..STEP).map(|at| sample(value, at)));
        let heads = sorted.iter().map(|value| head(value, 0));
        let filters = (!sorted.is_empty()).then(|| (Filter::new(samples), Filter::new(heads)));
        Self {
            values: filters.map(|(samples, heads)| Values {
                sorted,
                samples,
                heads,
            }),
            ..Self::default()
        }
    }

    /// Takes more output, and returns what to append to the log.
    pub(super) fn push<'a>(&'a mut self, bytes: &'a [u8]) -> &'a [u8] {
        let Some(values) = &self.values else {
            return bytes;
        };
        self.end.extend_from_slice(bytes);
        let open = values.open_end(&self.end);
        self.settle(open);
        self.end.drain(..open);
        self.done -= open;
        let is_short = self.done < self.end.len() && self.end.len() <= RELEASED_MAX;
        self.release_at = is_short.then(|| Instant::now() + PAUSE);
        &self.output
    }

    /// When [`Self::release`] has something.
    pub(super) fn release_at(&self) -> Option<Instant> {
        self.release_at
    }

    /// Returns what is held back, if it is too short to tell anything and the output has paused.
    pub(super) fn release(&mut self) -> &[u8] {
        if self.release_at.is_some_and(|at| at <= Instant::now()) {
            return self.finish();
        }
        &[]
    }

    /// Returns all that is held back.
    pub(super) fn finish(&mut self) -> &[u8] {
        self.release_at = None;
        self.settle(self.end.len());
        &self.output
    }

    /// Makes `output` the masked form of the bytes before `limit` that are not done yet.
    fn settle(&mut self, limit: usize) {
        self.output.clear();
        let found = self.values.iter().flat_map(|values| values.find(&self.end));
        for (start, end) in found.take_while(|(start, _)| *start < limit) {
            if end <= self.done {
                continue;
            }
            if start > self.done {
                self.output.extend_from_slice(&self.end[self.done..start]);
                self.is_masking = false;
            }
            if !self.is_masking {
                self.output.extend_from_slice(HIDDEN.as_bytes());
            }
            (self.done, self.is_masking) = (end, true);
        }
        if limit > self.done {
            self.output.extend_from_slice(&self.end[self.done..limit]);
            (self.done, self.is_masking) = (limit, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mask(secrets: &[&str]) -> LogMask {
        LogMask::new(&Vec::from_iter(secrets.iter().map(|it| (*it).to_owned())))
    }

    #[test]
    fn the_log_is_the_same_however_the_output_is_split() {
        let long = String::from_iter((0..300).map(|number| number.to_string()));
        let secrets = [
            "hunter2",
            "hunter2-more",
            "er2 and",
            "abcabd",
            "short",
            &long,
        ];
        let text = format!("hunter2-mor hunter2-more, hunter2 and abcabcabd short {long}\nhunte");
        for size in 1..=text.len() {
            let (mut mask, mut log) = (mask(&secrets), Vec::new());
            for chunk in text.as_bytes().chunks(size) {
                log.extend_from_slice(mask.push(chunk));
            }
            log.extend_from_slice(mask.finish());
            let log = String::from_utf8(log).unwrap();
            assert_eq!(log, "***-mor ***, *** abc*** short ***\nhunte", "{size}");
        }
    }

    #[test]
    fn only_the_start_of_a_secret_is_held_back() {
        let mut mask = mask(&["hf_secret"]);
        assert_eq!(mask.push(b"\r 50%|##\xff"), b"\r 50%|##\xff");
        assert_eq!(mask.push(b" hf_secret"), b" ***");
        assert_eq!(mask.push(b" hf_s"), b" ");
        assert_eq!(mask.release_at(), None);
        assert_eq!(mask.push(b"x epoch"), b"hf_sx epoc");
        mask.release_at = mask.release_at().map(|at| at - PAUSE);
        assert_eq!(mask.release(), b"h");
        assert_eq!(mask.push(b"f_secret\n"), b"***\n");
    }
}
