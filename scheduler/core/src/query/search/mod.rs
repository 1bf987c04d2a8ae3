//! Searches all jobs for one page of a table: counts them by state, folds arrays, and sorts by any
//! column.
//!
//! A search reads the state in slices, like a list, and reads only the [`Digest`] of each job. It
//! keeps the rows up to the end of the requested page, and one entry for each array.

mod order;
mod row;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost_types::Timestamp;
use trainyard_proto::v1::{JobRow, SearchJobsResponse};
use trainyard_shared::job::log_metrics::Score;

use crate::model::digest::Digest;
use crate::model::job::workspace_of;
use crate::model::samples::Samples;
use crate::query::filter::Filter;
use crate::query::lists::{JobScope, name_bounds, successor};
use crate::state::State;
use crate::state::jobs::{Scan, Slot};
pub use order::SearchOrder;
use trainyard_shared::job::accessors::array_of;

use order::{Column, Entry, Key};
use row::{Counts, Totals};

/// Rows beyond the page that are collected before the surplus is dropped.
const SURPLUS: usize = 4_096;

/// What to search for. The fields are those of `SearchJobsRequest`.
#[derive(Debug, Clone)]
pub struct SearchQuery {
    /// `workspaces/{w}/experiments/{e}`; `-` stands for any.
    pub parent: String,
    /// The jobs to count.
    pub filter: Filter,
    /// The counted jobs that become rows.
    pub row_filter: Filter,
    /// The order of the rows.
    pub order: SearchOrder,
    /// Whether the jobs of an array share a row.
    pub folds_arrays: bool,
    /// Rows before the page.
    pub skip: usize,
    /// Rows of the page.
    pub page_size: usize,
}

/// A search in progress.
#[derive(Debug)]
pub struct Search {
    query: SearchQuery,
    samples: Samples,
    now: Timestamp,
    /// The last name that was read.
    after: String,
    counts: Counts,
    /// The jobs that become rows, by user.
    user_jobs: BTreeMap<String, u64>,
    jobs: u64,
    rows: u64,
    entries: Vec<Entry>,
    /// By UUID.
    arrays: BTreeMap<String, Array>,
    texts: Texts,
}

#[derive(Debug, Default)]
struct Array {
    /// All of its jobs, whether they match or not.
    counts: Counts,
    /// The jobs that match.
    totals: Totals,
    /// The first job that matches.
    first: Option<Entry>,
}

/// Texts that many jobs have in common, each stored once.
#[derive(Debug, Default)]
pub(super) struct Texts(BTreeSet<Arc<str>>);

impl Texts {
    pub(super) fn share(&mut self, text: &str) -> Arc<str> {
        if let Some(known) = self.0.get(text) {
            return Arc::clone(known);
        }
        let new: Arc<str> = text.into();
        self.0.insert(Arc::clone(&new));
        new
    }

    fn key(&mut self, text: &str) -> Key {
        match text {
            "" => Key::Missing,
            text => Key::Text(self.share(text)),
        }
    }
}

impl Search {
    /// Starts a search. `samples` give the utilisation of running jobs.
    pub fn new(mut query: SearchQuery, samples: Samples, now: Timestamp) -> Self {
        query.folds_arrays &= !matches!(query.order.column, Column::Metric(_));
        Self {
            query,
            samples,
            now,
            after: String::new(),
            counts: Counts::default(),
            user_jobs: BTreeMap::new(),
            jobs: 0,
            rows: 0,
            entries: Vec::new(),
            arrays: BTreeMap::new(),
            texts: Texts::default(),
        }
    }

    /// Reads the next `budget` jobs, and returns whether there may be more. `may_read` is asked
    /// about each workspace, by resource name.
    pub fn step(&mut self, state: &State, may_read: impl Fn(&str) -> bool, budget: usize) -> bool {
        let scope = JobScope::of(&self.query.parent);
        let upper = successor(&scope.prefix);
        let after = std::mem::take(&mut self.after);
        let (from, to) = name_bounds(&scope.prefix, &upper, &after, false);
        let (mut workspace, mut is_readable) = ("", false);
        let (mut read, mut last) = (0, "");
        for (name, slot) in state.jobs.by_name(from, to, Scan::default()).take(budget) {
            (read, last) = (read + 1, &**name);
            let rest = name.strip_prefix(workspace);
            if workspace.is_empty() || !rest.is_some_and(|rest| rest.starts_with('/')) {
                workspace = workspace_of(name);
                is_readable = may_read(workspace);
            }
            if is_readable && scope.holds(name) {
                self.read(name, slot);
            }
        }
        last.clone_into(&mut self.after);
        if self.entries.len() > self.end().saturating_mul(2).saturating_add(SURPLUS) {
            self.drop_surplus();
        }
        read > 0 && read == budget
    }

