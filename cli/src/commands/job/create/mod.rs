//! `trainyard job create`: reads the job file, applies the flags, submits the job, and follows it
//! if requested. With parameters it submits an array, with one job per combination of values.

mod applied;
mod command_checks;
mod environment;
mod hardware;
mod job_args;
mod mounts;
pub(crate) mod notify;
mod options;
mod parameters;
mod report;
mod resources;
mod secrets;
mod set;
mod setup;
mod value_list;
mod venv;

use std::path::{Path, PathBuf};

use clap::Args;
use trainyard_proto::v1::{
    CreateExperimentRequest, CreateJobArrayRequest, CreateJobArrayResponse, CreateJobRequest, Job,
    JobSpec, ParameterSweep, RegistryLogin,
};
use trainyard_runtime::client::new_request_id;
use trainyard_shared::file::SWEEP;
use trainyard_shared::job::accessors::{set_clusters, sweep_name};
use trainyard_shared::job::sweep;
use trainyard_shared::names::{ExperimentName, JobName};
use trainyard_shared::validate::{self, FieldViolation};

use super::follow::{Follow, Options};
use crate::api::Api;
use crate::api::errors::is_not_found;
use crate::args::defaults::{self, Key};
use crate::args::job_name::{NameArg, name_dependencies, with_workspace};
use crate::args::scope::{DEFAULT_EXPERIMENT, references_to_clusters, selected_experiment};
use crate::context::Context;
use crate::context_dir::ContextArgs;
use crate::error::Error;
use crate::input::job_file::{ParsedFile, Source};
use crate::input::placeholders;
use crate::output::console::{Console, note, warn};
pub(crate) use applied::{Applied, FieldFlags};
pub(crate) use command_checks::slurm_directives;
pub(crate) use environment::literal;
pub(crate) use job_args::JobArgs;
pub(super) use options::dependency;
pub(crate) use parameters::SweepArgs;
use report::say_retried;
pub(crate) use report::{Then, announce, report_array};
pub(crate) use resources::Priority;
pub(super) use secrets::SecretArgs;
pub(super) use set::refuse_sweep;
pub(crate) use venv::{remark as venv_remark, use_active_venv};

#[derive(Debug, Args)]
#[command(
    after_help = "With --follow, the exit status is 0 if the job succeeded. Otherwise it is the job's exit code, or 1 if the job has none (for \
        example because it was cancelled). For an array, it is the status of the first job that did not succeed. Ctrl-C leaves the job \
        running and exits with 130."
)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    name: NameArg,
    /// Cluster to run on: a name in the job's workspace, or a full resource name. With a list
    /// (a,b), the job starts in the first cluster that has capacity [default: the cluster in the
    /// job file, or as for `trainyard run`]
    #[arg(short, long, value_name = "CLUSTER")]
    cluster: Option<String>,
    /// Job file: JSON, or YAML if the name ends in .yaml or .yml; `-` reads stdin. A file with a
    /// list `jobs` creates a set, and flags then apply to each of its jobs
    #[arg(short = 'f', long = "config-file", value_name = "FILE")]
    file: PathBuf,
    /// Stream the job's output until it finishes. Lines of an array or a set start with their
    /// job
    #[arg(long)]
    follow: bool,
    /// Have the schedulers validate the job, but create nothing
    #[arg(long, conflicts_with = "follow")]
    dry_run: bool,
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    directory: ContextArgs,
    /// Value for <AZURE_BATCHAI_STORAGE_ACCOUNT> in the job file; only matters for bindings of the
    /// form ACCOUNT/SHARE [default: storage]
    #[arg(
        long,
        value_name = "ACCOUNT",
        env = "AZURE_BATCHAI_STORAGE_ACCOUNT",
        hide_env_values = true
    )]
    storage_account_name: Option<String>,
    /// Accepted for compatibility; bindings need no key, and the key is never sent
    #[arg(long, value_name = "KEY", hide = true)]
    storage_account_key: Option<String>,
    #[command(flatten)]
    sweep: SweepArgs,
}

impl CreateArgs {
    fn then(&self) -> Then {
        if self.follow {
            Then::Follow
        } else {
            Then::Return
        }
    }
}

