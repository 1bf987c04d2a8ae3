//! Derives the stream and the rank from the name of a file in the stdouterr directory. Pure.

use std::collections::BTreeSet;

use trainyard_proto::v1::{Attempt, AttemptNode, AttemptNodePhase, Job, JobSpec};
use trainyard_shared::job::accessors::all_parts;

use crate::error::Error;
use crate::output::console::Console;
use crate::output::merged::Stream;

/// How the preparation's files are marked.
const PREPARATION: &str = "-job_prep";

/// A log file's stream and rank. Labels sort in printing order: the preparation, then ranks by
/// number, each with stdout before stderr.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Label {
    of_task: bool,
    /// A rank by its number; other names come after, by name.
    number: u64,
    text: String,
    is_stderr: bool,
}

impl Label {
    /// The label of a file; none for files that are neither stdout nor stderr, such as execution
    /// logs.
    pub(crate) fn of(file: &str) -> Option<Self> {
        let name = file.strip_suffix(".txt")?;
        let (is_stderr, rest) = match name.strip_prefix("stdout") {
            Some(rest) => (false, rest),
            None => (true, name.strip_prefix("stderr")?),
        };
        if let Some(node) = rest.strip_prefix(PREPARATION) {
            let text = format!("prep {}", node.trim_start_matches('-'))
                .trim_end()
                .to_owned();
            return Some(Self {
                of_task: false,
                number: 0,
                text,
                is_stderr,
            });
        }
        let text = match rest.strip_prefix('-') {
            Some(text) => text.to_owned(),
            None if rest.is_empty() => String::new(),
            None => return None,
        };
        let number = if text.is_empty() {
            0
        } else {
            // `1.2` is the second run in position 1 of an elastic job.
            let position = text.split('.').next().unwrap_or_default();
            position.parse().unwrap_or(u64::MAX)
        };
        Some(Self {
            of_task: true,
            number,
            text,
            is_stderr,
        })
    }

    /// Whether a task of the job writes it, and not the preparation.
    pub(crate) fn is_of_task(&self) -> bool {
        self.of_task
    }

    /// What to print before each line; empty: nothing. `several` says whether several tasks write.
    pub(crate) fn prefix(&self, several: bool) -> String {
        if !self.text.is_empty() && (several || !self.of_task) {
            // The job chooses the names of its files.
            format!("[{}] ", crate::output::table::one_line(&self.text))
        } else {
            String::new()
        }
    }

    /// As [`Self::prefix`], after the name of the job if several jobs are printed together.
    pub(crate) fn prefix_with(&self, job: Option<&str>, several: bool) -> String {
        match (job, self.prefix(several).strip_prefix('[')) {
            (None, _) => self.prefix(several),
            (Some(job), Some(own)) => format!("[{job} {own}"),
            (Some(job), None) => format!("[{job}] "),
        }
    }

    /// Writes bytes of the file to the stream they belong to. The preparation's go to stderr, so
    /// that stdout carries the job alone.
    pub(crate) fn write(&self, console: &mut Console, data: &[u8]) -> Result<(), Error> {
        if data.is_empty() {
            Ok(())
        } else if self.is_stderr || !self.of_task {
            console.log(Stream::Err, data)
        } else {
            console.log(Stream::Out, data)
        }
    }
}

/// Files that the nodes of an attempt reported.
pub(crate) fn reported_files(attempt: &Attempt) -> BTreeSet<String> {
    let statuses = all_parts(attempt).filter_map(|node| node.status.as_ref());
    statuses
        .flat_map(|status| status.files.iter().cloned())
        .collect()
}

/// Whether every node has sent its last report. The directory then has no further log of this
/// attempt, but may have files of other attempts.
pub(crate) fn has_reported_all_files(attempt: &Attempt) -> bool {
    let is_clean = |node: &AttemptNode| {
        (node.status.iter()).any(|status| status.phase() == AttemptNodePhase::Cleaned)
    };
    !attempt.nodes.is_empty() && attempt.nodes.iter().all(is_clean)
}

/// Whether lines need a prefix: several tasks write, or may.
pub(crate) fn prefixes<'a>(job: &Job, files: impl Iterator<Item = &'a str>) -> bool {
    let stdouts = files
        .filter_map(Label::of)
        .filter(|label| label.of_task && !label.is_stderr)
        .count();
    stdouts > 1
        || job
            .spec
            .as_ref()
            .is_some_and(|spec| spec.node_count > 1 || processes(spec) > 1)
}

/// The number of processes that the job specifies explicitly.
fn processes(spec: &JobSpec) -> u32 {
    let counts = [
        spec.py_torch_settings.as_ref().map(|it| it.process_count),
        spec.tensor_flow_settings.as_ref().map(|it| {
            it.worker_count
                .saturating_add(it.parameter_server_count.unwrap_or(0))
        }),
        spec.torchrun_settings.as_ref().map(|it| it.nproc_per_node),
    ];
    counts.into_iter().flatten().max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::PyTorchSettings;

    use super::*;

    #[test]
    fn names_of_files() {
        let cases = [
            ("stdout.txt", Some("")),
            ("stderr-3.txt", Some("[3] ")),
            ("stdout-wk-0.txt", Some("[wk-0] ")),
            ("stdout-job_prep.txt", Some("[prep] ")),
            ("stderr-job_prep-node-1.txt", Some("[prep node-1] ")),
            ("execution.log", None),
            ("execution-node-1.log", None),
            ("stdoutx.txt", None),
            ("../stdout.txt", None),
        ];
        for (file, prefix) in cases {
            assert_eq!(
                Label::of(file).map(|label| label.prefix(true)).as_deref(),
                prefix,
                "{file}"
            );
        }
    }

    #[test]
    fn a_single_rank_needs_no_prefix_but_the_preparation_does() {
        assert_eq!(Label::of("stdout-0.txt").unwrap().prefix(false), "");
        assert_eq!(
            Label::of("stdout-job_prep.txt").unwrap().prefix(false),
            "[prep] "
        );
    }

    #[test]
    fn files_are_printed_in_order_of_rank() {
        let mut files = [
            "stdout-10.txt",
            "stderr-2.txt",
            "stdout-2.txt",
            "stdout-job_prep.txt",
        ];
        files.sort_by_key(|file| Label::of(file));
        assert_eq!(
            files,
            [
                "stdout-job_prep.txt",
                "stdout-2.txt",
                "stderr-2.txt",
                "stdout-10.txt"
            ]
        );
    }

    #[test]
    fn several_ranks_are_seen_before_their_files() {
        let mut spec = JobSpec {
            node_count: 1,
            ..JobSpec::default()
        };
        spec.py_torch_settings = Some(Box::new(PyTorchSettings {
            process_count: 2,
            ..PyTorchSettings::default()
        }));
        let job = Job {
            spec: Some(spec),
            ..Job::default()
        };
        assert!(prefixes(&job, std::iter::empty()));
        assert!(prefixes(
            &Job::default(),
            ["stdout-0.txt", "stdout-1.txt"].into_iter()
        ));
        assert!(!prefixes(
            &Job::default(),
            ["stdout-0.txt", "stderr-0.txt"].into_iter()
        ));
    }
}
