//! Counts the jobs that finished in a period, newest first, and examines only a limited number of them.

use std::collections::BinaryHeap;

use prost_types::Timestamp;
use trainyard_proto::v1::{ExecutionState, FinishedJob, Job, ListFinishedJobsResponse};
use trainyard_shared::job::accessors::is_cancelled;

use crate::rules::node_tests::WORKSPACE_UID;
use crate::state::State;

/// Jobs in each list of the response.
const LISTED: usize = 8;
/// Limit of the work for one response. Counting a job costs 1.
const BUDGET: usize = 20_000;
/// Additional cost of decoding a job.
const DECODING: usize = 9;
/// Only this many of the latest successes are decoded.
const DECODED_SUCCESSES: u64 = 200;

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
        while let Some(((end, name), list)) = newest.pop() {
            if cost >= BUDGET {
                let (seconds, nanos) = (end.0, end.1);
                found.counted_since = Some(Timestamp { seconds, nanos });
                break;
            }
            cost += 1;
            let next = lists.get_mut(list).and_then(Iterator::next);
            newest.extend(next.map(|next| (next, list)));
            let Some((_, slot)) = self.jobs.slot(name) else {
                continue;
            };
            let succeeded = slot.state() == ExecutionState::Succeeded;
            if succeeded {
                found.succeeded_count += 1;
                if found.succeeded.len() == LISTED || found.succeeded_count > DECODED_SUCCESSES {
                    continue;
                }
            }
            cost += DECODING;
            match slot.job(name) {
                Some(job) if succeeded => {
                    add(&mut found.succeeded, &job);
                }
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

/// Adds the job if the list has room. If its array already has an entry, returns that entry instead.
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
        });
    }
    None
}
