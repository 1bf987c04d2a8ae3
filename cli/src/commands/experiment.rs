//! `trainyard experiment`: create, show, list, terminate, wait, delete.

use clap::{Args, Subcommand};
use prost_types::Timestamp;
use trainyard_proto::v1::{
    CreateExperimentRequest, ExecutionState, Experiment, Job, TerminateJobsRequest,
};
use trainyard_runtime::client::new_request_id;
use trainyard_shared::job::accessors::{array_of, is_cancelled, is_late_replica};
use trainyard_shared::names::ExperimentName;
use trainyard_shared::text::json::to_json;

use trainyard_shared::names::check_id;

use crate::api::{Api, Query};
use crate::args::ExperimentArg;
use crate::args::job_name::{find, starting_with};
use crate::args::scope::{experiment_name, or_only_workspace, workspace, workspace_for};
use crate::args::{Format, WaitArg, WorkspaceArg, YesArg};
use crate::commands::experiment_summary;
use crate::commands::job::metrics::Objective;
use crate::commands::job::outcome::result;
use crate::commands::job::selection::unfinished;
use crate::commands::job::wait::many::until_ended;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, confirm_delete, note, warn};
use crate::output::table::{Details, Table};
use crate::output::text::{age, count, ids, last_segment, now, time};
use crate::wait::deletion;
use crate::wait::interruptible;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create an experiment; an existing experiment is left unchanged
    Create(NameArg),
    /// Show an experiment's states, failures and GPU-hours, or its best jobs by a metric
    Show(ShowArgs),
    /// List the experiments of a workspace
    List(WorkspaceArg),
    /// Cancel the unfinished jobs of an experiment
    #[command(name = "cancel", aliases = ["terminate", "stop", "kill"])]
    Terminate(TerminateArgs),
    /// Wait until all jobs of an experiment have finished; exits with 0 if all succeeded
    Wait(NameArg),
    /// Delete an experiment and its jobs; running jobs are cancelled first
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct NameArg {
    #[command(flatten)]
    workspace: WorkspaceArg,
    /// Name of the experiment
    #[arg(
        short,
        long,
        short_alias = 'e',
        alias = "experiment",
        value_name = "EXPERIMENT"
    )]
    name: String,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    #[command(flatten)]
    name: NameArg,
    /// List the jobs by a metric that they printed, best first and diverged jobs last. Words such
    /// as `loss` or `accuracy` in the name decide whether lower or higher is better; for other
    /// names, add `:min` or `:max`
    #[arg(long, value_name = "METRIC[:min|:max]", value_parser = Objective::parse)]
    best: Option<Objective>,
    /// Rank only the jobs of this array, given by its name or UUID [default: all jobs of the
    /// experiment]
    #[arg(long, value_name = "ARRAY", requires = "best")]
    array: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct TerminateArgs {
    #[command(flatten)]
    name: NameArg,
    /// Cancel only jobs that match, such as `state = queued` or `array = "UUID"` [default: all]
    #[arg(
        long,
        value_name = "FILTER",
        default_value = "",
        hide_default_value = true
    )]
    filter: String,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    yes: YesArg,
    #[command(flatten)]
    wait: WaitArg,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::Create(args) => {
            let name = args.find(context).await?;
            let request = CreateExperimentRequest {
                parent: name.parent().to_string(),
                experiment_id: name.id().to_owned(),
                experiment: Some(Experiment::default()),
                request_id: new_request_id(),
            };
            let created = context.api()?.create_experiment(request).await?;
            context.output().done("created", &created)?;
        }
        Command::Show(ShowArgs {
            name: args,
            best: Some(goal),
            array,
        }) => {
            let parent = args.find(context).await?.to_string();
            show_best(context, parent, array.as_deref(), &goal).await?;
        }
        Command::Show(ShowArgs { name: args, .. }) => {
            let name = args.find(context).await?.to_string();
            let api = context.api()?;
            let experiment = api.get_experiment(&name).await?;
            let mut details = details(&experiment);
            if context.output().format() == Format::Table {
                experiment_summary::add(&api, &name, &mut details).await?;
            }
            context.output().one(&experiment, |_| details.render())?;
        }
        Command::List(args) => {
            let parent = workspace(&or_only_workspace(context, &args).await?)?;
            let experiments = context.api()?.all_experiments(parent.as_str()).await?;
            context
                .output()
                .list(&experiments, |items| table(items, &now()))?;
        }
        Command::Terminate(args) => {
            let name = args.name.find(context).await?.to_string();
            let request = TerminateJobsRequest {
                parent: name,
                filter: args.filter,
            };
            let answer = context.api()?.terminate_jobs(request).await?;
            let text = format!("cancelled {}\n", count(answer.terminated, "job"));
            context.output().text_or_value(&text, &to_json(&answer))?;
        }
        Command::Wait(args) => {
            let name = args.find(context).await?.to_string();
            let api = context.api()?;
            let tally = interruptible(wait(&api, &name, &mut Console::standard())).await?;
            context
                .output()
                .text_or_value(&tally.text(), &tally.json())?;
            return Ok(u8::from(
                !tally.failed.is_empty() || !tally.cancelled.is_empty(),
            ));
        }
        Command::Delete(args) => {
            let name = experiment_name(&args.name.workspace, &args.name.name)?;
            let api = context.api()?;
            confirm_delete(args.yes.yes, name.as_str())?;
            api.delete_experiment(name.as_str()).await?;
            if args.wait.no_wait {
                return Ok(0);
            }
            deletion::wait(&api, &name, &mut Console::standard()).await?;
            context.output().deleted(name.as_str())?;
        }
    }
    Ok(0)
}

