//! Asks the node for the offset of a file's last lines, and counts lines as they are printed.

use tonic::Status;
use trainyard_proto::v1::StreamLogsRequest;
use trainyard_runtime::rpc::overload::is_refused_for;

use crate::api::Api;
use crate::api::errors::is_no_file;

/// The offset of the file's last `lines` lines. 0 if the file is shorter or missing.
pub(crate) async fn begin(
    api: &Api,
    request: &StreamLogsRequest,
    lines: usize,
) -> Result<u64, Status> {
    let mut chunks = api.client().stream_logs(StreamLogsRequest {
        tail_lines: Some(lines as u64),
        follow: false,
        containing: String::new(),
        ..request.clone()
    });
    match chunks.message().await {
        Ok(first) => Ok(first.map_or(0, |first| first.offset)),
        Err(status) if is_no_file(&status) || is_refused_for(&status, "NOT_YET") => Ok(0),
        Err(status) => Err(status),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::start_scheduler;

    #[test]
    fn no_more_lines_are_taken_than_were_requested() {
        let mut left = 3;
        assert_eq!(take_lines(b"a\nb", &mut left), b"a\nb");
        assert_eq!(take_lines(b"c\nd\ne\n", &mut left), b"c\nd\n");
        assert_eq!(left, 0);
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
