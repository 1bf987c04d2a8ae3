//! The finished jobs that failed because of a dependency, by the jobs that they depend on.

use std::collections::BTreeMap;
use std::sync::Arc;

use trainyard_proto::v1::Job;
use trainyard_shared::job::error_code::ErrorCode;

use crate::model::job::{OrderKey, dependency_key, order_key};
use crate::model::maps::{edit_nested, remove_nested};

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct FailedDependents(BTreeMap<String, BTreeMap<OrderKey, Arc<str>>>);

impl FailedDependents {
    /// To be called for every job that is over.
    pub(crate) fn insert(&mut self, name: &Arc<str>, job: &Job) {
        let mut errors = job.execution_info.iter().flat_map(|info| &info.errors);
        if !errors.any(|error| error.code == ErrorCode::DependencyFailed) {
            return;
        }
        for dependency in dependencies(job) {
            edit_nested(&mut self.0, dependency, |jobs| {
                jobs.insert(order_key(job), Arc::clone(name))
            });
        }
    }

    pub(crate) fn remove(&mut self, job: &Job) {
        for dependency in dependencies(job) {
            remove_nested(&mut self.0, dependency, &order_key(job));
        }
    }

    /// The jobs that have a dependency with this [key](dependency_key).
    pub(crate) fn of<'a>(
        &'a self,
        dependency: &str,
    ) -> impl Iterator<Item = (&'a OrderKey, &'a Arc<str>)> + use<'a> {
        self.0.get(dependency).into_iter().flatten()
    }
}

fn dependencies(job: &Job) -> impl Iterator<Item = &str> {
    let dependencies = job.spec.iter().flat_map(|spec| &spec.depends_on);
    dependencies.map(|dependency| dependency_key(job, dependency))
}
