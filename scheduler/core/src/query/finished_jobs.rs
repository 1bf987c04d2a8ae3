//! Counts the jobs that finished or were restarted in a period, newest first, and examines only a
//! limited number of them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    ExecutionState, FinishedJob, Job, ListFinishedJobsResponse, RestartedJob,
};
use trainyard_shared::job::accessors::{is_cancelled, is_late_replica};
use trainyard_shared::job::displayed_state::DisplayedState;

use crate::model::job::workspace_of;
use crate::model::time;
use crate::rules::node_tests::WORKSPACE_UID;
use crate::state::State;
use crate::state::jobs::Slot;

/// Jobs in each list of the response.
const LISTED: usize = 8;
/// Limit of the work for one response. Counting a job costs 1.
const BUDGET: usize = 20_000;
/// Additional cost of decoding a job.
const DECODING: usize = 9;
/// Only this many of the latest successes are decoded.
const DECODED_SUCCESSES: u64 = 200;
/// Most finished jobs that are decoded to look for restarts.
const DECODED_FOR_RESTARTS: usize = 1_000;

impl State {
    /// The jobs that finished at or after `since`, in the workspaces that `includes` accepts.
    pub fn finished_jobs(
        &self,
        includes: impl Fn(&str) -> bool,
        since: Option<Timestamp>,
    ) -> ListFinishedJobsResponse {
        let is_test = |name: &str| {
            self.workspace(name)
                .is_some_and(|it| it.uid == WORKSPACE_UID)
        };
        let first = since.map_or((i64::MIN, 0, 0, 0), |it| (it.seconds, it.nanos, 0, 0));
        let mut lists: Vec<_> = (self.indexes.finished.iter())
            .filter(|(workspace, _)| includes(workspace) && !is_test(workspace))
            .map(|(_, jobs)| jobs.range(first..).rev())
            .collect();
        let mut newest: BinaryHeap<_> = (lists.iter_mut().enumerate())
            .filter_map(|(list, jobs)| Some((jobs.next()?, list)))
            .collect();
        let (mut found, mut cost) = (ListFinishedJobsResponse::default(), 0);
        for (name, job) in self
            .jobs
            .all_models()
            .filter(|(_, job)| !job.attempts.is_empty())
        {
            if includes(workspace_of(name)) {
                add_restarts(&mut found, job, since);
            }
        }
        let mut decoded = 0;
        while let Some(((end, name), list)) = newest.pop() {
            if cost >= BUDGET {
                let (seconds, nanos) = (end.0, end.1);
                found.counted_since = Some(Timestamp { seconds, nanos });
                found.restarts_incomplete = true;
                break;
            }
            cost += 1;
            let next = lists.get_mut(list).and_then(Iterator::next);
            newest.extend(next.map(|next| (next, list)));
            let Some((_, slot)) = self.jobs.slot(name) else {
                continue;
            };
            if let Slot::Sealed(sealed, _) = slot
                && sealed
                    .known_digest()
                    .is_none_or(|digest| digest.facts.restarts > 0)
            {
                decoded += 1;
                if decoded > DECODED_FOR_RESTARTS {
                    found.restarts_incomplete = true;
                } else if let Some(job) = slot.job(name) {
                    add_restarts(&mut found, &job, since);
                }
            }
            let succeeded = slot.state() == ExecutionState::Succeeded;
            if succeeded {
                found.succeeded_count += 1;
                if found.succeeded.len() == LISTED || found.succeeded_count > DECODED_SUCCESSES {
                    continue;
                }
            }
            cost += DECODING;
            match slot.job(name) {
                Some(job) if is_late_replica(&job) => {
                    found.succeeded_count -= 1;
                    found.cancelled_count += 1;
                }
                Some(job) if succeeded => {
                    add(&mut found.succeeded, &job);
                }
                // As in the job list, the continuation stands for it.
                Some(job) if !job.continued_by.is_empty() => {}
                Some(job) if is_cancelled(&job) => found.cancelled_count += 1,
                Some(job) => {
                    found.failed_count += 1;
                    if let Some(listed) = add(&mut found.failed, &job) {
                        listed.other_failures += 1;
                    }
                }
                None => {}
            }
        }
        found
    }
}

/// Counts the job if it was queued again in the period, and lists it if it is among the latest.
fn add_restarts(found: &mut ListFinishedJobsResponse, job: &Job, since: Option<Timestamp>) {
    let is_queued = job.execution_state() == ExecutionState::Queued;
    let earlier = job.attempts.iter().rev().skip(usize::from(!is_queued));
    let mut in_period = earlier.filter(|attempt| {
        attempt
            .end_time
            .is_some_and(|end| since.is_none_or(|since| time::passed(&since, &end)))
    });
    let Some(latest) = in_period.next() else {
        return;
    };
    found.restarted_count += 1;
    found.restarted.push(RestartedJob {
        job: job.name.clone(),
        user: job.user.clone(),
        state: DisplayedState::of(job).word().to_owned(),
        restarts: u32::try_from(in_period.count() + 1).unwrap_or(u32::MAX),
        time: latest.end_time,
        error: latest.errors.first().cloned(),
    });
    found
        .restarted
        .sort_by_key(|restart| Reverse(restart.time.as_ref().map(time::key)));
    found.restarted.truncate(LISTED);
}

/// Adds the job if the list has room. If its array already has an entry, returns that entry
/// instead.
fn add<'a>(list: &'a mut Vec<FinishedJob>, job: &Job) -> Option<&'a mut FinishedJob> {
    let array = job.array.as_ref().map_or("", |array| &array.uid);
    let known = list.iter().position(|it| it.array == array);
    if let Some(known) = known.filter(|_| !array.is_empty()) {
        return list.get_mut(known);
    }
    if list.len() < LISTED {
        let info = job.execution_info.as_ref();
        list.push(FinishedJob {
            job: job.name.clone(),
            user: job.user.clone(),
            end_time: info.and_then(|info| info.end_time),
            error: info.and_then(|info| info.errors.first().cloned()),
            array: array.to_owned(),
            other_failures: 0,
            attempts: job.attempts.last().map_or(0, |last| last.number),
        });
    }
    None
}
