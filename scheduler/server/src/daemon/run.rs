//! Starts, runs and stops the daemon.
//!
//! The startup order is identity, socket, log, loops, services. On shutdown, the leadership is
//! handed over while everything still works; then streams end, the log stops, and requests finish.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tonic_reflection::server::Builder;
use trainyard_core::levels::Level;
use trainyard_grpc::peer_service_server::PeerServiceServer;
use trainyard_http::Site;
use trainyard_replication::store::data_dir;
use trainyard_replication::transport::{GrpcTransport, PeerServer};
use trainyard_replication::{
    Handle, Member, Options, REMOVED, Release, Replication, RunState, Status, VotingStatus,
};
use trainyard_runtime::daemon::known_hosts::{self, KnownHosts};
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::daemon::stop_signals::{Reload, Stop, StopSignal};
use trainyard_runtime::rpc::{http2, status_size};
use trainyard_runtime::tls::{Identity, Live, Role};

use crate::auth;
use crate::auth::open_streams::StreamsLayer;
use crate::config::Config;
use crate::context::Context;
use crate::context::audit_buffer::AuditBuffer;
pub use crate::daemon::error::RunError;
use crate::daemon::join;
use crate::daemon::lost_data;
use crate::daemon::peer_runtime::PeerRuntime;
use crate::daemon::reload;
use crate::external::notifications::Notifier;
use crate::http::{self, Ports, Tokens};
use crate::leader::loops;
use crate::leader::sessions::Sessions;
use crate::meters::Meters;
use crate::monitoring::traces;
use crate::pki::authority;
use crate::pki::certificates;
use crate::replica::changes::Changes;
use crate::replica::clock::Clock;
use crate::replica::clock_trust::Clocks;
use crate::replica::feature_level;
use crate::replica::state_machine::{Decision, Machine};
use crate::router::request::{MAX_AGENT_BYTES, MAX_CLIENT_BYTES, MAX_SUBMISSION_BYTES};
use crate::rpc::backpressure::Load;
use crate::rpc::channels::{self, Channels};
use crate::rpc::connections::{self, Connection, OpenConnections};
use crate::secrets::Keyring;
use crate::services;
use crate::services::Subscriptions;
use crate::services::backup::Backups;
use crate::services::inside::{Inside, Storages};
use crate::services::watch::stream::Watches;
use crate::services::{
    Accesses, Certificates, Clusters, Experiments, FileServers, Groups, Jobs, Members, Nodes,
    Usages, Vouching, Workspaces,
};

/// How long leadership may take to be handed over at a stop.
const HANDOVER_WAIT: Duration = Duration::from_secs(3);
/// How long calls may take to finish at a stop.
const DRAIN_WAIT: Duration = Duration::from_secs(5);
/// How long a TLS handshake may take.
const HANDSHAKE_WAIT: Duration = Duration::from_secs(10);

type ServerTask = JoinHandle<Result<(), tonic::transport::Error>>;

/// Loads this member's identity and checks that it is this member's.
pub fn load_identity(config: &Config) -> Result<Identity, RunError> {
    let identity = Identity::load_any(&config.tls_dir)?;
    // One that was off for months signs another one for itself.
    let identity = certificates::renew_own(config, &identity)?.unwrap_or(identity);
    identity.check_time(&config.tls_dir)?;
    match identity.role() {
        Role::Member(id) if *id == config.member_id => Ok(identity),
        role => Err(RunError::WrongRole {
            dir: config.tls_dir.clone(),
            role: role.clone(),
            member: config.member_id,
        }),
    }
}

