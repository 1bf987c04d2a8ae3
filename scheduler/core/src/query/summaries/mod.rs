//! Lists the jobs of all workspaces as compact rows, for `ListJobSummaries`.
//!
//! The candidates come from the indexes of numbers, unfinished jobs and end times, so finished jobs
//! outside the period cost nothing. They are then read in slices, like a list. A job that finishes
//! meanwhile is still a candidate, so no job is missed.

mod row;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use prost::Message;
use prost_types::Timestamp;
use trainyard_proto::v1::{ExecutionState, Job, JobSummary, ListJobSummariesRequest, NodeSelector};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::job::array_indexes::ArrayIndexes;
use trainyard_shared::names::last_segment;

use crate::model::job::{OrderKey, begin_time, clusters_of, end_key, workspace_of};
use crate::query::search::Texts;
use crate::state::State;
use crate::state::jobs::{Scan, Slot};

const MAX_ROWS: usize = 20_000;
/// Leaves room for reasons and estimates below gRPC's default limit of 4 MiB.
const MAX_BYTES: usize = 3_000_000;
/// Most jobs that one page examines.
const MAX_CANDIDATES: usize = 200_000;
/// How many of the latest rows a queued job of an array may join.
const FOLD_DISTANCE: usize = 256;

/// The reading of one page.
#[derive(Debug)]
pub struct SummaryPage {
    request: ListJobSummariesRequest,
    /// The jobs that are left to read, last first.
    candidates: Vec<(OrderKey, Arc<str>)>,
    /// Whether candidates were left for later pages.
    is_cut: bool,
    last: OrderKey,
    rows: Vec<JobSummary>,
    bytes: usize,
    /// The indexes of the array that is being read, with the sequence that its jobs share.
    array: Option<(u64, ArrayIndexes)>,
    texts: Texts,
}

/// Whether a sorted filter is empty or has the value.
fn allows(filter: &[String], value: &str) -> bool {
    filter.is_empty()
        || filter
            .binary_search_by(|item| item.as_str().cmp(value))
            .is_ok()
}

fn display_name<'a>(name: &'a str, display_name: &'a str) -> &'a str {
    if display_name.is_empty() {
        last_segment(name)
    } else {
        display_name
    }
}

impl SummaryPage {
    /// `None` if the page token is not one of ours. `caller` is the user that `own` stands for.
    pub fn new(state: &State, mut request: ListJobSummariesRequest, caller: &str) -> Option<Self> {
        let after = match request.page_token.as_str() {
            "" => None,
            token => {
                let (sequence, index) = token.split_once('.')?;
                Some((sequence.parse().ok()?, index.parse().ok()?))
            }
        };
        request.users.extend(request.own.then(|| caller.to_owned()));
        for filter in [
            &mut request.users,
            &mut request.display_names,
            &mut request.clusters,
            &mut request.workspaces,
        ] {
            filter.sort_unstable();
        }
        request.states.sort_unstable();
        request.states.dedup();

        let mut found = if request.numbers.is_empty() {
            in_period(state, &request, after)
        } else {
            numbered(state, &request)
        };
        found.retain(|(key, _)| after.is_none_or(|after| *key > after));
        let is_cut = found.len() > MAX_CANDIDATES;
        if is_cut {
            found.select_nth_unstable_by_key(MAX_CANDIDATES, |(key, _)| *key);
            found.truncate(MAX_CANDIDATES);
        }
        found.sort_by_key(|(key, _)| *key);
        found.dedup_by(|one, other| one.1 == other.1);
        Some(Self {
            request,
            candidates: found
                .into_iter()
                .rev()
                .map(|(key, name)| (key, Arc::clone(name)))
                .collect(),
            is_cut,
            last: (0, 0),
            rows: Vec::new(),
            bytes: 0,
            array: None,
            texts: Texts::default(),
        })
    }

