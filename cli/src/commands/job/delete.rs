//! `trainyard job delete`: deletes jobs and by default waits until they are gone, as users of Batch
//! AI expect.

use clap::Args;
use tonic::Status;
use trainyard_proto::v1::{ChangeJobsRequest, ChangeJobsResponse, JobAction};
use trainyard_shared::names::JobName;

use super::bulk::{self, action};
use super::selection::{SelectionArgs, Target};
use super::terminate::wait_for_ends;
use crate::api::Api;
use crate::args::YesArg;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, confirm_delete, note, warn};
use crate::output::text::count;
use crate::wait::deletion::{self, Deletable};

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    jobs: SelectionArgs,
    #[command(flatten)]
    yes: YesArg,
    /// Do not wait until the jobs are deleted
    #[arg(long)]
    no_wait: bool,
    /// Keep the files of the jobs' contexts on the storage. What a job wrote or changed always
    /// stays
    #[arg(long)]
    keep_context: bool,
    /// Also remove the jobs' logs, output and working directories, from the storage and the nodes.
    /// Files that another job continues or reads as an input stay
    #[arg(long, conflicts_with = "keep_context")]
    files: bool,
}

pub(super) async fn run(context: &Context, args: &DeleteArgs) -> Result<u8, Error> {
    let target = args.jobs.to_delete(context).await?;
    let api = context.api()?;
    let mut console = Console::standard();
    if args.files {
        let result = super::delete_files::delete(&api, &target, args.yes.yes).await?;
        let status = conclude(context, &result, args).await?;
        return match result.files.map_or(0, |files| files.failed_jobs) {
            0 => Ok(status),
            failed => Err(Error::failure(format!(
                "files of {} could not be removed; fix the cause, and remove them with `trainyard file rm -r`",
                count(failed, "deleted job")
            ))),
        };
    }
    let described = match &target {
        Target::Named(names) => {
            if let [name] = &names[..]
                && let Ok(job) = api.get_job(name.as_str()).await
            {
                confirm_delete(args.yes.yes, name.as_str())?;
                if args.keep_context || job.spec.is_none_or(|spec| spec.context.is_none()) {
                    api.delete_job(name.as_str()).await?;
                } else {
                    delete_all(&api, &target, args).await?;
                }
                if !args.no_wait {
                    deletion::wait(&api, name, &mut console).await?;
                }
                context.output().deleted(name.as_str())?;
                return Ok(0);
            }
            let names: Vec<&str> = names.iter().map(JobName::as_str).collect();
            format!("every job of {}", names.join(", "))
        }
        Target::Matching(parent, filter) => {
            format!("every job of {parent} that matches '{filter}'")
        }
    };
    confirm_delete(args.yes.yes, &described)?;
    let result = delete_all(&api, &target, args).await?;
    conclude(context, &result, args).await
}

async fn conclude(
    context: &Context,
    result: &ChangeJobsResponse,
    args: &DeleteArgs,
) -> Result<u8, Error> {
    if !args.no_wait {
        // A job that is being deleted disappears when it ends.
        wait_for_ends(&context.api()?, &result.jobs, &mut Console::standard()).await?;
    }
    bulk::print_names(context, result, "deleted")?;
    for name in result
        .jobs
        .iter()
        .filter(|_| context.output().is_for_programs())
    {
        context.output().deleted(name)?;
    }
    bulk::conclude(result, "deleted")
}

/// Deletes the jobs, and says what became of their contexts.
async fn delete_all(
    api: &Api,
    target: &Target,
    args: &DeleteArgs,
) -> Result<ChangeJobsResponse, Error> {
    let request = ChangeJobsRequest {
        change: Some(action(JobAction::Delete)),
        remove_contexts: !args.keep_context,
        ..ChangeJobsRequest::default()
    };
    let result = bulk::send(api, target, request).await?;
    let contexts = result.contexts.clone().unwrap_or_default();
    let stays = "what a job wrote or changed stays";
    if contexts.jobs > 0 {
        let files = count(contexts.removed_files, "unchanged file");
        let of = count(contexts.jobs, "context");
        note(&format!(
            "removed {files} of {of} from the storage; {stays}"
        ));
    }
    if contexts.pending_jobs > 0 {
        let of = count(contexts.pending_jobs, "context");
        note(&format!(
            "removing the unchanged files of {of} in the background; {stays}"
        ));
    }
    warn(&contexts.reasons);
    if let more @ 1.. = contexts
        .kept_jobs
        .saturating_sub(contexts.reasons.len() as u64)
    {
        warn(&[format!("kept {} too", count(more, "other context"))]);
    }
    Ok(result)
}

impl Deletable for JobName {
    async fn get(&self, api: &Api) -> Result<(), Status> {
        api.get_job(self.as_str()).await.map(drop)
    }

    fn tell(&self, console: &mut Console) {
        console.waiting(&format!("{self} is being cancelled and deleted"));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use trainyard_proto::v1::ExecutionState;

    use super::*;
    use crate::tests::{CapturedOutput, name_of, start_scheduler};

    async fn delete(api: &Api, name: &JobName, console: &mut Console) -> Result<(), Error> {
        api.delete_job(name.as_str()).await?;
        deletion::wait(api, name, console).await
    }

    #[tokio::test]
    async fn a_running_job_is_gone_when_the_command_returns() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Running);
        scheduler.put("ab", ExecutionState::Succeeded);
        let (output, mut console) = CapturedOutput::console();
        let deletion = tokio::spawn(async move {
            let name = name_of("a").parse().unwrap();
            delete(&api, &name, &mut console).await
        });
        output.shows("is being cancelled and deleted\n").await;
        scheduler.break_watches();
        scheduler.put("a", ExecutionState::Failed);
        scheduler.delete("ab");
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!deletion.is_finished(), "another job was deleted");
        scheduler.delete("a");
        deletion.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_job_that_had_ended_is_gone_at_once() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Succeeded);
        let (output, mut console) = CapturedOutput::console();
        let name = name_of("a").parse().unwrap();
        delete(&api, &name, &mut console).await.unwrap();
        assert_eq!((scheduler.names(), output.text()), (vec![], String::new()));
        let again = delete(&api, &name, &mut console).await;
        assert!(again.is_err(), "there is no such job any more");
    }
}
