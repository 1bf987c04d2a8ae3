//! The agent's settings: `agent.toml`, overridden by `TRAINYARD_AGENT_*`, overridden by flags.
//!
//! Reading the settings does not depend on the host: names are validated, but users are not looked
//! up and directories are not created, so `check-config` can run anywhere. Every error names the
//! file, line and key.

pub(crate) mod checks;
mod error;
mod gpu_name;
mod hooks;
mod http;
pub mod job_users;
mod lines;
mod site;
pub(crate) mod values;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use trainyard_proto::v1::ImageReference;
use trainyard_runtime::daemon::settings::{self, key_on, place};
use trainyard_runtime::daemon::traces;

use crate::config::job_users::{AccountRules, JobUsers};
use crate::os::allocation::Allocation;
use crate::os::image;

pub use checks::Check;
pub use error::ConfigError;
use error::value;
pub use gpu_name::GpuName;
pub use hooks::{HookCommand, HookConfig};
pub use http::{HttpPort, HttpSettings};
use lines::line_of;
pub use site::ContainerMount;
use values::{check_node, directory_mode, listen_address};

/// PATH of tasks where none is set.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Everything the daemon needs to know, checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Name of the node: the last segment of `nodes/NAME`.
    pub node: String,
    /// `HOST:PORT` of schedulers, tried in rotation.
    pub schedulers: Vec<String>,
    /// Directory that contains ca.pem, cert.pem and key.pem.
    pub tls_dir: PathBuf,
    /// Directory for all of the agent's data.
    pub data_dir: PathBuf,
    /// Where NodeFileService listens. Port 0: any free one.
    pub listen: SocketAddr,
    /// Address under which the other nodes and the schedulers reach this one; `None`: the address
    /// from which the schedulers are reached.
    pub address: Option<String>,
    /// Number of GPUs to declare; `None`: what NVML finds.
    pub gpus: Option<u32>,
    /// Whether a device filter restricts each job to its own GPUs.
    pub gpu_filter: bool,
    /// GPUs that jobs never get.
    pub exclude_gpus: Vec<GpuName>,
    /// How many times each unsplit card is offered.
    pub gpu_replicas: u32,
    /// Class of the node; `None`: derived from the inventory.
    pub node_class: Option<String>,
    /// Where the node is in the network, from the widest part to the narrowest; `None`: unknown.
    pub topology: Option<String>,
    /// Labels that jobs can require.
    pub labels: Vec<String>,
    /// User that tasks run as where the agent is root.
    pub task_user: Option<String>,
    /// Users besides `task_user` that a cluster may choose to run its tasks as, where the agent is
    /// root.
    pub task_users: Vec<String>,
    /// Maps clients to accounts; `None`: all jobs share one account.
    pub job_users: Option<JobUsers>,
    /// What modifies `job_users`.
    pub account_rules: AccountRules,
    /// Whether a job in a container, or of a user without a home, has a `$HOME` apart from its
    /// working directory.
    pub private_home: bool,
    /// Whether the host is a node. Otherwise the agent only identifies the users of a login node.
    pub accept_jobs: bool,
    /// Whether jobs get a credential of their user.
    pub job_credentials: bool,
    /// Whether each attempt has its own `/dev/shm`.
    pub private_shm: bool,
    /// Whether each attempt has its own `/tmp`.
    pub private_tmp: bool,
    /// Mode of a job's own directory below a path prefix.
    pub job_directory_mode: u32,
    /// The system as an image; `None`: made from /etc/os-release.
    pub image: Option<ImageReference>,
    /// Managed file servers on this node.
    pub file_server: FileServer,
    /// What makes containers.
    pub container: ContainerSettings,
    /// The part of the host that a private site has; `None`: the whole host.
    pub allocation: Option<Allocation>,
    /// The port for monitoring; `None`: there is none.
    pub http: Option<HttpPort>,
    /// Where traces of jobs go; `None`: nowhere.
    pub traces: Option<traces::Settings>,
    /// The administrator's own checks of the host.
    pub checks: Vec<Check>,
    /// Prolog, epilog and required mounts.
    pub hooks: HookConfig,
    /// Whether administrators may run commands on the host by way of the agent.
    pub allow_node_exec: bool,
    /// Longest that one mount or unmount may take.
    pub mount_deadline: Duration,
    /// Time between two samples of what jobs use.
    pub metrics_interval: Duration,
    /// PATH environment variable of tasks.
    pub path: String,
    /// Environment variables of every job, which its own override.
    pub environment: BTreeMap<String, String>,
    /// Whether jobs are bound to the NUMA nodes of their GPUs.
    pub numa_binding: bool,
    /// Bytes of spooled logs of ended attempts to keep.
    pub spool_keep_bytes: u64,
    /// Bytes to keep of what jobs left in their working directories.
    pub work_keep_bytes: u64,
    /// Days after which unused images that the agent pulled are removed; 0: never.
    pub image_keep_days: u32,
    /// What is logged, as `TRAINYARD_LOG`, which comes first; empty: the usual.
    pub log: String,
}

