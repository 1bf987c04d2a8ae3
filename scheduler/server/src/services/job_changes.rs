//! `JobService.ChangeJobs`: selects jobs, checks the caller's rights for each, and proposes the
//! change in batches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use trainyard_core::access::Need;
use trainyard_core::filter::Kind as FilterKind;
use trainyard_core::{RefusalKind, Reply, SelectedJob, Selection, wrong_state};
use trainyard_proto::v1::{
    ChangeJobsRequest, ChangeJobsResponse, ExecutionState, JobAction, JobChange, JobSpec,
    RetrySecrets, Role, SkippedJobs,
};
use trainyard_shared::job::accessors::{applies_to, spec_with_clusters};
use trainyard_shared::names::{JobName, last_segment};
use trainyard_shared::validate;
use trainyard_store::v1::{ChangeJobs, SecretValues, command::Kind};

use super::fields::{check, jobs_parent, name, required};
use super::new_job::{check_cluster, check_priority, check_retry};
use super::reply::unexpected;
use super::resource::{self, SCAN_BUDGET};
use super::{dependents, retries};
use crate::agents::context_removal::Contexts;
use crate::agents::file_removal::Files;
use crate::auth::{self, Reader};
use crate::context::Context;
use crate::rpc::status;

/// Jobs of one log entry: some tens of kilobytes, and milliseconds to apply.
const BATCH: usize = 1_000;
/// Most names in a request.
pub(super) const MAX_NAMES: usize = 10_000;
/// Most bytes of names in a response: below the 4 MiB that gRPC clients accept by default.
const MAX_NAME_BYTES: usize = 3 << 20;
/// Reasons that a response lists separately.
const MAX_REASONS: usize = 20;

/// Answers the call.
pub(super) async fn run(
    context: &Arc<Context>,
    user: &str,
    request: ChangeJobsRequest,
) -> Result<ChangeJobsResponse, Status> {
    if let Some(first) = request.names.first() {
        auth::audit::set_resource(first, "");
    }
    let change = required("change", request.change.clone())?;
    check(&"change", &validate::job_change(&change))?;
    check_options(&request, change.action())?;
    context.catch_up(&MetadataMap::new()).await?;
    if let Some(request) = &change.request {
        let unknown = context.state().unknown_node(&validate::requested(request));
        check(&"change", unknown.as_slice())?;
    }
    let mut call = Call::new(context, change, &request);
    let revision = call.revision;
    call.select(&request).await?;
    let action = call.change.action();
    let selected: Vec<String> = call.jobs.iter().map(|job| job.name.clone()).collect();
    let only_if = |is_wanted: bool| if is_wanted { &selected[..] } else { &[] };
    let removes = request.remove_contexts && !request.remove_files && action == JobAction::Delete;
    let contexts = Contexts::of(context, only_if(removes)).await;
    let files = Files::of(context, only_if(request.remove_files)).await;
    let mut changed = if request.measure_files {
        selected
    } else {
        call.propose().await?
    };
    let Call {
        skipped,
        is_single,
        change,
        ..
    } = call;
    // As an error, a call without any rights is also recorded in the audit trail.
    let is_error = |status: &Status| is_single || status.code() == Code::PermissionDenied;
    if let Some(status) = skipped
        .first_refusal
        .filter(|it| changed.is_empty() && is_error(it))
    {
        return Err(status);
    }
    let mut warnings = Vec::new();
    if action != JobAction::Delete {
        warnings = never_starts(context, &changed);
    }
    if action == JobAction::Retry {
        warnings.extend(retries::earlier_code(context, &changed));
        let given = request.secrets.as_ref();
        warnings.extend(retries::unused_password(context, &changed, given));
        if request.with_dependents {
            let change = JobChange {
                action: change.action,
                hold: change.hold,
                ..JobChange::default()
            };
            let how = (change, request.secrets.clone());
            let more = dependents::retry(context, user, &changed, how).await;
            warnings.extend(dependents::refusals(&more));
            changed.extend(more.jobs);
        } else {
            warnings.extend(dependents::hint(context, user, &changed));
        }
    }
    let contexts = contexts.remove(context, &changed).await;
    let files = match (request.remove_files, request.measure_files) {
        (false, _) => None,
        (true, true) => Some(files.measure(context).await),
        (true, false) => Some(files.remove(context, &changed).await),
    };
    let mut bytes = 0;
    let fits = |name: &String| {
        bytes += name.len() + 3;
        bytes <= MAX_NAME_BYTES
    };
    Ok(ChangeJobsResponse {
        changed: changed.len() as u64,
        jobs: changed.into_iter().take_while(fits).collect(),
        skipped: skipped.groups.into_values().collect(),
        warnings,
        contexts,
        files,
        revision: if request.measure_files { revision } else { 0 },
    })
}

