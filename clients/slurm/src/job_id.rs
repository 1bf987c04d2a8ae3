//! Job IDs as Slurm writes them: `123`, `123_4`, `123_[1-3,7]`, `123+1` and `123.0`.

use std::fmt::{self, Write};
use std::str::FromStr;

use trainyard_proto::v1::{JobNumber, JobSummary};

/// Most indexes that one ID names.
const MAX_INDEXES: usize = 100_000;

/// A job, jobs of an array, or a step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct JobId {
    pub(crate) number: u32,
    /// Sorted. If empty, the ID means the job, or all jobs of the array or set with this
    /// number.
    pub(crate) indexes: Vec<u32>,
    /// Names one job of the set with this number.
    pub(crate) offset: Option<u32>,
    /// The number of a step, `batch` or `extern`.
    pub(crate) step: Option<String>,
    /// Whether the ID means only the job with this number, even if that is the first job of an
    /// array or a set.
    pub(crate) exact: bool,
}

impl JobId {
    pub(crate) fn exact(number: u32) -> JobId {
        JobId {
            number,
            exact: true,
            ..JobId::default()
        }
    }

    /// Reads IDs that are separated by commas or spaces.
    pub(crate) fn list(text: &str) -> Result<Vec<JobId>, String> {
        let mut in_brackets = false;
        let items = text.split(|c: char| {
            in_brackets = c == '[' || in_brackets && c != ']';
            !in_brackets && (c == ',' || c.is_whitespace())
        });
        items
            .filter(|item| !item.is_empty())
            .map(str::parse)
            .collect()
    }

    /// Whether the ID names a job of this row.
    pub(crate) fn matches(&self, job: &JobSummary) -> bool {
        if let Some((_, offset)) = position(job).filter(|(first, _)| *first == self.number) {
            // Each job of a set numbers its own steps.
            let only_first = (self.exact || self.step.is_some()).then_some(0);
            return self.indexes.is_empty()
                && self.offset.or(only_first).is_none_or(|it| it == offset);
        } else if self.offset.is_some() {
            return false;
        }
        let is_array =
            !self.exact && job.array_number == self.number && !job.array_indexes.is_empty();
        if self.indexes.is_empty() {
            is_array || job.number == self.number
        } else {
            is_array
                && job
                    .array_indexes
                    .iter()
                    .any(|index| self.indexes.binary_search(index).is_ok())
        }
    }

    pub(crate) fn to_message(&self) -> JobNumber {
        JobNumber {
            number: self.number.saturating_add(self.offset.unwrap_or(0)),
            array_indexes: self.indexes.clone(),
            exact: self.exact || self.offset.is_some(),
        }
    }
}

impl FromStr for JobId {
    type Err = String;

    fn from_str(text: &str) -> Result<JobId, String> {
        read(text).ok_or_else(|| {
            format!("Invalid job id {text}; expected an ID such as 10042, 10042_3, 10042_[1-3] or 10042+1")
        })
    }
}

fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn read(text: &str) -> Option<JobId> {
    let (job, step) = match text.split_once('.') {
        Some((job, step @ ("batch" | "extern"))) => (job, Some(step.to_owned())),
        Some((job, step)) => (job, Some(number(step)?.to_string())),
        None => (text, None),
    };
    let (job, list, offset) = match (job.split_once('+'), job.split_once('_')) {
        (Some((job, offset)), _) => (job, "*", Some(number(offset)?)),
        (None, Some((job, list))) => (job, list, None),
        (None, None) => (job, "*", None),
    };
    let mut indexes = Vec::new();
    if list != "*" {
        let inner = list
            .strip_prefix('[')
            .and_then(|list| list.strip_suffix(']'))
            .unwrap_or(list);
        // `squeue` appends the limit of running jobs.
        for range in inner.split('%').next()?.split(',') {
            let (range, stride) = range.split_once(':').unwrap_or((range, "1"));
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (first, last, stride) = (number(first)?, number(last)?, number(stride)?);
            if first > last || stride == 0 {
                return None;
            }
            indexes.extend(
                (first..=last)
                    .step_by(stride as usize)
                    .take(MAX_INDEXES + 1),
            );
            if indexes.len() > MAX_INDEXES {
                return None;
            }
        }
        indexes.sort_unstable();
        indexes.dedup();
    }
    Some(JobId {
        number: number(job)?,
        indexes,
        offset,
        step,
        exact: false,
    })
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join(self.number, &self.indexes, 0))?;
        self.offset
            .iter()
            .try_for_each(|offset| write!(f, "+{offset}"))?;
        self.step.iter().try_for_each(|step| write!(f, ".{step}"))
    }
}

