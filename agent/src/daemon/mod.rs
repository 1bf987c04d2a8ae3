//! The daemon: prepares the node, recovers the state of the previous agent process, and serves the
//! schedulers until a signal stops it.
//!
//! The order matters. The lease of an earlier boot is invalidated first, and nothing is started
//! before recovery has finished. No step before the session may wait longer than the lease of
//! running tasks.

mod address;
mod checks;
mod data_dir;
mod data_path;
mod error;
pub mod helper_requests;
pub mod join;
pub mod leftovers;
mod login_node;
pub mod monitoring;
mod outdated;
mod platform;
mod prepare;
mod registration;
pub mod reload;
mod shared_account;
mod shutdown;

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt as _;
use tower::util::MapRequestLayer;
use tracing::{info, warn};
use trainyard_grpc::node_file_service_server::NodeFileServiceServer;
use trainyard_grpc::node_inside_service_server::NodeInsideServiceServer;
use trainyard_grpc::node_maintenance_service_server::NodeMaintenanceServiceServer;
use trainyard_grpc::node_metrics_service_server::NodeMetricsServiceServer;
use trainyard_grpc::node_step_service_server::NodeStepServiceServer;
use trainyard_grpc::node_task_service_server::NodeTaskServiceServer;
use trainyard_grpc::node_witness_service_server::NodeWitnessServiceServer;
use trainyard_proto::v1::Hello;
use trainyard_runtime::client::renewal;
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::daemon::stop_signals::{Reload, Stop, StopSignal};
use trainyard_runtime::rpc::budget::{self, Budget};
use trainyard_runtime::rpc::http2;
use trainyard_runtime::rpc::status_size;
use trainyard_runtime::tls::Guarded;

use crate::attempt::{record, usage};
use crate::config::Config;
use crate::files::reader::Files;
use crate::node::host::Host;
use crate::node::nfs_server::{self, Exports};
use crate::node::setup::{self, Setup};
use crate::node::{health, hooks};
use crate::os::{clock, delegation, network};
use crate::rpc::files::FileService;
use crate::rpc::inside::InsideService;
use crate::rpc::maintenance::Maintenance;
use crate::rpc::metrics::MetricsService;
use crate::rpc::steps::StepService;
use crate::rpc::tasks::TaskService;
use crate::rpc::witness::WitnessService;
use crate::session::keeper::Keeper;
use crate::session::outage::Asker;
use crate::session::{self, Context, TermFile, call_back};
use crate::sign_in;
use crate::supervisor::{Limits, Supervisor};

pub use checks::{missing_accounts, mistakes, warnings};
pub use error::DaemonError;
use error::data;
pub(crate) use prepare::SELF as PROGRAM;
use prepare::{Prepared, prepare};
use registration::Registration;

/// Longest that a TLS handshake with this node may take.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// Longest that a stopping agent waits for the unmounts of file requests.
const CLOSE_MAX: Duration = Duration::from_secs(2);
/// Events between session and supervisor.
const EVENTS_QUEUED: usize = 16;

/// Runs until a stop signal arrives, and returns it. Tasks continue under their shims. `read`
/// reloads the settings.
///
/// # Errors
/// See [`DaemonError`].
pub async fn run(config: Config, read: reload::Read) -> Result<StopSignal, DaemonError> {
    let changed = Reload::listen()?;
    if !config.accept_jobs {
        return login_node::run(config, changed, read).await;
    }
    let node = prepare(&config).await?;
    let (tls, host) = (node.tls.clone(), Arc::clone(&node.host));
    spawn::spawn(reload::follow(changed, config.clone(), read, tls, host));
    spawn::spawn(address::follow(
        config.clone(),
        Arc::clone(&node.host),
        node.address.clone(),
    ));
    health::start(&node.host, &config.checks, node.tls.clone());
    let (tls, dir) = (node.tls.clone(), config.tls_dir.clone());
    let (servers, wanted) = (config.schedulers.clone(), node.trusted.renewal());
    spawn::spawn(renewal::keep(tls, dir, servers, wanted));
    usage::sampler::start(
        &node.host,
        node.registry.metrics.clone(),
        config.metrics_interval,
    );
    let parts = sign_in::Parts {
        dirs: node.host.dirs.clone(),
        helper: node.host.helper.clone(),
        tls: node.tls.clone(),
        trusted: Arc::clone(&node.trusted),
        observed: node.host.observed.clone(),
    };
    sign_in::start(&config, parts);
    let recovered = recover(&config, &node).await?;
    hooks::start(&node.host);
    let lease = Keeper::new(node.lease_file.load(), Arc::clone(&node.lease_file));
    let asker = Asker {
        node: format!("nodes/{}", config.node),
        keeper: Arc::clone(&lease),
        observed: node.host.observed.clone(),
        tls: node.tls.clone(),
        gate: node.trusted.gate(),
    };
    spawn::spawn(asker.clone().extend());
    spawn::spawn(asker.probe());
    spawn::spawn(session::names::remember(
        node.known_hosts.clone(),
        config.schedulers.clone(),
        node.trusted.renewal(),
        (Arc::clone(&lease), node.host.observed.clone()),
    ));
    let host = Arc::clone(&node.host);
    let stopped = serve(config, node, recovered, lease).await;
    let closing = host.on_demand.close(&host.helper, &host.mounted);
    let _ = tokio::time::timeout(CLOSE_MAX, closing).await;
    stopped
}

