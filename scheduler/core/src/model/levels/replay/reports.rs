//! Takes out of an agent's report what the schedulers of an older level would not keep.

use trainyard_proto::v1::AttemptNodeStatus;

use crate::model::levels::features::Feature;

/// `has`: whether the site has a feature.
pub(crate) fn strip_status(status: &mut AttemptNodeStatus, has: impl Fn(Feature) -> bool) {
    status.usage.take_if(|_| !has(Feature::GOODPUT));
    if !has(Feature::NAN_AND_OOM_KILLS) {
        status.oom_kills = 0;
        for metric in &mut status.metrics {
            metric.last_is_nan = false;
        }
    }
    if !has(Feature::PREPARATION_TIMES) {
        status.preparation_seconds = 0;
    }
    if !has(Feature::JOB_ACCOUNTS) {
        status.account.clear();
    }
    if !has(Feature::STEP_TIMEOUTS) {
        status
            .steps
            .iter_mut()
            .for_each(|step| step.timed_out = false);
    }
    if !has(Feature::STEP_USAGE) {
        status.task_totals = None;
        status.steps.iter_mut().for_each(|step| step.usage = None);
    }
    if !has(Feature::SLURM) {
        (status.steps, status.exit_signal) = (Vec::new(), 0);
    }
    if !has(Feature::IDLE_GPUS) {
        status.gpus_idle_seconds = 0;
    }
    if !has(Feature::PARTLY_IDLE_GPUS) {
        status.idle_gpu_count = 0;
    }
    if let Some(usage) = status
        .usage
        .as_mut()
        .filter(|_| !has(Feature::UNKNOWN_GOODPUT))
    {
        usage.possible_checkpoint_seconds = 0;
    }
    if !has(Feature::NODE_CLOCKS) {
        (status.run_time, status.time_limit_reached) = (None, None);
    }
    if !has(Feature::BULK_CHANGES) {
        status.time_limit_seconds = None;
    }
    if !has(Feature::PRINTED_METRICS) {
        status.metrics.clear();
    }
    if !has(Feature::PEAK_MEMORY) {
        status.peak_memory_bytes = 0;
    }
}
