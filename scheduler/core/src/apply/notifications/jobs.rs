//! Queues the notifications of jobs and arrays.
//!
//! One change causes one message, even if it is several events: a failure is also an end. An array
//! reports each event once, for the first job that has it, and reports its end when its last job
//! has finished.

use std::collections::BTreeMap;

use trainyard_proto::v1::{
    AttemptOutcome, AttemptPhase, BatchAiError, ExecutionState, Job, JobArrayMember,
    NotificationEvent as Event,
};
use trainyard_shared::job::accessors::{array_of, detail, has_ended, is_cancelled, is_final};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::idle_gpus;
use trainyard_shared::job::notifications::event_name;
use trainyard_shared::job::set::was_stopped_for_set;
use trainyard_shared::job::stall;
use trainyard_shared::job::trial;
use trainyard_shared::text::shorten;
use trainyard_store::v1::{ArrayNotifications, ArraySummary, Notification, WarnOfTimeLimits};

use crate::apply::context::{Applied, Context};
use crate::model::attempt::was_requeued;
use crate::model::job::{cluster_of, is_queued, limit_s};
use crate::model::outcome::{Change, Reply};
use crate::rules::notifications::wanted;
use crate::state::State;
use crate::state::jobs::shared_job::SharedJob;

/// Most nodes that a message names, and most bytes of its cause.
const MAX_NODES: usize = 8;
const MAX_CAUSE: usize = 2_000;

/// For each array, by UUID, one of its jobs that finished in this entry.
pub(super) type FinishedMembers = BTreeMap<String, Job>;

impl State {
    /// Reports what the entry did to a job. `before` is `None` for a job that is new or was over.
    pub(super) fn compare_job(
        &mut self,
        context: &mut Context,
        name: &str,
        before: Option<&SharedJob>,
        arrays: &mut FinishedMembers,
    ) {
        let old = before.map(SharedJob::model);

        let stays_queued =
            old.is_none_or(is_queued) && self.jobs.model(name).is_some_and(is_queued);
        if stays_queued || old.is_some_and(|old| self.has_result(old)) {
            return;
        }
        let Some(new) = self.jobs.lean(name) else {
            if let Some(deleted) = before {
                self.report_end(context, &deleted.read(), arrays);
            }
            return;
        };
        let Some(old) = old else {
            // A job whose dependency has already failed fails when it is created.
            if has_ended(&new) && new.sequence == context.index {
                let new = new.into_owned();
                self.report_end(context, &new, arrays);
            }
            return;
        };
        if self.has_result(&new) {
            let new = new.into_owned();
            return self.report_end(context, &new, arrays);
        }
        let found = changes(old, &new);
        let has_new_limit = epoch(old) != epoch(&new) || limit_s(old) != limit_s(&new);
        if has_new_limit && !self.job_recipients(&new, &[Event::Timelimit]).is_empty() {
            context.changed(Change::TimeLimitWarnings);
        }
        if !found.is_empty() {
            let new = new.into_owned();
            for events in found {
                self.report(context, &new, &events);
            }
        }
    }

    pub(in crate::apply) fn warn_of_time_limits(
        &mut self,
        context: &mut Context,
        command: &WarnOfTimeLimits,
    ) -> Applied {
        for warning in &command.warnings {
            let job = self.jobs.open(&warning.job).filter(|job| {
                let phase = job.attempts.last().map(|it| it.phase());
                matches!(phase, Some(AttemptPhase::Prepare | AttemptPhase::Run))
                    && (epoch(job), limit_s(job)) == (Some(warning.epoch), warning.limit_s)
            });
            let is_due = self.notifications.is_in_use() && !self.was_warned(warning);
            if let Some(job) = job.filter(|_| is_due).cloned() {
                let warnings = &mut self.notifications.warnings;
                warnings.insert(warning.job.clone(), warning.clone());
                self.report(context, &job, &[Event::Timelimit]);
            }
        }
        Ok(Reply::None)
    }

    /// Reports a job that has finished, or was deleted before it did.
    fn report_end(&mut self, context: &mut Context, job: &Job, arrays: &mut FinishedMembers) {
        self.notifications.warnings.remove(&job.name);
        let has_failed = job.execution_state() == ExecutionState::Failed && !is_cancelled(job);
        let stop = stopped_as(job).filter(|_| has_failed);
        let Some(array) = whole_array(job) else {
            let events = [
                has_failed.then_some(Event::Failed),
                Some(Event::Ended),
                stop,
            ];
            let events: Vec<Event> = events.into_iter().flatten().collect();
            return self.report(context, job, &events);
        };
        if let Some(stop) = stop {
            self.report(context, job, &[stop]);
        }
        if has_failed && !self.job_recipients(job, &ARRAY_FAILED).is_empty() {
            let record = self.array_record(array);
            record
                .first_failure
                .get_or_insert_with(|| message(job, Event::Failed));
        }
        arrays
            .entry(array.uid.clone())
            .or_insert_with(|| job.clone());
    }

