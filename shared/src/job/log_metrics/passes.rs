//! Finds how far a line says that a pass over the data has come. Pure.
//!
//! Until a pass is complete, its results cover only the first batches, and are often better than
//! those of any complete pass. A count of epochs, or of all the steps of a run, is not such a
//! position.
//!
//! - A line is within a pass if it has a progress bar, or a position such as `Test: [10/40]`,
//!   `batch 10/40` or `Epoch 2, step 10/40`. A count of epochs, or of all the steps of a run, is
//!   not a position.
//! - The value at the end of the pass counts. If the script does not print one, its last value
//!   counts if it is within the last tenth of the pass, or if no further line was due.
//! - Of `Acc 84.4 (81.5)`, the mean in parentheses counts.
//! - A result such as `val_acc` in a line about training always counts.

use super::names::{is_among, normalized};
use super::pairs::split_of;

/// Words before a fraction that counts the batches of a pass.
const BATCHES: &str = "batch batches minibatch";
/// Words before a fraction that counts either batches or all the steps of a run.
const STEPS: &str = "step steps iter iters iteration it";
/// Words for a unit of work that has a complete result.
const ROUNDS: &str = "epoch epochs ep trial trials fold folds round rounds generation episode episodes run seed rank";
/// Most bytes at the start of a line that are searched.
const HEAD_MAX: usize = 400;

/// The position in a pass.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pass {
    /// From 0 to 1.
    pub(super) done: f64,
    /// The line says that the pass is over validation or test data.
    pub(super) is_evaluation: bool,
    /// The line says that it is about training.
    pub(super) is_training: bool,
}

/// `DONE/TOTAL` in a line.
struct Fraction<'a> {
    before: &'a str,
    done: f64,
    after: &'a str,
}

impl Pass {
    /// The position in a line of printable ASCII, if it has one.
    pub(super) fn of(line: &str) -> Option<Self> {
        let line = line.get(..HEAD_MAX).unwrap_or(line);
        let (label, done, is_step) = bar(line)
            .map(|(label, done)| (label, done, false))
            .or_else(|| counted(line))?;
        Some(Self {
            done,
            is_evaluation: is_evaluation(label),
            // Lightning shows `v_num` in its training bar.
            is_training: is_step || has_label(label, "train training") || line.contains("v_num"),
        })
    }
}

/// The label and the position of a progress bar of tqdm, Keras or Ultralytics.
fn bar(line: &str) -> Option<(&str, f64)> {
    let (label, done) = if let Some((before, _)) = line.split_once("%|") {
        let label = before.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
        let percent: f64 = before[label.len()..].parse().ok()?;
        (label, (percent / 100.0).min(1.0))
    } else if line.contains("s/step - ") || line.contains(" - ETA: ") {
        let first = fractions(line).next()?;
        first.before.trim().is_empty().then_some(("", first.done))?
    } else if line.contains("% ") && (line.contains("it/s") || line.contains("s/it")) {
        let last = fractions(line).last()?;
        let (label, _) = last.before.rsplit_once("% ")?;
        let label = label.trim_end_matches(|c: char| c.is_ascii_digit());
        (label, last.done)
    } else {
        return None;
    };
    let has_unit =
        |unit| line.contains(&format!("{unit}/s")) || line.contains(&format!("s/{unit}"));
    let counts_rounds =
        is_among(&last_word(label), ROUNDS) || has_unit("epoch") || has_unit("trial");
    (!counts_rounds).then_some((label, done))
}

/// The label and the position in a line such as `Test: [1/40]` or `Epoch 2/5, step 100/600`, and
/// whether it counts steps.
fn counted(line: &str) -> Option<(&str, f64, bool)> {
    let position = |fraction: Fraction<'_>| {
        let Fraction {
            before,
            done,
            after,
        } = fraction;
        let word = last_word(before);
        let is_step = is_among(&word, STEPS);
        let is_closed = after.trim_start().starts_with([']', '(']);
        let is_pass = if is_step {
            is_evaluation(before) || has_label(before, "epoch")
        } else if is_among(&word, ROUNDS) {
            false
        } else {
            is_among(&word, BATCHES)
                || split_of(&word).is_some()
                || before.trim_end().ends_with('[') && is_closed
        };
        is_pass.then_some((before.len(), done, is_step))
    };
    // A fraction after a result is a count of correct answers.
    let leading = fractions(line)
        .take_while(|fraction| !has_label(fraction.before, "loss acc accuracy correct"));
    let (length, done, is_step) = leading.filter_map(position).last()?;
    Some((&line[..length], done, is_step))
}

fn fractions(line: &str) -> impl Iterator<Item = Fraction<'_>> {
    let is_digit = |c: char| c.is_ascii_digit();
    line.match_indices('/').filter_map(move |(at, _)| {
        let (left, right) = (line[..at].trim_end(), line[at + 1..].trim_start());
        let (before, after) = (
            left.trim_end_matches(is_digit),
            right.trim_start_matches(is_digit),
        );
        let done: f64 = left[before.len()..].parse().ok()?;
        let total: f64 = right[..right.len() - after.len()].parse().ok()?;
        let is_date = before.ends_with(['/', '.']) || after.starts_with(['/', '.']);
        let done = (!is_date && total > 0.0 && done <= total).then(|| done / total)?;
        Some(Fraction {
            before,
            done,
            after,
        })
    })
}

/// The word or number at the end of a text, in lower case and without the punctuation after it.
fn last_word(text: &str) -> String {
    let text = text.trim_end_matches([' ', ':', '[', '(', '=', '#']);
    let word = text.rsplit(|c: char| !c.is_ascii_alphanumeric()).next();
    word.unwrap_or_default().to_ascii_lowercase()
}

fn has_label(text: &str, list: &str) -> bool {
    normalized(text).split('_').any(|word| is_among(word, list))
}

fn is_evaluation(label: &str) -> bool {
    // `val_loss` is a result, not a label.
    let mut words = label.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.any(|word| split_of(word).flatten().is_some())
}
