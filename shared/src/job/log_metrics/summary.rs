//! Reduces readings to the last, lowest and highest value of each metric, in bounded memory. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::PrintedMetric;

use super::names::{NAME_MAX, TRAINING_TAG, is_among, is_loss, normalized};
use super::parser::{Evidence, Reading, hides_nan};

/// Most metrics that a node reports for an attempt. The schedulers store them with each job.
pub const METRICS_MAX: usize = 24;
/// Most names that are tracked, including those that are not known to be metrics yet.
const CANDIDATES_MAX: usize = 256;
/// Most names that are remembered of the metrics that had no room.
const DROPPED_MAX: usize = 64;
/// The last value that a pass prints counts if it covers this part of the pass.
const NEARLY_ALL: f64 = 0.9;

/// The values of all names so far.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    series: BTreeMap<String, Series>,
    names_seen: u64,
    dropped: BTreeSet<String>,
}

#[derive(Debug, Clone)]
struct Series {
    /// Position among the names, by first appearance.
    order: u64,
    evidence: Evidence,
    has_changed: bool,
    is_numbered: bool,
    is_loss: bool,
    last: f64,
    /// Lowest and highest finite value, without those of unfinished passes.
    range: Option<(f64, f64)>,
    /// [`Reading::covered`] of the last value.
    covered: f64,
    /// The last value may be the last that its pass prints, because many scripts print only every
    /// nth batch.
    may_end_pass: bool,
}

impl Series {
    fn add(&mut self, reading: &Reading) {
        let (value, covered) = (reading.value, reading.covered);
        if covered < self.covered {
            self.range = self.range();
        }
        if !reading.is_partial() {
            self.range = extended(self.range, value);
            self.may_end_pass = false;
        } else if covered != self.covered {
            let stride = (covered - self.covered).max(0.0);
            self.may_end_pass = covered >= NEARLY_ALL || covered + stride > 0.999;
        }
        self.evidence = self.evidence.max(reading.evidence);
        self.has_changed |= self.last.to_bits() != value.to_bits();
        (self.last, self.covered) = (value, covered);
    }

    /// The range if the current pass prints nothing more.
    fn range(&self) -> Option<(f64, f64)> {
        if self.may_end_pass {
            extended(self.range, self.last)
        } else {
            self.range
        }
    }

    fn is_metric(&self) -> bool {
        self.has_changed || self.evidence >= Evidence::Context
    }

    /// Whether both have a value in common, apart from the rounding of printed numbers.
    fn agrees_with(&self, other: &Self) -> bool {
        let is_close = |a: f64, b: f64| (a - b).abs() <= (a.abs() * 1e-3).max(1e-4);
        let ranges = self.range().zip(other.range());
        is_close(self.last, other.last)
            || !self.last.is_finite() && !other.last.is_finite()
            || ranges.is_some_and(|(a, b)| is_close(a.0, b.0) || is_close(a.1, b.1))
    }

    /// The series with the lowest priority makes room for others. Numbered names, such as one for
    /// each class, come after plain ones.
    fn priority(&self) -> impl Ord + use<> {
        let is_metric = self.is_metric();
        let is_result = self.evidence == Evidence::Result;
        let order = if is_metric {
            u64::MAX - self.order
        } else {
            // A new name must stay long enough to show that it changes.
            self.order
        };
        (
            is_metric,
            !self.is_numbered,
            is_result,
            self.is_loss && self.has_changed,
            self.has_changed,
            order,
        )
    }

