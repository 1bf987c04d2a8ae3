//! A gRPC client that survives the loss of a scheduler.
//!
//! A [`Client`] knows every scheduler's address. It keeps one connection to each scheduler that it
//! uses, and sends requests to the one that responded last. When that scheduler fails, the client
//! tries the next, until the timeout. Streams of logs, job states and changes resume where they
//! were interrupted.
//!
//! These failures are retried:
//!
//! - UNAVAILABLE: there is no leader at the moment, or the connection failed.
//! - Any code that comes from the connection (reset, closed, no response to pings) and not from the
//!   scheduler.
//! - ABORTED with the reason [`LEADERSHIP_LOST`](trainyard_shared::rpc::reason::LEADERSHIP_LOST).
//! - RESOURCE_EXHAUSTED with the reason [`OVERLOADED`](trainyard_shared::rpc::reason::OVERLOADED),
//!   after the delay that the scheduler requests. An exceeded quota has the same code and is not
//!   retried.
//! - UNAUTHENTICATED for an expired credential, because a scheduler's clock may be wrong: once on
//!   each scheduler, and for a few seconds if an agent can renew the credential.
//!
//! In the first three cases, the first request may have been applied. A create must therefore carry
//! a `request_id` (see [`new_request_id`]), which lets the schedulers recognise the retry. Gets,
//! lists and TerminateJob are always safe to retry. Deletes go through [`Client::delete`], which
//! accepts that a retry finds nothing. Updates go through [`Client::update`], which does not retry
//! a request that may have been applied. [`Client::change_named_jobs`] retries, but spares newer
//! jobs. Any other code is returned to the caller.
//!
//! This module must never draw its own conclusions, such as which scheduler is the leader or what
//! an error means for a job.

mod attempts;
mod config;
mod config_error;
mod connect;
mod credentials;
pub mod discovery;
mod failure;
mod job_changes;
pub mod join;
pub mod local;
pub mod login;
mod outage;
pub mod renewal;
mod retry;
pub mod site_file;
pub mod step_socket;
mod streams;
pub mod terminal;
mod watch;

pub use config::{ClientConfig, ConfigFile, DEFAULT_TIMEOUT, check_address};
pub use config_error::ConfigError;
pub use connect::MAX_MESSAGE_BYTES;
pub use credentials::{ApiToken, CallMetadata, Calls, Credentials, REQUEST_ID};
pub use streams::Resumed;

use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use tonic::metadata::MetadataMap;
use tonic::{Code, Response, Status};
use trainyard_proto::v1::{Job, StreamLogsRequest, StreamLogsResponse, WatchEvent, WatchRequest};

use attempts::Attempts;
use connect::Servers;
use outage::Outage;
pub use outage::is_outage;

/// Response header: comma-separated IDs of the trusted CAs, the issuing CA first. Absent if the
/// group still has its original CA.
pub const AUTHORITIES: &str = "trainyard-authorities";

/// Response header: comma-separated `HOST:PORT` of all schedulers.
pub const SCHEDULERS: &str = "trainyard-schedulers";
/// Response header: the scheduler's clock, in seconds since 1970.
pub const TIME: &str = "trainyard-time";
/// Header of responses to a request whose API token expires soon: when it expires, in seconds
/// since 1970.
pub const TOKEN_EXPIRY: &str = "trainyard-token-expiry";
/// Metadata of a stale `ListMembers`: the scheduler asks the others itself, so that `healthy` is
/// right without a leader.
pub const PROBE: &str = "trainyard-probe";
/// Metadata of the answer to `DeleteUser`: how many queued jobs were cancelled.
pub const CANCELLED_JOBS: &str = "trainyard-cancelled-jobs";
/// Metadata of the answer to `DeleteUser`: how many jobs keep running.
pub const RUNNING_JOBS: &str = "trainyard-running-jobs";
/// Metadata of the answer to `DeleteUser`, repeated: the resource names of the first running jobs.
pub const RUNNING_JOB: &str = "trainyard-running-job";

/// A random ID by which the schedulers recognise the retry of a create.
#[must_use]
pub fn new_request_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Splits a comma-separated list, and drops empty items.
fn split(text: &str) -> Vec<String> {
    let parts = text.split(',').filter(|part| !part.is_empty());
    parts.map(str::to_owned).collect()
}

