//! `trainyard run`: runs a command on a cluster without a job file. It builds the job from the
//! command line, submits it under a generated name, and follows it until it finishes. `--dry-run`
//! prints the job file.

mod args;
mod checks;
mod first_run;
mod interactive;
mod name;
mod python;
mod scope;
pub(super) mod short_flags;
mod spec;
mod submit;
mod torchrun;
mod working_dir;

use trainyard_proto::v1::{JobSpec, ParameterSweep};
use trainyard_shared::file::SWEEP;
use trainyard_shared::job::accessors::set_clusters;
use trainyard_shared::text::json;

use super::job::create::{Submission, literal, slurm_directives, use_active_venv, venv_remark};
use crate::args::Format;
use crate::args::job_name::{continuation_source, name_dependencies};
use crate::context::Context;
use crate::error::Error;
use crate::output::Output;
use crate::output::console::{note, warn};
pub(crate) use args::RunArgs;
use scope::ask_for_contributor;
use submit::{Plan, refusal};
use working_dir::WorkingDir;

pub(crate) async fn run(context: &Context, args: &RunArgs) -> Result<u8, Error> {
    let (mut plan, place) = plan(args)?;
    let (Submission { spec, sweep, .. }, remarks) = (&mut plan.wanted, &mut plan.remarks);
    let secret_files = args.job.secret_files();
    if args.dry_run {
        set_clusters(spec, scope::known_clusters(args)?);
        remarks.extend(place.remark());
        // The file names the directory, which `job create` packs again.
        remarks.extend(
            args.brought
                .send(&mut spec.clone(), &secret_files, None)
                .await?,
        );
        submit::say(remarks);
        print(context.output(), spec, sweep.as_ref())?;
        return Ok(0);
    }
    let api = context.api()?;
    first_run::prepare(&api, args)
        .await
        .map_err(ask_for_contributor)?;
    let workspace = scope::workspace(&api, &args.experiment.workspace)
        .await
        .map_err(ask_for_contributor)?;
    set_clusters(spec, scope::clusters(args, &workspace)?);
    let experiment = scope::experiment(&api, args, &workspace).await?;
    name_dependencies(context, (&args.experiment, &experiment), spec).await?;
    // The command refers to a file of the earlier job's context, not to the one in this directory.
    if let (WorkingDir::Here(..), true, Some(id)) = (&place, args.job.continues, &args.name)
        && let Some(earlier) = continuation_source(&api, &experiment, id).await
        && earlier.spec.is_some_and(|spec| spec.context.is_some())
    {
        spec.working_directory.clear();
    } else {
        remarks.extend(place.remark());
    }
    remarks.extend(
        args.brought
            .send(spec, &secret_files, Some((&api, &workspace)))
            .await?,
    );
    let wanted = &mut plan.wanted;
    wanted.registry_logins = (args.job).registry_logins([&wanted.spec], wanted.sweep.as_ref());
    submit::submit(context, api, args, &experiment, plan).await
}

/// Builds and checks the job as far as that is possible without a scheduler, and prints the
/// warnings.
fn plan(args: &RunArgs) -> Result<(Plan, WorkingDir), Error> {
    let here = std::env::current_dir().unwrap_or_default();
    let place = match &args.directory {
        Some(directory) => WorkingDir::given(directory),
        None if args.brought.context.is_some() => WorkingDir::Own,
        None if args.is_here()? => {
            WorkingDir::Given(literal(&std::env::current_dir()?.to_string_lossy()))
        }
        None => std::iter::once(&args.command[..])
            .chain(args.job.setup.chunks(1))
            .map(|command| WorkingDir::of(command, &here))
            .find(|place| *place != WorkingDir::Own)
            .unwrap_or(WorkingDir::Own),
    };
    let (mut spec, mut applied) = spec::of(args, &place)?;
    let (sweep, flags) = args.sweep.over(None)?.unzip();
    for (field, flag) in flags.unwrap_or_default() {
        applied.flag(format!("{SWEEP}.{field}"), flag);
    }
    let mut warnings = checks::command(args, &spec, &place, &here)?;
    let scripts = args.brought.context.as_deref().unwrap_or(&here);
    warnings.extend(slurm_directives(&spec, scripts));
    let venv = args.job.active_venv(&spec);
    if let Some(venv) = &venv {
        use_active_venv(&mut spec, venv);
    }
    let with_dependents = args.job.with_dependents;
    let wanted = Submission {
        spec,
        sweep,
        with_dependents,
        registry_logins: Vec::new(),
    };
    let wrong = wanted.violations();
    if !wrong.is_empty() {
        let wrong = wrong.into_iter().map(|it| (it.field, it.message));
        return Err(refusal(wrong, &applied.given));
    }
    let pasted = trainyard_shared::text::lookalikes::first(&args.command.join(" "));
    warnings.extend(pasted.map(|found| format!("the command has {found}")));
    warn(&[warnings, applied.warnings].concat());
    let venv = venv.as_deref().map(venv_remark);
    let plan = Plan {
        wanted,
        given: applied.given,
        remarks: Vec::from_iter(venv),
    };
    Ok((plan, place))
}

/// Prints the job file, without the values of secrets. People get YAML, since that is what they
/// write.
fn print(output: Output, spec: &mut JobSpec, sweep: Option<&ParameterSweep>) -> Result<(), Error> {
    let shape = match output.format() {
        Format::Json => Format::Json,
        Format::Table | Format::Yaml | Format::Name => Format::Yaml,
    };
    for secret in &mut spec.secrets {
        secret.value.clear();
        note(&format!(
            "trainyard: the job file omits the value of {0}; submit it with --secret {0}",
            secret.name
        ));
    }
    spec.caller_environment.clear();
    let mut file = json::to_json(&*spec);
    if let (Some(sweep), Some(keys)) = (sweep, file.as_object_mut()) {
        keys.insert(SWEEP.to_owned(), json::to_json(sweep));
    }
    Output::new(shape).value(&file)
}

#[cfg(test)]
mod testing {
    use super::RunArgs;
    use crate::commands::{Arguments, Noun};

    /// The arguments of `trainyard run` with these words.
    pub(super) fn parsed(words: &[&str]) -> RunArgs {
        let words = ["trainyard", "run"].iter().chain(words).map(Into::into);
        match Arguments::from_words(words.collect()).unwrap().noun {
            Noun::Run(args) => *args,
            other => panic!("{other:?}"),
        }
    }
}
