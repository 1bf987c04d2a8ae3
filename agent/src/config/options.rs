//! The flags and environment variables that override `agent.toml`.

use std::path::PathBuf;

use clap::Args;
use trainyard_runtime::daemon::logging;

use super::{Config, ConfigError, ContainerSettings, Settings};

/// The flags of `run` and `check-config`.
#[derive(Args, Clone, Default)]
pub struct Options {
    /// Settings file. Flags and environment variables override it.
    #[arg(long, env = "TRAINYARD_AGENT_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Name of the node. Default: the host name.
    #[arg(long, env = "TRAINYARD_AGENT_NODE", value_name = "NAME")]
    node: Option<String>,
    /// Address of a scheduler. Can be repeated.
    #[arg(
        long = "scheduler",
        env = "TRAINYARD_AGENT_SCHEDULER",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    schedulers: Vec<String>,
    /// Directory that contains ca.pem, cert.pem and key.pem.
    #[arg(long, env = "TRAINYARD_AGENT_TLS_DIR", value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// Directory for all of the agent's data.
    #[arg(long, env = "TRAINYARD_AGENT_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address on which the agent serves files to schedulers. Port 0 selects any free port.
    #[arg(long, env = "TRAINYARD_AGENT_LISTEN", value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// Address that schedulers and other nodes use to reach this host.
    #[arg(long, env = "TRAINYARD_AGENT_ADDRESS", value_name = "HOST")]
    address: Option<String>,
    /// Declare this number of GPUs instead of querying NVML. For tests.
    #[arg(long, env = "TRAINYARD_AGENT_GPUS", value_name = "N")]
    gpus: Option<u32>,
    /// Node class. Default: derived from the hardware inventory.
    #[arg(long, env = "TRAINYARD_AGENT_NODE_CLASS", value_name = "CLASS")]
    node_class: Option<String>,
    /// Position of the node in the network, from the widest part to the narrowest, such as
    /// row1/rack3/switch7.
    #[arg(long, env = "TRAINYARD_AGENT_TOPOLOGY", value_name = "ROW/RACK/SWITCH")]
    topology: Option<String>,
    /// Labels that jobs can require, such as nvlink,infiniband.
    #[arg(
        long,
        env = "TRAINYARD_AGENT_LABELS",
        value_name = "LABEL",
        value_delimiter = ','
    )]
    labels: Vec<String>,
    /// User that tasks run as. Default: `trainyard`, or `nobody`.
    #[arg(long, env = "TRAINYARD_AGENT_TASK_USER", value_name = "NAME")]
    task_user: Option<String>,
    /// An additional user that clusters may run their tasks as. Can be repeated.
    #[arg(
        long = "also-task-user",
        env = "TRAINYARD_AGENT_TASK_USERS",
        value_name = "NAME",
        value_delimiter = ','
    )]
    task_users: Vec<String>,
    /// Image reference that describes this system, for clusters that require an image. Default:
    /// derived from /etc/os-release.
    #[arg(
        long,
        env = "TRAINYARD_AGENT_IMAGE",
        value_name = "PUBLISHER:OFFER:SKU[:VERSION]"
    )]
    image: Option<String>,
    /// Container runtime for jobs: podman, docker, apptainer, enroot, or the path of one of them.
    /// Default: the first one that is installed.
    #[arg(
        long,
        env = "TRAINYARD_AGENT_CONTAINER_RUNTIME",
        value_name = "PROGRAM"
    )]
    container_runtime: Option<String>,
    /// Timeout for one mount.
    #[arg(long, env = "TRAINYARD_AGENT_MOUNT_DEADLINE_S", value_name = "SECONDS")]
    mount_deadline_s: Option<u64>,
    /// PATH environment variable of tasks.
    #[arg(long, env = "TRAINYARD_AGENT_PATH", value_name = "PATH")]
    path: Option<String>,
    /// Disk space for keeping the logs of finished attempts.
    #[arg(long, env = "TRAINYARD_AGENT_SPOOL_KEEP_MIB", value_name = "MIB")]
    spool_keep_mib: Option<u64>,
    /// Disk space for keeping the files that jobs leave in their working directories.
    #[arg(long, env = "TRAINYARD_AGENT_WORK_KEEP_MIB", value_name = "MIB")]
    work_keep_mib: Option<u64>,
    /// Format of the agent's log: text or json.
    #[arg(long, env = "TRAINYARD_AGENT_LOG_FORMAT", default_value = "text")]
    pub log_format: logging::Format,
}

impl Options {
    /// Reads the settings file, if one is named, and applies the flags to it.
    ///
    /// # Errors
    /// The file cannot be read, or a setting is invalid.
    pub fn read(self) -> Result<Config, ConfigError> {
        let file = match &self.config {
            Some(path) => Settings::read(path)?,
            None => Settings::default(),
        };
        let settings = Settings {
            node: self.node.or(file.node),
            schedulers: first_given(self.schedulers, file.schedulers),
            tls_dir: self.tls_dir.or(file.tls_dir),
            data_dir: self.data_dir.or(file.data_dir),
            listen: self.listen.or(file.listen),
            address: self.address.or(file.address),
            gpus: self.gpus.or(file.gpus),
            node_class: self.node_class.or(file.node_class),
            topology: self.topology.or(file.topology),
            labels: first_given(self.labels, file.labels),
            task_user: self.task_user.or(file.task_user),
            task_users: first_given(self.task_users, file.task_users),
            image: self.image.or(file.image),
            mount_deadline_s: self.mount_deadline_s.or(file.mount_deadline_s),
            path: self.path.or(file.path),
            spool_keep_mib: self.spool_keep_mib.or(file.spool_keep_mib),
            work_keep_mib: self.work_keep_mib.or(file.work_keep_mib),
            container: ContainerSettings {
                runtime: self.container_runtime.or(file.container.runtime),
                ..file.container
            },
            ..file
        };
        settings.finish()
    }
}

fn first_given<T>(above: Vec<T>, below: Vec<T>) -> Vec<T> {
    if above.is_empty() { below } else { above }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_win_over_the_file_and_directories_are_relative_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        std::fs::write(
            &path,
            "node = \"n1\"\nschedulers = [\"a:1\", \"b:2\"]\ndata_dir = \"data\"\ngpus = 4\n",
        )
        .unwrap();
        let flags = Options {
            config: Some(path),
            gpus: Some(2),
            ..Options::default()
        };
        let config = flags.read().unwrap();
        assert_eq!(config.node, "n1");
        assert_eq!(config.gpus, Some(2));
        assert_eq!(config.data_dir, dir.path().join("data"));
        assert_eq!(config.tls_dir, dir.path().join("tls"));
        assert_eq!(config.schedulers, ["a:1", "b:2"]);
        assert_eq!(config.spool_keep_bytes, 1 << 30);
    }
}
