//! The identity of a running daemon, which can be replaced. New connections use the new
//! certificate, and open connections stay open.
//!
//! Daemons create both client and server TLS connections here, because a tonic channel or server
//! keeps the certificate that it started with.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme, client::danger::HandshakeSignatureValid,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tower::{Service, ServiceExt as _};

use super::error::TlsError;
use super::gate::{Gate, Guarded};
use super::identity::HANDSHAKE_TIMEOUT;
use super::identity::Identity;
use super::latch::Latch;
use super::role::{Certified, Role, Server, peer_role};
use super::{bundle, refusal};
use crate::daemon::spawn;
use crate::rpc::coalesce::{self, Coalesced};
use trainyard_shared::names::last_segment;

/// Connections of a port that have shown no credential yet. A further one replaces the oldest.
pub const MAX_ANONYMOUS_CONNECTIONS: usize = 1_024;

/// The ALPN name of HTTP/2, which gRPC requires.
const PROTOCOL: &[u8] = b"h2";
/// The ALPN name of HTTP/2 on a connection that carries the replicated log.
const LOG_PROTOCOL: &[u8] = b"trainyard-log";
/// How long a rejected peer has to read the TLS alert.
const FAREWELL_MAX: Duration = Duration::from_secs(1);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

type Outgoing = TokioIo<client::TlsStream<Coalesced<TcpStream>>>;

/// Opens the TLS connections of a channel.
pub trait Connector:
    Service<Uri, Response = Outgoing, Error = BoxError, Future: Send> + Clone + Send + 'static
{
}

impl<T> Connector for T where
    T: Service<Uri, Response = Outgoing, Error = BoxError, Future: Send> + Clone + Send + 'static
{
}

/// A daemon's replaceable TLS identity. Clones share it.
#[derive(Debug, Clone)]
pub struct Live {
    now: Arc<RwLock<Arc<Current>>>,
    /// Held while the identity's files are read or written.
    files: Arc<Mutex<()>>,
}

struct Current {
    identity: Identity,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    /// The client of a connection that carries the log.
    log_client: Arc<ClientConfig>,
}

/// Whether a scheduler has opened this connection with [`Live::log_connector`].
pub fn carries_log<T>(stream: &server::TlsStream<T>) -> bool {
    let (_, session) = stream.get_ref();
    let role = || peer_role(session.peer_certificates().unwrap_or_default());
    session.alpn_protocol() == Some(LOG_PROTOCOL) && matches!(role(), Ok((_, Role::Member(_))))
}

/// Omits the private key.
impl fmt::Debug for Current {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.identity.fmt(f)
    }
}

tokio::task_local! {
    /// The holder of the certificate that this handshake rejected.
    static REFUSED: RefCell<Option<String>>;
}

impl Live {
    /// Builds the client and server configurations. Fails if TLS rejects the identity.
    pub fn new(identity: Identity) -> Result<Self, TlsError> {
        let current = Current::new(identity)?;
        Ok(Self {
            now: Arc::new(RwLock::new(Arc::new(current))),
            files: Arc::default(),
        })
    }

    /// Uses `identity` for new connections. If TLS rejects it, the old one stays in use.
    pub fn replace(&self, identity: Identity) -> Result<(), TlsError> {
        let current = Arc::new(Current::new(identity)?);
        *self.now.write().unwrap_or_else(PoisonError::into_inner) = current;
        Ok(())
    }

    /// Applies `change` to the identity, saves the result in `dir`, and starts using it. Blocks on
    /// the disk, so do not call it from an async task.
    pub fn keep(
        &self,
        dir: &Path,
        change: impl FnOnce(&Identity) -> Result<Identity, TlsError>,
    ) -> Result<(), TlsError> {
        let _writing = self.writing();
        let changed = change(&self.identity())?;
        changed.save(dir)?;
        self.replace(changed)
    }

