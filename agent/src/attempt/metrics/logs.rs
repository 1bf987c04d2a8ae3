//! Reads metrics from the agent's own copies of stdout and stderr, and from `metrics.jsonl` in the
//! scratch directory. Never reads a share, which could hang.
//!
//! Each pass continues where the last one ended, one block at a time, so memory use does not depend
//! on how much a job prints.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use trainyard_shared::job::log_metrics::{Parser, Source, Summary, may_have_readings};
use trainyard_shared::job::mask::Mask;

use super::curves::Curves;
use crate::isolation::paths::beneath::open_root;
use crate::process::log_gaps::first_byte;

/// Bytes of one read. A longer line is ignored.
const BLOCK: usize = 64 << 10;
/// Bytes at the end of a file that the last pass reads even if its time has run out.
const TAIL: u64 = 256 << 10;
/// Most files of each stream that are read.
pub(crate) const FILES_MAX: usize = 128;
/// What a script may write in addition to what it prints.
const FILE: &str = "metrics.jsonl";
/// Bytes by which a file is recognised.
const KNOWN_MAX: u64 = 64;

/// The metrics read so far from the logs of one attempt.
#[derive(Debug, Default)]
pub(super) struct Logs {
    cursors: BTreeMap<PathBuf, Cursor>,
    /// From stdout and stderr.
    pub(super) printed: Summary,
    /// From the script's file of metrics.
    pub(super) written: Summary,
    /// Bytes for which the last pass had no time, or that had left the node's disk.
    skipped_bytes: u64,
    has_unread_logs: bool,
    /// The tasks failed or were stopped, so a last line without a line feed may be cut off.
    pub(super) is_cut_off: bool,
    /// Keeps a printed secret from becoming the name of a metric.
    pub(super) mask: Mask,
}

/// How far a file has been read.
#[derive(Debug, Default)]
struct Cursor {
    parser: Parser,
    offset: u64,
    /// The bytes before the offset. A script that rewrites its file puts others there.
    known: Vec<u8>,
    /// The offset is inside a line that is ignored.
    is_inside_line: bool,
    /// See [`Logs::is_cut_off`].
    is_cut_off: bool,
    mask: Mask,
    /// Only for the script's file of metrics.
    curves: Option<Curves>,
}

impl Logs {
    /// Reads what is new, for about `time` at most. `is_last`: nothing more will be written, so a
    /// last line needs no line feed.
    pub(super) fn read(&mut self, spool: &Path, scratch: &Path, time: Duration, is_last: bool) {
        let files = open_logs(spool, scratch, FILES_MAX);
        self.has_unread_logs =
            is_last && logs(spool, FILES_MAX + 1).len() > logs(spool, FILES_MAX).len();
        let end = Instant::now() + time;
        let count = u32::try_from(files.len()).unwrap_or(u32::MAX);
        for (left, (file, path, source)) in (1..=count).rev().zip(files) {
            // A busy file must leave time for the others.
            let now = Instant::now();
            let deadline = now + end.saturating_duration_since(now) / left;
            let cursor = self.cursors.entry(path).or_default();
            let is_rewritten =
                source == Source::MetricsFile && cursor.known != bytes_before(&file, cursor.offset);
            if cursor.offset == 0 || is_rewritten {
                *cursor = Cursor {
                    parser: Parser::new(source),
                    curves: (source == Source::MetricsFile)
                        .then(|| cursor.curves.take().unwrap_or_default()),
                    ..Cursor::default()
                };
            }
            cursor.is_cut_off = self.is_cut_off;
            cursor.mask = self.mask.clone();
            let summary = match source {
                Source::Stdout | Source::Stderr => &mut self.printed,
                Source::MetricsFile => &mut self.written,
            };
            self.skipped_bytes += cursor.advance(&file, summary, deadline, is_last);
            cursor.known = bytes_before(&file, cursor.offset);
        }
    }

    /// Why values may be missing, after the last pass.
    pub(super) fn gaps(&self) -> impl Iterator<Item = String> {
        let bytes = self.skipped_bytes;
        let gaps = [
            (bytes > 0).then(|| {
                format!("{bytes} bytes of output were not searched, because the job printed faster than the node could read")
            }),
            self.has_unread_logs.then(|| format!("only the logs of {FILES_MAX} tasks were searched")),
        ];
        gaps.into_iter().flatten()
    }