    fn read(&mut self, name: &Arc<str>, slot: Slot<'_>) {
        let digest = match slot {
            Slot::Open(job, _) => {
                let mut digest = row::live_digest(job.model(), &self.samples);
                (digest.facts.order, digest.facts.number) = (job.order_key(), job.number());
                digest
            }
            Slot::Sealed(job, _) => match job.digest(name, |text| self.texts.share(text)) {
                Some(digest) => digest.map(|text| &**text),
                None => return,
            },
        };
        let facts = &digest.facts;
        let is_folded = self.query.folds_arrays && !digest.array.is_empty();
        let is_ranked = matches!(self.query.order.column, Column::Metric(_));
        // Its continuation has its place.
        if facts.is_continued && (is_folded || is_ranked) {
            return;
        }
        if is_folded {
            if !self.arrays.contains_key(digest.array) {
                self.arrays
                    .insert(digest.array.to_owned(), Array::default());
            }
            (self.arrays.get_mut(digest.array).into_iter())
                .for_each(|it| it.counts.add(facts.status));
        }
        let matches = |filter: &Filter| {
            let whole = || slot.job(name).is_some_and(|job| filter.matches_job(&job));
            filter.matches_digest(name, &digest).unwrap_or_else(whole)
        };
        if !matches(&self.query.filter) {
            return;
        }
        self.counts.add(facts.status);
        if !matches(&self.query.row_filter) {
            return;
        }
        self.jobs += 1;
        match self.user_jobs.get_mut(digest.user) {
            Some(jobs) => *jobs += 1,
            None => drop(self.user_jobs.insert(digest.user.to_owned(), 1)),
        }
        if is_folded && let Some(array) = self.arrays.get_mut(digest.array) {
            array.totals.add(facts, &self.now);
            if array.first.is_some() {
                return;
            }
        }
        self.rows += 1;
        let entry = Entry {
            key: self.key(name, &digest, slot),
            order: facts.order,
            name: Arc::clone(name),
            is_of_array: !digest.array.is_empty(),
        };
        match self.arrays.get_mut(digest.array).filter(|_| is_folded) {
            Some(array) => array.first = Some(entry),
            None => self.entries.push(entry),
        }
    }

    fn key(&mut self, name: &str, digest: &Digest<&str>, slot: Slot<'_>) -> Key {
        match &self.query.order.column {
            Column::CreationTime | Column::Name => Key::Missing,
            Column::User => self.texts.key(digest.user),
            Column::Cluster => self.texts.key(digest.cluster),
            Column::Node => self.texts.key(digest.node),
            Column::Parameter(wanted) => {
                let (Slot::Open(_, variables) | Slot::Sealed(_, variables)) = slot;
                let found = variables.iter().find(|it| it.name == *wanted);
                let value = found.map_or("", |it| &it.value);
                match value.parse() {
                    Ok(number) => Key::number(Some(number)),
                    Err(_) => self.texts.key(value),
                }
            }
            Column::Metric(metric) => slot
                .job(name)
                .and_then(|job| Score::of(&job, metric, !self.query.order.descending))
                .map_or(Key::Missing, |score| Key::Score(Box::new(score))),
            column => {
                total_key(column, &Totals::of(&digest.facts, &self.now)).unwrap_or(Key::Missing)
            }
        }
    }

    fn end(&self) -> usize {
        self.query.skip.saturating_add(self.query.page_size)
    }

    /// Keeps the entries up to the end of the page, in any order.
    fn drop_surplus(&mut self) {
        let (end, order) = (self.end(), &self.query.order);
        if end < self.entries.len() {
            (self.entries).select_nth_unstable_by(end, |one, other| order.compare(one, other));
            self.entries.truncate(end);
        }
    }

    /// Puts the rows in order after the last step. It needs no state, so no lock is held while it
    /// sorts.
    pub fn sort(&mut self) {
        for array in self.arrays.values_mut() {
            if let Some(mut entry) = array.first.take() {
                entry.key = total_key(&self.query.order.column, &array.totals).unwrap_or(entry.key);
                self.entries.push(entry);
            }
        }
        self.drop_surplus();
        let order = &self.query.order;
        (self.entries).sort_unstable_by(|one, other| order.compare(one, other));
    }

    /// The page for `user`, after [`Search::sort`]. A job that was deleted during the search is
    /// left out.
    pub fn page(&self, state: &State, user: &str) -> SearchJobsResponse {
        let rows = self
            .entries
            .iter()
            .skip(self.query.skip)
            .filter_map(|entry| {
                let job = state.jobs.get(&entry.name)?;
                // A job of the same name may have been created meanwhile.
                let job = Some(job).filter(|job| job.sequence == entry.order.0)?;
                let array = job.array.as_ref().and_then(|it| self.arrays.get(&it.uid));
                Some(match array.zip(array_of(&job)) {
                    Some((array, name)) if array.totals.jobs > 1 => JobRow {
                        array_counts: array.counts.by_word(),
                        short_name: state.distinct_name(name, &job).unwrap_or_default(),
                        ..row::common(&job, &array.totals)
                    },
                    _ => JobRow {
                        short_name: state.distinct_name(&job.name, &job).unwrap_or_default(),
                        continued_by: (state.continued_by(&job))
                            .unwrap_or_else(|| job.continued_by.clone()),
                        ..row::of_job(&job, &self.samples, &self.now)
                    },
                })
            });
        SearchJobsResponse {
            rows: rows.collect(),
            total_rows: self.rows,
            total_jobs: self.jobs,
            own_jobs: self.user_jobs.get(user).copied().unwrap_or(0),
            counts: self.counts.by_word(),
            time: Some(self.now),
            incomplete: false,
        }
    }
}

/// The key of a column whose value depends on all jobs of a row. `None` for other columns.
fn total_key(column: &Column, totals: &Totals) -> Option<Key> {
    Some(match column {
        Column::State => Key::number(totals.status.map(|status| (status as u8).into())),
        Column::Gpus => Key::number(totals.gpus().map(f64::from)),
        Column::GpuPercent => Key::number(totals.gpu_percent()),
        Column::RunTime => Key::number(totals.run_seconds().map(|seconds| seconds as f64)),
        Column::Loss => Key::number(totals.loss),
        Column::Node if totals.jobs > 1 => Key::Missing,
        _ => return None,
    })
}