/// Calls the schedulers. Cheap to clone; clones share their connections.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    servers: Servers,
    timeout: Duration,
    server_info: Mutex<ServerInfo>,
    outage: Arc<Outage>,
}

/// The latest values of the schedulers' response headers.
#[derive(Debug, Default)]
struct ServerInfo {
    /// In [`AUTHORITIES`].
    authorities: String,
    /// In [`SCHEDULERS`].
    schedulers: String,
    /// The address at which this client reached the responding scheduler.
    from: String,
    /// Seconds by which [`TIME`] was ahead of this host's clock.
    ahead_s: i64,
    /// In [`TOKEN_EXPIRY`].
    token_expiry_s: Option<i64>,
}

impl Client {
    /// A client for these schedulers. Connects when it is first used, which must be inside a tokio
    /// runtime.
    pub fn new(config: ClientConfig) -> Result<Self, ConfigError> {
        let servers = Servers::new(&config.servers, &config.credentials)?;
        Ok(Self {
            inner: Arc::new(Inner {
                servers,
                timeout: config.timeout,
                server_info: Mutex::default(),
                outage: Arc::default(),
            }),
        })
    }

    /// Makes watches and followed logs wait for the schedulers without a time limit, once one has
    /// answered. `report` tells the user when an outage begins and ends.
    pub fn wait_through_outages(&self, report: fn(&str)) {
        self.inner.outage.report_with(report);
    }

    /// Makes a client of one scheduler read its address from this configuration whenever it
    /// connects. The scheduler of a private site moves with each allocation.
    pub fn follow_config(&self, path: &std::path::Path) {
        self.inner.servers.file.get_or_init(|| path.to_owned());
    }

    /// IDs of the trusted CAs as last reported by a scheduler, the issuing CA first.
    #[must_use]
    pub fn authorities(&self) -> Vec<String> {
        split(&self.server_info().authorities)
    }

    /// The addresses that the schedulers last reported. `None` if there was no report, or if this
    /// client reaches them at other addresses, such as through a tunnel.
    #[must_use]
    pub fn schedulers(&self) -> Option<Vec<String>> {
        let server_info = self.server_info();
        let addresses = split(&server_info.schedulers);
        let are_good = addresses.iter().all(|one| check_address(one).is_ok());
        (are_good && addresses.contains(&server_info.from)).then_some(addresses)
    }

    /// How many schedulers this client was given.
    #[must_use]
    pub fn server_count(&self) -> usize {
        self.inner.servers.addresses().len()
    }

    /// Seconds by which the schedulers' clock is ahead of this host's; 0 before their first answer.
    #[must_use]
    pub fn schedulers_ahead_s(&self) -> i64 {
        self.server_info().ahead_s
    }

    /// When this client's API token expires, in seconds since 1970, if the schedulers have said
    /// that this is soon.
    #[must_use]
    pub fn token_expiry_s(&self) -> Option<i64> {
        self.server_info().token_expiry_s
    }

