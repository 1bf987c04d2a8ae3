//! The context that all services and loops share: the log, the state, the current leadership and
//! the channels.
//!
//! It is also the only way to propose a command. Non-deterministic values (time, UUIDs) are chosen
//! here, on the leader, and are carried in the command.

pub(crate) mod audit_buffer;
pub(crate) mod current_request;
pub(crate) mod recovery;
mod spared;
pub mod term;
pub mod token_uses;
pub mod usage;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLockReadGuard, TryLockError};
use std::time::Instant;

use prost::Message as _;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::metadata::MetadataMap;
use trainyard_core::levels::{self, Level, MemberRelease};
use trainyard_core::{Refusal, Reply, Search, State};
use trainyard_http::Cache;
use trainyard_proto::v1::Job;
use trainyard_replication::ProposeError;
use trainyard_runtime::daemon::traces::Traces;
use trainyard_runtime::tls::Live;
use trainyard_shared::rpc::reason::NOT_LEADER;
use trainyard_store::v1::{Caller, Command, command::Kind};

use crate::config::Config;
use crate::external::notifications::Notifier;
use crate::meters::Meters;
use crate::replica::changes::{Changes, Subscription};
use crate::replica::clock::Clock;
use crate::replica::clock_trust::Clocks;
use crate::replica::feature_level::releases;
use crate::replica::state_machine::{Decision, SharedState};
use crate::rpc::backpressure::Load;
use crate::rpc::channels::Channels;
use crate::rpc::connections::OpenConnections;
use crate::rpc::status;
use crate::secrets::Keyring;
use audit_buffer::AuditBuffer;
use term::Leadership;

/// Metadata by which a client asks for a read from the member's own state: the value is `stale`.
pub const CONSISTENCY_METADATA: &str = "trainyard-consistency";

/// The parts of the daemon that services and loops share.
pub struct Context {
    /// This member's configuration.
    pub config: Config,
    /// Identity of the replication group, from the certificate.
    pub cluster_id: String,
    /// The replicated log.
    pub log: trainyard_replication::Handle<Decision>,
    /// The result of applying the log.
    pub state: SharedState,
    /// Wake-ups on changes of the state.
    pub changes: Arc<Changes>,
    /// This member's term of leadership, while it leads and has applied everything of the terms
    /// before.
    pub leadership: watch::Receiver<Option<Arc<Leadership>>>,
    /// This member's certificate.
    pub identity: Live,
    /// Connections that others have opened.
    pub connections: OpenConnections,
    /// Connections to the other members and to agents.
    pub channels: Channels,
    /// Limits concurrent requests.
    pub load: Load,
    /// Counters for `/metrics`.
    pub meters: Meters,
    /// Takes spans of jobs to a collector.
    pub traces: Traces,
    /// Sends notifications.
    pub notifier: Notifier,
    /// Signs in users who have no credentials.
    pub logins: crate::external::login::Logins,
    /// Seals and opens secrets.
    pub secrets: Keyring,
    /// Audit records that are not in the log yet.
    pub audit: AuditBuffer,
    /// Job searches that further callers can reuse, and whether each is incomplete.
    pub searches: Arc<Cache<(Arc<Search>, bool)>>,
    /// Cancelled when the daemon stops.
    pub stopping: CancellationToken,
    /// The time of commands, credentials and responses.
    pub clock: Clock,
    /// Whether the clock can be trusted to delete data by age.
    pub clocks: Clocks,
    /// The URL of this scheduler's dashboard, once it is served.
    pub dashboard_url: std::sync::OnceLock<String>,
    /// Held by the create that proposes the start of its job as well: see
    /// [`crate::services::create_and_start`].
    pub starting: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context")
            .field("member_id", &self.config.member_id)
            .finish_non_exhaustive()
    }
}

