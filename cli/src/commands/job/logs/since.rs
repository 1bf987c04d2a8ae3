//! Finds the offset in a log at a given time, from the node's periodic records of the log's length.

use std::time::Duration;

use tokio::time::timeout;
use tonic::{Code, Status};
use trainyard_proto::v1::{Attempt, Job, StreamLogsRequest};
use trainyard_shared::job::accessors::all_parts;
use trainyard_shared::text::duration;

use super::stamps::Stamps;
use crate::api::Api;
use crate::api::errors::is_no_file;
use crate::args::time;
use crate::output::console::note;
use crate::output::text::{last_segment, now};

/// How long a node may take to send its records, which only it has.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(5);

/// A moment in the past.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Since {
    /// Seconds before now, by the schedulers' clock.
    Ago(i64),
    /// Seconds since 1970.
    At(i64),
}

impl Since {
    /// Seconds since 1970. The schedulers' clock is known only after an answer.
    pub(crate) fn seconds(self) -> i64 {
        match self {
            Self::Ago(seconds) => now().seconds.saturating_sub(seconds),
            Self::At(time) => time,
        }
    }
}

/// Parses a timestamp, or a duration before now.
pub(crate) fn parse(text: &str) -> Result<Since, String> {
    const EXPECTED: &str =
        "expected a duration (30m, 2h) or a time (08:30, 2026-11-01T12:00, 2026-11-01T12:00Z)";
    let Ok(ago) = duration::parse(text) else {
        return time::past(text, EXPECTED).map(|time| Since::At(time.seconds));
    };
    if text.contains(':') {
        note(&format!(
            "trainyard: --since {text} is read as a duration; for a time of day, leave out the seconds or add the date"
        ));
    }
    Ok(Since::Ago(ago.seconds))
}

/// The file's length at that time, or 0 if unknown.
pub(crate) async fn begin(
    api: &Api,
    request: &StreamLogsRequest,
    since: Since,
) -> Result<u64, Status> {
    let job = api.get_job(&request.name).await?;
    let since = since.seconds();
    // A node records no length when an attempt ends.
    let end = attempt(&job, request).and_then(|attempt| attempt.end_time);
    if end.is_some_and(|end| end.seconds < since) {
        return super::tail::begin(api, request, 0).await;
    }
    let stamps = records(api, &job, request, "--since").await?;
    Ok(stamps.map_or(0, |stamps| stamps.length_at(since)))
}

/// The times of the file's lines. `None` if they are not known.
pub(crate) async fn stamps(
    api: &Api,
    request: &StreamLogsRequest,
) -> Result<Option<Stamps>, Status> {
    let job = api.get_job(&request.name).await?;
    records(api, &job, request, "--timestamps").await
}

async fn records(
    api: &Api,
    job: &Job,
    request: &StreamLogsRequest,
    flag: &str,
) -> Result<Option<Stamps>, Status> {
    let Some(file) = notes(job, request) else {
        return Ok(None);
    };
    let end = attempt(job, request).and_then(|attempt| attempt.end_time);
    let of = |text: &str| Some(Stamps::of(text, &request.file, end.map(|end| end.seconds)));
    let wanted = StreamLogsRequest {
        file,
        offset: 0,
        follow: false,
        containing: String::new(),
        ..request.clone()
    };
    match timeout(RECORDS_TIMEOUT, read(api, wanted)).await {
        Ok(Ok(text)) => Ok(of(&text)),
        // The job has just started. Old data: attempts of early releases have no such records.
        Ok(Err(status)) if is_no_file(&status) => Ok(of("")),
        Ok(Err(status)) if status.code() != Code::FailedPrecondition => Err(status),
        // The log itself may be on a share.
        Ok(Err(_)) | Err(_) => {
            note(&format!(
                "trainyard: ignoring {flag} for {}, because its node is lost or does not respond",
                request.file
            ));
            Ok(None)
        }
    }
}

pub(crate) async fn read(api: &Api, request: StreamLogsRequest) -> Result<String, Status> {
    let mut chunks = api.client().stream_logs(request);
    let mut text = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        text.extend_from_slice(&chunk.data);
    }
    Ok(String::from_utf8_lossy(&text).into_owned())
}

fn attempt<'a>(job: &'a Job, request: &StreamLogsRequest) -> Option<&'a Attempt> {
    let is_meant = |attempt: &&Attempt| attempt.number == request.attempt;
    job.attempts.iter().find(is_meant).or(job.attempts.last())
}

/// Locates the length records of the node that writes the file.
fn notes(job: &Job, request: &StreamLogsRequest) -> Option<String> {
    let attempt = attempt(job, request)?;
    let [_, _, ..] = attempt.nodes[..] else {
        return Some("times.txt".to_owned());
    };
    let node = all_parts(attempt).rfind(|node| {
        let files = node.status.as_ref().map(|status| &status.files);
        files.is_some_and(|files| files.contains(&request.file))
    })?;
    Some(format!("times-{}.txt", last_segment(&node.node)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_maps_to_an_offset() {
        let notes = "10 3 stdout.txt\n20 1 stderr.txt\n30 9 stdout.txt\n";
        for (since, place) in [(5, 0), (10, 3), (29, 3), (99, 9)] {
            assert_eq!(
                Stamps::of(notes, "stdout.txt", None).length_at(since),
                place,
                "{since}"
            );
        }
        assert_eq!(Stamps::of("damaged", "stdout.txt", None).length_at(9), 0);
    }

    #[tokio::test]
    async fn nothing_was_written_after_the_end() {
        let (scheduler, api) = crate::tests::start_scheduler().await;
        let name = crate::tests::name_of("j");
        let end_time = Some(prost_types::Timestamp {
            seconds: 100,
            nanos: 0,
        });
        scheduler.put_job(Job {
            name: name.clone(),
            attempts: vec![Attempt {
                number: 1,
                end_time,
                ..Attempt::default()
            }],
            ..Job::default()
        });
        scheduler.logs.write(1, "stdout.txt", "old\n");
        let request = StreamLogsRequest {
            name,
            file: "stdout.txt".to_owned(),
            attempt: 1,
            ..StreamLogsRequest::default()
        };
        assert_eq!(begin(&api, &request, Since::At(99)).await.unwrap(), 0);
        assert_eq!(begin(&api, &request, Since::At(101)).await.unwrap(), 4);
    }

    #[test]
    fn since_accepts_a_duration_or_a_timestamp() {
        assert_eq!(parse("1h"), Ok(Since::Ago(3600)));
        assert_eq!(parse("2026-11-01T12:00:00Z"), Ok(Since::At(1_793_534_400)));
        assert!(parse("PT10M").is_ok());
        assert!(parse("yesterday").is_err());
        assert!(parse("2026-13-01T00:00:00Z").unwrap_err().contains("30m"));
    }
}
