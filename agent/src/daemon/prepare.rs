//! Prepares the daemon: locks the data directory, inspects the host, and assembles the shared
//! parts.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use tracing::{info, warn};
use trainyard_proto::v1::Inventory;
use trainyard_runtime::daemon::known_hosts::KnownHosts;
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::tls::{Identity, Live};

use super::checks::{absolute, closed, identity, warnings};
use super::error::{DaemonError, data};
use super::{data_dir, data_path, outdated, shared_account};
use crate::accounts::job_users::JobOwners;
use crate::accounts::task_users::{TaskUsers, TaskUsersRequest};
use crate::attempt::registry::Registry;
use crate::attempt::remote_run::Remote;
use crate::attempt::{self, record, traces};
use crate::config::Config;
use crate::container::{Extras, Runtime};
use crate::files::job::JobFilesHelper;
use crate::isolation::sandbox::ProbeRequest;
use crate::isolation::{self, HostSupport};
use crate::launch;
use crate::layout::{Dirs, NodeFacts, Site, link_dir};
use crate::node::binding::Bindings;
use crate::node::disk::Disk;
use crate::node::health::storage::HungStorage;
use crate::node::hooks::Hooks;
use crate::node::host::Host;
use crate::node::inventory::driver::{self, Driver};
use crate::node::inventory::filter::GpuFilter;
use crate::node::{inventory, nfs_server};
use crate::observed::ObservedState;
use crate::os::confinement::Confinement;
use crate::os::controllers::Controllers;
use crate::os::file::replace_line;
use crate::os::inotify::Watcher;
use crate::os::user::{Credentials, TaskUser};
use crate::os::{allocation, clock, delegation, network, sys};
use crate::process::helper::Helper;
use crate::process::program::Program;
use crate::process::shim::NodeGuardService;
use crate::process::tools::Tools;
use crate::session::lease::LeaseFile;
use crate::session::trust::TrustState;
use crate::storage::volumes::{ClusterMounts, MountRecord};

/// This program, whatever an upgrade does to its file.
pub(crate) const SELF: &str = "/proc/self/exe";
/// Longest that a helper may take to touch the directories of a job.
const SHARE_MAX: Duration = Duration::from_secs(10);

/// A node that is ready to take up work.
pub(super) struct Prepared {
    pub(super) host: Arc<Host>,
    pub(super) registry: Registry,
    pub(super) identity: Identity,
    /// The identity with its renewals.
    pub(super) tls: Live,
    /// The trusted authorities and revoked certificates.
    pub(super) trusted: Arc<TrustState>,
    /// Under which the others reach this host.
    pub(super) address: String,
    /// Without GPUs.
    pub(super) inventory: Inventory,
    pub(super) lease_file: Arc<LeaseFile>,
    pub(super) known_hosts: KnownHosts,
    pub(super) watcher: Watcher,
    /// Keeps other agents from the data directory.
    _lock: Flock<File>,
}

