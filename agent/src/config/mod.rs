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
pub mod options;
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
    /// Whether neither `isolate_jobs` nor `job_users` is set, so that a node which has run with the
    /// shared account keeps it.
    pub has_default_accounts: bool,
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
    /// Mode of a job's own directory below a path prefix; `None`: it follows `job_users`.
    pub job_directory_mode: Option<u32>,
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

/// Managed file servers on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileServerSettings {
    /// Whether managed file servers can export directories of this host. Default: true.
    pub enabled: Option<bool>,
    /// NFS port of managed file servers. Default: the port of the node's existing file servers, or
    /// 7424.
    pub port: Option<u16>,
    /// Directories under which exports are allowed. Default: `file-servers` in the data directory.
    #[serde(default)]
    pub roots: Vec<PathBuf>,
}

/// The containers of jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerSettings {
    /// Container runtime: `podman`, `docker`, `apptainer`, `enroot`, or the path of one of these.
    /// Default: the first of these that is installed and, on a host with GPUs, can pass GPUs to
    /// containers.
    pub runtime: Option<String>,
    /// Global options for the runtime, such as `["--runtime=runc"]`. Default: none.
    #[serde(default)]
    pub options: Vec<String>,
    /// Paths of the host that every container sees, such as `["/opt/hpcx:ro"]`. Default: none.
    #[serde(default)]
    pub mounts: Vec<ContainerMount>,
    /// Devices of the host that every container gets, such as `["/dev/gdrdrv"]`. Default: none.
    #[serde(default)]
    pub devices: Vec<String>,
    /// [Registries that the node may pull from](docs/admin/job-defaults.md#allowed-registries),
    /// such as `["registry.example.org", "docker.io/library"]`. Default: all.
    pub allowed_registries: Option<Vec<String>>,
}

