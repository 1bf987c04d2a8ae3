//! The third rule: while different jobs keep failing on a node, their users' queued jobs pause on
//! those GPUs, and `status` warns.
//!
//! A bad node fails a job at once and is then free for the next, so it would fail a whole queue.
//! Broken jobs and outages look the same, and so this rule blames nothing and runs nothing again.
//! The pause follows from how long the failures have lasted, not from their number, so a brief
//! outage causes a brief pause however many jobs it fails.

use trainyard_proto::v1::{Attempt, Job, Node};
use trainyard_shared::names::last_segment;
use trainyard_shared::text::time;
use trainyard_store::v1::{Backoff, FailedAttempt, NodeRecord};

use super::record::{self, IN_A_ROW};
use crate::model::capacity;
use crate::model::job::{is_underway, open_attempt};
use crate::state::State;

/// How many times as long as the failures have lasted a pause is. With 1, a sweep on the only free
/// node loses 10 jobs instead of 6 in `tests/sim/tests/bad_nodes`.
const FACTOR: u64 = 4;
/// Seconds of the shortest and the longest pause.
const PAUSE_S: (u64, u64) = (30, 3_600);
/// The longest pause while the user's jobs run elsewhere. A sweep of long jobs would otherwise lose
/// one every hour.
const WITH_EVIDENCE_S: u64 = 4 * 3_600;
/// Most seconds for which queued jobs wait for the job that started after a pause.
const TRIAL_S: i64 = 720;

/// The failures in a row of a user's programs.
pub(crate) fn failures_of<'a>(
    record: &'a NodeRecord,
    user: &'a str,
) -> impl Iterator<Item = &'a FailedAttempt> {
    record::open(record).filter(move |failure| failure.has_run && failure.user == user)
}

/// The GPUs on which the users with a pause have failed. Empty: the whole node.
pub(crate) fn gpus(record: &NodeRecord) -> Vec<u32> {
    let users = record.backoffs.iter().map(|backoff| &backoff.user);
    record::gpus(users.flat_map(|user| failures_of(record, user)))
}

/// Whether different jobs keep failing on the GPUs on which this user's jobs have failed.
pub(crate) fn keep_failing(record: &NodeRecord, user: &str) -> bool {
    let Some(own) = failures_of(record, user).next() else {
        return false;
    };
    let gpus = record::gpus(failures_of(record, user));
    let series = || {
        record::open(record)
            .filter(|it| it.has_run && (it.user == user || record::overlaps(&gpus, &it.gpus)))
    };
    series().count() >= IN_A_ROW && series().any(|failure| failure.job != own.job)
}

/// When the pause ends, unless it is over.
pub(crate) fn end(backoff: &Backoff, now: i64) -> Option<i64> {
    (now.abs_diff(backoff.start) < backoff.pause_s)
        .then(|| backoff.start.saturating_add_unsigned(backoff.pause_s))
}

/// Seconds after which a job that starts after a pause has run well. `None` if the failures take so
/// long that the other jobs do not wait for that.
pub(crate) fn trial_s(record: &NodeRecord, backoff: &Backoff) -> Option<i64> {
    let seconds = record::well_after_s(failures_of(record, &backoff.user).last()?);
    (seconds <= TRIAL_S).then_some(seconds)
}

/// When such a job's attempt will have run well. One that is starting or stopping has no result
/// yet, also on the nodes that it has released.
pub(crate) fn trial_end(attempt: &Attempt, trial_s: i64, now: i64) -> Option<i64> {
    let (from, length) = match attempt.launch_time.filter(|_| is_underway(attempt)) {
        Some(launch) => (launch.seconds, trial_s),
        None => (attempt.start_time?.seconds, TRIAL_S),
    };
    (now.abs_diff(from) < length.unsigned_abs()).then(|| from.saturating_add(length))
}

/// Starts the next pause, unless the failed attempt was already running when the last one started.
pub(super) fn extend(record: &mut NodeRecord, state: &State, job: &Job, epoch: u64, now: i64) {
    let known = record
        .backoffs
        .iter()
        .find(|backoff| backoff.user == job.user);
    if known.is_some_and(|known| epoch <= known.epoch) {
        return;
    }
    // The time for which a job ran after the last pause does not count, or one crash after hours
    // would cause a pause of hours.
    let lasted_s = known.map_or(0, |known| now.abs_diff(known.start).min(known.pause_s));
    let start = now.saturating_sub_unsigned(lasted_s);
    let mut pause_s = lasted_s
        .saturating_mul(FACTOR)
        .clamp(PAUSE_S.0, WITH_EVIDENCE_S);
    if pause_s > PAUSE_S.1 && !runs_elsewhere(record, state, &job.user) {
        pause_s = PAUSE_S.1;
    }
    record.backoffs.retain(|backoff| backoff.user != job.user);
    record.backoffs.push(Backoff {
        user: job.user.clone(),
        start,
        pause_s: lasted_s.saturating_add(pause_s),
        epoch: state.index(),
        sequence: job.sequence,
        ..Backoff::default()
    });
}

