//! Builds curves of the metrics that a script prints by reading the job's log, which is the only place where they are stored.
//!
//! A long log is sampled at even intervals, so the cost does not depend on how much a job writes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tonic::Status;
use trainyard_http::{Cache, Calls};
use trainyard_proto::v1::job_service_client::JobServiceClient;
use trainyard_proto::v1::{ExecutionState, FileInfo, Job};
use trainyard_shared::job::log_metrics::{COUNTERS, Evidence, METRICS_MAX, Parser, Source};

use super::address::FileQuery;
use super::{read, streams};

/// A log up to this size is read whole.
const WHOLE: u64 = 2 << 20;
/// Pieces that are read of a longer one.
const PIECES: u64 = 32;
/// Bytes of each.
const PIECE: u64 = 64 << 10;
/// Longest line that is looked at.
const LINE: usize = 16 << 10;
/// Points of a curve; twice as many at most.
const POINTS: usize = 200;
/// Names that are followed in one log, including those that turn out to be settings.
const CANDIDATES: usize = 128;
/// How long a page waits for a log.
const PATIENCE: Duration = Duration::from_secs(10);
/// For how long pages share the curves of a job.
const FRESH: Duration = Duration::from_secs(15);
/// Jobs whose curves are kept.
const KEPT: usize = 100;
/// Logs that are read at a time for all pages, so that those who read theirs do not wait for curves.
static READERS: Semaphore = Semaphore::const_new(4);

/// What a job has printed.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Curves {
    pub(crate) all: Vec<Curve>,
    /// The last value of each counter.
    pub(crate) counters: Vec<(&'static str, f64)>,
    /// Only parts of the log were read.
    pub(crate) is_sampled: bool,
}

/// The values of one number.
#[derive(Debug, PartialEq)]
pub(crate) struct Curve {
    pub(crate) name: String,
    /// The counter on the x-axis; empty: the position in the log.
    pub(crate) along: &'static str,
    pub(crate) points: Vec<(f64, f64)>,
    /// The x from which no value is finite.
    pub(crate) diverged_at: Option<f64>,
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
    /// Those of one number.
    pub(crate) fn find(&self, name: &str) -> Option<&Curve> {
        self.all.iter().find(|curve| curve.name == name)
    }
}

/// Curves of jobs that pages share.
pub(crate) type CurveCache = Arc<Cache<Arc<Curves>>>;

/// None yet.
pub(crate) fn known() -> CurveCache {
    Cache::new(FRESH, KEPT)
}

/// The curves of the latest attempt. The job must have been read in the visitor's name.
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
    let ask = async || {
        let late = Status::unavailable("The node that has the log is not responding.");
        let read = tokio::time::timeout(PATIENCE, read_logs(calls, job)).await;
        read.unwrap_or(Err(late)).map(Arc::new)
    };
    known.get(&key, ask).await
}

async fn read_logs(calls: &Calls, job: &Job) -> Result<Curves, Status> {
    let _turn = READERS.acquire().await;
    let wanted = FileQuery::default().within(job);
    let files = read::list(calls, job, &wanted).await?;
    let rank = streams::ranks(&files).first().copied().unwrap_or_default();
    let [stdout, stderr] =
        streams::STREAMS.map(|it| streams::find(&files, &streams::name(it, rank)));
    let Some(file) = stdout else {
        return Ok(Curves::default());
    };
    let mut curves = read_file(calls, job, &wanted, file, Source::Stdout).await?;
    if let Some(file) = stderr.filter(|file| file.size_bytes > 0) {
        let mut more = read_file(calls, job, &wanted, file, Source::Stderr).await?;
        more.all.retain(|curve| curves.find(&curve.name).is_none());
        curves.is_sampled |= more.is_sampled && !more.all.is_empty();
        curves.all.append(&mut more.all);
        if curves.counters.is_empty() {
            curves.counters = more.counters;
        }
    }
    Ok(curves)
}

async fn read_file(
    calls: &Calls,
    job: &Job,
    wanted: &FileQuery,
    file: &FileInfo,
    source: Source,
) -> Result<Curves, Status> {
    let wanted = wanted.of_file(&file.name);
    let mut client = JobServiceClient::new(calls.clone());
    let mut reading = CurveBuilder {
        parser: Parser::new(source),
        ..CurveBuilder::default()
    };
    for (offset, length) in sections(file.size_bytes) {
        reading.jump(offset);
        let request = wanted.request(&job.name, offset, false);
        let mut pieces = client.stream_logs(request).await?.into_inner();
        while reading.offset < offset + length
            && let Some(piece) = pieces.message().await?
        {
            // What lies behind would be read twice.
            let left = offset + length - reading.offset;
            let mut data = piece.data;
            data.truncate(usize::try_from(left).unwrap_or(usize::MAX));
            reading.take(&data);
        }
    }
    // The last line of any other job may be cut off.
    if job.execution_state() == ExecutionState::Succeeded {
        reading.end_line();
    }
    Ok(Curves {
        is_sampled: file.size_bytes > WHOLE,
        ..reading.curves()
    })
}

