//! Computes the paths of an attempt on its node: roots, mount points, output directories and file
//! names.
//!
//! [`Layout::new`] is pure, so a restarted agent derives the same paths from the stored assignment.
//! Only [`Dirs::prepare`], [`Layout::create_local_dirs`] and [`JobTemp`] change the disk: below the
//! agent's data directory, and for the link of a `TMPDIR`. Nothing here may touch a path on a job's
//! volume, which can hang.
//!
//! ```text
//! DATA/owner                           marker of the owning agent, see crate::daemon
//! DATA/accounts                        whether jobs had the shared account at the last start
//! DATA/mounted.json                    what the agent has mounted
//! DATA/known-mounts.json               the host's mount points that hold storages
//! DATA/lease                           deadline of the node's lease
//! DATA/checks.json                     custom health checks that are failing
//! DATA/mounts/W/C/...                  volumes of a cluster            $AZ_BATCHAI_MOUNT_ROOT
//! DATA/tools/                          this program for processes of jobs
//! DATA/sign-in.sock, tools/job.sock    credentials of users and jobs   $TRAINYARD_JOB_SOCKET
//! DATA/containers/                     images, caches and containers, see crate::container
//! DATA/setup/                          setup for a cluster, see crate::node::setup
//! DATA/visits/                         commands that administrators run on the node itself
//! DATA/caches/UID/                     caches of a user without a home  $XDG_CACHE_HOME
//! DATA/jobs/UID12-N/                   scratch of an attempt           $AZ_BATCHAI_JOB_TEMP
//! DATA/jobs/UID12-N/tmp/               temporary files                 $TMPDIR
//! DATA/jobs/UID12-N/.home/             with `private_home`             $HOME
//! DATA/jobs/UID12-N/.inputs/           the last line's, without a storage
//! DATA/jobs/UID12-N/bin/               trainyard-run, if there are several nodes
//! DATA/jobs/UID12-N/run.sock           socket from trainyard-run to the agent
//! DATA/jobs/UID12-N/slurm_script       copy of a Slurm job's script
//! DATA/jobs/UID12-N/mounts/...         volumes of the job, see job_volumes
//! DATA/jobs/UID12-N/shared             directory or link to the next   $AZ_BATCHAI_SHARED_JOB_TEMP
//! PREFIX/SEGMENT/shared[-N]/           the same, common to all nodes; N from the second attempt on
//! DATA/attempts/UID-N/tasks/NAME/      PID file and exit record of a task
//! DATA/attempts/UID-N/{shm,tmp}/       private /dev/shm and /tmp, see crate::isolation::sandbox
//! DATA/spool/UID-N/                    local copy of the stdouterr files
//! PREFIX/SEGMENT/stdouterr/            the same on the job's volume
//! PREFIX/SEGMENT/outputs[/SUFFIX]      an output directory
//! PREFIX/SEGMENT/inputs/UID12/         links to dependencies' outputs  $TRAINYARD_INPUTS
//! ```
//!
//! The scratch directory has a short name because Open MPI keeps sockets below it, whose paths are
//! limited to 108 bytes.
//!
//! The shared directory is next to stdouterr if a multi-node job keeps that on a volume, and in the
//! scratch directory otherwise. The scratch directory is also the tasks' working directory, so it
//! is removed with the attempt except for the user's files: see [`crate::storage::workdir`]. Files
//! on a volume are left for the volume's owner to remove, because no node knows whether another
//! node still uses them. The same holds for a host path, because the agent cannot distinguish a
//! local disk from a share that the host has mounted. Each attempt has its own shared directory,
//! because the rendezvous files of the previous attempt would mislead its ranks.

pub(crate) mod caller;
pub(crate) mod conflicts;
mod dirs;
pub mod environment;
mod error;
mod facts;
pub(crate) mod inputs;
mod job_paths;
mod job_volumes;
mod key;
mod library_path;
mod mounts;
mod mpi;
mod paths;
mod scratch;
pub(crate) mod spans;
mod temp;
mod threads;
mod variables;

