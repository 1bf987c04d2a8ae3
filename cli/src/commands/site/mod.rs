//! `trainyard apply` and `trainyard export`: the settings of a site as one file.
//!
//! `apply` reads the current settings (`current`), merges the file into them (`merge`), and derives
//! the requests (`steps`). It sends the first request only if the whole file has passed all checks
//! (`plan`). The requests are the ordinary ones, so each is authorized and audited on its own, and
//! a file without differences sends none.

mod current;
mod kinds;
mod merge;
mod plan;
mod references;
mod removal;
mod rights;
mod roles;
mod send;
mod slurm;
mod steps;
mod storage_keys;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};
use trainyard_proto::v1::{ListJobsRequest, Role};
use trainyard_shared::file::Issue;
use trainyard_shared::file::site::ParsedSite;

use crate::api::Api;
use crate::args::{Format, YesArg};
use crate::commands::workspace::host_paths;
use crate::context::Context;
use crate::error::Error;
use crate::input::job_file::Source;
use crate::output::console::{confirm, note};
use crate::output::{Output, write};
use crate::wait::interruptible;
use current::Current;
use plan::Plan;
use steps::{Deleted, Request, Step};

#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    /// Site file in YAML or JSON, as `trainyard export` prints it; `-` reads standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Check the file and print the changes, without making them
    #[arg(long)]
    dry_run: bool,
    /// Also remove the resources and settings that the file omits, in the lists that it has. Never
    /// deletes jobs or data
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    yes: YesArg,
}

/// Prints the site file of the current settings.
pub(crate) async fn export(context: &Context) -> Result<u8, Error> {
    let format = match context.output().format() {
        Format::Json => Format::Json,
        Format::Table | Format::Yaml => Format::Yaml,
        Format::Name => return Err(Error::usage("`export` prints YAML or JSON; omit `-o name`")),
    };
    let current = Current::read(&context.api()?).await?;
    if current.may(Role::Reader, "") {
        for (key, why) in &current.unavailable {
            note(&format!("warning: the export has no {key}: {why}"));
        }
    } else {
        note(
            "warning: the export has only your own workspaces; a complete export needs the role reader for the whole site",
        );
    }
    Output::new(format).value(&current.export())?;
    Ok(0)
}

/// Makes the site match a file.
pub(crate) async fn apply(context: &Context, args: &ApplyArgs) -> Result<u8, Error> {
    let mut file = Source::read(&args.file)?.parse_site()?;
    fill_secrets(&mut file, |variable| std::env::var(variable).ok());
    let api = context.api()?;
    let current = Current::read(&api).await?;
    storage_keys::fill(&mut file.parsed.message, &current.site, args.dry_run)?;
    let steps = checked_steps(&api, &file, &current, args.prune).await?;
    let output = context.output();
    if args.dry_run {
        let shown: String = steps
            .iter()
            .map(|it| describe(it, output.format(), false))
            .collect();
        write(&shown)?;
        summarize(output, &steps)?;
    } else {
        let removed = steps
            .iter()
            .filter(|it| args.prune || it.action() == "delete");
        let removed: Vec<String> = removed.filter_map(Step::removes).collect();
        if !removed.is_empty() {
            let question = format!("Delete {}?", removed.join(", "));
            confirm(args.yes.yes, &question, "nothing was changed")?;
        }
        execute(&api, output, &steps, &current).await?;
        for step in &steps {
            if let Request::CreateWorkspace(workspace) | Request::UpdateWorkspace(workspace) =
                &step.request
                && step.changes.iter().any(|it| it.top() == "storageBindings")
            {
                host_paths::check(&api, &step.resource, &workspace.storage_bindings).await;
            }
        }
    }
    let size = |steps: &[Step]| {
        steps
            .iter()
            .map(|it| it.changes.len().max(1))
            .sum::<usize>()
    };
    if !args.prune && size(&Plan::new(&file, &current, true).steps) > size(&steps) {
        note("the site also has settings that the file omits; `--prune --dry-run` shows them");
    }
    Ok(0)
}

