//! Tells output that shows progress from output that only repeats, such as heartbeats and warnings.
//! Pure.
//!
//! A line has a shape, which is its words, and a position, which is its numbers. It shows progress
//! if its shape is new, or if its position differs from the last ones of that shape. If a line has
//! counters, only they are its position; times never are.
//!
//! The numbers of a hardware monitor go up and down. In such a line, only a number that is higher
//! than ever before shows progress.
//!
//! The words here only decide when the ranks are sampled, and how soon a job is reported. They
//! prove no hang: see [`super::evidence`].

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Most shapes that are remembered.
const SHAPES_MAX: usize = 2_048;
/// Steps remembered of each shape, because several threads may repeat the same line with their own
/// numbers.
const POSITIONS: usize = 3;
/// Most lines without a step that are remembered. A repeated block, such as a backtrace, has many
/// lines of one shape.
const LINES_MAX: usize = 4_096;
/// Words before a number that counts training steps.
const STEPS: &str = "step steps iter iteration it epoch batch update episode loss";
/// Words before a number that identifies the writer.
const WRITERS: &str = "rank worker gpu pid";
/// Words before and after a time.
const BEFORE_TIME: &str = "elapsed eta time uptime timestamp ts t for after since";
const AFTER_TIME: &str = "s ms sec secs second seconds min mins minute minutes h am pm";
/// Words of lines that a job prints while it waits. A number next to one of them counts retries or
/// heartbeats.
const WAITING: &str = "wait waiting retry retries retrying attempt reconnecting timeout timed heartbeat alive keepalive watchdog \
                       still stuck ping";
/// How many tokens before and after a number are next to it.
const NEAR: (usize, usize) = (4, 1);
/// Words before a measurement of the hardware.
const GAUGES: &str = "util utilization utilisation temp temperature power fan clock clocks mem memory ram vram rss swap cpu load";
/// Units that only a hardware monitor prints, and units of sizes.
const GAUGE_UNITS: &str = "c w watts kwh mhz ghz rpm";
const SIZE_UNITS: &str = "k m g kb mb gb tb kib mib gib tib";
/// A line without words is a monitor's if it has this many numbers, as in the output of
/// `nvidia-smi dmon`.
const TABLE_COLUMNS: usize = 6;
/// Most numbers of a monitor's line that are compared.
const COLUMNS_MAX: usize = 32;
/// Fewest characters of a hexadecimal identifier.
const ID_LENGTH: usize = 7;

/// What a line shows, in ascending order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shown {
    /// A repeated retry, heartbeat or measurement.
    #[default]
    Nothing,
    /// Another repeated line.
    Repeat,
    /// A new kind of line, or new numbers.
    News,
    /// A whole number is higher than ever before, or there is a new file.
    Count,
    /// A step, a loss or the finished part of a total has changed.
    Step,
}

/// The recent lines of one log.
#[derive(Debug, Default)]
pub(super) struct Lines {
    shapes: BTreeMap<u64, Known>,
    /// The shapes and positions of the lines without a step.
    seen: BTreeSet<(u64, u64)>,
}

/// What is remembered of a shape.
#[derive(Debug)]
struct Known {
    positions: [u64; POSITIONS],
    highest: Vec<(f64, Shown)>,
}

impl Lines {
    pub(super) fn read(&mut self, text: &str) -> Shown {
        if is_dots(text) {
            return Shown::Count;
        }
        let line = Line::of(text);
        if self.shapes.len() >= SHAPES_MAX && !self.shapes.contains_key(&line.shape) {
            self.shapes.pop_first();
        }
        if self.seen.len() >= LINES_MAX {
            self.seen.clear();
        }
        let is_unseen = !line.has_step && self.seen.insert((line.shape, line.position));
        let Some(known) = self.shapes.get_mut(&line.shape) else {
            let known = Known {
                positions: [line.position; POSITIONS],
                highest: line.columns,
            };
            self.shapes.insert(line.shape, known);
            return Shown::News;
        };
        let mut risen = None;
        for (highest, (value, shown)) in known.highest.iter_mut().zip(line.columns) {
            risen = risen.max((value > highest.0).then_some(shown));
            highest.0 = highest.0.max(value);
        }
        if line.has_step && !known.positions.contains(&line.position) {
            known.positions.rotate_right(1);
            known.positions[0] = line.position;
            return Shown::Step;
        }
        let repeat = if line.is_background {
            Shown::Nothing
        } else {
            Shown::Repeat
        };
        risen.unwrap_or(if is_unseen { Shown::News } else { repeat })
    }
}

/// What a line shows that has grown and has not ended yet. `is_alone`: no other line came with it.
pub(super) fn unfinished(text: &str, is_alone: bool) -> Shown {
    if is_dots(text) {
        Shown::Count
    } else if !is_alone {
        Shown::Nothing
    } else if Line::of(text).is_background {
        Shown::Repeat
    } else {
        Shown::Count
    }
}

