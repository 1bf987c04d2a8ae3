//! Leaves out of a file's stream what its reader does not want: the lines without a text, and the
//! bytes after an offset. The reader checks each line again, so more may pass than it wants.

use prost::bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trainyard_proto::v1::FileChunk;
use trainyard_runtime::daemon::spawn;
use trainyard_shared::text::search::Needle;

use super::relay::CHUNK_MAX;

/// Fewer bytes between two matches are cheaper to send than another message.
const GAP_MIN: usize = 256;
/// The reader hears of the search after so many bytes without a match.
const PROGRESS_BYTES: u64 = 4 << 20;

type Chunks = ReceiverStream<Result<FileChunk, Status>>;

/// See `StreamLogsRequest.containing` and `end_offset`.
pub(super) fn apply(chunks: Chunks, containing: &str, end_offset: u64) -> Chunks {
    if containing.is_empty() && end_offset == 0 {
        return chunks;
    }
    let mut sieve = (!containing.is_empty()).then(|| Sieve::new(containing));
    let (mut chunks, (sender, passed)) = (chunks.into_inner(), mpsc::channel(1));
    let end_offset = if end_offset == 0 {
        u64::MAX
    } else {
        end_offset
    };
    spawn::spawn(async move {
        let pass = async {
            while let Some(chunk) = chunks.recv().await {
                let mut chunk = match chunk {
                    Ok(chunk) => chunk,
                    Err(error) => return sender.send(Err(error)).await,
                };
                let left = end_offset.saturating_sub(chunk.offset);
                chunk
                    .data
                    .truncate(usize::try_from(left).unwrap_or(usize::MAX));
                let is_last = chunk.data.len() as u64 == left;
                let passed = match &mut sieve {
                    Some(sieve) => sieve.take(chunk),
                    None => vec![chunk],
                };
                for chunk in passed {
                    sender.send(Ok(chunk)).await?;
                }
                if is_last {
                    break;
                }
                tokio::task::yield_now().await;
            }
            for chunk in sieve.iter_mut().flat_map(Sieve::finish) {
                sender.send(Ok(chunk)).await?;
            }
            Ok(())
        };
        tokio::select! {
            _ = pass => {}
            () = sender.closed() => {}
        }
    });
    ReceiverStream::new(passed)
}

/// Pure. A frame of a progress bar is searched like a line. After a match, the rest of its line
/// passes too, because only the last frame counts for some readers.
struct Sieve {
    needle: Needle,
    /// The bytes that are not searched yet, and their offset.
    rest: Vec<u8>,
    offset: u64,
    is_passing: bool,
    /// The bytes and line feeds that were left out since the last message.
    skipped: (u64, u64),
}

impl Sieve {
    fn new(text: &str) -> Self {
        Self {
            needle: Needle::new(text),
            rest: Vec::new(),
            offset: 0,
            is_passing: false,
            skipped: (0, 0),
        }
    }

    fn take(&mut self, chunk: FileChunk) -> Vec<FileChunk> {
        if chunk.after_gap || chunk.data.is_empty() {
            let mut passed = self.finish();
            self.is_passing = chunk.data.last().is_some_and(|last| *last != b'\n');
            passed.push(chunk);
            return passed;
        }
        self.offset = chunk.offset - self.rest.len() as u64;
        let last_end = chunk.data.iter().rposition(ends_frame);
        let whole = last_end.map_or(0, |at| self.rest.len() + at + 1);
        self.rest.extend_from_slice(&chunk.data);
        let mut passed = self.search(whole);
        // A line that is too long to keep is left to the reader.
        self.is_passing |= self.rest.len() > CHUNK_MAX;
        if self.is_passing {
            passed.extend(self.search(self.rest.len()));
        }
        if self.skipped.0 >= PROGRESS_BYTES {
            passed.push(self.message(Bytes::new()));
        }
        passed
    }

    /// Searches the last line, and says where the stream has ended.
    fn finish(&mut self) -> Vec<FileChunk> {
        let mut passed = self.search(self.rest.len());
        if self.skipped.0 > 0 {
            passed.push(self.message(Bytes::new()));
        }
        passed
    }

    fn search(&mut self, length: usize) -> Vec<FileChunk> {
        if length == 0 {
            return Vec::new();
        }
        let rest = self.rest.split_off(length);
        let data = Bytes::from(std::mem::replace(&mut self.rest, rest));
        let (mut passed, mut done) = (Vec::new(), 0);
        for run in self.runs(&data) {
            self.skip(&data[done..run.start]);
            for start in run.clone().step_by(CHUNK_MAX) {
                passed.push(self.message(data.slice(start..run.end.min(start + CHUNK_MAX))));
            }
            done = run.end;
        }
        self.skip(&data[done..]);
        passed
    }

