//! A cluster's idle-GPU policy: which jobs it covers, and which warning an attempt has.
//!
//! Agents measure the idle time and report only that it has reached the policy's warning time. A
//! job is never stopped sooner after its warning than the policy promises, whatever the policy was
//! before. A job that uses any of its GPUs is only warned.

use std::sync::LazyLock;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptNodePhase, AttemptPhase, IdleExemption, IdleGpuPolicy, IdleGpus,
    Job,
};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::idle_gpus::{self, warning_seconds};

use crate::model::attempt::phase_of;
use crate::model::job::{cluster_of, is_underway, workspace_of};
use crate::model::levels::Feature;
use crate::model::time;
use crate::state::State;

/// Paths of the idle-GPU policy in an update of a cluster.
pub const PATHS: [&str; 4] = [
    "idle_gpu_policy.timeout",
    "idle_gpu_policy.warning",
    "idle_gpu_policy.dry_run",
    "idle_gpu_policy.exemptions",
];

/// The `current` policy with the fields that `is_named` selects taken from `wanted`. `None` if
/// nothing is set.
pub fn updated(
    current: Option<&IdleGpuPolicy>,
    wanted: Option<&IdleGpuPolicy>,
    is_named: impl Fn(&str) -> bool,
) -> Option<IdleGpuPolicy> {
    let [timeout, warning, dry_run, exemptions] =
        PATHS.map(|path| if is_named(path) { wanted } else { current });
    let policy = IdleGpuPolicy {
        timeout: timeout.and_then(|it| it.timeout),
        warning: warning.and_then(|it| it.warning),
        dry_run: dry_run.is_some_and(|it| it.dry_run),
        exemptions: exemptions.map_or_else(Vec::new, |it| it.exemptions.clone()),
    };
    (policy != IdleGpuPolicy::default()).then_some(policy)
}

/// Whether the job's warning has run out, so that it can be stopped.
pub(crate) fn is_overdue(job: &Job, now: &Timestamp) -> bool {
    let stop_time = idle_gpus::of(job).and_then(|idle| idle.stop_time);
    stop_time.is_some_and(|at| time::passed(&at, now))
}

/// What the execution logs of an attempt say: its warning, or why the policy stopped it.
pub(crate) fn notice(attempt: &Attempt) -> String {
    let stop = attempt
        .errors
        .first()
        .filter(|it| it.code == ErrorCode::GpusIdle);
    let warning = || idle_gpus::of_attempt(attempt).map(idle_gpus::describe);
    (stop.map(|it| it.message.clone()).or_else(warning)).unwrap_or_default()
}

fn covers(exemption: &IdleExemption, job: &Job) -> bool {
    let name = exemption.name.as_str();
    name == workspace_of(&job.name)
        || name.strip_prefix("users/") == Some(&job.user)
        || name == job.name && exemption.uid == job.uid
}

/// For how long a node has reported all of its part's GPUs as idle.
fn idle_seconds(part: &AttemptNode) -> u32 {
    part.status
        .as_ref()
        .map_or(0, |status| status.gpus_idle_seconds)
}

/// The warning of an attempt that is not wholly idle. It keeps the time of the `current` warning,
/// so the owner is notified only once.
fn partial_warning<'a>(
    held: impl Iterator<Item = &'a AttemptNode>,
    current: Option<&IdleGpus>,
    warning_s: u32,
    now: &Timestamp,
) -> Option<IdleGpus> {
    let (mut idle_count, mut held_count) = (0_u32, 0_u32);
    for part in held {
        let gpus = u32::try_from(part.gpus.len()).unwrap_or(u32::MAX);
        let reported = part
            .status
            .as_ref()
            .map_or(0, |status| status.idle_gpu_count);
        let is_idle = idle_seconds(part) >= warning_s;
        idle_count = idle_count.saturating_add(if is_idle { gpus } else { reported.min(gpus) });
        held_count = held_count.saturating_add(gpus);
    }
    // GPUs that have become idle since the current warning have not been idle for as long.
    let earlier = current.filter(|idle| idle.idle_count == 0 || idle.idle_count >= idle_count);
    let start_time = time::before_ms(now, u64::from(warning_s) * 1_000);
    (idle_count > 0).then(|| IdleGpus {
        start_time: earlier.map_or(Some(start_time), |idle| idle.start_time),
        warning_time: current.map_or(Some(*now), |idle| idle.warning_time),
        idle_count,
        held_count,
        ..IdleGpus::default()
    })
}

