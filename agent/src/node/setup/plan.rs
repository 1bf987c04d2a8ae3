//! Computes the paths of a setup and the environment of its task. Pure.

use std::path::PathBuf;

use trainyard_proto::v1::NodeSetupOrder;
use trainyard_shared::job::mask::Mask;
use trainyard_shared::job::remote_storage::bucket_of;

use crate::isolation::paths::UserPath;
use crate::isolation::paths::job_dirs::{JobDirectory, Sharing};
use crate::isolation::sandbox::Sandbox;
use crate::layout::environment::{Environment, TooLarge, add_user_variables, verbatim};
use crate::layout::{self, LayoutError, MountPoint};
use crate::node::host::Host;
use crate::process::shim::{COPY_DEADLINE_MS, KILL_DEADLINE_MS, Stream, TaskSpec};

/// Milliseconds between SIGTERM and SIGKILL for a setup task that is not wanted any more.
const STOP_GRACE_MS: u64 = 10_000;

/// A set-up, laid out.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    /// Volumes of the cluster.
    pub(super) mounts: Vec<MountPoint>,
    /// The task.
    pub(super) task: Option<Task>,
}

/// The setup task.
#[derive(Debug, Clone)]
pub(super) struct Task {
    /// Where its logs go.
    pub(super) logs: UserPath,
    /// That directory, unless it is the agent's own.
    pub(super) directory: Option<JobDirectory>,
    /// The cluster's object stores that it does not get.
    pub(super) withheld: Vec<MountPoint>,
    /// What its shim gets.
    pub(super) spec: TaskSpec,
    /// Name of the file of its stderr.
    pub(super) stderr: String,
    /// Hides its secrets.
    pub(super) mask: Mask,
}

/// Files of one run.
#[derive(Debug, Clone)]
pub(super) struct Run {
    dir: PathBuf,
}

impl Run {
    pub(super) fn new(host: &Host, run: u32) -> Run {
        Run {
            dir: host.dirs.setup().join(format!("run-{run}")),
        }
    }

    pub(super) fn dir(&self) -> &PathBuf {
        &self.dir
    }

    pub(super) fn spool(&self) -> PathBuf {
        self.dir.join("spool")
    }

    pub(super) fn task(&self) -> PathBuf {
        self.dir.join("task")
    }

    pub(super) fn work(&self) -> PathBuf {
        self.dir.join("work")
    }
}

/// Whether the setup mounts a volume. Jobs mount object stores themselves. The task runs as root,
/// and so gets none that a job can write to.
pub(super) fn is_mounted(mount: &MountPoint, has_task: bool) -> bool {
    bucket_of(&mount.volume).is_none_or(|bucket| has_task && bucket.options.read_only)
}