/// The job or array to create.
pub(crate) struct Submission {
    pub(crate) spec: JobSpec,
    pub(crate) sweep: Option<ParameterSweep>,
    pub(crate) with_dependents: bool,
    pub(crate) registry_logins: Vec<RegistryLogin>,
}

pub(crate) enum Created {
    Job(Box<Job>),
    Array(CreateJobArrayResponse),
}

impl Created {
    /// The name of the job or array. It has a number if the `wanted` one was taken.
    pub(crate) fn name(&self, wanted: JobName) -> JobName {
        let name = match self {
            Self::Job(job) => Some(job.name.as_str()),
            Self::Array(array) => array.jobs.first().and_then(|job| sweep_name(job)),
        };
        name.and_then(|name| name.parse().ok()).unwrap_or(wanted)
    }
}

impl Submission {
    /// What the schedulers would refuse, as far as that is known without them.
    pub(crate) fn violations(&self) -> Vec<FieldViolation> {
        match &self.sweep {
            Some(sweep) => check_members(&self.spec, sweep),
            None => validate::draft(&self.spec),
        }
    }

    /// Also prints the schedulers' warnings.
    pub(crate) async fn create(
        &self,
        api: &Api,
        experiment: &ExperimentName,
        id: &str,
        validate_only: bool,
    ) -> Result<Created, tonic::Status> {
        let (parent, job_id) = (experiment.to_string(), id.to_owned());
        let job = Some(Job {
            spec: Some(self.spec.clone()),
            ..Job::default()
        });
        if self.sweep.is_none() {
            let request = CreateJobRequest {
                parent,
                job_id,
                job,
                request_id: new_request_id(),
                validate_only,
                with_dependents: self.with_dependents,
                registry_logins: self.registry_logins.clone(),
                ..Default::default()
            };
            let job = api.create_job(request).await?;
            say_retried(&job.retried_dependents);
            warn(&job.warnings);
            return Ok(Created::Job(Box::new(job)));
        }
        let request = CreateJobArrayRequest {
            parent,
            job_id,
            job,
            sweep: self.sweep.clone(),
            request_id: new_request_id(),
            validate_only,
            with_dependents: self.with_dependents,
            registry_logins: self.registry_logins.clone(),
            ..Default::default()
        };
        let array = api.create_job_array(request).await?;
        warn(&array.warnings);
        Ok(Created::Array(array))
    }
}

pub(super) async fn run(context: &Context, mut args: CreateArgs) -> Result<u8, Error> {
    if args.name.resolve().is_err() {
        let within = &mut args.name.experiment;
        within.experiment = selected_experiment(within)?.or(Some(DEFAULT_EXPERIMENT.to_owned()));
        *within = with_workspace(context, within).await?;
    }
    let name = args.name.resolve()?;
    let mut parsed = Source::read(&args.file)?.parse::<JobSpec>()?;
    if let Some(jobs) = parsed.set() {
        return set::run(context, name, (jobs.to_vec(), parsed), &args).await;
    }
    let mut wanted = complete(&mut parsed, &name, &args)?;
    let api = context.api()?;
    ensure_experiment(&api, &name, &args).await;
    if let Some(remark) = send_context(context, &api, (&name, &mut wanted.spec), &args).await? {
        note(&remark);
    }
    if !args.dry_run {
        wanted.registry_logins = (args.job).registry_logins([&wanted.spec], wanted.sweep.as_ref());
    }
    submit(context, api, name, wanted, &parsed, &args).await
}

/// Creates a missing experiment, as `trainyard run` does. The submission reports what has failed.
async fn ensure_experiment(api: &Api, name: &JobName, args: &CreateArgs) {
    let experiment = name.parent();
    if !args.dry_run
        && api
            .get_experiment(experiment.as_str())
            .await
            .is_err_and(|it| is_not_found(&it))
    {
        let _ = api
            .create_experiment(CreateExperimentRequest {
                parent: experiment.parent().to_string(),
                experiment_id: experiment.id().to_owned(),
                experiment: Some(Default::default()),
                request_id: new_request_id(),
            })
            .await;
    }
}

