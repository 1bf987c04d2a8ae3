//! Calls `LoginService` without credentials.
//!
//! A scheduler receives a request only after it has been authenticated, by the CA's certificate or
//! by its fingerprint.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};
use trainyard_grpc::login_service_client::LoginServiceClient;

use super::credentials::trusting;
use super::join::repeatable;
use crate::causes::{chain, is_refused_by_tls};
use crate::tls;

/// How long to keep trying while no scheduler responds.
const PATIENCE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(500);
const CONNECT_WAIT: Duration = Duration::from_secs(3);
/// Longer than a scheduler waits for the identity provider.
const RESPONSE_WAIT: Duration = Duration::from_secs(45);

/// How the schedulers are authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trust {
    /// By the SHA-256 of the CA's certificate.
    Fingerprint(Vec<u8>),
    /// By the CA's certificate, in PEM format.
    Authority(String),
}

/// The schedulers of an installation, for a client that has no credentials.
#[derive(Debug, Clone)]
pub struct Anonymous {
    /// `HOST:PORT` of the schedulers.
    pub servers: Vec<String>,
    /// How they are authenticated.
    pub trust: Trust,
}

impl Anonymous {
    /// Sends a request to one scheduler after another until one responds.
    ///
    /// # Errors
    /// The scheduler's refusal, or why none responded.
    pub async fn call<T, F>(
        &self,
        call: impl Fn(LoginServiceClient<Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let end = Instant::now() + PATIENCE;
        loop {
            let mut failures = Vec::new();
            for address in &self.servers {
                let channel = match self.connect(address).await {
                    Ok(channel) => channel,
                    Err(failure) => {
                        failures.push(failure);
                        continue;
                    }
                };
                let why = match timeout(RESPONSE_WAIT, call(LoginServiceClient::new(channel))).await
                {
                    Ok(Ok(response)) => return Ok(response.into_inner()),
                    Ok(Err(status)) if repeatable(&status) => status.message().to_owned(),
                    Ok(Err(status)) => return Err(status),
                    Err(_) => "connected, but no response".to_owned(),
                };
                failures.push(Status::unavailable(format!("{address}: {why}")));
            }
            if failures.iter().all(|it| it.code() != Code::Unavailable) {
                let none = || Status::invalid_argument("no scheduler is named; pass --server");
                return Err(failures.pop().unwrap_or_else(none));
            }
            if Instant::now() + PAUSE > end {
                let texts: Vec<&str> = failures.iter().map(Status::message).collect();
                return Err(Status::unavailable(format!(
                    "no scheduler accepted the sign-in ({}); check that this computer can reach the schedulers, and try again",
                    texts.join("; ")
                )));
            }
            sleep(PAUSE).await;
        }
    }

    /// UNAVAILABLE if another attempt may succeed.
    async fn connect(&self, address: &str) -> Result<Channel, Status> {
        let endpoint = Endpoint::from_shared(format!("https://{address}"));
        let endpoint = endpoint.and_then(|endpoint| match &self.trust {
            Trust::Fingerprint(hash) => tls::introduce_by_fingerprint(endpoint, hash),
            Trust::Authority(pem) => endpoint.tls_config(trusting(pem)),
        });
        let endpoint = endpoint
            .map_err(|error| Status::invalid_argument(format!("{address}: {}", chain(&error))))?;
        let connected = timeout(CONNECT_WAIT, endpoint.connect()).await;
        let connected =
            connected.map_err(|_| Status::unavailable(format!("{address}: no response")))?;
        connected.map_err(|error| match tls::explain_time(&error) {
            Some(why) => Status::failed_precondition(format!("{address}: {why}")),
            None if is_refused_by_tls(&error) => Status::failed_precondition(format!(
                "{address} does not have the expected certificate authority, so nothing was sent to it; check the address, or ask an \
                 administrator for a new `trainyard login` line"
            )),
            None => Status::unavailable(format!("{address}: {}", chain(&error))),
        })
    }
}
