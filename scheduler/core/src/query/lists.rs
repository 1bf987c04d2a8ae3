//! Filtered and sorted lists of jobs, nodes and clusters, read in slices.
//!
//! A slice examines no more resources than its budget, so a reader of a long list holds the state
//! only briefly. Each slice returns a cursor from which the next slice continues. Resources that
//! are created or removed in between may or may not appear, but a resource that exists the whole
//! time appears exactly once.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use imbl::OrdMap;
use trainyard_proto::v1::{Cluster, ExecutionState, Job, Node};
use trainyard_store::v1::{TerminateCause, TerminateJob};

use crate::model::iterators::{directed, is_empty};
use crate::model::job::{OrderKey, order_key};
use crate::query::filter::{Filter, Order};
use crate::rules::teams;
use crate::state::State;
use crate::state::jobs::{Scan, Slot};

/// Which jobs, in which order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct JobsQuery {
    /// `workspaces/{w}/experiments/{e}`; `-` stands for any.
    pub parent: String,
    /// Which of them.
    pub filter: Filter,
    /// In which order.
    pub order: Order,
}

/// Which clusters, in which order. They are ordered by name.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClustersQuery {
    /// `workspaces/{w}`; `-` stands for any.
    pub parent: String,
    /// Also the clusters that are shared with the parent.
    pub include_shared: bool,
    /// Which of them.
    pub filter: Filter,
    /// In which order.
    pub order: Order,
}

/// Which nodes, in which order. They are ordered by name.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodesQuery {
    /// Which of them.
    pub filter: Filter,
    /// In which order.
    pub order: Order,
}

/// Where a list continues. The default is its start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListCursor {
    /// Order of creation of the last resource that was looked at: index of the log. Used by that
    /// order alone.
    pub sequence: u64,
    /// See above: place in the array.
    pub index: u32,
    /// Its resource name; empty: the start of the list.
    pub name: String,
}

impl ListCursor {
    /// A position in a list that is ordered by name.
    pub(super) fn at(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..Self::default()
        }
    }
}

/// A slice of a list.
#[derive(Debug, Clone, PartialEq)]
pub struct Listed<T> {
    /// What matches, in order.
    pub items: Vec<T>,
    /// Where to continue; `None`: the list is at its end.
    pub next: Option<ListCursor>,
}