use std::path::{Path, PathBuf};

use trainyard_proto::v1::{Assignment, volume};
use trainyard_shared::job::inherited;

use crate::isolation::mount_paths::MountPath;
use crate::isolation::paths::UserPath;
use crate::isolation::paths::job_dirs::JobDirectory;
use crate::isolation::sandbox::View;
use crate::layout::environment::{PackedEnvironment, quote, verbatim};
use crate::os::user::TaskUser;
use crate::process::tools::Tools;

pub use dirs::{Dirs, attempt_of};
pub use error::LayoutError;
pub use facts::{NodeFacts, Site};
pub(crate) use facts::{USER, USER_LOOKUP};
pub use key::{AttemptKey, can_name_a_directory};
pub use mounts::{MountPoint, cluster_volumes};
use mounts::{check_relative, check_separate, mount_points};
pub use mpi::Mpi;
pub(crate) use paths::{absolute, cluster_ids, file_name, last_segment, relative};
pub use temp::{JobTemp, link_dir};

/// Name of the private home directory in the scratch directory.
pub(crate) const HOME_NAME: &str = ".home";
/// Name of the socket by which it reaches the agent.
const RUN_SOCKET: &str = "run.sock";
/// Name of the program that runs a command on a node of the job.
const RUN_PROGRAM: &str = "trainyard-run";

/// A directory of the job's, with its path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedPath {
    /// Id in the job file.
    pub id: String,
    /// Absolute.
    pub path: UserPath,
}

/// All paths of an attempt on its node.
#[derive(Debug, Clone, PartialEq)]
pub struct Layout {
    /// Id of this node, for file names.
    pub node: String,
    /// Which of the nodes it is; 0 is the master.
    pub node_index: usize,
    /// Whether the attempt holds several nodes.
    pub several_nodes: bool,
    /// UUID of the job.
    pub uid: String,
    /// Number of the attempt.
    pub attempt: u32,
    /// Root of the cluster's volumes.
    pub mount_root: PathBuf,
    /// Scratch directory.
    pub job_root: PathBuf,
    /// The working directory as tasks see it: the scratch directory, unless the job names another.
    pub work_dir: UserPath,
    /// Root of the job's volumes on the host.
    pub job_mounts: PathBuf,
    /// What is mounted there, in order.
    pub volumes: Vec<MountPoint>,
    /// Where tasks see these volumes.
    pub views: Vec<View>,
    /// The further names of storage that the job names more than once.
    volume_links: Vec<View>,
    /// The links by which services of the host find what the job's variables name.
    host_links: Vec<View>,
    /// Directory that all nodes of the job share where they can: see `shared_target`.
    pub shared_temp: PathBuf,
    /// The target of `shared_temp` if there are several nodes and stdouterr is on a volume: a
    /// directory beside stdouterr, which is never removed. Otherwise `shared_temp` is local and is
    /// removed with the attempt.
    pub shared_target: Option<UserPath>,
    /// `HOME` in a container, and of a user who has no home.
    pub home: PathBuf,
    /// `TMPDIR`.
    pub temp: Option<JobTemp>,
    /// `XDG_CACHE_HOME` of a user who has no home: what is compiled or downloaded for one job is
    /// there for the next. A container has its own.
    pub cache: Option<PathBuf>,
    /// Open MPI's host file.
    pub hostfile: PathBuf,
    /// What the host file says.
    pub hostfile_text: String,
    /// Programs for the processes of the job, first on their PATH.
    pub programs: PathBuf,
    /// Text of `trainyard-run`; `None`: there is no other node to run anything on.
    pub run_program: Option<String>,
    /// Words for a shell that start this program in the job.
    pub agent_command: String,
    /// Socket by which it reaches the agent.
    pub run_socket: PathBuf,
    /// State of the attempt.
    pub state_dir: PathBuf,
    /// Local copies of the stdouterr files.
    pub spool_dir: PathBuf,
    /// Where stdout, stderr and logs go.
    pub stdouterr_dir: UserPath,
    /// Whether that directory is created and written to. The logs of a Slurm job without a path
    /// prefix are only in the spool.
    pub has_stdouterr: bool,
    /// Output directories, in the order of the job file.
    pub outputs: Vec<NamedPath>,
    /// Input directories, in the order of the job file.
    pub inputs: Vec<NamedPath>,
    /// `$TRAINYARD_INPUTS` on the host, if it is on a storage: see [`inputs`].
    pub lasting_inputs: Option<UserPath>,
    /// The input directories that have a `mountPath`.
    pub mount_paths: Vec<MountPath>,
    /// The directories to create once the volumes are mounted: stdouterr, outputs and the shared
    /// one.
    pub directories: Vec<JobDirectory>,
    /// User of the tasks.
    pub user: TaskUser,
    /// Their umask, if the job has its own.
    pub umask: Option<u32>,
    /// The GPUs of the attempt on this node, as its tasks number them.
    pub gpus: Vec<u32>,
    /// See [`Self::environment`].
    environment: PackedEnvironment,
    /// The user's variables as written, in order.
    user_variables: Vec<(String, String)>,
    /// Mount points of both levels, for [`Self::volume_of`].
    mount_targets: Vec<PathBuf>,
    /// Whether the user may choose among the node's GPUs.
    whole_host: bool,
    /// See [`library_path`].
    driver_libraries: Vec<String>,
}

