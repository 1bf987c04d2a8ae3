//! The unfinished jobs that share a user and a display name, so that `singleton` needs no scan of
//! all jobs.

use std::collections::BTreeMap;
use std::sync::Arc;

use trainyard_proto::v1::Job;

use crate::model::job::OrderKey;
use crate::model::maps::remove_nested;

/// Job names in order of creation.
pub(crate) type Group = BTreeMap<OrderKey, Arc<str>>;

/// The groups by user and display name. Jobs without a display name are in none.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Singletons(BTreeMap<(String, String), Group>);

impl Singletons {
    /// The group that the job belongs in.
    pub(crate) fn of(&self, job: &Job) -> Option<&Group> {
        self.0.get(&key(job)?)
    }

    pub(crate) fn insert(&mut self, job: &Job, order: OrderKey, name: &Arc<str>) {
        if let Some(key) = key(job) {
            let group = self.0.entry(key).or_default();
            group.insert(order, Arc::clone(name));
        }
    }

    pub(crate) fn remove(&mut self, job: &Job, order: OrderKey) {
        if let Some(key) = key(job) {
            remove_nested(&mut self.0, &key, &order);
        }
    }
}

fn key(job: &Job) -> Option<(String, String)> {
    let name = &job.spec.as_ref()?.display_name;
    (!name.is_empty()).then(|| (job.user.clone(), name.clone()))
}
