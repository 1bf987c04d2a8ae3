//! The connection to a collector: OTLP over gRPC, with the configured TLS settings and headers.

use std::path::Path;
use std::time::Duration;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use tonic::metadata::{Ascii, MetadataKey, MetadataMap, MetadataValue};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Request, Status};

use super::settings::Settings;
use crate::causes::chain;
use crate::daemon::proxy::Connector;
use crate::daemon::trust::{Verifier, read_ca};

/// Timeouts for connecting and for a response.
const CONNECT_MAX: Duration = Duration::from_secs(5);
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// A collector. Connects when it is first used, and again whenever it has to.
#[derive(Debug)]
pub(super) struct Collector {
    calls: TraceServiceClient<Channel>,
    headers: MetadataMap,
}

impl Collector {
    /// Must be called within a runtime.
    ///
    /// # Errors
    /// A file is unreadable or invalid. The message names its setting.
    pub(super) fn new(settings: &Settings) -> Result<Self, String> {
        let endpoint = Endpoint::from_shared(settings.endpoint.clone())
            .map_err(|error| format!("traces.endpoint: {error}"))?
            .connect_timeout(CONNECT_MAX)
            .timeout(ANSWER_MAX);
        let endpoint = if settings.endpoint.starts_with("https:") {
            let roots = settings.ca.as_deref().map(read_ca).transpose();
            let roots = roots.map_err(|error| format!("traces.ca: {error}"))?;
            endpoint
                .tls_config_with_verifier(tls(settings)?, Verifier::new(&roots.unwrap_or_default()))
                .map_err(|error| format!("traces.certificate: {}", chain(&error)))?
        } else {
            endpoint
        };
        let mut headers = MetadataMap::new();
        for (name, value) in &settings.headers.0 {
            // They were checked with the settings.
            if let (Ok(name), Ok(mut value)) = (
                name.parse::<MetadataKey<Ascii>>(),
                value.parse::<MetadataValue<Ascii>>(),
            ) {
                value.set_sensitive(true);
                headers.insert(name, value);
            }
        }
        let connector = Connector::new(settings.proxy.as_ref(), &[]);
        Ok(Self {
            calls: TraceServiceClient::new(endpoint.connect_with_connector_lazy(connector)),
            headers,
        })
    }

    pub(super) async fn export(
        &mut self,
        spans: ExportTraceServiceRequest,
    ) -> Result<ExportTraceServiceResponse, Status> {
        let mut request = Request::new(spans);
        *request.metadata_mut() = self.headers.clone();
        let answer = self.calls.export(request).await;
        answer.map(tonic::Response::into_inner)
    }
}

fn tls(settings: &Settings) -> Result<ClientTlsConfig, String> {
    let read = |key: &str, path: &Path| {
        let text = crate::text_file::open(path);
        text.map_err(|error| format!("traces.{key}: {}: {error}", path.display()))
    };
    let tls = ClientTlsConfig::new();
    match &settings.identity {
        None => Ok(tls),
        Some((certificate, key)) => {
            let (certificate, key) = (read("certificate", certificate)?, read("key", key)?);
            Ok(tls.identity(Identity::from_pem(certificate, key)))
        }
    }
}