/// Uploads the job's context, and looks up its dependencies. Returns what to tell the user.
async fn send_context(
    context: &Context,
    api: &Api,
    (name, spec): (&JobName, &mut JobSpec),
    args: &CreateArgs,
) -> Result<Option<String>, Error> {
    let workspace = name.workspace();
    let target = (!args.dry_run).then_some((api, &workspace));
    let secret_files = args.job.secret_files();
    let remark = args.directory.send(spec, &secret_files, target).await?;
    name_dependencies(context, (&args.name.experiment, &name.parent()), spec).await?;
    Ok(remark.map(|remark| format!("trainyard: {remark}")))
}

async fn submit(
    context: &Context,
    api: Api,
    name: JobName,
    wanted: Submission,
    parsed: &ParsedFile<JobSpec>,
    args: &CreateArgs,
) -> Result<u8, Error> {
    let created = wanted
        .create(&api, &name.parent(), name.id(), args.dry_run)
        .await;
    let explain = |status| missing_default(&status).unwrap_or_else(|| parsed.explain(status));
    let created = created.map_err(explain)?;
    let name = created.name(name);
    let job = match created {
        Created::Job(job) => *job,
        Created::Array(array) => {
            return report_array(context, &api, &name, &array, args.then(), args.dry_run).await;
        }
    };
    if args.follow {
        note(&format!("created {name}"));
        let options = Options::whole_job().quiet();
        return Follow::new(api, name, Console::standard(), options)
            .run()
            .await;
    }
    if args.dry_run {
        let text = format!("{name} can be created (dry run: nothing was created)\n");
        context.output().one(&job, |_| text)?;
    } else {
        announce(context, &name, &job)?;
    }
    Ok(0)
}

/// The error if the job names no cluster, and the schedulers could not choose one.
pub(crate) fn missing_default(status: &tonic::Status) -> Option<Error> {
    crate::api::errors::violations(status)
        .into_iter()
        .find(|(field, text)| field == "cluster" && text.starts_with("no cluster is selected"))
        .map(|(_, text)| Error::usage(text))
}

/// Applies the flags to the file's job, fills in its placeholders, and validates it as a scheduler
/// would.
fn complete(
    parsed: &mut ParsedFile<JobSpec>,
    name: &JobName,
    args: &CreateArgs,
) -> Result<Submission, Error> {
    let mut spec = parsed.message().clone();
    for (field, flag) in apply_flags(&mut spec, name, args)? {
        parsed.given_by_flag(field, flag);
    }
    let sweep = parsed.sweep_with(&args.sweep)?;
    let with_dependents = args.job.with_dependents;
    let wanted = Submission {
        spec,
        sweep,
        with_dependents,
        registry_logins: Vec::new(),
    };
    let violations = wanted.violations();
    if !violations.is_empty() {
        return Err(parsed.refusal(violations));
    }
    Ok(wanted)
}

/// Returns the fields that flags have set, each with its flag.
fn apply_flags(
    spec: &mut JobSpec,
    name: &JobName,
    args: &CreateArgs,
) -> Result<Vec<(String, String)>, Error> {
    let account = args.storage_account_name.as_deref();
    placeholders::fill(spec, account);
    let mut given = set_cluster(spec, name, args)?;
    let applied = args.job.add_to(spec, account)?;
    given.extend(applied.given.into_iter().chain(args.directory.add_to(spec)));
    warn(&applied.warnings);
    if let Some(venv) = args.job.active_venv(spec) {
        use_active_venv(spec, &venv);
        note(&format!("trainyard: {}", venv::remark(&venv)));
    }
    let scripts = args.directory.context.as_deref().unwrap_or(Path::new("."));
    warn(slurm_directives(spec, scripts).as_slice());
    warn(command_checks::elastic_without_restarts(spec).as_slice());
    Ok(given)
}

