//! Dependencies on a whole array or set, whose cost does not depend on its size.
//!
//! A dependent has one entry in `waiting_for` for the array: `NAME-*` until a member fails, and
//! `NAME-*:end` once only the end of the remaining members matters. So a dependent changes at most
//! twice, and results count even if members are deleted afterwards. `NAME-*:start` waits until each
//! member has started or finished.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trainyard_proto::v1::{DependencyCondition, ExecutionState, Job};
use trainyard_shared::job::accessors::{array_name, is_final, sweep_name};
use trainyard_shared::names::JobName;

use crate::apply::context::{Context, fail_unstarted};
use crate::apply::jobs::dependencies::{Waits, needs_result, unmet};
use crate::model::levels::Feature;
use crate::state::State;
use crate::state::index::set_member;
use crate::state::jobs::{Scan, Slot};

/// The state of an array's members.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::apply) struct Summary {
    members: u32,
    /// Members at its creation.
    size: u32,
    any_unfinished: bool,
    any_failed: bool,
    any_unstarted: bool,
}

/// Summaries by array, cached during one command: thousands of jobs may depend on the same array.
#[derive(Debug, Default)]
pub(in crate::apply) struct Summaries(RefCell<BTreeMap<String, Summary>>);

impl Summaries {
    /// Drops the summary of the array that a changed job may be part of.
    pub(in crate::apply) fn forget(&mut self, array: Option<&str>) {
        if let Some(array) = array {
            self.0.get_mut().remove(array);
        }
    }
}

impl Summary {
    pub(in crate::apply) fn exists(self) -> bool {
        self.members > 0
    }

    /// False if the result depends on deleted members.
    pub(in crate::apply) fn has_known_result(self) -> bool {
        self.any_failed || self.exists() && self.members >= self.size
    }

    /// What a job waits for that depends on this array.
    pub(in crate::apply) fn waits(self, array: &str, condition: DependencyCondition) -> Waits {
        use DependencyCondition::{End, Failure, Start, Success, Unspecified};
        let entry = match (condition, self.any_failed) {
            (Start, _) => {
                return Waits::For(Vec::from_iter(
                    self.any_unstarted.then(|| start_entry(array)),
                ));
            }
            (Success | Unspecified, true) => {
                return Waits::InVain(unmet(array, ExecutionState::Failed));
            }
            (Failure, false) if !self.any_unfinished => {
                return Waits::InVain(unmet(array, ExecutionState::Succeeded));
            }
            (End, _) | (Failure, true) => end_entry(array),
            (Success | Unspecified | Failure, false) => result_entry(array),
        };
        Waits::For(Vec::from_iter(self.any_unfinished.then_some(entry)))
    }
}

impl State {
    pub(in crate::apply) fn array_summary(&self, context: &Context, array: &str) -> Summary {
        let mut cache = context.arrays.0.borrow_mut();
        *cache.entry(array.to_owned()).or_insert_with(|| {
            let mut summary = Summary {
                any_unstarted: self.has_unstarted_member(array),
                ..Summary::default()
            };
            for (state, size) in self.array_members(array, false) {
                summary.members += 1;
                summary.size = summary.size.max(size);
                summary.any_unfinished |= !is_final(state);
                summary.any_failed |= state == ExecutionState::Failed;
            }
            if summary.any_failed && !self.indexes.continuing.is_empty() {
                summary.any_failed = self.has_lasting_failure(array);
            }
            summary
        })
    }

    /// Whether a member has failed, and no job has continued it to a success. Below level 22, such
    /// a job did not become a member.
    fn has_lasting_failure(&self, array: &str) -> bool {
        let named = self.named_like_members(array, false);
        let failed = named.filter(|(_, slot)| slot.state() == ExecutionState::Failed);
        failed.filter_map(|(name, slot)| slot.job(name)).any(|job| {
            let later = self.continued_by(&job);
            let later = later.and_then(|name| self.jobs.lean(&name));
            later.is_none_or(|later| later.execution_state() != ExecutionState::Succeeded)
        })
    }

    /// Why the new job cannot depend on this array, which exists.
    pub(in crate::apply) fn check_array_dependency(
        &self,
        context: &Context,
        job: &JobName,
        array: &str,
        condition: DependencyCondition,
    ) -> Result<(), String> {
        let is_member = array_name(job.as_str()) == Some(array)
            || self.level.has(Feature::SUCCESSORS) && sweep_name(job.as_str()) == Some(array);
        if is_member && self.indexes.sets.jobs(array).next().is_none() {
            return Err(format!(
                "the job is named like a member of the array {array}; choose another name"
            ));
        }
        if needs_result(condition) && !self.array_summary(context, array).has_known_result() {
            return Err(format!(
                "jobs of the array {array} were deleted, so its result is unknown; depend on its end instead"
            ));
        }
        Ok(())
    }