impl State {
    /// The policy that applies to a running job, with its warning time in seconds.
    fn idle_policy(&self, job: &Job) -> Option<(&IdleGpuPolicy, u32)> {
        static UNSET: LazyLock<IdleGpuPolicy> = LazyLock::new(IdleGpuPolicy::default);
        let cluster = self.clusters.get(cluster_of(job))?;
        let policy = cluster.idle_gpu_policy.as_ref().unwrap_or(&UNSET);
        let is_exempt = policy.exemptions.iter().any(|it| covers(it, job));
        let attempt = job.attempts.last()?;
        let counts = attempt.phase() == AttemptPhase::Run && !self.is_suspended(attempt);
        (counts && !is_exempt).then_some((policy, warning_seconds(cluster)?))
    }

    /// The idle time that a node in this phase must report; 0 for none. The time before the tasks
    /// start does not count.
    pub(crate) fn idle_warning_seconds(&self, job: &Job, phase: AttemptNodePhase) -> u32 {
        let has_started = matches!(phase, AttemptNodePhase::Running | AttemptNodePhase::Exited);
        let policy = self.idle_policy(job).filter(|_| has_started);
        policy.map_or(0, |(_, seconds)| seconds)
    }

    /// The warning that the job must have now. An existing warning is kept unless its terms have
    /// changed.
    pub(crate) fn idle_warning(&self, job: &Job, now: &Timestamp) -> Option<IdleGpus> {
        let (policy, warning_s) = self.idle_policy(job)?;
        let nodes = job.attempts.last()?.nodes.iter();
        // An elastic attempt holds nothing on the nodes that it has lost.
        let held = nodes.filter(|it| !it.gpus.is_empty() && phase_of(it) != AttemptNodePhase::Lost);
        let idle_s = held.clone().map(idle_seconds).min()?;
        if idle_s < warning_s {
            let warning = partial_warning(held, idle_gpus::of(job), warning_s, now);
            return warning.filter(|_| self.level.has(Feature::PARTLY_IDLE_GPUS));
        }
        // A server's GPUs are idle while its trainer's are busy.
        let is_busy = |other: &Job| {
            let underway = other.attempts.last().filter(|last| is_underway(last));
            let mut parts = underway.into_iter().flat_map(|last| &last.nodes);
            parts.any(|part| !part.gpus.is_empty() && idle_seconds(part) == 0)
        };
        if self.open_jobs_of_set(job).any(is_busy) {
            return None;
        }
        let notice_ms = policy.timeout.map(|timeout| {
            let seconds = timeout.seconds.saturating_sub(warning_s.into());
            u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
        });
        let stop_time = |warned: &Timestamp| notice_ms.map(|ms| time::after_ms(warned, ms));
        let current = idle_gpus::of(job)
            .filter(|idle| idle.idle_count == 0)
            .copied();
        let kept = current.filter(|it| {
            it.dry_run == policy.dry_run
                && it.stop_time == stop_time(&it.warning_time.unwrap_or_default())
        });
        let start_time = time::before_ms(now, u64::from(idle_s) * 1_000);
        kept.or(Some(IdleGpus {
            start_time: current.map_or(Some(start_time), |it| it.start_time),
            warning_time: Some(*now),
            stop_time: stop_time(now),
            dry_run: policy.dry_run,
            ..IdleGpus::default()
        }))
    }
}
