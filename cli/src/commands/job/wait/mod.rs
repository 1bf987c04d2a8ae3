//! `trainyard job wait`: reports on jobs until all have finished, and returns the exit code of the
//! job, or of the first job that did not succeed.

pub(crate) mod many;
pub(crate) mod running;

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use tokio::time::timeout;
use trainyard_shared::text::duration;

use super::follow::{Follow, Options};
use super::outcome::result;
use super::selection::{SelectionArgs, expand, unfinished};
use super::state::exit_status;
use crate::api::Api;
use crate::context::Context;
use crate::error::{Error, FAILURE};
use crate::output::console::Console;
use crate::output::text::{count, last_segment};
use crate::wait::interruptible;
use many::{JobEnd, fetch, until_ended};

use trainyard_shared::job::accessors::is_late_replica;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::set;

#[derive(Debug, Args)]
#[command(
    mut_arg("filter", |arg| arg.value_parser(crate::args::time::filter)),
    after_help = "The exit status is 0 if the job succeeded. Otherwise it is the job's exit code, or 1 if the job has none (for example because \
        it was cancelled). With several jobs, it is 0 if all succeeded, and otherwise the status of the first job, in the order given, \
        that did not. Ctrl-C leaves the jobs running and exits with 130."
)]
pub(crate) struct WaitArgs {
    #[command(flatten)]
    jobs: SelectionArgs,
    /// Stop waiting after this time, such as 30m, and exit with 124; the jobs continue
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    timeout: Option<prost_types::Duration>,
    /// Accepted for compatibility; changes are shown as they happen
    #[arg(long, hide = true, value_name = "SECONDS")]
    interval: Option<u32>,
}

pub(super) async fn run(context: &Context, args: &WaitArgs) -> Result<u8, Error> {
    let named = args.jobs.named(context).await?;
    let api = context.api()?;
    let mut names = match &args.jobs.filter {
        Some(filter) => unfinished(&api, &args.jobs.parent(context).await?, filter).await?,
        None => expand(&api, &named).await?,
    };
    let single = match (&named[..], &names[..]) {
        ([name], [job]) if name.as_str() == job => Some(name),
        _ => None,
    };
    let wait = async {
        let mut console = Console::standard();
        match single {
            Some(name) => {
                Follow::new(api.clone(), name.clone(), console, Options::states_only())
                    .run()
                    .await
            }
            None => {
                interruptible(wait_for(
                    &api,
                    &mut names,
                    args.jobs.filter.is_some(),
                    &mut console,
                ))
                .await
            }
        }
    };
    let status = match args.timeout {
        None => wait.await,
        Some(limit) => {
            let ended = timeout(limit.try_into().unwrap_or_default(), wait).await;
            let limit = duration::exact(&limit);
            let text =
                format!("not finished after {limit}; nothing was cancelled, so you can wait again");
            ended.unwrap_or(Err(Error::TimedOut(text)))
        }
    }?;
    print_for_programs(context, &names, single.is_some()).await?;
    Ok(status)
}

/// Prints the jobs that still exist, if the format is JSON or YAML.
async fn print_for_programs(
    context: &Context,
    names: &[String],
    is_single: bool,
) -> Result<(), Error> {
    let output = context.output();
    if !output.is_for_programs() {
        return Ok(());
    }
    let found = fetch(&context.api()?, &names.iter().cloned().collect()).await?;
    let mut found = BTreeMap::from_iter(found);
    let jobs = Vec::from_iter(names.iter().filter_map(|name| found.remove(name)?));
    match &jobs[..] {
        [job] if is_single => output.one(job, |_| String::new()),
        jobs => output.list(jobs, |_| String::new()),
    }
}