/// Retries the named jobs. Returns those that were queued, and why the others were not.
pub(super) async fn retry_some(
    context: &Context,
    request: &ChangeJobsRequest,
) -> Result<(Vec<String>, Vec<SkippedJobs>), Status> {
    let mut call = Call::new(
        context,
        required("change", request.change.clone())?,
        request,
    );
    for name in &request.names {
        let job = context.state().select_job(name);
        job.into_iter().for_each(|job| call.add(job));
    }
    let changed = call.propose().await?;
    Ok((changed, call.skipped.groups.into_values().collect()))
}

fn check_options(request: &ChangeJobsRequest, action: JobAction) -> Result<(), Status> {
    let (field, needed) = if request.remove_files && action != JobAction::Delete {
        ("remove_files", "the action delete")
    } else if request.measure_files && !request.remove_files {
        ("measure_files", "remove_files")
    } else if request.secrets.is_some() && action != JobAction::Retry {
        ("secrets", "the action retry")
    } else if request.with_dependents && action != JobAction::Retry {
        ("with_dependents", "the action retry")
    } else {
        return Ok(());
    };
    Err(status::invalid_field(
        field,
        format!("needs {needed}; remove it"),
    ))
}

/// Why the first of the changed jobs can never start, if it is queued. The others are mostly like
/// it.
fn never_starts(context: &Context, changed: &[String]) -> Vec<String> {
    let state = context.state();
    let first = changed.first().and_then(|name| state.job(name));
    let queued = first.filter(|job| job.execution_state() == ExecutionState::Queued && !job.held);
    queued.map(|job| state.warnings(&job)).unwrap_or_default()
}

/// One call in progress.
struct Call<'a> {
    context: &'a Context,
    change: JobChange,
    /// Jobs that are created after this index are not changed.
    revision: u64,
    /// The jobs to change, oldest first.
    jobs: BTreeSet<SelectedJob>,
    skipped: Skipped,
    /// Whether the request names exactly one job.
    is_single: bool,
    removes_files: bool,
    given_secrets: Option<&'a RetrySecrets>,
    /// The values for each job that needs some. Consecutive jobs with equal values share them.
    secrets: BTreeMap<String, Arc<SecretValues>>,
    last_secrets: Option<Arc<SecretValues>>,
}

impl<'a> Call<'a> {
    fn new(context: &'a Context, change: JobChange, request: &'a ChangeJobsRequest) -> Self {
        let revision = match (request.revision, context.state().index()) {
            (0, current) => current,
            (given, current) => given.min(current),
        };
        Self {
            context,
            change,
            revision,
            jobs: BTreeSet::new(),
            skipped: Skipped::default(),
            is_single: request.names.len() == 1,
            removes_files: request.remove_files,
            given_secrets: request.secrets.as_ref(),
            secrets: BTreeMap::new(),
            last_secrets: None,
        }
    }

    async fn select(&mut self, request: &ChangeJobsRequest) -> Result<(), Status> {
        if request.names.is_empty() {
            jobs_parent(&request.parent)?;
            let filter = resource::filter(FilterKind::Job, &request.filter)?;
            let is_any = request.parent.split('/').any(|part| part == "-");
            if !is_any && self.context.state().experiment(&request.parent).is_none() {
                return Err(status::not_found(&request.parent));
            }
            self.add_all(Selection::Matching(&request.parent, &filter))
                .await;
            if self.change.action() == JobAction::Retry {
                self.complete_sets();
            }
            return Ok(());
        }
        if !request.parent.is_empty() || !request.filter.is_empty() {
            return Err(status::invalid_field(
                "names",
                "cannot be combined with parent or filter; omit one of them",
            ));
        }
        if request.names.len() > MAX_NAMES {
            let message =
                format!("at most {MAX_NAMES} are accepted; specify an array, or use a filter");
            return Err(status::invalid_field("names", message));
        }
        for text in BTreeSet::from_iter(&request.names) {
            let job: JobName = name("names", text)?;
            self.add_named(job.as_str()).await;
        }
        Ok(())
    }

