//! Reads the end of an attempt's log, for notifications.

use std::sync::Arc;

use tokio_stream::StreamExt as _;
use trainyard_proto::v1::{ListJobFilesRequest, StreamLogsRequest};

use super::{list::list, relay::stream};
use crate::context::Context;

/// Bytes that are read.
const TAIL: usize = 8_192;

/// The end of `file`, or if that is empty of the first stderr or stdout file that is not. The caller checks who may read it.
pub async fn tail(
    context: &Arc<Context>,
    job: &str,
    uid: &str,
    attempt: u32,
    file: Option<&str>,
) -> Option<String> {
    let is_same_job = || context.state().job(job).is_some_and(|it| it.uid == uid);
    let request = ListJobFilesRequest {
        name: job.to_owned(),
        attempt,
        ..ListJobFilesRequest::default()
    };
    let files = list(context, &request).await.ok()?.files;
    let stdout = file.map(|it| it.replacen("stderr", "stdout", 1));
    let prefixes = [file, stdout.as_deref(), Some("stderr"), Some("stdout")];
    let found = prefixes.into_iter().flatten().find_map(|prefix| {
        files
            .iter()
            .find(|it| it.name.starts_with(prefix) && it.size_bytes > 0)
    })?;
    let request = StreamLogsRequest {
        name: job.to_owned(),
        attempt,
        file: found.name.clone(),
        offset: found.size_bytes.saturating_sub(TAIL as u64),
        ..StreamLogsRequest::default()
    };
    let mut chunks = stream(Arc::clone(context), &request).ok()?;
    let mut bytes = Vec::new();
    while bytes.len() < TAIL
        && let Some(chunk) = chunks.next().await
    {
        bytes.extend_from_slice(&chunk.ok()?.data);
    }
    is_same_job().then(|| String::from_utf8_lossy(&bytes).into_owned())
}