/// Prepares the node. Of the previous agent's state, only a lease from an earlier boot is changed.
pub(super) async fn prepare(config: &Config) -> Result<Prepared, DaemonError> {
    super::platform::check()?;
    let identity = identity(config)?;
    if let Some(allocated) = &config.allocation {
        allocation::enter(allocated);
    }
    let tls = Live::new(identity.clone())?;
    let configured = absolute(&config.data_dir)?;
    let boot_id = clock::boot_id();
    let dirs = Dirs::new(data_path::choose(&configured, &boot_id));
    let wanted = TaskUsersRequest {
        task_user: config.task_user.clone(),
        task_users: config.task_users.clone(),
    };
    let users = task_users(config, &wanted, &dirs).await?;
    let all = std::iter::once(&users.default).chain(&users.further);
    if let Some(error) = all.filter_map(|user| closed(&dirs.data, user)).next() {
        return Err(error);
    }
    data_dir::check(&dirs.data, &config.node)?;
    // The recovery reads the records again under the lock, and reports their errors.
    let mut unfinished = record::scan(&dirs).unwrap_or_default().found;
    unfinished.retain(|found| !found.is_cleaned());
    outdated::check(&unfinished, &boot_id)?;
    dirs.prepare().map_err(data(&dirs.data))?;
    let lock = lock(&dirs)?;
    data_dir::note(&dirs.data, &config.node).map_err(data(&dirs.data))?;
    data_path::note(&configured, &dirs.data).map_err(data(&dirs.data))?;
    let config = &shared_account::settle(config, &dirs).map_err(data(&dirs.data))?;
    wanted.store(&users, &dirs.task_users_file());
    let lease_file = Arc::new(LeaseFile::open(&dirs.lease_file()).map_err(data(&dirs.data))?);
    forget_other_boot(&dirs, &boot_id, &lease_file).map_err(data(&dirs.data))?;
    let program = Program::with_fork_server(PathBuf::from(SELF));
    let helper = Helper::new(&program, config.mount_deadline);
    let observed = ObservedState::default();
    // The driver is queried concurrently with the rest.
    let driver = match config.gpus {
        Some(_) => Driver::default(),
        None => Driver::start(driver::Settings {
            helper: helper.clone(),
            offer_file: dirs.gpus_file(),
            memory_file: dirs.known_gpus_file(),
            boot_id: boot_id.clone(),
            excluded: config.exclude_gpus.clone(),
            recorded: attempt::recorded_gpus(&unfinished),
            observed: observed.clone(),
        }),
    };
    let confinement = Confinement::detect();
    let node_guard = match confinement {
        Confinement::CgroupV2 { .. } => Some(NodeGuardService::start(
            dirs.attempts(),
            NodeGuardService::PERIOD,
        )),
        Confinement::ProcessGroup => None,
    };
    let controllers = match config.allocation {
        // Tasks must stay in Slurm's cgroups.
        Some(_) => None,
        None => delegation::controllers().await,
    };
    let gpu_filter = GpuFilter::detect(config, controllers.as_ref(), &confinement);
    let known_hosts = KnownHosts::load(&dirs.data);
    let address = super::address::first(config).await;
    let traces = traces::start(config).map_err(DaemonError::Traces)?;
    let (isolation, mut isolation_gaps) =
        isolation::decide(config, &support(&dirs, &helper, &users.default).await);
    if config.allocation.is_some() {
        // A private site has one user.
        isolation_gaps.clear();
    }
    for gap in &isolation_gaps {
        warn!("{}; to fix this, {}", gap.problem, gap.fix);
    }
    let mut environment = config.environment.clone();
    environment.extend(crate::node::rdma_ports::management_variable(&helper).await);
    let facts = NodeFacts {
        owners: owners(config, &dirs, &users.default),
        isolation,
        interface: network::interface_of(&address),
        interfaces: network::interfaces(),
        has_fabric: network::has_fabric(),
        further_users: users.further,
        default_python: launch::default_python(&config.path),
        path: config.path.clone(),
        tools: Some(Tools::install(dirs.tools()).map_err(data(&dirs.tools()))?),
        link_dir: link_dir(),
        traces: traces.ratio(),
        site: Site {
            login_path: None,
            has_nccl_interface: false,
            environment,
            job_socket: config.job_credentials.then(|| dirs.job_socket()),
            inherited: allocation::environment(),
            driver_libraries: crate::os::driver_libraries::directories().to_vec(),
            cpus: match &config.allocation {
                Some(allocated) => allocated.cpus as usize,
                None => std::thread::available_parallelism().map_or(0, usize::from),
            },
            memory_bytes: crate::os::machine::memory_bytes(),
        },
        ..NodeFacts::new(users.default, users.root)
    };

    let mut inventory = inventory::collect(&inventory::Options {
        address: address.clone(),
        confinement: confinement.name(),
        bounded: controllers
            .as_ref()
            .map(Controllers::names)
            .unwrap_or_default(),
        image: config.image.clone(),
        topology: config.topology.as_deref().unwrap_or_default(),
        task_users: facts.user_names(),
        labels: config.labels.clone(),
        can_export: config.file_server.enabled && nfs_server::find_program().is_some(),
    });
    inventory.isolation_gaps = isolation_gaps;
    inventory.data_directory_id = data_dir::id(&dirs.data).map_err(data(&dirs.data))?;
    inventory.image_keep_days = config.image_keep_days;
    spawn::spawn(async {
        for warning in warnings().await {
            warn!("{warning}");
        }
    });
    info!(
        user = facts.task_user.name,
        confinement = confinement.name(),
        "tasks run as"
    );
    let containers = Runtime::choose(
        config.container.runtime.as_deref(),
        &config.container.options,
        dirs.containers(),
        config.gpus.is_none() && inventory::has_nvidia(),
    )
    .await;
    let watcher = Watcher::start()?;
    let heard = dirs.data.join("trust");
    let trusted = TrustState::open(heard, tls.clone(), config.tls_dir.clone());
    let host = Arc::new(Host {
        kept: Default::default(),
        trash: Default::default(),
        new_address: Default::default(),
        node: config.node.clone(),
        lease_file: dirs.lease_file(),
        facts,
        confinement,
        node_guard,
        controllers,
        helper,
        share: JobFilesHelper::new(program, SHARE_MAX.min(config.mount_deadline)),
        observed,
        containers,
        allowed_registries: config.container.allowed_registries.clone(),
        container_extras: Extras {
            mounts: config.container.mounts.clone(),
            devices: config.container.devices.clone(),
            ..Extras::default()
        },
        bindings: Bindings::new(config.numa_binding),
        mounted: MountRecord::open(dirs.mounted(), &boot_id),
        boot_id,
        dirs,
        on_demand: Default::default(),
        cluster_mounts: ClusterMounts::default(),
        driver,
        gpu_filter,
        gpu_replicas: config.gpu_replicas,
        hooks: Hooks::new(config.hooks.clone()),
        disk: Disk::default(),
        hung_storage: HungStorage::default(),
        traces,
    });
    let remote = Remote::new(watcher.clone(), Some((tls.clone(), trusted.gate())));
    Ok(Prepared {
        host,
        registry: Registry::new(remote),
        identity,
        tls,
        trusted: Arc::new(trusted),
        address,
        inventory,
        lease_file,
        known_hosts,
        watcher,
        _lock: lock,
    })
}

