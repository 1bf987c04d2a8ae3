//! `trainyard job cancel`: cancels jobs and by default waits until they have stopped, as users of
//! Batch AI expect.

use std::collections::BTreeSet;

use clap::Args;
use trainyard_proto::v1::{ChangeJobsResponse, Job, JobAction, SkippedJobs};
use trainyard_shared::job::accessors::{has_ended, is_cancelled};

use super::bulk;
use super::change::ReasonArg;
use super::selection::{SelectionArgs, Target};
use super::state::state;
use super::wait::many::{JobEnd, fetch, until_ended};
use crate::api::Api;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::Console;
use crate::output::text::count;

#[derive(Debug, Args)]
pub(crate) struct TerminateArgs {
    #[command(flatten)]
    pub(super) jobs: SelectionArgs,
    #[command(flatten)]
    reason: ReasonArg,
    /// Do not wait until the jobs have stopped
    #[arg(long)]
    no_wait: bool,
    /// Accepted for compatibility; this command never asks for confirmation
    #[arg(short, long, hide = true)]
    yes: bool,
}

pub(super) async fn run(context: &Context, args: &TerminateArgs) -> Result<u8, Error> {
    let target = args.jobs.target(context).await?;
    terminate(context, &target, args).await
}

/// Cancels the jobs and prints the result.
pub(super) async fn terminate(
    context: &Context,
    target: &Target,
    args: &TerminateArgs,
) -> Result<u8, Error> {
    let (api, no_wait) = (context.api()?, args.no_wait);
    let mut result = bulk::apply(&api, target, &args.reason.of(JobAction::Terminate)).await?;
    let jobs = if no_wait {
        fetch(&api, &result.jobs.iter().cloned().collect()).await?
    } else {
        wait_for_ends(&api, &result.jobs, &mut Console::standard()).await?
    };
    let jobs: Vec<Job> = jobs.into_iter().filter_map(|(_, job)| job).collect();
    bulk::print_jobs(context, target, &jobs, |job| {
        format!("{}\n", outcome_line(job))
    })?;
    if result.changed > 1 {
        skip_finished(&mut result, &jobs);
    }
    bulk::conclude(&result, if no_wait { "cancelling" } else { "cancelled" })
}

/// Whether the job finished before it could be cancelled.
fn finished_by_itself(job: &Job) -> bool {
    has_ended(job) && !is_cancelled(job)
}

/// Counts the jobs that finished by themselves as skipped, not as changed.
fn skip_finished(result: &mut ChangeJobsResponse, jobs: &[Job]) {
    let finished: Vec<&Job> = jobs.iter().filter(|job| finished_by_itself(job)).collect();
    let Some(first) = finished.first() else {
        return;
    };
    let names: BTreeSet<&String> = finished.iter().map(|job| &job.name).collect();
    result.jobs.retain(|name| !names.contains(name));
    result.changed = result.changed.saturating_sub(finished.len() as u64);
    result.skipped.push(SkippedJobs {
        count: finished.len() as u64,
        reason: outcome_line(first),
        refused: false,
    });
}

/// The jobs once they have ended, in the order given; none for one that was deleted.
pub(super) async fn wait_for_ends(
    api: &Api,
    names: &[String],
    console: &mut Console,
) -> Result<Vec<(String, Option<Job>)>, Error> {
    let waiting = |left: usize| match names {
        [name] => format!("{name} is being cancelled"),
        _ => format!("waiting for {} to stop", count(left as u64, "job")),
    };
    if !names.is_empty() {
        console.waiting_on_terminal(&waiting(names.len()));
    }
    let ends = until_ended(api, names, true, |_, _, left| {
        if left > 0 {
            console.waiting_on_terminal(&waiting(left));
        }
    })
    .await;
    console.done_waiting();
    let mut ends = ends?;
    Ok(names
        .iter()
        .map(|name| match ends.remove(name) {
            Some(JobEnd::Job(job)) => (name.clone(), Some(*job)),
            Some(JobEnd::Deleted) | None => (name.clone(), None),
        })
        .collect())
}

/// The message for a job that was to be cancelled, which may have finished first.
fn outcome_line(job: &Job) -> String {
    if finished_by_itself(job) {
        let state = state(job.execution_state());
        format!("{} had already finished: {state}", job.name)
    } else if has_ended(job) {
        format!("cancelled {}", job.name)
    } else {
        format!("cancelling {}", job.name)
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{BatchAiError, ExecutionInfo, ExecutionState};

    use super::*;
    use crate::tests::{CapturedOutput, EXPERIMENT, name_of, start_scheduler};

    #[test]
    fn a_job_that_had_ended_was_not_terminated() {
        let mut job = Job {
            name: "j".into(),
            execution_state: ExecutionState::Succeeded.into(),
            ..Job::default()
        };
        assert_eq!(outcome_line(&job), "j had already finished: succeeded");
        job.set_execution_state(ExecutionState::Failed);
        let error = BatchAiError {
            code: "JobTerminated".into(),
            ..BatchAiError::default()
        };
        job.execution_info = Some(ExecutionInfo {
            errors: vec![error],
            ..ExecutionInfo::default()
        });
        assert_eq!(outcome_line(&job), "cancelled j");
        job.set_execution_state(ExecutionState::Terminating);
        assert_eq!(outcome_line(&job), "cancelling j");
    }

    #[test]
    fn jobs_that_finished_by_themselves_count_as_skipped() {
        let job = |name: &str, state: ExecutionState| Job {
            name: name.into(),
            execution_state: state.into(),
            ..Job::default()
        };
        let mut result = ChangeJobsResponse {
            changed: 2,
            jobs: vec!["a".into(), "b".into()],
            ..ChangeJobsResponse::default()
        };
        let jobs = [
            job("a", ExecutionState::Succeeded),
            job("b", ExecutionState::Terminating),
        ];
        skip_finished(&mut result, &jobs);
        assert_eq!((result.changed, result.skipped[0].count), (1, 1));
        assert_eq!(result.jobs, ["b"]);
    }

    #[tokio::test]
    async fn matching_jobs_are_cancelled_and_waited_for() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Running);
        scheduler.put("b", ExecutionState::Queued);
        scheduler.put("c", ExecutionState::Running);
        let running = Target::Matching(EXPERIMENT.to_owned(), "state = running".to_owned());
        let asked = bulk::apply(&api, &running, &bulk::action(JobAction::Terminate))
            .await
            .unwrap();
        assert_eq!(asked.jobs, [name_of("a"), name_of("c")]);
        let wait = tokio::spawn(async move {
            let (_, mut console) = CapturedOutput::console();
            wait_for_ends(&api, &asked.jobs, &mut console).await
        });
        scheduler.is_watched().await;
        scheduler.put("c", ExecutionState::Failed);
        scheduler.delete("a");
        let jobs = wait.await.unwrap().unwrap();
        assert_eq!(jobs[0], (name_of("a"), None));
        assert!(jobs[1].1.as_ref().is_some_and(has_ended));
    }

    #[tokio::test]
    async fn a_missing_job_does_not_prevent_cancelling_the_others() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Running);
        let names = [
            name_of("missing").parse().unwrap(),
            name_of("a").parse().unwrap(),
        ];
        let asked = bulk::apply(
            &api,
            &Target::Named(names.into()),
            &bulk::action(JobAction::Terminate),
        )
        .await
        .unwrap();
        assert_eq!(asked.jobs, [name_of("a")]);
        assert!(asked.skipped[0].reason.contains("missing"), "{asked:?}");
    }
}