/// Whether a job of the user runs on other nodes or GPUs.
fn runs_elsewhere(record: &NodeRecord, state: &State, user: &str) -> bool {
    let gpus = record::gpus(failures_of(record, user));
    let running = state.indexes.runs.names();
    let own = running.filter_map(|name| state.jobs.open(name).filter(|job| job.user == user));
    let mut attempts = own.filter_map(open_attempt).filter(|it| is_underway(it));
    attempts.any(|attempt| {
        let mut parts = attempt.nodes.iter();
        parts.all(|part| part.node != record.node || !record::overlaps(&gpus, &part.gpus))
    })
}

/// The user's jobs fail on other nodes too, so the next one may try this node at once.
pub(super) fn skip_pause(record: &mut NodeRecord, user: &str, now: i64) {
    for backoff in record.backoffs.iter_mut().filter(|it| it.user == user) {
        backoff.pause_s = backoff.pause_s.min(now.abs_diff(backoff.start));
    }
}

/// Whether new jobs of the user wait that were submitted with the failed job, or after it. A person
/// who waits for each result has none.
pub(super) fn has_backlog(state: &State, cluster: &str, backoff: &Backoff) -> bool {
    let queues = state.indexes.queue_indexes.get(cluster).into_iter();
    let own = queues
        .flat_map(|queue| queue.by_user())
        .filter(|jobs| jobs.user == backoff.user);
    let mut streams = own
        .flat_map(|jobs| jobs.streams.values())
        .flat_map(|classes| classes.values());
    streams.any(|stream| {
        let newest = stream.range((backoff.sequence, 0)..).next_back();
        newest.is_some_and(|(_, entry)| entry.job.model().retry_count == 0)
    })
}

/// Whether a job of the user is queued after a failure.
pub(super) fn has_retry(state: &State, cluster: &str, backoff: &Backoff) -> bool {
    let queue = state.indexes.queue_indexes.get(cluster);
    let mut jobs = (state.indexes.restarting.keys()).filter_map(|name| state.jobs.kept(name));
    queue
        .is_some_and(|it| jobs.any(|job| job.model().user == backoff.user && it.get(job).is_some()))
}

/// Whether a job has failed again after the first pause.
pub(super) fn is_extended(backoff: &Backoff) -> bool {
    backoff.pause_s >= 2 * PAUSE_S.0
}

/// Whether the user's jobs keep failing on most of the node.
pub(super) fn covers(record: &NodeRecord, node: &Node, user: &str) -> bool {
    let gpus = || record::gpus(failures_of(record, user)).len();
    keep_failing(record, user) && (gpus() == 0 || 2 * gpus() > capacity::size(node).gpus as usize)
}

/// The warning about the node's series of failures.
pub(super) fn warning(record: &NodeRecord, node: &Node) -> Option<String> {
    let series = || record::open(record).filter(|failure| failure.is_in_series);
    let last = series().next_back()?;
    let users = if series().all(|other| other.user == last.user) {
        &last.user
    } else {
        "several users"
    };
    let gpus: Vec<String> = record::gpus(series()).iter().map(u32::to_string).collect();
    let place = if (1..capacity::size(node).gpus as usize).contains(&gpus.len()) {
        format!("GPU {}", gpus.join(", "))
    } else {
        "this node".to_owned()
    };
    let ends = record.backoffs.iter();
    let end = ends.map(|it| it.start.saturating_add_unsigned(it.pause_s));
    let effect = end.max().map(|end| {
        format!(
            ", so their queued jobs pause there until {}, and then one of them tries again",
            time::readable_seconds(end)
        )
    });
    Some(format!(
        "jobs of {users} keep failing on {place}{}. Either the node or the jobs may be at fault. Last failure: {}. \
         `trainyard job retry --blamed-node {name}` queues the failed jobs again. The warning ends when one of their jobs runs well there, or with \
         `trainyard node retry -n {name}`",
        effect.unwrap_or_default(),
        record.reason,
        name = last_segment(&node.name)
    ))
}
