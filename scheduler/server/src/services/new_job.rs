//! Turns a request for a job or an array into the job that is proposed: reads its file, fills in
//! the defaults, checks it, and seals its secrets.

use tokio::sync::Semaphore;
use tonic::Status;
use trainyard_core::access::Need;
use trainyard_proto::v1::{
    CreateJobArrayRequest, Experiment, IfExists, Job, JobContinuation, JobFile, JobSpec,
    ParameterSweep, Role, SchedulingPriority,
};
use trainyard_shared::file::{self, Format};
use trainyard_shared::job::accessors::clusters;
use trainyard_shared::job::gpu_sharing::WantedGpus;
use trainyard_shared::job::hardware::is_selective;
use trainyard_shared::job::inherited::is_inherited;
use trainyard_shared::job::{expansion, inputs, storage, sweep, trial};
use trainyard_shared::names::{ClusterName, ExperimentName, JobName, WorkspaceName};
use trainyard_shared::validate;
use trainyard_store::v1::{CreateExperiment, command::Kind};

use super::continuation::{self, Earlier};
use super::fields::{check, check_request_id, child, name, required};
use super::job_secrets;
use crate::agents::images;
use crate::agents::storage::write_problem;
use crate::auth;
use crate::context::{Context, current_request, new_uid};
use crate::rpc::status;

/// The default experiment.
const EXPERIMENT: &str = "runs";
/// Different images of one sweep that the nodes are asked about.
const IMAGES_CHECKED: usize = 8;

/// What the command of the log needs, and the warnings for the caller.
pub(super) struct NewJob {
    pub(super) job: Job,
    pub(super) sweep: Option<ParameterSweep>,
    pub(super) secrets: Vec<u8>,
    pub(super) append_number: bool,
    pub(super) warnings: Vec<String>,
}

/// The request for a single job has the same fields, with the image of its steps for the sweep.
pub(super) async fn prepare(
    context: &Context,
    user: String,
    (request, step_image): (CreateJobArrayRequest, &str),
) -> Result<NewJob, Status> {
    let parent = experiment(context, &request.parent)?;
    let is_unnamed = request.job_id.is_empty();
    let id = if is_unnamed { "job" } else { &request.job_id };
    let name = child("job_id", JobName::new(&parent, id))?;
    check_request_id(&request.request_id)?;
    let file = match request.job.and_then(|job| job.spec) {
        None if !request.job_file.is_empty() => {
            read_file("job_file".to_owned(), request.job_file).await?
        }
        _ if !request.job_file.is_empty() => {
            return Err(status::invalid_field(
                "job_file",
                "cannot be combined with job; omit one of them",
            ));
        }
        spec => JobFile {
            spec: spec.map(|spec| JobSpec {
                node_count: spec.node_count.max(1),
                ..spec
            }),
            ..JobFile::default()
        },
    };
    if !file.jobs.is_empty() {
        return Err(status::invalid_field(
            "job_file",
            "describes a set; call CreateJobSet",
        ));
    }
    let mut spec = required("job.spec", file.spec)?;
    let (mut sweep, mut warnings) = (request.sweep.or(file.sweep), file.warnings);
    spec.set_member = None;
    let earlier = Earlier::find(context, (&name, &user), &spec, sweep.is_some())?;
    let continues = spec.if_exists() == IfExists::Continue;
    continuation::check_with_dependents(request.with_dependents, continues)?;
    warnings.extend((continues && earlier.is_none()).then(|| continuation::nothing_found(&name)));
    if continues && trial::is_requested(&spec) {
        warnings.push("a job with --continue gets no trial, and waits for its turn".to_owned());
    }
    let target = (&name, &*user, request.validate_only);
    let (continuation, more) =
        complete_job(context, target, &mut spec, (sweep.as_mut(), earlier)).await?;
    warnings.extend(more);
    if !step_image.is_empty() {
        check_image(context, &name, &spec, ("step_image", step_image)).await?;
    }
    if !request.validate_only {
        create_default_experiment(context, &parent).await?;
    }
    let (secrets, more) = job_secrets::seal(context, &mut spec, &request.registry_logins)?;
    warnings.extend(more);
    Ok(NewJob {
        secrets,
        job: Job {
            spec: Some(spec),
            held: request.hold,
            continuation,
            ..submitted(context, &name, user)
        },
        sweep,
        append_number: request.append_number || is_unnamed,
        warnings,
    })
}

