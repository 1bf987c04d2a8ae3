//! Keeps one connection to each scheduler, and chooses the scheduler to try next.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use trainyard_shared::rpc::reason;

use super::config::{ConfigFile, check_address};
use super::config_error::ConfigError;
use super::credentials::{Calls, Credentials};
use super::failure::{Failure, Kind};
use crate::causes::chain;
use crate::rpc::coalesce::connector;
use crate::rpc::http2;
use crate::rpc::overload::is_refused_for;

/// The largest message that a client accepts: a page of a thousand large jobs. Pass it to the
/// stubs' `max_decoding_message_size`, whose default is 4 MiB.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// Longest time to set up a connection, TLS included.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the next scheduler is tried in parallel. A host that is switched off drops packets,
/// and users should not wait for the full timeout of each such host.
const STAGGER: Duration = Duration::from_millis(250);
/// An unreachable or hung scheduler is detected after interval + timeout, even on an idle stream.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Enough for logs at 200 MB/s over a round trip of 10 ms.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;

/// A connection to one scheduler.
#[derive(Debug)]
pub(super) struct Connection {
    /// The channel; clones share the connection.
    pub(super) channel: Calls,
    pub(super) address: String,
    index: usize,
    serial: u64,
}

/// The schedulers' endpoints and cached connections.
#[derive(Debug)]
pub(super) struct Servers {
    addresses: Vec<String>,
    endpoints: Vec<Endpoint>,
    credentials: Credentials,
    state: Mutex<State>,
    /// The configuration file to read again in case the scheduler has moved.
    pub(super) file: OnceLock<PathBuf>,
}

#[derive(Debug)]
struct State {
    /// Index of the scheduler to try first.
    preferred: usize,
    /// Cached connections. The serial number prevents a late failure of an old connection from
    /// dropping its replacement.
    kept: Vec<Option<(u64, Channel)>>,
    next_serial: u64,
}

