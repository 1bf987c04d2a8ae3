//! Splits the GPU time of an attempt into productive, idle, start-up, lost, stalled, unmeasured and
//! unknown time.
//!
//! The parts always add up to GPUs × allocated time. Time counts as productive or idle only if a
//! node measured it. The manual's page on goodput describes the method.

use std::ops::Range;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptNodePhase, AttemptNodeUsage, AttemptOutcome, AttemptPhase,
    AttemptUsage, ExecutionState, FailureCause, Goodput, Job, StalledPeriod, UsageCurve,
};
use trainyard_shared::job::accessors::{all_parts, former_nodes};
use trainyard_shared::job::curve;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::goodput::{Part, parts};

use crate::model::allocation_periods;
use crate::model::attempt::is_vacant;

/// Most stalled periods of an attempt. The shortest are dropped.
const MAX_STALLS: usize = 16;
/// The last attempts of a job keep their whole curves, and earlier ones this many steps.
const DETAILED_ATTEMPTS: usize = 4;
const EARLIER_POINTS: u32 = 8;

/// Updates the usage of a job's latest attempt after a change. Call this only while the attempt
/// runs, and once when it has ended.
pub(crate) fn settle(job: &mut Job, now: &Timestamp) {
    let is_queued = job.execution_state() == ExecutionState::Queued;
    let Some(attempt) = job.attempts.last_mut() else {
        return;
    };
    follow_stall(attempt, now);
    if attempt.phase() != AttemptPhase::Ended {
        return;
    }
    let is_lost = is_queued || is_interrupted(attempt);
    let usage = measure(attempt, now, is_lost, |_| None);
    let former = attempt
        .elastic
        .iter_mut()
        .flat_map(|history| &mut history.former_nodes);
    for status in former
        .chain(&mut attempt.nodes)
        .flat_map(|part| &mut part.status)
    {
        status.usage = None;
    }
    // Anything else can be computed again, so a short job stores nothing.
    if usage.curve.is_some() || !usage.stalls.is_empty() || is_lost && gpus(attempt) > 0 {
        attempt.usage = Some(Box::new(usage));
    }
    let earlier = job.attempts.iter_mut().rev().nth(DETAILED_ATTEMPTS);
    if let Some(curve) = earlier.and_then(|it| it.usage.as_mut()?.curve.as_mut()) {
        *curve = curve::coarsened(curve, EARLIER_POINTS);
    }
}

/// What an attempt has used until its end, or until `now`. `recent` returns what a node has
/// measured since its last report.
pub(crate) fn usage_of<'a>(
    attempt: &'a Attempt,
    now: &Timestamp,
    recent: impl Fn(&AttemptNode) -> Option<&'a AttemptNodeUsage>,
) -> AttemptUsage {
    match attempt.usage.as_deref() {
        Some(stored) if attempt.phase() == AttemptPhase::Ended => stored.clone(),
        _ if attempt.phase() == AttemptPhase::Ended => measure(attempt, now, false, |_| None),
        _ => measure(attempt, now, is_interrupted(attempt), recent),
    }
}

/// Whether a node's report is within the bounds that this module assumes.
pub fn is_valid(usage: &AttemptNodeUsage) -> bool {
    usage.curve.as_ref().is_some_and(curve::is_valid)
        && (0.0..1e15).contains(&usage.startup_gpu_seconds)
}

/// The sum of all parts except the unmeasured time.
pub(crate) fn accounted_hours(goodput: &Goodput) -> f64 {
    let accounted = Goodput {
        unmeasured_gpu_hours: 0.0,
        ..*goodput
    };
    parts(&accounted).iter().sum()
}

/// Adds a share of `more` to `sum`.
pub(crate) fn add(sum: &mut Goodput, more: &Goodput, share: f64) {
    for (part, hours) in Part::ALL.into_iter().zip(parts(more)) {
        *part.hours_mut(sum) += hours * share;
    }
}

/// The part of an attempt's goodput between two times. Start-up is at the start of the attempt,
/// lost time at its end, and the rest is spread evenly between them. `from` and `to` are fractions
/// of the attempt's length.
pub(crate) fn between(whole: &Goodput, from: f64, to: f64) -> Goodput {
    let total: f64 = parts(whole).iter().sum();
    let share = |start: f64, end: f64| {
        if end > start {
            (end.min(to * total) - start.max(from * total)).max(0.0) / (end - start)
        } else {
            0.0
        }
    };
    let (started, lost_from) = (whole.startup_gpu_hours, total - whole.lost_gpu_hours);
    let mut part = Goodput::default();
    add(&mut part, whole, share(started, lost_from));
    part.startup_gpu_hours = started * share(0.0, started);
    part.lost_gpu_hours = whole.lost_gpu_hours * share(lost_from, total);
    part
}

/// Seconds from one time to another, or 0 if `to` is earlier.
fn seconds(from: Option<&Timestamp>, to: &Timestamp) -> f64 {
    let from = from.unwrap_or(to);
    let nanos = f64::from(to.nanos) - f64::from(from.nanos);
    (to.seconds.saturating_sub(from.seconds) as f64 + nanos / 1e9).max(0.0)
}

