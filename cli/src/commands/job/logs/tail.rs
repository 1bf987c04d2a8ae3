//! Finds the offset of the last lines of a file. The node does that, unless it or the scheduler is
//! of an older release.

use std::collections::VecDeque;

use tonic::Status;
use trainyard_proto::v1::{ListJobFilesRequest, StreamLogsRequest};
use trainyard_runtime::rpc::overload::is_refused_for;

use crate::api::Api;
use crate::api::errors::{has_newer_field, is_no_file};

/// The size of the first read from the end. It is quadrupled until there are enough lines.
const FIRST_BYTES: u64 = 64 * 1024;

/// The offset of the file's last `lines` lines. 0 if the file is shorter or missing.
pub(crate) async fn begin(
    api: &Api,
    request: &StreamLogsRequest,
    lines: usize,
) -> Result<u64, Status> {
    let mut chunks = api.client().stream_logs(StreamLogsRequest {
        tail_lines: Some(lines as u64),
        follow: false,
        ..request.clone()
    });
    match chunks.message().await {
        Ok(Some(first)) if first.is_tail => Ok(first.offset),
        Ok(Some(_)) => {
            drop(chunks);
            search(api, request, lines).await
        }
        Err(status) if has_newer_field(&status) => search(api, request, lines).await,
        Ok(None) => Ok(0),
        Err(status) if is_no_file(&status) || is_refused_for(&status, "NOT_YET") => Ok(0),
        Err(status) => Err(status),
    }
}

/// Reads ever larger ends of the file, and keeps only the offsets of the lines.
async fn search(api: &Api, request: &StreamLogsRequest, lines: usize) -> Result<u64, Status> {
    let listed = api
        .list_job_files(ListJobFilesRequest {
            name: request.name.clone(),
            output_directory_id: request.output_directory_id.clone(),
            directory: request.directory.clone(),
            attempt: request.attempt,
            ..ListJobFilesRequest::default()
        })
        .await?;
    let mut files = listed.files.into_iter();
    let Some(file) = files.find(|file| file.name == request.file) else {
        return Ok(0);
    };
    let mut bytes = FIRST_BYTES;
    loop {
        let from = file.size_bytes.saturating_sub(bytes);
        let mut found = LineStarts::new(from, lines);
        let mut chunks = api.client().stream_logs(StreamLogsRequest {
            offset: from,
            follow: false,
            ..request.clone()
        });
        while let Some(chunk) = chunks.message().await? {
            if chunk.after_gap {
                found.at = chunk.offset;
            }
            found.push(&chunk.data);
            // The file may grow faster than it can be read.
            if found.at >= file.size_bytes {
                break;
            }
        }
        match found.begin() {
            Some(offset) => return Ok(offset),
            None => bytes = bytes.saturating_mul(4),
        }
    }
}

/// The start of `data` with at most `left` line ends, which are subtracted from it.
pub(super) fn take_lines<'a>(data: &'a [u8], left: &mut usize) -> &'a [u8] {
    let lines = data.split_inclusive(|byte| *byte == b'\n').take(*left);
    let mut length = 0;
    for line in lines {
        length += line.len();
        *left -= usize::from(line.ends_with(b"\n"));
    }
    &data[..length]
}

/// Beginnings of the last lines of what was read so far.
struct LineStarts {
    from: u64,
    at: u64,
    lines: usize,
    starts: VecDeque<u64>,
    /// The next byte begins a line.
    is_fresh: bool,
}

impl LineStarts {
    /// Starts at the offset `from`, which may be inside a line unless it is 0.
    fn new(from: u64, lines: usize) -> Self {
        Self {
            from,
            at: from,
            lines,
            starts: VecDeque::new(),
            is_fresh: from == 0,
        }
    }

    fn push(&mut self, data: &[u8]) {
        for byte in data {
            if std::mem::replace(&mut self.is_fresh, *byte == b'\n') {
                self.starts.push_back(self.at);
                if self.starts.len() > self.lines {
                    self.starts.pop_front();
                }
            }
            self.at += 1;
        }
    }

    /// `None`: the lines begin before the piece.
    fn begin(&self) -> Option<u64> {
        if self.lines == 0 {
            return Some(self.at);
        }
        let is_complete = self.from == 0 || self.starts.len() == self.lines;
        is_complete.then(|| self.starts.front().copied().unwrap_or(self.at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::start_scheduler;

    #[test]
    fn no_more_lines_are_taken_than_were_requested() {
        let mut left = 3;
        assert_eq!(take_lines(b"a\nb", &mut left), b"a\nb");
        assert_eq!(take_lines(b"c\nd\ne\n", &mut left), b"c\nd\n");
        assert_eq!(left, 0);
    }

    #[test]
    fn lines_are_counted_from_the_end() {
        let begin = |from: u64, text: &str, lines: usize| {
            let mut starts = LineStarts::new(from, lines);
            for piece in text.as_bytes().chunks(2) {
                starts.push(piece);
            }
            starts.begin()
        };
        assert_eq!(begin(0, "a\nbc\nd\n", 2), Some(2));
        assert_eq!(begin(0, "a\nbc\nd", 1), Some(5));
        assert_eq!(begin(0, "a\nbc\nd", 9), Some(0));
        assert_eq!(begin(0, "", 3), Some(0));
        assert_eq!(begin(0, "a\n", 0), Some(2));
        assert_eq!(begin(100, "a\nbc\nd\n", 2), Some(102));
        assert_eq!(begin(100, "a\nbc\nd\n", 3), None);
    }

    #[tokio::test]
    async fn a_long_file_is_read_from_its_end() {
        let (scheduler, api) = start_scheduler().await;
        let line = format!("{}\n", "x".repeat(999));
        scheduler.logs.write(1, "stdout.txt", &line.repeat(300));
        let request = StreamLogsRequest {
            file: "stdout.txt".to_owned(),
            attempt: 1,
            ..StreamLogsRequest::default()
        };
        for (lines, offset) in [(1, 299_000), (100, 200_000), (300, 0), (900, 0)] {
            assert_eq!(begin(&api, &request, lines).await.unwrap(), offset);
        }
    }
}
