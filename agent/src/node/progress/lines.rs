//! Tells output that shows progress from output that only repeats, such as heartbeats and warnings. Pure.
//!
//! A line has a shape, which is its words, and a position, which is its numbers. It shows progress if its shape is new, or if its
//! position differs from the last ones of that shape. If a line has counters, only they are its position; times never are.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Most shapes that are remembered.
const SHAPES_MAX: usize = 2_048;
/// Positions remembered of each shape, because several threads may repeat the same line with their own numbers.
const POSITIONS: usize = 3;
/// Words before a number that counts training steps.
const STEPS: &str = "step steps iter iteration it epoch batch update episode loss";
/// Words before a number that identifies the writer.
const WRITERS: &str = "rank worker gpu pid";
/// Words before and after a time.
const BEFORE_TIME: &str = "elapsed eta time uptime timestamp ts t for after since";
const AFTER_TIME: &str = "s ms sec secs second seconds min mins minute minutes h am pm";
/// Words of lines that a job prints whether or not it works.
const NOISE: &str = "warn warning userwarning error wait waiting retry retrying reconnecting timeout timed heartbeat alive keepalive \
                     watchdog still stuck ping tick util utilization utilisation temperature mem memory";

/// What a line shows, in ascending order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shown {
    /// A repeated warning or heartbeat.
    #[default]
    Nothing,
    /// Another repeated line.
    Repeat,
    /// A new kind of line, or new numbers.
    News,
    /// A step or a loss has changed.
    Step,
}

/// The recent lines of one log.
#[derive(Debug, Default)]
pub(super) struct Lines {
    shapes: BTreeMap<u64, [u64; POSITIONS]>,
}

impl Lines {
    pub(super) fn read(&mut self, line: &str) -> Shown {
        let line = Line::of(line);
        if self.shapes.len() >= SHAPES_MAX && !self.shapes.contains_key(&line.shape) {
            self.shapes.pop_first();
        }
        let Some(known) = self.shapes.get_mut(&line.shape) else {
            self.shapes.insert(line.shape, [line.position; POSITIONS]);
            return Shown::News;
        };
        if known.contains(&line.position) {
            return match line.is_noise {
                true => Shown::Nothing,
                false => Shown::Repeat,
            };
        }
        known.rotate_right(1);
        known[0] = line.position;
        match line.has_step {
            true => Shown::Step,
            false => Shown::News,
        }
    }
}

struct Line {
    shape: u64,
    position: u64,
    has_step: bool,
    is_noise: bool,
}

impl Line {
    fn of(line: &str) -> Self {
        let lower = line.to_ascii_lowercase();
        let tokens = tokens(&lower);
        let is_among = |word: &str, list: &str| list.split(' ').any(|it| it == word);
        let is_noise = tokens.iter().any(|word| is_among(word, NOISE));
        let mut shape = DefaultHasher::new();
        let (mut steps, mut fractions, mut others) = (Vec::new(), Vec::new(), Vec::new());
        for (index, &token) in tokens.iter().enumerate() {
            let neighbour =
                |at: Option<usize>| at.and_then(|at| tokens.get(at)).map_or("", |it| it);
            let (before, after) = (neighbour(index.checked_sub(1)), neighbour(Some(index + 1)));
            let is_number = token.starts_with(|c: char| c.is_ascii_digit());
            if !is_number
                || is_among(before, WRITERS) && !is_among(after, "util") && token.len() < 3
            {
                token.hash(&mut shape);
            } else if is_among(before, STEPS) && !token.contains(':') {
                steps.push(token);
            } else if is_time(token) || is_among(before, BEFORE_TIME) || is_among(after, AFTER_TIME)
            {
                continue;
            } else if token.contains('/') && !after.ends_with('b') {
                fractions.push(token);
            } else {
                others.push(token);
            }
        }
        let has_step = !steps.is_empty();
        // A warning may count its retries, and a training line may mention memory.
        let is_bar = lower.contains("it/s") || lower.contains("s/it");
        if !is_noise || is_bar {
            steps.append(&mut fractions);
        }
        if !is_noise && steps.is_empty() {
            steps = others;
        }
        let mut position = DefaultHasher::new();
        steps.hash(&mut position);
        Self {
            shape: shape.finish(),
            position: position.finish(),
            has_step,
            is_noise,
        }
    }
}