/// What a new job, array or set has from its caller.
pub(super) fn submitted(context: &Context, name: &JobName, user: String) -> Job {
    Job {
        name: name.to_string(),
        uid: new_uid(),
        user,
        only_workspace: auth::caller().is_some_and(|caller| context.state().limits_jobs(&caller)),
        ..Job::default()
    }
}

/// Applies all defaults and checks to a job. Returns what it continues, and warnings.
pub(super) async fn complete_job(
    context: &Context,
    (name, user, validate_only): (&JobName, &str, bool),
    spec: &mut JobSpec,
    (mut sweep, earlier): (Option<&mut ParameterSweep>, Option<Earlier>),
) -> Result<(Option<Box<JobContinuation>>, Vec<String>), Status> {
    spec.caller_environment
        .retain(|entry| entry.split('=').next().is_some_and(is_inherited));
    let mut warnings = Vec::from_iter(earlier.iter().flat_map(|it| it.complete(spec)));
    job_secrets::check_values(spec)?;
    let has_default_output = storage::has_default_output(spec);
    sweep::resolve_variables(spec, sweep.as_deref());
    warnings.extend(complete(context, name, spec, sweep.as_deref())?);
    let undefined = sweep::undefined_parameter(spec, sweep.as_deref());
    let undefined = undefined.or_else(|| inputs::missing_dependency(spec));
    check(name, undefined.as_slice())?;
    let continuation = earlier.map(|earlier| earlier.check(spec)).transpose()?;
    warnings.extend(dependencies_of_others(
        context,
        (&name.experiment(), user),
        spec,
    ));
    if let Some(sweep) = &mut sweep {
        // Before the command is made: what is applied from the log never changes.
        sweep::as_typed(spec, sweep);
        check(name, &validate::array_members(spec, sweep))?;
    }
    check_hardware(context, name, spec, sweep.as_deref())?;
    let field = match spec.slurm_settings {
        Some(_) => "slurmSettings.container.image",
        None => "containerSettings.imageSourceRegistry.image",
    };
    for image in sweep::images(spec, sweep.as_deref())
        .iter()
        .take(IMAGES_CHECKED)
    {
        check_image(context, name, spec, (field, image)).await?;
    }
    super::notifications::complete(context, user, spec)?;
    if !validate_only {
        warnings.extend(check_output(context, name, user, spec, has_default_output).await?);
    }
    Ok((continuation, warnings))
}

/// Fills in the job's clusters and storage, and checks it. Returns warnings.
pub(super) fn complete(
    context: &Context,
    name: &JobName,
    spec: &mut JobSpec,
    sweep: Option<&ParameterSweep>,
) -> Result<Vec<String>, Status> {
    let (parent, mut warnings) = (name.workspace(), Vec::new());
    storage::hide_directories(spec);
    expansion::append(spec);
    let needs_cluster = spec.cluster.is_none() && spec.clusters.is_empty();
    // Other jobs must not wait for the state.
    if needs_cluster || storage::has_default_output(spec) || storage::names_storage(spec) {
        check(name, &validate::draft(spec))?;
        let state = context.state();
        let workspace = state
            .workspace(parent.as_str())
            .ok_or_else(|| status::not_found(parent.as_str()))?;
        if needs_cluster {
            let suits = |spec: &JobSpec| state.unmet_hardware(&parent, spec, sweep).is_none();
            check(
                name,
                state
                    .choose_clusters(parent.as_str(), spec, suits)
                    .err()
                    .as_slice(),
            )?;
        }
        let jobs = sweep.and_then(|sweep| sweep::size(sweep).ok());
        match state.choose_storage(workspace, spec, jobs.unwrap_or(1).into()) {
            Ok(found) => warnings = found,
            Err(violation) => check(name, &[violation])?,
        }
    }
    check(name, &validate::job(spec))?;
    check_cluster(context, &parent, spec)?;
    check_priority(context, name, spec)?;
    if spec.segment > 1 && context.state().is_one_domain(&parent, spec) {
        spec.segment = 0;
        warnings.push(
            "the segment size has no effect, because no node of the cluster has a `topology`"
                .to_owned(),
        );
    }
    Ok(warnings)
}

