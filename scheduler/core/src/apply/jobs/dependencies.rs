//! Dependencies between jobs: what a job waits for, and what happens to it when a dependency
//! finishes.
//!
//! A dependency counts by its result, even if it is deleted afterwards, because its dependents are
//! updated when it finishes. A name in `waiting_for` therefore always refers to an unfinished job,
//! never to a later job of the same name.

use std::collections::BTreeSet;

use trainyard_proto::v1::{
    BatchAiError, DependencyCondition, ExecutionState, Job, JobDependency, JobSpec, ResourceId,
};
use trainyard_shared::job::accessors::{detail, has_ended, is_provisional};
use trainyard_shared::job::trial;
use trainyard_shared::names::JobName;
use trainyard_shared::validate::{FieldViolation, violation};

use crate::apply::context::{Context, fail_unstarted};
use crate::model::levels::Feature;
use crate::model::stops;
use crate::state::State;
use crate::state::index::set_member;

/// Detail of `DependencyFailed` that is present if the job depended on a failure.
pub(in crate::apply) const CONDITION: &str = "condition";

/// What a new job waits for.
pub(in crate::apply) enum Waits {
    /// These jobs; none: it can start.
    For(Vec<String>),
    /// One of them has already ended with the wrong result.
    InVain(BatchAiError),
}

impl State {
    /// Fills in full names and checks that the jobs exist.
    pub(in crate::apply) fn resolve_dependencies(
        &self,
        context: &Context,
        (job, user): (&JobName, &str),
        dependencies: &mut [JobDependency],
    ) -> Vec<FieldViolation> {
        let mut violations = Vec::new();
        let mut seen = BTreeSet::new();
        for (i, dependency) in dependencies.iter_mut().enumerate() {
            let id = dependency.job.as_ref().map_or("", |r| r.id.as_str());
            let checked = dependency_name(job, id).and_then(|name| {
                let is_short = !id.contains('/') && self.level.has(Feature::CONTINUATION);
                let meant = is_short.then(|| {
                    let mut known = context.names.borrow_mut();
                    let meant = known.entry(name.clone());
                    meant.or_insert_with(|| self.name_meant(user, &name)).clone()
                });
                let name = match meant {
                    Some(Some(meant)) => meant,
                    Some(None) => self.outdated_name(user, &name).map_or(Ok(name), Err)?,
                    None => name,
                };
                let name = self.current_dependency(name)?;
                let is_array = self.level.has(Feature::DEPENDENCY_KINDS)
                    && (dependency.array || !self.jobs.contains(&name))
                    && self.array_summary(context, &name).exists();
                if is_array {
                    self.check_array_dependency(context, job, &name, dependency.condition())?;
                }
                if !is_array && (dependency.array || !self.jobs.contains(&name)) {
                    Err(format!(
                        "{name} does not exist; create it first, or check the name with `trainyard job list`"
                    ))
                } else if !seen.insert(name.clone()) {
                    Err(format!("{name} is listed twice; list it only once"))
                } else {
                    Ok((name, is_array))
                }
            });
            match checked {
                Ok((id, is_array)) => {
                    dependency.job = Some(ResourceId { id });
                    dependency.array = is_array;
                }
                Err(message) => {
                    violations.push(violation(format!("dependsOn[{i}].job.id"), message))
                }
            }
        }
        violations
    }

    /// A dependency on a job that was continued is one on the job that has its files now.
    fn current_dependency(&self, name: String) -> Result<String, String> {
        if !self.level.has(Feature::SUCCESSORS) {
            return Ok(name);
        }
        let name = self.current_name(&name).unwrap_or(name);
        let set = self.indexes.sets.jobs(&name).next();
        let job = self.jobs.lean(set.map_or(&*name, |first| first));
        match job.and_then(|job| self.lost_files(&job)) {
            Some(why) => Err(format!(
                "{why}; continue it again, or depend on another job"
            )),
            None => Ok(name),
        }
    }

    /// Whether the job has finished, and nothing can undo its result but a user.
    pub(in crate::apply) fn has_result(&self, job: &Job) -> bool {
        has_ended(job) && !(self.level.has(Feature::FINAL_RESULTS) && is_provisional(job))
    }

    /// What is left to wait for of dependencies with full names.
    pub(in crate::apply) fn wait_for(
        &self,
        context: &Context,
        dependencies: &[JobDependency],
    ) -> Waits {
        let mut waiting = Vec::new();
        for dependency in dependencies {
            let name = dependency.job.as_ref().map_or("", |r| r.id.as_str());
            if dependency.array {
                match self
                    .array_summary(context, name)
                    .waits(name, dependency.condition())
                {
                    Waits::For(entry) => waiting.extend(entry),
                    in_vain @ Waits::InVain(_) => return in_vain,
                }
                continue;
            }
            let Some(job) = self.jobs.lean(name) else {
                continue;
            };
            if dependency.condition() == DependencyCondition::Start && trial::has_had_turn(&job) {
                continue;
            }
            if !self.has_result(&job) {
                waiting.push(name.to_owned());
            } else if fails(dependency, job.execution_state()) {
                return Waits::InVain(unmet(name, job.execution_state()));
            }
        }
        Waits::For(waiting)
    }

