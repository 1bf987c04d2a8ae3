//! Waits until several jobs have finished, and fetches their current states.

use std::collections::{BTreeMap, BTreeSet};

use tonic::Status;
use trainyard_proto::v1::{Job, ListJobsRequest, WatchEvent, WatchEventType, watch_event};
use trainyard_shared::job::accessors::has_ended;

use crate::api::Api;
use crate::api::errors::is_not_found;
use crate::error::Error;
use crate::output::text::last_segment;
use crate::wait::{WaitCondition, until};

/// Up to this many jobs of an experiment are fetched individually, at once. More are listed.
const FEW: usize = 20;
/// Most jobs of one page.
const MAX_PAGE: usize = 1_000;
/// Prefixes that one watch takes.
const MAX_PREFIXES: usize = 100;

/// How a job that was waited for ended.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum JobEnd {
    /// It has ended.
    Job(Box<Job>),
    /// It was deleted meanwhile.
    Deleted,
}

/// Waits until every job has finished or been deleted, and calls `tell` for each with the number
/// left. Unless `known`, a job that is missing at the start is an error.
pub(crate) async fn until_ended(
    api: &Api,
    names: &[String],
    known: bool,
    tell: impl FnMut(&str, &JobEnd, usize),
) -> Result<BTreeMap<String, JobEnd>, Error> {
    until_each(api, names, known, has_ended, tell).await
}

/// As [`until_ended`], until `is_done` holds for each job.
pub(crate) async fn until_each(
    api: &Api,
    names: &[String],
    known: bool,
    is_done: fn(&Job) -> bool,
    tell: impl FnMut(&str, &JobEnd, usize),
) -> Result<BTreeMap<String, JobEnd>, Error> {
    let mut waiting = UnfinishedJobs {
        is_done,
        left: names.iter().cloned().collect(),
        ends: BTreeMap::new(),
        are_known: known,
        tell,
    };
    until(api, &mut waiting).await?;
    Ok(waiting.ends)
}

struct UnfinishedJobs<T> {
    left: BTreeSet<String>,
    ends: BTreeMap<String, JobEnd>,
    are_known: bool,
    is_done: fn(&Job) -> bool,
    tell: T,
}

impl<T: FnMut(&str, &JobEnd, usize)> WaitCondition for UnfinishedJobs<T> {
    fn prefixes(&self) -> Vec<String> {
        prefixes(&self.left)
    }

    async fn fetch(&mut self, api: &Api) -> Result<(), Error> {
        for (name, job) in fetch(api, &self.left).await? {
            match job {
                Some(job) if (self.is_done)(&job) => self.end(name, JobEnd::Job(Box::new(job))),
                Some(_) => {}
                None if self.are_known => self.end(name, JobEnd::Deleted),
                None => return Err(missing(&name)),
            }
        }
        self.are_known = true;
        Ok(())
    }

    fn take(&mut self, event: WatchEvent) {
        let is_deleted = event.r#type() == WatchEventType::Deleted;
        match event.resource {
            Some(watch_event::Resource::Job(job)) if (self.is_done)(&job) => {
                self.end(event.name, JobEnd::Job(Box::new(job)));
            }
            None if is_deleted => self.end(event.name, JobEnd::Deleted),
            _ => {}
        }
    }

    fn is_reached(&self) -> bool {
        self.left.is_empty()
    }
}

impl<T: FnMut(&str, &JobEnd, usize)> UnfinishedJobs<T> {
    /// Records a job's end. Ignores jobs that are not waited for.
    fn end(&mut self, name: String, end: JobEnd) {
        if self.left.remove(&name) {
            (self.tell)(&name, &end, self.left.len());
            self.ends.insert(name, end);
        }
    }
}

fn missing(name: &str) -> Error {
    Error::from(Status::not_found(format!(
        "there is no {name}; run `trainyard job list` to see the existing jobs"
    )))
}

fn parent_of(name: &str) -> &str {
    name.rsplit_once('/').map_or(name, |(parent, _)| parent)
}

/// What to watch for these jobs: each by its name, or their experiments, or all.
fn prefixes(names: &BTreeSet<String>) -> Vec<String> {
    if names.len() <= FEW {
        return names.iter().cloned().collect();
    }
    let parents: BTreeSet<&str> = names.iter().map(|name| parent_of(name)).collect();
    if parents.len() <= MAX_PREFIXES {
        parents.iter().map(|parent| format!("{parent}/")).collect()
    } else {
        vec!["workspaces/".to_owned()]
    }
}

/// Fetches these jobs, in name order. `None` for a missing job.
pub(crate) async fn fetch(
    api: &Api,
    names: &BTreeSet<String>,
) -> Result<Vec<(String, Option<Job>)>, Error> {
    let mut by_parent: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for name in names {
        by_parent.entry(parent_of(name)).or_default().push(name);
    }
    let mut found = Vec::new();
    for (parent, names) in by_parent {
        if names.len() > FEW {
            list(api, parent_of(parent), &names, &mut found).await?;
            continue;
        }
        let get = |name: &String| {
            let (api, name) = (api.clone(), name.clone());
            tokio::spawn(async move { api.get_job(&name).await })
        };
        for (request, name) in Vec::from_iter(names.into_iter().map(|name| (get(name), name))) {
            let job = match request.await.map_err(Error::failure)? {
                Err(status) if is_not_found(&status) => None,
                job => Some(job?),
            };
            found.push((name.clone(), job));
        }
    }
    Ok(found)
}