/// Warns of a short name in `dependsOn` that refers to another user's job. In an experiment that
/// a team shares, the user may have meant a job that they have not submitted yet.
fn dependencies_of_others(
    context: &Context,
    (experiment, user): (&ExperimentName, &str),
    spec: &JobSpec,
) -> Vec<String> {
    let ids = spec
        .depends_on
        .iter()
        .flat_map(|dependency| &dependency.job);
    let short = ids.map(|job| &job.id).filter(|id| !id.contains('/'));
    let warning = |id: &String| {
        let owner = context
            .state()
            .other_user_meant(user, &format!("{experiment}/jobs/{id}"))?;
        Some(format!(
            "the dependency {id} is a job of {owner}, because you have none with that name"
        ))
    };
    short.filter_map(warning).collect()
}

/// Parses one file at a time, so that the reader's budget bounds the scheduler's memory.
pub(super) async fn read_file(name: String, text: String) -> Result<JobFile, Status> {
    static READER: Semaphore = Semaphore::const_new(1);
    let turn = READER.acquire().await;
    let read = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        file::read::<JobSpec>(&name, &text, Format::guess(&name, &text))
    });
    let parsed = read
        .await
        .map_err(|_| status::stopping())?
        .map_err(|refused| {
            let hint = refused
                .warnings
                .first()
                .map(|warning| format!("\n{warning}"));
            Status::invalid_argument(format!("{refused}{}", hint.unwrap_or_default()))
        })?;
    Ok(JobFile {
        spec: parsed.set.is_none().then_some(parsed.message),
        jobs: parsed.set.unwrap_or_default(),
        sweep: parsed.sweep,
        warnings: parsed.warnings.iter().map(ToString::to_string).collect(),
    })
}

pub(super) fn experiment(context: &Context, parent: &str) -> Result<ExperimentName, Status> {
    let workspace: WorkspaceName = if parent.is_empty() {
        // This leaves out the workspace of node tests.
        let listed = context.state().workspaces("", usize::MAX);
        let mut names: Vec<String> = listed.into_iter().map(|it| it.name).collect();
        names.retain(|name| auth::require(context, Need::Role(Role::Contributor), name).is_ok());
        let [only] = &names[..] else {
            let text = format!(
                "required, because you are a contributor in {} workspaces; write workspaces/NAME",
                names.len()
            );
            return Err(status::invalid_field("parent", text));
        };
        name("parent", only)?
    } else if let Ok(workspace) = parent.parse() {
        workspace
    } else {
        return name("parent", parent);
    };
    child("parent", ExperimentName::new(&workspace, EXPERIMENT))
}

pub(super) async fn create_default_experiment(
    context: &Context,
    name: &ExperimentName,
) -> Result<(), Status> {
    // Other jobs must not wait for the state.
    if name.id() == EXPERIMENT && context.state().experiment(name.as_str()).is_none() {
        let experiment = Experiment {
            name: name.to_string(),
            uid: new_uid(),
            ..Experiment::default()
        };
        let command = Kind::CreateExperiment(CreateExperiment {
            experiment: Some(experiment),
            request_id: String::new(),
        });
        // The request's ID belongs to the job.
        current_request::ID
            .scope(None, context.propose(command))
            .await?;
    }
    Ok(())
}

