//! The client for HTTP and HTTPS requests to servers outside the installation.
//!
//! Every request has a deadline and a bounded response. The client never follows a redirect, so a
//! request reaches only the host that its caller has checked, directly or through the configured
//! proxy. Errors never contain the URL, which may be a secret.

use std::time::Duration;

use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use reqwest::Body;
use rustls_pki_types::CertificateDer;
use trainyard_runtime::daemon::outbound::{self, root_cause};
use trainyard_runtime::daemon::proxy::Connector;

/// An HTTP and HTTPS client for servers outside the installation.
#[derive(Debug, Clone)]
pub struct HttpClient {
    client: reqwest::Client,
    route: Connector,
    deadline: Duration,
}

impl HttpClient {
    /// A client that trusts the system's certificate authorities and `extra_roots`.
    ///
    /// # Errors
    /// TLS cannot be set up.
    pub fn new(
        extra_roots: &[CertificateDer<'static>],
        route: Connector,
        deadline: Duration,
    ) -> Result<Self, String> {
        let builder = outbound::client(extra_roots).map_err(|error| error.to_string())?;
        let client = route.route(builder).pool_max_idle_per_host(0).build();
        Ok(Self {
            client: client.map_err(|error| error.to_string())?,
            route,
            deadline,
        })
    }

    /// Sends a request. If the response is an error, returns it with as much of its body as arrives
    /// promptly, up to 4 KiB.
    ///
    /// # Errors
    /// The server cannot be reached, or does not respond in time.
    pub async fn send(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, String> {
        const MAX_BYTES: usize = 4_096;
        let (head, mut body) = self.in_time(self.start(request)).await?.into_parts();
        let is_error = head.status.is_client_error() || head.status.is_server_error();
        let end = tokio::time::Instant::now() + self.deadline / 10;
        let mut start = Vec::new();
        while is_error
            && start.len() < MAX_BYTES
            && let Ok(Some(Ok(frame))) = tokio::time::timeout_at(end, body.frame()).await
        {
            start.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        start.truncate(MAX_BYTES);
        Ok(Response::from_parts(head, start))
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

    async fn start(&self, request: Request<Vec<u8>>) -> Result<Response<Body>, String> {
        let proxy = self.route.proxy_for(request.uri());
        let failed = |error: reqwest::Error| {
            let way = proxy.map(|proxy| format!(" through the proxy {proxy}"));
            let error = error.without_url();
            format!(
                "the request{} failed: {}",
                way.unwrap_or_default(),
                root_cause(&error)
            )
        };
        let sent = self.client.execute(request.try_into().map_err(failed)?);
        let response = sent.await.map_err(failed)?;
        if proxy.is_some() && response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            return Err("the proxy requires a valid user name and password".to_owned());
        }
        Ok(response.into())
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
    use trainyard_runtime::daemon::proxy::Proxy;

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
        let client = HttpClient::new(&[], Connector::default(), Duration::from_secs(60)).unwrap();
        let fetched = client.fetch(answered(FIVE).await, 5).await;
        assert_eq!(fetched.unwrap().body(), b"12345");
        assert!(client.fetch(answered(FIVE).await, 4).await.is_err());
        let refused = answered("HTTP/1.1 403 No\r\ncontent-length: 3\r\n\r\nwhy").await;
        assert_eq!(client.send(refused).await.unwrap().body(), b"why");
        let moved = answered("HTTP/1.1 307 Moved\r\nlocation: /other\r\n\r\n").await;
        assert_eq!(client.send(moved).await.unwrap().status(), 307);

        let client = HttpClient::new(&[], Connector::default(), Duration::from_millis(50)).unwrap();
        let error = client.send(answered("").await).await.unwrap_err();
        assert_eq!(error, "no response within 50ms");
    }

    #[tokio::test]
    async fn a_proxy_forwards_http_and_sees_only_the_host_of_https() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Proxy::try_from(format!("http://u:p@{}", listener.local_addr().unwrap()));
        let route = Connector::new(Some(&proxy.unwrap()), &[]);
        let client = HttpClient::new(&[], route, Duration::from_secs(60)).unwrap();
        for (scheme, first_line) in [
            ("http", "GET http://hooks.invalid/secret "),
            ("https", "CONNECT hooks.invalid:443 "),
        ] {
            let request = Request::get(format!("{scheme}://hooks.invalid/secret"));
            let refuse = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap().into());
                }
                stream.write_all(b"HTTP/1.1 407 No\r\n\r\n").await.unwrap();
                head
            };
            let (sent, head) = tokio::join!(client.send(request.body(Vec::new()).unwrap()), refuse);
            assert!(
                head.starts_with(first_line) && head.contains("Basic dTpw"),
                "{head}"
            );
            let error = sent.unwrap_err();
            assert!(
                error.contains("the proxy") && !error.contains("secret") && !error.contains("u:p"),
                "{error}"
            );
        }
    }
}