/// The work recovered from the previous agent.
struct Recovered {
    supervisor: Supervisor,
    /// Whether tasks of it may still run.
    has_tasks: bool,
}

/// Takes up what is recorded, and ends and removes everything else.
async fn recover(config: &Config, node: &Prepared) -> Result<Recovered, DaemonError> {
    let host = &node.host;
    let scan = record::scan(&host.dirs).map_err(data(&host.dirs.attempts()))?;
    for (dir, error) in &scan.unreadable {
        warn!(dir = %dir.display(), %error, "the record of an attempt is damaged; cleaning up after the attempt");
        leftovers::discard(host, dir, &scan).await;
    }
    let has_tasks = scan
        .found
        .iter()
        .any(|found| !found.is_cleaned() && found.progress.boot_id == host.boot_id);
    let set_up = found_set_up(host).await;
    leftovers::sweep(host, &scan, set_up.as_ref()).await;
    let setup = Setup::start(host, set_up);
    let exports = Exports::start(
        host,
        nfs_server::Settings {
            enabled: config.file_server.enabled,
            bind: ip_of(&node.address),
            port: config.file_server.port,
            roots: config.file_server.roots.clone(),
        },
    );
    let limits = Limits {
        log_bytes: config.spool_keep_bytes,
        left_bytes: config.work_keep_bytes,
        free_part: trainyard_bucket::FREE_PART,
    };
    Ok(Recovered {
        supervisor: Supervisor::new(
            Arc::clone(host),
            node.registry.clone(),
            scan.found,
            limits,
            setup,
            exports,
        ),
        has_tasks,
    })
}

/// The recorded setup. A damaged record is discarded with its task; its volumes are later unmounted
/// as unused.
async fn found_set_up(host: &Host) -> Option<setup::record::Record> {
    let dir = host.dirs.setup();
    match setup::record::read(&dir) {
        Ok(found) => found,
        Err(error) => {
            warn!(dir = %dir.display(), %error, "the setup record is invalid; cleaning up after the setup");
            leftovers::discard_setup(host).await;
            None
        }
    }
}

/// Holds a session with the schedulers, and serves them and the other nodes.
async fn serve(
    config: Config,
    node: Prepared,
    recovered: Recovered,
    lease: Arc<Keeper>,
) -> Result<StopSignal, DaemonError> {
    let data_dir = &node.host.dirs.data;
    let started = start_services(&config, &node, &lease).await;
    let (listen, serving) =
        started.inspect_err(|error| call_back::write(data_dir, &error.to_string()))?;
    spawn::spawn(call_back::publish(
        node.host.observed.clone(),
        data_dir.clone(),
    ));
    let monitoring = match &config.http {
        Some(port) => Some(monitoring::Port::open(port, &config.tls_dir).await?),
        None => None,
    };
    let Prepared {
        host,
        identity,
        lease_file,
        ..
    } = &node;
    let registration = Registration {
        gpu_filter: host.gpu_filter.clone(),
        gpu_replicas: host.gpu_replicas,
        inventory: node.inventory.clone(),
        hello: Hello {
            node: config.node.clone(),
            agent_address: network::host_port(&node.address, listen.port()),
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            boot_id: host.boot_id.clone(),
            instance: format!("{:032x}", fastrand::u128(..)),
            node_class_is_set: config.node_class.is_some(),
            ..Hello::default()
        },
        class: config.node_class.clone(),
        may_export: config.file_server.enabled,
        new_address: host.new_address.subscribe(),
        port: listen.port(),
    };
    let mut stop = Stop::listen()?;
    let lease_left = recovered
        .has_tasks
        .then(|| Duration::from_nanos(lease_file.read().saturating_sub(clock::boottime_ns())));
    let hello = tokio::select! {
        hello = registration.begin(config.gpus, host.driver.offer(), lease_left) => hello,
        asked = stop.asked() => return Ok(asked),
    };
    let (event_sender, events) = mpsc::channel(EVENTS_QUEUED);
    let deadline = lease.deadline();
    let context = Context {
        servers: config.schedulers.clone(),
        tls: node.tls.clone(),
        hello,
        observed: host.observed.clone(),
        events: event_sender.clone(),
        lease,
        wants_call_back: true,
        term: TermFile::open(host.dirs.data.join("term"), identity.cluster_id())
            .map_err(data(&host.dirs.data))?,
        trusted: Some(Arc::clone(&node.trusted)),
    };
    if let Some(port) = monitoring {
        spawn::spawn(monitoring::serve(
            port,
            Arc::clone(host),
            node.registry.metrics.clone(),
            deadline.clone(),
        ));
    }
    let session = spawn::spawn(session::run(context));
    let on_ready = move || {
        info!("trainyard-agent ready node={} listen={listen}", config.node);
    };
    let (mut asked, mut is_leaving) = (StopSignal::Terminate, false);
    let until_stopped = async {
        asked = stop.asked().await;
        is_leaving =
            shutdown::stop_attempts(host, &event_sender, config.allocation.is_some()).await;
    };
    let events = tokio::select! {
        events = recovered.supervisor.run(events, deadline, on_ready, until_stopped) => Some(events),
        served = serving => {
            served.map_err(io::Error::other)??;
            None
        }
    };
    match events {
        Some(events) if is_leaving => {
            shutdown::leave(host, events).await;
            delegation::release(host.controllers.as_ref()).await;
        }
        _ => info!(
            "{}: stopping; tasks keep running under their supervisors",
            asked.name()
        ),
    }
    session.abort();
    host.traces.finish().await;
    Ok(asked)
}

