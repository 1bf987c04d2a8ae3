//! The HTTP server for browsers and monitoring, with or without TLS.
//!
//! Clients are unauthenticated until their first request, so connections, header sizes and idle
//! time are limited, and no single address can take all connections. The service authorises each
//! request; [`Caller`] tells it where the request came from.

mod certificate;
mod pages;
mod process;
mod settings;

use std::error::Error;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::{Request, Response};
use http_body::Body;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tower::{Service, ServiceExt as _};

pub use certificate::{Certificate, hosts};
pub use pages::{Answer, serve_pages};
pub use process::write_process;
pub use settings::{Settings, Token};

use trainyard_shared::rpc::fair_limit::FairLimit;

/// Connections at a time. One address gets half of them at most.
const MAX_CONNECTIONS: usize = 512;
/// Size limit for a request's headers and for the read buffer, in bytes.
const MAX_HEADERS: usize = 32 * 1024;
/// Requests at a time on one connection.
const MAX_STREAMS: u32 = 64;
/// How much of the requests of one connection may be buffered unread.
const WINDOW_BYTES: u32 = 256 << 10;
/// Timeout for the handshake and the first request.
const FIRST_REQUEST: Duration = Duration::from_secs(10);
/// Timeout for an idle connection and for reading headers. It exceeds the usual scrape interval, so
/// that Prometheus keeps its connection.
const IDLE: Duration = Duration::from_secs(75);
/// Delay after `accept` fails, for example for lack of file descriptors or memory.
const PAUSE: Duration = Duration::from_millis(100);

/// A request extension that says where the request came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    /// The other end of the connection.
    pub address: SocketAddr,
    /// Whether it came by TLS.
    pub is_encrypted: bool,
}

/// Set once a service has found that the client is a privileged local user. It is among the
/// extensions of each request, and is shared by the requests of a connection.
#[derive(Debug, Clone, Default)]
pub struct LocalPrivilege(pub Arc<OnceCell<()>>);

/// Serves until the future is dropped, which ends all connections. `certificate`: `None` gives
/// plain HTTP.
pub async fn serve<S, B>(listener: TcpListener, certificate: Option<Arc<Certificate>>, service: S)
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = !> + Clone + Send + 'static,
    S::Future: Send + 'static,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let room = Arc::new(Mutex::new(FairLimit::new(MAX_CONNECTIONS)));
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(_) => {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let Some(place) = ConnectionSlot::take(&room, address) else {
            // The other side sees a closed connection.
            continue;
        };
        let (certificate, service) = (certificate.clone(), service.clone());
        connections.spawn(async move {
            let _place = place;
            // Answers are small, and the last piece of one must not wait for an acknowledgement.
            let _ = stream.set_nodelay(true);
            let caller = Caller {
                address,
                is_encrypted: certificate.is_some(),
            };
            let Some(certificate) = certificate else {
                return requests(stream, caller, service).await;
            };
            let handshake = certificate.acceptor().accept(stream);
            if let Ok(Ok(stream)) = tokio::time::timeout(FIRST_REQUEST, handshake).await {
                requests(stream, caller, service).await;
            }
        });
    }
}

/// Serves one connection. Its errors concern only the client, and are ignored.
async fn requests<T, S, B>(stream: T, caller: Caller, service: S)
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request<Incoming>, Response = Response<B>, Error = !> + Clone + Send + 'static,
    S::Future: Send + 'static,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let spoke = Arc::new(AtomicBool::new(false));
    let heard = Arc::clone(&spoke);
    let privilege = LocalPrivilege::default();
    let service = service.map_request(move |mut request: Request<Incoming>| {
        heard.store(true, Ordering::Relaxed);
        request.extensions_mut().insert(caller);
        request.extensions_mut().insert(privilege.clone());
        request
    });
    let mut server = Builder::new(TokioExecutor::new());
    server
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .max_buf_size(MAX_HEADERS);
    server
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(IDLE)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_header_list_size(u32::try_from(MAX_HEADERS).unwrap_or(u32::MAX))
        .max_concurrent_streams(MAX_STREAMS);
    let serving = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));
    tokio::pin!(serving);
    tokio::select! {
        _ = &mut serving => return,
        () = tokio::time::sleep(FIRST_REQUEST) => {}
    }
    if spoke.load(Ordering::Relaxed) {
        let _ = serving.await;
    }
}

