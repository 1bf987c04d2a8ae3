//! An output directory has one writer or many readers.
//!
//! A job that is continued or retried writes to its files again. That is refused while a dependent
//! job is reading them, and the dependents that have not started wait for the new result. The
//! exception is a dependent for whose end the writer waits itself, as in a loop of training and
//! evaluation: it gets the earlier result.

use std::collections::BTreeSet;
use std::sync::Arc;

use trainyard_proto::v1::{DependencyCondition, Job};
use trainyard_shared::job::accessors::SINGLETON_SUFFIX;

use crate::apply::context::{Context, Rewrites, fail_unstarted};
use crate::apply::jobs::array_dependencies::{awaited_array, entries};
use crate::apply::jobs::dependencies::Waits;
use crate::model::job::{dependency_id, dependency_key, input_of};
use crate::model::levels::Feature;
use crate::model::outcome::Refusal;
use crate::state::State;
use crate::state::index::set_member;

impl State {
    /// Refuses a writer that would change the files with these [keys](crate::model::job::keys_of)
    /// under a reader. `waits_for`: the writer's own `waiting_for`.
    pub(super) fn check_no_reader<'k>(
        &self,
        keys: impl Iterator<Item = &'k str>,
        writer: &Job,
        waits_for: &[String],
    ) -> Result<(), Refusal> {
        if !self.level.has(Feature::SUCCESSORS) {
            return Ok(());
        }
        let readers = keys.filter_map(|key| self.indexes.readers.reading.get(key));
        let mut readers = readers.flatten().peekable();
        if readers.peek().is_none() {
            return Ok(());
        }
        let before = self.awaited(ends_among(writer, waits_for), true);
        let Some(reader) = readers.find(|reader| !before.contains(*reader)) else {
            return Ok(());
        };
        let user = self.jobs.model(reader).map_or("", |job| &job.user);
        let text = format!(
            "{reader} of {user} is reading the files that this job would change; wait for it, cancel it, or start a job with --new"
        );
        Err(Refusal::precondition(&writer.name, text))
    }

    /// The unfinished jobs that these entries of `waiting_for` stand for, and those that they wait
    /// for. With `only_ends`, waiting for a start does not count.
    fn awaited<'a>(
        &'a self,
        entries: impl Iterator<Item = &'a String>,
        only_ends: bool,
    ) -> BTreeSet<Arc<str>> {
        let (mut open, mut seen) = (Vec::from_iter(entries), BTreeSet::new());
        let mut found = BTreeSet::new();
        while let Some(entry) = open.pop() {
            if !seen.insert(entry) {
                continue;
            }
            let name = entry.strip_suffix(SINGLETON_SUFFIX).unwrap_or(entry);
            let mut names = Vec::from_iter(self.jobs.key(name));
            let array = awaited_array(entry).or_else(|| self.indexes.sets.of(name));
            let members = array
                .iter()
                .flat_map(|it| self.named_like_members(it, true));
            names.extend(members.map(|(name, _)| Arc::clone(name)));
            for name in names {
                if let Some(job) = self
                    .jobs
                    .model(&name)
                    .filter(|_| found.insert(name.clone()))
                {
                    if only_ends {
                        open.extend(ends_among(job, &job.waiting_for));
                    } else {
                        open.extend(&job.waiting_for);
                    }
                }
            }
        }
        found
    }

    /// Makes the dependents that have not started wait for the jobs that this command has queued.
    pub(in crate::apply) fn follow_rewrites(&mut self, context: &mut Context) {
        let Rewrites { keys, writers } = std::mem::take(&mut context.rewrites);
        let unstarted = &self.indexes.readers.unstarted;
        let dependents = keys.iter().filter_map(|(key, _)| unstarted.get(key));
        let dependents = BTreeSet::from_iter(dependents.flatten().cloned());
        if dependents.is_empty() {
            return;
        }
        let entries = writers.iter().filter_map(|name| self.jobs.model(name));
        let mut before = self.awaited(entries.flat_map(|job| &job.waiting_for), false);
        before.extend(writers.iter().filter_map(|name| self.jobs.key(name)));
        for name in dependents.difference(&before) {
            self.wait_again(context, name, &keys);
        }
    }

    fn wait_again(&mut self, context: &mut Context, name: &str, keys: &BTreeSet<(String, bool)>) {
        let Some(mut job) = self.jobs.open(name).cloned() else {
            return;
        };
        let mut dependencies = job.spec.clone().unwrap_or_default().depends_on;
        let (mut failure, entries_before) = (None, job.waiting_for.clone());
        for dependency in &mut dependencies {
            let has = |is_continued| {
                keys.contains(&(dependency_key(&job, dependency).to_owned(), is_continued))
            };
            // A retry changes nothing for a job that only ran after the failure, as in Slurm.
            if !(has(true) || has(false) && input_of(&job, dependency).is_some()) {
                continue;
            }
            let id = dependency_id(dependency).to_owned();
            let outdated = entries(&id);
            job.waiting_for
                .retain(|entry| *entry != id && !outdated.contains(entry));
            job.inputs = self.rebind_dependencies(&job, std::slice::from_mut(dependency));
            match self.wait_for(context, std::slice::from_ref(dependency)) {
                Waits::For(entries) => job.waiting_for.extend(entries),
                Waits::InVain(error) => failure = failure.or(Some(error)),
            }
        }
        self.leave_queue(name);
        for entry in &entries_before {
            set_member(&mut self.indexes.dependents, entry, name, false);
        }
        if let Some(stored) = self.jobs.get_mut(name) {
            stored.spec.get_or_insert_default().depends_on = dependencies;
            (stored.inputs, stored.waiting_for) = (job.inputs, job.waiting_for);
            if let Some(error) = failure {
                stored.waiting_for.clear();
                fail_unstarted(stored, error, context);
            }
        }
        self.job_changed(context, name);
    }
}

/// Those of the entries for which the job waits until they have finished.
fn ends_among<'a>(job: &'a Job, entries: &'a [String]) -> impl Iterator<Item = &'a String> {
    entries.iter().filter(move |entry| {
        let name = awaited_array(entry).unwrap_or(entry);
        let mut dependencies = job.spec.iter().flat_map(|spec| &spec.depends_on);
        !dependencies
            .any(|it| it.condition() == DependencyCondition::Start && dependency_id(it) == name)
    })
}