fn set_cluster(
    spec: &mut JobSpec,
    name: &JobName,
    args: &CreateArgs,
) -> Result<Vec<(String, String)>, Error> {
    let mut given = Vec::new();
    if let Some(cluster) = &args.cluster {
        given.extend(
            ["cluster", "clusters"].map(|field| (field.to_owned(), format!("--cluster {cluster}"))),
        );
        set_clusters(spec, references_to_clusters(name, cluster)?);
    } else if spec.clusters.is_empty()
        && spec
            .cluster
            .as_ref()
            .is_none_or(|cluster| cluster.id.is_empty())
    {
        spec.cluster = None;
        if let Some(usual) = defaults::get(Key::Cluster)? {
            given.push(("cluster".to_owned(), format!("the default cluster {usual}")));
            set_clusters(spec, references_to_clusters(name, &usual)?);
        }
    }
    Ok(given)
}

impl ParsedFile<JobSpec> {
    /// Merges the flags into the file's sweep, and records which fields they set. `None` if neither
    /// defines a sweep.
    pub(super) fn sweep_with(
        &mut self,
        flags: &SweepArgs,
    ) -> Result<Option<ParameterSweep>, Error> {
        let Some((sweep, given)) = flags.over(self.sweep())? else {
            return Ok(None);
        };
        for (field, flag) in given {
            self.given_by_flag(format!("{SWEEP}.{field}"), flag);
        }
        Ok(Some(sweep))
    }
}

