//! Records the curves of an attempt's event files and `metrics.jsonl` in a file beside its logs,
//! where the dashboard reads them.
//!
//! Only the node knows which event files are the attempt's, and its scratch directory does not
//! outlive it. A restarted agent reads the job's files again and appends their curves again; a
//! reader keeps the later ones.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use trainyard_shared::job::curve_file::{self, BYTES_MAX, Counters, Point, SeriesId};
use trainyard_shared::job::log_metrics::{COUNTERS, Reading};

use crate::files::job::JobFiles;
use crate::files::job::events::NewScalars;
use crate::files::job::thinning::Thinning;
use crate::layout::Layout;
use crate::node::host::Host;
use crate::os::file::append_private;

/// Most series of the event files, and of `metrics.jsonl`.
const SERIES_MAX: usize = 256;
/// Longest wait for the job's storage.
const COPY_TIME: Duration = Duration::from_secs(5);

/// The points that have not been written yet.
#[derive(Debug, Default)]
pub(super) struct Curves {
    series: BTreeMap<SeriesId, Series>,
    /// The counters in the last lines of `metrics.jsonl`.
    counters: Counters,
    /// Whether a series was left out.
    pub(super) has_too_many: bool,
}

#[derive(Debug, Default)]
struct Series {
    /// Values so far.
    count: u64,
    thinning: Thinning,
    kept: Vec<Point>,
    /// The last value, unless it was kept.
    last: Option<Point>,
}

impl Series {
    fn add(&mut self, position: u64, counters: Counters, value: f64) {
        let point = Point {
            position,
            counters,
            value,
        };
        self.count = position + 1;
        if self.thinning.keeps(position, value) {
            self.kept.push(point);
            self.last = None;
        } else {
            self.last = Some(point);
        }
    }
}

impl Curves {
    fn series(&mut self, id: SeriesId) -> Option<&mut Series> {
        let has_room = self.series.len() < SERIES_MAX || self.series.contains_key(&id);
        self.has_too_many |= !has_room;
        let is_wanted = has_room && !COUNTERS.contains(&id.name.as_str());
        is_wanted.then(|| self.series.entry(id).or_default())
    }

    /// Adds what an event file has gained.
    pub(super) fn add_events(&mut self, new: &NewScalars) {
        // The time in its name orders the files of an attempt, and the inode tells them apart.
        let mut parts = new.file.split('.').skip_while(|part| *part != "tfevents");
        let time = parts.nth(1).unwrap_or_default();
        let source = format!("{time}-{}", new.file.rsplit(' ').next().unwrap_or_default());
        for (tag, points) in &new.points {
            let id = Reading::of_scalar(tag, 0.0).map(|reading| SeriesId {
                source: source.clone(),
                directory: new.directory.clone(),
                name: reading.name,
            });
            let Some(series) = id.and_then(|id| self.series(id)) else {
                continue;
            };
            let first = series.count;
            for (number, step, bits) in points {
                let counters = curve_file::at_step(*step as f64);
                series.add(first + number, counters, f64::from_bits(*bits));
            }
        }
    }

    /// Adds one line of `metrics.jsonl`.
    pub(super) fn add_line(&mut self, readings: &[Reading]) {
        for (counter, name) in self.counters.iter_mut().zip(COUNTERS) {
            let reading = readings.iter().find(|reading| reading.name == name);
            *counter = reading.map(|reading| reading.value).or(*counter);
        }
        let counters = self.counters;
        for reading in readings {
            let id = SeriesId {
                name: reading.name.clone(),
                ..SeriesId::default()
            };
            if let Some(series) = self.series(id) {
                series.add(series.count, counters, reading.value);
            }
        }
    }

    /// The lines for the new points. `is_last`: each curve ends with its last value.
    pub(super) fn take_lines(&mut self, is_last: bool) -> String {
        let lines = self.series.iter_mut().filter_map(|(id, series)| {
            let mut points = std::mem::take(&mut series.kept);
            points.extend(series.last.take_if(|_| is_last));
            (!points.is_empty()).then(|| curve_file::format(id, &points))
        });
        lines.collect()
    }
}

