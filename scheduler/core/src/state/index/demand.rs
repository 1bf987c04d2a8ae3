//! An index of the resources that each user's queued jobs request. It is built when a plan first
//! needs it, so it costs nothing at sites without quotas.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use trainyard_proto::v1::Job;

use crate::model::capacity::Shape;
use crate::model::job::workspace_of;
use crate::model::maps::{decrement, edit_nested};

/// Numbers of jobs by user, and then by workspace and shape.
type Counts = BTreeMap<String, BTreeMap<(String, Shape), u32>>;

/// The resources that the queued jobs of each user request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Demand(OnceLock<Counts>);

impl PartialEq for Demand {
    fn eq(&self, _: &Self) -> bool {
        // It follows from the queue.
        true
    }
}

impl Demand {
    /// The distinct workspaces and shapes of a user's jobs. `jobs` is read only by the first call.
    pub(super) fn of<'a, I: Iterator<Item = (&'a Job, Shape)>>(
        &'a self,
        user: &str,
        jobs: I,
    ) -> impl Iterator<Item = (&'a str, &'a Shape)> + use<'a, I> {
        let counts = self.0.get_or_init(|| {
            let mut counts = Counts::new();
            for (job, shape) in jobs {
                add(&mut counts, job, shape);
            }
            counts
        });
        let kinds = counts.get(user).into_iter().flat_map(BTreeMap::keys);
        kinds.map(|(workspace, shape)| (workspace.as_str(), shape))
    }

    /// Counts a job that enters the queue.
    pub(crate) fn add(&mut self, job: &Job, shape: Shape) {
        if let Some(counts) = self.0.get_mut() {
            add(counts, job, shape);
        }
    }

    /// Forgets a job that leaves the queue.
    pub(crate) fn remove(&mut self, job: &Job, shape: Shape) {
        if let Some(counts) = self.0.get_mut() {
            let kind = (workspace_of(&job.name).to_owned(), shape);
            edit_nested(counts, &job.user, |kinds| decrement(kinds, &kind));
        }
    }
}

fn add(counts: &mut Counts, job: &Job, shape: Shape) {
    let kinds = counts.entry(job.user.clone()).or_default();
    *kinds
        .entry((workspace_of(&job.name).to_owned(), shape))
        .or_default() += 1;
}
