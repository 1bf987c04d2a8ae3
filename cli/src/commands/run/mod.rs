//! `trainyard run`: runs a command on a cluster without a job file. It builds the job from the command line, submits it under a generated
//! name, and follows it until it finishes. `--dry-run` prints the job file.

mod name;
mod scope;
mod spec;
mod working_dir;

use clap::Args;
use trainyard_proto::v1::{CreateJobRequest, Job, JobSpec};
use trainyard_shared::client::new_request_id;
use trainyard_shared::job::accessors::set_clusters;
use trainyard_shared::names::JobName;
use trainyard_shared::text::json;
use trainyard_shared::validate;
use trainyard_shared::validate::MAX_CLUSTERS;

use super::job::create::{FieldFlags, OptionArgs, announce};
use super::job::follow::{Follow, Options};
use crate::api::errors::violations;
use crate::args::{ExperimentArg, Format};
use crate::context::Context;
use crate::context_dir::ContextArgs;
use crate::error::Error;
use crate::output::Output;
use crate::output::console::{Console, note, warn};
use working_dir::WorkingDir;

/// See the head of this file.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  trainyard run --gpus 1 -- python train.py --lr 0.1\n  trainyard run --nodes 2 --torchrun -- python train.py\n  \
        trainyard run -- 'nvidia-smi | head'        # a single argument with spaces is run by bash\n\nThe exit status is 0 if the job \
        succeeded. Otherwise it is the job's exit code, or 1 if the job has none (for example because it was cancelled). Ctrl-C asks \
        whether to detach from the job, cancel it, or keep following it.\n\nIf the command refers to files in the current directory, \
        it runs at the same path on the nodes, so that path must be on shared storage. Any other command starts in a new directory for \
        the job. `--context .` uploads the current directory instead.\n\nWithout -w, the only workspace is used; without -c, its only \
        cluster; and without -e, the experiment `runs`. Use `trainyard config set` to choose other defaults."
)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    experiment: ExperimentArg,
    /// Cluster to run on. With a list (a,b), the first that has capacity [default: the cluster from `trainyard config`, the only cluster,
    /// or all clusters with the requested hardware]
    #[arg(
        short,
        long,
        value_name = "CLUSTER",
        env = "TRAINYARD_CLUSTER",
        hide_env_values = true
    )]
    cluster: Option<String>,
    /// Name of the job [default: derived from the command, such as train-3]
    #[arg(short, long, value_name = "JOB")]
    name: Option<String>,
    /// Number of GPUs per node; 0 for a CPU-only job [default: whole nodes]
    #[arg(short, long, value_name = "COUNT")]
    gpus: Option<u32>,
    /// Number of nodes; the job starts only when all of them are available
    #[arg(short = 'N', long, value_name = "COUNT", default_value_t = 1)]
    nodes: u32,
    /// Container image to run in [default: no container]
    #[arg(short, long, value_name = "IMAGE")]
    image: Option<String>,
    /// Start a Python script with torchrun on every node, with one process per GPU
    #[arg(long, conflicts_with = "mpi")]
    torchrun: bool,
    /// Start the command with mpirun, with this many ranks or by default one per node
    #[arg(long, value_name = "RANKS", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    mpi: Option<u32>,
    /// Working directory on the nodes [default: see below]
    #[arg(long, value_name = "DIR", conflicts_with = "context")]
    directory: Option<String>,
    #[command(flatten)]
    brought: ContextArgs,
    /// Set an environment variable for the job; without a value, it is copied from your shell. Can be repeated
    #[arg(long = "env", value_name = "NAME[=VALUE]")]
    variables: Vec<String>,
    /// Directory on the nodes under which the logs are stored [default: a directory of the job]
    #[arg(long, value_name = "DIR")]
    logs: Option<String>,
    #[command(flatten)]
    options: OptionArgs,
    /// Return as soon as the job is queued
    #[arg(short, long)]
    detach: bool,
    /// Submit nothing, and print the job file for `trainyard job create -f` (as JSON with -o json)
    #[arg(long)]
    dry_run: bool,
    /// Command to run and its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

/// Runs the command.
pub(crate) async fn run(context: &Context, args: &RunArgs) -> Result<u8, Error> {
    let place = match &args.directory {
        Some(directory) => WorkingDir::given(directory),
        None if args.brought.context.is_some() => WorkingDir::Own,
        None => WorkingDir::of(&args.command, &std::env::current_dir()?),
    };
    let (mut spec, given) = spec::of(args, &place)?;
    if args.dry_run {
        set_clusters(&mut spec, scope::known_clusters(args)?);
        if args.brought.context.is_some() {
            let api = context.api()?;
            let workspace = scope::workspace(&api, &args.experiment.workspace).await?;
            args.brought
                .add_to(&mut spec, &api, &workspace, true)
                .await?;
        }
        print(context.output(), &spec)?;
        return Ok(0);
    }
    let api = context.api()?;
    let workspace = scope::workspace(&api, &args.experiment.workspace).await?;
    let (clusters, are_candidates) = scope::clusters(&api, args, &workspace, &spec).await?;
    set_clusters(
        &mut spec,
        clusters.iter().take(MAX_CLUSTERS).cloned().collect(),
    );
    let wrong = validate::job(&spec);
    if !wrong.is_empty() {
        let wrong = wrong.into_iter().map(|it| (it.field, it.message));
        return Err(refusal(wrong, &given));
    }
    let experiment = scope::experiment(&api, args, &workspace).await?;
    if are_candidates {
        scope::keep_suitable(&api, &experiment, clusters, &mut spec).await?;
    }
    args.brought
        .add_to(&mut spec, &api, &workspace, false)
        .await?;
    if let Some(said) = place.remark() {
        note(&format!("trainyard: {said}"));
    }
    let request = CreateJobRequest {
        parent: experiment.to_string(),
        job: Some(Job {
            spec: Some(spec),
            ..Job::default()
        }),
        request_id: new_request_id(),
        ..CreateJobRequest::default()
    };
    let created = match &args.name {
        Some(name) => {
            let job_id = name.clone();
            api.create_job(CreateJobRequest { job_id, ..request }).await
        }
        None => name::create(&api, &name::stem(&args.command), request).await,
    };
    let job = created.map_err(|status| match violations(&status) {
        wrong if wrong.is_empty() => status.into(),
        wrong => refusal(wrong, &given),
    })?;
    warn(&job.warnings);
    let name = job.name.parse::<JobName>();
    let name = name.map_err(|error| Error::failure(error.to_string()))?;
    if args.detach {
        announce(context, &name, &job)?;
        return Ok(0);
    }
    note(&format!("created {name}"));
    let options = Options::whole_job().asking();
    Follow::new(api, name, Console::standard(), options)
        .run()
        .await
}

/// What is wrong, by the flags that have said it.
fn refusal(wrong: impl IntoIterator<Item = (String, String)>, given: &FieldFlags) -> Error {
    let lines = wrong.into_iter().map(|(field, message)| {
        let field = field.trim_start_matches("job.").trim_start_matches("spec.");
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

/// The job file. People get YAML, since that is what they write.
fn print(output: Output, spec: &JobSpec) -> Result<(), Error> {
    let shape = match output.format() {
        Format::Json => Format::Json,
        Format::Table | Format::Yaml | Format::Name => Format::Yaml,
    };
    Output::new(shape).value(&json::to_json(spec))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_flag_that_has_said_it() {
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