fn gpus(attempt: &Attempt) -> usize {
    let held = attempt.nodes.iter().filter(|part| !is_vacant(part));
    held.map(|part| part.gpus.len()).sum()
}

/// Whether a fault or a preemption ended the attempt.
fn is_interrupted(attempt: &Attempt) -> bool {
    matches!(
        attempt.outcome(),
        AttemptOutcome::NodeLost | AttemptOutcome::Preempted
    ) || !matches!(
        attempt.cause(),
        FailureCause::Unspecified | FailureCause::User | FailureCause::TimeLimit
    )
}

/// Opens a stalled period when the attempt is marked as stalled, and closes it when the mark is
/// cleared.
fn follow_stall(attempt: &mut Attempt, now: &Timestamp) {
    let offset = |time: &Timestamp| seconds(attempt.start_time.as_ref(), time) as u32;
    let since = attempt.stall.as_ref();
    let since = since.map(|stall| offset(stall.since.as_ref().unwrap_or(now)));
    let now = offset(now);
    if since.is_none() && attempt.usage.is_none() {
        return;
    }
    let stalls = &mut attempt.usage.get_or_insert_default().stalls;
    let ended = stalls.last().map_or(Some(0), |last| last.end_seconds);
    match (since, ended) {
        (Some(since), Some(ended)) => {
            let length =
                |it: &StalledPeriod| it.end_seconds.unwrap_or(0).abs_diff(it.start_seconds);
            let shortest = (0..stalls.len()).min_by_key(|place| length(&stalls[*place]));
            if let Some(place) = shortest.filter(|_| stalls.len() >= MAX_STALLS) {
                stalls.remove(place);
            }
            stalls.push(StalledPeriod {
                start_seconds: since.max(ended),
                end_seconds: None,
            });
        }
        (None, None) => {
            if let Some(last) = stalls.last_mut() {
                last.end_seconds = Some(now.max(last.start_seconds));
            }
        }
        (Some(_), None) | (None, Some(_)) => {}
    }
}

fn measure<'a>(
    attempt: &'a Attempt,
    now: &Timestamp,
    is_lost: bool,
    recent: impl Fn(&AttemptNode) -> Option<&'a AttemptNodeUsage>,
) -> AttemptUsage {
    let start = attempt.start_time.as_ref();
    let length = seconds(start, attempt.end_time.as_ref().unwrap_or(now));
    let mut usage = attempt.usage.as_deref().cloned().unwrap_or_default();
    let (mut curves, mut warm_up, mut possible) = (Vec::new(), 0.0, 0);
    for (index, part) in all_parts(attempt).enumerate() {
        let stored = part.status.as_ref().and_then(|it| it.usage.as_deref());
        let end = |it: &AttemptNodeUsage| it.curve.as_ref().map_or(0.0, |it| it.end_seconds);
        // The samples of a node that has returned belong to its new part.
        let recent = recent(part).filter(|_| index >= former_nodes(attempt).len());
        let newer = recent.filter(|it| stored.is_none_or(|stored| end(it) > end(stored)));
        let Some(own) = newer.or(stored).filter(|it| is_valid(it)) else {
            continue;
        };
        // Only a node that joined later needs its clock to agree with the leader's.
        let joined = own.start_time.as_ref().filter(|_| part.epoch != 0);
        let late = joined.map_or(0.0, |joined| seconds(start, joined).min(length));
        curves.extend(own.curve.as_ref().map(|curve| (curve, late)));
        warm_up += f64::from(own.startup_gpu_seconds);
        usage.checkpoint_seconds = usage.checkpoint_seconds.max(own.checkpoint_seconds);
        possible = possible.max(own.possible_checkpoint_seconds);
    }
    possible = possible.min(length.ceil() as u32);
    if possible > usage.checkpoint_seconds {
        usage.possible_checkpoint_seconds = possible;
    }
    usage.curve = curve::total(&curves);
    let launch = launch_seconds(attempt, length, usage.curve.is_some());
    usage.goodput = (gpus(attempt) > 0).then(|| {
        let gpus = HeldGpus::of(attempt);
        let timeline = Timeline::new(usage.curve.as_ref(), gpus, launch, warm_up, length);
        timeline.split(&usage, is_lost)
    });
    usage
}

/// How long the attempt took to launch its tasks.
fn launch_seconds(attempt: &Attempt, length: f64, is_measured: bool) -> f64 {
    let mut statuses = attempt.nodes.iter().filter(|part| !is_vacant(part));
    let has_run = statuses.any(|part| {
        let status = part.status.as_ref();
        status.is_some_and(|it| it.exit_code.is_some() || it.phase() == AttemptNodePhase::Running)
    });
    let first = attempt.errors.first();
    let is_prepared = first.is_none_or(|error| error.code != ErrorCode::JobPreparationFailed);
    let has_run = is_prepared && (has_run || attempt.exit_code.is_some());
    let launch = match &attempt.launch_time {
        Some(launch) => seconds(attempt.start_time.as_ref(), launch).min(length),
        None if has_run || is_measured => 0.0,
        None => length,
    };
    // Not worth a record for each of many short jobs.
    if launch < 1.0 && !is_measured {
        return 0.0;
    }
    launch
}