impl Context {
    /// Locks the state for reading. Hold the guard briefly and never across an `await`, because it
    /// blocks `apply`. Waiting for the lock does not block other tasks.
    pub fn state(&self) -> RwLockReadGuard<'_, State> {
        // A panic while applying ends the replication thread; what it left is not used to decide
        // anything.
        match self.state.try_read() {
            Ok(state) => state,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => {
                apart(|| self.state.read().unwrap_or_else(PoisonError::into_inner))
            }
        }
    }

    /// A copy of a job.
    pub fn job(&self, name: &str) -> Option<Job> {
        self.state().job(name).map(std::borrow::Cow::into_owned)
    }

    /// Subscribes to the changes of a job, and returns its current UID.
    pub fn subscribe_to_job(&self, name: &str) -> Result<(Subscription, String), Status> {
        let subscription = self.changes.job(name)?;
        let uid = self.state().job(name).map(|job| job.uid.clone());
        Ok((subscription, uid.ok_or_else(|| status::not_found(name))?))
    }

    /// Records in the audit trail that a user was refused before the request reached a service.
    pub fn note_refusal(
        &self,
        (user, credential): (&str, &str),
        from: Option<IpAddr>,
        what: (&str, &str),
        status: &Status,
    ) {
        let caller = Caller {
            user: user.to_owned(),
            address: from.map_or_else(String::new, |address| address.to_string()),
            credential: credential.to_owned(),
            ..Caller::default()
        };
        let now = self.clock.now();
        self.audit.note(now, &caller, what, Err(status));
    }

    /// Waits until the state here holds everything that was acknowledged before the call, unless
    /// the request asked for a stale read. Fails on a follower, which needs
    /// [`crate::peers::catch_up_unless_stale`].
    pub async fn catch_up(&self, metadata: &MetadataMap) -> Result<(), Status> {
        if wants_stale(metadata) {
            return Ok(());
        }
        match self.log.read_barrier().await {
            Ok(_) => Ok(()),
            Err(error) => Err(status::read_error(&error, |id| self.address_of(id))),
        }
    }

    /// Proposes a command and waits until it is applied here.
    pub async fn propose(&self, kind: Kind) -> Result<Reply, Status> {
        match self.decide(kind).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(refusal)) => Err(status::refusal(&refusal)),
            Err(error) => Err(self.proposal_status(&error)),
        }
    }

    /// Proposes the creation of a resource, or with `validate_only` returns what the result would
    /// be.
    pub async fn create(&self, kind: Kind, validate_only: bool) -> Result<Reply, Status> {
        if validate_only {
            current_request::mark_recorded();
            return self.dry_run(kind).await;
        }
        // A request beyond its user's limits must not enter the log, which every scheduler keeps.
        // `apply` refuses what gets past a busy state.
        let is_doubtful =
            (self.state.try_read()).is_ok_and(|state| state.may_exceed_user_limits(&kind));
        if is_doubtful {
            self.dry_run(kind.clone()).await?;
        }
        self.propose(kind).await
    }

    async fn dry_run(&self, kind: Kind) -> Result<Reply, Status> {
        // The check must see every acknowledged change.
        self.catch_up(&MetadataMap::new()).await?;
        let command = self.command(kind);
        let checked = self.state().check(&command);
        checked.map_err(|refusal| status::refusal(&refusal))
    }

    /// As [`Context::propose`], for callers who tell the errors apart.
    pub async fn decide(&self, kind: Kind) -> Result<Decision, ProposeError> {
        let command = self.command(kind);
        if let Err(refusal) = self.admit(&command) {
            // Another member's state may lag: only the leader can tell.
            let leader = self.log.status().borrow().leader;
            return if leader == Some(self.config.member_id) {
                Ok(Err(refusal))
            } else {
                Err(ProposeError::NotLeader { leader })
            };
        }
        let begun = Instant::now();
        let applied = self.log.propose(command.encode_to_vec()).await?;
        self.meters.proposals.observe(begun.elapsed());
        current_request::mark_recorded();
        Ok(applied.outcome)
    }

    /// Builds a command with the current time and the current request's user.
    pub fn command(&self, kind: Kind) -> Command {
        let mut command = levels::command(kind, self.clock.now());
        if let Ok(Some(id)) = current_request::ID.try_with(Clone::clone) {
            command = levels::with_request_id(command, &id);
        }
        match current_request::caller() {
            Some(caller) => levels::asked_by((*caller).clone(), command),
            None => command,
        }
    }

    /// Refuses a command that some member does not know yet.
    pub fn admit(&self, command: &Command) -> Result<(), Refusal> {
        // Avoids the lock of the state, which would delay every create.
        if self
            .changes
            .level
            .borrow()
            .supports(Level::new(command.format))
        {
            return Ok(());
        }
        let group = self.state().feature_level();
        levels::admit(command, group, &self.releases())
    }

    /// The status of a request whose proposal failed.
    pub fn proposal_status(&self, error: &ProposeError) -> Status {
        status::propose_error(error, |id| self.address_of(id))
    }

    /// The releases of the members, as far as this one knows them.
    pub fn releases(&self) -> Vec<MemberRelease> {
        releases(&self.log.status().borrow())
    }

    /// The term that this member leads, or the status that sends the caller to the leader.
    pub fn leading(&self) -> Result<Arc<Leadership>, Status> {
        let leadership = self.leadership.borrow().clone();
        leadership.ok_or_else(|| self.not_leader())
    }

    /// The term with which a watch ends, or `None` if the request accepts stale responses.
    pub fn leading_unless_stale(
        &self,
        metadata: &MetadataMap,
    ) -> Result<Option<Arc<Leadership>>, Status> {
        (!wants_stale(metadata)).then(|| self.leading()).transpose()
    }

    /// The status that refers a client to the leader.
    pub fn not_leader(&self) -> Status {
        let leader = self.leader();
        status::not_leader(leader.as_ref().map(|(_, address)| address.as_str()))
    }

    /// Whether the site has never been open.
    pub fn is_new_site(&self) -> bool {
        let state = self.state();
        state.feature_level() == Level::LOWEST && state.workspaces("", 1).is_empty()
    }

    /// The status of a request that has waited in vain for a term to start.
    pub fn no_leader(&self) -> Status {
        let leads = self.log.status().borrow().leader == Some(self.config.member_id);
        let mut members = self.releases().into_iter();
        match members.find(|member| member.knows.is_none()) {
            Some(MemberRelease { member, .. }) if leads && self.is_new_site() => {
                let text = format!(
                    "a new site opens when all its initial schedulers are running; start {member}"
                );
                status::unavailable(NOT_LEADER, text)
            }
            _ => status::not_leader(None),
        }
    }

    /// The nodes whose agents do not respond. A follower knows of none.
    pub fn unresponsive(&self, state: &State) -> BTreeSet<String> {
        let leadership = self.leadership.borrow().clone();
        leadership.map_or_else(BTreeSet::new, |leader| leader.unresponsive(state))
    }

    /// Another member that leads, as far as this one knows.
    pub fn leader(&self) -> Option<(u64, String)> {
        let leader = self.log.status().borrow().leader?;
        if leader == self.config.member_id {
            return None;
        }
        Some((leader, self.address_of(leader)?))
    }

    /// Where all members are reached.
    pub fn addresses(&self) -> Vec<String> {
        let log = self.log.status();
        let log = log.borrow();
        let addresses = log.members.iter().map(|member| member.address.clone());
        addresses.collect()
    }

    /// Where a member is reached, as the replicated log says.
    pub fn address_of(&self, member: u64) -> Option<String> {
        let log = self.log.status();
        let log = log.borrow();
        log.address_of(member).map(str::to_owned)
    }
}

/// Blocks this thread, and lets the runtime move its other tasks to another.
fn apart<T>(wait: impl FnOnce() -> T) -> T {
    let runtime = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    match runtime {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(wait),
        _ => wait(),
    }
}

/// Whether a request asks for a read from this member's own state.
pub fn wants_stale(metadata: &MetadataMap) -> bool {
    metadata
        .get(CONSISTENCY_METADATA)
        .is_some_and(|value| value.as_bytes() == b"stale")
}

/// A new UUID.
pub fn new_uid() -> String {
    uuid::Uuid::new_v4().to_string()
}
