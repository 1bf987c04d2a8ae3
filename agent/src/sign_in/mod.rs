//! Gives credentials to the processes of this host: to those of a job its job's, and to others that
//! of their Unix account.
//!
//! ```text
//! DATA/sign-in.sock      for users, and for jobs
//! DATA/tools/job.sock    for jobs only; containers see this directory
//! ```
//!
//! The agent only reports who is asking. The schedulers decide, also whether this host is trusted.
//! A credential must never reach a disk, a log or the environment of a task.

pub(crate) mod accounts;
mod cache;
mod peers;
mod recent;
mod role_groups;
mod socket;
mod sync;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tonic::{Code, Response, Status};
use tracing::warn;
use trainyard_grpc::vouch_service_client::VouchServiceClient;
use trainyard_proto::v1::{
    HostAccount, SyncAccountsResponse, VouchForJobRequest, VouchForUserRequest, VouchResponse,
};
use trainyard_runtime::client::local::Answer;
use trainyard_runtime::client::{Calls, Client, ClientConfig, site_file};
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::tls::Live;

use crate::config::Config;
use crate::layout::{AttemptKey, Dirs};
use crate::observed::ObservedState;
use crate::process::helper::Helper;
use crate::session::trust::TrustState;
use accounts::{AccountsRequest, Wanted};
use cache::{Cache, Refusal};
use recent::RecentAccounts;
use role_groups::RoleGroups;
use socket::Peer;

/// Longest wait for the directory service, and for the schedulers.
const DEADLINE: Duration = Duration::from_secs(10);
/// Helper processes that look up accounts at the same time.
const LOOKUPS_MAX: usize = 8;
/// Requests that read the records of tasks at the same time.
const SEARCHES_MAX: usize = 2;

/// What the daemon shares with this module.
pub(crate) struct Parts {
    pub(crate) dirs: Dirs,
    pub(crate) helper: Helper,
    pub(crate) tls: Live,
    pub(crate) trusted: Arc<TrustState>,
    pub(crate) observed: ObservedState,
}

struct SignIn {
    parts: Parts,
    schedulers: Vec<String>,
    job_credentials: bool,
    /// Whether a session reports changes of certificates and schedulers.
    has_session: bool,
    /// Names of the accounts that run the jobs of other users.
    shared_accounts: Vec<String>,
    /// The Unix groups that have a role, as last reported.
    role_groups: Mutex<RoleGroups>,
    cache: Cache,
    recent: RecentAccounts,
    lookups: Semaphore,
    searches: Semaphore,
    /// A user has signed in.
    vouched: Notify,
}

/// Opens the sockets. If that fails, the node still runs jobs.
pub(crate) fn start(config: &Config, parts: Parts) {
    let this = Arc::new(SignIn {
        parts,
        schedulers: config.schedulers.clone(),
        job_credentials: config.job_credentials,
        has_session: config.accept_jobs,
        shared_accounts: accounts::shared(config),
        role_groups: Mutex::default(),
        cache: Cache::default(),
        recent: RecentAccounts::default(),
        lookups: Semaphore::new(LOOKUPS_MAX),
        searches: Semaphore::new(SEARCHES_MAX),
        vouched: Notify::new(),
    });
    let dirs = &this.parts.dirs;
    let for_jobs = config.accept_jobs.then(|| (dirs.job_socket(), false));
    for (path, admits_users) in std::iter::once((dirs.sign_in_socket(), true)).chain(for_jobs) {
        let this = Arc::clone(&this);
        let answer = move |peer| Arc::clone(&this).answer(peer, admits_users);
        if let Err(error) = socket::serve(&path, answer) {
            warn!(socket = %path.display(), %error, "users and jobs cannot get credentials from this agent");
        }
    }
    if config.tls_dir.starts_with(site_file::DIR) {
        spawn::spawn(Arc::clone(&this).keep_site_file());
    }
    spawn::spawn(sync::run(this));
}

/// Writes `client.toml` for all users of the host into `dir`.
///
/// # Errors
/// A file operation fails.
pub(crate) fn write_site_file(
    dir: &Path,
    servers: &[String],
    authority: &str,
    data_dir: PathBuf,
) -> io::Result<()> {
    let socket = Dirs::new(data_dir).sign_in_socket();
    site_file::write(dir, servers, authority, Some(&socket))
}

impl SignIn {
    async fn answer(self: Arc<Self>, peer: Peer, admits_users: bool) -> Answer {
        let found = match self.attempt_of(peer).await {
            Err(refusal) => Err(refusal),
            Ok(Some(key)) if self.job_credentials => {
                let vouch = self.vouch_for_job(&key);
                self.cache.get(format!("job {key}"), vouch).await
            }
            Ok(Some(_)) => Err(Refusal::last(
                "jobs get no credential on this node (job_credentials = false); pass an API token as a secret",
            )),
            Ok(None) if admits_users => {
                let vouch = self.vouch_for_user(peer.uid);
                self.cache.get(format!("uid {}", peer.uid), vouch).await
            }
            Ok(None) => Err(Refusal::last(
                "this process belongs to no running job, so it gets no job's credential; unset TRAINYARD_JOB_SOCKET",
            )),
        };
        match found {
            Ok((token, refresh)) => Answer {
                token,
                refresh_seconds: refresh.as_secs(),
                servers: self.servers(),
                authority: self.parts.tls.identity().authority().to_owned(),
                ..Answer::default()
            },
            Err(Refusal { message, retry }) => Answer {
                error: message,
                retry,
                ..Answer::default()
            },
        }
    }