impl State {
    /// A slice of jobs: ends after `limit` items or `scan_budget` jobs looked at.
    pub fn list_jobs(
        &self,
        query: &JobsQuery,
        after: &ListCursor,
        limit: usize,
        scan_budget: usize,
    ) -> Listed<Job> {
        let scope = JobScope::of(&query.parent);
        let filter = &query.filter;
        let scan = Scan {
            only_open: !filter.admits(ExecutionState::Succeeded)
                && !filter.admits(ExecutionState::Failed),
            descending: query.order.descending,
        };
        let take = |name: &str, slot: Slot<'_>| {
            let job = filter.admits_job(name, slot).then(|| slot.job(name))??;
            filter
                .matches_job(&job)
                .then(|| slot.complete(job).into_owned())
        };
        if query.order.by_creation {
            let after_key = (!after.name.is_empty()).then_some((after.sequence, after.index));
            let (from, to) = creation_bounds(after_key, query.order.descending);
            let few = self
                .few_named(&scope, filter, scan, scan_budget)
                .map(|mut few| {
                    few.retain(|key, _| (from, to).contains(key));
                    few
                });
            let found: Box<dyn Iterator<Item = _>> = match &few {
                Some(few) => Box::new(directed(few.iter(), query.order.descending)),
                None => Box::new(self.jobs.by_creation(from, to, scan)),
            };
            let cursor = |(key, name): (&OrderKey, &Arc<str>)| ListCursor {
                sequence: key.0,
                index: key.1,
                name: name.to_string(),
            };
            slice(
                found,
                limit,
                scan_budget,
                |(_, name)| {
                    (scope.holds(name) && filter.admits_name(name))
                        .then(|| take(name, self.jobs.slot(name)?.1))?
                },
                cursor,
            )
        } else {
            slice(
                self.named(&scope, filter, &after.name, scan),
                limit,
                scan_budget,
                |(name, slot)| scope.holds(name).then(|| take(name, slot))?,
                |(name, _)| ListCursor::at(name),
            )
        }
    }

    /// The jobs after the name `after` that may be in the scope and match, in order of name. A
    /// filter that limits the ID reads only those ranges of each experiment.
    pub(super) fn named(
        &self,
        scope: &JobScope,
        filter: &Filter,
        after: &str,
        scan: Scan,
    ) -> impl Iterator<Item = (&Arc<str>, Slot<'_>)> + use<'_> {
        let mut ranges = vec![(scope.prefix.clone(), successor(&scope.prefix))];
        if let Some(ids) = filter.id_ranges() {
            let mut experiments = vec![scope.prefix.clone()];
            if !scope.prefix.ends_with("/jobs/") {
                let all = self.experiments.keys().map(|name| format!("{name}/jobs/"));
                experiments = all.filter(|jobs| scope.holds(jobs)).collect();
            }
            ranges.clear();
            for jobs in &experiments {
                let range =
                    |(first, last): &_| (format!("{jobs}{first}"), Some(format!("{jobs}{last}\0")));
                ranges.extend(ids.iter().map(range));
            }
            ranges.sort();
        }
        let after = after.to_owned();
        directed(ranges.into_iter(), scan.descending).flat_map(move |(start, end)| {
            let (from, to) = name_bounds(&start, &end, &after, scan.descending);
            self.jobs.by_name(from, to, scan)
        })
    }

    /// The jobs of [`Self::named`] in order of creation, if the filter leaves at most `most`.
    fn few_named(
        &self,
        scope: &JobScope,
        filter: &Filter,
        scan: Scan,
        most: usize,
    ) -> Option<BTreeMap<OrderKey, Arc<str>>> {
        filter.id_ranges()?;
        let named: Vec<_> = self
            .named(scope, filter, "", scan)
            .take(most.saturating_add(1))
            .collect();
        let ordered = |(name, slot): (&Arc<str>, Slot<'_>)| {
            Some((order_key(&*slot.job(name)?), Arc::clone(name)))
        };
        (named.len() <= most).then(|| named.into_iter().filter_map(ordered).collect())
    }

    /// At most `limit` jobs below `parent` that match and have neither ended nor been told to, in
    /// order of name.
    pub fn terminable(&self, parent: &str, filter: &Filter, limit: usize) -> Vec<TerminateJob> {
        let scope = JobScope::of(parent);
        let upper = successor(&scope.prefix);
        let (from, to) = name_bounds(&scope.prefix, &upper, "", false);
        self.jobs
            .by_name(from, to, Scan::OPEN)
            .filter(|(name, _)| scope.holds(name))
            .filter_map(|(name, slot)| slot.job(name))
            .filter(|job| match job.execution_state() {
                ExecutionState::Queued | ExecutionState::Running => filter.matches_job(job),
                ExecutionState::Unspecified
                | ExecutionState::Terminating
                | ExecutionState::Succeeded
                | ExecutionState::Failed => false,
            })
            .take(limit)
            .map(|job| TerminateJob {
                name: job.name.clone(),
                cause: TerminateCause::Requested.into(),
                uid: job.uid.clone(),
            })
            .collect()
    }

    /// A slice of nodes; see [`State::list_jobs`].
    pub fn list_nodes(
        &self,
        query: &NodesQuery,
        after: &ListCursor,
        limit: usize,
        scan_budget: usize,
    ) -> Listed<Node> {
        by_name(
            &self.nodes,
            "",
            query.order,
            after,
            limit,
            scan_budget,
            |name, node| {
                query
                    .filter
                    .matches_node(node)
                    .then(|| self.node(name))
                    .flatten()
            },
        )
    }

    /// A slice of clusters with their computed fields; see [`State::list_jobs`].
    pub fn list_clusters(
        &self,
        query: &ClustersQuery,
        after: &ListCursor,
        limit: usize,
        scan_budget: usize,
    ) -> Listed<Cluster> {
        let is_any = query.parent.ends_with("/-");
        let prefix = if is_any || query.include_shared {
            String::new()
        } else {
            format!("{}/clusters/", query.parent)
        };
        by_name(
            &self.clusters,
            &prefix,
            query.order,
            after,
            limit,
            scan_budget,
            |name, stored| {
                (is_any || teams::is_team(stored, &query.parent))
                    .then(|| self.cluster(name))?
                    .filter(|cluster| query.filter.matches_cluster(cluster))
            },
        )
    }
}