    /// Queues one message for the recipients of any of these events. The first event names the
    /// message.
    fn report(&mut self, context: &mut Context, job: &Job, events: &[Event]) {
        let queues = self.job_recipients(job, events);
        let Some(event) = events.first().filter(|_| !queues.is_empty()) else {
            return;
        };
        let mut message = message(job, *event);
        if let Some(array) = whole_array(job) {
            let names: Vec<&str> = events.iter().copied().map(event_name).collect();
            let is_stop = matches!(event, Event::Stalled | Event::Idle) && has_ended(job);
            let key = format!("{}{}", names.join(","), if is_stop { ",stop" } else { "" });
            let record = self.array_record(array);
            if record.reported.contains(&key) {
                return;
            }
            record.reported.push(key);
            message.array = Some(summary(job, array));
        }
        self.notifications
            .push(&queues, message, context.now, self.level);
        context.changed(Change::Notifications);
    }

    fn array_record(&mut self, array: &JobArrayMember) -> &mut ArrayNotifications {
        let entry = self.notifications.arrays.entry(array.uid.clone());
        entry.or_insert_with(|| ArrayNotifications {
            uid: array.uid.clone(),
            ..ArrayNotifications::default()
        })
    }

    /// Reports the array of this job, if all of its jobs have finished.
    pub(super) fn report_finished_array(&mut self, context: &mut Context, member: &Job) {
        let Some(array) = &member.array else { return };
        let mut summary = summary(member, array);
        let name = summary.name.clone();
        let is_member = |job: &Job| job.array.as_ref().is_some_and(|it| it.uid == array.uid);
        let is_running = self.named_like_members(&name, true).any(|(name, slot)| {
            !is_final(slot.state()) && self.jobs.model(name).is_some_and(is_member)
        });
        if is_running {
            return;
        }
        let record = self.notifications.arrays.remove(&array.uid);
        if self.job_recipients(member, &ARRAY_FAILED).is_empty() {
            return;
        }
        let mut failure = None;
        let all = self.named_like_members(&name, false);
        for job in all.filter_map(|(name, slot)| slot.job(name)) {
            if !is_member(&job) {
                continue;
            } else if job.execution_state() == ExecutionState::Succeeded {
                summary.succeeded += 1;
            } else if is_cancelled(&job) {
                summary.cancelled += 1;
            } else {
                summary.failed += 1;
                failure.get_or_insert_with(|| message(&job, Event::Failed));
            }
        }
        let first = record.and_then(|it| it.first_failure);
        if let Some(removed) = first.filter(|it| !self.jobs.contains(&it.resource)) {
            summary.failed += 1;
            failure.get_or_insert(removed);
        }
        let events = if failure.is_some() {
            &ARRAY_FAILED[..]
        } else {
            &[Event::Ended]
        };
        let queues = self.job_recipients(member, events);
        let mut message = failure.unwrap_or_else(|| Notification {
            event: Event::Ended.into(),
            user: member.user.clone(),
            cluster: cluster_of(member).to_owned(),
            ..Notification::default()
        });
        message.array = Some(summary);
        self.notifications
            .push(&queues, message, context.now, self.level);
        context.changed(Change::Notifications);
    }
}

/// The events of an array that finishes with a failed job.
const ARRAY_FAILED: [Event; 2] = [Event::Failed, Event::Ended];

/// The array of a job, unless each of its jobs is reported.
fn whole_array(job: &Job) -> Option<&JobArrayMember> {
    let each_job = wanted(job).is_some_and(|it| it.each_job);
    job.array.as_ref().filter(|_| !each_job)
}

fn summary(member: &Job, array: &JobArrayMember) -> ArraySummary {
    ArraySummary {
        name: array_of(member).unwrap_or_default().to_owned(),
        size: array.size,
        ..ArraySummary::default()
    }
}

fn epoch(job: &Job) -> Option<u64> {
    job.attempts.last().map(|it| it.epoch)
}

/// The events of each message that the change of an unfinished job causes.
fn changes(old: &Job, new: &Job) -> Vec<Vec<Event>> {
    let Some(attempt) = new.attempts.last() else {
        return Vec::new();
    };
    if new.execution_state() == ExecutionState::Queued {
        // The job that has interrupted the set reports that.
        if was_stopped_for_set(attempt) {
            return Vec::new();
        }
        let is_preempted = attempt.outcome() == AttemptOutcome::Preempted
            && !was_requeued(attempt)
            && !trial::was_stopped(attempt);
        let preempted = is_preempted.then_some(Event::Preempted);
        let events = [preempted, Some(Event::Requeued), stopped_as(new)];
        return vec![events.into_iter().flatten().collect()];
    }
    let stalled = |job: &Job| stall::of(job).map(|it| it.detection_time);
    let idle = |job: &Job| idle_gpus::of(job).map(|it| it.warning_time);
    let found = [
        (Event::Started, epoch(old) != epoch(new)),
        (
            Event::Stalled,
            stalled(new).is_some() && stalled(new) != stalled(old),
        ),
        (Event::Idle, idle(new).is_some() && idle(new) != idle(old)),
    ];
    let found = found.into_iter().filter(|(_, has_occurred)| *has_occurred);
    found.map(|(event, _)| vec![event]).collect()
}

