//! Reports what a submission has created, and waits for it if the user asked for that.

use trainyard_proto::v1::{CreateJobArrayResponse, Job};
use trainyard_shared::job::accessors::split_number;
use trainyard_shared::names::JobName;
use trainyard_shared::text::json;

use crate::api::Api;
use crate::args::Format;
use crate::args::job_name::flags;
use crate::commands::job::follow::{self, Options};
use crate::commands::job::wait::wait_for;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, note};
use crate::output::text::{count, ids, last_segment};
use crate::output::{write, write_lines};
use crate::wait::{interruptible, terminated};

/// Jobs of a new set that are named.
const SHOWN_JOBS: usize = 8;

pub(super) fn say_retried(names: &[String]) {
    if !names.is_empty() {
        let names = Vec::from_iter(names.iter().map(|name| ids(name)));
        note(&format!(
            "trainyard: queued the dependents again: {}",
            names.join(", ")
        ));
    }
}

/// What a command does after it has created an array or a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Then {
    Return,
    /// Reports each job's result.
    Wait,
    /// Also prints the output of the jobs.
    Follow,
}

/// Reports a job that was created without following it, and how to follow it.
pub(crate) fn announce(context: &Context, name: &JobName, job: &Job) -> Result<(), Error> {
    context.output().done("created", job)?;
    if context.output().format() == Format::Table {
        note(&format!(
            "follow its logs: trainyard job logs --follow {}",
            flags(name)
        ));
    }
    Ok(())
}

/// Prints what was created. After a wait, returns the status of the first job that did not
/// succeed.
pub(crate) async fn report_array(
    context: &Context,
    api: &Api,
    name: &JobName,
    array: &CreateJobArrayResponse,
    then: Then,
    dry_run: bool,
) -> Result<u8, Error> {
    match context.output().format() {
        Format::Table => write(&array_text(array, name, dry_run))?,
        Format::Name => write_lines(&array.jobs)?,
        Format::Json | Format::Yaml => context.output().value(&json::to_json(array))?,
    }
    if dry_run {
        return Ok(0);
    }
    say_retried(&array.retried_dependents);
    if then != Then::Return {
        let wait = async {
            if then == Then::Follow {
                let options = Options::whole_job().quiet().without_result();
                follow::group::run(api, &array.jobs, options, None).await?;
            }
            wait_for(api, &mut array.jobs.clone(), true, &mut Console::standard()).await
        };
        let result = tokio::select! {
            result = interruptible(wait) => result,
            () = terminated() => Err(Error::Terminated),
        };
        if matches!(result, Err(Error::Interrupted | Error::Terminated)) {
            note("trainyard: detached; the jobs continue");
            note(&format!(
                "trainyard: cancel them: trainyard job cancel -w {} -e {} --filter 'array = \"{}\"'",
                name.workspace().id(),
                name.experiment().id(),
                array.uid
            ));
        }
        return result;
    }
    if context.output().format() == Format::Table {
        let experiment = name.experiment();
        note(&format!(
            "watch the jobs: trainyard job list --watch -w {} -e {} --filter 'array = \"{}\"'",
            name.workspace().id(),
            experiment.id(),
            array.uid
        ));
    }
    Ok(0)
}

fn array_text(array: &CreateJobArrayResponse, name: &JobName, dry_run: bool) -> String {
    let jobs = count(array.size.into(), "job");
    let ends = match (array.jobs.first(), array.jobs.last()) {
        (Some(first), Some(last)) if first != last => {
            format!("{first} to {}", last_segment(last))
        }
        (Some(only), _) => only.clone(),
        (None, _) => format!("{name}-0 and so on"),
    };
    let is_continued = array.kept > 0 || array.jobs.iter().any(|job| split_number(job).is_some());
    if is_continued && array.set.is_empty() {
        let verb = if dry_run {
            "would continue"
        } else {
            "continued"
        };
        let new = count((array.size - array.kept).into(), "job");
        format!(
            "{verb} {new} of {name}; {} had succeeded (array {})\n",
            array.kept, array.uid
        )
    } else if dry_run {
        format!("{jobs} can be created, {ends} (dry run: nothing was created)\n")
    } else if !array.set.is_empty() {
        let ids: Vec<&str> = array.jobs.iter().map(|job| last_segment(job)).collect();
        let more = if ids.len() > SHOWN_JOBS { ", ..." } else { "" };
        let ids = ids.get(..SHOWN_JOBS).unwrap_or(&ids).join(", ");
        format!("created the set {name} with {jobs}: {ids}{more}\n")
    } else {
        format!("created {jobs}, {ends} (array {})\n", array.uid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_reports_its_first_and_last_job() {
        let name: JobName = "workspaces/w/experiments/e/jobs/j".parse().unwrap();
        let array = CreateJobArrayResponse {
            kept: 0,
            retried_dependents: Vec::new(),
            set: String::new(),
            uid: "u-1".into(),
            size: 2,
            jobs: vec![format!("{name}-0"), format!("{name}-1")],
            warnings: Vec::new(),
            number: 0,
        };
        assert_eq!(
            array_text(&array, &name, false),
            "created 2 jobs, workspaces/w/experiments/e/jobs/j-0 to j-1 (array u-1)\n"
        );
        assert!(array_text(&array, &name, true).contains("nothing was created"));
    }
}