/// The settings as one source gives them; absent ones are left to the next source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Name of the node (the last segment of its resource name). Must match the name in its
    /// certificate. Default: the host name.
    pub node: Option<String>,
    /// `HOST:PORT` of at least one scheduler. The agent learns the other addresses from the
    /// schedulers and saves them for its next start. Required.
    #[serde(default)]
    pub schedulers: Vec<String>,
    /// Directory for the certificates. Default: `tls`.
    pub tls_dir: Option<PathBuf>,
    /// Directory for all of the agent's data. Use a dedicated directory; see
    /// [Disks](docs/admin/disks.md). Default: `/var/lib/trainyard-agent`.
    pub data_dir: Option<PathBuf>,
    /// Address on which the agent listens for the schedulers and other nodes. Default:
    /// `0.0.0.0:7422`.
    pub listen: Option<String>,
    /// Address at which other hosts reach this host. Default: [the address from which the agent
    /// connects to the schedulers](docs/admin/systemd.md#node-address).
    pub address: Option<String>,
    /// Number of GPUs to declare, for testing. Default: the NVIDIA or AMD GPUs that the agent
    /// detects.
    pub gpus: Option<u32>,
    /// Whether a job can open [only its own GPUs](docs/admin/gpus.md#the-gpu-filter). Default:
    /// `true`.
    pub gpu_filter: Option<bool>,
    /// GPUs that [jobs never get](docs/admin/gpus.md#take-one-gpu-out-of-service), each by index,
    /// UUID or PCI address, such as `[0, "0000:3b:00.0"]`. Default: none.
    #[serde(default)]
    pub exclude_gpus: Vec<GpuName>,
    /// How many jobs [share each card](docs/admin/gpus.md#sharing-a-card-with-gpu_replicas), from 1
    /// to 32. GPU memory is not isolated. Default: `1`.
    pub gpu_replicas: Option<u32>,
    /// Class of the node. Default: a declared class that matches, otherwise a class derived from
    /// the hardware.
    pub node_class: Option<String>,
    /// Location of the host in the network, from the widest level to the narrowest, such as
    /// `row1/rack3/switch7`. Multi-node jobs get [nodes that are close
    /// together](docs/reference/scheduling-rules.md#choice-of-nodes-and-gpus). Default: unknown.
    pub topology: Option<String>,
    /// Labels that [jobs can require](docs/user/hardware.md#node-labels), such as `["nvlink",
    /// "infiniband"]`. Default: none.
    #[serde(default)]
    pub labels: Vec<String>,
    /// Account under which tasks run if the agent runs as root. Default: `trainyard` if that
    /// account exists, otherwise `nobody`.
    pub task_user: Option<String>,
    /// Additional accounts that a cluster can select with `adminUserName`. Default: none.
    #[serde(default)]
    pub task_users: Vec<String>,
    /// Makes `job_users = "auto"` and `private_shm = true` the defaults. Default: `true`, but a
    /// node that has run with the shared account [keeps it](docs/admin/isolation.md#settings).
    pub isolate_jobs: Option<bool>,
    /// [Which account runs a user's jobs](docs/admin/isolation.md#accounts): `"auto"`, `"same"` or
    /// a table. Default: `"auto"` with `isolate_jobs`, otherwise `task_user` for all users.
    pub job_users: Option<JobUsers>,
    /// Domains whose users have [the account](docs/admin/isolation.md#accounts) with the name
    /// before the `@`, such as `["example.org"]`. Default: none.
    pub account_domains: Option<Vec<String>>,
    /// Users whose jobs run under the shared account if `job_users` finds no account for them;
    /// `"*"` is everyone. Jobs of other such users fail. New nodes list the first administrator.
    /// Default: all users.
    pub shared_account_users: Option<Vec<String>>,
    /// Whether `$HOME` in a container is [apart from the job's
    /// results](docs/admin/isolation.md#home-and-temporary-files). Default: `true`.
    pub private_home: Option<bool>,
    /// `false` makes the host a [login node](docs/admin/login-nodes.md): the agent only identifies
    /// its users, and ignores the settings for jobs and `[http]`. Drain and delete a node before
    /// you change this. Default: `true`.
    pub accept_jobs: Option<bool>,
    /// Give each job a [credential of its
    /// user](docs/user/secrets.md#use-trainyard-from-inside-a-job), limited to its workspace.
    /// Default: `true`.
    pub job_credentials: Option<bool>,
    /// Whether each attempt has a [private
    /// `/dev/shm`](docs/admin/isolation.md#shared-memory-and-tmp). Default: the value of
    /// `isolate_jobs`.
    pub private_shm: Option<bool>,
    /// Whether each attempt has a [private `/tmp`](docs/admin/isolation.md#shared-memory-and-tmp).
    /// Default: false.
    pub private_tmp: Option<bool>,
    /// File mode of [a job's directory](docs/admin/isolation.md#directories-on-a-share) under a
    /// path prefix: `"0700"`, `"0750"` or `"0755"`. Default: `"0700"` with `job_users`, otherwise
    /// `"0755"`.
    pub job_directory_mode: Option<String>,
    /// The host's system image as `PUBLISHER:OFFER:SKU:VERSION`. It is matched against a cluster's
    /// `imageReference`. Default: derived from `/etc/os-release`.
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
    /// [Program that runs before each attempt](docs/admin/job-defaults.md#prolog-and-epilog): a
    /// path, or a list of a path and arguments. A reload applies changes. Default: none.
    pub prolog: Option<HookCommand>,
    /// Program that runs after each attempt, written and reloaded like `prolog`. Default: none.
    pub epilog: Option<HookCommand>,
    /// Timeout for the prolog and the epilog. A reload applies changes. Default: 300.
    pub hook_deadline_s: Option<u64>,
    /// [Mount points](docs/admin/faults.md#required-mounts) without which the node accepts no jobs,
    /// such as `["/home"]`. A reload applies changes. Default: none.
    #[serde(default)]
    pub required_mounts: Vec<PathBuf>,
    /// Whether administrators can run [commands on the
    /// host](docs/user/shells.md#run-a-command-on-a-host) through the agent. Default: false.
    pub allow_node_exec: Option<bool>,
    /// Timeout for a mount, and for a file server to respond to the writes of a finished job.
    /// Default: 30.
    pub mount_deadline_s: Option<u64>,
    /// Seconds between samples of the GPU, CPU and memory [use of
    /// jobs](docs/user/dashboard.md#see-what-a-job-used), from 1 to 30. While a job holds GPUs,
    /// each sample queries the driver. Default: 10.
    pub metrics_interval_s: Option<u64>,
    /// `PATH` for tasks. Default: `/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin`.
    pub path: Option<String>,
    /// [Environment variables for every job](docs/admin/job-defaults.md#environment-variables). A
    /// job's own variables take precedence. Default: none.
    pub environment: Option<BTreeMap<String, String>>,
    /// Whether jobs are [bound to their own CPUs and to the NUMA nodes of their
    /// GPUs](docs/admin/job-defaults.md#cpu-and-memory-binding). Default: `true`.
    pub numa_binding: Option<bool>,
    /// Disk space for keeping the logs of finished attempts on the node. Older logs are read from
    /// the job's log directory. Default: 1,024.
    pub spool_keep_mib: Option<u64>,
    /// Disk space for the files that jobs leave in their working directories. The last job's files
    /// can exceed it until the next job starts. Default: no limit; results stay until the [disk is
    /// short of space](docs/admin/disks.md#files-of-finished-jobs).
    pub work_keep_mib: Option<u64>,
    /// Days after which [unused images and caches of containers](docs/admin/disks.md#housekeeping)
    /// are removed. 0 keeps them until space is short. New nodes have 30. Default: 0.
    pub image_keep_days: Option<u32>,
    /// Program that [resets GPUs](docs/admin/faults.md#the-reset-command) for an automatic repair,
    /// in the same form as `reboot_command`. A reload applies changes. Default: `nvidia-smi
    /// --gpu-reset -i`.
    pub gpu_reset_command: Option<HookCommand>,
    /// Program that [reboots the host](docs/admin/faults.md#rolling-reboots) for `trainyard node
    /// reboot`: a path, or a list of a path and arguments. A reload applies changes. Default: none.
    pub reboot_command: Option<HookCommand>,
    /// Log level, or a level per component, in the syntax of `TRAINYARD_LOG`. That environment
    /// variable takes precedence. Default: `info`.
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
        let has_default_accounts = self.isolate_jobs.is_none() && self.job_users.is_none();
        let isolate_jobs = self.isolate_jobs.unwrap_or(true);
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
            job_directory_mode: (self.job_directory_mode.as_deref().map(directory_mode))
                .transpose()?,
            job_users,
            has_default_accounts,
            account_rules: AccountRules {
                domains: self.account_domains.unwrap_or_default(),
                shared_users: self.shared_account_users,
            },
            private_home: self.private_home.unwrap_or(true),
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
            http: self.http.as_ref().map(HttpSettings::port).transpose()?,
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
            work_keep_bytes: self.work_keep_mib.map_or(u64::MAX, mib),
            image_keep_days: self.image_keep_days.unwrap_or(0),
            log: self.log.unwrap_or_default(),
        })
    }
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