    fn server_info(&self) -> MutexGuard<'_, ServerInfo> {
        let server_info = self.inner.server_info.lock();
        server_info.unwrap_or_else(PoisonError::into_inner)
    }

    fn record_server_info(&self, from: &str, metadata: &MetadataMap) {
        let said = |name| metadata.get(name).and_then(|value| value.to_str().ok());
        self.inner.outage.end();
        let mut server_info = self.server_info();
        server_info.token_expiry_s = said(TOKEN_EXPIRY).and_then(|time| time.parse().ok());
        if let Some(ids) = said(AUTHORITIES) {
            ids.clone_into(&mut server_info.authorities);
        }
        if let Some(time_s) = said(TIME).and_then(|time| time.parse::<i64>().ok()) {
            let own = prost_types::Timestamp::from(SystemTime::now());
            server_info.ahead_s = time_s.saturating_sub(own.seconds);
        }
        if let Some(addresses) = said(SCHEDULERS) {
            addresses.clone_into(&mut server_info.schedulers);
            from.clone_into(&mut server_info.from);
        }
    }

    /// Makes a call that may be repeated (see the module), and repeats it where that helps:
    ///
    /// ```ignore
    /// let job = client
    ///     .unary(|channel| {
    ///         let request = request.clone();
    ///         async move { JobServiceClient::new(channel).create_job(request).await }
    ///     })
    ///     .await?;
    /// ```
    pub async fn unary<F, Fut, T>(&self, call: F) -> Result<T, Status>
    where
        F: FnMut(Calls) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.repeat(call, true, self.inner.timeout).await.0
    }

    /// Like [`unary`](Self::unary), for a quick call: tries the next scheduler if one takes longer
    /// than `turn`.
    pub async fn unary_in_turns<F, Fut, T>(&self, turn: Duration, call: F) -> Result<T, Status>
    where
        F: FnMut(Calls) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.repeat(call, true, turn).await.0
    }

    /// Like [`unary`](Self::unary), but retries only if the update was certainly not applied,
    /// because applying it twice could undo another client's change. ABORTED with the reason
    /// [`LEADERSHIP_LOST`](trainyard_shared::rpc::reason::LEADERSHIP_LOST) means that the outcome
    /// is unknown.
    pub async fn update<F, Fut, T>(&self, call: F) -> Result<T, Status>
    where
        F: FnMut(Calls) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.repeat(call, false, self.inner.timeout).await.0
    }

    /// Like [`unary`](Self::unary), but treats NOT_FOUND after a lost response as success.
    pub async fn delete<F, Fut, T>(&self, call: F) -> Result<(), Status>
    where
        F: FnMut(Calls) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.delete_with_answer(call).await.map(drop)
    }

    /// Like [`delete`](Self::delete), but returns the response. `None` if it was lost and the retry
    /// found nothing.
    pub async fn delete_with_answer<F, Fut, T>(&self, call: F) -> Result<Option<T>, Status>
    where
        F: FnMut(Calls) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        match self.repeat(call, true, self.inner.timeout).await {
            (Ok(answer), _) => Ok(Some(answer)),
            (Err(status), true) if status.code() == Code::NotFound => Ok(None),
            (Err(status), _) => Err(status),
        }
    }

    /// Retries until a response or the timeout, and also returns whether a failed attempt may have
    /// been applied. Stops after such an attempt unless `repeatable`. `turn` is the timeout for one
    /// scheduler.
    async fn repeat<F, Fut, T>(
        &self,
        mut call: F,
        repeatable: bool,
        turn: Duration,
    ) -> (Result<T, Status>, bool)
    where
        F: FnMut(Calls) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut attempts = Attempts::new(&self.inner.servers, self.inner.timeout, turn, repeatable);
        let mut failed = None;
        loop {
            let attempt = match attempts.next(failed).await {
                Ok(attempt) => attempt,
                Err(status) => return (Err(status), attempts.maybe_done),
            };
            let connection = &attempt.connection;
            let result = tokio::select! {
                biased;
                result = call(connection.channel.clone()) => Some(result),
                () = attempts.expired(&attempt) => None,
            };
            failed = match result {
                Some(Ok(response)) => {
                    self.record_server_info(&connection.address, response.metadata());
                    return (Ok(response.into_inner()), attempts.maybe_done);
                }
                Some(Err(status)) => Some((attempt, Some(status))),
                None => Some((attempt, None)),
            };
        }
    }

    /// Streams a job's file. After a lost connection it resumes at the next byte of the same file
    /// and attempt. It fails if no scheduler responds within the client's timeout, except with
    /// [`wait_through_outages`](Self::wait_through_outages).
    #[must_use]
    pub fn stream_logs(&self, request: StreamLogsRequest) -> Resumed<StreamLogsResponse> {
        streams::logs(self.clone(), request)
    }

    /// Streams a job's current state and its changes until it ends. Resumes after a lost connection
    /// without repeating a state.
    #[must_use]
    pub fn watch_job(&self, name: impl Into<String>) -> Resumed<Job> {
        streams::job(self.clone(), name.into())
    }

    /// Streams resource changes and progress events in order, from a revision. Resumes after a lost
    /// connection without gaps or duplicates. Ends with OUT_OF_RANGE if the revision is too old:
    /// list again, and watch from the list's revision.
    #[must_use]
    pub fn watch(&self, request: WatchRequest) -> Resumed<WatchEvent> {
        watch::watch(self.clone(), request)
    }
}