impl Plan {
    /// Lays an order out.
    ///
    /// # Errors
    /// A name or path of the cluster cannot be used on this node.
    pub(super) fn new(
        host: &Host,
        order: &NodeSetupOrder,
        run_number: u32,
    ) -> Result<Plan, LayoutError> {
        let (root, all) = layout::cluster_volumes(&host.dirs, &order.cluster, &order.volumes)?;
        let (mounts, withheld): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|mount| is_mounted(mount, order.setup_task.is_some()));
        let Some(wanted) = &order.setup_task else {
            return Ok(Plan { mounts, task: None });
        };
        let node = layout::file_name("node", &host.node)?;
        // Agents of several groups may share a host, and have nodes of one name.
        let plain = |c: &char| c.is_ascii_alphanumeric() || *c == '-';
        let cluster: String = order.cluster_uid.chars().filter(plain).collect();
        let run = Run::new(host, run_number);
        let mut env = base_environment(host, order, &root.to_string_lossy());
        let variables = wanted
            .environment_variables
            .iter()
            .map(|variable| (variable.name.as_str(), variable.value.as_str()));
        let secrets: Vec<(&str, String)> = wanted
            .secrets
            .iter()
            .map(|secret| (secret.name.as_str(), verbatim(&secret.value)))
            .collect();
        // The prefix may use the user's variables, which may use the roots.
        let mut visible = env.clone();
        let field = "nodeSetup.setupTask.environmentVariables";
        let too_large = |error: TooLarge| LayoutError::new(field, error.to_string());
        add_user_variables(&mut visible, variables.clone()).map_err(too_large)?;
        let field = "nodeSetup.setupTask.stdOutErrPathPrefix";
        let prefix = layout::absolute(field, &wanted.std_out_err_path_prefix, &visible)?;
        // The logs then stay on the node.
        let is_withheld = withheld
            .iter()
            .any(|mount| prefix.starts_with(&mount.target));
        let mut targets = mounts.iter().map(|mount| &mount.target);
        let directory = JobDirectory {
            field: field.to_owned(),
            volume: targets.find(|target| prefix.starts_with(target)).cloned(),
            is_top_trusted: true,
            is_marked: false,
            prefix,
            segment: layout::relative("pathSegment", &order.path_segment)?,
            rest: UserPath::default(),
            // Operators read these logs on the share, under their own accounts.
            sharing: Sharing {
                mode: 0o755,
                ..host.facts.isolation.sharing
            },
        };
        let directory = (!is_withheld).then_some(directory);
        let path = directory
            .as_ref()
            .map_or_else(|| run.spool().into(), JobDirectory::path);
        env.insert("AZ_BATCHAI_STDOUTERR_DIR".to_owned(), path.to_string());
        add_user_variables(&mut env, variables).map_err(too_large)?;
        let secrets = secrets.iter().map(|(name, value)| (*name, value.as_str()));
        add_user_variables(&mut env, secrets).map_err(too_large)?;
        let (stdout, stderr) = (format!("stdout-{node}.txt"), format!("stderr-{node}.txt"));
        let stream = |name: &str| Stream {
            spool: run.spool().join(name),
            share: (!is_withheld).then(|| path.join(name)),
        };
        let mask = Mask::from_iter(wanted.secrets.iter().map(|secret| secret.value.clone()));
        let spec = TaskSpec {
            umask: None,
            name: "setup".to_owned(),
            dir: run.task(),
            argv: ["/bin/bash", "-c", &wanted.command_line]
                .map(str::to_owned)
                .to_vec(),
            env,
            container: None,
            cwd: run.work().into(),
            user: host.facts.root_user.credentials.clone(),
            // Jobs may write where the logs go: root would follow the links that they leave there.
            copy_as: host.facts.task_user.credentials.clone(),
            stdout: stream(&stdout),
            stderr: stream(&stderr),
            group: host
                .confinement
                .group(&format!("{node}.{cluster}.setup-{}", order.epoch)),
            node_guard: None,
            bounds: Vec::new(),
            // It may well outlast an outage of the schedulers; the node takes no job before it has
            // ended.
            lease_file: None,
            attempt: run_number,
            stop_grace_ms: STOP_GRACE_MS,
            binding: None,
            stop_signal: None,
            warning: None,
            signal_file: None,
            copy_deadline_ms: COPY_DEADLINE_MS,
            sandbox: Sandbox::default(),
            lingers: false,
            has_logs: true,
            masked: mask.log_values().collect(),
            detaches: false,
            has_ranks: false,
            is_killed_first: false,
            default_interface: None,
            terminal: None,
            slurm: None,
            attendant: None,
            kill_deadline_ms: KILL_DEADLINE_MS,
            input: false,
        };
        Ok(Plan {
            mounts,
            task: Some(Task {
                logs: path,
                directory,
                withheld,
                spec,
                stderr,
                mask,
            }),
        })
    }
}

fn base_environment(host: &Host, order: &NodeSetupOrder, mount_root: &str) -> Environment {
    let mut environment = host.facts.root_environment();
    let of_setup = [
        ("AZ_BATCHAI_MOUNT_ROOT", mount_root.to_owned()),
        (
            "AZ_BATCHAI_CLUSTER_NAME",
            layout::last_segment(&order.cluster).to_owned(),
        ),
        ("TRAINYARD_CLUSTER", order.cluster.clone()),
        ("TRAINYARD_NODE", host.node.clone()),
    ];
    environment.extend(of_setup.map(|(name, value)| (name.to_owned(), value)));
    environment
}
