//! The second rule: failures in a row slow that user's backlog on those GPUs, and cause a warning.
//!
//! A bad node fails a job at once and is then free for the next, so it would fail a whole queue.
//! Broken jobs look the same, and so this rule blames nothing and runs nothing again.

use trainyard_proto::v1::{Attempt, AttemptNode, Job, Node};
use trainyard_shared::names::last_segment;
use trainyard_shared::text::duration;
use trainyard_store::v1::{Backoff, FailedAttempt, NodeRecord};

use super::record::{self, IN_A_ROW, REMEMBERED_S};
use crate::model::capacity;
use crate::model::job::open_attempt;
use crate::state::State;

/// Seconds of the first pause. Each further pause is four times as long, so that a sweep of hours
/// loses only a few more jobs than one of minutes.
const FIRST_S: u64 = 30;
/// Most seconds for which the backlog waits for the result of the job that started after a pause.
const TRIAL_S: u64 = 600;

/// The failures in a row of a user's programs.
pub(crate) fn failures_of<'a>(
    record: &'a NodeRecord,
    user: &'a str,
) -> impl Iterator<Item = &'a FailedAttempt> {
    record::open(record).filter(move |failure| failure.has_run && failure.user == user)
}

/// The GPUs on which the backlog is slowed. Empty: the whole node.
pub(crate) fn gpus(record: &NodeRecord, backoff: &Backoff) -> Vec<u32> {
    record::gpus(failures_of(record, &backoff.user))
}

/// The nodes on which the backlog of the job's user waits for its result. An attempt has one only
/// when it has ended on all its nodes, which can be after it has freed some of them.
pub(crate) fn awaited_parts(job: &Job, now: i64) -> &[AttemptNode] {
    let is_recent =
        |attempt: &&Attempt| now.abs_diff(attempt.start_time.unwrap_or_default().seconds) < TRIAL_S;
    open_attempt(job)
        .filter(is_recent)
        .map_or(&[], |attempt| &attempt.nodes)
}

/// Starts the next pause, unless the failed attempt was already running when this one started.
pub(super) fn extend(record: &mut NodeRecord, job: &Job, epoch: u64, (index, now): (u64, i64)) {
    let known = record
        .backoffs
        .iter()
        .find(|backoff| backoff.user == job.user);
    if known.is_some_and(|known| epoch <= known.epoch) {
        return;
    }
    let round = known.map_or(0, |known| known.round).min(8);
    record.backoffs.retain(|backoff| backoff.user != job.user);
    record.backoffs.push(Backoff {
        user: job.user.clone(),
        round: round + 1,
        start: now,
        pause_s: (FIRST_S << (2 * round)).min(REMEMBERED_S),
        epoch: index,
        sequence: job.sequence,
    });
}

/// The user's jobs fail on other nodes too, so the next one may try this node at once.
pub(super) fn skip_pause(record: &mut NodeRecord, user: &str) {
    for backoff in record
        .backoffs
        .iter_mut()
        .filter(|backoff| backoff.user == user && backoff.pause_s > 0)
    {
        (backoff.pause_s, backoff.round) = (0, backoff.round.saturating_sub(1));
    }
}

/// Whether jobs of the user wait that were submitted with the failed job, or after it. A person who
/// waits for each result has none.
pub(super) fn has_backlog(state: &State, cluster: &str, backoff: &Backoff) -> bool {
    let queues = state.indexes.queue_indexes.get(cluster).into_iter();
    let own = queues
        .flat_map(|queue| queue.by_user())
        .filter(|jobs| jobs.user == backoff.user);
    let mut streams = own
        .flat_map(|jobs| jobs.streams.values())
        .flat_map(|classes| classes.values());
    streams.any(|stream| stream.range((backoff.sequence, 0)..).next().is_some())
}

/// Whether the user's jobs keep failing on most of the node.
pub(super) fn covers(record: &NodeRecord, node: &Node, user: &str) -> bool {
    let gpus = || record::gpus(failures_of(record, user)).len();
    failures_of(record, user).count() >= IN_A_ROW
        && (gpus() == 0 || 2 * gpus() > capacity::size(node).gpus as usize)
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
    let pause = record
        .backoffs
        .iter()
        .map(|backoff| backoff.pause_s.max(FIRST_S))
        .max();
    let effect = pause.map(|pause| {
        format!(
            ", so their queued jobs start there only once in {}",
            duration::length(pause)
        )
    });
    Some(format!(
        "jobs of {users} keep failing on {place}{}. Either the node or the jobs may be at fault. Last failure: {}. \
         `trainyard job retry --blamed-node {name}` queues the failed jobs again. The warning ends when a job runs well there, or with \
         `trainyard node retry -n {name}`",
        effect.unwrap_or_default(),
        record.reason,
        name = last_segment(&node.name)
    ))
}
