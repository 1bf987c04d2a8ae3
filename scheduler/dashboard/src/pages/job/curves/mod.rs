//! Builds the curves of a job's metrics over all its attempts: from the files in which nodes record
//! event files and `metrics.jsonl`, and for other metrics from the logs.
//!
//! The bytes that are read and the time that it takes are bounded, whatever a job writes and
//! however often it was retried.
//!
//! | Source | What is drawn |
//! |---|---|
//! | Event files and `metrics.jsonl` | The first 200 values, then about one for each 1 % of the series, and the last. Nodes add them to `curves-ATTEMPT-NODE.tsv` beside the logs once a minute, up to 4 MiB |
//! | Logs | A log of up to 2 MiB is read completely, and a longer one in evenly spaced parts. The earlier attempts of a job share 8 MiB |
//!
//! A curve has about 500 points at most. The tab names the attempts whose files it could not read
//! within ten seconds.

mod join;
mod log;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};
use trainyard_http::{Cache, Calls};
use trainyard_proto::v1::{ExecutionState, FileInfo, Job};
use trainyard_shared::job::curve_file;
use trainyard_shared::job::log_metrics::{Source, metrics};

use super::address::FileQuery;
use super::{read, streams};
use join::AttemptValues;
use log::{CurveBuilder, Printed};

/// Bytes that are read of a log, and of the logs of one stream of all earlier attempts.
const LOG_BYTES: u64 = 2 << 20;
const EARLIER_LOG_BYTES: u64 = 8 << 20;
/// Files of curves that are read of one attempt. Each node may have one.
const CURVE_FILES: usize = 2;
/// Bytes of such files after which no earlier attempt is read.
const CURVE_BYTES: u64 = 16 << 20;
/// How long a page waits for the files of all attempts.
const PATIENCE: Duration = Duration::from_secs(10);
/// For how long pages share the curves of a job.
const FRESH: Duration = Duration::from_secs(15);
/// Jobs whose curves are kept.
const KEPT: usize = 100;
/// Jobs that are read at a time for all pages, so that users who read their logs do not wait for
/// curves.
static READERS: Semaphore = Semaphore::const_new(4);

/// What a job has reported.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Curves {
    pub(crate) all: Vec<Curve>,
    /// The last value of each counter in the logs.
    pub(crate) counters: Vec<(&'static str, f64)>,
    /// Only parts of a log were read.
    pub(crate) is_sampled: bool,
    /// The attempts whose files could not be read.
    pub(crate) missing: Vec<u32>,
}

/// The values of one number.
#[derive(Debug, PartialEq)]
pub(crate) struct Curve {
    pub(crate) name: String,
    /// What the x-axis counts; empty: the position in the log.
    pub(crate) along: &'static str,
    pub(crate) points: Vec<(f64, f64)>,
    /// The points of earlier attempts beyond the last of `points`.
    pub(crate) abandoned: Vec<(f64, f64)>,
    /// The x from which no value is finite.
    pub(crate) diverged_at: Option<f64>,
    /// It is from a file of curves, which may lack the latest values of a running job.
    pub(crate) is_recorded: bool,
}

impl Curve {
    /// The name of the x-axis.
    pub(crate) fn axis(&self) -> &'static str {
        match self.along {
            "" => "bytes of log",
            counter => counter,
        }
    }
}

impl Curves {
    pub(crate) fn find(&self, name: &str) -> Option<&Curve> {
        self.all.iter().find(|curve| curve.name == name)
    }
}

/// Curves of jobs that pages share.
pub(crate) type CurveCache = Arc<Cache<Arc<Curves>>>;

pub(crate) fn known() -> CurveCache {
    Cache::new(FRESH, KEPT)
}

/// The curves of a job, which must have been read in the visitor's name.
pub(crate) async fn of(
    calls: &Calls,
    known: &CurveCache,
    job: &Job,
) -> Result<Arc<Curves>, Status> {
    let key = format!(
        "{} {} {} {}",
        job.name,
        job.uid,
        job.attempts.len(),
        job.execution_state
    );
    let ask = async || read_attempts(calls, job).await.map(Arc::new);
    known.get(&key, ask).await
}