    /// A job or an array whose result a job needs before its first start, and whose result is
    /// unknown because it was deleted or removed by retention.
    pub(in crate::apply) fn missing_dependency<'a>(
        &self,
        context: &Context,
        spec: &'a JobSpec,
    ) -> Option<&'a str> {
        if !self.level.has(Feature::MISSING_DEPENDENCIES) {
            return None;
        }
        let dependencies = spec.depends_on.iter();
        dependencies
            .filter(|dependency| needs_result(dependency.condition()))
            .find_map(|dependency| {
                let name = dependency.job.as_ref()?.id.as_str();
                let is_known = if dependency.array {
                    self.array_summary(context, name).has_known_result()
                } else {
                    let job = self.jobs.slot(name);
                    job.is_some_and(|(_, slot)| !slot.is_continued())
                };
                (!is_known).then_some(name)
            })
    }

    /// Tells the jobs that wait for `name` that it has ended. Returns those that changed.
    pub(in crate::apply) fn release_dependents(
        &mut self,
        context: &Context,
        name: &str,
        state: ExecutionState,
    ) -> BTreeSet<String> {
        let waiting = self.indexes.dependents.remove(name).unwrap_or_default();
        for dependent in &waiting {
            let Some(job) = self.jobs.get_mut(dependent) else {
                continue;
            };
            job.waiting_for.retain(|other| other != name);
            let in_vain = job.spec.as_ref().is_some_and(|spec| {
                spec.depends_on
                    .iter()
                    .any(|d| d.job.as_ref().is_some_and(|r| r.id == name) && fails(d, state))
            });
            if in_vain {
                fail_unstarted(job, unmet(name, state), context);
                self.stop_waiting(dependent);
            }
        }
        waiting
    }

    /// Tells the jobs that wait only for the start of `name` that it has started. Returns them.
    pub(in crate::apply) fn release_at_start(&mut self, name: &str) -> BTreeSet<String> {
        let is_met = |it: &JobDependency| {
            it.condition() == DependencyCondition::Start && it.job.iter().any(|job| job.id == name)
        };
        let waiting = self.indexes.dependents.get(name).into_iter().flatten();
        let released = waiting.filter(|dependent| {
            let spec = self.jobs.model(dependent).and_then(|job| job.spec.as_ref());
            spec.is_some_and(|spec| spec.depends_on.iter().any(is_met))
        });
        let released: BTreeSet<String> = released.cloned().collect();
        for dependent in &released {
            set_member(&mut self.indexes.dependents, name, dependent, false);
            if let Some(job) = self.jobs.get_mut(dependent) {
                job.waiting_for.retain(|other| other != name);
            }
        }
        released
    }

    /// A job that has ended waits for nothing any more.
    pub(in crate::apply) fn stop_waiting(&mut self, name: &str) {
        let Some(job) = self.jobs.get_mut(name) else {
            return;
        };
        for dependency in std::mem::take(&mut job.waiting_for) {
            set_member(&mut self.indexes.dependents, &dependency, name, false);
        }
    }
}

/// Whether the condition depends on how a job has finished.
pub(in crate::apply) fn needs_result(condition: DependencyCondition) -> bool {
    !matches!(
        condition,
        DependencyCondition::End | DependencyCondition::Start
    )
}

/// Whether a dependency that ended like this fails the job.
fn fails(dependency: &JobDependency, state: ExecutionState) -> bool {
    match dependency.condition() {
        DependencyCondition::Unspecified | DependencyCondition::Success => {
            state != ExecutionState::Succeeded
        }
        DependencyCondition::Failure => state == ExecutionState::Succeeded,
        DependencyCondition::End | DependencyCondition::Start => false,
    }
}

/// The error of a job that needed another result of the job or array `name` than `state`.
pub(in crate::apply) fn unmet(name: &str, state: ExecutionState) -> BatchAiError {
    let mut error = stops::dependency_failed(name);
    if state == ExecutionState::Succeeded {
        error.message = format!(
            "{name} succeeded, so this job, which runs only after its failure, was never started."
        );
        error.details.push(detail(CONDITION, "failure"));
    }
    error
}

/// Full name of a job that `job` names: of its own experiment, or of another of its workspace.
fn dependency_name(job: &JobName, id: &str) -> Result<String, String> {
    let name = JobName::resolve(&job.experiment(), id).map_err(|error| error.to_string())?;
    if name.workspace() != job.workspace() {
        return Err(format!(
            "{name} is in another workspace; a job can depend only on jobs in the same workspace"
        ));
    }
    Ok(name.to_string())
}
