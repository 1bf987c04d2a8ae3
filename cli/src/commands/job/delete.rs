//! `trainyard job delete`: deletes jobs and by default waits until they are gone, as users of Batch
//! AI expect.

use clap::Args;
use tonic::Status;
use trainyard_proto::v1::JobAction;
use trainyard_shared::names::JobName;

use super::bulk::{self, action};
use super::selection::{SelectionArgs, Target};
use super::terminate::wait_for_ends;
use crate::api::Api;
use crate::args::YesArg;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, confirm_delete};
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
}

pub(super) async fn run(context: &Context, args: &DeleteArgs) -> Result<u8, Error> {
    if args
        .jobs
        .filter
        .as_ref()
        .is_some_and(|filter| filter.trim().is_empty())
    {
        return Err(Error::usage(
            "--filter is empty and would match every job; give a condition, or delete the experiment",
        ));
    }
    let target = args.jobs.to_delete(context).await?;
    let api = context.api()?;
    let mut console = Console::standard();
    let described = match &target {
        Target::Named(names) => {
            if let [name] = &names[..]
                && name.get(&api).await.is_ok()
            {
                confirm_delete(args.yes.yes, name.as_str())?;
                delete(&api, name, !args.no_wait, &mut console).await?;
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
    let result = bulk::apply(&api, &target, &action(JobAction::Delete)).await?;
    if !args.no_wait {
        // A job that is being deleted disappears when it ends.
        wait_for_ends(&api, &result.jobs, &mut console).await?;
    }
    bulk::print_names(context, &result, "deleted")?;
    bulk::conclude(&result, "deleted")
}

async fn delete(api: &Api, name: &JobName, wait: bool, console: &mut Console) -> Result<(), Error> {
    api.delete_job(name.as_str()).await?;
    if wait {
        deletion::wait(api, name, console).await?;
    }
    Ok(())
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
    use crate::testing::{CapturedOutput, name_of, start_scheduler};

    #[tokio::test]
    async fn a_running_job_is_gone_when_the_command_returns() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Running);
        scheduler.put("ab", ExecutionState::Succeeded);
        let (output, mut console) = CapturedOutput::console();
        let deletion = tokio::spawn(async move {
            let name = name_of("a").parse().unwrap();
            delete(&api, &name, true, &mut console).await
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
        delete(&api, &name, true, &mut console).await.unwrap();
        assert_eq!((scheduler.names(), output.text()), (vec![], String::new()));
        let again = delete(&api, &name, true, &mut console).await;
        assert!(again.is_err(), "there is no such job any more");
    }
}
