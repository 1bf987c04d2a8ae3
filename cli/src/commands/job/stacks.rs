//! `trainyard job stacks`: shows where the ranks of a running job are, or where those of a stalled
//! attempt were.

use clap::Args;
use trainyard_proto::v1::{
    Attempt, AttemptPhase, GetJobStacksRequest, Job, JobProgress, StreamLogsRequest,
};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::stall::{report, stacks_file};
use trainyard_shared::text::json::to_json;
use trainyard_shared::text::{duration, escape};

use super::file;
use crate::args::Format;
use crate::args::job_name::NameArg;
use crate::context::Context;
use crate::error::Error;
use crate::output;
use crate::output::console::{Console, note};

#[derive(Debug, Args)]
pub(crate) struct StacksArgs {
    #[command(flatten)]
    name: NameArg,
    /// Show the stacks that were saved when this attempt stalled [default: the current stacks, or
    /// else the last saved ones]
    #[arg(long, value_name = "NUMBER")]
    attempt: Option<u32>,
}

/// Collects the stacks, or prints the saved report.
pub(super) async fn run(context: &Context, args: &StacksArgs) -> Result<u8, Error> {
    let name = args.name.find_single(context).await?.to_string();
    let api = context.api()?;
    let job = api.get_job(&name).await?;
    let format = context.output().format();
    let Some(attempt) = saved(&job, args.attempt)? else {
        let stacks = api
            .get_job_stacks(GetJobStacksRequest { job: name })
            .await?;
        match format {
            Format::Json | Format::Yaml => context.output().value(&to_json(&stacks))?,
            Format::Table | Format::Name => output::write(&report(&stacks))?,
        }
        return Ok(0);
    };
    let file = stacks_file(attempt);
    if matches!(format, Format::Json | Format::Yaml) {
        return Err(Error::failure(format!(
            "the stacks of attempt {attempt} were saved as text, in {file}; run the command without -o"
        )));
    }
    note(&format!("stacks saved when attempt {attempt} stalled"));
    let request = StreamLogsRequest {
        name,
        file,
        attempt,
        ..StreamLogsRequest::default()
    };
    file::stream(&api, request, &mut Console::standard()).await?;
    Ok(0)
}

/// The attempt whose saved stacks are meant. `None`: the current stacks are.
fn saved(job: &Job, wanted: Option<u32>) -> Result<Option<u32>, Error> {
    let is_wanted = |attempt: &&Attempt| wanted.is_none_or(|number| number == attempt.number);
    let last = job.attempts.last().filter(is_wanted);
    if last.is_some_and(|attempt| attempt.phase() == AttemptPhase::Run) {
        return Ok(None);
    }
    let mut attempts = job.attempts.iter().rev().filter(is_wanted);
    let stalled = attempts.find(|it| {
        it.errors
            .iter()
            .any(|error| error.code == ErrorCode::JobStalled)
    });
    match (stalled, wanted) {
        (None, Some(number)) => Err(Error::failure(format!(
            "{} has no attempt {number} that was stopped as stalled; `trainyard job show` lists its attempts",
            job.name
        ))),
        (None, None) if trainyard_shared::job::accessors::has_ended(job) => {
            Err(Error::failure(format!(
                "{} has finished, and no stacks were saved; they are saved only when --stall-timeout stops an attempt",
                job.name
            )))
        }
        _ => Ok(stalled.map(|attempt| attempt.number)),
    }
}

/// The job's own stall timeout, for `job show`.
pub(super) fn stall_timeout(job: &Job, progress: Option<&JobProgress>) -> String {
    let constraints = job.spec.as_ref().and_then(|spec| spec.constraints.as_ref());
    match constraints.and_then(|it| it.stall_timeout) {
        Some(timeout) if timeout.seconds == 0 => "none".to_owned(),
        Some(timeout) => duration::length(timeout.seconds.unsigned_abs()),
        None => match progress.map_or(0, |progress| progress.stall_timeout_seconds) {
            0 => String::new(),
            seconds => format!("{}, set by the cluster", duration::length(seconds.into())),
        },
    }
}

/// The job's own progress signal, for `job show`.
pub(super) fn progress_signal(job: &Job) -> String {
    let constraints = job
        .spec
        .iter()
        .filter_map(|spec| spec.constraints.as_deref());
    let signals = constraints.flat_map(|own| {
        [
            ("the file", &own.progress_file),
            ("lines that match", &own.progress_pattern),
        ]
    });
    let signals = signals.filter(|(_, value)| !value.is_empty());
    signals
        .map(|(kind, value)| format!("{kind} {}", escape::line(value)))
        .collect::<Vec<_>>()
        .join(", or ")
}