    /// The curves of the script's file of metrics, if it has one.
    pub(super) fn curves(&mut self) -> Option<&mut Curves> {
        self.cursors
            .values_mut()
            .find_map(|cursor| cursor.curves.as_mut())
    }
}

impl Cursor {
    /// Returns the number of bytes that were skipped.
    fn advance(
        &mut self,
        file: &File,
        summary: &mut Summary,
        deadline: Instant,
        is_last: bool,
    ) -> u64 {
        let length = file.metadata().map_or(0, |metadata| metadata.len());
        let mut skipped = 0;
        let mut buffer = Vec::new();
        // Output that has left the node's disk would be read as zeros.
        let first = first_byte(file, self.offset);
        if first > self.offset {
            skipped = first - self.offset;
            (self.offset, self.is_inside_line) = (first, true);
        }
        while self.offset < length {
            if Instant::now() >= deadline {
                if !is_last {
                    break;
                }
                if length - self.offset > TAIL {
                    skipped += length - TAIL - self.offset;
                    (self.offset, self.is_inside_line) = (length - TAIL, true);
                }
            }
            let size = usize::try_from(length - self.offset).map_or(BLOCK, |it| it.min(BLOCK));
            buffer.resize(size, 0);
            if file.read_exact_at(&mut buffer, self.offset).is_err() {
                break;
            }
            let is_complete = is_last && !self.is_cut_off && self.offset + size as u64 == length;
            let used = self.take(&buffer, is_complete, summary);
            if used == 0 {
                break;
            }
            self.offset += used as u64;
        }
        skipped
    }

    /// Parses the complete lines of a block, and returns the number of bytes that need not be read
    /// again.
    fn take(&mut self, block: &[u8], is_complete: bool, summary: &mut Summary) -> usize {
        let has_line_end = block.contains(&b'\n') || block.contains(&b'\r');
        let used = match (is_complete, has_line_end) {
            (true, _) => block.len(),
            (false, true) => block.iter().rposition(is_line_end).map_or(0, |at| at + 1),
            (false, false) if block.len() == BLOCK => {
                self.is_inside_line = true;
                return BLOCK;
            }
            (false, false) => return 0,
        };
        let ignored = usize::from(std::mem::take(&mut self.is_inside_line));
        if may_have_readings(&block[..used]) {
            let text = String::from_utf8_lossy(&block[..used]);
            let text = self.mask.text(&text);
            let lines = text.split('\n').flat_map(|line| line.split('\r'));
            for readings in lines.skip(ignored).map(|line| self.parser.line(line)) {
                if let Some(curves) = &mut self.curves {
                    curves.add_line(&readings);
                }
                for reading in readings {
                    summary.add(reading);
                }
            }
        }
        used
    }
}

/// Lines of progress bars end with a carriage return.
fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// Empty if the file is shorter than `offset`.
fn bytes_before(file: &File, offset: u64) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(offset.min(KNOWN_MAX)).unwrap_or(0)];
    let read = file.read_exact_at(&mut bytes, offset.saturating_sub(KNOWN_MAX));
    read.map(|()| bytes).unwrap_or_default()
}

/// Opens at most `most` logs of each stream, and then the script's file of metrics.
pub(crate) fn open_logs(spool: &Path, scratch: &Path, most: usize) -> Vec<(File, PathBuf, Source)> {
    let logs = logs(spool, most).into_iter();
    let logs = logs.filter_map(|(path, source)| Some((File::open(&path).ok()?, path, source)));
    let mut files: Vec<_> = logs.collect();
    // If several files have the same metric, its last value comes from the file that was written
    // last.
    files.sort_by_cached_key(|(file, ..)| file.metadata().and_then(|it| it.modified()).ok());
    let own = open_own(scratch).ok();
    files.extend(own.map(|file| (file, scratch.join(FILE), Source::MetricsFile)));
    files
}

/// The logs of all tasks except the preparation.
fn logs(spool: &Path, most: usize) -> Vec<(PathBuf, Source)> {
    let entries = std::fs::read_dir(spool).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .filter_map(|it| it.file_name().into_string().ok())
        .collect();
    names.retain(|name| !name.contains("-job_prep"));
    names.sort();
    let of_stream = |(stream, source): (&'static str, Source)| {
        let names = names.iter().filter(move |name| name.starts_with(stream));
        names.take(most).map(move |name| (spool.join(name), source))
    };
    let streams = [("stderr", Source::Stderr), ("stdout", Source::Stdout)];
    streams.into_iter().flat_map(of_stream).collect()
}

