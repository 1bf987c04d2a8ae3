//! Decides whether a loss that a job prints has diverged. Pure.
//!
//! A value that is not finite is often harmless: mixed precision produces single ones, a setting
//! may be infinite, and a validation loss may be NaN until it is first computed.

use std::collections::BTreeMap;

use trainyard_shared::job::log_metrics::{
    COUNTERS, Reading, is_auxiliary_loss, is_loss, is_training_loss,
};

use super::lines::{Shown, is_after_first_step};

/// A loss has diverged after this many values in a row that are not finite.
const NAN_VALUES: u32 = 3;
/// The limit for a loss that has only ever been 0, beside a gradient norm that is not finite. Some
/// objectives start at 0, and mixed precision may overflow in as many steps while it finds its
/// scale.
const ZERO_VALUES: u32 = 17;
/// Fewer suffice if the job does nothing, and no finite loss follows for this long, and for this
/// many times the job's longest interval between two values.
const NAN_MS: u64 = 10_000;
const NAN_INTERVALS: u64 = 2;
/// Most losses that are remembered.
const LOSSES_MAX: usize = 32;

/// The losses of one attempt, by name.
#[derive(Debug, Default)]
pub(super) struct Losses(BTreeMap<String, Loss>);

#[derive(Debug, Default)]
struct Loss {
    was_finite: bool,
    was_nonzero: bool,
    /// The last value was printed as 0, and is NaN only by inference.
    is_inferred: bool,
    /// When it was last printed.
    printed_ms: Option<u64>,
    longest_interval_ms: u64,
    /// How many of its last values were not finite.
    count: u32,
    /// When the first of them was printed.
    first_ms: u64,
    /// Before this time the loss may still recover, whatever their number: each rank may print the
    /// same skipped batch.
    patient_until_ms: u64,
    /// When fewer than [`NAN_VALUES`] of them are a divergence, unless a finite loss follows.
    deadline_ms: Option<u64>,
}

