//! Collects the metrics of an attempt from its logs and TensorBoard event files, in a background
//! task.
//!
//! Logs are read every ten seconds for a limited time, so a job that prints without end takes only
//! a part of one CPU. Metrics are reported once a minute, because each change is an entry in the
//! schedulers' log. A last pass follows when the tasks have exited.

mod checkpoints;
mod curves;
mod event_files;
pub(super) mod logs;
mod scalars;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::sync::{oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use trainyard_proto::v1::{AttemptNodePhase, PrintedMetric};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::log_metrics::{
    METRICS_MAX, NAME_MAX, Summary, fails_on_nan, is_loss, no_loss,
};

use super::runner::Runner;
use crate::attempt::goal::Goal;
use crate::attempt::usage::Metrics;
use crate::layout::{AttemptKey, Layout};
use crate::node::host::Host;
use crate::os::clock;
use checkpoints::Checkpoints;
use curves::{CurveFile, Curves};
use event_files::EventFiles;
use logs::Logs;
use scalars::Scalars;

/// Time between passes over the logs, and between reports.
const READ_EVERY: Duration = Duration::from_secs(10);
const REPORT_EVERY: Duration = Duration::from_secs(60);
/// Longest pass over the logs while the tasks run, and longest last pass. The last pass delays the
/// job's end, so it gets a tenth of the run time between these two.
const READ_TIME: Duration = Duration::from_secs(2);
const LAST_READ_TIME: Duration = Duration::from_secs(20);
/// Longest search for event files in one directory while the tasks run. The last search gets a
/// quarter of the time of the last pass.
const SEARCH_TIME: Duration = Duration::from_millis(500);
/// Time between two listings of an attempt's processes, so that short ones are seen.
const LIST_EVERY: Duration = Duration::from_millis(500);
/// File times come from a coarser clock than the start of an attempt.
const CLOCK_TICK: Duration = Duration::from_millis(20);

/// The runner's handle to the background task, which exits when the handle is dropped.
#[derive(Debug)]
pub(super) struct Collection {
    latest: watch::Receiver<Vec<PrintedMetric>>,
    finish: oneshot::Sender<Finish>,
}

/// Requests the last pass.
#[derive(Debug)]
struct Finish {
    has_succeeded: bool,
    /// For all that was read, and why values may be missing.
    respond: oneshot::Sender<(Summary, Vec<String>)>,
}

impl Runner {
    /// Starts the background task, unless it is running.
    pub(super) fn start_metrics(&mut self) {
        let Some(layout) = self.layout.clone().filter(|_| self.metrics.is_none()) else {
            return;
        };
        self.record_usage();
        let begun_ns = self.progress.begun_ns.unwrap_or_default();
        let age = Duration::from_nanos(clock::boottime_ns().saturating_sub(begun_ns));
        let since = SystemTime::now() - age - CLOCK_TICK;
        let collector = Box::new(Collector {
            host: Arc::clone(&self.host),
            goal: self.goal.clone(),
            usage: self.registry.metrics.clone(),
            key: self.key.clone(),
            events: EventFiles::new(&layout, since),
            since,
            checkpoints: Checkpoints::new(since),
            event_curves: Curves::default(),
            curve_file: CurveFile::default(),
            layout,
            logs: Logs::default(),
            scalars: Scalars::default(),
        });
        let (report, latest) = watch::channel(Vec::new());
        let (finish, finishing) = oneshot::channel();
        let has_written = self.resumed || self.progress.prepared_ms.is_some();
        spawn::spawn(collector.run(has_written, report, finishing));
        self.metrics = Some(Collection { latest, finish });
    }

    /// Starts or continues the curve of an attempt that has launched its tasks.
    pub(super) fn record_usage(&self) {
        let Some(begun_ns) = self.progress.begun_ns else {
            return;
        };
        let dir = self.host.dirs.state_dir(&self.key.uid, self.key.attempt);
        let saved = self.resumed.then_some(dir.as_path());
        let metrics = &self.registry.metrics;
        metrics.record(&self.key, &self.assignment, begun_ns, saved);
    }

    /// Copies the curve into the attempt's status.
    pub(super) fn note_usage(&mut self) {
        let status = &mut self.progress.status;
        let has_exited = status.phase != AttemptNodePhase::Running.as_str_name();
        let run_time = status.run_time.filter(|_| has_exited);
        if let Some(usage) = self.registry.metrics.usage(&self.key, run_time) {
            status.usage = super::record::encode_usage(&usage);
        }
    }

    /// Copies the metrics that were last reported into the attempt's status.
    pub(super) fn note_metrics(&mut self) {
        let latest = self.metrics.as_ref().map(|it| it.latest.borrow().clone());
        if let Some(latest) = latest.filter(|latest| !latest.is_empty()) {
            self.progress.status.set_metrics(&latest);
        }
    }