/// Takes the values of secrets that the file leaves empty from the environment.
fn fill_secrets(file: &mut ParsedSite, variable: impl Fn(&str) -> Option<String>) {
    let tasks = file
        .parsed
        .message
        .clusters
        .iter_mut()
        .filter_map(kinds::setup_task);
    for secret in tasks.flat_map(|task| &mut task.secrets) {
        if secret.value.is_empty() {
            secret.value = variable(&kinds::secret_variable(&secret.name)).unwrap_or_default();
        }
    }
}

async fn checked_steps(
    api: &Api,
    file: &ParsedSite,
    current: &Current,
    prune: bool,
) -> Result<Vec<Step>, Error> {
    let mut plan = Plan::new(file, current, prune);
    let (mut nodes, mut jobs) = (Vec::new(), Vec::new());
    if plan.needs_nodes() {
        nodes = api.all_nodes("").await?;
    }
    if plan.needs_jobs() {
        let request = ListJobsRequest {
            parent: "workspaces/-/experiments/-".to_owned(),
            filter: "state != succeeded AND state != failed".to_owned(),
            ..ListJobsRequest::default()
        };
        jobs = api.list(request).await?;
    }
    for workspace in plan.pruned_workspaces() {
        jobs.extend(send::any_job(api, &workspace).await?);
    }
    let findings = plan.check(file, current, &nodes, &jobs);
    for warning in &findings.warnings {
        note(&format!("warning: {warning}"));
    }
    if findings.errors.is_empty() {
        return Ok(plan.steps);
    }
    let lines: Vec<String> = findings.errors.iter().map(Issue::to_string).collect();
    Err(Error::File(format!(
        "{}\nerror: nothing was changed",
        lines.join("\n")
    )))
}

/// Sends the steps in order, and prints each one when it is done.
async fn execute(
    api: &Api,
    output: Output,
    steps: &[Step],
    current: &Current,
) -> Result<(), Error> {
    let mut done = 0;
    let mut deleting: Vec<String> = current.deleting.iter().cloned().collect();
    let result = interruptible(async {
        for step in steps {
            if matches!(
                step.request,
                Request::Delete(Deleted::FileServer | Deleted::NodeClass)
            ) {
                send::wait_for_deletions(api, &std::mem::take(&mut deleting)).await?;
            }
            send::send(api, step).await?;
            done += 1;
            if matches!(step.request, Request::Delete(Deleted::Cluster)) {
                deleting.push(step.resource.clone());
            }
            // A closed pipe, as after `| head`, must not leave the file half applied.
            let _ = write(&describe(step, output.format(), true));
        }
        Ok(())
    })
    .await;
    let (Err(error), Some(step)) = (result, steps.get(done)) else {
        return summarize(output, steps);
    };
    if done > 0 {
        let _ = summarize(output, &steps[..done]);
    }
    let (action, resource, total) = (step.action(), &step.resource, steps.len());
    let rest =
        format!("{done} of {total} changes were made; run the command again to make the rest");
    if matches!(error, Error::Interrupted) {
        note(&format!(
            "interrupted while trying to {action} {resource}; {rest}"
        ));
        return Err(error);
    }
    Err(Error::failure(format!(
        "cannot {action} {resource}: {error}\n{rest}"
    )))
}

/// The lines for a step. JSON and YAML are printed at the end instead.
fn describe(step: &Step, format: Format, is_done: bool) -> String {
    let (action, resource) = (step.action(), &step.resource);
    let mut text = match (format, is_done) {
        (Format::Json | Format::Yaml, _) => return String::new(),
        (Format::Name, _) => return format!("{resource}\n"),
        (Format::Table, true) => format!("{action}d {resource}\n"),
        (Format::Table, false) => format!("would {action} {resource}\n"),
    };
    if !is_done || action == "update" {
        text += &crate::output::changes::lines(&step.changes);
    }
    text
}

fn summarize(output: Output, steps: &[Step]) -> Result<(), Error> {
    let of_step = |step: &Step| {
        let changes = step
            .changes
            .iter()
            .map(|it| json!({"key": it.key, "from": it.from, "to": it.to}));
        json!({"action": step.action(), "name": step.resource, "changes": changes.collect::<Value>()})
    };
    match output.format() {
        Format::Json | Format::Yaml => output.value(&steps.iter().map(of_step).collect()),
        Format::Table if steps.is_empty() => write("nothing to change\n"),
        Format::Table | Format::Name => Ok(()),
    }
}