/// Reports each job's end, and returns the exit status of `job wait`. With `known`, a missing job
/// counts as deleted instead of being an error. A continuation replaces its job in `names`.
pub(super) async fn wait_for(
    api: &Api,
    names: &mut [String],
    known: bool,
    console: &mut Console,
) -> Result<u8, Error> {
    if names.is_empty() {
        console.line("trainyard: no unfinished job matches");
        return Ok(0);
    }
    let waiting = |left: usize| format!("trainyard: waiting for {}", count(left as u64, "job"));
    console.waiting(&waiting(names.len()));
    let (mut limits, mut cancelled) = (BTreeSet::new(), 0_u64);
    let mut tell = |name: &str, end: &JobEnd, left: usize| {
        match end {
            JobEnd::Job(job) => {
                // A line for each job that a limit has cancelled would bury the failures.
                let mut errors = job.execution_info.iter().flat_map(|info| &info.errors);
                let limit = errors.find(|error| error.code == ErrorCode::TooManyFailures);
                cancelled += u64::from(limit.is_some());
                if limit.is_none_or(|error| limits.insert(error.message.clone())) {
                    for line in result(job) {
                        console.line(&format!("trainyard: {line}"));
                    }
                }
            }
            JobEnd::Deleted => {
                console.line(&format!("trainyard: {} was deleted", last_segment(name)))
            }
        }
        if left > 0 {
            console.waiting_on_terminal(&waiting(left));
        }
    };
    let ends = until_settled(api, names, known, &mut tell).await;
    console.done_waiting();
    let ends = ends?;
    if cancelled > 1 {
        console.line(&format!(
            "trainyard: the limit on failures cancelled {cancelled} jobs"
        ));
    }
    let succeeded = ends.values().filter(|end| status_of(end) == 0).count();
    console.line(&format!(
        "trainyard: {succeeded} of {} succeeded",
        count(names.len() as u64, "job")
    ));
    Ok(overall(names, &ends))
}

/// A job that has ended may be retried or continued while the others still run. This then waits
/// for the new result, and puts the continuation into `names`.
async fn until_settled(
    api: &Api,
    names: &mut [String],
    known: bool,
    tell: &mut impl FnMut(&str, &JobEnd, usize),
) -> Result<BTreeMap<String, JobEnd>, Error> {
    let mut ends = until_ended(api, names, known, &mut *tell).await?;
    loop {
        let mut again = BTreeMap::new();
        for (name, now) in fetch(api, &ends.keys().cloned().collect()).await? {
            let (Some(JobEnd::Job(before)), Some(now)) = (ends.get(&name), now) else {
                continue;
            };
            if now.continued_by != before.continued_by && !now.continued_by.is_empty() {
                again.insert(name, now.continued_by);
            } else if now.uid == before.uid
                && now.execution_state_transition_time != before.execution_state_transition_time
            {
                again.insert(name.clone(), name);
            }
        }
        if again.is_empty() {
            return Ok(ends);
        }
        for name in names.iter_mut() {
            if let Some(next) = again.get(name) {
                ends.remove(&std::mem::replace(name, next.clone()));
            }
        }
        let next = Vec::from_iter(again.into_values());
        ends.extend(until_ended(api, &next, true, &mut *tell).await?);
    }
}

fn status_of(end: &JobEnd) -> u8 {
    match end {
        JobEnd::Job(job) => exit_status(job),
        JobEnd::Deleted => FAILURE,
    }
}