    /// The parts of whole frames that pass.
    fn runs(&mut self, data: &[u8]) -> Vec<std::ops::Range<usize>> {
        let (mut runs, mut start) = (Vec::<std::ops::Range<usize>>::new(), 0);
        // Most blocks have no match, and are not split.
        if !self.is_passing && !self.needle.is_in(data) {
            return runs;
        }
        for frame in data.split_inclusive(ends_frame) {
            let end = start + frame.len();
            if self.is_passing || self.needle.is_in(frame) {
                self.is_passing = !frame.ends_with(b"\n");
                match runs.last_mut().filter(|run| start - run.end < GAP_MIN) {
                    Some(run) => run.end = end,
                    None => runs.push(start..end),
                }
            }
            start = end;
        }
        runs
    }

    fn skip(&mut self, data: &[u8]) {
        self.offset += data.len() as u64;
        self.skipped.0 += data.len() as u64;
        self.skipped.1 += data.iter().filter(|byte| **byte == b'\n').count() as u64;
    }

    fn message(&mut self, data: Bytes) -> FileChunk {
        let (offset, (bytes, lines)) = (self.offset, std::mem::take(&mut self.skipped));
        self.offset += data.len() as u64;
        FileChunk {
            offset,
            data,
            skipped_lines: (bytes > 0).then_some(lines),
            ..FileChunk::default()
        }
    }
}

fn ends_frame(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

#[cfg(test)]
mod tests {
    use tokio_stream::StreamExt as _;

    use super::*;

    async fn passed(log: &[u8], piece: usize, text: &str, end_offset: u64) -> Vec<FileChunk> {
        let (sender, chunks) = mpsc::channel(log.len());
        for (number, data) in log.chunks(piece).enumerate() {
            let chunk = FileChunk {
                offset: (number * piece) as u64,
                data: Bytes::copy_from_slice(data),
                ..FileChunk::default()
            };
            sender.try_send(Ok(chunk)).unwrap();
        }
        drop(sender);
        let passed = apply(ReceiverStream::new(chunks), text, end_offset);
        passed.map(Result::unwrap).collect().await
    }

    #[tokio::test]
    async fn every_matching_line_passes_with_its_offset_and_number() {
        let long = "x".repeat(3 * CHUNK_MAX);
        let words = [
            "step 17 ",
            "a line of text\n",
            "\r\n",
            "50%\r",
            "\x1b[1m",
            "\x1b]8;",
            "\n",
        ];
        for seed in 0..15 {
            let mut random = fastrand::Rng::with_seed(seed);
            let word = |_| match random.u32(..2_000) {
                0 if seed % 5 == 0 => long.as_str(),
                1..4 => "\nÉR\x1b[0mROR",
                _ => words[random.usize(..words.len())],
            };
            let log = String::from_iter((0..4_000).map(word)).into_bytes();
            let piece = [97, 1_000, CHUNK_MAX][seed as usize % 3];
            let (mut got, mut end) = (vec![0; log.len()], 0);
            for chunk in passed(&log, piece, "érror", 0).await {
                let start = chunk.offset as usize;
                assert_eq!(chunk.skipped_lines.is_some(), start > end);
                let lines = chunk.skipped_lines.unwrap_or(0) as usize;
                let count = |data: &[u8]| data.iter().filter(|byte| **byte == b'\n').count();
                assert_eq!(lines, count(&log[end..start]), "seed {seed}");
                end = start + chunk.data.len();
                assert!(chunk.data.len() <= CHUNK_MAX);
                got[start..end].copy_from_slice(&chunk.data);
            }
            assert_eq!(end, log.len());
            let mut start = 0;
            for line in log.split_inclusive(|byte| *byte == b'\n') {
                if line.starts_with("ÉR".as_bytes()) {
                    assert!(got[start..].starts_with(line), "seed {seed} at {start}");
                }
                start += line.len();
            }
            let sent = got.iter().filter(|byte| **byte != 0).count();
            assert!(
                seed % 5 == 0 || sent < log.len() / 10,
                "seed {seed}: {sent}"
            );
        }
    }

    #[tokio::test]
    async fn a_stream_stops_at_its_end_offset() {
        for end in [3, 4, 5] {
            let chunks = passed(b"0123456789", 4, "", end).await;
            let data = Vec::from_iter(chunks.into_iter().flat_map(|chunk| chunk.data));
            assert_eq!(data, b"0123456789"[..end as usize]);
        }
    }
}