/// Jobs that `--best` shows to people.
const BEST: usize = 10;

async fn show_best(
    context: &Context,
    parent: String,
    array: Option<&str>,
    goal: &Objective,
) -> Result<(), Error> {
    let is_uuid =
        |text: &str| text.len() == 36 && text.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
    let mut stored = array.map(str::to_owned);
    let filter = match array {
        Some(uid) if is_uuid(uid) => format!("array = {uid:?}"),
        Some(id) if check_id("array", id).is_ok() => {
            let within = ExperimentArg {
                experiment: Some(parent.clone()),
                ..ExperimentArg::default()
            };
            let meant = find(context, &within, id).await?;
            starting_with(stored.insert(meant.id().to_owned()))
        }
        _ => String::new(),
    };
    let query = Query {
        parent: parent.clone(),
        filter,
        ..Query::default()
    };
    let mut jobs = context.api()?.query_jobs_checked(&query).await?.jobs;
    let mut place = ids(&parent);
    if let Some((array, stored)) = array.zip(stored) {
        jobs.retain(|job| is_member(job, &stored));
        if jobs.is_empty() {
            return Err(Error::failure(format!(
                "{place} has no array {array}; pass the name of its jobs without the index, such as `lr` for `lr-0`"
            )));
        }
        place = format!("the array {array}");
    }
    jobs.retain(|job| job.continued_by.is_empty());
    let goal = goal.among(&jobs);
    let (missing, total) = (goal.missing(&place, &jobs), jobs.len());
    let best = goal.order(jobs);
    if best.is_empty() {
        return Err(Error::failure(missing));
    }
    if let Some(question) = goal.question() {
        return Err(Error::usage(question));
    }
    if context.output().format() != Format::Table {
        note(&format!("trainyard: ranked by {}", goal.describe()));
    }
    warn(&goal.warnings(&best, total));
    let width = context.width().unwrap_or(usize::MAX);
    let most = if context.is_wide() { usize::MAX } else { BEST };
    context.output().list(&best, |best| {
        goal.table(&best[..best.len().min(most)], width)
    })
}

/// Whether the job belongs to the array with this name or UUID.
fn is_member(job: &Job, array: &str) -> bool {
    let name = array_of(job).map(last_segment);
    job.array
        .as_ref()
        .is_some_and(|member| member.uid == array || name == Some(array))
}

/// Jobs that `wait` names because they did not succeed.
const NAMED: usize = 20;

/// How many jobs of an experiment are in which state.
#[derive(Debug, Default, PartialEq, Eq)]
struct JobCounts {
    unfinished: u64,
    succeeded: u64,
    /// Resource names.
    failed: Vec<String>,
    cancelled: Vec<String>,
}

impl JobCounts {
    fn of(jobs: &[Job]) -> Self {
        let mut tally = Self::default();
        for job in jobs {
            match job.execution_state() {
                ExecutionState::Succeeded if is_late_replica(job) => {
                    tally.cancelled.push(job.name.clone())
                }
                ExecutionState::Succeeded => tally.succeeded += 1,
                ExecutionState::Failed if is_cancelled(job) => {
                    tally.cancelled.push(job.name.clone())
                }
                ExecutionState::Failed => tally.failed.push(job.name.clone()),
                ExecutionState::Unspecified
                | ExecutionState::Queued
                | ExecutionState::Running
                | ExecutionState::Terminating => tally.unfinished += 1,
            }
        }
        tally
    }

    fn text(&self) -> String {
        let (succeeded, failed) = (count(self.succeeded, "job"), self.failed.len());
        match self.cancelled.len() {
            0 => format!("{succeeded} succeeded, {failed} failed\n"),
            cancelled => format!("{succeeded} succeeded, {failed} failed, {cancelled} cancelled\n"),
        }
    }