    /// A retried job of a set does not start without the jobs that were cancelled with it.
    fn complete_sets(&mut self) {
        let others: Vec<SelectedJob> = {
            let state = self.context.state();
            let sets = self.jobs.iter().filter_map(|job| state.set_of(&job.name));
            let sets = BTreeSet::from_iter(sets);
            sets.iter().flat_map(|set| state.select_set(set)).collect()
        };
        for job in others {
            if applies_to(&self.change, job.state) && !self.jobs.contains(&job) {
                self.add(job);
            }
        }
    }

    async fn add_named(&mut self, name: &str) {
        // First, so that the answer does not reveal which jobs exist.
        if let Err(denied) = auth::require(self.context, Need::Role(Role::Reader), name) {
            return self.skipped.refuse(name, denied);
        }
        let job = self.context.state().select_job(name);
        // Only the set can still cancel such a job.
        let is_waiting = job.as_ref().is_some_and(|job| job.is_provisional)
            && self.change.action() == JobAction::Terminate;
        let set = self.context.state().set_of(name);
        let set = set.filter(|_| is_waiting || is_for_whole_set(&self.change));
        let name = set.as_deref().unwrap_or(name);
        if let Some(job) = job.filter(|_| set.is_none()) {
            self.add(job);
        } else if self.add_all(Selection::Array(name)).await {
            self.is_single = false;
        } else {
            self.skipped.refuse(name, status::not_found(name));
        }
        tokio::task::yield_now().await;
    }

    /// Returns whether any job was selected.
    async fn add_all(&mut self, selection: Selection<'_>) -> bool {
        let reader = Reader::current();
        let (mut next, mut any) = (Some(String::new()), false);
        while let Some(after) = next {
            let mut jobs;
            {
                let state = self.context.state();
                (jobs, next) = state.select_jobs(selection, &after, SCAN_BUDGET);
                if !reader.sees_all(self.context, &state) {
                    jobs.retain(|job| reader.sees(self.context, &state, &job.name));
                }
            }
            any |= !jobs.is_empty();
            // A continuation has taken the place of such a job, unless it belongs to a whole set
            // that the caller has named.
            let is_deletion = self.change.action() == JobAction::Delete;
            let is_of_set = matches!(selection, Selection::Array(name) if !self.context.state().select_set(name).is_empty());
            jobs.retain(|job| is_deletion || is_of_set || !job.is_continued);
            for job in jobs {
                if applies_to(&self.change, job.state) {
                    self.add(job);
                } else {
                    let reason = wrong_state(&job.name, &self.change, job.state);
                    self.skipped.count(&job.name, &reason.message, false);
                }
            }
            tokio::task::yield_now().await;
        }
        any
    }

    fn add(&mut self, job: SelectedJob) {
        match self
            .authorize(&job)
            .and_then(|()| self.add_secrets(&job.name))
        {
            Ok(()) => {
                self.jobs.insert(job);
            }
            Err(denied) => self.skipped.refuse(&job.name, denied),
        }
    }

    fn add_secrets(&mut self, job: &str) -> Result<(), Status> {
        if self.given_secrets.is_none() && self.change.action() == JobAction::Retry {
            return retries::check_kept(self.context, job);
        }
        if let Some(given) = self.given_secrets
            && let Some(values) = retries::secrets_for(self.context, job, given)?
        {
            self.last_secrets.take_if(|last| **last != values);
            let shared = self.last_secrets.get_or_insert_with(|| Arc::new(values));
            self.secrets.insert(job.to_owned(), Arc::clone(shared));
        }
        Ok(())
    }

    fn authorize(&self, job: &SelectedJob) -> Result<(), Status> {
        let change = &self.change;
        let need = match change.action() {
            JobAction::Requeue | JobAction::Signal | JobAction::Terminate => Need::EndJob,
            // The files are removed with the account of the job's user.
            JobAction::Delete if self.removes_files => Need::EnterJob,
            JobAction::Delete => Need::DeleteJob,
            // The owners of a workspace may terminate a running job, so they may also decide when
            // it is terminated.
            JobAction::Update
                if job.state == ExecutionState::Running
                    && change.max_retry_count.is_none()
                    && change.display_name.is_none()
                    && change.comment.is_none()
                    && applies_to(change, job.state) =>
            {
                Need::DeleteJob
            }
            _ => Need::EnterJob,
        };
        auth::require(self.context, need, &job.name)?;
        match change.action() {
            JobAction::Retry => check_retry(self.context, &name("names", &job.name)?),
            JobAction::Update => {
                let spec = JobSpec {
                    scheduling_priority: change.scheduling_priority,
                    ..spec_with_clusters(&change.cluster)
                };
                let job: JobName = name("names", &job.name)?;
                check_priority(self.context, &job, &spec)?;
                check_cluster(self.context, &job.workspace(), &spec)
            }
            _ => Ok(()),
        }
    }