async fn task_users(
    config: &Config,
    request: &TaskUsersRequest,
    dirs: &Dirs,
) -> Result<TaskUsers, DaemonError> {
    // No fork server yet: the start may be refused.
    let helper = Helper::new(PathBuf::from(SELF), config.mount_deadline);
    let answer = request.ask(&helper, &dirs.task_users_file()).await;
    Ok(answer.map_err(DaemonError::UserLookup)??)
}

/// Users of single clients, which only root can be.
fn owners(config: &Config, dirs: &Dirs, task_user: &TaskUser) -> JobOwners {
    match &config.job_users {
        Some(rule) if Credentials::own().is_root() => JobOwners::open(
            rule.clone(),
            config.account_rules.clone(),
            dirs.users_file(),
            task_user.credentials.uid,
        ),
        _ => JobOwners::default(),
    }
}

/// What this host can do to keep jobs apart.
async fn support(dirs: &Dirs, helper: &Helper, task_user: &TaskUser) -> HostSupport {
    let probe = ProbeRequest {
        data_dir: dirs.data.clone(),
    };
    HostSupport {
        is_root: Credentials::own().is_root(),
        shared_uid: task_user.credentials.uid,
        sandbox: helper.ask(probe).await.map_err(|error| error.to_string()),
        has_acls: File::open(dirs.jobs()).is_ok_and(|jobs| sys::has_acls(jobs.as_fd())),
    }
}

pub(super) fn lock(dirs: &Dirs) -> Result<Flock<File>, DaemonError> {
    let path = dirs.data.join("lock");
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(data(&path))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock)
        .map_err(|_| DaemonError::Locked(dirs.data.clone()))
}

/// The lease clock restarts at each boot, so a deadline from an earlier boot is invalid.
fn forget_other_boot(dirs: &Dirs, boot_id: &str, lease: &LeaseFile) -> io::Result<()> {
    let path = dirs.data.join("boot");
    let last = std::fs::read_to_string(&path).unwrap_or_default();
    if last.trim_end() != boot_id {
        lease.write(0)?;
        replace_line(&path, boot_id)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_of_an_earlier_boot_is_void() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = Dirs::new(dir.path().to_owned());
        let lease = LeaseFile::open(&dirs.lease_file()).unwrap();
        forget_other_boot(&dirs, "boot-1", &lease).unwrap();
        lease.write(99).unwrap();
        forget_other_boot(&dirs, "boot-1", &lease).unwrap();
        assert_eq!(lease.read(), 99);
        forget_other_boot(&dirs, "boot-2", &lease).unwrap();
        assert_eq!(lease.read(), 0);
    }

    #[test]
    fn one_agent_per_directory() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = Dirs::new(dir.path().to_owned());
        let first = lock(&dirs).unwrap();
        assert!(matches!(lock(&dirs), Err(DaemonError::Locked(_))));
        drop(first);
        assert!(lock(&dirs).is_ok());
    }
}