impl Layout {
    /// Lays an attempt out.
    ///
    /// # Errors
    /// A path of the job is not absolute after expansion, leaves its root, or a name cannot be a
    /// file name.
    pub fn new(
        dirs: &Dirs,
        assignment: &Assignment,
        facts: &NodeFacts,
    ) -> Result<Self, LayoutError> {
        let spec = assignment
            .spec
            .as_ref()
            .ok_or_else(|| LayoutError::new("spec", "is missing"))?;
        let node_index = assignment.node_index as usize;
        let node = assignment.nodes.get(node_index).ok_or_else(|| {
            LayoutError::new("nodeIndex", "does not refer to a node of the attempt")
        })?;
        let node_name = file_name("nodes", last_segment(&node.node))?;
        let uid = file_name("uid", &assignment.uid)?;
        let attempt = assignment.attempt;
        let several_nodes = assignment.nodes.len() > 1;
        let [workspace, cluster] = cluster_ids(&assignment.cluster)?;

        let mount_root = dirs.mounts().join(&workspace).join(&cluster);
        let job_root = dirs.scratch_of(assignment);
        let user = facts.user_of(assignment)?;
        let mut layout = Self {
            node: node_name,
            node_index,
            several_nodes,
            attempt,
            mount_root,
            work_dir: UserPath::from(&job_root),
            job_mounts: job_root.join("mounts"),
            volumes: Vec::new(),
            views: Vec::new(),
            volume_links: Vec::new(),
            host_links: Vec::new(),
            shared_temp: job_root.join("shared"),
            shared_target: None,
            home: if facts.isolation.private.home {
                job_root.join(HOME_NAME)
            } else {
                job_root.clone()
            },
            temp: JobTemp::of(&job_root, facts.link_dir.as_deref()),
            cache: (facts.image.is_none() && user.home.is_none())
                .then(|| dirs.caches().join(user.credentials.uid.to_string())),
            hostfile: job_root.join("hostfile"),
            hostfile_text: hostfile(assignment),
            programs: job_root.join("bin"),
            run_program: facts
                .tools
                .as_ref()
                .filter(|_| several_nodes)
                .map(|tools| run_program(tools, &job_root)),
            agent_command: facts
                .tools
                .as_ref()
                .map(|tools| tools.command_in(facts.image.is_some()))
                .unwrap_or_default(),
            run_socket: job_root.join(RUN_SOCKET),
            state_dir: dirs.state_dir(&uid, attempt),
            spool_dir: dirs.spool_dir(&uid, attempt),
            stdouterr_dir: UserPath::from(job_root.join("stdouterr")),
            has_stdouterr: spec.slurm_settings.is_none()
                || !spec.std_out_err_path_prefix.is_empty(),
            directories: Vec::new(),
            outputs: Vec::new(),
            inputs: Vec::new(),
            lasting_inputs: None,
            mount_paths: Vec::new(),
            user,
            umask: inherited::umask(spec),
            environment: PackedEnvironment::default(),
            user_variables: spec
                .environment_variables
                .iter()
                .map(|variable| (variable.name.clone(), variable.value.clone()))
                .chain(
                    spec.secrets
                        .iter()
                        .map(|secret| (secret.name.clone(), verbatim(&secret.value))),
                )
                .collect(),
            mount_targets: Vec::new(),
            // A private site shares its hosts with other Slurm jobs.
            whole_host: node.whole_node && facts.site.inherited.is_none(),
            driver_libraries: library_path::needed(facts),
            gpus: facts.gpu_numbers(&node.gpus),
            uid,
            job_root,
        };
        layout.plan_volumes(assignment, facts.isolation.private);
        layout.mount_targets = layout.targets(assignment)?;
        let mut environment = layout.base_environment(assignment, facts);
        caller::add(&mut environment, spec, facts);
        layout.resolve_paths(assignment, facts.isolation.sharing, &mut environment)?;
        layout.environment = PackedEnvironment::new(&environment);
        Ok(layout)
    }