/// The attempt's file of curves on this node.
#[derive(Debug, Default)]
pub(super) struct CurveFile {
    /// The job's storage lacks some of it.
    is_ahead: bool,
    /// Points were left out, because there are too many.
    pub(super) is_partial: bool,
}

impl CurveFile {
    /// Why the dashboard lacks points, if it does.
    pub(super) fn gap(&self) -> Option<String> {
        let mib = BYTES_MAX >> 20;
        self.is_partial.then(|| {
            format!("the dashboard's curves are incomplete, because a node keeps {SERIES_MAX} curves in {mib} MiB")
        })
    }

    /// Appends to the file and copies it to the job's storage. A copy that fails is repeated by the
    /// next call.
    pub(super) async fn append(&mut self, host: &Host, layout: &Arc<Layout>, lines: String) {
        let name = format!("{}{}.tsv", curve_file::prefix(layout.attempt), layout.node);
        let path = layout.spool(&name);
        if !lines.is_empty() {
            let path = path.clone();
            let appended = tokio::task::spawn_blocking(move || append(&path, &lines)).await;
            self.is_ahead |= matches!(appended, Ok(Ok(_)));
            self.is_partial |= matches!(appended, Ok(Ok(false)));
        }
        if self.is_ahead && layout.has_stdouterr {
            let share = JobFiles::new(host.share.clone(), layout.user.credentials.clone());
            let (share, to) = (share.within(COPY_TIME), layout.stdouterr_dir.join(&name));
            self.is_ahead = Box::pin(share.copy(&path, &to, None)).await.is_err();
        }
    }
}

/// Appends as many whole lines as the file has room for. Returns whether that is all.
fn append(path: &Path, lines: &str) -> io::Result<bool> {
    let mut file = append_private(path)?;
    let length = file.metadata()?.len();
    let room = usize::try_from(BYTES_MAX.saturating_sub(length)).unwrap_or(0);
    let fitting = lines.as_bytes().get(..room).unwrap_or(lines.as_bytes());
    let end = fitting.iter().rposition(|byte| *byte == b'\n');
    // Half a line, as on a full disk, would spoil the next one.
    file.write_all(&fitting[..end.map_or(0, |end| end + 1)])
        .inspect_err(|_| drop(file.set_len(length)))?;
    Ok(fitting.len() == lines.len())
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use trainyard_shared::job::log_metrics::{Parser, Source};

    use super::*;

    #[test]
    fn an_event_file_is_continued_and_its_timings_are_left_out() {
        let mut curves = Curves::default();
        for step in [10, 20] {
            let points = vec![(0, step, 0.5_f64.to_bits())];
            let tags = ["train/loss", "train/runtime", "epoch"];
            curves.add_events(&NewScalars {
                bad_ends: Default::default(),
                file: "events.out.tfevents.1.host 7".to_owned(),
                directory: "run".to_owned(),
                offset: 0,
                has_more: false,
                has_too_many_tags: false,
                path: "".into(),
                tags: Vec::new(),
                points: tags.map(|tag| (tag.to_owned(), points.clone())).into(),
            });
        }
        let expected = "1-7\trun\ttrain/loss\t0,0.5,,10\t1,0.5,,20\n";
        assert_eq!(curves.take_lines(false), expected);
        assert_eq!(curves.take_lines(true), "");
    }

    #[test]
    fn a_long_file_of_metrics_makes_a_short_curve_that_ends_with_its_last_value() {
        let (mut curves, mut parser) = (Curves::default(), Parser::new(Source::MetricsFile));
        for step in 0..=10_000 {
            curves.add_line(&parser.line(&format!(r#"{{"step": {step}, "loss": 0.25}}"#)));
        }
        let (id, points) = curve_file::parse(curves.take_lines(false).trim_end()).unwrap();
        assert!(id.name == "loss" && points.len() < 700, "{}", points.len());
        assert_eq!(curves.take_lines(true), "\t\tloss\t10000,0.25,,10000\n");
    }

    #[test]
    fn the_file_stops_growing_at_a_whole_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("curves");
        File::create(&path).unwrap().set_len(BYTES_MAX - 6).unwrap();
        append(&path, "abc\ndef\n").unwrap();
        append(&path, "ghi\n").unwrap();
        assert!(std::fs::read(&path).unwrap().ends_with(b"\0abc\n"));
    }
}