/// Managed file servers on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileServer {
    /// Whether this node may export directories.
    pub enabled: bool,
    /// TCP port of NFS.
    pub port: Option<u16>,
    /// Directories below which others may be exported, absolute; none: `file-servers` in the data
    /// directory.
    pub roots: Vec<PathBuf>,
}

impl Default for FileServer {
    fn default() -> Self {
        Self {
            enabled: true,
            port: None,
            roots: Vec::new(),
        }
    }
}

/// The table `[file_server]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileServerSettings {
    /// See [`FileServer::enabled`]. Default: true.
    pub enabled: Option<bool>,
    /// See [`FileServer::port`]. Default: the port of the node's existing exports, or 7424.
    pub port: Option<u16>,
    /// See [`FileServer::roots`]. Default: `file-servers` in the data directory alone.
    #[serde(default)]
    pub roots: Vec<PathBuf>,
}

/// The table `[container]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerSettings {
    /// Program that makes containers: `podman`, `docker`, `apptainer`, `enroot`, or the path of one
    /// of them. Default: the first of these that the host has.
    pub runtime: Option<String>,
    /// Its general options, such as `--runtime=runc`. Default: none.
    #[serde(default)]
    pub options: Vec<String>,
    /// Files and directories of the host that every container sees. Default: none.
    #[serde(default)]
    pub mounts: Vec<ContainerMount>,
    /// Devices of the host that every container gets. Default: none.
    #[serde(default)]
    pub devices: Vec<String>,
    /// Registries, each optionally with the start of a path, from which images may be pulled.
    /// Default: all.
    pub allowed_registries: Option<Vec<String>>,
}