/// Runs the daemon, and returns the signal that stopped it, or none if it was removed from the
/// installation. `read` reloads the settings.
pub fn until_stopped(
    config: Config,
    read: impl Fn() -> Result<Config, String>,
) -> Result<Option<StopSignal>, RunError> {
    raise_file_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(async {
        let mut stop = Stop::listen()?;
        let mut changed = Reload::listen()?;
        // A member that joins waits until it has been added.
        let daemon = tokio::select! {
            daemon = Daemon::start(config, None) => daemon?,
            asked = stop.asked() => return Ok(Some(asked)),
        };
        let asked = loop {
            tokio::select! {
                asked = stop.asked() => break asked,
                () = changed.asked() => reload::reload(&daemon.context, read()),
                error = daemon.failed() => {
                    daemon.stop().await;
                    return match error {
                        // The removal was intended, so a service manager must not restart the
                        // daemon.
                        RunError::Removed(why) => {
                            tracing::warn!("{why}");
                            Ok(None)
                        }
                        error => Err(error),
                    };
                }
            }
        };
        tracing::info!("{}: stopping", asked.name());
        daemon.stop().await;
        Ok(Some(asked))
    });
    // A blocking task that hangs must not keep the process.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// Reports an unsuitable identity provider before a user tries to sign in.
async fn check_provider(context: Arc<Context>) {
    if let Some(provider) = &context.logins.provider {
        context
            .stopping
            .run_until_cancelled(provider.check_until_usable())
            .await;
    }
}

/// Resolves the names of the other schedulers in advance: two followers may first connect during an
/// election.
async fn remember_addresses(context: Arc<Context>, mut known: KnownHosts) {
    let remember = async {
        loop {
            known.refresh(&context.addresses()).await;
            tokio::time::sleep(known_hosts::INTERVAL).await;
        }
    };
    context.stopping.run_until_cancelled(remember).await;
}

/// A running daemon.
#[derive(Debug)]
pub struct Daemon {
    /// What its parts share.
    pub context: Arc<Context>,
    /// Where it listens.
    pub address: SocketAddr,
    /// Where it answers browsers and monitoring, if it does.
    pub http_address: Option<SocketAddr>,
    supervisor: JoinHandle<()>,
    levels: JoinHandle<()>,
    reports: JoinHandle<()>,
    server: ServerTask,
    listening: JoinHandle<()>,
    http: Option<JoinHandle<()>>,
    health: JoinHandle<()>,
    drain: CancellationToken,
}

impl Daemon {
    /// Starts everything; returns when it listens. `listener` stands in for the configured address.
    pub async fn start(config: Config, listener: Option<TcpListener>) -> Result<Self, RunError> {
        let identity = load_identity(&config)?;
        let live = Live::new(identity.clone())?;
        let secrets = Keyring::load(&config.tls_dir)?;
        let known_hosts = KnownHosts::load(&config.data_dir);
        let listener = match listener {
            Some(listener) => listener,
            None => {
                let bound =
                    TcpListener::bind(&config.listen)
                        .await
                        .map_err(|source| RunError::Listen {
                            address: config.listen.clone(),
                            source,
                        })?;
                lost_data::check(&config, identity.cluster_id(), &live, bound).await?
            }
        };
        let address = listener.local_addr()?;
        let http = Ports::open(&config).await?;
        let http_address = http.as_ref().and_then(Ports::address);
        feature_level::check(&config.data_dir, config.feature_level).map_err(|why| {
            RunError::TooOld {
                dir: config.data_dir.clone(),
                why,
            }
        })?;
        if !config.join.is_empty() && data_dir::is_unused(&config.data_dir) {
            join::wait_for_admission(&config, &identity).await?;
        }
        let changes = Arc::new(Changes::default());
        let (machine, state) = Machine::knowing(config.feature_level, Arc::clone(&changes));
        let options = options(&config, &identity);
        let peer_runtime = PeerRuntime::start()?;
        let log = start_log(options.clone(), live.clone(), machine, &peer_runtime).await?;
        lost_data::mark(&config, identity.cluster_id());
        let peers = PeerServer::service(&options, log.inbound());
        let (published, leadership) = watch::channel(None);
        let context = Arc::new(Context {
            cluster_id: identity.cluster_id().to_owned(),
            log,
            state,
            changes,
            leadership,
            channels: Channels::new(live.clone()),
            identity: live,
            connections: OpenConnections::default(),
            load: Load::new(&config.limits),
            meters: Meters::new(&config.data_dir),
            traces: traces::start(&config).map_err(RunError::Traces)?,
            notifier: Notifier::new(&config.notifications).map_err(RunError::Notifications)?,
            logins: crate::external::login::Logins::new(&config.login).map_err(RunError::Login)?,
            secrets: secrets.unwrap_or_default(),
            audit: AuditBuffer::default(),
            searches: crate::services::recent_searches(),
            stopping: CancellationToken::new(),
            clock: Clock::default(),
            clocks: Clocks::default(),
            dashboard_url: std::sync::OnceLock::new(),
            starting: tokio::sync::Mutex::default(),
            config,
        });
        let supervisor = spawn::spawn(loops::supervise(Arc::clone(&context), published));
        let levels = spawn::spawn(feature_level::follow(
            context.changes.level.subscribe(),
            context.config.data_dir.clone(),
            context.stopping.clone(),
        ));
        let reports = spawn::spawn(auth::audit::report::run(Arc::clone(&context)));
        let drain = CancellationToken::new();
        spawn::spawn(certificates::run(Arc::clone(&context)));
        spawn::spawn(super::old_exports::run(Arc::clone(&context)));
        spawn::spawn(remember_addresses(Arc::clone(&context), known_hosts));
        spawn::spawn(crate::peers::hash_states(Arc::clone(&context)));
        spawn::spawn(crate::peers::settle_clock(Arc::clone(&context)));
        spawn::spawn(authority::follow(Arc::clone(&context)));
        spawn::spawn(check_provider(Arc::clone(&context)));
        let open = context.connections.clone();
        let (incoming, listening) = connections::accept(listener, max_connections(), open);
        let (server, health) = serve(&context, incoming, peers, peer_runtime, drain.clone())?;
        let http = match http {
            None => None,
            Some(http) => {
                let own = context.channels.own(address);
                let own = own.map_err(|status| RunError::Serve(status.message().to_owned()))?;
                let site = Site::new(own, Arc::new(Tokens(Arc::clone(&context))));
                Some(http::serve(&context, http, site))
            }
        };
        tracing::info!(
            "trainyard-scheduler ready member={} listen={address}",
            context.config.member_id
        );
        Ok(Self {
            context,
            address,
            http_address,
            supervisor,
            levels,
            reports,
            server,
            listening,
            http,
            health,
            drain,
        })
    }

    /// Resolves if the daemon cannot continue.
    pub async fn failed(&self) -> RunError {
        let why = match self.context.log.end().await {
            RunState::Removed => return RunError::Removed(REMOVED.to_owned()),
            RunState::Failed(why) => Some(why),
            RunState::Running | RunState::Stopped => None,
        };
        let halted = self.context.changes.halted.get().cloned();
        let why = halted
            .or(why)
            .unwrap_or_else(|| "it was stopped".to_owned());
        RunError::Replication(why)
    }

    /// Stops cleanly: hands leadership over, ends streams, stops the log, lets calls finish.
    /// Another daemon can then have the address and the data directory.
    pub async fn stop(self) {
        let context = self.context;
        let others = |log: &Status| {
            log.members
                .iter()
                .any(|m| m.part == VotingStatus::Voter && m.id != log.member_id)
        };
        crate::leader::loops::history::write_last(&context).await;
        if context.leadership.borrow().is_some() && others(&context.log.status().borrow()) {
            let handover = context.log.transfer_leadership(None);
            match tokio::time::timeout(HANDOVER_WAIT, handover).await {
                Ok(Ok(())) => tracing::info!("leadership handed over"),
                Ok(Err(error)) => tracing::warn!(%error, "leadership was not handed over"),
                Err(_) => tracing::warn!("leadership was not handed over in time"),
            }
        }
        context.stopping.cancel();
        // Ends the peers' streams as well, which would otherwise stay open; calls that wait for the
        // log end as unavailable, and their clients continue with another member.
        context.log.clone().stop().await;
        self.drain.cancel();
        let abort = self.server.abort_handle();
        if tokio::time::timeout(DRAIN_WAIT, self.server).await.is_err() {
            tracing::warn!("some requests did not finish in time");
            abort.abort();
        }
        if self.listening.await.is_err() {
            tracing::error!("the task that accepts connections panicked (a bug)");
        }
        self.health.abort();
        self.reports.abort();
        if let Some(http) = self.http {
            // Its streams may have no end.
            http.abort();
        }
        if self.supervisor.await.is_err() {
            tracing::error!("the task that supervises the leader loops panicked (a bug)");
        }
        context.traces.finish().await;
        if self.levels.await.is_err() {
            tracing::error!("the task that stores the feature level panicked (a bug)");
        }
        tracing::info!("stopped");
    }
}

/// What replication is told.
fn options(config: &Config, identity: &Identity) -> Options {
    let members = config.members.iter().map(|m| Member {
        id: m.id,
        name: format!("members/{}", m.id),
        address: m.address.clone(),
    });
    let mut options = Options::new(
        &config.data_dir,
        identity.cluster_id(),
        config.member_id,
        members.collect(),
    );
    options.release = Release {
        version: feature_level::VERSION.to_owned(),
        feature_level: config.feature_level.number(),
    };
    options.oldest_peer_level = Level::FLOOR.number();
    options.tick_ms = config.raft.tick_ms;
    options.election_ticks = config.raft.election_ticks;
    options.heartbeat_ticks = config.raft.heartbeat_ticks;
    options.snapshot_after_log_bytes = config.raft.snapshot_log_bytes;
    options.limits.max_snapshot_bytes = config.raft.max_snapshot_bytes;
    let least = options
        .snapshot_after_log_bytes
        .saturating_add(options.retain_log_bytes);
    options.max_log_bytes = options.max_log_bytes.max(least.saturating_mul(3));
    options
}

/// Opens the log and starts its thread. Reading the disk may take a while and blocks, so it has a
/// thread of its own.
async fn start_log(
    options: Options,
    identity: Live,
    machine: Machine,
    runtime: &PeerRuntime,
) -> Result<Handle<Decision>, RunError> {
    let transport = GrpcTransport::new(&options, runtime.handle.clone(), move |peer| {
        channels::peer(&identity, &peer.address)
    });
    let started =
        tokio::task::spawn_blocking(move || Replication::start(options, machine, transport));
    match started.await {
        Ok(started) => Ok(started?),
        Err(error) => Err(RunError::Replication(error.to_string())),
    }
}

/// Starts the server and the reporter of its health.
fn serve(
    context: &Arc<Context>,
    incoming: impl Stream<Item = io::Result<Connection>> + Send + 'static,
    peers: PeerServiceServer<PeerServer>,
    peer_runtime: PeerRuntime,
    drain: CancellationToken,
) -> Result<(ServerTask, JoinHandle<()>), RunError> {
    let wrong = |error: &dyn std::fmt::Display| RunError::Serve(error.to_string());
    let (reporter, health) = tonic_health::server::health_reporter();
    // Tools of all ages, which also want to show details of errors.
    let described = || {
        crate::rpc::methods::public_services()
            .fold(Builder::configure(), Builder::with_service_name)
            .register_encoded_file_descriptor_set(trainyard_grpc::COMMENTED_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    let reflection = described().build_v1().map_err(|e| wrong(&e))?;
    let older_reflection = described().build_v1alpha().map_err(|e| wrong(&e))?;
    let shared = || Arc::clone(context);
    macro_rules! routes {
        ($($module:ident::$server:ident($service:expr), $max_bytes:ident;)*) => {
            Routes::default()$(.add_service({
                let server = trainyard_grpc::$module::$server::new($service(shared()));
                server.max_decoding_message_size($max_bytes)
            }))*
        };
    }
    let routes = routes! {
        job_service_server::JobServiceServer(Jobs), MAX_SUBMISSION_BYTES;
        workspace_service_server::WorkspaceServiceServer(Workspaces), MAX_CLIENT_BYTES;
        cluster_service_server::ClusterServiceServer(Clusters), MAX_CLIENT_BYTES;
        file_server_service_server::FileServerServiceServer(FileServers), MAX_CLIENT_BYTES;
        experiment_service_server::ExperimentServiceServer(Experiments), MAX_CLIENT_BYTES;
        node_service_server::NodeServiceServer(Nodes), MAX_CLIENT_BYTES;
        usage_service_server::UsageServiceServer(Usages), MAX_CLIENT_BYTES;
        summary_service_server::SummaryServiceServer(services::Summaries), MAX_CLIENT_BYTES;
        slurm_site_service_server::SlurmSiteServiceServer(services::SlurmSite), MAX_CLIENT_BYTES;
        member_service_server::MemberServiceServer(Members), MAX_CLIENT_BYTES;
        backup_service_server::BackupServiceServer(Backups::new), MAX_CLIENT_BYTES;
        access_service_server::AccessServiceServer(Accesses), MAX_CLIENT_BYTES;
        certificate_service_server::CertificateServiceServer(Certificates), MAX_CLIENT_BYTES;
        notification_service_server::NotificationServiceServer(Subscriptions), MAX_CLIENT_BYTES;
        login_service_server::LoginServiceServer(services::Logins), MAX_CLIENT_BYTES;
        group_service_server::GroupServiceServer(Groups), MAX_CLIENT_BYTES;
        vouch_service_server::VouchServiceServer(Vouching), MAX_AGENT_BYTES;
        watch_service_server::WatchServiceServer(Watches), MAX_CLIENT_BYTES;
        inside_service_server::InsideServiceServer(Inside), MAX_CLIENT_BYTES;
        step_service_server::StepServiceServer(Inside), MAX_CLIENT_BYTES;
        storage_service_server::StorageServiceServer(Storages), MAX_CLIENT_BYTES;
        agent_service_server::AgentServiceServer(Sessions), MAX_AGENT_BYTES;
    };
    // Another member forwards all its clients over one connection.
    let server = http2::server(Server::builder(), &context.load.budget())
        .http2_keepalive_interval(Some(Duration::from_secs(10)))
        .http2_keepalive_timeout(Some(Duration::from_secs(10)))
        .layer(status_size::layer())
        .layer(crate::meters::grpc::layer(Arc::clone(
            &context.meters.calls,
        )))
        .layer(StreamsLayer::start(shared()))
        .layer(crate::router::layer(shared()))
        .add_routes(routes)
        .add_service(peers)
        .add_service(health)
        .add_service(reflection)
        .add_service(older_reflection);
    let incoming = (context.identity).handshakes(incoming, HANDSHAKE_WAIT, |connection| {
        connection.guard.address()
    });
    let (ordinary, of_peers) = peer_runtime.split(incoming);
    // One type of stream, so that the server is compiled once.
    let serve = |incoming: Pin<Box<dyn Stream<Item = _> + Send>>| {
        let drained = drain.clone().cancelled_owned();
        spawn::boxed((server.clone()).serve_with_incoming_shutdown(incoming, drained))
    };
    let for_peers = peer_runtime.handle.spawn(serve(Box::pin(of_peers)));
    let for_others = serve(Box::pin(ordinary));
    let server = spawn::spawn(async move {
        let served = for_others.await;
        if for_peers.await.is_err() {
            tracing::error!("the task that serves the other schedulers panicked (a bug)");
        }
        drop(peer_runtime);
        served
    });
    let health = spawn::spawn(report_health(Arc::clone(context), reporter));
    Ok((server, health))
}

/// Serving means: a leader is known, so that this member can answer or forward any call.
async fn report_health(context: Arc<Context>, reporter: HealthReporter) {
    let mut log = context.log.status();
    let report = async |status| {
        for service in ["", "trainyard.v1.JobService"] {
            reporter.set_service_status(service, status).await;
        }
    };
    let mut shown = None;
    loop {
        let leads = log.borrow_and_update().leader.is_some();
        if shown != Some(leads) {
            shown = Some(leads);
            let status = if leads {
                ServingStatus::Serving
            } else {
                ServingStatus::NotServing
            };
            report(status).await;
        }
        tokio::select! {
            changed = log.changed() => if changed.is_err() { break },
            () = context.stopping.cancelled() => break,
        }
    }
    report(ServingStatus::NotServing).await;
}

/// Allows as many open files as the system lets this process have: each client, agent and member is
/// one.
fn raise_file_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok((soft, hard)) if soft < hard => {
            if let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
                tracing::warn!(%error, "cannot raise the limit of open files");
            }
        }
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "cannot read the limit of open files"),
    }
}

/// Connections that others may open: seven of eight files that this process may have.
fn max_connections() -> usize {
    use nix::sys::resource::{Resource, getrlimit};
    let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft);
    usize::try_from(files - files / 8).unwrap_or(usize::MAX)
}