    /// Reads the rest. Call this after the tasks have exited and before the volumes are unmounted.
    pub(super) async fn finish_metrics(&mut self) {
        if self.progress.launched {
            self.start_metrics();
        }
        let Some(collection) = self.metrics.take() else {
            return;
        };
        let (respond, response) = oneshot::channel();
        let has_succeeded = self.progress.status.exit_code == Some(0);
        let _ = collection.finish.send(Finish {
            has_succeeded,
            respond,
        });
        let Ok((summary, gaps)) = response.await else {
            return;
        };
        for gap in gaps {
            self.log.line(&format!("metrics: {gap}"));
        }
        let left_out = summary.left_out(true);
        if !left_out.is_empty() {
            self.log.line(&format!(
                "metrics: a node keeps {METRICS_MAX} metrics with names of up to {NAME_MAX} characters; left out: {}",
                left_out.join(", ")
            ));
        }
        let mut metrics = summary.metrics(true);
        if self.resumed {
            // Their files, or the start of a log, may have been removed before the agent restarted.
            let mut stored = self.progress.status.metrics();
            stored.retain(|old| {
                let Some(new) = metrics.iter_mut().find(|new| new.name == old.name) else {
                    return true;
                };
                (new.lowest, new.highest) =
                    (new.lowest.min(old.lowest), new.highest.max(old.highest));
                false
            });
            metrics.append(&mut stored);
            metrics.truncate(METRICS_MAX);
        }
        // The other nodes of a job usually print no loss.
        let is_first = self
            .layout
            .as_ref()
            .is_some_and(|layout| layout.node_index == 0);
        if is_first
            && self.assignment.spec.as_ref().is_some_and(fails_on_nan)
            && !metrics.iter().any(|metric| is_loss(&metric.name))
        {
            self.log
                .line(&format!("metrics: on this node, {}", no_loss(true)));
        }
        self.progress.status.set_metrics(&metrics);
    }
}

struct Collector {
    host: Arc<Host>,
    goal: watch::Receiver<Goal>,
    usage: Metrics,
    key: AttemptKey,
    layout: Arc<Layout>,
    checkpoints: Checkpoints,
    event_curves: Curves,
    curve_file: CurveFile,
    logs: Logs,
    events: EventFiles,
    since: SystemTime,
    scalars: Scalars,
}

impl Collector {
    async fn run(
        mut self: Box<Self>,
        has_written: bool,
        report: watch::Sender<Vec<PrintedMetric>>,
        mut finishing: oneshot::Receiver<Finish>,
    ) {
        let started = Instant::now();
        let mut next_read = started + READ_EVERY;
        let mut next_report = next_read;
        self.checkpoints.start(&self.layout, has_written).await;
        let finish = loop {
            let lists = self.events.needs_processes();
            let pause = if lists { LIST_EVERY } else { READ_EVERY };
            match timeout(pause, &mut finishing).await {
                Ok(Ok(finish)) => break finish,
                Ok(Err(_)) => return,
                Err(_) => self.events.list_processes(&self.layout).await,
            }
            let now = Instant::now();
            if now < next_read {
                continue;
            }
            next_read = now + READ_EVERY;
            self.events.list_open_files(&self.layout).await;
            self.read_logs(READ_TIME, false).await;
            let is_first = report.borrow().is_empty() && !self.summary().metrics(false).is_empty();
            if is_first || now >= next_report {
                next_report = now + REPORT_EVERY - READ_EVERY / 2;
                self.read_events(SEARCH_TIME).await;
                let metrics = self.summary().metrics(false);
                report.send_replace(metrics.clone());
                self.host.observed.set_metrics(&self.key, metrics);
                self.record_curves(false).await;
                self.find_checkpoints().await;
            }
        };
        self.find_checkpoints().await;
        self.logs.is_cut_off = !finish.has_succeeded;
        let run_time = self.since.elapsed().unwrap_or_default();
        let time = (run_time / 10).clamp(READ_TIME, LAST_READ_TIME);
        self.read_logs(time, true).await;
        let deadline = Instant::now() + LAST_READ_TIME;
        self.read_events(time / 4).await;
        while self.events.has_more && Instant::now() < deadline {
            // A helper that cannot start fails at once.
            tokio::time::sleep(CLOCK_TICK).await;
            self.read_events(Duration::ZERO).await;
        }
        self.scalars.finish();
        self.record_curves(true).await;
        let gaps = self.logs.gaps().chain(self.events.gaps());
        let gaps = gaps.chain(self.curve_file.gap()).collect();
        let _ = finish.respond.send((self.summary(), gaps));
    }

    /// The script's file of metrics takes precedence over event files, and those over printed
    /// lines.
    fn summary(&self) -> Summary {
        let mut all = self.logs.printed.clone();
        self.scalars.add_to(&mut all);
        all.include(&self.logs.written, |_| String::new());
        all
    }

    async fn find_checkpoints(&mut self) {
        Box::pin(
            self.checkpoints
                .search(&self.host, &self.usage, &self.key, &self.layout),
        )
        .await;
    }

    async fn record_curves(&mut self, is_last: bool) {
        let mut lines = self.event_curves.take_lines(is_last);
        lines.extend(self.logs.curves().map(|curves| curves.take_lines(is_last)));
        self.curve_file.is_partial |= self.event_curves.has_too_many
            || self.logs.curves().is_some_and(|curves| curves.has_too_many);
        self.curve_file
            .append(&self.host, &self.layout, lines)
            .await;
    }

    async fn read_logs(&mut self, time: Duration, is_last: bool) {
        self.logs.mask = self.goal.borrow().mask.clone();
        let (mut logs, layout) = (std::mem::take(&mut self.logs), Arc::clone(&self.layout));
        let read = move || {
            logs.read(&layout.spool_dir, &layout.job_root, time, is_last);
            logs
        };
        self.logs = spawn_blocking(read).await.unwrap_or_default();
    }

    async fn read_events(&mut self, search_time: Duration) {
        for new in self
            .events
            .read(&self.host, &self.layout, search_time)
            .await
        {
            self.scalars.add(&new);
            self.event_curves.add_events(&new);
        }
    }
}