/// Reads the latest attempt first, so that a lack of time costs the oldest. Fails only if no
/// attempt can be read.
async fn read_attempts(calls: &Calls, job: &Job) -> Result<Curves, Status> {
    let deadline = Instant::now() + PATIENCE;
    let late = |_| Status::unavailable("The node that has the log is not responding.");
    let _turn = timeout_at(deadline, READERS.acquire())
        .await
        .map_err(late)?;
    let names: Vec<String> = metrics(job).into_iter().map(|metric| metric.name).collect();
    let earlier = job.attempts.len().saturating_sub(1).max(1) as u64;
    let (mut attempts, mut missing, mut failure) = (Vec::new(), Vec::new(), None);
    let mut curve_bytes = 0;
    for (age, attempt) in job.attempts.iter().rev().enumerate() {
        if curve_bytes >= CURVE_BYTES {
            missing.push(attempt.number);
            continue;
        }
        let reader = Reader {
            calls,
            job,
            logs: FileQuery::logs(attempt.number),
            log_bytes: if age == 0 {
                LOG_BYTES
            } else {
                LOG_BYTES.min(EARLIER_LOG_BYTES / earlier)
            },
            // The last line of any other attempt may be cut off.
            is_complete: age == 0 && job.execution_state() == ExecutionState::Succeeded,
        };
        let read = timeout_at(deadline, reader.read(&names, &mut curve_bytes)).await;
        match read.map_err(late).and_then(|read| read) {
            Ok(values) => attempts.push(values),
            // An attempt that never launched its tasks has no files.
            Err(status)
                if age > 0 && status.code() == Code::NotFound && attempt.launch_time.is_none() => {}
            Err(status) => {
                missing.push(attempt.number);
                failure.get_or_insert(status);
            }
        }
    }
    if let Some(status) = failure.filter(|_| attempts.is_empty()) {
        return Err(status);
    }
    attempts.reverse();
    missing.reverse();
    Ok(Curves {
        missing,
        ..join::join(&attempts)
    })
}

/// Reads the files of one attempt.
struct Reader<'a> {
    calls: &'a Calls,
    job: &'a Job,
    logs: FileQuery,
    log_bytes: u64,
    is_complete: bool,
}

impl Reader<'_> {
    /// `names`: the metrics that the job stores. Adds the size of its files of curves to
    /// `curve_bytes`.
    async fn read(&self, names: &[String], curve_bytes: &mut u64) -> Result<AttemptValues, Status> {
        let files = read::list(self.calls, self.job, &self.logs).await?;
        let mut values = AttemptValues::default();
        let is_own =
            |file: &&FileInfo| curve_file::attempt_of(&file.name) == Some(self.logs.attempt);
        for file in files.iter().filter(is_own).take(CURVE_FILES) {
            let length = file.size_bytes.min(curve_file::BYTES_MAX);
            let wanted = self.logs.of_file(&file.name);
            let data = read::bytes(self.calls, &self.job.name, &wanted, 0, length).await?;
            *curve_bytes += length;
            values.add_recorded(&String::from_utf8_lossy(&data), names);
        }
        let rank = streams::ranks(&files).first().copied().unwrap_or_default();
        for (stream, source) in streams::STREAMS
            .into_iter()
            .zip([Source::Stdout, Source::Stderr])
        {
            let file = streams::find(&files, &streams::name(stream, rank));
            if let Some(file) = file.filter(|file| file.size_bytes > 0) {
                let sections = log::sections(file.size_bytes, self.log_bytes);
                values.add_printed(
                    self.read_log(file, source, &sections).await?,
                    sections.len() > 1,
                );
            }
        }
        Ok(values)
    }

    async fn read_log(
        &self,
        file: &FileInfo,
        source: Source,
        sections: &[(u64, u64)],
    ) -> Result<Printed, Status> {
        let wanted = self.logs.of_file(&file.name);
        let mut client = self.calls.jobs();
        let mut reading = CurveBuilder::new(source);
        for &(offset, length) in sections {
            reading.jump(offset);
            let mut request = wanted.request(&self.job.name, offset, false);
            request.end_offset = offset + length;
            let mut pieces = client.stream_logs(request).await?.into_inner();
            while reading.offset < offset + length
                && let Some(piece) = pieces.message().await?
            {
                // Data beyond this section would be read twice.
                let left = offset + length - reading.offset;
                let mut data = piece.data;
                data.truncate(usize::try_from(left).unwrap_or(usize::MAX));
                reading.take(&data);
            }
        }
        if self.is_complete {
            reading.end_line();
        }
        Ok(reading.finish())
    }
}
