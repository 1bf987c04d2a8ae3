//! `singleton`: a job waits until the earlier jobs with its user and display name have finished.
//!
//! The job waits for one of them at a time, the latest, as `NAME:singleton` in `waiting_for`. When
//! that one finishes, the job looks for another. A chain of jobs therefore costs one step for each
//! job, and placement knows nothing of it. The jobs of one array do not wait for each other.
//!
//! A job that is retried or renamed joins its group out of order, so it also waits for later
//! singletons that have had their turn.

use std::collections::BTreeSet;

use trainyard_proto::v1::Job;
use trainyard_shared::job::accessors::SINGLETON_SUFFIX;

use crate::model::job::is_queued;
use crate::state::State;
use crate::state::index::set_member;

impl State {
    /// The entry of `waiting_for` that `singleton` calls for now.
    pub(in crate::apply) fn singleton_wait(
        &self,
        job: &Job,
        is_out_of_order: bool,
    ) -> Option<String> {
        let group = self
            .indexes
            .singletons
            .of(is_singleton(job).then_some(job)?)?;
        let earlier = group.range(..(job.sequence, 0)).next_back();
        let had_turn = |other: &Job| is_singleton(other) && entry_of(other).is_none();
        let mut later = group.range((job.sequence.saturating_add(1), 0)..);
        let ahead = || later.rfind(|(_, name)| self.jobs.model(name).is_some_and(had_turn));
        let (_, name) = is_out_of_order.then(ahead).flatten().or(earlier)?;
        Some(format!("{name}{SINGLETON_SUFFIX}"))
    }

    /// Tells the singletons that wait for a job that it has left their group. Returns them.
    pub(in crate::apply) fn release_singletons(
        &mut self,
        name: &str,
        sequence: u64,
    ) -> BTreeSet<String> {
        if self.indexes.dependents.is_empty() {
            return BTreeSet::new();
        }
        let entry = format!("{name}{SINGLETON_SUFFIX}");
        let waiting = self.indexes.dependents.remove(&entry).unwrap_or_default();
        for dependent in &waiting {
            let job = self.jobs.model(dependent);
            self.renew_singleton_wait(dependent, job.is_some_and(|job| job.sequence < sequence));
        }
        waiting
    }

    /// Replaces the entry of a queued job. [`State::job_changed`] must follow.
    pub(in crate::apply) fn renew_singleton_wait(&mut self, name: &str, is_out_of_order: bool) {
        let queued = self.jobs.model(name);
        let Some(job) = queued.filter(|job| is_queued(job)) else {
            return;
        };
        let (old, new) = (
            entry_of(job).cloned(),
            self.singleton_wait(job, is_out_of_order),
        );
        // Now, because the job that is waited for may finish later in the same cascade of failures.
        for (entry, present) in [(&old, false), (&new, true)] {
            if let Some(entry) = entry {
                set_member(&mut self.indexes.dependents, entry, name, present);
            }
        }
        if let Some(job) = self.jobs.get_mut(name) {
            job.waiting_for.retain(|it| Some(it) != old.as_ref());
            job.waiting_for.extend(new);
        }
    }
}

fn is_singleton(job: &Job) -> bool {
    job.spec.as_ref().is_some_and(|spec| spec.singleton)
}

fn entry_of(job: &Job) -> Option<&String> {
    job.waiting_for
        .iter()
        .find(|it| it.ends_with(SINGLETON_SUFFIX))
}