    /// Reads the next `budget` jobs, and returns whether the page needs more. `may_read` is asked
    /// about workspaces.
    pub fn step(&mut self, state: &State, may_read: impl Fn(&str) -> bool, budget: usize) -> bool {
        let most_rows =
            Some(self.request.page_size as usize).filter(|size| (1..MAX_ROWS).contains(size));
        let (mut workspace, mut is_included) = (String::new(), false);
        // The base job of the last row that later jobs joined, and the index of that row.
        let mut folded: Option<(&Job, usize)> = None;
        for _ in 0..budget {
            if self.rows.len() >= most_rows.unwrap_or(MAX_ROWS) || self.bytes >= MAX_BYTES {
                return false;
            }
            let Some((key, name)) = self.candidates.pop() else {
                return false;
            };
            self.last = key;
            if workspace_of(&name) != workspace {
                workspace_of(&name).clone_into(&mut workspace);
                is_included = allows(&self.request.workspaces, &workspace) && may_read(&workspace);
            }
            match state.jobs.slot(&name).filter(|_| is_included) {
                Some((_, Slot::Open(kept, _))) if self.matches(&name, kept.model()) => {
                    let job = kept.model();
                    let index = self.array_index(job, kept.order_key().1);
                    if let Some((_, row)) = folded.filter(|(base, _)| std::ptr::eq(*base, job)) {
                        self.join(row, index);
                    } else {
                        // The base job lacks the fields in which the jobs of a sweep differ.
                        let whole = self.request.include_details.then(|| kept.read());
                        let row = self.add(
                            state,
                            whole.as_deref().unwrap_or(job),
                            (&name, kept.number()),
                            index,
                        );
                        folded = row.map(|row| (job, row));
                    }
                }
                Some((_, slot @ Slot::Sealed(..))) if self.may_match(&name, slot) => {
                    if let Some(job) = slot.job(&name).filter(|job| self.matches(&name, job)) {
                        let index = self
                            .array_index(&job, job.array.as_ref().map_or(0, |array| array.index));
                        self.add(state, &job, (&name, job.number), index);
                    }
                }
                _ => {}
            }
        }
        true
    }

    /// The rows, and the token of the next page.
    pub fn finish(self) -> (Vec<JobSummary>, String) {
        let has_more = self.is_cut || !self.candidates.is_empty();
        let token = has_more.then(|| format!("{}.{}", self.last.0, self.last.1));
        (self.rows, token.unwrap_or_default())
    }

    fn allows_state(&self, state: ExecutionState) -> bool {
        self.request.states.is_empty() || self.request.states.binary_search(&state.into()).is_ok()
    }

    /// Rules out most finished jobs without decoding them.
    fn may_match(&mut self, name: &str, slot: Slot<'_>) -> bool {
        let request = &self.request;
        let (Slot::Sealed(job, _), true) = (slot, self.allows_state(slot.state())) else {
            return false;
        };
        if request.users.is_empty() && request.display_names.is_empty() {
            return true;
        }
        job.digest(name, |text| self.texts.share(text))
            .is_some_and(|digest| {
                allows(&request.users, &digest.user)
                    && allows(
                        &request.display_names,
                        display_name(name, &digest.display_name),
                    )
            })
    }

    fn matches(&self, name: &str, job: &Job) -> bool {
        let request = &self.request;
        let key = |time: Timestamp| (time.seconds, time.nanos);
        let (end_seconds, end_nanos, ..) = end_key(job);
        self.allows_state(trainyard_shared::job::accessors::reported_state(job))
            && (!has_ended(job)
                || request
                    .finished_since
                    .is_some_and(|since| key(since) <= (end_seconds, end_nanos)))
            && request
                .created_until
                .is_none_or(|until| job.creation_time.map(key) <= Some(key(until)))
            && allows(&request.users, &job.user)
            && allows(
                &request.display_names,
                display_name(
                    name,
                    job.spec.as_ref().map_or("", |spec| &spec.display_name),
                ),
            )
            && row::clusters(job).any(|cluster| allows(&request.clusters, cluster))
    }

    /// The index of the job at this position in the array of `job`.
    fn array_index(&mut self, job: &Job, position: u32) -> Option<u32> {
        let (spec, array) = (job.spec.as_ref()?, row::array(job)?);
        self.array
            .take_if(|(sequence, _)| *sequence != job.sequence);
        let (_, indexes) = self
            .array
            .get_or_insert_with(|| (job.sequence, ArrayIndexes::of(spec, array)));
        Some(indexes.nth(position).unwrap_or(position))
    }

    /// Adds a job to a row that is alike, or as a new row. Returns that row if further jobs may
    /// join it.
    fn add(
        &mut self,
        state: &State,
        job: &Job,
        (name, number): (&str, u32),
        index: Option<u32>,
    ) -> Option<usize> {
        let mut new = row::summary(state, job, &self.request);
        new.display_name = display_name(name, &new.display_name).to_owned();
        (new.name, new.number) = (name.to_owned(), number);
        new.array_indexes.extend(index);
        let folds = self.request.fold_arrays
            && index.is_some()
            && job.execution_state() == ExecutionState::Queued
            && job.attempts.is_empty();
        if folds {
            let latest = self.rows.iter().enumerate().rev().take(FOLD_DISTANCE);
            let mut of_array = latest.take_while(|(_, row)| {
                row.array_number == new.array_number && row.creation_time == new.creation_time
            });
            if let Some((row, _)) = of_array.find(|(_, row)| is_alike(state, row, &new, job)) {
                self.join(row, index);
                return Some(row);
            }
        }
        self.bytes += new.encoded_len();
        self.rows.push(new);
        folds.then(|| self.rows.len() - 1)
    }

