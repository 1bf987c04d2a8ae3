//! Reads about jobs that follow each other: short names, shared files, and failed dependents.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::job::workspace_of;
use crate::query::lists::JobScope;
use crate::state::State;

impl State {
    /// See `FindJobResponse.names`. Only the workspaces that are `readable` are searched.
    pub fn find_job(
        &self,
        user: &str,
        (parent, id): (&str, &str),
        readable: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let scope = JobScope::of(parent);
        let names = self.experiments.keys().map(|it| format!("{it}/jobs/{id}"));
        let names: Vec<String> = names.filter(|it| scope.holds(it) && readable(it)).collect();
        let own = names.iter().filter_map(|name| self.name_meant(user, name));
        let mut found: Vec<String> = own.collect();
        if found.is_empty() {
            found = names;
            found.retain(|name| self.job_or_member(name).is_some());
        }
        // As within one experiment, a job hides an array of the same name.
        if found.iter().any(|name| self.jobs.contains(name)) {
            found.retain(|name| self.jobs.contains(name));
        }
        found
    }

    /// The user whose job or array a short name refers to, if `user` has none with that name.
    pub fn other_owner(&self, user: &str, name: &str) -> Option<String> {
        let job = self.job_or_member(name).filter(|job| job.user != user)?;
        self.name_meant(user, name)
            .is_none()
            .then(|| job.user.clone())
    }

    /// The jobs other than `uid` whose output directories have this path segment, oldest first.
    pub fn others_with_files(&self, segment: &str, uid: &str) -> Vec<String> {
        let jobs = self.jobs_with_files(segment).into_iter();
        let others = jobs.filter(|other| other.uid != uid);
        others.map(|other| other.name.clone()).collect()
    }

    /// The jobs that never started because one of these jobs failed, directly or through others.
    /// Returns their number, and their names, oldest first. An array or a set is named once, in
    /// place of its jobs.
    pub fn failed_dependents(&self, jobs: &[String]) -> (usize, Vec<&str>) {
        let mut causes: Vec<&str> = jobs.iter().map(String::as_str).collect();
        let (mut visited, mut found) = (BTreeSet::new(), BTreeMap::new());
        while let Some(cause) = causes.pop() {
            let names = [cause].into_iter().chain(self.array_of(cause));
            let names = names.filter(|name| visited.insert(*name));
            for (order, job) in names.flat_map(|name| self.indexes.failed_dependents.of(name)) {
                let array = self.array_of(&job.name).filter(|_| job.is_member);
                if workspace_of(&job.name) == workspace_of(cause)
                    && found.insert(order, array.unwrap_or(&job.name)).is_none()
                {
                    causes.push(&job.name);
                }
            }
        }
        let mut named = BTreeSet::new();
        let names = found.values().copied().filter(|name| named.insert(*name));
        (found.len(), names.collect())
    }
}
