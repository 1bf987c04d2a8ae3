//! What `sbatch`, `srun` and `salloc` share: the options of a job, their translation, and its
//! submission.

mod aliases;
mod dependencies;
pub(crate) mod environment;
mod limits;
mod new_job;
mod options;
mod shape;
pub(crate) mod spec;
mod step_defaults;
mod table;
pub(crate) mod update;

use nix::sys::stat::{Mode, umask};
use tonic::{Code, Status};
use tonic_types::StatusExt;
use trainyard_grpc::experiment_service_client::ExperimentServiceClient;
use trainyard_proto::v1::{
    CreateExperimentRequest, Experiment, ParameterSweep, SlurmSettings, StepContainer, SweepMode,
};

pub(crate) use limits::Propagate;
pub(crate) use options::{JobOptions, Memory};
pub(crate) use table::{FILE_OPTIONS, OPTIONS};

use crate::error::Error;
use crate::partitions::Target;
use crate::site::Site;
use crate::{container, jobs, output};
use new_job::NewJob;

/// The experiment of these jobs in every workspace.
const EXPERIMENT: &str = "slurm";

/// What a job runs.
#[derive(Debug, Default)]
pub(crate) struct Payload {
    /// The name of the job unless `--job-name` is given.
    pub(crate) default_name: String,
    /// The script or `allocation`, the command and the container. The rest is filled in.
    pub(crate) settings: SlurmSettings,
    /// Whether the job is only checked.
    pub(crate) test_only: bool,
    /// The components of a heterogeneous job after the first.
    pub(crate) others: Vec<Component>,
    /// The image of the step for which `srun` requests the job.
    pub(crate) step_image: String,
}

/// What one component of a job requests.
#[derive(Debug)]
pub(crate) struct Component {
    pub(crate) options: JobOptions,
    pub(crate) container: Option<StepContainer>,
}

#[derive(Debug)]
pub(crate) struct Submitted {
    /// Of the job, or of the array or set.
    pub(crate) number: u32,
    /// Resource names.
    pub(crate) jobs: Vec<String>,
}

/// The current directory as text.
pub(crate) fn current_directory() -> Result<String, Error> {
    let directory = std::env::current_dir()
        .map_err(|error| Error::failure(format!("cannot find the current directory: {error}")))?;
    let text = directory.into_os_string().into_string();
    text.map_err(|_| Error::failure("the path of the current directory is not UTF-8 text; submit the job from another directory"))
}

pub(crate) fn current_umask() -> u32 {
    let mask = umask(Mode::S_IRWXG | Mode::S_IRWXO);
    umask(mask);
    mask.bits()
}

/// Creates a job with the caller's environment.
pub(crate) async fn submit(
    site: &Site,
    options: &JobOptions,
    mut payload: Payload,
) -> Result<Submitted, Error> {
    payload.settings.environment = environment::for_job(&options.export, std::env::vars_os());
    submit_with_environment(site, options, payload).await
}

/// Creates a job with the environment that the payload has, and prints the warnings.
pub(crate) async fn submit_with_environment(
    site: &Site,
    options: &JobOptions,
    payload: Payload,
) -> Result<Submitted, Error> {
    let all = || {
        [options]
            .into_iter()
            .chain(payload.others.iter().map(|it| &it.options))
    };
    if !payload.others.is_empty() && all().any(|options| options.array.is_some()) {
        return Err(Error::failure(
            "a heterogeneous job cannot be an array; submit one job for each index",
        ));
    }
    let (name, command) = (&payload.default_name, payload.settings.command.clone());
    let of_others = payload.others.iter().flat_map(|it| &it.container);
    let containers = payload.settings.container.iter().chain(of_others);
    let sends_logins = !payload.test_only && all().all(|options| !options.no_registry_login);
    let registry_logins = container::logins(containers.filter(|_| sends_logins), options.quiet);
    let mut job = prepare(site, options, name, payload.settings).await?;
    (job.registry_logins, job.step_image) = (registry_logins, payload.step_image);
    for other in &payload.others {
        let settings = SlurmSettings {
            steps_only: true,
            command: command.clone(),
            container: other.container.clone(),
            ..SlurmSettings::default()
        };
        job.add(prepare(site, &other.options, name, settings).await?)?;
    }
    let hold = all().any(|options| options.hold);
    let mut has_experiment = false;
    loop {
        match job.create(site, hold, payload.test_only).await {
            Ok(submitted) => return Ok(submitted),
            Err(status) if status.code() == Code::NotFound && !has_experiment => {
                create_experiment(site, &job.workspace).await?;
                has_experiment = true;
            }
            Err(status) => match refused_mail(&status).filter(|_| job.remove_mail()) {
                Some(reason) => output::warn(format!("--mail-type is ignored: {reason}")),
                None => return Err(refusal(&status)),
            },
        }
    }
}

