//! Exports spans to a collector in the background. Callers add a span to a queue and never wait.
//!
//! The queue is limited; spans that arrive while it is full are dropped and counted. If the
//! collector is down or slow, the export is retried indefinitely. If it rejects a batch, the
//! following batches are still sent. The start and the end of each outage are logged once.
//!
//! As OTLP specifies, a daemon waits as long as the collector's `RetryInfo` asks, up to five
//! minutes, and drops a batch that the collector rejects permanently, such as with
//! `RESOURCE_EXHAUSTED` without `RetryInfo`. `trainyard_trace_spans_total` counts sent and dropped
//! spans. When a daemon stops, it spends up to three seconds sending its remaining spans.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::InstrumentationScope;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans};
use prost::Message as _;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::ids::{Ratio, TraceId};
use super::settings::Settings;
use super::span::{Span, attribute};
use super::transport::Collector;
use crate::causes::chain;
use crate::daemon::prometheus::Page;
use crate::daemon::spawn;

/// Maximum number of queued spans.
const QUEUE_MAX: usize = 16_384;
/// Maximum number of spans in a batch.
const BATCH_MAX: usize = 512;
/// Maximum size of a batch. Collectors reject messages above 4 MiB.
const BATCH_BYTES: usize = 2 << 20;
/// How long to wait for a batch to fill.
const GATHER: Duration = Duration::from_secs(1);
/// Pauses after a failure.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Longest pause that a collector can ask for.
const THROTTLE_MAX: Duration = Duration::from_secs(300);
/// Timeout for flushing the queue at shutdown.
const FINISH_MAX: Duration = Duration::from_secs(3);

/// A shared handle to the export queue. The default discards all spans.
#[derive(Debug, Clone, Default)]
pub struct Traces(Option<Arc<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    ratio: Ratio,
    queue: Mutex<VecDeque<Span>>,
    /// Notified when the queue gets its first span or a full batch.
    more: Notify,
    sent: AtomicU64,
    dropped: AtomicU64,
    ending: watch::Sender<bool>,
    ended: watch::Sender<bool>,
}

impl Traces {
    /// Starts the exporter if there are settings. `daemon` holds the resource attributes. Must be
    /// called within a runtime.
    ///
    /// # Errors
    /// A file that the settings name is unreadable or invalid.
    pub fn start(settings: Option<&Settings>, daemon: &[(&str, &str)]) -> Result<Self, String> {
        let Some(settings) = settings else {
            return Ok(Self::default());
        };
        let shared = Arc::new(Shared {
            ratio: settings.ratio,
            ..Shared::default()
        });
        let exporter = Exporter {
            shared: Arc::clone(&shared),
            ending: shared.ending.subscribe(),
            collector: Collector::new(settings)?,
            endpoint: settings.endpoint.clone(),
            resource: resource(settings, daemon),
            is_well: true,
        };
        spawn::spawn(exporter.run());
        Ok(Self(Some(shared)))
    }

    /// Whether spans of this trace are sent.
    #[must_use]
    pub fn includes(&self, trace: TraceId) -> bool {
        self.ratio().is_some_and(|ratio| ratio.includes(trace))
    }

    /// Which traces are sent; `None`: there is no collector.
    #[must_use]
    pub fn ratio(&self) -> Option<Ratio> {
        self.0.as_ref().map(|shared| shared.ratio)
    }