    /// To be held while the files of this identity are read or written.
    pub(crate) fn writing(&self) -> MutexGuard<'_, ()> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A copy of the current identity.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.current().identity.clone()
    }

    fn current(&self) -> Arc<Current> {
        Arc::clone(&self.now.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// A connector to a server of this role, for `Endpoint::connect_with_connector`. The endpoint's
    /// URL must start with `http:`, because the connector adds TLS. `limit` covers only TCP.
    pub fn connector(&self, server: Server, limit: Duration) -> impl Connector + use<> {
        self.connector_as(|current| &current.client, server, limit)
    }

    /// As [`Live::connector`], to another scheduler, for the replicated log alone.
    pub fn log_connector(&self, limit: Duration) -> impl Connector + use<> {
        self.connector_as(|current| &current.log_client, Server::Member, limit)
    }

    fn connector_as(
        &self,
        client: fn(&Current) -> &Arc<ClientConfig>,
        server: Server,
        limit: Duration,
    ) -> impl Connector + use<> {
        let (live, tcp) = (self.clone(), coalesce::connector(limit));
        tower::service_fn(move |address: Uri| {
            let (live, tcp) = (live.clone(), tcp.clone());
            async move {
                let stream = tcp.oneshot(address).await?.into_inner();
                let stream = connect(client(&live.current()), server, stream).await?;
                Ok::<_, BoxError>(TokioIo::new(stream))
            }
        })
    }

    /// As [`Live::connector`], to the agent of one node (`nodes/NAME`). Nodes report their own
    /// addresses, so the certificate must be that node's, and `gate` must admit it. Closing `latch`
    /// closes the channel for good.
    pub fn node_connector(
        &self,
        node: &str,
        gate: Gate,
        latch: Option<Arc<Latch>>,
        limit: Duration,
    ) -> impl Service<
        Uri,
        Response = TokioIo<client::TlsStream<Guarded<Coalesced<TcpStream>>>>,
        Error = BoxError,
        Future: Send,
    >
    + Clone
    + Send
    + 'static
    + use<> {
        let (live, tcp) = (self.clone(), coalesce::connector(limit));
        let meant = Role::Node(last_segment(node).to_owned());
        tower::service_fn(move |address: Uri| {
            let (live, tcp, gate, meant) = (live.clone(), tcp.clone(), gate.clone(), meant.clone());
            let latch = latch.clone().unwrap_or_default();
            async move {
                let stream = Guarded::new(tcp.oneshot(address).await?.into_inner(), latch);
                let stream = connect(&live.current().client, Server::Node, stream).await?;
                let (guarded, session) = stream.get_ref();
                let shown = Certified::read(session.peer_certificates().unwrap_or_default())?;
                if shown.role != meant {
                    let text = format!(
                        "the address of {meant} leads to {}; correct `address` and `listen` in its agent.toml",
                        shown.role
                    );
                    return Err(BoxError::from(text));
                }
                match gate.refuse(guarded, &shown) {
                    Some(why) => Err(why.into()),
                    None => Ok(TokioIo::new(stream)),
                }
            }
        })
    }

    /// Runs the handshakes of incoming connections concurrently, for `serve_with_incoming`.
    /// Rejections are logged with the peer's `address`, at a limited rate.
    pub fn handshakes<S, T>(
        &self,
        incoming: S,
        limit: Duration,
        address: fn(&T) -> Option<IpAddr>,
    ) -> impl Stream<Item = io::Result<server::TlsStream<T>>> + Send + 'static + use<S, T>
    where
        S: Stream<Item = io::Result<T>> + Send + 'static,
        T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (sender, done) = mpsc::channel(1);
        let live = self.clone();
        spawn::spawn(async move {
            let mut incoming = pin!(incoming);
            let mut under_way = JoinSet::new();
            let mut by_age: VecDeque<AbortHandle> = VecDeque::new();
            loop {
                tokio::select! {
                    next = incoming.next() => match next {
                        Some(Ok(stream)) => {
                            let (live, sender) = (live.clone(), sender.clone());
                            by_age.retain(|handshake| !handshake.is_finished());
                            if by_age.len() >= MAX_ANONYMOUS_CONNECTIONS {
                                by_age.pop_front().inspect(AbortHandle::abort);
                            }
                            by_age.push_back(under_way.spawn(async move {
                                if let Some(stream) = live.shake_hands(stream, limit, address).await {
                                    // Fails only if the server is shutting down.
                                    let _ = sender.send(Ok(stream)).await;
                                }
                            }));
                        }
                        Some(Err(error)) => {
                            let _ = sender.send(Err(error)).await;
                        }
                        None => break,
                    },
                    Some(_) = under_way.join_next() => {}
                    () = sender.closed() => return,
                }
            }
            while under_way.join_next().await.is_some() {}
        });
        ReceiverStream::new(done)
    }

    async fn shake_hands<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: T,
        limit: Duration,
        address: fn(&T) -> Option<IpAddr>,
    ) -> Option<server::TlsStream<T>> {
        let from = address(&stream);
        let acceptor = TlsAcceptor::from(Arc::clone(&self.current().server));
        let handshake = async {
            let done = timeout(limit, acceptor.accept(stream).into_fallible()).await;
            (done, REFUSED.with(RefCell::take))
        };
        match REFUSED.scope(RefCell::default(), handshake).await {
            (Ok(Ok(stream)), _) => Some(stream),
            (Ok(Err((error, stream))), name) => {
                refusal::log(from, name.as_deref(), &error);
                if error.kind() == io::ErrorKind::InvalidData {
                    say_farewell(stream).await;
                }
                None
            }
            // A timeout is not a rejection, and is not logged.
            (Err(_), _) => None,
        }
    }
}