    /// Returns the names of the changed jobs, oldest first.
    async fn propose(&mut self) -> Result<Vec<String>, Status> {
        let jobs = std::mem::take(&mut self.jobs).into_iter();
        let mut names: Vec<String> = jobs.map(|job| job.name).collect();
        // Newest first, so that no selected job starts on the nodes, or after the failure, of one
        // that is stopped before it.
        let stops = matches!(
            self.change.action(),
            JobAction::Terminate | JobAction::Delete
        );
        let mut ordered: Vec<&String> = names.iter().collect();
        if stops {
            ordered.reverse();
        }
        let mut unchanged = BTreeSet::new();
        let experiments = ordered.chunk_by(|one, other| {
            experiment_of(one) == experiment_of(other)
                && self.secrets.get(*one) == self.secrets.get(*other)
        });
        let batches: Vec<&[&String]> = experiments.flat_map(|jobs| jobs.chunks(BATCH)).collect();
        for batch in batches {
            let Some(first) = batch.first() else { continue };
            let values = self.secrets.get(*first);
            let sealed = values.map(|values| self.context.secrets.seal_or_refuse(values));
            let command = Kind::ChangeJobs(ChangeJobs {
                secrets: sealed.transpose()?.unwrap_or_default(),
                experiment: experiment_of(first).to_owned(),
                job_ids: batch
                    .iter()
                    .map(|name| last_segment(name).to_owned())
                    .collect(),
                revision: self.revision,
                change: Some(self.change.clone()),
            });
            let decided = self.context.decide(command).await;
            let decided = decided.map_err(|error| self.context.proposal_status(&error));
            let skipped = match decided? {
                Ok(Reply::Skipped(skipped)) => skipped,
                Ok(other) => return Err(unexpected(&other)),
                Err(refusal) if batch.len() == 1 && refusal.kind != RefusalKind::FeatureLevel => {
                    vec![((*first).clone(), refusal)]
                }
                Err(refusal) => return Err(status::refusal(&refusal)),
            };
            for (name, refusal) in skipped {
                self.skipped.refuse(&name, status::refusal(&refusal));
                unchanged.insert(name);
            }
        }
        names.retain(|name| !unchanged.contains(name));
        Ok(names)
    }
}

fn experiment_of(job: &str) -> &str {
    job.rsplit_once("/jobs/")
        .map_or(job, |(experiment, _)| experiment)
}

/// The jobs that were not changed.
#[derive(Default)]
struct Skipped {
    /// By whether they were refused, and by the reason without the job's name.
    groups: BTreeMap<(bool, String), SkippedJobs>,
    first_refusal: Option<Status>,
}

impl Skipped {
    fn refuse(&mut self, job: &str, status: Status) {
        self.count(job, status.message(), true);
        if self.first_refusal.is_none() {
            auth::audit::set_resource(job, "");
            self.first_refusal = Some(status);
        }
    }

    fn count(&mut self, job: &str, reason: &str, refused: bool) {
        let mut key = (refused, reason.replace(job, ""));
        let overflows = self.groups.len() >= MAX_REASONS && !self.groups.contains_key(&key);
        if overflows {
            key.1.clear();
        }
        let group = self.groups.entry(key).or_insert_with(|| {
            let place = if reason.contains(job) {
                String::new()
            } else {
                format!("{job}: ")
            };
            let various = if overflows {
                "various reasons, such as: "
            } else {
                ""
            };
            SkippedJobs {
                count: 0,
                reason: format!("{various}{place}{reason}"),
                refused,
            }
        });
        group.count += 1;
    }
}

/// The jobs of a set wait and run again only together, and have one priority.
fn is_for_whole_set(change: &JobChange) -> bool {
    use JobAction::{Hold, Release, Retry};
    let only_priority = JobChange {
        action: change.action,
        scheduling_priority: change.scheduling_priority,
        ..JobChange::default()
    };
    matches!(change.action(), Hold | Release | Retry)
        || change.scheduling_priority != 0 && *change == only_priority
}