    /// Name of the attempt's cgroups. It includes the node, because several agents on one host (a
    /// trial cluster) share the hierarchies.
    #[must_use]
    pub fn group_name(&self) -> String {
        format!("{}.{}-{}", self.node, self.uid, self.attempt)
    }

    /// Volumes of the cluster, in order.
    #[must_use]
    pub fn cluster_mounts(&self, assignment: &Assignment) -> Vec<MountPoint> {
        mount_points(&self.mount_root, &assignment.cluster_volumes)
    }

    fn targets(&self, assignment: &Assignment) -> Result<Vec<PathBuf>, LayoutError> {
        check_relative(&assignment.cluster_volumes)?;
        check_relative(&assignment.job_volumes)?;
        let mounts = self
            .cluster_mounts(assignment)
            .into_iter()
            .chain(self.volumes.clone());
        // Root creates these links, so they must not be on a volume.
        let links = self.volume_links.iter().chain(&self.host_links);
        let links = links
            .map(|link| link.target.clone())
            .filter(|link| link.starts_with(&self.job_mounts));
        let targets: Vec<PathBuf> = mounts.map(|mount| mount.target).chain(links).collect();
        check_separate(&targets, &[&self.mount_root, &self.job_mounts])?;
        Ok(targets)
    }

    /// Mount point of the volume that a path starts with.
    #[must_use]
    pub fn volume_of(&self, path: &UserPath) -> Option<&PathBuf> {
        self.mount_targets
            .iter()
            .filter(|target| path.starts_with(target))
            .max_by_key(|target| target.as_os_str().len())
    }

    /// Directory of an output directory id or of the reserved id `stdouterr`.
    #[must_use]
    pub fn output_dir(&self, id: &str) -> Option<&UserPath> {
        if id == "stdouterr" {
            return Some(&self.stdouterr_dir);
        }
        self.outputs
            .iter()
            .find(|output| output.id == id)
            .map(|output| &output.path)
    }

    /// Whether an output directory is on the node's disk only.
    pub(crate) fn has_output_in_scratch(&self) -> bool {
        let mut paths = self.outputs.iter().map(|output| &output.path);
        paths.any(|path| path.starts_with(&self.job_root) && self.volume_of(path).is_none())
    }

    /// The host file of the `mpirun` that the agent starts, with one slot for each rank.
    pub(crate) fn rank_hostfile(&self) -> PathBuf {
        self.job_root.join(".mpi-hosts")
    }