    fn json(&self) -> serde_json::Value {
        serde_json::json!({
            "succeeded": self.succeeded,
            "failed": self.failed.len(),
            "cancelled": self.cancelled.len(),
            "failedJobs": self.failed,
            "cancelledJobs": self.cancelled,
        })
    }
}

/// Waits for all of the experiment's jobs, including those created meanwhile. Fails if the
/// experiment does not exist or is deleted.
async fn wait(api: &Api, name: &str, console: &mut Console) -> Result<JobCounts, Error> {
    let to_go = |left: usize| format!("waiting for {} of {name}", count(left as u64, "job"));
    loop {
        // Finished jobs are fetched only once, at the end.
        let open = unfinished(api, name, "").await?;
        if open.is_empty() {
            break;
        }
        console.waiting_on_terminal(&to_go(open.len()));
        until_ended(api, &open, true, |_, _, left| {
            console.waiting_on_terminal(&to_go(left));
        })
        .await?;
    }
    console.done_waiting();
    let query = Query {
        parent: name.to_owned(),
        ..Query::default()
    };
    let mut jobs = api.query_jobs_checked(&query).await?.jobs;
    jobs.retain(|job| job.continued_by.is_empty());
    let tally = JobCounts::of(&jobs);
    jobs.retain(|job| job.execution_state() == ExecutionState::Failed);
    jobs.sort_by_key(is_cancelled);
    for line in jobs
        .iter()
        .take(NAMED)
        .filter_map(|job| result(job).into_iter().next())
    {
        console.line(&format!("trainyard: {line}"));
    }
    if jobs.len() > NAMED {
        let more = jobs.len() - NAMED;
        console.line(&format!(
            "trainyard: and {more} more; `-o json` lists all of them"
        ));
    }
    Ok(tally)
}

fn table(experiments: &[Experiment], now: &Timestamp) -> String {
    let mut table = Table::new(&["NAME", "AGE"]);
    for experiment in experiments {
        table.row([
            last_segment(&experiment.name).to_owned(),
            age(experiment.creation_time.as_ref(), now),
        ]);
    }
    table.render()
}

fn details(experiment: &Experiment) -> Details {
    let mut details = Details::default();
    details
        .add("Name", &experiment.name)
        .add("Created", time(experiment.creation_time.as_ref()));
    details
}

impl NameArg {
    /// The experiment of that name, in the only workspace if none is selected.
    async fn find(&self, context: &Context) -> Result<ExperimentName, Error> {
        let within = workspace_for(context, &self.workspace, &self.name).await?;
        experiment_name(&within, &self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{CapturedOutput, EXPERIMENT, start_scheduler};

    #[tokio::test]
    async fn waiting_for_an_experiment_that_is_not_there_fails() {
        let (scheduler, api) = start_scheduler().await;
        let (_, mut console) = CapturedOutput::console();
        let empty = wait(&api, EXPERIMENT, &mut console).await.unwrap();
        assert_eq!(empty, JobCounts::default());
        let misspelt = format!("{EXPERIMENT}x");
        let error = wait(&api, &misspelt, &mut console).await.unwrap_err();
        assert!(error.to_string().contains(&misspelt), "{error}");
        assert_eq!(error.exit_status(), 1);

        scheduler.put("a", ExecutionState::Running);
        let waiting = tokio::spawn({
            let api = api.clone();
            async move { wait(&api, EXPERIMENT, &mut console).await }
        });
        scheduler.is_watched().await;
        scheduler.delete_all();
        assert!(waiting.await.unwrap().is_err(), "it was deleted meanwhile");
    }

    #[test]
    fn an_array_is_selected_by_its_name_or_its_uuid() {
        let mut job = Job {
            name: format!("{EXPERIMENT}/jobs/lr-2-0"),
            ..Job::default()
        };
        assert!(!is_member(&job, "lr-2"), "a single job");
        job.array.get_or_insert_default().uid = "uuid".to_owned();
        assert!(is_member(&job, "lr-2") && is_member(&job, "uuid"));
        assert!(!is_member(&job, "lr"));
    }

    #[test]
    fn jobs_are_counted_by_state() {
        let job = |state: ExecutionState| Job {
            execution_state: state.into(),
            ..Job::default()
        };
        let tally = JobCounts::of(&[
            job(ExecutionState::Running),
            job(ExecutionState::Queued),
            job(ExecutionState::Succeeded),
            job(ExecutionState::Failed),
        ]);
        let expected = JobCounts {
            unfinished: 2,
            succeeded: 1,
            failed: vec![String::new()],
            cancelled: Vec::new(),
        };
        assert_eq!(tally, expected);
    }
}