/// The settings as one source gives them; absent ones are left to the next source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// See [`Config::node`]. Default: the host's name.
    pub node: Option<String>,
    /// See [`Config::schedulers`]. Required.
    #[serde(default)]
    pub schedulers: Vec<String>,
    /// See [`Config::tls_dir`]. Default: `tls` next to the file.
    pub tls_dir: Option<PathBuf>,
    /// See [`Config::data_dir`]. Default: `/var/lib/trainyard-agent`.
    pub data_dir: Option<PathBuf>,
    /// See [`Config::listen`]. Default: `0.0.0.0:7422`.
    pub listen: Option<String>,
    /// See [`Config::address`].
    pub address: Option<String>,
    /// See [`Config::gpus`].
    pub gpus: Option<u32>,
    /// See [`Config::gpu_filter`]. Default: true.
    pub gpu_filter: Option<bool>,
    /// See [`Config::exclude_gpus`]. Default: none.
    #[serde(default)]
    pub exclude_gpus: Vec<GpuName>,
    /// See [`Config::gpu_replicas`]. Default: 1.
    pub gpu_replicas: Option<u32>,
    /// See [`Config::node_class`].
    pub node_class: Option<String>,
    /// `row1/rack3/switch7`. See [`Config::topology`].
    pub topology: Option<String>,
    /// See [`Config::labels`]. Default: none.
    #[serde(default)]
    pub labels: Vec<String>,
    /// See [`Config::task_user`]. Default: `trainyard` where the host has that user, else `nobody`.
    pub task_user: Option<String>,
    /// See [`Config::task_users`]. Default: none.
    #[serde(default)]
    pub task_users: Vec<String>,
    /// Makes `job_users = "auto"` and `private_shm = true` the defaults. New nodes have it.
    /// Default: false.
    pub isolate_jobs: Option<bool>,
    /// `auto`, `same` or a table. See [`Config::job_users`]. Default: `auto` with `isolate_jobs`,
    /// else none.
    pub job_users: Option<JobUsers>,
    /// See [`AccountRules::domains`]. Default: none.
    pub account_domains: Option<Vec<String>>,
    /// See [`AccountRules::shared_users`]. New nodes have it.
    pub shared_account_users: Option<Vec<String>>,
    /// See [`Config::private_home`]. New nodes have it. Default: false.
    pub private_home: Option<bool>,
    /// See [`Config::accept_jobs`]. Default: true.
    pub accept_jobs: Option<bool>,
    /// See [`Config::job_credentials`]. Default: true.
    pub job_credentials: Option<bool>,
    /// See [`Config::private_shm`]. Default: as `isolate_jobs`.
    pub private_shm: Option<bool>,
    /// See [`Config::private_tmp`]. Default: false.
    pub private_tmp: Option<bool>,
    /// Octal. See [`Config::job_directory_mode`]. Default: `0700` with `job_users`, else `0755`.
    pub job_directory_mode: Option<String>,
    /// `PUBLISHER:OFFER:SKU[:VERSION]`. See [`Config::image`].
    pub image: Option<String>,
    /// See [`Config::file_server`].
    #[serde(default)]
    pub file_server: FileServerSettings,
    /// See [`Config::container`].
    #[serde(default)]
    pub container: ContainerSettings,
    /// See [`Config::allocation`]. Default: none.
    pub allocation: Option<Allocation>,
    /// See [`Config::http`]. Default: none.
    pub http: Option<HttpSettings>,
    /// See [`Config::traces`]. Default: none.
    pub traces: Option<traces::Table>,
    /// See [`Config::checks`]. Default: none.
    #[serde(default)]
    pub checks: Vec<Check>,
    /// See [`HookConfig::prolog`]. Default: none.
    pub prolog: Option<HookCommand>,
    /// See [`HookConfig::epilog`]. Default: none.
    pub epilog: Option<HookCommand>,
    /// Seconds. See [`HookConfig::deadline`]. Default: 300.
    pub hook_deadline_s: Option<u64>,
    /// See [`HookConfig::required_mounts`]. Default: none.
    #[serde(default)]
    pub required_mounts: Vec<PathBuf>,
    /// See [`Config::allow_node_exec`]. Default: false.
    pub allow_node_exec: Option<bool>,
    /// Seconds. See [`Config::mount_deadline`]. Default: 30.
    pub mount_deadline_s: Option<u64>,
    /// Seconds. See [`Config::metrics_interval`]. Default: 10.
    pub metrics_interval_s: Option<u64>,
    /// See [`Config::path`]. Default: [`DEFAULT_PATH`].
    pub path: Option<String>,
    /// See [`Config::environment`]. Default: none.
    pub environment: Option<BTreeMap<String, String>>,
    /// See [`Config::numa_binding`]. Default: true.
    pub numa_binding: Option<bool>,
    /// MiB. See [`Config::spool_keep_bytes`]. Default: 1024.
    pub spool_keep_mib: Option<u64>,
    /// MiB. See [`Config::work_keep_bytes`]. Default: 10240.
    pub work_keep_mib: Option<u64>,
    /// See [`Config::image_keep_days`]. Default: 0.
    pub image_keep_days: Option<u32>,
    /// See [`HookConfig::gpu_reset`].
    pub gpu_reset_command: Option<HookCommand>,
    /// See [`HookConfig::reboot`]. Default: none.
    pub reboot_command: Option<HookCommand>,
    /// See [`Config::log`].
    pub log: Option<String>,
}

impl Settings {
    /// Reads `agent.toml`. Relative directories become relative to the file's own.
    ///
    /// # Errors
    /// [`ConfigError::Unreadable`] and [`ConfigError::Invalid`]: every mistake of the file.
    pub fn read(path: &Path) -> Result<Settings, ConfigError> {
        let text = trainyard_runtime::text_file::open(path).map_err(|error| ConfigError::Unreadable {
            path: path.to_owned(),
            reason: match error.kind() {
                std::io::ErrorKind::PermissionDenied => {
                    format!(
                        "{error}; run the agent as root, or give the file's directory to its user"
                    )
                }
                std::io::ErrorKind::InvalidData => error.to_string(),
                _ => format!("{error}; name the file with --config"),
            },
        })?;
        let mut settings = Settings::parse(path, &text)?;
        let base = path.parent().unwrap_or(Path::new("."));
        settings.tls_dir.get_or_insert_with(|| PathBuf::from("tls"));
        for dir in [&mut settings.tls_dir, &mut settings.data_dir]
            .into_iter()
            .flatten()
        {
            *dir = base.join(&*dir);
        }
        if let Some(http) = &mut settings.http {
            http.place(base);
        }
        if let Some(traces) = &mut settings.traces {
            traces.place(base);
        }
        Ok(settings)
    }

