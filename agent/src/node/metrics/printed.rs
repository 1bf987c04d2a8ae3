//! Reads the metrics that tasks print repeatedly, such as `loss=0.12` or `{"loss": 0.12}`, for display in job lists.
//!
//! The sources are the agent's own copies of stdout, and `metrics.jsonl` in the job's own directory; never a share, which could hang.
//! Each pass continues where the previous one stopped, or starts at the beginning of a rewritten file. If a file has grown by more than
//! [`READ_MAX`], only its end is read. For each name only the last value and both extremes are kept, so the schedulers' state grows by a
//! few bytes per job.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use trainyard_proto::v1::PrintedMetric;
use trainyard_shared::job::log_metrics::numbers;

use crate::isolation::paths::beneath::open_root;

/// Most bytes that a look reads of one file.
const READ_MAX: u64 = 2 << 20;
/// Most names of one attempt: the first that come.
const NAMES_MAX: usize = 12;
/// Most files of stdout that are read.
const FILES_MAX: usize = 8;
/// What a script may write beside what it prints.
const FILE: &str = "metrics.jsonl";

/// Most bytes by which a file is known again.
const KNOWN_MAX: u64 = 64;

/// How far a file has been read.
#[derive(Debug, Default)]
struct ReadPosition {
    end: u64,
    /// The last bytes before that. A script that opens its file anew writes others there.
    last: Vec<u8>,
}

impl ReadPosition {
    /// Of a file that has been read up to `end`.
    fn at(file: &File, end: u64) -> Self {
        let mut last = vec![0; usize::try_from(end.min(KNOWN_MAX)).unwrap_or(0)];
        let from = end - last.len() as u64;
        match file.read_exact_at(&mut last, from) {
            Ok(()) => Self { end, last },
            Err(_) => Self::default(),
        }
    }

    /// Where to read on.
    fn end_in(&self, file: &File) -> u64 {
        match Self::at(file, self.end).last == self.last {
            true => self.end,
            false => 0,
        }
    }
}

/// What one attempt has printed.
#[derive(Debug, Default)]
pub(super) struct Printed {
    read: BTreeMap<PathBuf, ReadPosition>,
    metrics: Vec<PrintedMetric>,
}

impl Printed {
    /// Goes on with what an earlier life of the agent has found.
    pub(super) fn after(metrics: Vec<PrintedMetric>) -> Self {
        Self {
            read: BTreeMap::new(),
            metrics,
        }
    }

    /// Reads what is new in the agent's copies of the logs (`spool`) and in the job's own directory (`work`). `is_over`: nothing more
    /// comes, so that a last line without a line feed counts.
    pub(super) fn look(&mut self, spool: &Path, work: &Path, is_over: bool) -> &[PrintedMetric] {
        for path in logs(spool) {
            if let Ok(file) = File::open(&path) {
                self.read_on(path, &file, is_over);
            }
        }
        if let Ok(file) = open_own(work) {
            self.read_on(work.join(FILE), &file, is_over);
        }
        &self.metrics
    }

    fn read_on(&mut self, path: PathBuf, file: &File, is_over: bool) {
        let length = file.metadata().map_or(0, |metadata| metadata.len());
        let before = self.read.get(&path).map_or(0, |mark| mark.end_in(file));
        let start = before.max(length.saturating_sub(READ_MAX));
        let Ok(wanted) = usize::try_from(length.saturating_sub(start)) else {
            return;
        };
        let mut bytes = vec![0; wanted];
        if wanted == 0 || file.read_exact_at(&mut bytes, start).is_err() {
            return;
        }
        // What is skipped may end in the middle of a line.
        let first = match start > before {
            true => end_of_line(&bytes).unwrap_or(wanted),
            false => 0,
        };
        let last = match is_over {
            true => wanted,
            false => bytes
                .iter()
                .rposition(|byte| is_end(*byte))
                .map_or(first, |at| at + 1),
        };
        let lines = bytes.get(first..last).unwrap_or_default();
        for line in lines.split(|byte| is_end(*byte)) {
            self.take(&String::from_utf8_lossy(line));
        }
        self.read
            .insert(path, ReadPosition::at(file, start + last as u64));
    }

    /// One line.
    fn take(&mut self, line: &str) {
        numbers(line, |name, value| self.note(name, value));
    }

