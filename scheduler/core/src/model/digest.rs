//! The few values of a job by which searches filter, count and sort.
//!
//! A finished job keeps its digest after the first search, so that later searches need not decode
//! the job. A digest is derived data: it is never stored, and no decision reads it.

use prost_types::Timestamp;
use trainyard_proto::v1::{Attempt, ExecutionState, Job, PrintedMetric, SchedulingPriority};
use trainyard_shared::job::accessors::{held_nodes, is_final, reported_state};
use trainyard_shared::job::displayed_state::DisplayedState;
use trainyard_shared::job::log_metrics;

use crate::model::job::{OrderKey, cluster_of, has_several_clusters, order_key};

/// The values of one job. `S` is a borrowed or a shared text, which is empty if the job has no such
/// value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Digest<S> {
    pub(crate) facts: Facts,
    pub(crate) user: S,
    pub(crate) display_name: S,
    pub(crate) cluster: S,
    pub(crate) tool_type: S,
    /// UUID of the array.
    pub(crate) array: S,
    /// The first node of the latest attempt.
    pub(crate) node: S,
}

/// The values that are not texts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Facts {
    pub(crate) order: OrderKey,
    pub(crate) number: u32,
    pub(crate) state: ExecutionState,
    pub(crate) status: DisplayedState,
    pub(crate) is_continued: bool,
    pub(crate) priority: SchedulingPriority,
    pub(crate) node_count: u32,
    /// Whether the job is queued in other clusters besides [`Digest::cluster`].
    pub(crate) has_several_clusters: bool,
    /// Attempts after the first.
    pub(crate) restarts: u32,
    pub(crate) exit_code: Option<i32>,
    pub(crate) creation_time: Option<Timestamp>,
    pub(crate) end_time: Option<Timestamp>,
    /// Start of the latest attempt, unless the job is queued.
    pub(crate) start_time: Option<Timestamp>,
    /// GPUs of that attempt, or else the GPUs that the job requests. Absent for a request of whole
    /// nodes.
    pub(crate) gpus: Option<u32>,
    /// Mean utilisation over that attempt, once it has finished.
    pub(crate) gpu_percent: Option<f32>,
    pub(crate) loss: Option<f64>,
}

impl<'a> Digest<&'a str> {
    pub(crate) fn of(job: &'a Job) -> Self {
        let (spec, info) = (job.spec.as_ref(), job.execution_info.as_ref());
        let state = reported_state(job);
        let attempt = shown_attempt(job);
        let node_count = spec.map_or(0, |spec| spec.node_count);
        let requested = spec.and_then(|spec| spec.resources_per_node?.gpus);
        let held = attempt.map(|it| held_nodes(it).map(|node| node.gpus.len()).sum::<usize>());
        let facts = Facts {
            order: order_key(job),
            number: job.number,
            state,
            status: DisplayedState::of(job),
            is_continued: !job.continued_by.is_empty(),
            priority: match spec.map(|spec| spec.scheduling_priority()) {
                None | Some(SchedulingPriority::Unspecified) => SchedulingPriority::Normal,
                Some(priority) => priority,
            },
            node_count,
            has_several_clusters: state == ExecutionState::Queued && has_several_clusters(job),
            restarts: job
                .attempts
                .last()
                .map_or(0, |last| last.number.saturating_sub(1)),
            exit_code: info.and_then(|info| info.exit_code),
            creation_time: job.creation_time,
            end_time: info
                .and_then(|info| info.end_time)
                .filter(|_| is_final(state)),
            start_time: attempt.and_then(|attempt| attempt.start_time),
            gpus: match held {
                Some(held) => u32::try_from(held).ok(),
                None => requested.map(|gpus| gpus.saturating_mul(node_count)),
            },
            gpu_percent: attempt.and_then(mean_gpu_percent),
            loss: loss(job).map(log_metrics::last_value),
        };
        let mut nodes = attempt.iter().flat_map(|attempt| &attempt.nodes);
        Self {
            facts,
            user: &job.user,
            display_name: spec.map_or("", |spec| &spec.display_name),
            cluster: cluster_of(job),
            tool_type: &job.tool_type,
            array: job.array.as_ref().map_or("", |array| &array.uid),
            node: nodes
                .find(|it| !it.node.is_empty())
                .map_or("", |it| &it.node),
        }
    }
}

impl<S> Digest<S> {
    /// The same digest with another kind of text.
    pub(crate) fn map<'a, T>(&'a self, mut convert: impl FnMut(&'a S) -> T) -> Digest<T> {
        Digest {
            facts: self.facts,
            user: convert(&self.user),
            display_name: convert(&self.display_name),
            cluster: convert(&self.cluster),
            tool_type: convert(&self.tool_type),
            array: convert(&self.array),
            node: convert(&self.node),
        }
    }
}

/// The latest attempt, unless the job is queued again.
pub(crate) fn shown_attempt(job: &Job) -> Option<&Attempt> {
    let is_queued = job.execution_state() == ExecutionState::Queued;
    job.attempts.last().filter(|_| !is_queued)
}

fn mean_gpu_percent(attempt: &Attempt) -> Option<f32> {
    let (mut sum, mut seconds) = (0.0, 0.0);
    for point in &attempt.usage.as_ref()?.curve.as_ref()?.points {
        if let Some(percent) = point.gpu_percent {
            sum += percent * point.measured_gpu_seconds;
            seconds += point.measured_gpu_seconds;
        }
    }
    (seconds > 0.0).then(|| sum / seconds)
}

/// The metric named `loss`, or else the first loss, of the latest attempt that printed one.
pub(crate) fn loss(job: &Job) -> Option<&PrintedMetric> {
    // Classifying a name is slow, so the usual names and the names without "loss" are decided
    // first.
    let is_loss = |name: &str| {
        let mut parts = name.as_bytes().windows(4);
        matches!(name, "train_loss" | "val_loss" | "train/loss" | "eval_loss")
            || parts.any(|part| part.eq_ignore_ascii_case(b"loss"))
                && log_metrics::relevance(name) == 0
    };
    job.attempts.iter().rev().find_map(|attempt| {
        let statuses = attempt.nodes.iter().filter_map(|node| node.status.as_ref());
        let mut metrics = statuses.flat_map(|status| &status.metrics);
        let plain = metrics.clone().find(|metric| metric.name == "loss");
        plain.or_else(|| metrics.find(|metric| is_loss(&metric.name)))
    })
}