/// Fetches jobs of one experiment, which are sorted by name. Each request starts at the next
/// missing name, and its size follows the share of wanted jobs in the last one, so that the
/// experiment's other jobs cost little.
async fn list(
    api: &Api,
    experiment: &str,
    mut names: &[&String],
    found: &mut Vec<(String, Option<Job>)>,
) -> Result<(), Status> {
    let mut wanted = FEW;
    while let Some((first, last)) = names.first().zip(names.last()) {
        let (first, last) = (last_segment(first), last_segment(last));
        let mut request = ListJobsRequest {
            parent: experiment.to_owned(),
            filter: format!("name >= {first:?} AND name <= {last:?}"),
            page_size: u32::try_from(wanted.min(MAX_PAGE / 4) * 4).unwrap_or(1),
            ..ListJobsRequest::default()
        };
        let page = loop {
            let page = api.list_jobs(request.clone()).await?;
            if !page.jobs.is_empty() || page.next_page_token.is_empty() {
                break page;
            }
            request.page_token = page.next_page_token;
        };
        let end = page
            .jobs
            .last()
            .filter(|_| !page.next_page_token.is_empty());
        wanted = end.map_or(names.len(), |end| {
            names.partition_point(|it| **it <= end.name).max(1)
        });
        let jobs = page.jobs.into_iter().map(|job| (job.name.clone(), job));
        let mut jobs: BTreeMap<String, Job> = jobs.collect();
        let covered;
        (covered, names) = names.split_at(wanted);
        found.extend(
            covered
                .iter()
                .map(|name| ((*name).clone(), jobs.remove(*name))),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::ExecutionState;

    use super::*;
    use crate::tests::{EXPERIMENT, name_of, start_scheduler};

    fn names(ids: &[&str]) -> Vec<String> {
        ids.iter().map(|id| name_of(id)).collect()
    }

    #[tokio::test]
    async fn jobs_are_reported_whether_they_finish_before_or_during_the_wait() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Succeeded);
        scheduler.put("b", ExecutionState::Running);
        scheduler.put("c", ExecutionState::Queued);
        let (heard, mut hears) = tokio::sync::mpsc::unbounded_channel();
        let wait = tokio::spawn({
            async move {
                let mut told = Vec::new();
                let names = names(&["c", "a", "b"]);
                let ends = until_ended(&api, &names, false, |name, _, left| {
                    told.push((name.to_owned(), left));
                    let _ = heard.send(left);
                })
                .await;
                (ends.unwrap(), told)
            }
        });
        assert_eq!(hears.recv().await, Some(2), "a had ended before");
        scheduler.break_watches();
        scheduler.put("b", ExecutionState::Failed);
        scheduler.put("other", ExecutionState::Failed);
        scheduler.delete("c");
        let (ends, told) = wait.await.unwrap();
        assert_eq!(ends.len(), 3);
        assert_eq!(ends[&name_of("c")], JobEnd::Deleted);
        assert!(matches!(&ends[&name_of("b")], JobEnd::Job(job) if has_ended(job)));
        assert_eq!(told.last().unwrap().1, 0);
    }

    #[tokio::test]
    async fn many_jobs_are_listed_and_not_asked_for_one_by_one() {
        let (scheduler, api) = start_scheduler().await;
        let ids: Vec<String> = (0..FEW + 5).map(|number| format!("j{number}")).collect();
        for id in &ids {
            scheduler.put(id, ExecutionState::Succeeded);
        }
        let names: Vec<String> = ids.iter().map(|id| name_of(id)).collect();
        let watched = prefixes(&names.iter().cloned().collect());
        assert_eq!(watched, [format!("{EXPERIMENT}/jobs/")]);
        let ends = until_ended(&api, &names, false, |_, _, _| {})
            .await
            .unwrap();
        assert_eq!(ends.len(), names.len());
    }

    #[tokio::test]
    async fn a_job_that_was_never_there_is_an_error() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Running);
        let error = until_ended(&api, &names(&["a", "b"]), false, |_, _, _| {})
            .await
            .unwrap_err();
        assert!(error.to_string().contains(&name_of("b")), "{error}");
    }

    #[tokio::test]
    async fn a_missed_event_is_recovered_by_fetching_again() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Running);
        let names = names(&["a"]);
        let wait = tokio::spawn(async move { until_ended(&api, &names, true, |_, _, _| {}).await });
        scheduler.is_watched().await;
        scheduler.put_unseen("a", ExecutionState::Succeeded);
        assert_eq!(wait.await.unwrap().unwrap().len(), 1);
    }
}