    fn note(&mut self, name: &str, value: f64) {
        if let Some(known) = self.metrics.iter_mut().find(|known| known.name == name) {
            known.last = value;
            known.lowest = known.lowest.min(value);
            known.highest = known.highest.max(value);
        } else if self.metrics.len() < NAMES_MAX {
            self.metrics.push(PrintedMetric {
                name: name.to_owned(),
                last: value,
                lowest: value,
                highest: value,
            });
        }
    }
}

/// Lines of progress bars end with a carriage return.
fn is_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

fn end_of_line(bytes: &[u8]) -> Option<usize> {
    bytes.iter().position(|byte| is_end(*byte)).map(|at| at + 1)
}

/// What tasks print, but for the preparation.
fn logs(spool: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(spool).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
    names.retain(|name| {
        let name = name.to_string_lossy();
        name.starts_with("stdout") && !name.starts_with("stdout-job_prep")
    });
    names.sort();
    names
        .into_iter()
        .take(FILES_MAX)
        .map(|name| spool.join(name))
        .collect()
}

/// The job's user owns the directory: neither a link nor a mount is followed, and a pipe does not hold anybody up.
fn open_own(work: &Path) -> io::Result<File> {
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)
        .resolve(
            ResolveFlag::RESOLVE_BENEATH
                | ResolveFlag::RESOLVE_NO_SYMLINKS
                | ResolveFlag::RESOLVE_NO_XDEV,
        );
    let file = File::from(openat2(open_root(work)?, FILE, how)?);
    match file.metadata()?.is_file() {
        true => Ok(file),
        false => Err(io::ErrorKind::InvalidInput.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn shown(metrics: &[PrintedMetric]) -> Vec<String> {
        let shown = metrics.iter();
        shown
            .map(|it| format!("{} {} {}..{}", it.name, it.last, it.lowest, it.highest))
            .collect()
    }

    #[test]
    fn last_value_and_extremes_are_kept() {
        let mut printed = Printed::default();
        for line in [
            "epoch=1 loss=0.5, accuracy=80%",
            "100%|###| 10/10 [00:01<00:00, loss=0.25]",
            "{\"loss\": 0.3, \"note\": \"x\", \"deep\": {\"a\": 1}}",
            "--lr=0.1 url=http://x?a=1 x=nan y = 3",
        ] {
            printed.take(line);
        }
        assert_eq!(
            shown(&printed.metrics),
            ["epoch 1 1..1", "loss 0.3 0.25..0.5", "accuracy 80 80..80"]
        );
        for number in 0..50 {
            printed.take(&format!("m{number}=1"));
        }
        assert_eq!(printed.metrics.len(), NAMES_MAX);
    }

    #[test]
    fn each_look_reads_on_and_the_last_line_counts_in_the_end() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("stdout.txt");
        let mut log = File::create(&path).unwrap();
        std::fs::write(directory.path().join("stdout-job_prep.txt"), "a=1\n").unwrap();
        std::fs::write(directory.path().join(FILE), "{\"b\": 2}\n").unwrap();
        let mut printed = Printed::default();
        write!(log, "loss=3\nloss=").unwrap();
        let look = |printed: &mut Printed, is_over| {
            shown(printed.look(directory.path(), directory.path(), is_over))
        };
        assert_eq!(look(&mut printed, false), ["loss 3 3..3", "b 2 2..2"]);
        write!(log, "1").unwrap();
        assert_eq!(look(&mut printed, false), ["loss 3 3..3", "b 2 2..2"]);
        assert_eq!(look(&mut printed, true), ["loss 1 1..3", "b 2 2..2"]);
        let much = "x=1\n".repeat(usize::try_from(READ_MAX).unwrap());
        log.write_all(much.as_bytes()).unwrap();
        log.write_all(b"loss=0.5\n").unwrap();
        assert_eq!(look(&mut printed, false)[0], "loss 0.5 0.5..3");
        // A script that opens its file anew may have written less by then, as much, or more.
        for (text, seen) in [
            ("{\"b\":3}\n", "b 3 2..3"),
            ("{\"b\":4}\n", "b 4 2..4"),
            ("{\"b\":5}\n{\"b\":1}\n", "b 1 1..5"),
        ] {
            std::fs::write(directory.path().join(FILE), text).unwrap();
            assert_eq!(look(&mut printed, false)[1], seen);
        }
        std::fs::remove_file(directory.path().join(FILE)).unwrap();
        std::os::unix::fs::symlink(&path, directory.path().join(FILE)).unwrap();
        assert!(
            open_own(directory.path()).is_err(),
            "a link may lead anywhere"
        );
    }
}