impl Servers {
    pub(super) fn new(
        addresses: &[String],
        credentials: &Credentials,
    ) -> Result<Self, ConfigError> {
        if addresses.is_empty() {
            return Err(ConfigError::NoServers);
        }
        let endpoints = addresses
            .iter()
            .map(|address| endpoint(address, credentials))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            addresses: addresses.to_vec(),
            state: Mutex::new(State {
                // Clients spread over the members, which all forward to the leader.
                preferred: fastrand::usize(..addresses.len()),
                kept: vec![None; addresses.len()],
                next_serial: 0,
            }),
            endpoints,
            file: OnceLock::new(),
            credentials: credentials.clone(),
        })
    }

    pub(super) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Whether the credential comes from an agent, which can renew it.
    pub(super) fn is_renewable(&self) -> bool {
        matches!(self.credentials, Credentials::Agent(_))
    }

    /// Returns a connection to the preferred scheduler, or to another that responds. The lock is
    /// held while connecting, so that concurrent callers share one connection.
    pub(super) async fn get(&self, request_id: Option<&str>) -> Result<Connection, Failure> {
        let mut state = self.state.lock().await;
        if let Credentials::Agent(credential) = &self.credentials {
            credential.refresh().await;
        }
        let preferred = state.preferred;
        if state.kept[preferred].is_none() {
            let (index, channel) = self.race(&state).await?;
            state.preferred = index;
            if state.kept[index].is_none() {
                state.next_serial += 1;
                state.kept[index] = Some((state.next_serial, channel));
            }
        }
        let index = state.preferred;
        match &state.kept[index] {
            Some((serial, channel)) => Ok(Connection {
                channel: Calls::new(channel.clone(), self.credentials.shown(request_id)),
                address: self.addresses[index].clone(),
                index,
                serial: *serial,
            }),
            None => Err(Failure::no_connection()),
        }
    }

    /// Connects to the preferred scheduler, and to the next ones when that takes long or fails; the
    /// first that answers wins. Fails when every one has failed.
    async fn race(&self, state: &State) -> Result<(usize, Channel), Failure> {
        let count = self.endpoints.len();
        let mut waiting = (0..count).map(|step| (state.preferred + step) % count);
        let mut attempts = JoinSet::new();
        let mut failures = Vec::new();
        loop {
            let mut more = false;
            if let Some(index) = waiting.next() {
                more = true;
                if let Some((_, channel)) = &state.kept[index] {
                    return Ok((index, channel.clone()));
                }
                let endpoint = self
                    .moved()
                    .unwrap_or_else(|| self.endpoints[index].clone());
                attempts.spawn(async move { (index, connect(&endpoint).await) });
            }
            tokio::select! {
                Some(joined) = attempts.join_next() => match joined {
                    Ok((index, Ok(channel))) => return Ok((index, channel)),
                    Ok((index, Err(error))) => {
                        failures.push(Failure::of_connect(&self.addresses[index], &*error));
                    }
                    // The runtime is shutting down.
                    Err(_) => {}
                },
                () = tokio::time::sleep(STAGGER), if more => {}
                else => return Err(Failure::all(failures)),
            }
        }
    }

    /// Completes if the scheduler of a pending call is frozen or its host is down: it does not even
    /// answer a health check, while another scheduler accepts a connection. A call that is merely
    /// slow is never given up.
    pub(super) async fn frozen(&self, connection: &Connection) {
        tokio::time::sleep(STAGGER).await;
        let count = self.endpoints.len();
        let other_responds = async {
            tokio::time::sleep(STAGGER).await;
            for step in 1..count {
                if connect(&self.endpoints[(connection.index + step) % count])
                    .await
                    .is_ok()
                {
                    return true;
                }
            }
            false
        };
        let is_frozen = count > 1
            && tokio::select! {
                biased;
                () = check_health(connection.channel.clone()) => false,
                responds = other_responds => responds,
            };
        if !is_frozen {
            std::future::pending().await
        }
    }

    /// The new endpoint of the only scheduler, if its address in the configuration has changed.
    fn moved(&self) -> Option<Endpoint> {
        let [old] = self.addresses.as_slice() else {
            return None;
        };
        match ConfigFile::load(self.file.get()?).ok()?.servers.as_slice() {
            [new] if new != old => endpoint(new, &self.credentials).ok(),
            _ => None,
        }
    }

    /// Records a failed call: drops a broken connection, and prefers the next scheduler.
    pub(super) async fn report(&self, connection: &Connection, failure: &Failure) {
        // A scheduler that has noticed the change of leader will know the new one, and the next
        // scheduler may be the old one.
        if !failure.may_repeat()
            || failure.is_busy()
            || is_refused_for(&failure.status, reason::LEADERSHIP_LOST)
        {
            return;
        }
        if let (Kind::Expired, Credentials::Agent(credential)) = (failure.kind, &self.credentials) {
            credential.expire();
        }
        let mut state = self.state.lock().await;
        let index = connection.index;
        if failure.is_broken() {
            // Another caller may have reconnected already.
            if matches!(&state.kept[index], Some((serial, _)) if *serial == connection.serial) {
                state.kept[index] = None;
            }
        }
        if state.preferred == index {
            state.preferred = (index + 1) % self.endpoints.len();
        }
    }
}

/// Waits for any response, even an error.
async fn check_health(channel: Calls) {
    let mut grpc = tonic::client::Grpc::new(channel);
    if grpc.ready().await.is_ok() {
        let path = http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        let codec = tonic_prost::ProstCodec::<(), ()>::default();
        let _ = grpc.unary(tonic::Request::new(()), path, codec).await;
    }
}

fn endpoint(address: &str, credentials: &Credentials) -> Result<Endpoint, ConfigError> {
    check_address(address)?;
    let tls = |error: tonic::transport::Error| ConfigError::Tls {
        server: address.to_owned(),
        reason: chain(&error),
    };
    let endpoint = Endpoint::from_shared(format!("https://{address}"))
        .map_err(tls)?
        .tls_config(credentials.tls())
        .map_err(tls)?;
    // Streams and calls share the connection, so an unread stream must not block the others.
    Ok(http2::endpoint(endpoint)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES))
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

async fn connect(endpoint: &Endpoint) -> Result<Channel, BoxError> {
    // The endpoint's own timeout does not cover the TLS handshake.
    match tokio::time::timeout(
        CONNECT_TIMEOUT,
        endpoint.connect_with_connector(connector(CONNECT_TIMEOUT)),
    )
    .await
    {
        Ok(Ok(channel)) => Ok(channel),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(format!("no response within {} s", CONNECT_TIMEOUT.as_secs()).into()),
    }
}