/// The status of the first that did not succeed. In a set, that job stopped the others. A late
/// replica does not count beside a job of its set that has succeeded.
fn overall(names: &[String], ends: &BTreeMap<String, JobEnd>) -> u8 {
    let is_consequence = |end: &&JobEnd| match end {
        JobEnd::Job(job) => {
            let mut errors = job.execution_info.iter().flat_map(|info| &info.errors);
            errors.any(|error| error.code == ErrorCode::SetFailed)
        }
        JobEnd::Deleted => false,
    };
    let with_success: BTreeSet<&str> = (ends.values())
        .filter_map(|end| match end {
            JobEnd::Job(job) if exit_status(job) == 0 => set::name(job),
            JobEnd::Job(_) | JobEnd::Deleted => None,
        })
        .collect();
    let is_excused = |end: &JobEnd| {
        matches!(end, JobEnd::Job(job)
            if is_late_replica(job) && set::name(job).is_some_and(|set| with_success.contains(set)))
    };
    let ends = names.iter().filter_map(|name| ends.get(name));
    let failed = ends.filter(|end| status_of(end) != 0 && !is_excused(end));
    failed.min_by_key(is_consequence).map_or(0, status_of)
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{BatchAiError, ExecutionInfo, ExecutionState, Job};

    use super::*;
    use crate::tests::{CapturedOutput, name_of, start_scheduler};

    fn failed(id: &str, exit_code: i32) -> Job {
        Job {
            name: name_of(id),
            execution_state: ExecutionState::Failed.into(),
            execution_info: Some(ExecutionInfo {
                exit_code: Some(exit_code),
                ..ExecutionInfo::default()
            }),
            ..Job::default()
        }
    }

    #[tokio::test]
    async fn a_late_replica_is_cancelled_and_does_not_fail_its_set() {
        let (scheduler, api) = start_scheduler().await;
        for (id, codes) in [("ft-0", &[ErrorCode::SetFinished][..]), ("ft-1", &[])] {
            let mut job = failed(id, 0);
            job.set_execution_state(ExecutionState::Succeeded);
            job.array.get_or_insert_default().set = name_of("ft");
            let errors = codes.iter().map(|code| code.error(String::new(), []));
            job.execution_info.get_or_insert_default().errors = errors.collect();
            scheduler.put_job(job);
        }
        let (output, mut console) = CapturedOutput::console();
        let names = [name_of("ft-0"), name_of("ft-1")];
        for (names, status) in [(&names[..], 0), (&names[..1], 1)] {
            let ended = wait_for(&api, &mut names.to_vec(), false, &mut console).await;
            assert_eq!(ended.unwrap(), status);
        }
        assert!(output.text().contains("ft-0 was cancelled"));
    }

    #[tokio::test]
    async fn the_first_failure_in_the_order_given_decides() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Succeeded);
        scheduler.put_job(failed("b", 3));
        scheduler.put_job(failed("c", 4));
        let (output, mut console) = CapturedOutput::console();
        let names = [name_of("c"), name_of("a"), name_of("b")];
        assert_eq!(
            wait_for(&api, &mut names.clone(), false, &mut console)
                .await
                .unwrap(),
            4
        );
        let text = output.text();
        assert!(
            text.contains("trainyard: b failed with exit code 3"),
            "{text}"
        );
        assert!(
            text.ends_with("trainyard: 1 of 3 jobs succeeded\n"),
            "{text}"
        );
    }

    #[tokio::test]
    async fn the_limit_on_failures_is_explained_once() {
        let (scheduler, api) = start_scheduler().await;
        let ids = ["a-1", "a-2", "a-3"];
        for id in ids {
            let mut job = failed(id, 1);
            job.execution_info
                .get_or_insert_default()
                .errors
                .push(BatchAiError {
                    code: ErrorCode::TooManyFailures.into(),
                    ..BatchAiError::default()
                });
            scheduler.put_job(job);
        }
        let (output, mut console) = CapturedOutput::console();
        wait_for(&api, &mut ids.map(name_of), false, &mut console)
            .await
            .unwrap();
        let text = output.text();
        assert_eq!(text.matches("TooManyFailures").count(), 1, "{text}");
        assert!(text.contains("cancelled 3 jobs"), "{text}");
    }

    #[tokio::test]
    async fn jobs_that_all_succeed_are_a_success() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Running);
        scheduler.put("b", ExecutionState::Succeeded);
        let (output, mut console) = CapturedOutput::console();
        let wait = tokio::spawn(async move {
            wait_for(&api, &mut [name_of("a"), name_of("b")], false, &mut console).await
        });
        output.shows("b succeeded").await;
        scheduler.put("a", ExecutionState::Succeeded);
        assert_eq!(wait.await.unwrap().unwrap(), 0);
    }

    #[tokio::test]
    async fn an_empty_selection_is_reported() {
        let (_scheduler, api) = start_scheduler().await;
        let (output, mut console) = CapturedOutput::console();
        assert_eq!(
            wait_for(&api, &mut [], false, &mut console).await.unwrap(),
            0
        );
        assert!(output.text().contains("no unfinished job"));
    }
}
