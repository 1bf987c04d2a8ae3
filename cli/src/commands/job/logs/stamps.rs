//! The times of a log's lines, from the node's periodic records of the log's length. Pure.

use crate::output::text::{now, time_of_seconds};

/// The lengths of one log, each with the second in which the node saw it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stamps {
    lengths: Vec<(u64, i64)>,
    /// The end of the attempt. While it runs, what is beyond the last record is new.
    end: Option<i64>,
}

impl Stamps {
    /// `records` are the node's, for all files of the attempt.
    pub(super) fn of(records: &str, file: &str, end: Option<i64>) -> Self {
        let lengths = records.lines().filter_map(|line| {
            let [time, bytes, name] = line.split(' ').collect::<Vec<_>>()[..] else {
                return None;
            };
            (name == file).then_some((bytes.parse().ok()?, time.parse().ok()?))
        });
        Self {
            lengths: lengths.collect(),
            end,
        }
    }

    /// The last length that was recorded by that second.
    pub(super) fn length_at(&self, second: i64) -> u64 {
        let found = self.lengths.iter().rfind(|(_, time)| *time <= second);
        found.map_or(0, |(bytes, _)| *bytes)
    }

    /// The first time at which the log is known to have had this length.
    pub(crate) fn text(&self, length: u64) -> String {
        let first = self.lengths.partition_point(|(bytes, _)| *bytes < length);
        let second = self.lengths.get(first).map(|(_, time)| *time).or(self.end);
        time_of_seconds(second.unwrap_or_else(|| now().seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_the_time_of_the_first_record_that_covers_it() {
        let stamps = Stamps::of("10 4 out\n10 9 err\n20 8 out\n", "out", Some(25));
        for (length, second) in [(1, 10), (4, 10), (5, 20), (8, 20), (9, 25)] {
            assert_eq!(stamps.text(length), time_of_seconds(second));
        }
    }
}
