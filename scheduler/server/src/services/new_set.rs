//! Turns a request for a job set into the command that is proposed. Each entry is completed and
//! checked like a single job.

use tonic::Status;
use trainyard_proto::v1::{
    CreateJobSetRequest, IfExists, Job, JobContinuation, JobSetEntry, JobSetMember,
};
use trainyard_shared::job::accessors::image_of;
use trainyard_shared::job::image::Reference;
use trainyard_shared::job::set::{self, member_id, replicas, share_settings};
use trainyard_shared::job::storage;
use trainyard_shared::names::JobName;
use trainyard_shared::validate;
use trainyard_store::v1::{CreateJobSet, NewSetJob};

use super::continuation::{self, Earlier};
use super::fields::{check, check_request_id, child};
use super::job_secrets;
use super::new_job::{self, read_file};
use crate::context::Context;
use crate::rpc::status;

/// Returns the command, and the warnings for the caller.
pub(super) async fn prepare(
    context: &Context,
    user: String,
    request: CreateJobSetRequest,
) -> Result<(CreateJobSet, Vec<String>), Status> {
    let parent = new_job::experiment(context, &request.parent)?;
    let is_unnamed = request.job_id.is_empty();
    let name = child(
        "job_id",
        JobName::new(&parent, if is_unnamed { "job" } else { &request.job_id }),
    )?;
    check_request_id(&request.request_id)?;
    let (mut entries, mut warnings) = entries(request.jobs, request.job_file).await?;
    check(&name, &validate::job_set(&entries))?;
    check(&name, &validate::sibling_dependencies(name.id(), &entries))?;
    share_settings(&mut entries);

    let mut specs = entries.iter().flat_map(|entry| &entry.spec);
    let continues = specs.any(|spec| spec.if_exists() == IfExists::Continue);
    continuation::check_with_dependents(request.with_dependents, continues)?;
    let earlier = if continues {
        let found = context.state().set_to_continue(&user, name.as_str());
        found.map_err(|refusal| status::refusal(&refusal))?
    } else {
        Vec::new()
    };
    warnings.extend((continues && earlier.is_empty()).then(|| continuation::nothing_found(&name)));

    let (mut jobs, mut members) = (Vec::new(), Vec::new());
    for (index, entry) in entries.into_iter().enumerate() {
        let mut spec = entry.spec.unwrap_or_default();
        let member = JobSetMember {
            entry: entry.name.clone(),
            service: entry.service,
            restart_alone: entry.restart_alone,
            ready_within: entry.ready_within,
            ..JobSetMember::default()
        };
        spec.set_member = Some(Box::new(member));
        let namesake = earlier
            .iter()
            .find(|job| set::member(job).is_some_and(|it| it.entry == entry.name));
        let namesake = namesake.cloned().map(|job| Earlier::of_set(context, job));
        let target = (&name, &*user, request.validate_only);
        let completed = new_job::complete_job(context, target, &mut spec, (None, namesake)).await;
        let (_, own) =
            completed.map_err(|refused| status::inside(refused, &format!("jobs[{index}]")))?;
        let image = image_of(&spec).and_then(|image| Reference::parse(image).ok());
        let mut logins = request.registry_logins.clone();
        logins.retain(|login| image.iter().any(|it| it.registry() == login.registry));
        let (secrets, warning) = job_secrets::seal(context, &mut spec, &logins)?;
        warnings.extend(
            own.iter()
                .chain(&warning)
                .map(|warning| format!("{}: {warning}", entry.name)),
        );
        for replica in replicas(entry.replicas) {
            let mut spec = spec.clone();
            spec.set_member.get_or_insert_default().replica = replica;
            let id = format!("{}-{}", name.id(), member_id(&entry.name, replica));
            let job = Job {
                name: child("job_id", JobName::new(&parent, &id))?.to_string(),
                spec: Some(spec),
                user: user.clone(),
                ..Job::default()
            };
            members.push((index, job));
        }
        jobs.push(NewSetJob {
            spec: Some(spec),
            secrets,
            replicas: entry.replicas,
        });
    }
    if has_private_output(&jobs) {
        let text = "without a storage, each job of the set has its own $TRAINYARD_OUTPUT; pass \
                    --output-storage to share one";
        warnings.push(text.to_owned());
    }
    let impossible = context.state().impossible_set(&members);
    check(&name, impossible.as_slice())?;
    if !request.validate_only {
        new_job::create_default_experiment(context, &parent).await?;
    }
    let array = earlier.first().and_then(|job| job.array.as_ref());
    let continuation = array.map(|array| JobContinuation {
        uid: array.uid.clone(),
        ..JobContinuation::default()
    });
    let command = CreateJobSet {
        job: Some(Job {
            held: request.hold,
            continuation: continuation.map(Box::new),
            ..new_job::submitted(context, &name, user)
        }),
        jobs,
        request_id: request.request_id,
        append_number: request.append_number || is_unnamed,
    };
    Ok((command, warnings))
}

/// Whether a job's output directory is on its node, where the other jobs cannot see it.
fn has_private_output(jobs: &[NewSetJob]) -> bool {
    let mut specs = jobs.iter().flat_map(|job| job.spec.clone());
    specs.any(|spec| {
        let spec = storage::expand(spec, None);
        storage::directory(&spec, storage::OUTPUT)
            .is_some_and(|output| storage::is_on_node(&output.path_prefix))
    })
}

async fn entries(
    mut given: Vec<JobSetEntry>,
    file: String,
) -> Result<(Vec<JobSetEntry>, Vec<String>), Status> {
    if file.is_empty() {
        for spec in given.iter_mut().flat_map(|entry| &mut entry.spec) {
            spec.node_count = spec.node_count.max(1);
        }
        return Ok((given, Vec::new()));
    }
    if !given.is_empty() {
        let text = "cannot be combined with jobs; omit one of them";
        return Err(status::invalid_field("job_file", text));
    }
    let file = read_file("job_file".to_owned(), file).await?;
    if file.spec.is_some() {
        return Err(status::invalid_field(
            "job_file",
            "has no list `jobs`; call CreateJob",
        ));
    }
    Ok((file.jobs, file.warnings))
}