/// Starts the services for files and for commands of other nodes. Returns where they listen, and
/// their end.
async fn start_services(
    config: &Config,
    node: &Prepared,
    lease: &Arc<Keeper>,
) -> Result<(SocketAddr, JoinHandle<Result<(), tonic::transport::Error>>), DaemonError> {
    let listener = TcpListener::bind(config.listen)
        .await
        .map_err(|error| DaemonError::Listen {
            address: config.listen,
            error,
        })?;
    let listen = listener.local_addr()?;
    let (host, registry) = (&node.host, &node.registry);
    let cluster_id = node.identity.cluster_id().to_owned();
    let files = Files::new(
        format!("nodes/{}", config.node),
        host.observed.clone(),
        host.share.clone(),
        node.watcher.clone(),
    )
    .with_shared(
        host.dirs.clone(),
        host.facts.clone(),
        Arc::<Host>::clone(host),
    );
    let files = FileService::new(files, cluster_id.clone());
    let metrics = MetricsService::new(
        Arc::clone(host),
        registry.metrics.clone(),
        cluster_id.clone(),
    );
    let steps = StepService::new(host.observed.clone(), registry.clone(), cluster_id.clone());
    let tasks = TaskService::new(registry.remote.clone(), steps.clone(), cluster_id.clone());
    let (guarding, admitting) = (node.trusted.gate(), node.trusted.gate());
    let incoming = http2::incoming(listener);
    let incoming = incoming.map(move |stream| stream.map(|stream| guarding.guard(stream)));
    let incoming = node.tls.handshakes(incoming, HANDSHAKE_MAX, address);
    let incoming = incoming.filter(move |connected| match connected {
        Ok(stream) => admitting.admit(stream, address(stream.get_ref().0)),
        Err(_) => true,
    });
    let maintenance = Maintenance::new(host, cluster_id.clone(), config);
    let witness = WitnessService {
        keeper: Arc::clone(lease),
        cluster_id: cluster_id.clone(),
    };
    let inside = InsideService::new(
        Arc::clone(host),
        registry.clone(),
        cluster_id,
        config.allow_node_exec,
    );
    let budget = Budget::new(budget::DEFAULT_MIB);
    let server = http2::server(tonic::transport::Server::builder(), &budget);
    let charge = move |request| crate::rpc::budget::charge(&budget, request);
    let serving = spawn::spawn(
        server
            // A scheduler that vanished must not keep its readers alive.
            .http2_keepalive_interval(Some(Duration::from_secs(20)))
            .http2_keepalive_timeout(Some(Duration::from_secs(10)))
            .layer(status_size::layer())
            .layer(MapRequestLayer::new(charge))
            .add_service(NodeFileServiceServer::new(files))
            .add_service(NodeInsideServiceServer::new(inside))
            .add_service(NodeMaintenanceServiceServer::new(maintenance))
            .add_service(NodeMetricsServiceServer::new(metrics))
            .add_service(NodeStepServiceServer::new(steps))
            .add_service(NodeTaskServiceServer::new(tasks))
            .add_service(NodeWitnessServiceServer::new(witness))
            .serve_with_incoming(incoming),
    );
    Ok((listen, serving))
}

/// The peer's address.
fn address(stream: &Guarded<TcpStream>) -> Option<IpAddr> {
    stream.get_ref().peer_addr().ok().map(|peer| peer.ip())
}

/// An address or name of this host as an address, to listen on.
fn ip_of(address: &str) -> Option<IpAddr> {
    address.parse().ok().or_else(|| {
        let mut resolved = (address, 0).to_socket_addrs().ok()?;
        resolved.next().map(|socket| socket.ip())
    })
}
