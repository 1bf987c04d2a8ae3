//! Reduces readings to the last, lowest and highest value of each metric, in bounded memory. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use trainyard_proto::v1::PrintedMetric;

use super::parser::{Evidence, Reading};

/// Most metrics that a node reports for an attempt. The schedulers store them with each job.
pub const METRICS_MAX: usize = 24;
/// Most names that are tracked, including those that are not known to be metrics yet.
const CANDIDATES_MAX: usize = 256;

/// The values of all names so far.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    series: BTreeMap<String, Series>,
    names_seen: u64,
}

#[derive(Debug, Clone)]
struct Series {
    /// Position among the names, by first appearance.
    order: u64,
    evidence: Evidence,
    has_changed: bool,
    is_numbered: bool,
    last: f64,
    /// Lowest and highest finite value.
    range: Option<(f64, f64)>,
}

impl Series {
    /// The series with the lowest priority makes room for others. Numbered names, such as one for each class, come after plain ones.
    fn priority(&self) -> impl Ord + use<> {
        let is_metric = self.has_changed || self.evidence >= Evidence::Context;
        let is_result = self.evidence == Evidence::Result;
        let order = match is_metric {
            true => u64::MAX - self.order,
            // A new name must stay long enough to show that it changes.
            false => self.order,
        };
        (
            is_metric,
            !self.is_numbered,
            is_result,
            self.has_changed,
            order,
        )
    }

    fn metric(&self, name: &str) -> PrintedMetric {
        let only = self.last.is_finite().then_some((self.last, self.last));
        let range = self.range.or(only);
        let (lowest, highest) = range.unwrap_or((f64::INFINITY, f64::NEG_INFINITY));
        let last_is_nan = self.last.is_nan();
        PrintedMetric {
            name: name.to_owned(),
            last: if last_is_nan {
                f64::INFINITY
            } else {
                self.last
            },
            last_is_nan,
            lowest,
            highest,
        }
    }
}

impl Summary {
    /// Adds a value.
    pub fn add(&mut self, reading: Reading) {
        let value = reading.value;
        let is_number = |word: &str| word.parse::<u32>().is_ok();
        let is_numbered = reading.name.split(['_', '/', '.', '-']).any(is_number);
        let series = self.series.entry(reading.name).or_insert_with(|| {
            self.names_seen += 1;
            Series {
                order: self.names_seen,
                evidence: reading.evidence,
                has_changed: false,
                is_numbered,
                last: value,
                range: None,
            }
        });
        series.evidence = series.evidence.max(reading.evidence);
        series.has_changed |= series.last.to_bits() != value.to_bits();
        series.last = value;
        if value.is_finite() && !reading.is_partial {
            let (lowest, highest) = series.range.unwrap_or((value, value));
            series.range = Some((lowest.min(value), highest.max(value)));
        }
        if self.series.len() > CANDIDATES_MAX {
            let least = self.series.iter().min_by_key(|(_, it)| it.priority());
            if let Some(name) = least.map(|(name, _)| name.clone()) {
                self.series.remove(&name);
            }
        }
    }

    /// Adds the metrics of a source that lags behind this one, with a prefix for their names. A name that both have keeps its last value.
    pub fn include(&mut self, other: &Self, prefix: impl Fn(&str) -> String) {
        for (name, theirs) in &other.series {
            let order = self.names_seen + theirs.order;
            let own = self.series.entry(prefix(name) + name);
            let own = own.or_insert_with(|| Series { order, ..*theirs });
            own.evidence = own.evidence.max(theirs.evidence);
            own.range = match (own.range, theirs.range) {
                (Some(a), Some(b)) => Some((a.0.min(b.0), a.1.max(b.1))),
                (a, b) => a.or(b),
            };
        }
        self.names_seen += other.names_seen;
    }

    /// Whether a value of this name was added.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.series.contains_key(name)
    }

    /// The metrics, in the order of their first appearance. `has_ended`: no more values will come.
    #[must_use]
    pub fn metrics(&self, has_ended: bool) -> Vec<PrintedMetric> {
        let has_result = self
            .series
            .values()
            .any(|it| it.evidence == Evidence::Result);
        let needed = match has_ended && !has_result {
            true => Evidence::Weak,
            false => Evidence::Context,
        };
        let mut kept: Vec<_> = self.series.iter().collect();
        kept.retain(|(_, series)| series.has_changed || series.evidence >= needed);
        kept.sort_by_key(|(_, series)| Reverse(series.priority()));
        kept.truncate(METRICS_MAX);
        kept.sort_by_key(|(_, series)| series.order);
        kept.iter().map(|(name, it)| it.metric(name)).collect()
    }
}