/// Words, and numbers with their inner punctuation. Identifiers that mix both, such as addresses and UUIDs, are left out.
fn tokens(line: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let is_part = |c: char| c.is_ascii_alphanumeric() || ".:/-".contains(c);
    for run in line.split(|c| !is_part(c)) {
        let mut rest = run;
        let first = found.len();
        while let Some(start) = rest.find(|c: char| c.is_ascii_alphanumeric()) {
            rest = &rest[start..];
            let is_word = rest.starts_with(|c: char| c.is_ascii_alphabetic());
            let end = rest.find(|c: char| c.is_ascii_alphabetic() != is_word);
            let (token, after) = rest.split_at(end.unwrap_or(rest.len()));
            found.push(token.trim_end_matches(|c: char| !c.is_ascii_alphanumeric()));
            rest = after;
        }
        let is_hex = |c: char| c.is_ascii_hexdigit() || "x-".contains(c);
        if found.len() - first > 2 && run.chars().all(is_hex) || run.starts_with("0x") {
            found.truncate(first);
        }
    }
    found
}

/// A clock time, a date, or seconds since 1970.
fn is_time(number: &str) -> bool {
    let whole = number.split('.').next().unwrap_or_default();
    number.contains(':')
        || number.matches(['/', '-']).count() > 1
        || matches!(whole.len(), 10 | 13) && whole.bytes().all(|it| it.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the last of ten such lines shows. `#` is the number of the line.
    fn last(pattern: &str) -> Shown {
        let mut lines = Lines::default();
        let each = (10..20).map(|n| lines.read(&pattern.replace('#', &n.to_string())));
        each.collect::<Vec<_>>()[9]
    }

    #[test]
    fn advancing_counters_are_progress() {
        for line in [
            "step #",
            "[12:00:#] global_step=# lr=0.1 mem=12GB",
            "{'loss': 0.#, 'epoch': 0.1}",
            "Epoch 3:  #%|###  | #/500 [00:#<01:00, 2.0it/s]",
            "heartbeat step #",
        ] {
            assert_eq!(last(line), Shown::Step, "{line}");
        }
        for line in [
            "evaluating #/500",
            "processed # rows",
            "#",
            "saved shard-#.bin",
        ] {
            assert_eq!(last(line), Shown::News, "{line}");
        }
    }

    #[test]
    fn heartbeats_and_warnings_are_not() {
        for line in [
            "heartbeat #",
            "2031-05-17 08:30:#,1# WARNING retry #/100 of request 0x7f#ab",
            "still at step 40, elapsed #s",
            "Waiting in store based barrier for rank: 0 (timeout=0:30:#)",
            "gpu util #% mem #00/8000 MB",
        ] {
            assert_eq!(last(line), Shown::Nothing, "{line}");
        }
        for line in [
            "working",
            "[08:30:#] step 40 loss 0.5 speed 1.#",
            "17000000#.5 sync",
            " 40%|#### | 40/100 [00:#<01:00, 1.#s/it]",
        ] {
            assert_eq!(last(line), Shown::Repeat, "{line}");
        }
    }

    #[test]
    fn ranks_that_repeat_different_steps_show_no_progress() {
        let mut lines = Lines::default();
        let mut round = || {
            (0..8)
                .map(|n| lines.read(&format!("[rank{n}] alive, step {n}")))
                .max()
        };
        assert_eq!(round(), Some(Shown::News));
        assert_eq!(round(), Some(Shown::Nothing));
    }
}
