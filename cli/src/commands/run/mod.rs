//! `trainyard run`: runs a command on a cluster without a job file. It builds the job from the
//! command line, submits it under a generated name, and follows it until it finishes. `--dry-run`
//! prints the job file.

mod args;
mod checks;
mod first_run;
mod interactive;
mod name;
mod output;
mod python;
mod scope;
pub(super) mod short_flags;
mod spec;
mod submit;
mod torchrun;
mod working_dir;

use trainyard_proto::v1::{JobSpec, ParameterSweep, ResourceId};
use trainyard_shared::file::SWEEP;
use trainyard_shared::job::accessors::set_clusters;
use trainyard_shared::text::json;
use trainyard_shared::validate;
use trainyard_shared::validate::MAX_CLUSTERS;

use super::job::create::{check_members, slurm_directives, use_venv};
use crate::args::Format;
use crate::args::job_name::name_dependencies;
use crate::context::Context;
use crate::error::Error;
use crate::output::Output;
use crate::output::console::{note, warn};
pub(crate) use args::RunArgs;
use scope::ask_for_contributor;
use submit::{Submission, refusal};
use working_dir::WorkingDir;

pub(crate) async fn run(context: &Context, args: &RunArgs) -> Result<u8, Error> {
    let (mut wanted, place) = plan(args)?;
    let Submission { spec, sweep, given } = &mut wanted;
    let needs = output::needs(args, sweep.as_ref());
    if args.dry_run {
        set_clusters(spec, scope::known_clusters(args)?);
        if !args.job.mounts.is_empty() {
            let api = context.api()?;
            let workspace = scope::workspace(&api, &args.experiment.workspace).await?;
            args.job.mounts.add_to(spec, &api, &workspace).await?;
        }
        output::add_for_dry_run(context, args, spec, sweep.as_ref(), needs).await?;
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
    let (clusters, are_candidates) = scope::clusters(&api, args, &workspace, spec)
        .await
        .map_err(ask_for_contributor)?;
    set_clusters(spec, clusters.iter().take(MAX_CLUSTERS).cloned().collect());
    let mounts = args.job.mounts.add_to(spec, &api, &workspace).await;
    given.extend(mounts.map_err(ask_for_contributor)?);
    let experiment = scope::experiment(&api, args, &workspace).await?;
    name_dependencies(context, spec).await?;
    if are_candidates {
        scope::keep_suitable(&api, &experiment, clusters, spec).await?;
    }
    args.brought
        .add_to(
            spec,
            sweep.as_ref(),
            &api,
            &workspace,
            needs,
            &args.job.secret_files(),
        )
        .await?;
    if let Some(said) = place.remark() {
        note(&format!("trainyard: {said}"));
    }
    submit::submit(context, api, args, &experiment, wanted).await
}

/// Builds and checks the job as far as that is possible without a scheduler, and prints the
/// warnings.
fn plan(args: &RunArgs) -> Result<(Submission, WorkingDir), Error> {
    let here = std::env::current_dir().unwrap_or_default();
    let place = match &args.directory {
        Some(directory) => WorkingDir::given(directory),
        None if args.brought.context.is_some() => WorkingDir::Own,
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
    let venv = spec::active_venv(args, &spec);
    if let Some(venv) = &venv {
        use_venv(&mut spec, venv);
    }
    // The real cluster is chosen later.
    let mut trial = spec.clone();
    set_clusters(&mut trial, vec![ResourceId { id: "any".into() }]);
    let wrong = match &sweep {
        Some(sweep) => check_members(&trial, sweep),
        None => validate::job(&trial),
    };
    if !wrong.is_empty() {
        let wrong = wrong.into_iter().map(|it| (it.field, it.message));
        return Err(refusal(wrong, &applied.given));
    }
    let pasted = trainyard_shared::text::lookalikes::first(&args.command.join(" "));
    warnings.extend(pasted.map(|found| format!("the command has {found}")));
    warn(&[warnings, applied.warnings].concat());
    if let Some(venv) = venv {
        note(&format!(
            "trainyard: using the active environment {}; --no-venv turns this off",
            venv.display()
        ));
    }
    let given = applied.given;
    Ok((Submission { spec, sweep, given }, place))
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
