//! The client for HTTP and HTTPS requests to servers outside the installation.
//!
//! Every request has a deadline and a bounded response. The client never follows a redirect and uses no proxy, so a request reaches only
//! the host that its caller has checked. Errors never contain the URL, which may be a secret.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

/// See the module.
#[derive(Debug, Clone)]
pub struct HttpClient {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    deadline: Duration,
}

/// Reads the certificates of a PEM file.
///
/// # Errors
/// The file cannot be read, or contains no certificate.
pub fn read_ca(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match all {
        Ok(all) if all.is_empty() => Err(format!("{} contains no certificate", path.display())),
        Ok(all) => Ok(all),
        Err(error) => Err(format!("{} cannot be read: {error}", path.display())),
    }
}

impl HttpClient {
    /// A client that trusts the system's certificate authorities and `extra_roots`.
    ///
    /// # Errors
    /// One of `extra_roots` is not a valid certificate.
    pub fn new(
        extra_roots: &[CertificateDer<'static>],
        deadline: Duration,
    ) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        for root in extra_roots {
            roots.add(root.clone()).map_err(|error| error.to_string())?;
        }
        let tls = ClientConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls);
        let connector = connector.https_or_http().enable_http1().build();
        let mut builder = Client::builder(TokioExecutor::new());
        let client = builder.pool_max_idle_per_host(0).build(connector);
        Ok(Self { client, deadline })
    }

    /// Sends a request, and returns the response without reading its body.
    ///
    /// # Errors
    /// The server cannot be reached, or does not respond in time.
    pub async fn send(&self, request: Request<Vec<u8>>) -> Result<Response<()>, String> {
        Ok(self.in_time(self.start(request)).await?.map(drop))
    }

    /// Sends a request, and returns the response with a body of at most `max_bytes`.
    ///
    /// # Errors
    /// As for [`HttpClient::send`], or the body is too long.
    pub async fn fetch(
        &self,
        request: Request<Vec<u8>>,
        max_bytes: usize,
    ) -> Result<Response<Vec<u8>>, String> {
        self.in_time(async {
            let (head, body) = self.start(request).await?.into_parts();
            let body = Limited::new(body, max_bytes).collect().await;
            let body = body.map_err(|error| format!("the response cannot be read: {error}"))?;
            Ok(Response::from_parts(head, body.to_bytes().into()))
        })
        .await
    }

    async fn start(&self, request: Request<Vec<u8>>) -> Result<Response<Incoming>, String> {
        let response = self.client.request(request.map(Full::from)).await;
        response.map_err(|error| {
            let mut cause: &dyn std::error::Error = &error;
            while let Some(deeper) = cause.source() {
                cause = deeper;
            }
            format!("the request failed: {cause}")
        })
    }

    async fn in_time<T>(&self, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let result = tokio::time::timeout(self.deadline, work).await;
        result.unwrap_or_else(|_| Err(format!("no response within {:?}", self.deadline)))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// A request to a server that sends this response once and keeps the connection open.
    async fn answered(response: &'static str) -> Request<Vec<u8>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/secret", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(response.as_bytes()).await.unwrap();
            std::future::pending::<()>().await;
        });
        Request::get(url).body(Vec::new()).unwrap()
    }

    #[tokio::test]
    async fn responses_are_bounded_and_redirects_are_not_followed() {
        const FIVE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\n12345";
        let client = HttpClient::new(&[], Duration::from_secs(60)).unwrap();
        let fetched = client.fetch(answered(FIVE).await, 5).await;
        assert_eq!(fetched.unwrap().body(), b"12345");
        assert!(client.fetch(answered(FIVE).await, 4).await.is_err());
        let moved = answered("HTTP/1.1 307 Moved\r\nlocation: /other\r\n\r\n").await;
        assert_eq!(client.send(moved).await.unwrap().status(), 307);

        let client = HttpClient::new(&[], Duration::from_millis(50)).unwrap();
        let error = client.send(answered("").await).await.unwrap_err();
        assert_eq!(error, "no response within 50ms");
    }
}