/// Whether a line has a step that is not zero.
pub(super) fn is_after_first_step(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    tokens(&lower).windows(2).any(|pair| {
        is_among(pair[0], STEPS) && pair[1].starts_with(|c: char| ('1'..='9').contains(&c))
    })
}

fn is_dots(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|it| it == b'.')
}

fn is_among(word: &str, list: &str) -> bool {
    list.split(' ').any(|it| it == word)
}

struct Line {
    shape: u64,
    position: u64,
    /// The numbers that may be counters, and what each shows by rising.
    columns: Vec<(f64, Shown)>,
    has_step: bool,
    /// A retry, a heartbeat or a monitor's line.
    is_background: bool,
}

impl Line {
    fn of(line: &str) -> Self {
        let lower = with_plain_times(line).to_ascii_lowercase();
        let tokens = tokens(&lower);
        let is_waiting = |words: &[&str]| words.iter().any(|word| is_among(word, WAITING));
        let is_bar = lower.contains("it/s") || lower.contains("s/it");
        let is_number = |token: &str| token.starts_with(|c: char| c.is_ascii_digit());
        let is_monitor = is_monitor(&tokens, lower.contains('%'));
        let mut shape = DefaultHasher::new();
        let (mut steps, mut fractions) = (Vec::new(), Vec::new());
        let (mut ids, mut others) = (Vec::new(), Vec::new());
        for (index, &token) in tokens.iter().enumerate() {
            let neighbour =
                |at: Option<usize>| at.and_then(|at| tokens.get(at)).map_or("", |it| it);
            let (before, after) = (neighbour(index.checked_sub(1)), neighbour(Some(index + 1)));
            let has_unit = is_among(after, GAUGE_UNITS) || is_among(after, SIZE_UNITS);
            let near = &tokens[index.saturating_sub(NEAR.0)..tokens.len().min(index + NEAR.1 + 1)];
            if is_id(token) {
                ids.push(token);
            } else if !is_number(token)
                || is_among(before, WRITERS) && after != "util" && !has_unit && token.len() < 3
            {
                token.hash(&mut shape);
            } else if is_among(before, STEPS) && !token.contains(':') {
                steps.push(token);
            } else if is_time(token)
                || is_among(before, BEFORE_TIME)
                || is_among(after, AFTER_TIME)
                || is_waiting(near) && !is_bar
                || is_monitor && (has_unit || is_among(before, GAUGES))
            {
                continue;
            } else if token.contains('/') && !after.ends_with('b') {
                fractions.push(token);
            } else {
                others.push(token);
            }
        }
        let has_fraction = !fractions.is_empty();
        let has_step = !steps.is_empty() || has_fraction;
        steps.append(&mut fractions);
        // Each retry may be a request with an ID of its own.
        if !is_waiting(&tokens) {
            steps.append(&mut ids);
        }
        if !is_monitor && !has_fraction {
            // An evaluation counts its samples while the epoch stands still. A number with a point
            // may be a speed.
            steps.extend(
                others
                    .iter()
                    .filter(|number| !has_step || !number.contains('.')),
            );
        }
        let column = |number: &&str| {
            let shown = if number.contains('.') {
                Shown::News
            } else {
                Shown::Count
            };
            Some((number.parse::<f64>().ok()?, shown))
        };
        let columns = others.iter().filter(|_| is_monitor || !has_step);
        let columns = columns.filter_map(column).take(COLUMNS_MAX).collect();
        let mut position = DefaultHasher::new();
        steps.hash(&mut position);
        Self {
            shape: shape.finish(),
            position: position.finish(),
            columns,
            has_step,
            is_background: is_waiting(&tokens) || is_monitor,
        }
    }
}

/// Spells out the unit in `9.5m` and `1h12m30s`, which in lower case could be millions, and joins
/// `08:30:00,123` into one number.
fn with_plain_times(line: &str) -> String {
    let bytes = line.as_bytes();
    let is_unit = |at: usize| {
        at > 0
            && bytes[at - 1].is_ascii_digit()
            && !bytes.get(at + 1).is_some_and(u8::is_ascii_alphabetic)
    };
    let mut text = String::with_capacity(line.len());
    for (at, character) in line.char_indices() {
        let is_fraction = character == ','
            && at >= 3
            && bytes[at - 3] == b':'
            && bytes.get(at + 1).is_some_and(u8::is_ascii_digit);
        text.push(if is_fraction { '.' } else { character });
        if character == 'm' && is_unit(at) {
            text.push_str("in");
        }
    }
    text
}

