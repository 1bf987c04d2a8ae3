//! An OTLP collector for tests, which records what it receives.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::resource::v1::Resource;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status};

use super::Span;

/// Records exported spans until it is dropped.
#[derive(Debug)]
pub struct TestCollector {
    address: SocketAddr,
    kept: Recorder,
    server: JoinHandle<()>,
}

/// One exported batch.
#[derive(Debug, Clone)]
pub struct Received {
    /// The request's `authorization` header.
    pub authorization: String,
    /// The attributes of the sending daemon.
    pub resource: Resource,
    /// In the order of the request.
    pub spans: Vec<Span>,
}

#[derive(Debug, Clone, Default)]
struct Recorder {
    received: Arc<Mutex<Vec<Received>>>,
    refuses: Arc<Mutex<Option<Code>>>,
    count: Arc<watch::Sender<usize>>,
    /// How many calls were refused.
    refused: Arc<watch::Sender<usize>>,
}

impl TestCollector {
    /// Binds `address` and serves in a background task.
    pub async fn start(address: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        let kept = Recorder::default();
        let server =
            tonic::transport::Server::builder().add_service(TraceServiceServer::new(kept.clone()));
        let serving = server.serve_with_incoming(TcpIncoming::from(listener));
        let server = tokio::spawn(async move {
            // It ends with the test.
            let _ = serving.await;
        });
        Ok(Self {
            address,
            kept,
            server,
        })
    }

    /// The URL for a daemon's `traces.endpoint`.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Rejects further exports with this code. `None` accepts them again.
    pub fn refuse(&self, code: Option<Code>) {
        *lock(&self.kept.refuses) = code;
    }

    /// The batches received so far.
    #[must_use]
    pub fn received(&self) -> Vec<Received> {
        lock(&self.kept.received).clone()
    }

    /// The spans of all batches received so far.
    #[must_use]
    pub fn spans(&self) -> Vec<Span> {
        let received = self.received().into_iter();
        received.flat_map(|received| received.spans).collect()
    }

    /// Waits until at least `count` spans have arrived.
    pub async fn wait(&self, count: usize) {
        let mut counted = self.kept.count.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _ = counted.wait_for(|counted| *counted >= count).await;
    }

    /// Waits until a call was refused.
    pub async fn refused(&self) {
        let mut refused = self.kept.refused.subscribe();
        let _ = refused.wait_for(|refused| *refused > 0).await;
    }
}

impl Drop for TestCollector {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Span {
    /// An attribute's value as text. Empty if it is missing.
    #[must_use]
    pub fn attribute(&self, key: &str) -> String {
        let attribute = self.attributes.iter().find(|it| it.key == key);
        let value = attribute.and_then(|it| it.value.clone()?.value);
        match value {
            Some(Value::StringValue(text)) => text,
            Some(Value::IntValue(number)) => number.to_string(),
            Some(Value::BoolValue(value)) => value.to_string(),
            Some(Value::ArrayValue(list)) => {
                let texts = list.values.into_iter().filter_map(|it| match it.value {
                    Some(Value::StringValue(text)) => Some(text),
                    _ => None,
                });
                texts.collect::<Vec<_>>().join(",")
            }
            _ => String::new(),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[tonic::async_trait]
impl TraceService for Recorder {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        if let Some(code) = *lock(&self.refuses) {
            self.refused.send_modify(|refused| *refused += 1);
            return Err(Status::new(code, "rejected by the test"));
        }
        let authorization = request.metadata().get("authorization");
        let authorization = authorization.and_then(|it| it.to_str().ok());
        let authorization = authorization.unwrap_or_default().to_owned();
        let mut count = 0;
        for part in request.into_inner().resource_spans {
            let spans: Vec<Span> = part
                .scope_spans
                .into_iter()
                .flat_map(|it| it.spans)
                .map(Span)
                .collect();
            count += spans.len();
            lock(&self.received).push(Received {
                authorization: authorization.clone(),
                resource: part.resource.unwrap_or_default(),
                spans,
            });
        }
        self.count.send_modify(|all| *all += count);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}