    fn join(&mut self, row: usize, index: Option<u32>) {
        if let Some(row) = self.rows.get_mut(row) {
            row.array_indexes.extend(index);
            self.bytes += 4;
        }
    }
}

/// Whether a queued job that has never run has the same settings as the first job of a row, and
/// waits for the same things.
fn is_alike(state: &State, row: &JobSummary, new: &JobSummary, job: &Job) -> bool {
    row.state() == ExecutionState::Queued
        && (row.time_limit_seconds, row.priority) == (new.time_limit_seconds, new.priority)
        && (row.node_count, row.resources_per_node) == (new.node_count, new.resources_per_node)
        && state.jobs.model(&row.name).is_some_and(|first| {
            fn settings(job: &Job) -> Option<(&str, &str, Option<&NodeSelector>)> {
                let spec = job.spec.as_ref()?;
                // The jobs of a sweep may differ in their nodes, and still share a row.
                let nodes = spec
                    .slurm_settings
                    .as_ref()
                    .and(spec.node_selector.as_deref());
                Some((&spec.display_name, &spec.comment, nodes))
            }
            first.sequence == job.sequence
                && first.attempts.is_empty()
                && (first.held, &first.waiting_for) == (job.held, &job.waiting_for)
                && first.held_by_operator == job.held_by_operator
                && settings(first) == settings(job)
                && begin_time(first) == begin_time(job)
                && clusters_of(first).eq(clusters_of(job))
        })
}

/// The unfinished jobs, and those that finished in the period.
fn in_period<'a>(
    state: &'a State,
    request: &ListJobSummariesRequest,
    after: Option<OrderKey>,
) -> Vec<(OrderKey, &'a Arc<str>)> {
    let open = state.jobs.by_creation(
        after.map_or(Bound::Unbounded, Bound::Excluded),
        Bound::Unbounded,
        Scan::OPEN,
    );
    let mut found: Vec<_> = open.map(|(key, name)| (*key, name)).collect();
    if let Some(since) = request.finished_since {
        let lists = state
            .indexes
            .finished
            .iter()
            .filter(|(workspace, _)| allows(&request.workspaces, workspace));
        let finished = lists.flat_map(|(_, jobs)| jobs.range((since.seconds, since.nanos, 0, 0)..));
        found.extend(finished.map(|((_, _, sequence, index), name)| ((*sequence, *index), name)));
    }
    found
}

/// The jobs that `numbers` name. Their key is their number, which has the same order as their
/// creation.
fn numbered<'a>(
    state: &'a State,
    request: &ListJobSummariesRequest,
) -> Vec<(OrderKey, &'a Arc<str>)> {
    let mut numbers = BTreeSet::new();
    // For each possible array or set: the wanted indexes, or `None` for all.
    let mut arrays: BTreeMap<u32, Option<BTreeSet<u32>>> = BTreeMap::new();
    for wanted in &request.numbers {
        if wanted.exact || wanted.array_indexes.is_empty() {
            numbers.insert(wanted.number);
        }
        if wanted.exact {
            let next = wanted.number.saturating_add(1);
            let job = state
                .indexes
                .numbers
                .get(&next)
                .and_then(|name| state.jobs.lean(name));
            let own = job.and_then(|job| Some(row::array(&job)?.number));
            numbers.extend((own == Some(wanted.number)).then_some(next));
        } else {
            match arrays
                .entry(wanted.number)
                .or_insert_with(|| Some(BTreeSet::new()))
            {
                Some(indexes) if !wanted.array_indexes.is_empty() => {
                    indexes.extend(&wanted.array_indexes)
                }
                all => *all = None,
            }
        }
    }
    let index = &state.indexes.numbers;
    for (first, wanted) in arrays {
        // The array's first jobs may have been deleted.
        let job = index
            .range(first..)
            .next()
            .and_then(|(_, name)| state.jobs.lean(name));
        let Some(job) = job.filter(|job| row::array_number(job) == Some(first)) else {
            continue;
        };
        if wanted.is_some() && row::array(&job).is_none() {
            continue;
        }
        if let (Some(spec), Some(array)) = (&job.spec, &job.array) {
            let all = ArrayIndexes::of(spec, array);
            let members = (job.number.saturating_sub(array.index)..=u32::MAX).zip(all.iter());
            numbers.extend(
                members
                    .filter(|(_, index)| wanted.as_ref().is_none_or(|it| it.contains(index)))
                    .map(|(number, _)| number),
            );
        }
    }
    numbers
        .into_iter()
        .filter_map(|number| Some(((number.into(), 0), index.get(&number)?)))
        .collect()
}