    fn metric(&self, name: &str) -> PrintedMetric {
        let (lowest, highest) = self.range().unwrap_or((f64::INFINITY, f64::NEG_INFINITY));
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

fn extended(range: Option<(f64, f64)>, value: f64) -> Option<(f64, f64)> {
    if !value.is_finite() {
        return range;
    }
    let (lowest, highest) = range.unwrap_or((value, value));
    Some((lowest.min(value), highest.max(value)))
}

impl Summary {
    /// Adds a value.
    pub fn add(&mut self, reading: Reading) {
        if let Some(series) = self.series.get_mut(&reading.name) {
            series.add(&reading);
            return;
        }
        self.names_seen += 1;
        let is_number = |word: &str| word.parse::<u32>().is_ok();
        let mut series = Series {
            order: self.names_seen,
            evidence: reading.evidence,
            has_changed: false,
            is_numbered: reading.name.split(['_', '/', '.', '-']).any(is_number),
            is_loss: reading.evidence == Evidence::Result && is_loss(&reading.name),
            last: reading.value,
            range: None,
            covered: 1.0,
            may_end_pass: false,
        };
        series.add(&reading);
        self.series.insert(reading.name, series);
        if self.series.len() > CANDIDATES_MAX {
            let least = self.series.iter().min_by_key(|(_, it)| it.priority());
            let least = least.map(|(name, _)| name.clone());
            if let Some((name, series)) = least.and_then(|name| self.series.remove_entry(&name))
                && series.is_metric()
                && self.dropped.len() < DROPPED_MAX
            {
                self.dropped.insert(name);
            }
        }
    }

    /// Adds the metrics of a more reliable source, with a prefix for their names. They replace the
    /// same metrics of this summary, under this summary's names. Only a last value that is not
    /// finite stays, because the other source may lag behind.
    pub fn include(&mut self, other: &Self, prefix: impl Fn(&str) -> String) {
        let mut spellings = BTreeMap::new();
        for name in self.series.keys() {
            spellings.insert(normalized(name), name.clone());
        }
        for (name, theirs) in &other.series {
            let name = prefix(name) + name;
            let agrees = |name: &&str| {
                let own = self.series.get(*name);
                own.is_some_and(|own| own.agrees_with(theirs))
            };
            let untagged = name.strip_prefix(TRAINING_TAG);
            let spelling = spellings.get(&normalized(&name)).map(String::as_str);
            let twin = untagged.into_iter().chain(spelling).find(agrees);
            let twin = twin.filter(|_| !self.contains(&name)).map(str::to_owned);
            let order = self.names_seen + theirs.order;
            let own = self.series.entry(twin.unwrap_or(name));
            let own = own.or_insert_with(|| Series { order, ..*theirs });
            *own = Series {
                order: own.order,
                evidence: own.evidence.max(theirs.evidence),
                last: if own.last.is_finite() {
                    theirs.last
                } else {
                    own.last
                },
                ..*theirs
            };
        }
        self.names_seen += other.names_seen;
        self.dropped.extend(other.dropped.iter().cloned());
    }

    /// Whether a value of this name was added.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.series.contains_key(name)
    }

    /// The metrics, in the order of their first appearance. `has_ended`: no more values will come.
    #[must_use]
    pub fn metrics(&self, has_ended: bool) -> Vec<PrintedMetric> {
        let (mut kept, _) = self.chosen(has_ended);
        kept.sort_by_key(|(_, series)| series.order);
        // The loss and the gradient norm may be on separate lines, or in an event file.
        let mut all = self.series.iter();
        let has_nan_norm = all.any(|(name, series)| hides_nan(name, series.last));
        let metric = |(name, series): Named<'_>| {
            let is_hidden = has_nan_norm && series.last == 0.0 && is_whole_loss(name);
            let last = if is_hidden { f64::NAN } else { series.last };
            Series { last, ..*series }.metric(name)
        };
        kept.into_iter().map(metric).collect()
    }

    /// The names of the metrics that [`Self::metrics`] has no room for, or that are too long. Of
    /// very many, some are missing.
    #[must_use]
    pub fn left_out(&self, has_ended: bool) -> Vec<String> {
        let (_, left_out) = self.chosen(has_ended);
        let names = left_out.into_iter().map(|(name, _)| name);
        let dropped = self.dropped.iter().filter(|name| !self.contains(name));
        names.chain(dropped).cloned().collect()
    }

    /// The metrics that are kept, and the others.
    fn chosen(&self, has_ended: bool) -> (Vec<Named<'_>>, Vec<Named<'_>>) {
        let has_result = self
            .series
            .values()
            .any(|it| it.evidence == Evidence::Result);
        let needed = if has_ended && !has_result {
            Evidence::Weak
        } else {
            Evidence::Context
        };
        let mut kept: Vec<_> = self.series.iter().collect();
        kept.retain(|(_, series)| series.has_changed || series.evidence >= needed);
        kept.sort_by_key(|(_, series)| Reverse(series.priority()));
        let (mut kept, mut left_out): (Vec<_>, Vec<_>) = kept
            .into_iter()
            .partition(|(name, _)| name.len() <= NAME_MAX);
        left_out.extend(kept.drain(METRICS_MAX.min(kept.len())..));
        (kept, left_out)
    }
}

type Named<'a> = (&'a String, &'a Series);

/// Whether the name is that of the training loss, and not of one of its parts.
fn is_whole_loss(name: &str) -> bool {
    is_among(
        &normalized(name),
        "loss train_loss loss_train total_loss lm_loss",
    )
}