/// Whether a line has measurements of the hardware, or is a row of a table of them.
fn is_monitor(tokens: &[&str], has_percent: bool) -> bool {
    let is_number = |token: &str| token.starts_with(|c: char| c.is_ascii_digit());
    let numbers = tokens.iter().filter(|it| is_number(it)).count();
    let sizes = tokens.iter().filter(|it| is_among(it, SIZE_UNITS)).count();
    let is_measurement = |pair: &[&str]| is_number(pair[0]) && is_among(pair[1], GAUGE_UNITS);
    let is_table =
        numbers + sizes == tokens.len() && (numbers >= TABLE_COLUMNS || has_percent && sizes > 0);
    is_table
        || tokens.iter().any(|word| is_among(word, GAUGES))
        || tokens.windows(2).any(is_measurement)
}

/// An address, a hash or a UUID.
fn is_id(run: &str) -> bool {
    let is_hex = |c: char| c.is_ascii_hexdigit() || c == '-';
    // Such as 1e-05.
    let is_float = run.contains("e-") && run.parse::<f64>().is_ok();
    run.starts_with("0x")
        || run.len() >= ID_LENGTH
            && !is_float
            && run.chars().all(is_hex)
            && run.contains(|c: char| c.is_ascii_digit())
            && run.contains(|c: char| c.is_ascii_alphabetic())
}

/// Words, identifiers, and numbers with their inner punctuation.
fn tokens(line: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let is_part = |c: char| c.is_ascii_alphanumeric() || ".:/-".contains(c);
    for run in line.split(|c| !is_part(c)) {
        let bare = run.trim_matches(|c: char| !c.is_ascii_alphanumeric());
        if is_id(bare) {
            found.push(bare);
            continue;
        }
        let mut rest = run;
        while let Some(start) = rest.find(|c: char| c.is_ascii_alphanumeric()) {
            rest = &rest[start..];
            let is_word = rest.starts_with(|c: char| c.is_ascii_alphabetic());
            let end = rest.find(|c: char| c.is_ascii_alphabetic() != is_word);
            let (token, after) = rest.split_at(end.unwrap_or(rest.len()));
            found.push(token.trim_end_matches(|c: char| !c.is_ascii_alphanumeric()));
            rest = after;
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
            "epoch 3 evaluated # samples",
            "epoch 3: #/500 mem 3GB",
            "evaluating #/500",
        ] {
            assert_eq!(last(line), Shown::Step, "{line}");
        }
        for line in [
            "scored sample 3fa#c09b1e7d",
            "done: 123e45#-e89b-12d3-a456-426614174000.",
            "energy 0.0#",
        ] {
            assert_eq!(last(line), Shown::News, "{line}");
        }
        for line in [
            "processed # rows",
            "#",
            "saved shard-#.bin",
            "decoded #00 utterances, word error rate 12.5%",
            "[#] train-error:0.1",
            "WARNING:root:processed # files",
            "tick # kimg 4.0",
            "fetched # pages from the archive (3 retries)",
            "trained on #M tokens",
            "processed # rows, mem 3GB",
            "writing temp file #",
            "# 0.5 0.4 0.3 0.2 0.1",
            "........",
        ] {
            assert_eq!(last(line), Shown::Count, "{line}");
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
            "gpu temp #C power 3#W",
            "GPU 0: #°C, 3#.5 W",
            "cpu #% rss #00 MiB",
            "heartbeat 3fa#c09b1e7d",
        ] {
            assert_eq!(last(line), Shown::Nothing, "{line}");
        }
        for line in [
            "working",
            "[08:30:#] step 40 loss 0.5 speed 1.#",
            "17000000#.5 sync",
            "uploading 0B/640B (#.5m)",
            "running for 1h#m30s",
            "2031-05-17 08:30:#,1# INFO no free block",
            " 40%|#### | 40/100 [00:#<01:00, 1.#s/it]",
        ] {
            assert_eq!(last(line), Shown::Repeat, "{line}");
        }
    }

    #[test]
    fn a_repeated_block_is_no_progress_however_long_it_is() {
        let mut lines = Lines::default();
        let mut block = || {
            (0..300)
                .map(|n| lines.read(&format!("frame #{n}: at 0x7f{n:x}")))
                .max()
        };
        assert_eq!(block(), Some(Shown::Count));
        assert_eq!(block(), Some(Shown::Repeat));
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

    #[test]
    fn numbers_that_go_up_and_down_in_a_monitor_are_no_progress() {
        for pattern in [
            "    0   3#    #     -   100    #     0     0",
            "| N/A   #C    P0   3#W / 400W |  1#MiB / 40960MiB |   #%  Default |",
            "# %, #00 MiB",
            "load average: 7.#, 7.#, 6.#",
        ] {
            let mut lines = Lines::default();
            let mut read = |n: u32| lines.read(&pattern.replace('#', &n.to_string()));
            assert_eq!(read(69), Shown::News);
            assert_eq!(
                [61, 64, 62, 68, 65].map(read),
                [Shown::Nothing; 5],
                "{pattern}"
            );
        }
    }
}