async fn connect<T: AsyncRead + AsyncWrite + Unpin>(
    client: &Arc<ClientConfig>,
    server: Server,
    stream: T,
) -> Result<client::TlsStream<T>, BoxError> {
    let tls = TlsConnector::from(Arc::clone(client));
    let name = ServerName::try_from(server.domain_name())?;
    match timeout(HANDSHAKE_TIMEOUT, tls.connect(name, stream)).await {
        Ok(connected) => Ok(connected?),
        Err(_) => Err("the TLS handshake timed out".into()),
    }
}

/// Delivers the TLS alert, so that the rejected peer stops retrying. Drains the input, because
/// closing with unread data resets the connection and may lose the alert.
async fn say_farewell<T: AsyncRead + AsyncWrite + Unpin>(mut stream: T) {
    let said = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // Best effort: the peer may not be reading.
    let _ = timeout(FAREWELL_MAX, said).await;
}

impl Current {
    fn new(identity: Identity) -> Result<Self, TlsError> {
        let unusable = |error: &dyn fmt::Display| {
            TlsError::Certificate(format!("it cannot be used for TLS: {error}"))
        };
        let parse = |text| bundle::chain(text).map_err(|error| unusable(&error));
        let key = || bundle::private_key(identity.key()).map_err(|error| unusable(&error));
        let provider = bundle::provider();
        let (own, trusted) = (parse(identity.certificate())?, parse(identity.authority())?);
        let mut roots = RootCertStore::empty();
        for authority in &trusted {
            roots
                .add(authority.clone())
                .map_err(|error| unusable(&error))?;
        }
        let roots = Arc::new(roots);
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let verifier = match identity.role() {
            // Clients without a certificate use an API token or a join token.
            Role::Member(_) => verifier.allow_unauthenticated(),
            Role::Node(_) | Role::Client(_) => verifier,
        };
        let verifier = verifier.build().map_err(|error| unusable(&error))?;
        // Present the CA too, because joining hosts know only its fingerprint.
        let mut shown = own.clone();
        shown.extend(trusted.into_iter().filter(|one| !own.contains(one)));
        let server = bundle::server(
            shown,
            key()?,
            Some(Arc::new(RecordingVerifier(verifier))),
            &[LOG_PROTOCOL, PROTOCOL],
        )
        .map_err(|error| unusable(&error))?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| unusable(&error))?
            .with_root_certificates(roots)
            .with_client_auth_cert(own, key()?)
            .map_err(|error| unusable(&error))?;
        client.alpn_protocols.push(PROTOCOL.to_vec());
        let mut log_client = client.clone();
        log_client.alpn_protocols.insert(0, LOG_PROTOCOL.to_vec());
        Ok(Self {
            server,
            client: Arc::new(client),
            log_client: Arc::new(log_client),
            identity,
        })
    }
}

/// Records the holder of a rejected certificate for the log. The TLS error has only the reason.
#[derive(Debug)]
struct RecordingVerifier(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for RecordingVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.0.verify_client_cert(own, others, now);
        if verified.is_err() {
            let name = peer_role(std::slice::from_ref(own)).ok();
            let name = name.map(|(_, role)| role.to_string());
            // The task-local is set only during a handshake of `Live`.
            let _ = REFUSED.try_with(|refused| refused.replace(name));
        }
        verified
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, own, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, own, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