/// The number of GPUs in each period of an attempt, in seconds from its start.
struct HeldGpus(Vec<(Range<f64>, f64)>);

impl HeldGpus {
    fn of(attempt: &Attempt) -> Self {
        if attempt.elastic.is_none() {
            return Self(vec![(0.0..f64::INFINITY, gpus(attempt) as f64)]);
        }
        let periods = allocation_periods::of(attempt).map(|(ms, period)| {
            let seconds = ms.start as f64 / 1e3..ms.end as f64 / 1e3;
            (seconds, f64::from(allocation_periods::gpus(period)))
        });
        Self(periods.collect())
    }

    fn gpu_seconds(&self, from: f64, to: f64) -> f64 {
        self.0.iter().fold(0.0, |sum, (period, gpus)| {
            sum + (to.min(period.end) - from.max(period.start)).max(0.0) * gpus
        })
    }

    /// The time at which this many GPU-seconds have passed since `from`.
    fn time_after(&self, from: f64, gpu_seconds: f64) -> f64 {
        let found = self.0.iter().find_map(|(period, gpus)| {
            let start = from.max(period.start);
            let time = start + (gpu_seconds - self.gpu_seconds(from, start)) / gpus;
            (time <= period.end).then_some(time)
        });
        found.unwrap_or(from)
    }
}

/// The GPU time of an attempt. All times are in seconds from its start.
struct Timeline {
    gpus: HeldGpus,
    /// The end of the start-up.
    started: f64,
    end: f64,
    steps: Vec<Step>,
}

/// GPU-seconds that were measured after the start-up.
struct Step {
    from: f64,
    to: f64,
    busy: f64,
    idle: f64,
}

impl Timeline {
    fn new(
        curve: Option<&UsageCurve>,
        gpus: HeldGpus,
        launch: f64,
        warm_up: f64,
        end: f64,
    ) -> Self {
        let started = gpus.time_after(launch, warm_up).min(end);
        let mut warm_up = warm_up;
        let spans = curve.into_iter().flat_map(curve::spans);
        let steps = spans.map(|(from, to, point)| {
            let idle = f64::from(point.idle_gpu_seconds);
            let starting = idle.min(warm_up);
            warm_up -= starting;
            Step {
                from: from.clamp(started, end),
                to: to.clamp(started, end),
                busy: f64::from(point.measured_gpu_seconds) - idle,
                idle: idle - starting,
            }
        });
        Self {
            gpus,
            started,
            end,
            steps: steps.collect(),
        }
    }

    /// Busy GPU-seconds between two times, and GPU-seconds that were not idle.
    fn within(&self, from: f64, to: f64) -> (f64, f64) {
        let (from, to) = (from.max(self.started), to.min(self.end));
        if from >= to {
            return (0.0, 0.0);
        }
        let (mut busy, mut idle) = (0.0, 0.0);
        for step in &self.steps {
            let share = if step.to > step.from {
                (to.min(step.to) - from.max(step.from)).max(0.0) / (step.to - step.from)
            } else {
                f64::from((from..=to).contains(&step.from))
            };
            busy += step.busy * share;
            idle += step.idle * share;
        }
        (busy, (self.gpus.gpu_seconds(from, to) - idle).max(0.0))
    }

    fn split(&self, usage: &AttemptUsage, is_lost: bool) -> Goodput {
        let saved = if is_lost {
            f64::from(usage.checkpoint_seconds)
        } else {
            self.end
        };
        let (mut productive, _) = self.within(0.0, saved);
        let maybe_saved = saved.max(usage.possible_checkpoint_seconds.into());
        let (_, mut unknown) = self.within(saved, maybe_saved);
        let (_, mut lost) = self.within(maybe_saved, self.end);
        let mut stalled = 0.0;
        for stall in &usage.stalls {
            let from = f64::from(stall.start_seconds);
            let to = stall.end_seconds.map_or(self.end, f64::from);
            stalled += self.within(from, to).1;
            productive -= self.within(from, to.min(saved)).0;
            unknown -= self.within(from.max(saved), to.min(maybe_saved)).1;
            lost -= self.within(from.max(maybe_saved), to).1;
        }
        // The nodes' clocks and the leader's differ slightly, and the total is the leader's.
        let mut left = self.gpus.gpu_seconds(0.0, self.end);
        let mut take = |seconds: f64| {
            let taken = seconds.max(0.0).min(left);
            left -= taken;
            taken / 3_600.0
        };
        Goodput {
            startup_gpu_hours: take(self.gpus.gpu_seconds(0.0, self.started)),
            idle_gpu_hours: take(self.steps.iter().fold(0.0, |sum, step| sum + step.idle)),
            stalled_gpu_hours: take(stalled),
            lost_gpu_hours: take(lost),
            unknown_gpu_hours: take(unknown),
            productive_gpu_hours: take(productive),
            unmeasured_gpu_hours: take(f64::INFINITY),
        }
    }
}