    /// Names in the scratch directory that are the agent's.
    #[must_use]
    pub fn own_names(&self) -> Vec<String> {
        let temp = self.job_root.join(temp::NAME);
        [
            &self.job_mounts,
            &self.shared_temp,
            &temp,
            &self.hostfile,
            &self.rank_hostfile(),
            &self.programs,
            &self.run_socket,
            &self.script_path(),
            &self.inputs_dir(),
        ]
        .iter()
        .filter_map(|path| path.strip_prefix(&self.job_root).ok())
        .map(|name| name.to_string_lossy().into_owned())
        .collect()
    }

    /// The directories that the job must see in a container or sandbox, each before those below it.
    #[must_use]
    pub fn visible_directories(&self, assignment: &Assignment) -> Vec<UserPath> {
        self.host_directories(assignment, Some(&self.work_dir))
    }

    /// The host directories with this working directory, or without one.
    pub(crate) fn host_directories(
        &self,
        assignment: &Assignment,
        work_dir: Option<&UserPath>,
    ) -> Vec<UserPath> {
        let mut found: Vec<UserPath> = vec![(&self.job_root).into(), (&self.mount_root).into()];
        // A directory of the host is no mount but a link to it.
        let volumes = assignment
            .cluster_volumes
            .iter()
            .chain(&assignment.job_volumes)
            .filter(|volume| !volume.is_optional);
        found.extend(volumes.filter_map(|volume| match &volume.source {
            Some(volume::Source::HostPath(path)) => Some(UserPath::from(path)),
            _ => None,
        }));
        let named = self.directories.iter().map(JobDirectory::path);
        for path in named.chain(work_dir.map(|path| self.on_host(path))) {
            if !found.iter().any(|known| path.starts_with(known.clone())) {
                found.push(path);
            }
        }
        // The root directory is always there, and is the image's in a container.
        found.retain(|path| path.split().is_some());
        found.sort();
        found.dedup();
        found
    }

    /// The name of a log file that each node has.
    fn per_node(&self, stem: &str, extension: &str) -> String {
        if self.several_nodes {
            format!("{stem}-{}.{extension}", self.node)
        } else {
            format!("{stem}.{extension}")
        }
    }

    /// Name of the file that says which variables tasks got.
    #[must_use]
    pub fn environment_file(&self) -> String {
        self.per_node("environment", "txt")
    }

    /// Names of the files of the job preparation: stdout, stderr.
    #[must_use]
    pub fn preparation_files(&self) -> (String, String) {
        let name = |stem| self.per_node(stem, "txt");
        (name("stdout-job_prep"), name("stderr-job_prep"))
    }

    /// The copy of a Slurm job's script.
    #[must_use]
    pub fn script_path(&self) -> PathBuf {
        self.job_root.join("slurm_script")
    }

    /// The `/etc/hosts` of a Slurm job.
    #[must_use]
    pub fn hosts_path(&self) -> PathBuf {
        self.state_dir.join("hosts")
    }

    /// Local copy of a stdouterr file.
    #[must_use]
    pub fn spool(&self, name: &str) -> PathBuf {
        self.spool_dir.join(name)
    }

    /// Directory of a task's pid file and exit record.
    #[must_use]
    pub fn task_dir(&self, task: &str) -> PathBuf {
        self.state_dir.join("tasks").join(task)
    }
}

/// The script that starts this program as `trainyard-run` or whatever it is called as.
fn run_program(tools: &Tools, job_root: &Path) -> String {
    let socket = job_root.join(RUN_SOCKET);
    let socket = quote(&socket.to_string_lossy());
    format!(
        // A library that an image preloads may not work with the host's C library.
        "#!/bin/sh\nunset LD_PRELOAD\nexec {} call {socket} \"$0\" \"$@\"\n",
        tools.command()
    )
}

/// One host per line with a slot per GPU, or one slot.
fn hostfile(assignment: &Assignment) -> String {
    assignment
        .nodes
        .iter()
        .map(|node| format!("{} slots={}\n", node.address, node.gpus.len().max(1)))
        .collect()
}

#[cfg(test)]
pub(crate) mod tests;