    fn parse(path: &Path, text: &str) -> Result<Settings, ConfigError> {
        let invalid = |(line, column), key: String, message: String| ConfigError::Invalid {
            path: path.to_owned(),
            line,
            column,
            key,
            message,
        };
        let (settings, found) = settings::read::<Settings>(text);
        let settings = settings.unwrap_or_default();
        let mut wrong: Vec<ConfigError> = found
            .into_iter()
            .map(|mistake| {
                let place = place(text, mistake.offset);
                invalid(place, key_on(text, place.0), mistake.message)
            })
            .collect();
        for mistake in settings.mistakes() {
            wrong.push(match mistake {
                ConfigError::Value { key, message } => {
                    invalid(line_of(text, key), key.to_owned(), message)
                }
                other => other,
            });
        }
        wrong.sort_by_key(|error| match error {
            ConfigError::Invalid { line, column, .. } => (*line, *column),
            _ => (0, 0),
        });
        ConfigError::of(wrong).map(|()| settings)
    }

    /// These settings, with what they leave open taken from `below`.
    #[must_use]
    pub fn over(self, below: Settings) -> Settings {
        Settings {
            node: self.node.or(below.node),
            schedulers: first_given(self.schedulers, below.schedulers),
            tls_dir: self.tls_dir.or(below.tls_dir),
            data_dir: self.data_dir.or(below.data_dir),
            listen: self.listen.or(below.listen),
            address: self.address.or(below.address),
            gpus: self.gpus.or(below.gpus),
            gpu_filter: self.gpu_filter.or(below.gpu_filter),
            exclude_gpus: first_given(self.exclude_gpus, below.exclude_gpus),
            gpu_replicas: self.gpu_replicas.or(below.gpu_replicas),
            node_class: self.node_class.or(below.node_class),
            topology: self.topology.or(below.topology),
            labels: first_given(self.labels, below.labels),
            task_user: self.task_user.or(below.task_user),
            task_users: first_given(self.task_users, below.task_users),
            isolate_jobs: self.isolate_jobs.or(below.isolate_jobs),
            job_users: self.job_users.or(below.job_users),
            account_domains: self.account_domains.or(below.account_domains),
            shared_account_users: self.shared_account_users.or(below.shared_account_users),
            private_home: self.private_home.or(below.private_home),
            accept_jobs: self.accept_jobs.or(below.accept_jobs),
            job_credentials: self.job_credentials.or(below.job_credentials),
            private_shm: self.private_shm.or(below.private_shm),
            private_tmp: self.private_tmp.or(below.private_tmp),
            job_directory_mode: self.job_directory_mode.or(below.job_directory_mode),
            image: self.image.or(below.image),
            file_server: FileServerSettings {
                enabled: self.file_server.enabled.or(below.file_server.enabled),
                port: self.file_server.port.or(below.file_server.port),
                roots: first_given(self.file_server.roots, below.file_server.roots),
            },
            container: ContainerSettings {
                runtime: self.container.runtime.or(below.container.runtime),
                options: first_given(self.container.options, below.container.options),
                mounts: first_given(self.container.mounts, below.container.mounts),
                devices: first_given(self.container.devices, below.container.devices),
                allowed_registries: (self.container.allowed_registries)
                    .or(below.container.allowed_registries),
            },
            allocation: self.allocation.or(below.allocation),
            http: self.http.or(below.http),
            traces: self.traces.or(below.traces),
            checks: first_given(self.checks, below.checks),
            prolog: self.prolog.or(below.prolog),
            epilog: self.epilog.or(below.epilog),
            hook_deadline_s: self.hook_deadline_s.or(below.hook_deadline_s),
            required_mounts: first_given(self.required_mounts, below.required_mounts),
            allow_node_exec: self.allow_node_exec.or(below.allow_node_exec),
            mount_deadline_s: self.mount_deadline_s.or(below.mount_deadline_s),
            path: self.path.or(below.path),
            environment: self.environment.or(below.environment),
            numa_binding: self.numa_binding.or(below.numa_binding),
            metrics_interval_s: self.metrics_interval_s.or(below.metrics_interval_s),
            spool_keep_mib: self.spool_keep_mib.or(below.spool_keep_mib),
            work_keep_mib: self.work_keep_mib.or(below.work_keep_mib),
            image_keep_days: self.image_keep_days.or(below.image_keep_days),
            gpu_reset_command: self.gpu_reset_command.or(below.gpu_reset_command),
            reboot_command: self.reboot_command.or(below.reboot_command),
            log: self.log.or(below.log),
        }
    }