/// Translates the options of a job, or of one component.
async fn prepare(
    site: &Site,
    options: &JobOptions,
    default_name: &str,
    settings: SlurmSettings,
) -> Result<NewJob, Error> {
    for path in [&options.output, &options.error].into_iter().flatten() {
        refuse_unexpanded(path)?;
    }
    let mut wanted = spec::wanted(options)?;
    let partitions = site.partitions().await?;
    let constraint = aliases::constraint(options, &partitions.config)?;
    wanted.constraint = constraint.as_deref();
    let mut target = partitions.resolve(&wanted)?;
    if may_lack_nodes(options, &target) && site.have_fixed_nodes(&target.clusters).await {
        target = site.partitions_with_nodes().await?.resolve(&wanted)?;
    }
    let mut settings = SlurmSettings {
        submit_directory: current_directory()?,
        submit_host: nix::unistd::gethostname()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        ..settings
    };
    // The agent applies it to the script and its output files, and removes the variable.
    settings
        .environment
        .push(format!("SLURM_UMASK={:04o}", current_umask()).into_bytes());
    let limits = options.propagate.clone().unwrap_or_default();
    settings.environment.extend(limits.variables());
    let mut warnings = Vec::new();
    let mut spec = spec::build(options, &target, default_name, settings, &mut warnings)?;
    warnings.into_iter().for_each(output::warn);
    if let Some(bind) = &options.gpu_bind {
        step_defaults::fit_binding(&mut spec, bind)?;
    }
    step_defaults::add(&mut spec, &target.default_mpi);
    let found = jobs::find(site, &options.dependencies.ids()).await?;
    let indexes = options.array.as_ref().map(|array| &array.indexes);
    let parameters;
    (spec.depends_on, parameters) = options.dependencies.resolve_new(&found, indexes)?;
    Ok(NewJob {
        workspace: target.workspace,
        spec,
        sweep: options.array.as_ref().map(|array| ParameterSweep {
            max_running_jobs: array.max_running,
            mode: SweepMode::List.into(),
            parameters,
            ..ParameterSweep::default()
        }),
        others: Vec::new(),
        registry_logins: Vec::new(),
        step_image: String::new(),
    })
}

/// Whether it matters how many nodes suit the job. The list of nodes can be long, so other jobs do
/// without it.
fn may_lack_nodes(options: &JobOptions, target: &Target) -> bool {
    let may_need_several = options.nodes.is_some_and(|(min, _)| min > 1)
        || options.tasks > Some(1)
        || options.gpus.is_some();
    let is_selective =
        target.shapes.len() > 1 || !target.labels.is_empty() || !target.gpu_models.is_empty();
    !options.exclude.is_empty()
        || is_selective && (may_need_several || !options.node_list.is_empty())
}

/// The node creates a missing directory, and one that is literally named `~` or `$HOME` is
/// dangerous to remove.
pub(crate) fn refuse_unexpanded(path: &str) -> Result<(), Error> {
    let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
    let is_unexpanded = directory
        .split('/')
        .any(|part| part.starts_with(['~', '$']));
    if is_unexpanded && !std::path::Path::new(directory).is_dir() {
        return Err(Error::failure(format!(
            "the directory of {path} does not exist, and ~ and $VARIABLE are not expanded there; write the full path, or %u for the user name"
        )));
    }
    Ok(())
}

/// The schedulers' refusal, with options in place of the fields that they set.
fn refusal(status: &Status) -> Error {
    const OPTION_OF_FIELD: [(&str, &str); 11] = [
        ("slurmSettings.container.image", "--container-image"),
        ("step_image", "--container-image"),
        ("nodeSelector.nodes", "--nodelist"),
        ("nodeSelector.excludeNodes", "--exclude"),
        ("nodeSelector.labels", "--constraint"),
        ("constraints.maxWallClockTime", "--time"),
        ("constraints.beginTime", "--begin"),
        ("displayName", "--job-name"),
        ("comment", "--comment"),
        ("dependsOn", "--dependency"),
        ("schedulingPriority", "--qos"),
    ];
    let (field, problem) = status.message().split_once(": ").unwrap_or_default();
    let in_set = field
        .strip_prefix("jobs[")
        .and_then(|rest| rest.split_once("]."));
    let (place, field) = in_set.map_or((String::new(), field), |(offset, field)| {
        (format!("component {offset}"), field)
    });
    let field = field.split('[').next().unwrap_or_default();
    match OPTION_OF_FIELD.iter().find(|(known, _)| *known == field) {
        Some((_, option)) => Error::failure(format!("{option}: {problem}")).at(&place),
        None => Error::failure(status.message()),
    }
}

/// Why the schedulers refused the job's notifications. That alone must not keep a script from
/// running.
fn refused_mail(status: &Status) -> Option<String> {
    let mut violations = status
        .get_details_bad_request()?
        .field_violations
        .into_iter();
    let violation = violations.find(|violation| violation.field.contains("notifications"))?;
    Some(violation.description.replace("--notify-to", "--mail-user"))
}

/// Another submission may create it at the same time.
async fn create_experiment(site: &Site, workspace: &str) -> Result<(), Status> {
    let call = site.client.unary(|channel| {
        let request = CreateExperimentRequest {
            parent: workspace.to_owned(),
            experiment_id: EXPERIMENT.to_owned(),
            experiment: Some(Experiment::default()),
            request_id: String::new(),
        };
        async move {
            ExperimentServiceClient::new(channel)
                .create_experiment(request)
                .await
        }
    });
    match call.await {
        Err(status) if status.code() != Code::AlreadyExists => Err(status),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_refusal_names_the_option() {
        let shown =
            |message: &str| super::refusal(&tonic::Status::invalid_argument(message)).message;
        assert_eq!(
            shown("nodeSelector.nodes[0]: no such node"),
            "--nodelist: no such node"
        );
        assert_eq!(
            shown("jobs[1].comment: too long"),
            "component 1: --comment: too long"
        );
        assert_eq!(shown("quota: reached"), "quota: reached");
    }
}
