//! Lists the directories of a job or a storage, and reads bounded parts of its files. A page never
//! waits long for a node.

use std::time::Duration;

use tonic::{Code, Status};
use trainyard_http::Calls;
use trainyard_proto::v1::{FileInfo, Job, ListJobFilesRequest, ListJobFilesResponse};
use trainyard_shared::text::escape;

use super::address::FileQuery;
use crate::data::storage_files::Storage;

/// How long a page waits for a node.
const PATIENCE: Duration = Duration::from_secs(3);

/// The result, or an error if the node takes too long.
pub(super) async fn in_time<T>(work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::unavailable("The node that has the files is not responding.");
    tokio::time::timeout(PATIENCE, work).await.map_err(late)?
}

/// One page of a directory, from the name that follows `after`.
pub(super) async fn page(
    calls: &Calls,
    job: &str,
    wanted: &FileQuery,
    after: &str,
) -> Result<ListJobFilesResponse, Status> {
    if let Some(storage) = Storage::of(job) {
        return in_time(storage.list(calls, &wanted.directory, after, super::files::FILES + 1))
            .await;
    }
    let mut client = calls.jobs();
    let request = ListJobFilesRequest {
        name: job.to_owned(),
        output_directory_id: wanted.output.clone(),
        directory: wanted.directory.clone(),
        attempt: wanted.attempt,
        after: after.to_owned(),
    };
    Ok(in_time(client.list_job_files(request)).await?.into_inner())
}

/// The files of a directory; none if the job has not written any yet.
pub(super) async fn list(
    calls: &Calls,
    job: &Job,
    wanted: &FileQuery,
) -> Result<Vec<FileInfo>, Status> {
    if job.attempts.is_empty() {
        return Ok(Vec::new());
    }
    match page(calls, &job.name, wanted, "").await {
        Err(status) if status.code() == Code::NotFound && super::lookup::is_live(job) => {
            Ok(Vec::new())
        }
        found => Ok(found?.files),
    }
}

/// Up to `length` bytes of a file.
pub(super) async fn bytes(
    calls: &Calls,
    job: &str,
    wanted: &FileQuery,
    from: u64,
    length: u64,
) -> Result<Vec<u8>, Status> {
    let mut request = wanted.request(job, from, false);
    request.end_offset = from.saturating_add(length);
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    if let Some(storage) = Storage::of(job) {
        return in_time(async {
            storage
                .open(calls, &wanted.path(), from)
                .await?
                .take(length)
                .await
        })
        .await;
    }
    in_time(async {
        let mut pieces = calls.jobs().stream_logs(request).await?.into_inner();
        let mut data = Vec::new();
        while data.len() < length
            && let Some(piece) = pieces.message().await?
        {
            data.extend_from_slice(&piece.data);
        }
        data.truncate(length);
        Ok(data)
    })
    .await
}

/// The length of the incomplete line with which `data` starts. 0 if nothing would remain.
pub(super) fn partial_line(data: &[u8]) -> usize {
    let end = data.iter().position(|byte| *byte == b'\n').map(|at| at + 1);
    end.filter(|end| *end < data.len()).unwrap_or(0)
}

/// The lines as a terminal would leave them: without colours, and with the last state of each
/// progress bar.
pub(super) fn plain_lines(data: &[u8]) -> Vec<String> {
    let text = escape::without_terminal_codes(&String::from_utf8_lossy(data));
    let last_state = |line: &str| {
        let shown = line.rsplit('\r').find(|part| !part.is_empty());
        escape::lines(shown.unwrap_or_default()).into_owned()
    };
    text.trim_end().lines().map(last_state).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_lose_their_colours_and_earlier_states() {
        let lines = plain_lines(b"\x1b[31mred\x1b[0m\r\n10%\r99%\r\n\n\tend\x07\n\n");
        assert_eq!(lines, ["red", "99%", "", "\tend\\u{7}"]);
    }

    #[test]
    fn a_part_starts_with_a_whole_line_unless_it_has_only_one() {
        assert_eq!(
            [&b"ab\ncd"[..], b"abc\n", b"abc", b""].map(partial_line),
            [3, 0, 0, 0]
        );
    }
}