    /// Fills in the defaults.
    ///
    /// # Errors
    /// [`ConfigError::Value`] for a setting that is missing or unusable.
    pub fn finish(self) -> Result<Config, ConfigError> {
        ConfigError::of(self.mistakes())?;
        let hooks = self.hooks();
        let node = match self.node {
            Some(node) => node,
            None => host_name()?,
        };
        check_node(&node)?;
        if self.schedulers.is_empty() {
            return Err(value(
                "schedulers",
                "no scheduler is set; write schedulers = [\"HOST:PORT\", ...] or pass --scheduler HOST:PORT",
            ));
        }
        let listen = self.listen.unwrap_or_else(|| "0.0.0.0:7422".to_owned());
        let isolate_jobs = self.isolate_jobs.unwrap_or(false);
        let job_users = self.job_users.or_else(|| isolate_jobs.then(JobUsers::auto));
        Ok(Config {
            node,
            schedulers: self.schedulers,
            tls_dir: self.tls_dir.unwrap_or_else(|| PathBuf::from("tls")),
            data_dir: self
                .data_dir
                .unwrap_or_else(|| PathBuf::from("/var/lib/trainyard-agent")),
            listen: listen_address(&listen)?,
            address: self.address,
            gpus: self.gpus,
            gpu_filter: self.gpu_filter.unwrap_or(true),
            exclude_gpus: self.exclude_gpus,
            gpu_replicas: self.gpu_replicas.unwrap_or(1),
            node_class: self.node_class,
            topology: self.topology,
            labels: self.labels,
            task_user: self.task_user,
            task_users: self.task_users,
            accept_jobs: self.accept_jobs.unwrap_or(true),
            job_credentials: self.job_credentials.unwrap_or(true),
            private_shm: self.private_shm.unwrap_or(isolate_jobs),
            private_tmp: self.private_tmp.unwrap_or(false),
            job_directory_mode: match &self.job_directory_mode {
                Some(text) => directory_mode(text)?,
                None if job_users.is_some() => 0o700,
                None => 0o755,
            },
            job_users,
            account_rules: AccountRules {
                domains: self.account_domains.unwrap_or_default(),
                shared_users: self.shared_account_users,
            },
            private_home: self.private_home.unwrap_or(false),
            image: match &self.image {
                Some(text) => Some(image::parse(text).map_err(|why| value("image", why))?),
                None => None,
            },
            file_server: FileServer {
                enabled: self.file_server.enabled.unwrap_or(true),
                port: self.file_server.port,
                roots: self.file_server.roots,
            },
            container: self.container,
            allocation: self.allocation,
            http: match &self.http {
                Some(http) => Some(http.port()?),
                None => None,
            },
            traces: self.traces.and_then(|it| it.with_environment().ok()),
            checks: self.checks,
            hooks,
            allow_node_exec: self.allow_node_exec.unwrap_or(false),
            metrics_interval: Duration::from_secs(self.metrics_interval_s.unwrap_or(10)),
            mount_deadline: Duration::from_secs(self.mount_deadline_s.unwrap_or(30)),
            path: self.path.unwrap_or_else(|| DEFAULT_PATH.to_owned()),
            environment: self.environment.unwrap_or_default(),
            numa_binding: self.numa_binding.unwrap_or(true),
            spool_keep_bytes: mib(self.spool_keep_mib.unwrap_or(1_024)),
            work_keep_bytes: mib(self.work_keep_mib.unwrap_or(10_240)),
            image_keep_days: self.image_keep_days.unwrap_or(0),
            log: self.log.unwrap_or_default(),
        })
    }
}

fn first_given<T>(above: Vec<T>, below: Vec<T>) -> Vec<T> {
    if above.is_empty() { below } else { above }
}

fn mib(count: u64) -> u64 {
    count.saturating_mul(1024 * 1024)
}

pub(crate) fn host_name() -> Result<String, ConfigError> {
    let name = nix::unistd::gethostname().ok();
    name.and_then(|name| name.into_string().ok())
        .filter(|name| !name.is_empty())
        .ok_or_else(|| {
            value(
                "node",
                "the host name cannot be used as the node name; set `node`",
            )
        })
}

#[cfg(test)]
mod tests;