    /// Queues spans, or drops them if the queue is full. Never waits.
    pub fn send(&self, spans: impl IntoIterator<Item = Span>) {
        let Some(shared) = &self.0 else { return };
        let mut queue = shared.lock();
        for span in spans {
            if queue.len() >= QUEUE_MAX {
                shared.dropped.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            queue.push_back(span);
            if queue.len() == 1 || queue.len() == BATCH_MAX {
                shared.more.notify_one();
            }
        }
    }

    /// Sends what is left, for a few seconds at most. Nothing is sent after that.
    pub async fn finish(&self) {
        let Some(shared) = &self.0 else { return };
        let mut ended = shared.ended.subscribe();
        shared.ending.send_replace(true);
        // Spans that are not sent in time are lost.
        let _ = timeout(FINISH_MAX, ended.wait_for(|ended| *ended)).await;
    }

    /// Writes the counts of sent and dropped spans, if tracing is enabled.
    pub fn write(&self, page: &mut Page) {
        let Some(shared) = &self.0 else { return };
        // Labels: `outcome`. The outcomes are `sent` and `dropped`. Absent if no collector is
        // configured.
        let mut spans = page.counter(
            "trainyard_trace_spans_total",
            "Spans sent to the trace collector, or dropped because it was down, was slow or rejected them.",
        );
        for (outcome, count) in [("sent", &shared.sent), ("dropped", &shared.dropped)] {
            spans.with(&[("outcome", outcome)], count.load(Ordering::Relaxed));
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Span>> {
        // Nothing that holds the lock can leave the queue half-changed.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The daemon's resource attributes. Those in the settings take precedence.
fn resource(settings: &Settings, daemon: &[(&str, &str)]) -> Resource {
    let given = settings.resource.iter();
    let given: Vec<_> = given.map(|(k, v)| (k.as_str(), v.as_str())).collect();
    let own = daemon.iter().copied();
    let own = own.filter(|(key, _)| given.iter().all(|(other, _)| other != key));
    let all = own.chain(given.iter().copied());
    Resource {
        attributes: all
            .filter_map(|(key, value)| attribute(key, value))
            .collect(),
        ..Resource::default()
    }
}

/// How many queued spans fit in the next batch: at least one, unless the queue is empty.
fn fitting(queue: &VecDeque<Span>) -> usize {
    let mut bytes = 0;
    let first = queue.iter().take(BATCH_MAX);
    let fitting = first.take_while(|span| {
        bytes += span.encoded_len();
        bytes <= BATCH_BYTES
    });
    fitting.count().max(usize::from(!queue.is_empty()))
}

struct Exporter {
    shared: Arc<Shared>,
    ending: watch::Receiver<bool>,
    collector: Collector,
    endpoint: String,
    resource: Resource,
    /// Whether the last export succeeded.
    is_well: bool,
}

impl Exporter {
    async fn run(mut self) {
        while let Some(batch) = self.next().await {
            self.deliver(batch).await;
        }
        self.shared.ended.send_replace(true);
    }

    /// The next batch. `None` once the queue is empty during shutdown.
    async fn next(&mut self) -> Option<Vec<Span>> {
        loop {
            let waiting = self.shared.lock().len();
            if waiting > 0 {
                break;
            }
            if *self.ending.borrow_and_update() {
                return None;
            }
            self.woken().await;
        }
        let until = Instant::now() + GATHER;
        while self.shared.lock().len() < BATCH_MAX && !*self.ending.borrow_and_update() {
            if timeout_at(until, self.woken()).await.is_err() {
                break;
            }
        }
        let mut queue = self.shared.lock();
        let count = fitting(&queue);
        Some(queue.drain(..count).collect())
    }

    /// Waits for more spans or for the end.
    async fn woken(&mut self) {
        tokio::select! {
            () = self.shared.more.notified() => {}
            _ = self.ending.changed() => {}
        }
    }

    /// Sends spans until the collector has taken or refused them.
    async fn deliver(&mut self, spans: Vec<Span>) {
        let count = spans.len() as u64;
        let scope_spans = ScopeSpans {
            scope: Some(InstrumentationScope {
                name: "trainyard".to_owned(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                ..InstrumentationScope::default()
            }),
            spans: spans.into_iter().map(|span| span.0).collect(),
            ..ScopeSpans::default()
        };
        let export = ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans {
                resource: Some(self.resource.clone()),
                scope_spans: vec![scope_spans],
                ..ResourceSpans::default()
            }],
        };
        let mut pause = PAUSE_MIN;
        loop {
            let (why, retry) = match self.collector.export(export.clone()).await {
                Ok(answer) => {
                    let refused = answer.partial_success.unwrap_or_default();
                    let dropped = u64::try_from(refused.rejected_spans).unwrap_or_default();
                    let dropped = dropped.min(count);
                    self.count(count - dropped, dropped);
                    match dropped {
                        0 => self.tell_well(),
                        _ => self.tell_ill(&refused.error_message, "the spans are dropped"),
                    }
                    return;
                }
                Err(status) => (said(&status), retry_after(&status, pause)),
            };
            let Some(delay) = retry.filter(|_| !*self.ending.borrow_and_update()) else {
                self.count(0, count);
                self.tell_ill(&why, "the spans are dropped");
                return;
            };
            self.tell_ill(
                &why,
                "retrying, and buffering a few thousand spans in the meantime",
            );
            // A shutdown cuts the delay short for one last attempt.
            let _ = timeout(delay, self.ending.changed()).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    fn count(&self, sent: u64, dropped: u64) {
        self.shared.sent.fetch_add(sent, Ordering::Relaxed);
        self.shared.dropped.fetch_add(dropped, Ordering::Relaxed);
    }

    fn tell_ill(&mut self, why: &str, what: &str) {
        if std::mem::replace(&mut self.is_well, false) {
            let hint = if self.endpoint.trim_end_matches('/').ends_with(":4318") {
                " (port 4318 is usually OTLP over HTTP; OTLP over gRPC uses 4317)"
            } else {
                ""
            };
            tracing::warn!(
                "traces: {} does not accept spans: {why}{hint}; {what}",
                self.endpoint
            );
        }
    }

    fn tell_well(&mut self) {
        if !std::mem::replace(&mut self.is_well, true) {
            let dropped = self.shared.dropped.load(Ordering::Relaxed);
            tracing::info!(
                "traces: {} accepts spans again; dropped since the start: {dropped}",
                self.endpoint
            );
        }
    }
}

fn said(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(cause) => chain(cause),
        None => format!("{}: {}", status.code(), status.message()),
    }
}

/// How long to wait before a failed export is repeated, by the rules of OTLP; `None`: it must not
/// be repeated. `pause` is the backoff.
fn retry_after(status: &Status, pause: Duration) -> Option<Duration> {
    let throttle = status.get_details_retry_info();
    let is_retryable = match status.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unavailable
        | Code::DataLoss => true,
        // Without `RetryInfo` the collector would never accept the batch, for example because it is
        // too large.
        Code::ResourceExhausted => throttle.is_some(),
        // A broken connection has a cause on this side. A response of the collector has none.
        Code::Unknown => std::error::Error::source(status).is_some(),
        _ => false,
    };
    let asked = throttle.and_then(|info| info.retry_delay);
    is_retryable.then(|| asked.unwrap_or_default().min(THROTTLE_MAX).max(pause))
}

#[cfg(test)]
mod tests {
    use super::super::collector::TestCollector;
    use super::super::ids::SpanId;
    use super::super::settings::Table;
    use super::*;

    fn settings(endpoint: &str) -> Settings {
        let table = Table {
            endpoint: Some(endpoint.to_owned()),
            ..Table::default()
        };
        let mut settings = table.settings(|_| None).unwrap();
        let header = ("authorization".to_owned(), "Bearer x".to_owned());
        settings.headers.0.extend([header]);
        settings.resource = vec![("service.name".to_owned(), "ours".to_owned())];
        settings
    }

    fn spans(count: usize) -> impl Iterator<Item = Span> {
        let trace = TraceId::of("job");
        (0..count).map(move |n| {
            let id = SpanId::of("job", &[&n.to_string()]);
            Span::new(trace, id, None, format!("span {n}"), (1, 2))
        })
    }

    fn counts(traces: &Traces) -> (u64, u64) {
        let shared = traces.0.as_ref().unwrap();
        let count = |it: &AtomicU64| it.load(Ordering::Relaxed);
        (count(&shared.sent), count(&shared.dropped))
    }

    #[test]
    fn an_export_is_repeated_only_where_otlp_allows_it_and_as_late_as_the_collector_asks() {
        let seconds = |status: Status| retry_after(&status, PAUSE_MIN).map(|it| it.as_secs());
        let throttled = |code, seconds| {
            let delay = Some(Duration::from_secs(seconds));
            Status::with_error_details(code, "", tonic_types::ErrorDetails::with_retry_info(delay))
        };
        assert_eq!(seconds(Status::unavailable("")), Some(1));
        assert_eq!(seconds(throttled(Code::Unavailable, 45)), Some(45));
        assert_eq!(seconds(Status::resource_exhausted("")), None);
        assert_eq!(seconds(throttled(Code::ResourceExhausted, 0)), Some(1));
        assert_eq!(
            seconds(throttled(Code::ResourceExhausted, 9_999)),
            Some(300)
        );
        assert_eq!(seconds(throttled(Code::InvalidArgument, 5)), None);
        assert_eq!(seconds(Status::unknown("")), None);
        let broken = Status::from_error(Box::new(std::io::Error::other("connection reset")));
        assert_eq!((broken.code(), seconds(broken)), (Code::Unknown, Some(1)));
    }

    #[tokio::test]
    async fn a_batch_that_is_too_large_for_the_collector_does_not_block_later_spans() {
        let collector = TestCollector::start("127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        collector.refuse(Some(Code::ResourceExhausted));
        let traces = Traces::start(Some(&settings(&collector.endpoint())), &[]).unwrap();
        traces.send(spans(BATCH_MAX));
        collector.refused().await;
        collector.refuse(None);
        traces.send(spans(1));
        collector.wait(1).await;
        traces.finish().await;
        assert_eq!(counts(&traces), (1, BATCH_MAX as u64));
    }

    #[test]
    fn batches_fit_the_size_limit_of_collectors() {
        let node = "n".repeat(100);
        let large = spans(BATCH_MAX).map(|span| span.with("nodes", vec![node.as_str(); 128]));
        let queue: VecDeque<Span> = large.collect();
        let sent = queue.iter().take(fitting(&queue));
        let bytes: usize = sent.map(|span| span.encoded_len()).sum();
        assert!((BATCH_BYTES / 2..=BATCH_BYTES).contains(&bytes), "{bytes}");
        assert_eq!(fitting(&spans(BATCH_MAX + 1).collect()), BATCH_MAX);
        assert_eq!(fitting(&VecDeque::new()), 0);
    }

    #[tokio::test]
    async fn shutdown_flushes_the_queue_with_the_configured_headers() {
        let collector = TestCollector::start("127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let daemon = [("service.name", "theirs"), ("host.name", "n")];
        let traces = Traces::start(Some(&settings(&collector.endpoint())), &daemon).unwrap();
        traces.send(spans(BATCH_MAX + 3));
        traces.finish().await;
        assert_eq!(collector.spans().len(), BATCH_MAX + 3);
        assert_eq!(counts(&traces), (BATCH_MAX as u64 + 3, 0));
        let first = &collector.received()[0];
        assert_eq!(first.authorization, "Bearer x");
        let resource = first.resource.attributes.iter();
        let keys: Vec<&str> = resource.map(|it| it.key.as_str()).collect();
        assert_eq!(keys, ["host.name", "service.name"]);
    }

    #[tokio::test]
    async fn spans_wait_in_a_bounded_queue_while_the_collector_is_down() {
        let collector = TestCollector::start("127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        collector.refuse(Some(Code::Unavailable));
        let traces = Traces::start(Some(&settings(&collector.endpoint())), &[]).unwrap();
        traces.send(spans(QUEUE_MAX + 5));
        assert_eq!(counts(&traces), (0, 5));
        collector.refused().await;
        collector.refuse(None);
        collector.wait(QUEUE_MAX).await;
        traces.finish().await;
        assert_eq!(counts(&traces), (QUEUE_MAX as u64, 5));
    }

    #[tokio::test]
    async fn a_rejection_drops_no_later_spans_and_a_missing_collector_does_not_block_shutdown() {
        let collector = TestCollector::start("127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        collector.refuse(Some(Code::Unauthenticated));
        let traces = Traces::start(Some(&settings(&collector.endpoint())), &[]).unwrap();
        traces.send(spans(BATCH_MAX));
        collector.refused().await;
        collector.refuse(None);
        traces.send(spans(1));
        traces.finish().await;
        assert_eq!(counts(&traces), (1, BATCH_MAX as u64));

        let off = Traces::start(None, &[]).unwrap();
        off.send(spans(1));
        off.finish().await;
        assert!(!off.includes(TraceId::of("job")));
    }

    #[tokio::test]
    async fn spans_reach_the_collector_through_a_proxy() {
        use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

        let collector = TestCollector::start("127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut settings = settings("http://collector.invalid");
        settings.proxy = Some(
            format!("http://{}", proxy.local_addr().unwrap())
                .try_into()
                .unwrap(),
        );
        let traces = Traces::start(Some(&settings), &[]).unwrap();
        traces.send(spans(BATCH_MAX));
        let mut client = BufReader::new(proxy.accept().await.unwrap().0);
        let mut head = String::new();
        while client.read_line(&mut head).await.unwrap() > 2 {}
        assert!(head.starts_with("CONNECT collector.invalid:80 "), "{head}");
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let address = collector.endpoint().replace("http://", "");
        let mut server = tokio::net::TcpStream::connect(address).await.unwrap();
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        collector.wait(BATCH_MAX).await;
    }
}