/// Offset and length of what is read of a log.
fn sections(size: u64) -> Vec<(u64, u64)> {
    if size <= WHOLE {
        return vec![(0, size)];
    }
    // The last one ends with the log.
    let begin = |piece: u64| (size - PIECE).saturating_mul(piece) / (PIECES - 1);
    (0..PIECES).map(|piece| (begin(piece), PIECE)).collect()
}

/// A log on its way to curves.
#[derive(Debug, Default)]
struct CurveBuilder {
    parser: Parser,
    offset: u64,
    /// The line that has not ended yet.
    rest: Vec<u8>,
    /// It lacks its begin, or is too long.
    skips: bool,
    counters: [Counter; COUNTERS.len()],
    series: Vec<Series>,
}

/// How far the script is, in one of its words.
#[derive(Debug, Default, Clone, Copy)]
struct Counter {
    now: Option<f64>,
    grows: bool,
    /// It starts again, such as the step within an epoch.
    falls: bool,
}

#[derive(Debug, Clone, Copy)]
struct Point {
    offset: u64,
    counters: [Option<f64>; COUNTERS.len()],
    value: f64,
}

/// The values of one number, of which only every so many-th is kept.
#[derive(Debug)]
struct Series {
    name: String,
    points: Vec<Point>,
    stride: usize,
    passed: usize,
    /// Its value has changed, or there is other evidence that it is not a setting.
    is_metric: bool,
    last: Point,
    /// The first of the values that are not finite, if they continue to the last one.
    diverged: Option<Point>,
}

impl CurveBuilder {
    /// Goes on at another place.
    fn jump(&mut self, offset: u64) {
        self.offset = offset;
        self.rest.clear();
        self.skips = offset > 0;
    }

    fn take(&mut self, data: &[u8]) {
        // Lines of progress bars end with a carriage return.
        let mut parts = data.split(|byte| matches!(byte, b'\n' | b'\r')).peekable();
        while let Some(part) = parts.next() {
            self.offset += part.len() as u64;
            if self.rest.len() + part.len() <= LINE {
                self.rest.extend_from_slice(part);
            } else {
                self.skips = true;
            }
            if parts.peek().is_some() {
                self.offset += 1;
                self.end_line();
            }
        }
    }

    fn end_line(&mut self) {
        let line = std::mem::take(&mut self.rest);
        if !std::mem::take(&mut self.skips) {
            self.line(&String::from_utf8_lossy(&line));
        }
    }

    fn line(&mut self, line: &str) {
        let found = self.parser.line(line);
        for (counter, name) in self.counters.iter_mut().zip(COUNTERS) {
            if let Some(value) = found.iter().find(|it| it.name == name).map(|it| &it.value) {
                counter.grows |= counter.now.is_some_and(|before| before < *value);
                counter.falls |= counter.now.is_some_and(|before| before > *value);
                counter.now = Some(*value);
            }
        }
        let counters = self.counters.map(|counter| counter.now);
        for reading in found {
            let (name, value) = (reading.name, reading.value);
            let is_metric = reading.evidence >= Evidence::Context;
            let point = Point {
                offset: self.offset,
                counters,
                value,
            };
            if COUNTERS.contains(&name.as_str()) {
                continue;
            }
            if let Some(series) = self.series.iter_mut().find(|it| it.name == name) {
                series.is_metric |= is_metric || series.last.value.to_bits() != value.to_bits();
                series.add(point);
                continue;
            }
            if self.series.len() == CANDIDATES {
                self.series.retain(|series| series.is_metric);
            }
            if self.series.len() < CANDIDATES {
                self.series.push(Series {
                    name,
                    points: vec![point],
                    stride: 1,
                    passed: 0,
                    is_metric,
                    last: point,
                    diverged: (!value.is_finite()).then_some(point),
                });
            }
        }
    }

