//! Selects the jobs of a bulk change: by name, as members of an array, or by a filter.

use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::{array_of, has_ended, is_provisional};

use crate::model::job::{OrderKey, order_key};
use crate::query::filter::Filter;
use crate::query::lists::JobScope;
use crate::state::State;
use crate::state::jobs::Scan;

/// Several jobs.
#[derive(Debug, Clone, Copy)]
pub enum Selection<'a> {
    /// The members of the array or set with this resource name.
    Array(&'a str),
    /// The jobs of an experiment that match a filter; `-` stands for any workspace or experiment.
    Matching(&'a str, &'a Filter),
}

/// What the leader needs to know of a job before it proposes a change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SelectedJob {
    /// First, so that jobs sort by creation.
    order: OrderKey,
    /// Resource name.
    pub name: String,
    /// Its state when it was selected.
    pub state: ExecutionState,
    /// Whether a continuation has taken its place.
    pub is_continued: bool,
    /// Whether it has succeeded, but its set can still restart it.
    pub is_provisional: bool,
}

impl SelectedJob {
    fn of(job: &Job) -> Self {
        Self {
            order: order_key(job),
            name: job.name.clone(),
            state: job.execution_state(),
            is_continued: !job.continued_by.is_empty(),
            is_provisional: is_provisional(job),
        }
    }
}

impl State {
    /// The job with this resource name.
    pub fn select_job(&self, name: &str) -> Option<SelectedJob> {
        self.jobs.lean(name).map(|job| SelectedJob::of(&job))
    }

    /// Resource name of the set of the job with this name.
    pub fn set_of(&self, job: &str) -> Option<String> {
        self.indexes.sets.of(job).map(str::to_owned)
    }

    /// For a job whose success is not final: an unfinished job of its set, with which the whole set
    /// is cancelled.
    pub fn peer_to_cancel(&self, name: &str) -> Option<String> {
        let job = self.jobs.model(name).filter(|job| is_provisional(job))?;
        let peer = self.open_jobs_of_set(job).find(|job| !has_ended(job))?;
        Some(peer.name.clone())
    }

    /// The jobs of the set with this resource name.
    pub fn select_set(&self, set: &str) -> Vec<SelectedJob> {
        let names = self.indexes.sets.jobs(set);
        names.filter_map(|name| self.select_job(name)).collect()
    }

    /// The selected jobs among the next `budget` jobs after the name `after`, and the name to
    /// continue from if there may be more.
    pub fn select_jobs(
        &self,
        selection: Selection<'_>,
        after: &str,
        budget: usize,
    ) -> (Vec<SelectedJob>, Option<String>) {
        let scope = match selection {
            Selection::Array(array) => JobScope::starting_with(format!("{array}-")),
            Selection::Matching(parent, _) => JobScope::of(parent),
        };
        let filter = match selection {
            Selection::Array(_) => &Filter::default(),
            Selection::Matching(_, filter) => filter,
        };
        let scanned: Vec<_> = self
            .named(&scope, filter, after, Scan::default())
            .take(budget)
            .collect();
        let in_scope = scanned.iter().filter(|(name, _)| scope.holds(name));
        let found = in_scope.filter_map(|(name, slot)| {
            let job = match selection {
                Selection::Array(array) => {
                    slot.job(name).filter(|job| array_of(job) == Some(array))
                }
                Selection::Matching(_, filter) => filter
                    .admits_job(name, *slot)
                    .then(|| slot.job(name))?
                    .filter(|job| filter.matches_job(job)),
            };
            job.map(|job| SelectedJob::of(&job))
        });
        let last = scanned.last().filter(|_| scanned.len() == budget);
        (found.collect(), last.map(|(name, _)| name.to_string()))
    }
}
