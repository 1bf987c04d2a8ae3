//! Counts gRPC requests with their status codes and durations, under the metric names that gRPC's
//! own Prometheus tools use.
//!
//! Only methods of the protocol get their own series, because a caller can invent any path. Streams
//! have no duration, because they last as long as the reader wants.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

use http::{HeaderMap, Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic::body::Body;
use tower::{Layer, Service};
use trainyard_proto::FILE_DESCRIPTOR_SET;
use trainyard_runtime::daemon::prometheus::{Histogram, Page};

/// Histogram buckets in seconds. They are few, because each method has its own.
const TIMES: &[f64] = &[0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0];
/// In order of their numbers.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const OK: usize = 0;
const CANCELED: usize = 1;
const UNKNOWN: usize = 2;

/// The counts and durations of gRPC calls, by method.
#[derive(Debug)]
pub struct Calls {
    /// By path.
    methods: BTreeMap<String, Arc<Method>>,
    /// Everything else.
    others: Arc<Method>,
}

#[derive(Debug)]
struct Method {
    service: String,
    name: String,
    codes: [AtomicU64; CODES.len()],
    /// `None` for a streaming method.
    times: Option<Histogram>,
}

impl Method {
    fn new(service: String, name: &str, streams: bool) -> Arc<Self> {
        Arc::new(Self {
            service,
            name: name.to_owned(),
            codes: Default::default(),
            times: (!streams).then(|| Histogram::new(TIMES)),
        })
    }

    fn labels(&self) -> [(&'static str, &str); 2] {
        [("grpc_service", &self.service), ("grpc_method", &self.name)]
    }
}

impl Default for Calls {
    fn default() -> Self {
        // The build generates the descriptors, so they are valid.
        let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap_or_default();
        let mut methods = BTreeMap::new();
        for file in &files.file {
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                for method in &service.method {
                    let streams = method.client_streaming() || method.server_streaming();
                    let path = format!("/{name}/{}", method.name());
                    methods.insert(path, Method::new(name.clone(), method.name(), streams));
                }
            }
        }
        Self {
            methods,
            others: Method::new("other".to_owned(), "other", true),
        }
    }
}

impl Calls {
    fn begin(&self, path: &str) -> Call {
        let method = self.methods.get(path).unwrap_or(&self.others);
        Call {
            method: Arc::clone(method),
            begun: Instant::now(),
            is_counted: false,
        }
    }

    /// Adds the counts to a page.
    pub fn write(&self, page: &mut Page) {
        let methods = || self.methods.values().chain([&self.others]);
        // Labels: `grpc_service`, `grpc_method`, `grpc_code`.
        let mut handled = page.counter(
            "grpc_server_handled_total",
            "Completed gRPC requests, by method and status code. Requests that are forwarded to the leader are counted on both schedulers.",
        );
        for method in methods() {
            let [service, name] = method.labels();
            for (code, count) in CODES.iter().zip(&method.codes) {
                let count = count.load(Ordering::Relaxed);
                if count > 0 {
                    handled.with(&[service, name, ("grpc_code", code)], count);
                }
            }
        }
        // Labels: `grpc_service`, `grpc_method`.
        let mut times = page.histogram(
            "grpc_server_handling_seconds",
            "Time to respond to a gRPC request. Streams are not measured.",
        );
        for method in methods() {
            let is_used = |count: &AtomicU64| count.load(Ordering::Relaxed) > 0;
            if let Some(taken) = method
                .times
                .as_ref()
                .filter(|_| method.codes.iter().any(is_used))
            {
                times.times(&method.labels(), taken);
            }
        }
    }
}

/// A call in progress. If it is dropped early, it counts as cancelled.
#[derive(Debug)]
struct Call {
    method: Arc<Method>,
    begun: Instant,
    is_counted: bool,
}

impl Call {
    fn ends_with(&mut self, headers: &HeaderMap) {
        if let Some(code) = headers.get("grpc-status") {
            let code = code.to_str().ok().and_then(|code| code.parse().ok());
            self.end(code.filter(|code| *code < CODES.len()).unwrap_or(UNKNOWN));
        }
    }

    fn end(&mut self, code: usize) {
        if std::mem::replace(&mut self.is_counted, true) {
            return;
        }
        if let Some(count) = self.method.codes.get(code) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(times) = &self.method.times {
            times.observe(self.begun.elapsed());
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(CANCELED);
    }
}

/// Makes [`Counted`] services.
pub fn layer<S>(calls: Arc<Calls>) -> impl Layer<S, Service = Counted<S>> + Clone {
    tower::layer::layer_fn(move |inner| Counted {
        inner,
        calls: Arc::clone(&calls),
    })
}

/// Counts what another service answers.
#[derive(Debug, Clone)]
pub struct Counted<S> {
    inner: S,
    calls: Arc<Calls>,
}

impl<S> Service<Request<Body>> for Counted<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, !>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut call = self.calls.begin(request.uri().path());
        let answer = self.inner.call(request);
        Box::pin(async move {
            let answer = answer.await?;
            call.ends_with(answer.headers());
            Ok(answer.map(|body| Body::new(CountedBody { body, call })))
        })
    }
}

/// The body of a response, whose trailers carry the status.
struct CountedBody {
    body: Body,
    call: Call,
}

impl HttpBody for CountedBody {
    type Data = <Body as HttpBody>::Data;
    type Error = <Body as HttpBody>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(trailers) = frame.trailers_ref() {
                    self.call.ends_with(trailers);
                }
            }
            Poll::Ready(Some(Err(_))) => self.call.end(UNKNOWN),
            // A response to an unknown path has no gRPC status.
            Poll::Ready(None) => self.call.end(OK),
            Poll::Pending => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_count_by_methods_of_the_protocol_and_by_code() {
        let calls = Calls::default();
        let answer = |path: &str, code: Option<&str>| {
            let mut call = calls.begin(path);
            if let Some(code) = code {
                let headers = [("grpc-status".parse().unwrap(), code.parse().unwrap())];
                call.ends_with(&headers.into_iter().collect());
            }
        };
        answer("/trainyard.v1.JobService/GetJob", Some("0"));
        answer("/trainyard.v1.JobService/GetJob", Some("5"));
        answer("/trainyard.v1.JobService/WatchJob", None);
        answer("/made/up", Some("12"));
        answer("/made/up/too", Some("99"));
        let mut page = Page::default();
        calls.write(&mut page);
        let text = page.into_text();
        for line in [
            r#"grpc_server_handled_total{grpc_service="trainyard.v1.JobService",grpc_method="GetJob",grpc_code="OK"} 1"#,
            r#"grpc_server_handled_total{grpc_service="trainyard.v1.JobService",grpc_method="GetJob",grpc_code="NotFound"} 1"#,
            r#"grpc_server_handled_total{grpc_service="trainyard.v1.JobService",grpc_method="WatchJob",grpc_code="Canceled"} 1"#,
            r#"grpc_server_handled_total{grpc_service="other",grpc_method="other",grpc_code="Unknown"} 1"#,
            r#"grpc_server_handled_total{grpc_service="other",grpc_method="other",grpc_code="Unimplemented"} 1"#,
            r#"grpc_server_handling_seconds_count{grpc_service="trainyard.v1.JobService",grpc_method="GetJob"} 2"#,
        ] {
            assert!(text.contains(line), "{line}\n{text}");
        }
        assert!(!text.contains("made"), "{text}");
        assert!(!text.contains("handling_seconds_count{grpc_service=\"trainyard.v1.JobService\",grpc_method=\"WatchJob\""));
    }
}