/// The violations of a sweep, or of its first invalid job.
pub(crate) fn check_members(spec: &JobSpec, sweep: &ParameterSweep) -> Vec<FieldViolation> {
    let undefined = || sweep::undefined_parameter(spec, Some(sweep));
    if let Some(violation) = sweep::fixed_and_swept(spec, sweep).or_else(undefined) {
        return vec![violation];
    }
    let (mut spec, mut sweep) = (spec.clone(), sweep.clone());
    sweep::as_typed(&mut spec, &mut sweep);
    match sweep::expand(&sweep) {
        Err(violations) => violations
            .into_iter()
            .map(|violation| violation.inside(SWEEP))
            .collect(),
        Ok(jobs) => {
            let template = sweep::Template::new(&spec);
            jobs.iter()
                .map(|values| match template.fill(values) {
                    Ok(member) => validate::draft(&member),
                    Err(violation) => vec![violation.inside(SWEEP)],
                })
                .find(|violations| !violations.is_empty())
                .unwrap_or_default()
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use trainyard_proto::v1::ExecutionState;

    use super::*;
    use crate::commands::{Arguments, Noun};
    use crate::tests::{name_of, start_scheduler};

    fn args(line: &str) -> CreateArgs {
        match Arguments::try_parse_from(line.split(' ')).unwrap().noun {
            Noun::Job(super::super::Command::Create(args)) => *args,
            other => panic!("{other:?}"),
        }
    }

    fn completed(text: &str, line: &str) -> Result<Submission, Error> {
        let args = args(line);
        let mut parsed = Source::new("job.json", text.to_owned()).parse::<JobSpec>()?;
        complete(&mut parsed, &args.name.resolve()?, &args)
    }

    fn refused(text: &str, line: &str) -> String {
        match completed(text, line) {
            Err(error) => error.to_string(),
            Ok(_) => panic!("was accepted: {line}"),
        }
    }

    const CUSTOM: &str = r#"{"properties": {"nodeCount": 1, "stdOutErrPathPrefix": "$AZ_BATCHAI_JOB_TEMP_DIR",
        "customToolkitSettings": {"commandLine": "train $PARAM_LR"}}}"#;
    const LINE: &str = "trainyard job create -w w -e e -n j -c c -f job.json";

    #[test]
    fn a_bare_cluster_is_one_of_the_jobs_workspace() {
        let spec = completed(CUSTOM, LINE).unwrap().spec;
        assert_eq!(spec.cluster.unwrap().id, "workspaces/w/clusters/c");
    }

    #[test]
    fn a_full_cluster_name_stays() {
        let line = "trainyard job create -w w -e e -n j -c workspaces/other/clusters/c -f job.json";
        assert_eq!(
            completed(CUSTOM, line).unwrap().spec.cluster.unwrap().id,
            "workspaces/other/clusters/c"
        );
    }

    #[test]
    fn a_validation_error_has_its_line() {
        let text = "{\"properties\": {\n\"nodeCount\": 0,\n\"stdOutErrPathPrefix\": \"$AZ_BATCHAI_JOB_TEMP_DIR\",\n\
                    \"customToolkitSettings\": {\"commandLine\": \"true\"}}}";
        assert!(refused(text, LINE).starts_with("job.json:2:"));
    }

    #[test]
    fn parameters_of_file_and_flags_make_an_array() {
        let sweep = completed(
            CUSTOM,
            &format!("{LINE} --param LR=0.1,0.2 --max-running 1"),
        )
        .unwrap()
        .sweep
        .unwrap();
        assert_eq!(sweep::size(&sweep).unwrap(), 2);
        assert_eq!(sweep.max_running_jobs, 1);
        let in_file = CUSTOM.replace(
            "\"nodeCount\": 1,",
            "\"nodeCount\": 1, \"parameterSweep\": {\"parameters\": [{\"name\": \"LR\", \"values\": [\"1\", \"2\", \"3\"]}]},",
        );
        let sweep = completed(&in_file, LINE).unwrap().sweep.unwrap();
        assert_eq!(sweep::size(&sweep).unwrap(), 3);
    }

    #[test]
    fn a_wrong_parameter_is_named_by_its_flag() {
        let error = refused(CUSTOM, &format!("{LINE} --param lr=1,2"));
        assert!(error.starts_with("error: --param lr: "), "{error}");
    }

    #[test]
    fn a_sweep_without_a_parameter_of_its_command_is_refused() {
        let error = refused(CUSTOM, &format!("{LINE} --param RATE=1,2"));
        assert!(error.contains("nothing defines $PARAM_LR"), "{error}");
    }

    #[test]
    fn flags_override_the_file() {
        let line = format!("{LINE} -N 2 --each-node --gpus 1 --memory 16G --env A=1");
        let spec = completed(CUSTOM, &line).unwrap().spec;
        assert_eq!(spec.node_count, 2);
        assert_eq!(spec.resources_per_node.unwrap().memory_gb, 16);
        assert_eq!(spec.environment_variables[0].name, "A");
        assert!(spec.custom_toolkit_settings.unwrap().each_node);
    }

    #[test]
    fn a_wrong_retry_is_named_by_its_flag() {
        let error = refused(CUSTOM, &format!("{LINE} --max-retries 1000000"));
        assert!(
            error.starts_with("error: --max-retries 1000000: "),
            "{error}"
        );
    }

    async fn submitted(api: Api, line: &str) -> Result<u8, Error> {
        let args = args(line);
        let name = args.name.resolve()?;
        let mut parsed = Source::new("job.json", CUSTOM.to_owned()).parse::<JobSpec>()?;
        let wanted = complete(&mut parsed, &name, &args)?;
        let context = Context::new(crate::args::GlobalArgs::default());
        submit(&context, api, name, wanted, &parsed, &args).await
    }

    #[tokio::test]
    async fn a_dry_run_asks_and_creates_nothing() {
        let (scheduler, api) = start_scheduler().await;
        assert_eq!(
            submitted(api.clone(), &format!("{LINE} --dry-run"))
                .await
                .unwrap(),
            0
        );
        let array = format!("{LINE} --dry-run --param LR=1,2,3");
        assert_eq!(submitted(api, &array).await.unwrap(), 0);
        assert_eq!(scheduler.names(), [""; 0]);
    }

    #[tokio::test]
    async fn an_array_is_followed_to_the_end_of_its_last_job() {
        let (scheduler, api) = start_scheduler().await;
        let line = format!("{LINE} --param LR=1,2 --follow");
        let follow = tokio::spawn(async move { submitted(api, &line).await });
        scheduler.is_watched().await;
        assert_eq!(scheduler.names(), [name_of("j-0"), name_of("j-1")]);
        scheduler.put("j-0", ExecutionState::Succeeded);
        scheduler.put("j-1", ExecutionState::Failed);
        assert_eq!(follow.await.unwrap().unwrap(), 1);
    }

    #[tokio::test]
    async fn a_name_that_is_taken_is_an_error_of_the_scheduler() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("j", ExecutionState::Running);
        let error = submitted(api, LINE).await.unwrap_err();
        assert!(error.to_string().contains("exists already"), "{error}");
        assert_eq!(error.exit_status(), 1);
    }
}