impl Losses {
    /// Takes the readings of one line.
    pub(super) fn note(
        &mut self,
        line: &str,
        mut readings: Vec<Reading>,
        shown: Shown,
        now_ms: u64,
    ) {
        let has_counted =
            |reading: &Reading| reading.value > 0.0 && COUNTERS.contains(&reading.name.as_str());
        let is_step = shown == Shown::Step || readings.iter().any(has_counted);
        readings.retain(|reading| is_loss(&reading.name));
        let has_finite = readings.iter().any(|reading| reading.value.is_finite());
        // Not 0, because some trainers print that for NaN.
        let still_trains = readings
            .iter()
            .any(|reading| reading.value.is_normal() && is_training_loss(&reading.name));
        for Reading {
            name,
            value,
            is_inferred,
            ..
        } in readings
        {
            if self.0.len() >= LOSSES_MAX && !self.0.contains_key(&name) {
                continue;
            }
            let is_training = is_training_loss(&name);
            let loss = self.0.entry(name).or_default();
            let interval_ms = loss.printed_ms.replace(now_ms).map(|at| now_ms - at);
            loss.longest_interval_ms = loss.longest_interval_ms.max(interval_ms.unwrap_or(0));
            loss.is_inferred = is_inferred;
            if value.is_finite() {
                loss.was_nonzero |= value != 0.0;
                (loss.was_finite, loss.count, loss.deadline_ms) = (true, 0, None);
                continue;
            }
            // Each rank may print the same setting.
            let is_value = if is_training {
                value.is_nan() || is_step || interval_ms != Some(0)
            } else {
                is_step
            };
            if loss.count == 0 {
                loss.first_ms = now_ms;
                loss.patient_until_ms =
                    now_ms + NAN_MS.max(interval_ms.unwrap_or(0) * NAN_INTERVALS);
            }
            if loss.was_finite || is_value {
                loss.count = loss.count.saturating_add(1);
            }
            if is_inferred {
                continue;
            }
            if loss.was_finite || is_training && value.is_nan() && is_after_first_step(line) {
                let wait_ms = NAN_MS.max(loss.longest_interval_ms * NAN_INTERVALS);
                loss.deadline_ms.get_or_insert(now_ms + wait_ms);
            }
        }
        for (name, loss) in self.0.iter_mut().filter(|_| has_finite) {
            loss.deadline_ms = None;
            if still_trains && is_auxiliary_loss(name)
                || !loss.was_finite && !is_training_loss(name)
            {
                loss.count = 0;
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The name of a loss that has diverged. `is_still`: the job has long done nothing. A job that
    /// does something, such as an evaluation after a skipped batch, will print its loss again.
    pub(super) fn diverged(&self, now_ms: u64, is_still: bool) -> Option<&str> {
        let has_diverged = |loss: &Loss| {
            let needed = if loss.is_inferred && !loss.was_nonzero {
                ZERO_VALUES
            } else {
                NAN_VALUES
            };
            let persists = loss.printed_ms >= Some(loss.first_ms + NAN_MS);
            loss.count >= needed && now_ms >= loss.patient_until_ms && (persists || is_still)
                || is_still && loss.deadline_ms.is_some_and(|at| now_ms >= at)
        };
        let (name, _) = self.0.iter().find(|(_, loss)| has_diverged(loss))?;
        Some(name)
    }
}

#[cfg(test)]
mod tests {
    use trainyard_shared::job::log_metrics::{Parser, Source};

    use super::*;

    /// The loss that has diverged long after these lines, of which one is printed each second.
    fn diverged(lines: &[&str]) -> Option<String> {
        let (mut parser, mut losses) = (Parser::new(Source::Stdout), Losses::default());
        for (line, second) in lines.iter().zip(1..) {
            losses.note(line, parser.line(line), Shown::default(), second * 1_000);
        }
        losses.diverged(600_000, true).map(str::to_owned)
    }

    #[test]
    fn a_loss_of_zero_has_diverged_when_the_gradient_norm_stays_nan() {
        let sound = "{'loss': 1.9, 'grad_norm': 2.1}";
        let hidden = "{'loss': 0.0, 'grad_norm': nan}";
        assert_eq!(diverged(&[sound, hidden, hidden, hidden]).unwrap(), "loss");
        assert_eq!(diverged(&[sound, hidden, hidden]), None);
        assert_eq!(diverged(&["{'loss': 1.9, 'grad_norm': nan}"; 30]), None);
        assert_eq!(diverged(&[hidden; 16]), None);
        assert_eq!(diverged(&[hidden; 17]).unwrap(), "loss");
    }

    #[test]
    fn an_auxiliary_loss_has_not_diverged_while_the_training_loss_is_finite() {
        let after = |training: &str, name: &str| {
            let first = format!("loss=0.5 {name}=0.4");
            let next = format!("loss={training} {name}=nan");
            diverged(&[&first, &next, &next, &next])
        };
        assert_eq!(after("0.3", "aux_loss"), None);
        assert_eq!(after("0.0", "aux_loss").unwrap(), "aux_loss");
        assert_eq!(after("0.3", "val_loss").unwrap(), "val_loss");
    }

    #[test]
    fn a_skipped_batch_waits_for_the_next_regular_line() {
        let (mut parser, mut losses) = (Parser::new(Source::Stdout), Losses::default());
        for (line, at_ms) in [("loss=0.5", 0), ("loss=0.4", 20_000), ("loss=nan", 22_000)] {
            losses.note(line, parser.line(line), Shown::Step, at_ms);
        }
        assert_eq!(
            [45_000, 62_000].map(|at_ms| losses.diverged(at_ms, true)),
            [None, Some("loss")]
        );
    }

    #[test]
    fn one_skipped_batch_that_all_ranks_print_is_no_divergence() {
        let (mut parser, mut losses) = (Parser::new(Source::Stdout), Losses::default());
        for (line, at_ms) in [("loss=0.5", 0), ("loss=nan", 20_000)] {
            for _ in 0..8 {
                losses.note(line, parser.line(line), Shown::Step, at_ms);
            }
        }
        assert_eq!(
            [41_000, 60_000].map(|at_ms| losses.diverged(at_ms, true)),
            [None, Some("loss")]
        );
    }

    #[test]
    fn a_job_that_works_has_diverged_only_if_it_keeps_printing_nan() {
        let (mut parser, mut losses) = (Parser::new(Source::Stdout), Losses::default());
        for line in ["loss=0.5", "loss=nan", "loss=nan", "loss=nan"] {
            losses.note(line, parser.line(line), Shown::Step, 0);
        }
        assert_eq!(losses.diverged(600_000, false), None);
        losses.note("loss=nan", parser.line("loss=nan"), Shown::Step, 600_000);
        assert_eq!(losses.diverged(600_000, false), Some("loss"));
    }

    #[test]
    fn losses_in_tables_and_of_boosting_rounds_diverge() {
        let header = "  Epoch  GPU_mem  box_loss  Size";
        let row = "   1/40     4.1G       nan   640: 100%|##| 9/9 [00:01<00:00, 8.1it/s]";
        assert_eq!(diverged(&[header, row, row, row]).unwrap(), "box_loss");
        assert_eq!(diverged(&[header, row]), None);
        let rounds = ["[0]\ttrain-logloss:0.5", "[1]\ttrain-logloss:nan"];
        assert_eq!(diverged(&rounds).unwrap(), "train-logloss");
        let rows = ["|    loss | 0.5 |", "|    loss | nan |"];
        assert_eq!(diverged(&rows).unwrap(), "loss");
    }
}
