//! Outgoing connections: to other schedulers, to forward requests, and to agents, to read files.
//!
//! Every connection uses mutual TLS and checks that the peer's certificate is that of a scheduler
//! or of the intended node. Channels connect on first use and reconnect after a failure. The number
//! of cached agent connections is limited.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;
use trainyard_proto::v1::Certificate;
use trainyard_runtime::rpc::http2;
use trainyard_runtime::tls::{Gate, Latch, Live, Rules, Server};

use crate::rpc::status;

/// Longest time to connect, without TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it counts that an agent did not answer: as long as its node may seem to be there.
const SILENCE: Duration = Duration::from_secs(300);
/// Most cached connections to agents.
const MAX_AGENTS: usize = 512;

/// Cached connections to the other schedulers and to agents.
pub struct Channels {
    identity: Live,
    members: Mutex<HashMap<u64, (String, Channel)>>,
    /// By node and address.
    agents: Mutex<HashMap<(String, String), (Channel, Instant)>>,
    gate: Gate,
    silent: Mutex<HashMap<String, Instant>>,
}

impl std::fmt::Debug for Channels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Channels").finish_non_exhaustive()
    }
}

impl Channels {
    /// No connection yet.
    pub fn new(identity: Live) -> Self {
        Self {
            identity,
            members: Mutex::default(),
            agents: Mutex::default(),
            gate: Gate::default(),
            silent: Mutex::default(),
        }
    }

    /// The channel to this member itself, which listens on `address`.
    pub fn own(&self, address: SocketAddr) -> Result<Channel, Status> {
        let host = match address.ip() {
            ip if !ip.is_unspecified() => ip,
            IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        };
        let address = SocketAddr::new(host, address.port());
        self.connect(&address.to_string())
    }

    /// The channel to a member.
    pub fn member(&self, id: u64, address: &str) -> Result<Channel, Status> {
        let mut members = self.members.lock();
        if let Some((_, channel)) = members.get(&id).filter(|(known, _)| known == address) {
            return Ok(channel.clone());
        }
        let channel = self.connect(address)?;
        members.insert(id, (address.to_owned(), channel.clone()));
        Ok(channel)
    }

    /// The channel to the agent of a node, by resource name. The least recently used one is dropped
    /// from the cache when that is full; streams on it continue.
    pub fn agent(&self, node: &str, address: &str) -> Result<Channel, Status> {
        let key = (node.to_owned(), address.to_owned());
        let mut agents = self.agents.lock();
        if let Some((channel, used)) = agents.get_mut(&key) {
            *used = Instant::now();
            return Ok(channel.clone());
        }
        if agents.len() >= MAX_AGENTS {
            let oldest = agents
                .iter()
                .min_by_key(|(_, (_, used))| *used)
                .map(|(key, _)| key.clone());
            if let Some(oldest) = oldest {
                agents.remove(&oldest);
            }
        }
        let channel = self.connect_agent(node, address, None)?;
        agents.insert(key, (channel.clone(), Instant::now()));
        Ok(channel)
    }

    /// A connection to an agent for one call. Dropping a call does not reset its HTTP/2 stream
    /// while the agent takes no more of the request, as when a command does not read its input;
    /// closing the connection does.
    pub fn exclusive(
        &self,
        node: &str,
        address: &str,
    ) -> Result<(Channel, ConnectionGuard), Status> {
        let latch = Arc::new(Latch::default());
        let channel = self.connect_agent(node, address, Some(Arc::clone(&latch)))?;
        Ok((channel, ConnectionGuard(latch)))
    }

    /// Opens and closes a connection to the agent of a node.
    pub async fn probe(&self, node: &str, address: &str, limit: Duration) -> Result<(), String> {
        let connector = self
            .identity
            .node_connector(node, self.gate.clone(), None, 2 * limit);
        let connecting = connector.oneshot(endpoint(address)?.uri().clone());
        match tokio::time::timeout(limit, connecting).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.source().unwrap_or(&*error).to_string()),
            Err(_) => Err("no response".to_owned()),
        }
    }

    /// Refuses agents with these certificates from now on, and closes the connections to them.
    pub fn refuse<'a>(&self, revoked: impl Iterator<Item = &'a Certificate>) {
        let until = |it: &Certificate| {
            (
                it.name.clone(),
                it.revoke_time.map_or(i64::MAX, |time| time.seconds),
            )
        };
        self.gate.keep_to(Rules {
            revoked: revoked.map(until).collect(),
            authorities: Vec::new(),
        });
    }

    /// Notes that the agent of this node did not answer, or stopped in the middle.
    pub fn note_silence(&self, node: &str) {
        let mut silent = self.silent.lock();
        silent.retain(|_, noted| noted.elapsed() < SILENCE);
        silent.insert(node.to_owned(), Instant::now());
    }

    /// When the agent last failed to respond, if recently. Callers with a choice prefer agents
    /// without such a time, then the oldest time.
    pub fn last_silence(&self, node: &str) -> Option<Instant> {
        let silent = self.silent.lock();
        silent
            .get(node)
            .copied()
            .filter(|noted| noted.elapsed() < SILENCE)
    }

    fn connect(&self, address: &str) -> Result<Channel, Status> {
        let endpoint = endpoint(address).map_err(status::internal)?;
        let connector = self.identity.connector(Server::Member, CONNECT_TIMEOUT);
        Ok(http2::endpoint(endpoint).connect_with_connector_lazy(connector))
    }

    fn connect_agent(
        &self,
        node: &str,
        address: &str,
        latch: Option<Arc<Latch>>,
    ) -> Result<Channel, Status> {
        let endpoint = endpoint(address).map_err(status::internal)?;
        let gate = self.gate.clone();
        let connector = self
            .identity
            .node_connector(node, gate, latch, CONNECT_TIMEOUT);
        Ok(http2::endpoint(endpoint).connect_with_connector_lazy(connector))
    }
}

/// Closes the connection of [`Channels::exclusive`] when it is dropped.
#[derive(Debug)]
pub struct ConnectionGuard(Arc<Latch>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// A connection to another member for replication alone, so that no other traffic delays a
/// heartbeat.
pub fn peer(identity: &Live, address: &str) -> Result<Channel, String> {
    let connector = identity.log_connector(CONNECT_TIMEOUT);
    Ok(endpoint(address)?.connect_with_connector_lazy(connector))
}

/// The connector makes TLS.
fn endpoint(address: &str) -> Result<Endpoint, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|e| format!("cannot connect to {address}: {e}"))?;
    Ok(endpoint
        // A host that is gone without a word is noticed within interval + timeout.
        .http2_keep_alive_interval(Duration::from_secs(3))
        .keep_alive_timeout(Duration::from_secs(3))
        .keep_alive_while_idle(true))
}
