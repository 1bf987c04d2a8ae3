//! `sstat`: what the running steps of jobs have used so far, with the fields of `sacct`.

use std::ffi::OsString;

use trainyard_proto::v1::{JobSummary, TaskTotals};

use super::fields::{self, Columns, Layout};
use crate::error::Error;
use crate::getopt::{Command, Opt};
use crate::job_id::JobId;
use crate::job_state::State;
use crate::record::{Record, Viewer};
use crate::site::Site;
use crate::{changes, jobs, output, steps};

const DEFAULT_FIELDS: &str = "JobID,MaxRSS,AveRSS,AveCPU,NTasks,TRESUsageInTot%32";

#[rustfmt::skip]
const OPTIONS: &[Opt] = &[
    Opt::value("jobs", "IDS").short('j').works("Jobs or steps. A job stands for its first running step, or else its script"),
    Opt::flag("allsteps").short('a').works("A job stands for its script and all its running steps"),
    Opt::value("format", "FIELDS").short('o').aliases(&["fields"]).works("Columns, such as JobID,MaxRSS%20"),
    Opt::flag("helpformat").short('e').works("List the fields"),
    Opt::flag("noheader").short('n').works("Omit the header"),
    Opt::flag("parsable").short('p').works("End each value with |"),
    Opt::flag("parsable2").short('P').works("Separate values by |"),
    Opt::flag("noconvert").works("Show memory in bytes"),
    Opt::flag("verbose").short('v').no_effect(),
    Opt::flag("pidformat").short('i').refused("run ps in the job with srun --jobid"),
];

const COMMAND: Command = Command {
    usage: "sstat [OPTIONS] JOB[.STEP]...",
    about: "Shows the CPU time and memory of running steps.",
    options: &[OPTIONS],
    permute: true,
};

pub(crate) async fn run(args: Vec<OsString>) -> Result<u8, Error> {
    let given = COMMAND.parse(args)?;
    if given.has("helpformat") {
        return Err(Error::finished(fields::names()));
    }
    let words = [given.list("jobs")?.join(","), given.text_words()?.join(",")];
    let ids = JobId::list(&words.join(",")).map_err(Error::failure)?;
    if ids.is_empty() {
        return Err(Error::usage("no job was given; name one with --jobs"));
    }
    let names = given.list("format")?.join(",");
    let columns = Columns::parse(if names.is_empty() {
        DEFAULT_FIELDS
    } else {
        &names
    })
    .map_err(Error::failure)?;
    let (layout, site) = (Layout::of(&given)?, Site::connect()?);
    let listing = jobs::list(&site, jobs::named(&ids)).await?;
    let viewer = Viewer::local(&listing, !given.has("noconvert"));
    let (mut text, mut problems) = (String::new(), Vec::new());
    if !given.has("noheader") {
        columns.write_header(&mut text, &layout);
    }
    for id in &ids {
        let before = text.len();
        for job in listing
            .jobs
            .iter()
            .filter(|job| id.matches(job) && State::of(job) == State::Running)
        {
            let job = measured(&site, job).await?;
            let mut rows: Vec<_> = Record::new(&job, &viewer).steps().collect();
            if let Some(step) = &id.step {
                rows.retain(|row| row.step_suffix().strip_prefix('.') == Some(step));
            } else if !given.has("allsteps") {
                rows.sort_by_key(|row| row.step().is_none());
                rows.truncate(1);
            }
            rows.iter()
                .for_each(|row| columns.write_row(&mut text, &layout, row));
        }
        if text.len() == before {
            problems.push(format!(
                "no steps are running for {id}; sacct shows those that have ended"
            ));
        }
    }
    output::print(&text)?;
    Ok(changes::report(&problems))
}

/// The job with only its running steps, and with their present usage.
async fn measured(site: &Site, job: &JobSummary) -> Result<JobSummary, Error> {
    let (running, mut job) = (steps::running(site, job).await?, job.clone());
    let attempt = job.attempt.get_or_insert_default();
    (attempt.steps, attempt.peak_memory_bytes) = (running.steps, 0);
    attempt.task_totals = Some(TaskTotals {
        script: running.script_usage,
        steps: None,
    });
    Ok(job)
}