/// The number of a job's set, and the job's offset in it.
pub(crate) fn position(job: &JobSummary) -> Option<(u32, u32)> {
    let first = job.set.as_ref()?.number;
    Some((first, job.number.saturating_sub(first)))
}

/// Whether the job belongs to a set, and is not its first job.
pub(crate) fn is_later_component(job: &JobSummary) -> bool {
    position(job).is_some_and(|(_, offset)| offset > 0)
}

/// The numbers of all jobs in a job's set, such as `12-14`.
pub(crate) fn set_range(job: &JobSummary) -> Option<String> {
    let set = job.set.as_ref()?;
    let last = set.number.saturating_add(set.size.saturating_sub(1));
    Some(format!("{}-{last}", set.number))
}

/// The ID of a row: `12`, `12_3`, `12_[0-3%2]` or `12+1`.
pub(crate) fn shown(job: &JobSummary) -> String {
    if let Some((first, offset)) = position(job) {
        return format!("{first}+{offset}");
    }
    let number = if job.array_indexes.is_empty() {
        job.number
    } else {
        job.array_number
    };
    join(number, &job.array_indexes, job.max_running_jobs)
}

fn join(number: u32, indexes: &[u32], max_running: u32) -> String {
    match indexes {
        [] => number.to_string(),
        [index] => format!("{number}_{index}"),
        _ => format!("{number}_[{}]", ranges(indexes, max_running)),
    }
}

/// `3`, or `0-3,7%2`. Strides are never used, because submitit cannot read them.
pub(crate) fn ranges(indexes: &[u32], max_running: u32) -> String {
    let runs = indexes.chunk_by(|one, next| one.checked_add(1) == Some(*next));
    let runs = runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run.iter().map(u32::to_string).collect(),
    });
    let mut text = runs.collect::<Vec<_>>().join(",");
    if max_running > 0 && indexes.len() > 1 {
        let _ = write!(text, "%{max_running}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_and_written() {
        let ids = JobId::list("7,8_2 9_[5,1-3%2],10_[0-4:2].batch,11_*,12.00,13+1.2").unwrap();
        let shown: Vec<_> = ids.iter().map(JobId::to_string).collect();
        assert_eq!(
            shown,
            [
                "7",
                "8_2",
                "9_[1-3,5]",
                "10_[0,2,4].batch",
                "11",
                "12.0",
                "13+1.2"
            ]
        );
        for text in [
            "",
            "x",
            "-1",
            "7_",
            "7_[3-1]",
            "7_[1-2:0]",
            "7_[0-4294967295]",
            "7.",
            "7+",
            "7++1",
            "7_1+1",
            "7+1_1",
            "99999999999",
        ] {
            assert!(text.parse::<JobId>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_offset_names_only_a_job_of_that_set() {
        let alone = JobSummary {
            number: 11,
            ..JobSummary::default()
        };
        let set = trainyard_proto::v1::JobSetPosition {
            number: 10,
            size: 2,
            ..Default::default()
        };
        let component = JobSummary {
            set: Some(set),
            ..alone.clone()
        };
        assert_eq!(shown(&component), "10+1");
        for (id, matches) in [
            ("10", (true, false)),
            ("11", (true, true)),
            ("10+1", (true, false)),
            ("10+1.0", (true, false)),
            ("10+0", (false, false)),
            ("11+0", (false, false)),
            ("10.0", (false, false)),
            ("10_1", (false, false)),
        ] {
            let parsed: JobId = id.parse().unwrap();
            assert_eq!(
                (parsed.matches(&component), parsed.matches(&alone)),
                matches,
                "{id}"
            );
        }
    }

    #[test]
    fn an_array_number_means_all_its_jobs() {
        let job = JobSummary {
            number: 11,
            array_number: 10,
            array_indexes: vec![4, 5, 8],
            max_running_jobs: 2,
            ..JobSummary::default()
        };
        assert_eq!(shown(&job), "10_[4-5,8%2]");
        let matches = ["10", "11", "10_8", "10_6", "11_4"]
            .map(|id| id.parse::<JobId>().unwrap().matches(&job));
        assert_eq!(matches, [true, true, true, false, false]);
        assert!(!JobId::exact(10).matches(&job));
    }
}
