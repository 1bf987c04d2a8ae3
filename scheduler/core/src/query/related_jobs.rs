//! Reads about jobs that follow each other: short names, shared files, and failed dependents.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::{array_of, is_cancelled};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::set;
use trainyard_shared::names::{ids, last_segment};

use crate::model::job::{keys_of, order_key, workspace_of};
use crate::model::outcome::{Refusal, RefusalKind};
use crate::query::lists::JobScope;
use crate::state::State;

/// The first error of a job that has failed.
fn error_of(job: &Job) -> Option<&trainyard_proto::v1::BatchAiError> {
    let has_failed = job.execution_state() == ExecutionState::Failed;
    job.execution_info
        .as_ref()?
        .errors
        .first()
        .filter(|_| has_failed)
}

impl State {
    /// See `FindJob`. Only the workspaces that are `readable` are searched.
    ///
    /// # Errors
    /// Only an earlier array or set has such a job, or `only_own` is violated.
    pub fn find_job(
        &self,
        (user, only_own): (&str, bool),
        (parent, id): (&str, &str),
        readable: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>, Refusal> {
        let scope = JobScope::of(parent);
        let names = self.experiments.keys().map(|it| format!("{it}/jobs/{id}"));
        let names: Vec<String> = names.filter(|it| scope.holds(it) && readable(it)).collect();
        let meant = names.iter().filter_map(|name| self.name_meant(user, name));
        let (mut found, others): (Vec<String>, Vec<String>) =
            meant.partition(|name| self.other_owner(user, name).is_none());
        if found.is_empty() {
            let outdated = |name: &String| Some((name.clone(), self.outdated_name(user, name)?));
            if let Some((name, why)) = names
                .iter()
                .find_map(outdated)
                .filter(|_| others.is_empty())
            {
                return Err(Refusal::new(RefusalKind::NotFound, &name, why));
            }
            if let Some(name) = others.first().filter(|_| only_own) {
                let owner = self.other_owner(user, name).unwrap_or_default();
                let text = format!(
                    "you have no job {id}; if you mean the one of {owner}, write its full name {}",
                    ids(name)
                );
                return Err(Refusal::precondition(name, text));
            }
            found = others;
        }
        // As within one experiment, a job hides an array of the same name.
        if found.iter().any(|name| self.jobs.contains(name)) {
            found.retain(|name| self.jobs.contains(name));
        }
        Ok(found)
    }

    /// The user of the job or array with this resource name, unless it is `user`.
    pub fn other_owner(&self, user: &str, name: &str) -> Option<String> {
        let job = self.job_or_member(name).filter(|job| job.user != user)?;
        Some(job.user.clone())
    }

    /// The user whose job or array a short name refers to, if `user` has none with that name.
    pub fn other_user_meant(&self, user: &str, name: &str) -> Option<String> {
        self.other_owner(user, &self.name_meant(user, name)?)
    }

    /// The newest job with the files of this path segment that `counts`.
    pub fn last_with_files(&self, segment: &str, counts: impl Fn(&str) -> bool) -> Option<String> {
        let found = self.names_with_files(segment).rfind(|name| counts(name));
        found.map(ToString::to_string)
    }

    /// The user's jobs that never started because one of these jobs, or a job that it continues,
    /// failed, directly or through others. Each comes after the jobs through which it was found.
    pub fn failed_dependents(&self, user: &str, jobs: &[String]) -> Vec<String> {
        let (mut visited, mut found) = (BTreeSet::new(), Vec::new());
        let mut seen = BTreeSet::from_iter(jobs.iter().cloned());
        let mut causes = jobs.to_vec();
        while !causes.is_empty() {
            let mut stage = BTreeMap::new();
            for cause in causes.iter().filter_map(|name| self.jobs.lean(name)) {
                let earlier = cause.continuation.iter().map(|it| it.job.as_str());
                let earlier = earlier.flat_map(|name| [Some(name), self.indexes.sets.of(name)]);
                let keys = keys_of(&cause).chain(earlier.flatten());
                let keys = keys.filter(|key| visited.insert((*key).to_owned()));
                for (_, name) in keys.flat_map(|key| self.indexes.failed_dependents.of(key)) {
                    // A set starts only with the jobs that were cancelled because of this one.
                    let set = self
                        .indexes
                        .sets
                        .of(name)
                        .filter(|set| !seen.contains(*set));
                    seen.extend(set.map(str::to_owned));
                    let peers = set.into_iter().flat_map(|set| self.indexes.sets.jobs(set));
                    let names = peers.chain([name]).filter(|it| seen.insert(it.to_string()));
                    let jobs = names.filter_map(|name| self.jobs.lean(name));
                    let jobs = jobs.filter(|job| {
                        job.user == user
                            && workspace_of(&job.name) == workspace_of(&cause.name)
                            && error_of(job).is_some()
                            && job.continued_by.is_empty()
                            && self.continued_by(job).is_none()
                    });
                    stage.extend(jobs.map(|job| (order_key(&job), job.name.clone())));
                }
            }
            causes = stage.into_values().collect();
            found.extend(causes.iter().cloned());
        }
        found
    }

    /// The names of these jobs, each once, with an array or a set in place of its jobs.
    pub fn groups_of(&self, jobs: &[String]) -> Vec<String> {
        let jobs = jobs.iter().filter_map(|name| self.jobs.lean(name));
        let mut named = BTreeSet::new();
        let names = jobs.map(|job| array_of(&job).unwrap_or(&job.name).to_owned());
        names.filter(|name| named.insert(name.clone())).collect()
    }

    /// For a job that failed only because another did: the resource name of the first failure of
    /// that chain, and a clause that describes it.
    pub(crate) fn first_failure(&self, job: &Job) -> Option<(String, String)> {
        let cause_of = |job: &Job| {
            let is_consequence = [ErrorCode::DependencyFailed, ErrorCode::SetFailed];
            let error =
                error_of(job).filter(|it| is_consequence.iter().any(|code| it.code == *code))?;
            let name = &error.details.iter().find(|it| it.name == "job")?.value;
            self.jobs.lean(name).or_else(|| {
                let members = self.named_like_members(name, false);
                let failed = members.filter(|(_, slot)| slot.state() == ExecutionState::Failed);
                let jobs = failed.filter_map(|(name, _)| self.jobs.lean(name));
                jobs.min_by_key(|job| is_cancelled(job))
            })
        };
        let (mut first, mut seen) = (cause_of(job)?, BTreeSet::new());
        while let Some(earlier) = cause_of(&first).filter(|it| seen.insert(it.name.clone())) {
            first = earlier;
        }
        let shown = self.distinct_name(&first.name, &first);
        let is_beside =
            first.name.rsplit_once('/').unzip().0 == job.name.rsplit_once('/').unzip().0;
        let shown = if is_beside {
            shown.unwrap_or_else(|| last_segment(&first.name).to_owned())
        } else {
            ids(&first.name)
        };
        let error = error_of(&first)?;
        let mut text = if is_cancelled(&first) {
            format!("{shown} was cancelled")
        } else {
            let message = error.message.trim_end_matches('.');
            format!("{shown} failed with {}: {message}", error.code)
        };
        if let Some(later) = self.continued_by(&first) {
            let later = set::name(&first)
                .and(self.indexes.sets.of(&later))
                .unwrap_or(&later);
            text += &format!("; {} has continued it since", last_segment(later));
        }
        Some((first.name.clone(), text))
    }
}