/// The job's user owns the directory, so this follows no link or mount, and does not block on a
/// pipe.
fn open_own(work: &Path) -> io::Result<File> {
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)
        .resolve(
            ResolveFlag::RESOLVE_BENEATH
                | ResolveFlag::RESOLVE_NO_SYMLINKS
                | ResolveFlag::RESOLVE_NO_XDEV,
        );
    let file = File::from(openat2(open_root(work)?, FILE, how)?);
    if file.metadata()?.is_file() {
        Ok(file)
    } else {
        Err(io::ErrorKind::InvalidInput.into())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const AMPLE: Duration = Duration::from_secs(600);

    fn read(logs: &mut Logs, directory: &Path, time: Duration, is_last: bool) -> Vec<String> {
        logs.read(directory, directory, time, is_last);
        let metrics = [&logs.printed, &logs.written].map(|summary| summary.metrics(is_last));
        let metrics = metrics.into_iter().flatten();
        let shown =
            metrics.map(|it| format!("{} {} {}..{}", it.name, it.last, it.lowest, it.highest));
        shown.collect()
    }

    #[test]
    fn each_pass_continues_and_the_last_line_counts_in_the_end() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let path = directory.join("stderr.txt");
        let mut log = File::create(&path).unwrap();
        std::fs::write(directory.join("stdout-job_prep.txt"), "acc=1\n").unwrap();
        std::fs::write(directory.join(FILE), "{\"b\": 2}\n").unwrap();
        let mut logs = Logs::default();
        let mut pass = |is_last| read(&mut logs, directory, AMPLE, is_last);
        write!(log, "loss=3\rloss=").unwrap();
        assert_eq!(pass(false), ["loss 3 3..3", "b 2 2..2"]);
        write!(log, "1").unwrap();
        assert_eq!(pass(false), ["loss 3 3..3", "b 2 2..2"]);
        assert_eq!(pass(true), ["loss 1 1..3", "b 2 2..2"]);
        // A script that rewrites its file may have written less by then, as much, or more.
        for (text, seen) in [
            ("{\"b\":3}\n", "b 3 2..3"),
            ("{\"b\":4}\n", "b 4 2..4"),
            ("{\"b\":5}\n{\"b\":1}\n", "b 1 1..5"),
        ] {
            std::fs::write(directory.join(FILE), text).unwrap();
            assert_eq!(pass(false)[1], seen);
        }
        std::fs::remove_file(directory.join(FILE)).unwrap();
        std::os::unix::fs::symlink(&path, directory.join(FILE)).unwrap();
        assert!(open_own(directory).is_err(), "a link may lead anywhere");
    }

    #[test]
    fn the_unfinished_last_line_of_a_failed_task_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("stdout.txt"), "loss=0.2\nloss=0.").unwrap();
        let mut logs = Logs {
            is_cut_off: true,
            ..Logs::default()
        };
        assert_eq!(
            read(&mut logs, directory.path(), AMPLE, true),
            ["loss 0.2 0.2..0.2"]
        );
    }

    #[test]
    fn a_long_log_is_read_completely_unless_the_time_runs_out() {
        let directory = tempfile::tempdir().unwrap();
        let bar = format!("\r{}", "#".repeat(99)).repeat(30_000);
        let endless = "x".repeat(2 * BLOCK);
        let log = format!("acc=0.9\n{bar}\n{endless} acc=7\nacc=0.8");
        std::fs::write(directory.path().join("stdout.txt"), log).unwrap();
        let mut logs = Logs::default();
        assert!(read(&mut logs, directory.path(), Duration::ZERO, false).is_empty());
        assert_eq!(
            read(&mut logs, directory.path(), AMPLE, true),
            ["acc 0.8 0.8..0.9"]
        );
        assert_eq!(logs.skipped_bytes, 0);
        let mut logs = Logs::default();
        assert_eq!(
            read(&mut logs, directory.path(), Duration::ZERO, true),
            ["acc 0.8 0.8..0.8"]
        );
        assert!(logs.skipped_bytes > 2 << 20);
    }
}
