//! `trainyard run`: runs a command on nodes of a cluster, without a job file. It makes one of the command line, submits it under a name of
//! its own, and follows it to its end. `--dry-run` prints the file.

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

use super::job::create::{Given, OptionArgs, announce};
use super::job::follow::{Follow, Options};
use crate::output::console::{Console, note, warn};
use crate::context::Context;
use crate::context_dir::ContextArgs;
use crate::error::Error;
use crate::args::{ExperimentArg, Format};
use crate::output::Output;
use crate::api::errors::violations;
use working_dir::Place;

/// See the head of this file.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  trainyard run --gpus 1 -- python train.py --lr 0.1\n  trainyard run --nodes 2 --torchrun -- python train.py\n  \
                  trainyard run -- 'nvidia-smi | head'        # one word with spaces is a line for bash\n\nThe exit status is the job's own: 0 \
                  when it succeeded, else its exit code, or 1 when it has none (as when it was terminated). Ctrl-C asks whether \
                  to leave the job, to end it, or to go on.\n\nA command that names files of this directory runs in the directory of the same name on its nodes: that \
                  is the same one where it lies on a share. Any other command begins in a directory of its own. `--context .` brings this one along.\n\nWithout -w the only \
                  workspace is taken, without -c its only cluster, without -e the experiment `runs`; `trainyard config set` names others."
)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    experiment: ExperimentArg,
    /// Cluster to run on; with a,b the first that has room [default: that of `trainyard config`, the only one, or all that have the hardware]
    #[arg(
        short,
        long,
        value_name = "CLUSTER",
        env = "TRAINYARD_CLUSTER",
        hide_env_values = true
    )]
    cluster: Option<String>,
    /// Name of the job [default: made of the command, such as train-3]
    #[arg(short, long, value_name = "JOB")]
    name: Option<String>,
    /// GPUs of each node; 0: none [default: whole nodes]
    #[arg(short, long, value_name = "COUNT")]
    gpus: Option<u32>,
    /// Nodes, all or none
    #[arg(short = 'N', long, value_name = "COUNT", default_value_t = 1)]
    nodes: u32,
    /// Container image to run in [default: directly on the nodes]
    #[arg(short, long, value_name = "IMAGE")]
    image: Option<String>,
    /// Start a Python script by torchrun on every node, a process for each GPU
    #[arg(long, conflicts_with = "mpi")]
    torchrun: bool,
    /// Start the command by mpirun: so many ranks, or one on each node
    #[arg(long, value_name = "RANKS", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    mpi: Option<u32>,
    /// Directory of the nodes in which it runs [default: see below]
    #[arg(long, value_name = "DIR", conflicts_with = "context")]
    directory: Option<String>,
    #[command(flatten)]
    brought: ContextArgs,
    /// Variable for it; without a value that of this shell. May be given several times
    #[arg(long = "env", value_name = "NAME[=VALUE]")]
    variables: Vec<String>,
    /// Directory of the nodes below which its logs go [default: one of the job's own]
    #[arg(long, value_name = "DIR")]
    logs: Option<String>,
    #[command(flatten)]
    options: OptionArgs,
    /// Return as soon as it is queued
    #[arg(short, long)]
    detach: bool,
    /// Print the job file instead (with -o json as JSON): `trainyard job create -f` takes it
    #[arg(long)]
    dry_run: bool,
    /// What to run
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

/// Does what the command says.
pub(crate) async fn run(context: &Context, args: &RunArgs) -> Result<u8, Error> {
    let place = match &args.directory {
        Some(directory) => Place::given(directory),
        None if args.brought.context.is_some() => Place::Own,
        None => Place::of(&args.command, &std::env::current_dir()?),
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
    let options = Options::of_a_whole_job().asking();
    Follow::new(api, name, Console::standard(), options)
        .run()
        .await
}

/// What is wrong, by the flags that have said it.
fn refusal(wrong: impl IntoIterator<Item = (String, String)>, given: &Given) -> Error {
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