/// Refuses an output storage that the user cannot write to. If it is only the default, the output
/// stays on the node, and this returns a warning.
async fn check_output(
    context: &Context,
    name: &JobName,
    user: &str,
    spec: &mut JobSpec,
    is_default: bool,
) -> Result<Option<String>, Status> {
    // The upload of a context has tested its storage.
    let tested = spec.context.as_ref().map_or("", |context| &context.storage);
    let chosen = spec.output_storage.clone();
    if ["", storage::NONE, tested].contains(&&*chosen)
        || storage::directory(spec, storage::OUTPUT).is_some()
    {
        return Ok(None);
    }
    let Some(why) = write_problem(context, name.workspace().as_str(), &chosen, user).await else {
        return Ok(None);
    };
    if !is_default {
        let text = format!("cannot write to {chosen}: {why}; choose another storage, or `none`");
        return Err(status::invalid_field("outputStorage", text));
    }
    storage::NONE.clone_into(&mut spec.output_storage);
    Ok(Some(format!(
        "cannot write to the storage {chosen} ({why}), so the job's files and logs are kept only on the node and are deleted \
         when the node needs the space; choose another storage with --output-storage"
    )))
}

/// Refuses an image that all nodes which could run the job refuse.
async fn check_image(
    context: &Context,
    name: &JobName,
    spec: &JobSpec,
    (field, image): (&str, &str),
) -> Result<(), Status> {
    let refusal = images::refusal(context, &name.workspace(), spec, image).await;
    check(
        name,
        refusal
            .map(|why| validate::violation(field, why))
            .as_slice(),
    )
}

/// Refuses a job whose hardware requirements none of its clusters can meet.
fn check_hardware(
    context: &Context,
    name: &JobName,
    spec: &JobSpec,
    sweep: Option<&ParameterSweep>,
) -> Result<(), Status> {
    // Other jobs must not wait for the state.
    if !is_selective(spec) && !WantedGpus::of(spec).is_several() && spec.slurm_settings.is_none() {
        return Ok(());
    }
    let unmet = context
        .state()
        .unmet_hardware(&name.workspace(), spec, sweep);
    check(name, unmet.as_slice())
}

/// Sending a job to the cluster of another workspace needs a role there as well, unless the cluster
/// is shared with the job's workspace.
pub(super) fn check_cluster(
    context: &Context,
    workspace: &WorkspaceName,
    spec: &JobSpec,
) -> Result<(), Status> {
    // What names no cluster is refused later, with the reason.
    clusters(spec)
        .iter()
        .try_for_each(|named| match ClusterName::resolve(workspace, &named.id) {
            Ok(cluster) if cluster.workspace() != *workspace => {
                if context
                    .state()
                    .is_shared_with(cluster.as_str(), workspace.as_str())
                {
                    return Ok(());
                }
                auth::require(context, Need::Role(Role::Contributor), cluster.as_str())
            }
            _ => Ok(()),
        })
}

/// Refuses a priority above the caller's maximum. Operators have none.
pub(super) fn check_priority(
    context: &Context,
    name: &JobName,
    spec: &JobSpec,
) -> Result<(), Status> {
    let priority = spec.scheduling_priority();
    let Some(caller) = auth::caller().filter(|_| priority == SchedulingPriority::High) else {
        return Ok(());
    };
    if auth::require(context, Need::Role(Role::Operator), "").is_ok() {
        return Ok(());
    }
    let checked = context
        .state()
        .check_priority(name.as_str(), &caller.user, priority);
    checked.map_err(|refusal| status::refusal(&refusal))
}

/// Checks that the caller may use what a job asks for, as at its creation. Shared by `RetryJob` and
/// `ChangeJobs`.
pub(super) fn check_retry(context: &Context, name: &JobName) -> Result<(), Status> {
    let spec = context.job(name.as_str()).and_then(|job| job.spec);
    let spec = spec.unwrap_or_default();
    check_priority(context, name, &spec)?;
    check_cluster(context, &name.workspace(), &spec)
}
