//! The connection to a collector: OTLP over gRPC, with the configured TLS settings and headers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use http::uri::PathAndQuery;
use tonic::client::Grpc;
use tonic::metadata::{Ascii, MetadataKey, MetadataMap, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use super::otlp::{Export, Exported, PATH};
use super::settings::Settings;
use crate::causes::chain;
use crate::daemon::proxy::Connector;

/// Timeouts for connecting and for a response.
const CONNECT_MAX: Duration = Duration::from_secs(5);
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// The CA bundles of common distributions.
const TRUSTED: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// A collector. Connects when it is first used, and again whenever it has to.
#[derive(Debug)]
pub(super) struct Collector {
    calls: Grpc<Channel>,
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
        let endpoint = match settings.endpoint.starts_with("https:") {
            true => endpoint
                .tls_config(tls(settings)?)
                .map_err(|error| format!("traces.ca, traces.certificate: {}", chain(&error)))?,
            false => endpoint,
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
            calls: Grpc::new(endpoint.connect_with_connector_lazy(connector)),
            headers,
        })
    }

    pub(super) async fn export(&mut self, spans: Export) -> Result<Exported, Status> {
        let ready = self.calls.ready().await;
        ready.map_err(|error| Status::unavailable(chain(&error)))?;
        let mut request = Request::new(spans);
        *request.metadata_mut() = self.headers.clone();
        let path = PathAndQuery::from_static(PATH);
        let answer = self.calls.unary(request, path, ProstCodec::default()).await;
        answer.map(tonic::Response::into_inner)
    }
}

fn tls(settings: &Settings) -> Result<ClientTlsConfig, String> {
    let read = |key: &str, path: &Path| {
        let text = crate::text_file::open(path);
        text.map_err(|error| format!("traces.{key}: {}: {error}", path.display()))
    };
    let authorities = settings.ca.clone().or_else(|| {
        let mut known = TRUSTED.iter().map(PathBuf::from);
        known.find(|path| path.is_file())
    });
    let Some(authorities) = authorities else {
        let text = "traces.ca: this host has no list of trusted certificate authorities; install ca-certificates, or set the collector's CA: \
            ca = \"FILE\"";
        return Err(text.to_owned());
    };
    let authorities = Certificate::from_pem(read("ca", &authorities)?);
    let tls = ClientTlsConfig::new().ca_certificate(authorities);
    match &settings.identity {
        None => Ok(tls),
        Some((certificate, key)) => {
            let (certificate, key) = (read("certificate", certificate)?, read("key", key)?);
            Ok(tls.identity(Identity::from_pem(certificate, key)))
        }
    }
}
