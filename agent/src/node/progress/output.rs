//! Reads what is new in the agent's own copies of an attempt's logs, for signs of progress and for a loss that is not finite.
//!
//! Only the end of each file is read, so the cost does not depend on how much a job prints.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use trainyard_proto::v1::PrintedMetric;
use trainyard_shared::job::log_metrics::{Parser, Source, diverged_loss};
use trainyard_shared::text::escape::without_terminal_codes;

use super::lines::{Lines, Shown};

/// Most bytes of one file in one sample, and of all files together.
const FILE_BYTES: u64 = 64 << 10;
const SAMPLE_BYTES: u64 = 512 << 10;
/// A loss has diverged after this many values in a row that are not finite, or when such a value has been its last for this long.
/// Mixed precision produces single ones.
const NAN_VALUES: u32 = 3;
const NAN_MS: u64 = 10_000;
/// Most losses that are remembered.
const LOSSES_MAX: usize = 32;

/// The logs of one attempt.
#[derive(Debug, Default)]
pub(super) struct Output {
    files: BTreeMap<PathBuf, Log>,
    /// For each loss: how many of its last values were not finite, and when the first of them was seen.
    losses: BTreeMap<String, (u32, u64)>,
}

#[derive(Debug, Default)]
struct Log {
    length: u64,
    /// Start of the first line that has not been read completely.
    offset: u64,
    lines: Lines,
}

impl Output {
    /// What the new output shows, and its size.
    pub(super) fn read(
        &mut self,
        files: Vec<(File, PathBuf, Source)>,
        now_ms: u64,
    ) -> (Shown, u64) {
        let (mut shown, mut bytes) = (Shown::Nothing, 0);
        let most = FILE_BYTES.min(SAMPLE_BYTES / files.len().max(1) as u64);
        for (file, path, source) in files {
            let log = self.files.entry(path).or_default();
            let length = file.metadata().map_or(log.length, |it| it.len());
            if length == log.length {
                continue;
            }
            if length < log.length {
                // A script has rewritten its file of metrics.
                log.offset = 0;
            }
            bytes += length.saturating_sub(log.length);
            let start = log.offset.min(length).max(length.saturating_sub(most));
            let mut block = vec![0; usize::try_from(length - start).unwrap_or(0)];
            if file.read_exact_at(&mut block, start).is_err() {
                continue;
            }
            let end = block.iter().rposition(is_line_end).map_or(0, |at| at + 1);
            let is_cut = start != log.offset;
            (log.length, log.offset) = (length, start + end as u64);
            let mut parser = Parser::new(source);
            for line in block[..end].split(is_line_end).skip(is_cut.into()) {
                let line = without_terminal_codes(&String::from_utf8_lossy(line));
                if line.trim().is_empty() {
                    continue;
                }
                shown = shown.max(log.lines.read(&line));
                if line.to_ascii_lowercase().contains("loss") {
                    for reading in parser.line(&line) {
                        note_loss(&mut self.losses, reading.name, reading.value, now_ms);
                    }
                }
            }
            // Such as a row of dots.
            if end == 0 {
                shown = shown.max(Shown::Repeat);
            }
        }
        (shown, bytes)
    }

    pub(super) fn has_loss(&self) -> bool {
        !self.losses.is_empty()
    }

    /// The name of a loss that has diverged.
    pub(super) fn nan_loss(&self, now_ms: u64) -> Option<&str> {
        let has_diverged = |(count, since_ms): (u32, u64)| {
            count >= NAN_VALUES || count > 0 && now_ms.saturating_sub(since_ms) >= NAN_MS
        };
        let mut losses = self.losses.iter();
        let (name, _) = losses.find(|(_, state)| has_diverged(**state))?;
        Some(name)
    }
}

fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

fn note_loss(losses: &mut BTreeMap<String, (u32, u64)>, name: String, value: f64, now_ms: u64) {
    let diverged = [PrintedMetric {
        name,
        last: f64::INFINITY,
        ..PrintedMetric::default()
    }];
    let Some(loss) = diverged_loss(&diverged) else {
        return;
    };
    if losses.len() < LOSSES_MAX || losses.contains_key(&loss.name) {
        let state = losses.entry(loss.name.clone()).or_default();
        *state = match *state {
            _ if value.is_finite() => (0, 0),
            (0, _) => (1, now_ms),
            (count, since_ms) => (count.saturating_add(1), since_ms),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::path::Path;

    use super::*;

    fn append(output: &mut Output, path: &Path, text: &str, now_ms: u64) -> Shown {
        let mut options = File::options();
        let mut file = options.append(true).create(true).open(path).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        let files = vec![(File::open(path).unwrap(), path.to_owned(), Source::Stdout)];
        output.read(files, now_ms).0
    }

    #[test]
    fn only_new_lines_are_judged() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut output) = (directory.path().join("stdout.txt"), Output::default());
        let mut show = |text: &str| append(&mut output, &path, text, 0);
        assert_eq!(show("step 1\nstep 2\nheartbeat\n"), Shown::Step);
        assert_eq!(show(""), Shown::Nothing);
        assert_eq!(show(&"heartbeat\n".repeat(100_001)), Shown::Nothing);
        assert_eq!(show("heartbeat\nste"), Shown::Nothing);
        assert_eq!(show("p 3\n"), Shown::Step);
    }

    #[test]
    fn a_loss_has_diverged_when_it_stays_nan() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut output) = (directory.path().join("stdout.txt"), Output::default());
        let text = "loss=nan\nloss=nan\nloss=0.5 best_loss=inf\nloss=nan\n";
        append(&mut output, &path, text, 1_000);
        assert_eq!(output.nan_loss(2_000), None);
        assert_eq!(output.nan_loss(11_000), Some("loss"));
        append(&mut output, &path, "loss=nan\nloss=inf\n", 2_000);
        assert_eq!(output.nan_loss(2_000), Some("loss"));
    }
}
