//! Metrics that scripts print, such as `loss=0.12`: finds them in log lines, summarises them, and
//! reads the summaries that a job stores. Agents, the CLI and the dashboard all use this module.
//! Pure.
//!
//! NaN is never stored as a number, because a status that contains it would differ from itself and
//! be reported forever. Read the last value of a stored metric with [`last_value`].
//!
//! | Printed by | Example | Metrics |
//! |---|---|---|
//! | A script, `logging`, tqdm | `step=3 loss=0.33`, `loss=tensor(0.33)`, `iter 3: loss 0.33` | `step` or `iter`, `loss` |
//! | A script | `Train Loss: 0.3 Val Loss: 0.4 Acc: 81%` | `train_loss`, `val_loss`, `val_acc` |
//! | JSON lines | `{"loss": 0.33, "grad_norm": NaN}` | `loss`, `grad_norm` |
//! | transformers, Python dictionaries | `{'loss': '3.26', 'epoch': '0.15'}` | `loss`, `epoch` |
//! | Keras | `13/13 - 0s - 14ms/step - accuracy: 0.91 - loss: 0.36` | `accuracy`, `loss` |
//! | Lightning | `train_loss=2.380`, `train_loss: 0.005` | `train_loss` |
//! | Megatron | `lm loss: 1.2E+00` | `lm_loss` |
//! | XGBoost, LightGBM | `[9] eval-logloss:0.44`, `[9] valid_0's l2: 0.3`, with tabs | `eval-logloss`, `valid_0_l2` |
//! | CatBoost | `9: learn: 0.16 test: 0.15` | `learn`, `test` |
//! | Ultralytics, fastai | Rows below a header that starts with `epoch` or `step`; the row `all` below `Class` | `box_loss`, `valid_loss`, `val_mAP50` |
//! | Stable-Baselines3 | A row with `ep_rew_mean` and its value, below `rollout/` | `rollout/ep_rew_mean` |
//! | Caffe | `Test net output #0: accuracy = 0.9` | `test_accuracy` |
//!
//! After a word such as `val`, `test` or `eval`, the results in a line get that word as a prefix,
//! so they stay apart from the training results. The same applies to a field such as `split=val`,
//! to `(val)` after a number, and to the lines below a heading such as `Validation:`. A name that
//! still has two values in one line is ignored, and so is the unfinished last line of a job that
//! did not succeed.
//!
//! A word such as `target`, `baseline` or `previous` stays in the name, so `Target accuracy: 0.99`
//! is not an `accuracy`. A number that does not directly follow its name, one after `if` or `when`,
//! and a fraction such as `9856/10000`, are not read.

mod direction;
mod names;
mod pairs;
mod parser;
mod passes;
mod rounds;
mod score;
mod stored;
mod summary;
mod tables;
#[cfg(test)]
mod tests;

use trainyard_proto::v1::{AttemptNodePhase, AttemptNodeStatus, Job, JobSpec};

use super::accessors::has_ended;
pub use direction::Direction;
pub use names::{
    COUNTERS, NAME_MAX, is_auxiliary_loss, is_loss, is_training_loss, relevance, resolve,
};
pub use parser::{Evidence, Parser, Reading, Source, may_have_readings};
pub use score::Score;
pub use stored::{diverged_loss, last_value, metrics, range};
pub use summary::{METRICS_MAX, Summary};

/// What the user of a job should know about its metrics: an option that has nothing to act on, and
/// metrics that may be missing.
#[must_use]
pub fn warnings(job: &Job) -> Vec<String> {
    let is_full = statuses(job).any(|status| status.metrics.len() >= METRICS_MAX);
    let full = is_full.then(|| {
        format!("A node keeps only {METRICS_MAX} metrics; when an attempt ends, its execution.log names any that were left out.")
    });
    unchecked(job).into_iter().chain(full).collect()
}

/// A warning if the job has run with `--fail-on-nan`, and has no loss.
#[must_use]
pub fn unchecked(job: &Job) -> Option<String> {
    let has_run = |status: &AttemptNodeStatus| {
        status.phase() == AttemptNodePhase::Running || status.exit_code.is_some()
    };
    let mut metrics = statuses(job).flat_map(|status| &status.metrics);
    let is_unchecked = job.spec.as_ref().is_some_and(fails_on_nan)
        && statuses(job).any(has_run)
        && !metrics.any(|metric| is_loss(&metric.name));
    is_unchecked.then(|| no_loss(has_ended(job)))
}

fn statuses(job: &Job) -> impl Iterator<Item = &AttemptNodeStatus> {
    let nodes = job.attempts.iter().flat_map(|attempt| &attempt.nodes);
    nodes.filter_map(|node| node.status.as_ref())
}

/// Whether the job has `--fail-on-nan`.
#[must_use]
pub fn fails_on_nan(spec: &JobSpec) -> bool {
    let constraints = spec.constraints.as_ref();
    constraints.is_some_and(|constraints| constraints.fail_on_nan)
}

/// Says that `--fail-on-nan` has nothing to check.
#[must_use]
pub fn no_loss(has_ended: bool) -> String {
    let found = if has_ended {
        "found no loss in the job's output, so it checked nothing"
    } else {
        "has found no loss in the job's output yet, so it cannot stop the job"
    };
    format!("--fail-on-nan {found}; print the loss as `loss=0.5`.")
}

/// The value with the digits that matter.
#[must_use]
pub fn short(value: f64) -> String {
    if value.is_nan() {
        return "NaN".to_owned();
    }
    let size = value.abs();
    if value == 0.0 || value.fract() == 0.0 && size < 1e9 || (0.001..1e9).contains(&size) {
        let text = format!("{value:.4}");
        return text.trim_end_matches('0').trim_end_matches('.').to_owned();
    }
    format!("{value:.3e}")
}