    /// Tells the dependents of an array that one of its members has ended. Returns those that
    /// changed.
    pub(in crate::apply) fn release_array_dependents(
        &mut self,
        context: &Context,
        array: &str,
        state: ExecutionState,
    ) -> BTreeSet<String> {
        let mut changed = BTreeSet::new();
        if self.indexes.dependents.is_empty() {
            return changed;
        }
        let entries = [result_entry(array), end_entry(array)];
        if !entries
            .iter()
            .any(|entry| self.indexes.dependents.contains_key(entry))
        {
            return changed;
        }
        let summary = Summary {
            any_unfinished: self
                .array_members(array, true)
                .any(|(state, _)| !is_final(state)),
            any_failed: state == ExecutionState::Failed,
            ..Summary::default()
        };
        let [for_result, for_end] = entries;
        if summary.any_failed || !summary.any_unfinished {
            changed = self.replace_entry(context, &for_result, |job| {
                let mut dependencies = job.spec.iter().flat_map(|spec| &spec.depends_on);
                let named =
                    dependencies.find(|it| it.job.as_ref().is_some_and(|job| job.id == array));
                summary.waits(array, named.map(|it| it.condition()).unwrap_or_default())
            });
        }
        if !summary.any_unfinished {
            changed.extend(self.replace_entry(context, &for_end, |_| Waits::For(Vec::new())));
        }
        changed
    }

    /// Tells the jobs that wait for the start of an array that a member has started or finished.
    /// Returns those that changed.
    pub(in crate::apply) fn release_at_array_start(
        &mut self,
        context: &Context,
        array: &str,
    ) -> BTreeSet<String> {
        let dependents = &self.indexes.dependents;
        if dependents.is_empty()
            || !dependents.contains_key(&start_entry(array))
            || self.has_unstarted_member(array)
        {
            return BTreeSet::new();
        }
        self.replace_entry(context, &start_entry(array), |_| Waits::For(Vec::new()))
    }

    fn has_unstarted_member(&self, array: &str) -> bool {
        self.named_like_members(array, true)
            .any(|(_, slot)| match slot {
                Slot::Open(job, _) => {
                    let job = job.model();
                    !trainyard_shared::job::trial::has_had_turn(job)
                        && !is_final(job.execution_state())
                }
                Slot::Sealed(..) => false,
            })
    }

    /// Replaces an entry of `waiting_for` in all jobs that have it, and returns them.
    fn replace_entry(
        &mut self,
        context: &Context,
        entry: &str,
        next: impl Fn(&Job) -> Waits,
    ) -> BTreeSet<String> {
        let dependents = self.indexes.dependents.remove(entry).unwrap_or_default();
        for name in &dependents {
            let Some(job) = self.jobs.get_mut(name) else {
                continue;
            };
            job.waiting_for.retain(|other| other != entry);
            match next(job) {
                Waits::For(entries) => {
                    job.waiting_for.extend(entries.iter().cloned());
                    // Now, because the array's last member may end later in the same cascade of
                    // failures.
                    for entry in entries {
                        set_member(&mut self.indexes.dependents, &entry, name, true);
                    }
                }
                Waits::InVain(error) => {
                    fail_unstarted(job, error, context);
                    self.stop_waiting(name);
                }
            }
        }
        dependents
    }

    /// The state of each member of an array, with the array's size. `only_open` leaves out the jobs
    /// that are over.
    pub(crate) fn array_members<'a>(
        &'a self,
        array: &'a str,
        only_open: bool,
    ) -> impl Iterator<Item = (ExecutionState, u32)> {
        let named = self.named_like_members(array, only_open);
        named.filter_map(|(name, slot)| {
            let size = match slot {
                Slot::Open(job, _) => job.model().array.as_ref()?.size,
                Slot::Sealed(..) => slot.job(name)?.array.as_ref()?.size,
            };
            Some((slot.state(), size))
        })
    }

    /// The jobs of the set or array with this name. A continuation stands in the place of the job
    /// that it continues.
    pub(crate) fn named_like_members<'a>(
        &'a self,
        array: &'a str,
        only_open: bool,
    ) -> impl Iterator<Item = (&'a Arc<str>, Slot<'a>)> {
        let scan = Scan {
            only_open,
            ..Scan::default()
        };
        let jobs = self.records_of_sweep(array, scan);
        let of_set = self
            .indexes
            .sets
            .jobs(array)
            .filter_map(|name| self.jobs.slot(name));
        let of_set = of_set.filter(move |(_, slot)| !only_open || matches!(slot, Slot::Open(..)));
        of_set.chain(jobs.filter(|(_, slot)| !slot.is_continued()))
    }
}

/// The entries of `waiting_for` by which jobs can wait for this array.
pub(super) fn entries(array: &str) -> [String; 3] {
    [result_entry(array), end_entry(array), start_entry(array)]
}

/// The array for which this entry of `waiting_for` waits.
pub(super) fn awaited_array(entry: &str) -> Option<&str> {
    entry.split_once("-*").map(|(array, _)| array)
}

fn result_entry(array: &str) -> String {
    format!("{array}-*")
}

fn end_entry(array: &str) -> String {
    format!("{array}-*:end")
}

fn start_entry(array: &str) -> String {
    format!("{array}-*:start")
}