    fn curves(self) -> Curves {
        let mut counters = self.counters.iter().zip(COUNTERS).enumerate();
        let along = counters.find(|(_, (counter, _))| counter.grows && !counter.falls);
        let place = |point: &Point| match along {
            Some((number, _)) => point.counters.get(number).copied().flatten(),
            None => Some(point.offset as f64),
        };
        let curve = |series: Series| {
            let is_kept = series
                .points
                .last()
                .is_some_and(|it| it.offset == series.last.offset);
            let points = series
                .points
                .iter()
                .chain((!is_kept).then_some(&series.last));
            let points = points.filter_map(|point| Some((place(point)?, point.value)));
            Curve {
                points: points.collect(),
                diverged_at: series.diverged.as_ref().and_then(place),
                name: series.name,
                along: along.map_or("", |(_, (_, name))| name),
            }
        };
        let metrics = self.series.into_iter().filter(|series| series.is_metric);
        Curves {
            all: metrics.take(METRICS_MAX).map(curve).collect(),
            counters: COUNTERS
                .into_iter()
                .zip(self.counters)
                .filter_map(|(name, it)| Some((name, it.now?)))
                .collect(),
            is_sampled: false,
        }
    }
}

impl Series {
    fn add(&mut self, point: Point) {
        self.last = point;
        self.diverged = self
            .diverged
            .or(Some(point))
            .filter(|_| !point.value.is_finite());
        self.passed += 1;
        if self.passed < self.stride {
            return;
        }
        self.passed = 0;
        self.points.push(point);
        if self.points.len() == 2 * POINTS {
            let mut number = 0;
            self.points.retain(|_| {
                number += 1;
                number % 2 == 1
            });
            self.stride *= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str, size: usize) -> Curves {
        let mut reading = CurveBuilder::default();
        for piece in text.as_bytes().chunks(size) {
            reading.take(piece);
        }
        reading.curves()
    }

    #[test]
    fn curves_go_along_the_finest_counter_that_never_falls() {
        let text = "epoch=1 step=1 loss=3\nepoch=1 step=2 loss=2\rloss=1.5\nepoch=2 step=1 loss=1\nloss=0.";
        for size in [1, 7, 1_000] {
            let curves = read(text, size);
            assert_eq!(curves.all[0].along, "epoch");
            let loss = curves.find("loss").unwrap();
            assert_eq!(
                loss.points,
                [(1.0, 3.0), (1.0, 2.0), (1.0, 1.5), (2.0, 1.0)]
            );
            assert_eq!(curves.all.len(), 1);
        }
        assert_eq!(read("loss=3\nloss=1\n", 9).all[0].along, "");
    }

    #[test]
    fn a_curve_knows_since_when_it_has_diverged() {
        let curves = read(
            "step=1 loss=nan\nstep=2 loss=1\nstep=3 loss=nan\nstep=4 loss=inf\n",
            9,
        );
        assert_eq!(curves.all[0].diverged_at, Some(3.0));
        assert_eq!(curves.counters, [("step", 4.0)]);
        assert_eq!(
            read("step=1 loss=nan\nstep=2 loss=1\n", 9).all[0].diverged_at,
            None
        );
    }

    #[test]
    fn a_long_log_makes_a_short_curve_up_to_its_end() {
        let text: String = (0..100_000)
            .map(|step| format!("step={step} x={step}\n"))
            .collect();
        let curves = read(&text, 1 << 16);
        let points = &curves.find("x").unwrap().points;
        assert!(
            (POINTS..=2 * POINTS).contains(&points.len()),
            "{}",
            points.len()
        );
        assert_eq!(points.first(), Some(&(0.0, 0.0)));
        assert_eq!(points.last(), Some(&(99_999.0, 99_999.0)));
        assert!(points.is_sorted());
    }

    #[test]
    fn of_a_long_log_pieces_are_read_from_begin_to_end() {
        assert_eq!(sections(WHOLE), [(0, WHOLE)]);
        let sections = sections(1 << 40);
        assert_eq!(sections.len() as u64, PIECES);
        assert_eq!(sections[0].0, 0);
        let (offset, length) = sections[sections.len() - 1];
        assert_eq!(offset + length, 1 << 40);
    }

    #[test]
    fn a_line_that_is_cut_off_or_endless_is_passed_over() {
        let mut reading = CurveBuilder::default();
        reading.jump(10);
        reading.take(b"5 loss=9\nloss=1\n");
        reading.take(&vec![b'x'; 1 << 20]);
        assert!(reading.rest.len() <= LINE);
        reading.take(b" loss=8\nloss=2\n");
        let curves = reading.curves();
        let values: Vec<f64> = curves.all[0]
            .points
            .iter()
            .map(|(_, value)| *value)
            .collect();
        assert_eq!(values, [1.0, 2.0]);
    }
}
