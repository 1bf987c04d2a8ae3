//! `trainyard job export`: prints finished jobs as JSON lines in order of creation. It must never
//! hold more than one page in memory, or exit successfully when the output is incomplete.

use clap::Args;
use trainyard_shared::text::json::to_json;

use crate::api::{Api, Query};
use crate::args::ExperimentArg;
use crate::args::scope::any_experiment;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::Console;
use crate::output::json_line;

/// The filter for finished jobs.
const ENDED: &str = "state != queued AND state != running AND state != terminating";

#[derive(Debug, Args)]
#[command(
    after_help = "Each line is one job with all its fields, regardless of -o. If the exit status is not 0, the output is incomplete. Jobs that a \
        workspace's retention policy has removed are in the schedulers' own export files."
)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    experiment: ExperimentArg,
    /// Export only jobs that match, such as `creation_time >= "2031-05-01T00:00:00Z"`; see
    /// `job list --help`
    #[arg(
        long,
        value_name = "FILTER",
        value_parser = crate::args::time::filter,
        default_value = "",
        hide_default_value = true
    )]
    filter: String,
}

pub(super) async fn run(context: &Context, args: &ExportArgs) -> Result<u8, Error> {
    let parent = any_experiment(&args.experiment)?;
    let api = context.api()?;
    export(&api, parent, &args.filter, &mut Console::standard()).await?;
    Ok(0)
}

async fn export(
    api: &Api,
    parent: String,
    filter: &str,
    console: &mut Console,
) -> Result<(), Error> {
    // The user's filter comes first, so that positions in errors are correct.
    let filter = if filter.trim().is_empty() {
        ENDED.to_owned()
    } else {
        format!("{filter} AND {ENDED}")
    };
    let query = Query {
        parent,
        filter,
        order_by: "creation_time".to_owned(),
    };
    let mut pages = api.pages(query.request());
    let mut any = false;
    while let Some(page) = pages.next().await? {
        any |= !page.jobs.is_empty();
        let lines: String = page
            .jobs
            .iter()
            .map(|job| json_line(&to_json(job)))
            .collect();
        console.out(lines.as_bytes())?;
    }
    if !any {
        api.check_parent_exists(&query.parent).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::ExecutionState;

    use super::*;
    use crate::tests::{CapturedOutput, EXPERIMENT, name_of, start_scheduler};

    async fn exported(api: &Api, filter: &str) -> Result<Vec<String>, Error> {
        let (output, mut console) = CapturedOutput::console();
        export(api, EXPERIMENT.to_owned(), filter, &mut console).await?;
        let text = output.text();
        let names = text.lines().map(|line| {
            let job: serde_json::Value = serde_json::from_str(line).unwrap();
            job["name"].as_str().unwrap().to_owned()
        });
        Ok(names.collect())
    }

    #[tokio::test]
    async fn every_job_that_has_ended_is_a_line() {
        let (scheduler, api) = start_scheduler().await;
        for id in ["a", "b", "c"] {
            scheduler.put(id, ExecutionState::Succeeded);
        }
        scheduler.put("d", ExecutionState::Failed);
        scheduler.put("e", ExecutionState::Running);
        let all: Vec<String> = ["a", "b", "c", "d"].map(name_of).into();
        assert_eq!(exported(&api, "").await.unwrap(), all);
        let failed = exported(&api, "state = failed").await.unwrap();
        assert_eq!(failed, [name_of("d")]);
    }

    #[tokio::test]
    async fn a_filter_that_makes_no_sense_is_an_error() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Succeeded);
        assert!(exported(&api, "colour = red").await.is_err());
    }
}
