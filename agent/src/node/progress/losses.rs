//! Decides whether a loss that a job prints has diverged. Pure.
//!
//! A value that is not finite is often harmless: mixed precision produces single ones, a setting may be infinite, and a validation loss
//! may be NaN until it is first computed.

use std::collections::BTreeMap;

use trainyard_proto::v1::PrintedMetric;
use trainyard_shared::job::log_metrics::diverged_loss;

use super::lines::{Shown, is_after_first_step};

/// A loss has diverged after this many values in a row that are not finite.
const NAN_VALUES: u32 = 3;
/// Fewer suffice if no finite loss follows for this long, and for this many of the job's intervals between two values.
const NAN_MS: u64 = 10_000;
const NAN_INTERVALS: u64 = 2;
/// Most losses that are remembered.
const LOSSES_MAX: usize = 32;
/// The words in names of the training loss.
const TRAINING: [&str; 8] = [
    "loss", "train", "training", "total", "avg", "mean", "running", "lm",
];

/// The losses of one attempt, by name.
#[derive(Debug, Default)]
pub(super) struct Losses(BTreeMap<String, Loss>);

#[derive(Debug, Default)]
struct Loss {
    was_finite: bool,
    /// When it was last printed.
    printed_ms: Option<u64>,
    /// How many of its last values were not finite.
    count: u32,
    /// When fewer than [`NAN_VALUES`] of them are a divergence, unless a finite loss follows.
    deadline_ms: Option<u64>,
}

impl Losses {
    /// Takes the named values of one line.
    pub(super) fn note(
        &mut self,
        line: &str,
        mut values: Vec<(String, f64)>,
        shown: Shown,
        now_ms: u64,
    ) {
        if let Some(value) = value_before_name(line) {
            values = vec![("loss".to_owned(), value)];
        }
        values.retain(|(name, _)| is_loss(name));
        let has_finite = values.iter().any(|(_, value)| value.is_finite());
        for (name, value) in values {
            if self.0.len() >= LOSSES_MAX && !self.0.contains_key(&name) {
                continue;
            }
            let is_training = is_training(&name);
            let loss = self.0.entry(name).or_default();
            let interval_ms = loss.printed_ms.replace(now_ms).map(|at| now_ms - at);
            if value.is_finite() {
                (loss.was_finite, loss.count, loss.deadline_ms) = (true, 0, None);
                continue;
            }
            // Each rank may print the same setting.
            let is_value = match is_training {
                true => value.is_nan() || shown == Shown::Step || interval_ms != Some(0),
                false => shown == Shown::Step,
            };
            if loss.was_finite || is_value {
                loss.count = loss.count.saturating_add(1);
            }
            if loss.was_finite || is_training && value.is_nan() && is_after_first_step(line) {
                let wait_ms = NAN_MS.max(interval_ms.unwrap_or(0) * NAN_INTERVALS);
                loss.deadline_ms.get_or_insert(now_ms + wait_ms);
            }
        }
        for (name, loss) in self.0.iter_mut().filter(|_| has_finite) {
            loss.deadline_ms = None;
            if !loss.was_finite && !is_training(name) {
                loss.count = 0;
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The name of a loss that has diverged.
    pub(super) fn diverged(&self, now_ms: u64) -> Option<&str> {
        let has_diverged =
            |it: &Loss| it.count >= NAN_VALUES || it.deadline_ms.is_some_and(|at| now_ms >= at);
        let (name, _) = self.0.iter().find(|(_, loss)| has_diverged(loss))?;
        Some(name)
    }
}

fn is_loss(name: &str) -> bool {
    let metric = PrintedMetric {
        name: name.to_owned(),
        last: f64::INFINITY,
        ..PrintedMetric::default()
    };
    diverged_loss(&[metric]).is_some()
}

fn is_training(name: &str) -> bool {
    let mut words = name.split(|c: char| !c.is_ascii_alphanumeric());
    words.all(|word| TRAINING.iter().any(|it| it.eq_ignore_ascii_case(word)))
}

/// The loss in a line such as `12: 0.5, 0.6 avg loss, 0.001 rate`, which starts with its step.
fn value_before_name(line: &str) -> Option<f64> {
    let (step, rest) = line.split_once(':')?;
    step.trim().parse::<u64>().ok()?;
    rest.split(',').find_map(|part| {
        let (value, name) = part.trim().split_once(' ')?;
        let is_named = name.ends_with("loss") && is_training(name);
        value.parse().ok().filter(|_| is_named)
    })
}
