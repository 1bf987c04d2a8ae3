//! Collects the TensorBoard scalars that the helper process has read, and names them. Pure.

use std::collections::BTreeMap;

use trainyard_shared::job::log_metrics::{Reading, Summary};

use crate::files::job::events::{FILES_MAX, NewScalars};

/// Directories in which Keras writes the same tags for different data.
const SPLITS: [&str; 2] = ["train", "validation"];
/// Most characters of a directory's name in the name of a metric.
const PREFIX_MAX: usize = 32;

/// While the job runs, a value that is not finite counts only after this many in a row. A single
/// one is often a skipped batch, and `--fail-on-nan` acts on what the node reports.
const BAD_VALUES: u32 = 3;
/// Most tags whose values are counted for that.
const BAD_TAGS_MAX: usize = 1_024;

/// The scalars of an attempt.
#[derive(Debug, Default)]
pub(super) struct Scalars {
    directories: Vec<(String, Summary)>,
    /// By the index of the directory and the tag: how many of the last values are not finite, and
    /// the last one.
    bad_ends: BTreeMap<(usize, String), (u32, f64)>,
}

impl Scalars {
    pub(super) fn add(&mut self, new: &NewScalars) {
        let known = self
            .directories
            .iter()
            .position(|(name, _)| *name == new.directory);
        let index = known.unwrap_or(self.directories.len());
        if known.is_none() && index < FILES_MAX {
            self.directories
                .push((new.directory.clone(), Summary::default()));
        }
        for (tag, values) in &new.tags {
            let mut values = values.map(f64::from_bits).to_vec();
            let earlier = self.bad_ends.remove(&(index, tag.clone()));
            if let Some(&(count, finite)) = new.bad_ends.get(tag)
                && self.bad_ends.len() < BAD_TAGS_MAX
            {
                let earlier = earlier.filter(|_| finite.is_none());
                let count = count.saturating_add(earlier.map_or(0, |(count, _)| count));
                self.bad_ends
                    .insert((index, tag.clone()), (count, values[2]));
                if count < BAD_VALUES {
                    values.retain(|value| value.is_finite());
                    values.extend(finite.map(f64::from_bits));
                }
            }
            for value in values {
                self.record(index, tag, value);
            }
        }
    }

    /// Records the last values that were held back. Call this after the last read.
    pub(super) fn finish(&mut self) {
        for ((index, tag), (_, value)) in std::mem::take(&mut self.bad_ends) {
            self.record(index, &tag, value);
        }
    }

    fn record(&mut self, directory: usize, tag: &str, value: f64) {
        if let Some((_, summary)) = self.directories.get_mut(directory)
            && let Some(reading) = Reading::of_scalar(tag, value)
        {
            summary.add(reading);
        }
    }

    /// Adds the scalars to the metrics of the logs. A tag that several directories have is named
    /// `DIRECTORY/TAG`.
    pub(super) fn add_to(&self, all: &mut Summary) {
        for (directory, summary) in &self.directories {
            all.include(summary, |tag| {
                let having = self
                    .directories
                    .iter()
                    .filter(|(_, other)| other.contains(tag));
                let is_unique = having.count() == 1 && !SPLITS.contains(&directory.as_str());
                if is_unique || directory.is_empty() {
                    return String::new();
                }
                let printable = directory.chars().filter(char::is_ascii_graphic);
                printable.take(PREFIX_MAX).chain(['/']).collect()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_nan_is_reported_only_when_the_job_has_ended() {
        let new = |finite: Option<f64>| NewScalars {
            file: String::new(),
            directory: String::new(),
            offset: 0,
            has_more: false,
            has_too_many_tags: false,
            path: "".into(),
            tags: vec![(
                "loss".to_owned(),
                [finite, finite, None].map(|value| value.unwrap_or(f64::NAN).to_bits()),
            )],
            bad_ends: BTreeMap::from([("loss".to_owned(), (1, finite.map(f64::to_bits)))]),
            points: BTreeMap::new(),
        };
        let is_nan = |scalars: &Scalars| {
            let mut all = Summary::default();
            scalars.add_to(&mut all);
            all.metrics(true)[0].last_is_nan
        };
        let mut scalars = Scalars::default();
        let seen = [Some(0.5), None, None, Some(0.4)].map(|finite| {
            scalars.add(&new(finite));
            is_nan(&scalars)
        });
        assert_eq!(seen, [false, false, true, false]);
        scalars.finish();
        assert!(is_nan(&scalars));
    }

    #[test]
    fn the_same_tag_in_two_directories_makes_two_metrics() {
        let mut scalars = Scalars::default();
        for (directory, tag) in [
            ("a", "loss"),
            ("b", "loss"),
            ("b", "acc"),
            ("b", "train/runtime"),
            ("b", "hp_metric"),
            ("validation", "epoch_loss"),
        ] {
            scalars.add(&NewScalars {
                file: String::new(),
                directory: directory.to_owned(),
                offset: 0,
                has_more: false,
                has_too_many_tags: false,
                path: "".into(),
                tags: vec![(tag.to_owned(), [1_f64.to_bits(); 3])],
                bad_ends: BTreeMap::new(),
                points: BTreeMap::new(),
            });
        }
        let mut all = Summary::default();
        scalars.add_to(&mut all);
        let names: Vec<String> = all.metrics(true).into_iter().map(|it| it.name).collect();
        assert_eq!(names, ["a/loss", "b/loss", "acc", "validation/epoch_loss"]);
    }
}
