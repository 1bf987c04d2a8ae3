//! Writes the job file of an existing job, sweep or set, to submit it again.

use std::collections::BTreeMap;

use http::StatusCode;
use serde_json::{Map, Value, json};
use trainyard_http::Calls;
use trainyard_proto::v1::{IfExists, Job, JobSpec, ListJobsRequest};
use trainyard_shared::file::{JOBS, SWEEP, with_short_keys};
use trainyard_shared::job::accessors::{array_of, clusters, split_number};
use trainyard_shared::job::storage::hide_directories;
use trainyard_shared::job::sweep::PREFIX;
use trainyard_shared::text::json::to_json;
use trainyard_shared::text::{duration, yaml};

use super::draft::Draft;
use super::unify::unify;
use crate::data::calls::{self, MOST};
use crate::failure::Failure;
use crate::pages::job_list::search_text::term;
use crate::view::text::{above, ids, last};

/// `is_alone`: only this job of its sweep.
pub(super) async fn draft(calls: &Calls, job: &Job, is_alone: bool) -> Result<Draft, Failure> {
    if job.spec.iter().any(|spec| spec.slurm_settings.is_some()) {
        let text = "The script of a Slurm job is never shown. Submit it again with sbatch.";
        return Err(Failure::new(StatusCode::CONFLICT, text));
    }
    let array = job
        .array
        .as_ref()
        .filter(|it| !is_alone || !it.set.is_empty());
    let (file, name) = match array {
        None => (with_short_keys(fields(job)), last(&job.name)),
        Some(array) => {
            let members = members(calls, job, &array.uid).await?;
            let file = if array.set.is_empty() {
                of_sweep(&members)?
            } else {
                of_set(&members)
            };
            (file, last(array_of(job).unwrap_or_default()))
        }
    };
    // The record of a name that was used before has a number.
    let if_exists = job
        .spec
        .as_ref()
        .map(JobSpec::if_exists)
        .unwrap_or_default();
    let plain = split_number(name).filter(|_| if_exists != IfExists::Unspecified);
    let mut draft = Draft::of_file(&yaml::to_string(&file));
    draft.set("place", &above(&job.name));
    draft.set("name", plain.map_or(name, |(name, _)| name));
    // A continuation would take the files of the last job with this name, which may be another one.
    draft.set("exists", "new");
    Ok(draft)
}

/// The jobs of an array, in its order. A continuation follows the job that it continues.
async fn members(calls: &Calls, job: &Job, uid: &str) -> Result<Vec<Job>, Failure> {
    let mut request = ListJobsRequest {
        parent: job
            .name
            .rsplit_once("/jobs/")
            .unwrap_or_default()
            .0
            .to_owned(),
        filter: term("array", "=", uid),
        page_size: MOST,
        ..ListJobsRequest::default()
    };
    let mut jobs = Vec::new();
    loop {
        let page = calls::jobs(calls, request.clone()).await?;
        jobs.extend(page.jobs);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            jobs.sort_by_key(|job| (index(job), job.sequence));
            return Ok(jobs);
        }
    }
}

fn index(job: &Job) -> u32 {
    job.array.as_ref().map_or(0, |array| array.index)
}

fn fields(job: &Job) -> Map<String, Value> {
    object(to_json(&spec(job)))
}

fn object(value: Value) -> Map<String, Value> {
    serde_json::from_value(value).unwrap_or_default()
}

/// What the user has written, without what the schedulers have added.
fn spec(job: &Job) -> JobSpec {
    let mut spec = job.spec.clone().unwrap_or_default();
    if clusters(&spec).len() > 1 {
        spec.cluster = None;
    }
    // The directories of a set's job depend on its place in the set.
    hide_directories(&mut spec);
    (spec.set_member, spec.if_exists) = (None, 0);
    let shapes = spec.shapes.iter_mut();
    let shapes = shapes.flat_map(|shape| &mut shape.resources_per_node);
    for resources in shapes.chain(&mut spec.resources_per_node) {
        resources.cpus_left_per_gpu = 0;
        resources.memory_gb_left_per_gpu = 0;
        resources.charged_gpus = 0;
    }
    spec
}

fn of_set(members: &[Job]) -> Value {
    let mut entries: Vec<Map<String, Value>> = Vec::new();
    for job in members {
        let member = job.spec.iter().find_map(|it| it.set_member.clone());
        let member = member.unwrap_or_default();
        if entries.last().is_none_or(|it| it["name"] != member.entry) {
            let mut entry = object(json!({"name": member.entry}));
            let flags = [
                ("service", member.service),
                ("restartAlone", member.restart_alone),
            ];
            entry.extend(
                flags
                    .into_iter()
                    .filter(|(_, is_set)| *is_set)
                    .map(|(key, _)| (key.to_owned(), true.into())),
            );
            let limit = member.ready_within.map(|limit| duration::exact(&limit));
            entry.extend(limit.map(|limit| ("readyWithin".to_owned(), limit.into())));
            entry.extend(object(with_short_keys(fields(job))));
            entries.push(entry);
        }
        if let Some((entry, replica)) = entries.last_mut().zip(member.replica) {
            entry.insert("replicas".to_owned(), (replica + 1).into());
        }
    }
    json!({JOBS: entries})
}

/// The newest job of each place, with the code that was uploaded last.
fn of_sweep(members: &[Job]) -> Result<Value, Failure> {
    let newest: BTreeMap<_, _> = members.iter().map(|job| (index(job), job)).collect();
    template(&Vec::from_iter(newest.into_values())).ok_or_else(|| {
        let name = members.first().and_then(array_of).map(ids).unwrap_or_default();
        let text = format!("The jobs of {name} differ in more than their parameters. Submit it again from its job file.");
        Failure::new(StatusCode::CONFLICT, text)
    })
}

fn template(jobs: &[&Job]) -> Option<Value> {
    let newest = jobs.iter().max_by_key(|job| job.sequence)?;
    let (common, array) = (spec(newest), jobs.first()?.array.as_ref()?);
    let (mut files, mut columns) = (Vec::new(), BTreeMap::<String, Vec<String>>::new());
    let swept = |name: &str| name.starts_with(PREFIX);
    for job in jobs {
        let mut spec = spec(job);
        // An update or the queue may have moved single jobs.
        spec.cluster.clone_from(&common.cluster);
        spec.context.clone_from(&common.context);
        for variable in spec
            .environment_variables
            .extract_if(.., |it| swept(&it.name))
        {
            let name = variable.name.strip_prefix(PREFIX)?.to_owned();
            columns.entry(name).or_default().push(variable.value);
        }
        files.push(to_json(&spec));
    }
    if columns.is_empty() || columns.values().any(|values| values.len() != jobs.len()) {
        return None;
    }
    let mut file = object(with_short_keys(object(unify(
        &Vec::from_iter(&files),
        &columns,
    )?)));
    let parameters = columns.iter().map(|(name, values)| {
        // As they were typed: agents remove the backslash.
        json!({"name": name, "values": Vec::from_iter(values.iter().map(|it| it.replace("\\$", "$")))})
    });
    let mut sweep = object(json!({"mode": "list", "parameters": Vec::from_iter(parameters)}));
    for (key, limit) in [
        ("maxRunningJobs", array.max_running_jobs),
        ("maxFailedJobs", array.max_failed_jobs),
    ] {
        sweep.extend((limit > 0).then(|| (key.to_owned(), limit.into())));
    }
    sweep
        .extend((array.cancel_running_jobs).then(|| ("cancelRunningJobs".to_owned(), true.into())));
    file.insert(SWEEP.to_owned(), sweep.into());
    Some(file.into())
}
