//! The jobs with dependencies that are not over, by what they depend on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trainyard_proto::v1::{DependencyCondition, Job, JobDependency};

use crate::model::job::{dependency_key, input_of, is_over, open_attempt};
use crate::model::maps::set_name;
use crate::model::restarts::may_have_run;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Readers {
    /// Those that have not started, by [`dependency_key`].
    pub(crate) unstarted: BTreeMap<String, BTreeSet<Arc<str>>>,
    /// Those that have started with the finished dependency's output as an input.
    pub(crate) reading: BTreeMap<String, BTreeSet<Arc<str>>>,
}

impl Readers {
    /// To be called after any change of a job, and without `is_present` before its dependencies
    /// change.
    pub(crate) fn note(&mut self, name: &Arc<str>, job: &Job, is_present: bool) {
        let reads = |dependency: &JobDependency| {
            dependency.condition() != DependencyCondition::Start
                && input_of(job, dependency).is_some()
        };
        for dependency in job.spec.iter().flat_map(|spec| &spec.depends_on) {
            let has_started = open_attempt(job).is_some() || job.attempts.iter().any(may_have_run);
            let (key, is_open) = (dependency_key(job, dependency), is_present && !is_over(job));
            set_name(&mut self.unstarted, key, name, is_open && !has_started);
            if reads(dependency) {
                set_name(&mut self.reading, key, name, is_open && has_started);
            }
        }
    }
}