/// Why the job failed, or why its latest attempt stopped.
fn cause(job: &Job) -> Option<&BatchAiError> {
    if has_ended(job) {
        job.execution_info.as_ref()?.errors.first()
    } else {
        job.attempts.last()?.errors.first()
    }
}

/// The event whose subscribers are also told that it stopped the attempt.
fn stopped_as(job: &Job) -> Option<Event> {
    match ErrorCode::parse(&cause(job)?.code) {
        Some(ErrorCode::JobStalled) => Some(Event::Stalled),
        Some(ErrorCode::GpusIdle) => Some(Event::Idle),
        _ => None,
    }
}

fn message(job: &Job, event: Event) -> Notification {
    let attempt = job.attempts.last();
    let is_deleted = event == Event::Ended && !has_ended(job);
    let nodes = attempt
        .iter()
        .flat_map(|it| &it.nodes)
        .map(|it| it.node.clone());
    let cause = cause(job).filter(|_| !is_deleted).map(|error| {
        let files = error.details.iter().filter(|it| it.name == "file");
        let of_attempt = attempt.filter(|it| it.errors.iter().any(|it| it.code == error.code));
        let kind = of_attempt.map(|it| it.cause().as_str_name());
        let kind = kind.and_then(|it| it.strip_prefix("FAILURE_CAUSE_"));
        let kind = kind.filter(|it| *it != "UNSPECIFIED");
        let kind = kind.map(|it| detail("kind", it.to_ascii_lowercase()));
        BatchAiError {
            code: error.code.clone(),
            message: shorten::cut(&error.message, MAX_CAUSE).into_owned(),
            details: files.take(1).cloned().chain(kind).collect(),
        }
    });
    let state = if is_deleted {
        ExecutionState::Failed
    } else {
        job.execution_state()
    };
    Notification {
        event: event.into(),
        resource: job.name.clone(),
        uid: job.uid.clone(),
        user: job.user.clone(),
        cluster: cluster_of(job).to_owned(),
        state: state.into(),
        cancelled: is_deleted || is_cancelled(job),
        attempt: attempt.map_or(0, |it| it.number),
        start_time: attempt.and_then(|it| it.start_time),
        nodes: nodes.filter(|it| !it.is_empty()).take(MAX_NODES).collect(),
        exit_code: attempt.and_then(|it| it.exit_code),
        cause,
        has_secrets: job.spec.as_ref().is_some_and(|it| !it.secrets.is_empty()),
        limit_s: if event == Event::Timelimit {
            limit_s(job)
        } else {
            0
        },
        stall: stall::of(job).filter(|_| event == Event::Stalled).cloned(),
        idle_gpus: idle_gpus::of(job).filter(|_| event == Event::Idle).copied(),
        ..Notification::default()
    }
}

#[cfg(test)]
mod tests {
    use prost_types::Timestamp;
    use trainyard_proto::v1::{Attempt, IdleGpus, Stall};

    use super::*;

    #[test]
    fn a_mark_is_reported_when_it_is_set_and_when_it_stops_the_attempt() {
        let job = |state: ExecutionState, attempt: Attempt| Job {
            execution_state: state.into(),
            attempts: vec![Attempt {
                phase: AttemptPhase::Run.into(),
                ..attempt
            }],
            ..Job::default()
        };
        let marked = |seconds| {
            let at = Some(Timestamp { seconds, nanos: 0 });
            let attempt = Attempt {
                stall: Some(Stall::default()),
                idle_gpus: Some(Box::new(IdleGpus {
                    warning_time: at,
                    ..IdleGpus::default()
                })),
                ..Attempt::default()
            };
            job(ExecutionState::Running, attempt)
        };
        let plain = job(ExecutionState::Running, Attempt::default());
        assert_eq!(
            changes(&plain, &marked(1)),
            [[Event::Stalled], [Event::Idle]]
        );
        assert_eq!(changes(&marked(1), &marked(2)), [[Event::Idle]]);
        assert!(
            changes(&marked(1), &marked(1)).is_empty() && changes(&marked(1), &plain).is_empty()
        );
        let stopped = Attempt {
            errors: vec![BatchAiError {
                code: ErrorCode::JobStalled.into(),
                ..BatchAiError::default()
            }],
            ..Attempt::default()
        };
        let retried = job(ExecutionState::Queued, stopped);
        assert_eq!(
            changes(&marked(1), &retried),
            [[Event::Requeued, Event::Stalled]]
        );
    }
}
