//! Submits the job or the array of `trainyard run`, and then detaches from it, follows it, or
//! attaches the terminal to it.

use std::time::Duration;

use tokio::time::timeout;
use trainyard_proto::v1::IfExists;
use trainyard_shared::file::SWEEP;
use trainyard_shared::job::{storage, trial};
use trainyard_shared::names::{ExperimentName, JobName};

use super::args::RunArgs;
use super::{checks, interactive, name, spec};
use crate::api::Api;
use crate::api::errors::violations;
use crate::args::Format;
use crate::commands::job::create::{
    Created, FieldFlags, Submission, Then, announce, missing_default, report_array,
};
use crate::commands::job::explain::trial_advice;
use crate::commands::job::follow::{Follow, Options};
use crate::commands::job::results;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, note, warn};
use crate::output::text::ids;

/// How long `run --detach` waits to learn whether the job gets a trial, or should.
const ADVICE_WAIT: Duration = Duration::from_millis(300);

/// What `trainyard run` creates.
pub(super) struct Plan {
    pub(super) wanted: Submission,
    /// The fields that flags have set, each with its flag.
    pub(super) given: FieldFlags,
    /// What the user is told together with the name of the job.
    pub(super) remarks: Vec<String>,
}

/// Creates the job or array, and returns the exit status of the command.
pub(super) async fn submit(
    context: &Context,
    api: Api,
    args: &RunArgs,
    experiment: &ExperimentName,
    mut plan: Plan,
) -> Result<u8, Error> {
    let has_default_output = storage::has_default_output(&plan.wanted.spec);
    let unread = checks::unread_input().filter(|_| !args.is_interactive());
    warn(unread.as_slice());
    let (name, created) = named(&api, args, experiment, &plan).await?;
    let remarks = &mut plan.remarks;
    if let Created::Job(job) = &created {
        let earlier = job.continuation.iter().map(|earlier| ids(&earlier.job));
        remarks.extend(earlier.map(|earlier| format!("it has the files of {earlier}")));
    }
    if trial::is_requested(&plan.wanted.spec) && plan.wanted.spec.if_exists() != IfExists::Continue
    {
        remarks.push("after a trial, only $TRAINYARD_OUTPUT and the job's copy of a --context start afresh; other files are not reset".to_owned());
    }
    let job = match created {
        Created::Job(job) => job,
        Created::Array(array) => {
            say(remarks);
            let then = if args.detach {
                Then::Return
            } else {
                Then::Wait
            };
            return report_array(context, &api, &name, &array, then, false).await;
        }
    };
    if has_default_output
        && job
            .spec
            .iter()
            .any(|spec| spec.output_storage == storage::NONE)
    {
        remarks.push("it has no storage, so its files and logs are kept only on the node, until the node needs the space".to_owned());
    }
    if args.detach {
        say(remarks);
        announce(context, &name, &job)?;
        if context.output().format() == Format::Table
            && trial::is_possible(&job)
            && let Ok(Ok(explanation)) = timeout(ADVICE_WAIT, api.explain_job(&job.name)).await
        {
            say(trial_advice(&explanation).map(str::to_owned).as_slice());
        }
        return Ok(0);
    }
    remarks.insert(0, format!("created {name}"));
    note(&remarks.join(" - "));
    if args.is_interactive() {
        let line = spec::line(&args.command, &plan.wanted.spec);
        return interactive::attach(api, name, &line, args.streams).await;
    }
    let options = Options::whole_job().quiet().asking();
    let status = Follow::new(api.clone(), name.clone(), Console::standard(), options)
        .run()
        .await?;
    results::announce(&api, &name).await;
    if unread.is_none() {
        // The program that writes to the pipe may have been slow.
        warn(checks::unread_input().as_slice());
    }
    Ok(status)
}

pub(super) fn say(remarks: &[String]) {
    for remark in remarks {
        note(&format!("trainyard: {remark}"));
    }
}

/// Creates the job with the name from `-n`, or with a generated name.
async fn named(
    api: &Api,
    args: &RunArgs,
    experiment: &ExperimentName,
    plan: &Plan,
) -> Result<(JobName, Created), Error> {
    let create = async |id: String| plan.wanted.create(api, experiment, &id, false).await;
    let created = match &args.name {
        Some(id) => create(id.clone()).await.map(|it| (id.clone(), it)),
        None => {
            let stem = if args.command.is_empty() {
                "shell".to_owned()
            } else {
                name::stem(&args.command)
            };
            name::create(api, &stem, experiment.as_ref(), create).await
        }
    };
    let (id, response) = created.map_err(|status| match violations(&status) {
        wrong if wrong.is_empty() => status.into(),
        wrong => missing_default(&status).unwrap_or_else(|| refusal(wrong, &plan.given)),
    })?;
    let name = JobName::new(experiment, &id).map_err(Error::failure)?;
    Ok((response.name(name), response))
}

/// An error that attributes each invalid field to the flag that set it.
pub(super) fn refusal(
    wrong: impl IntoIterator<Item = (String, String)>,
    given: &FieldFlags,
) -> Error {
    let lines = wrong.into_iter().map(|(field, message)| {
        let field = field.trim_start_matches("job.").trim_start_matches("spec.");
        let field = match field.strip_prefix("sweep.") {
            Some(rest) => format!("{SWEEP}.{rest}"),
            None => field.to_owned(),
        };
        let flag = given
            .iter()
            .find(|(known, _)| field.starts_with(known.as_str()));
        match flag {
            Some((_, flag)) => format!("{flag}: {message}"),
            None => format!("{field}: {message}"),
        }
    });
    Error::failure(lines.collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_flag_that_set_the_field() {
        let given = vec![("cluster".to_owned(), "--cluster gpuu".to_owned())];
        let wrong = [
            (
                "job.spec.cluster.id".to_owned(),
                "does not exist".to_owned(),
            ),
            ("nodeCount".to_owned(), "at most 10000".to_owned()),
        ];
        assert_eq!(
            refusal(wrong, &given).to_string(),
            "--cluster gpuu: does not exist\nnodeCount: at most 10000"
        );
    }
}
