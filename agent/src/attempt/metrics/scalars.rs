//! Collects the TensorBoard scalars that the helper process has read, and names them. Pure.

use trainyard_shared::job::log_metrics::{Reading, Summary};

use crate::process::job_files::events::{FILES_MAX, NewScalars};

/// Directories in which Keras writes the same tags for different data.
const SPLITS: [&str; 2] = ["train", "validation"];
/// Most characters of a directory's name in the name of a metric.
const PREFIX_MAX: usize = 32;

/// The scalars of each directory, by its name.
#[derive(Debug, Default)]
pub(super) struct Scalars(Vec<(String, Summary)>);

impl Scalars {
    pub(super) fn add(&mut self, new: &NewScalars) {
        if self.0.len() < FILES_MAX && !self.0.iter().any(|(it, _)| *it == new.directory) {
            self.0.push((new.directory.clone(), Summary::default()));
        }
        let Some((_, summary)) = self.0.iter_mut().find(|(it, _)| *it == new.directory) else {
            return;
        };
        for (tag, values) in &new.tags {
            let readings = values.map(|bits| Reading::of_scalar(tag, f64::from_bits(bits)));
            readings
                .into_iter()
                .flatten()
                .for_each(|it| summary.add(it));
        }
    }

    /// Adds the scalars to the metrics of the logs. A tag that several directories have is named `DIRECTORY/TAG`.
    pub(super) fn add_to(&self, all: &mut Summary) {
        for (directory, summary) in &self.0 {
            all.include(summary, |tag| {
                let having = self.0.iter().filter(|(_, other)| other.contains(tag));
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
                tags: vec![(tag.to_owned(), [1_f64.to_bits(); 3])],
                points: std::collections::BTreeMap::new(),
            });
        }
        let mut all = Summary::default();
        scalars.add_to(&mut all);
        let names: Vec<String> = all.metrics(true).into_iter().map(|it| it.name).collect();
        assert_eq!(names, ["a/loss", "b/loss", "acc", "validation/epoch_loss"]);
    }
}
