//! The sort orders of a search, and the key by which each row is sorted.

use std::cmp::Ordering;
use std::sync::Arc;

use trainyard_shared::job::accessors::sweep_name;
use trainyard_shared::job::log_metrics::Score;
use trainyard_shared::job::sweep::PREFIX;
use trainyard_shared::names::last_segment;

use crate::model::job::OrderKey;

/// What a search is sorted by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Column {
    CreationTime,
    Name,
    State,
    User,
    Cluster,
    Node,
    Gpus,
    GpuPercent,
    RunTime,
    Loss,
    /// The environment variable of a sweep parameter.
    Parameter(String),
    /// The best value of a printed metric.
    Metric(String),
}

const COLUMNS: [(&str, Column); 10] = [
    ("creation_time", Column::CreationTime),
    ("name", Column::Name),
    ("state", Column::State),
    ("user", Column::User),
    ("cluster", Column::Cluster),
    ("node", Column::Node),
    ("gpus", Column::Gpus),
    ("gpu_percent", Column::GpuPercent),
    ("run_time", Column::RunTime),
    ("loss", Column::Loss),
];

/// The order of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SearchOrder {
    pub(super) column: Column,
    pub(super) descending: bool,
}

/// A row's value in the sorted column.
#[derive(Debug, Clone)]
pub(super) enum Key {
    Number(f64),
    Text(Arc<str>),
    Score(Box<Score>),
    /// The row has no value, or the order needs none.
    Missing,
}

impl Key {
    /// NaN counts as missing, so that a diverged job is never the best.
    pub(super) fn number(value: Option<f64>) -> Self {
        let value = value.filter(|value| !value.is_nan());
        value.map_or(Self::Missing, Self::Number)
    }
}

/// A row before its values are read.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) key: Key,
    pub(super) order: OrderKey,
    /// Resource name of the job, or of one job of the array.
    pub(super) name: Arc<str>,
    pub(super) is_of_array: bool,
}

impl Entry {
    /// The jobs of an array sort by index: `a-2` comes before `a-10`.
    fn name_key(&self) -> (&str, u32) {
        let id = last_segment(&self.name);
        let stem = sweep_name(id).filter(|_| self.is_of_array);
        (stem.unwrap_or(id), self.order.1)
    }
}

impl SearchOrder {
    /// Parses `order_by`. An empty text means newest first.
    ///
    /// # Errors
    /// A sentence that lists the valid orders.
    pub fn parse(text: &str) -> Result<Self, String> {
        let words: Vec<&str> = text.split_whitespace().take(3).collect();
        let (field, descending) = match words[..] {
            [] => ("creation_time", true),
            [field] | [field, "asc"] => (field, false),
            [field, "desc"] => (field, true),
            _ => return Err("write one field, optionally followed by asc or desc".to_owned()),
        };
        let known = COLUMNS.into_iter().find(|(name, _)| *name == field);
        let parameter = field.strip_prefix("parameter.");
        let parameter = parameter.map(|name| Column::Parameter(format!("{PREFIX}{name}")));
        let metric = field
            .strip_prefix("metric.")
            .map(|name| Column::Metric(name.to_owned()));
        match known.map(|(_, column)| column).or(parameter).or(metric) {
            Some(column) => Ok(Self { column, descending }),
            None => Err(format!(
                "jobs cannot be sorted by this field; use one of {}, parameter.NAME, metric.NAME",
                COLUMNS.map(|(name, _)| name).join(", ")
            )),
        }
    }

    /// Rows without a value come last in both directions. Among equal rows, the newest comes first.
    pub(super) fn compare(&self, one: &Entry, other: &Entry) -> Ordering {
        let directed = |order: Ordering| {
            if self.descending {
                order.reverse()
            } else {
                order
            }
        };
        let first = match (&self.column, &one.key, &other.key) {
            (Column::CreationTime, ..) => directed(one.order.cmp(&other.order)),
            (Column::Name, ..) => directed(one.name_key().cmp(&other.name_key())),
            (_, Key::Missing, Key::Missing) => Ordering::Equal,
            (_, Key::Missing, _) => Ordering::Greater,
            (_, _, Key::Missing) => Ordering::Less,
            (_, Key::Number(one), Key::Number(other)) => directed(one.total_cmp(other)),
            (_, Key::Text(one), Key::Text(other)) => directed(one.cmp(other)),
            (_, Key::Score(one), Key::Score(other)) => one.rank(other),
            (_, Key::Number(_), _) => directed(Ordering::Less),
            _ => directed(Ordering::Greater),
        };
        first
            .then(other.order.0.cmp(&one.order.0))
            .then(one.order.1.cmp(&other.order.1))
    }
}