/// Counts against the connection limit until it is dropped.
struct ConnectionSlot {
    room: Arc<Mutex<FairLimit>>,
    who: String,
}

impl ConnectionSlot {
    fn take(room: &Arc<Mutex<FairLimit>>, address: SocketAddr) -> Option<Self> {
        let who = address.ip().to_string();
        let entered = room
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .enter(&who);
        entered.then(|| Self {
            room: Arc::clone(room),
            who,
        })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        // Nothing that holds the lock can leave the counts inconsistent.
        let mut room = self.room.lock().unwrap_or_else(PoisonError::into_inner);
        room.leave(&self.who);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls_pki_types::pem::PemObject as _;
    use rustls_pki_types::{CertificateDer, ServerName};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio_rustls::TlsConnector;
    use tokio_rustls::rustls::{ClientConfig, RootCertStore};

    use crate::tls::Authority;

    async fn start(certificate: Option<Arc<Certificate>>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let encrypted = certificate.is_some();
        let pages = serve_pages(listener, certificate, move |path, caller, _| match path {
            "/healthz" if caller.unwrap().is_encrypted == encrypted => Answer::Well,
            _ => Answer::Unknown,
        });
        tokio::spawn(pages);
        address
    }

    async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin, head: &str) -> String {
        let request = format!("{head}\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8(answer).unwrap()
    }

    #[tokio::test]
    async fn a_self_issued_certificate_is_valid_for_the_host_names() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create("c").unwrap();
        authority.save(dir.path()).unwrap();
        let names = hosts(["s1:7400", "0.0.0.0:80", "[::]:80", "[fd00::1]:7400"]);
        assert_eq!(names, ["localhost", "127.0.0.1", "::1", "s1", "fd00::1"]);
        let certificate = Certificate::issue(dir.path(), names).unwrap();
        let address = start(Some(Arc::new(certificate))).await;
        let mut roots = RootCertStore::empty();
        let trusted = CertificateDer::from_pem_file(dir.path().join("ca.pem"));
        roots.add(trusted.unwrap()).unwrap();
        let client = ClientConfig::builder_with_provider(crate::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let client = TlsConnector::from(Arc::new(client));
        for (name, works) in [
            ("localhost", true),
            ("127.0.0.1", true),
            ("s1", true),
            ("fd00::1", true),
            ("s2", false),
        ] {
            let stream = TcpStream::connect(address).await.unwrap();
            let connected = client.connect(ServerName::try_from(name).unwrap(), stream);
            match connected.await {
                Ok(stream) => {
                    let answer = ask(stream, "GET /healthz HTTP/1.1").await;
                    assert!(
                        works && answer.starts_with("HTTP/1.1 200"),
                        "{name}: {answer}"
                    );
                }
                Err(error) => assert!(!works, "{name}: {error}"),
            }
        }
    }

    #[tokio::test]
    async fn plain_pages_accept_only_get() {
        let address = start(None).await;
        for (head, status) in [
            ("GET /healthz HTTP/1.1", "200"),
            ("HEAD /healthz HTTP/1.1", "200"),
            ("POST /healthz HTTP/1.1", "405"),
            ("GET /other HTTP/1.1", "404"),
        ] {
            let stream = TcpStream::connect(address).await.unwrap();
            let answer = ask(stream, head).await;
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status}")),
                "{head}: {answer}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_client_is_disconnected() {
        let address = start(None).await;
        let mut silent = TcpStream::connect(address).await.unwrap();
        let begun = tokio::time::Instant::now();
        assert_eq!(silent.read(&mut [0]).await.unwrap(), 0);
        assert!(begun.elapsed() >= FIRST_REQUEST);
    }
}