/// The jobs below a parent.
pub(crate) struct JobScope {
    pub(crate) prefix: String,
    part: String,
}

impl JobScope {
    pub(crate) fn starting_with(prefix: String) -> Self {
        let part = String::new();
        Self { prefix, part }
    }

    pub(crate) fn of(parent: &str) -> Self {
        let (prefix, part) = match parent.split_once("/experiments/") {
            Some(("workspaces/-", "-")) => (String::new(), String::new()),
            Some((workspace, "-")) => (format!("{workspace}/experiments/"), String::new()),
            Some(("workspaces/-", experiment)) => {
                (String::new(), format!("/experiments/{experiment}/jobs/"))
            }
            Some(_) | None => (format!("{parent}/jobs/"), String::new()),
        };
        Self { prefix, part }
    }

    pub(crate) fn holds(&self, name: &str) -> bool {
        name.starts_with(&self.prefix) && name.contains(&self.part)
    }
}

fn by_name<V, T>(
    map: &OrdMap<String, V>,
    prefix: &str,
    order: Order,
    after: &ListCursor,
    limit: usize,
    scan_budget: usize,
    take: impl Fn(&str, &V) -> Option<T>,
) -> Listed<T> {
    let upper = successor(prefix);
    let (from, to) = name_bounds(prefix, &upper, &after.name, order.descending);
    let found = (!is_empty(from, to))
        .then(|| map.range::<_, str>((from, to)))
        .into_iter()
        .flatten();
    slice(
        directed(found, order.descending),
        limit,
        scan_budget,
        |(name, value)| take(name, value),
        |(name, _)| ListCursor::at(name),
    )
}

/// Takes what `take` wants until there are `limit`, or `budget` were looked at; at least one is, so
/// that every list ends.
fn slice<I: Copy, T>(
    mut found: impl Iterator<Item = I>,
    limit: usize,
    budget: usize,
    take: impl Fn(I) -> Option<T>,
    cursor: impl Fn(I) -> ListCursor,
) -> Listed<T> {
    let mut items = Vec::new();
    let mut looked_at = 0;
    while let Some(item) = found.next() {
        items.extend(take(item));
        looked_at += 1;
        if items.len() >= limit.max(1) || looked_at >= budget {
            let next = found.next().map(|_| cursor(item));
            return Listed { items, next };
        }
    }
    Listed { items, next: None }
}

/// First text after all that start with `prefix`, which is empty or ends with an ASCII character.
pub(crate) fn successor(prefix: &str) -> Option<String> {
    let last = prefix.chars().next_back()?;
    let next = char::from_u32(u32::from(last) + 1)?;
    Some(format!(
        "{}{next}",
        &prefix[..prefix.len() - last.len_utf8()]
    ))
}

type NameBounds<'a> = (Bound<&'a str>, Bound<&'a str>);

pub(crate) fn name_bounds<'a>(
    prefix: &'a str,
    upper: &'a Option<String>,
    after: &'a str,
    descending: bool,
) -> NameBounds<'a> {
    let end = upper.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    match (after.is_empty(), descending) {
        (true, _) => (Bound::Included(prefix), end),
        (false, false) if after < prefix => (Bound::Included(prefix), end),
        (false, false) => (Bound::Excluded(after), end),
        (false, true) if upper.as_deref().is_some_and(|upper| after > upper) => {
            (Bound::Included(prefix), end)
        }
        (false, true) => (Bound::Included(prefix), Bound::Excluded(after)),
    }
}

fn creation_bounds(
    after: Option<OrderKey>,
    descending: bool,
) -> (Bound<OrderKey>, Bound<OrderKey>) {
    match (after, descending) {
        (None, _) => (Bound::Unbounded, Bound::Unbounded),
        (Some(key), false) => (Bound::Excluded(key), Bound::Unbounded),
        (Some(key), true) => (Bound::Unbounded, Bound::Excluded(key)),
    }
}