    async fn attempt_of(&self, peer: Peer) -> Result<Option<AttemptKey>, Refusal> {
        let _permit = self.searches.acquire().await;
        let dirs = self.parts.dirs.clone();
        let search = move || peers::attempt_of(&dirs, peer.uid, peer.pid);
        let found = tokio::task::spawn_blocking(search).await.ok();
        found.and_then(Result::ok).ok_or_else(|| {
            Refusal::last("the agent cannot identify this process; run the command on the host, with an ordinary account")
        })
    }

    async fn vouch_for_job(&self, key: &AttemptKey) -> Result<VouchResponse, Refusal> {
        let observed = self.parts.observed.attempt(key);
        let observed = observed.ok_or_else(|| {
            Refusal::transient(
                "the agent has just started and does not know this job yet; try again",
            )
        })?;
        let request = VouchForJobRequest {
            job: observed.job,
            uid: observed.uid,
            attempt: observed.attempt,
        };
        self.call(|mut stub| {
            let request = request.clone();
            async move { stub.vouch_for_job(request).await }
        })
        .await
    }

    async fn vouch_for_user(&self, uid: u32) -> Result<VouchResponse, Refusal> {
        let mut response = self.report_account(uid, Vec::new()).await?;
        // A directory service that is down looks like a user who has left a group.
        if !response.lost_groups.is_empty() {
            response = self.report_account(uid, response.lost_groups).await?;
        }
        self.vouched.notify_one();
        Ok(response)
    }

    async fn report_account(
        &self,
        uid: u32,
        lost_groups: Vec<String>,
    ) -> Result<VouchResponse, Refusal> {
        let confirms_lost_groups = lost_groups.is_empty();
        let mut groups = self.recent.groups(uid);
        groups.retain(|group| self.role_groups.lock().has(group));
        groups.extend(lost_groups);
        let found = self.look_up(Wanted::Uid(uid), groups).await;
        let found = found.map(|mut accounts| accounts.pop().unwrap_or_default());
        let request = VouchForUserRequest {
            confirms_lost_groups,
            account: Some(self.recent.resolve(uid, found, Instant::now())?),
        };
        self.call(|mut stub| {
            let request = request.clone();
            async move { stub.vouch_for_user(request).await }
        })
        .await
    }

    /// Learns the gids of some of the groups that have a role. Returns the groups that users can
    /// lose.
    async fn refresh_role_groups(&self, site: &SyncAccountsResponse) -> Vec<String> {
        let due = self.role_groups.lock().refresh(&site.groups);
        if !due.is_empty() {
            // The lookup of the accounts reports a directory service that does not work.
            let _ = self.look_up(Wanted::Names(Vec::new()), due).await;
        }
        let empty: BTreeSet<&String> = site.empty_groups.iter().collect();
        let with_members = site.groups.iter().filter(|name| !empty.contains(name));
        with_members.cloned().collect()
    }

    /// `role_groups`: see [`AccountsRequest`].
    async fn look_up(
        &self,
        wanted: Wanted,
        role_groups: Vec<String>,
    ) -> Result<Vec<HostAccount>, Refusal> {
        let request = AccountsRequest {
            wanted,
            role_groups,
            known_gids: self.role_groups.lock().gids(),
        };
        let ask = async {
            let _permit = self.lookups.acquire().await;
            self.parts.helper.ask_within(request, DEADLINE * 2).await
        };
        let why = match tokio::time::timeout(DEADLINE, ask).await {
            Ok(Ok(found)) => {
                self.role_groups.lock().record(&found.gids);
                return Ok(found.into_messages(&self.shared_accounts));
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {} s", DEADLINE.as_secs()),
        };
        Err(Refusal::last(format!(
            "the user database of this host does not work ({why}); ask an administrator to check it with `getent passwd`"
        )))
    }

    /// The schedulers of the configuration, and those that were added later.
    fn servers(&self) -> Vec<String> {
        let mut servers = self.schedulers.clone();
        let learned = self.parts.trusted.renewal().borrow().schedulers.clone();
        servers.extend((learned.into_iter()).filter(|it| !self.schedulers.contains(it)));
        servers
    }

    /// Each request has a new connection, so it uses the current certificate, and an idle agent
    /// keeps none open.
    async fn call<F, Fut, T>(&self, mut call: F) -> Result<T, Refusal>
    where
        F: FnMut(VouchServiceClient<Calls>) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let client = Client::new(ClientConfig {
            servers: self.servers(),
            credentials: self.parts.tls.identity().into(),
            timeout: DEADLINE,
        });
        let client = client.map_err(|error| Refusal::last(error.to_string()))?;
        let call = |channel| call(VouchServiceClient::new(channel));
        let response = client.unary_in_turns(DEADLINE / 2, call).await;
        response.map_err(|status| match status.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted => {
                Refusal::transient(status.message())
            }
            Code::Unauthenticated => Refusal::last(format!(
                "the schedulers refuse this host's agent: {}",
                status.message()
            )),
            _ => Refusal::last(status.message()),
        })
    }

    /// Writes `/etc/trainyard/client.toml` now, and again when schedulers or authorities change.
    async fn keep_site_file(self: Arc<Self>) {
        let mut changes = self.parts.trusted.renewal();
        loop {
            let (servers, identity) = (self.servers(), self.parts.tls.identity());
            let (dir, data) = (Path::new(site_file::DIR), self.parts.dirs.data.clone());
            let write = move || write_site_file(dir, &servers, identity.authority(), data);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
                warn!(%error, "cannot write the client configuration in {}", site_file::DIR);
            }
            if changes.changed().await.is_err() {
                return;
            }
            // New authorities are installed shortly after the change.
            tokio::time::sleep(DEADLINE).await;
        }
    }
}
