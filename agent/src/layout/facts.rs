//! The facts about a node, or a container on it, that the tasks of an attempt depend on. Inspects
//! nothing except a running container.

use std::io;
use std::path::PathBuf;

use trainyard_proto::v1::Assignment;
use trainyard_runtime::daemon::traces::Ratio;
use trainyard_shared::job::gpu_sharing::card_of;

use super::error::LayoutError;
use super::mpi::Mpi;
use crate::accounts::job_users::JobOwners;
use crate::isolation::Isolation;
use crate::isolation::container::{Container, has_program};
use crate::layout::environment::Environment;
use crate::os::user::TaskUser;
use crate::process::tools::Tools;

/// The subject of the error if the job's owner has no account on the host.
pub(crate) const USER: &str = "user";
/// The subject of the error if the directory service does not respond.
pub(crate) const USER_LOOKUP: &str = "user lookup";

/// The facts that the node adds to an assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFacts {
    /// Network interface that holds the node's address.
    pub interface: Option<String>,
    /// All of its network interfaces.
    pub interfaces: Vec<String>,
    /// Whether the node has InfiniBand or the like: then frameworks choose among its networks
    /// themselves.
    pub has_fabric: bool,
    /// User of tasks.
    pub task_user: TaskUser,
    /// Users besides `task_user` that a cluster may choose.
    pub further_users: Vec<TaskUser>,
    /// User of tasks where the workspace allows root.
    pub root_user: TaskUser,
    /// Users that run the jobs of single clients.
    pub owners: JobOwners,
    /// The user that an attempt was started with, which it keeps whatever happens to the settings
    /// and accounts.
    pub attempt_user: Option<TaskUser>,
    /// How jobs are kept apart.
    pub isolation: Isolation,
    /// `PATH` of tasks.
    pub path: String,
    /// Interpreter where the job names none; see [`crate::launch::default_python`].
    pub default_python: String,
    /// Port for the rendezvous where the assignment names none (an attempt of one node).
    pub rendezvous_port: u16,
    /// Whose `mpirun` the job has, once it was asked.
    pub mpi: Option<Mpi>,
    /// What the job's image sets, if it has a container.
    pub image: Option<Environment>,
    /// Under a device filter, and with MIG or AMD GPUs: the node's indexes of the GPUs that the job
    /// knows as 0, 1, and so on.
    pub filtered_gpus: Option<Vec<u32>>,
    /// This program for processes of jobs; `None`: they cannot reach other nodes through the agent.
    pub tools: Option<Tools>,
    /// Where a `TMPDIR` with a long path gets a short name; see [`super::temp::JobTemp`].
    pub link_dir: Option<PathBuf>,
    /// Which traces are sent to a collector, so that tasks can add to them; `None`: none.
    pub traces: Option<Ratio>,
    /// What the host contributes to the environment variables of tasks.
    pub site: Site,
}

/// See [`NodeFacts::site`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Site {
    /// The `PATH` of the account's login shell, once it was asked.
    pub login_path: Option<String>,
    /// Whether the host's `/etc/nccl.conf` names an interface.
    pub has_nccl_interface: bool,
    /// The setting `environment`, before expansion.
    pub environment: Environment,
    /// In a private site: the variables of its batch script, for jobs without a container.
    pub inherited: Option<Environment>,
    /// See [`crate::os::driver_libraries`].
    pub driver_libraries: Vec<String>,
    /// Number of CPUs that jobs can use; 0: unknown.
    pub cpus: usize,
    /// Memory of the host; 0: unknown.
    pub memory_bytes: u64,
    /// Where jobs get their credentials; `None`: they get none.
    pub job_socket: Option<std::path::PathBuf>,
}

impl NodeFacts {
    /// A node of which only the users are known.
    pub fn new(task_user: TaskUser, root_user: TaskUser) -> Self {
        Self {
            task_user,
            root_user,
            interface: None,
            interfaces: Vec::new(),
            has_fabric: false,
            further_users: Vec::new(),
            owners: JobOwners::default(),
            attempt_user: None,
            isolation: Isolation::default(),
            path: String::new(),
            default_python: String::new(),
            rendezvous_port: 0,
            mpi: None,
            image: None,
            filtered_gpus: None,
            tools: None,
            link_dir: None,
            traces: None,
            site: Site::default(),
        }
    }

    /// The facts for tasks in this container.
    ///
    /// # Errors
    /// The container has exited.
    pub fn inside(&self, container: &Container) -> io::Result<NodeFacts> {
        let image = container.environment()?;
        let path = image.get("PATH").unwrap_or(&self.path).clone();
        let has = |name: &str| has_program(&container.root(), &path, name);
        let python = if !has("python") && has("python3") {
            "python3"
        } else {
            "python"
        };
        Ok(NodeFacts {
            default_python: python.to_owned(),
            image: Some(image),
            path,
            // A container sees no link of the host, and has a private `/tmp`.
            link_dir: None,
            ..self.clone()
        })
    }

    /// The numbers by which tasks know the GPUs with these indexes.
    pub(super) fn gpu_numbers(&self, indexes: &[u32]) -> Vec<u32> {
        let Some(visible) = &self.filtered_gpus else {
            // Replicas have the number of their card.
            let mut seen = std::collections::BTreeSet::new();
            let cards = indexes.iter().copied().map(card_of);
            return cards.filter(|card| seen.insert(*card)).collect();
        };
        let number = |index| (0..).zip(visible).find(|(_, other)| *other == index);
        let numbers = indexes.iter().filter_map(number);
        numbers.map(|(number, _)| number).collect()
    }

    /// The user of an attempt's tasks.
    ///
    /// # Errors
    /// The agent does not allow the cluster's task user, or the job's owner has no account or
    /// cannot be looked up now.
    pub fn user_of(&self, assignment: &Assignment) -> Result<TaskUser, LayoutError> {
        if let Some(user) = &self.attempt_user {
            return Ok(user.clone());
        }
        let Assignment {
            run_as_root,
            task_user,
            user,
            ..
        } = assignment;
        // A cached account would do for the start, but most programs look up their user again.
        if let Some(outage) = self.owners.outage(user).filter(|_| !run_as_root) {
            return Err(LayoutError::new(USER_LOOKUP, outage));
        }
        self.user(*run_as_root, task_user, user)
    }

    /// Chooses among root, the account of `client`, and the cluster's task user `wanted`.
    ///
    /// # Errors
    /// As [`NodeFacts::user_of`].
    pub fn user(&self, as_root: bool, wanted: &str, client: &str) -> Result<TaskUser, LayoutError> {
        if as_root {
            return Ok(self.root_user.clone());
        }
        if let Some(owner) = self.owners.of(client) {
            return owner.map_err(|why| LayoutError::new(USER, why));
        }
        if wanted.is_empty() {
            return Ok(self.task_user.clone());
        }
        std::iter::once(&self.task_user)
            .chain(&self.further_users)
            .find(|user| user.name == wanted)
            .cloned()
            .ok_or_else(|| {
                LayoutError::new(
                    "userAccountSettings.adminUserName",
                    format!(
                        "this node's agent does not run tasks as `{wanted}`; add the user to task_users in its agent.toml, or choose \
                         another user for the cluster"
                    ),
                )
            })
    }

    /// Names of the users that tasks may run as, the default first.
    #[must_use]
    pub fn user_names(&self) -> Vec<String> {
        let mut names = vec![self.task_user.name.clone()];
        for user in &self.further_users {
            if !names.contains(&user.name) {
                names.push(user.name.clone());
            }
        }
        names
    }

    /// The environment of a command that runs as root outside any job.
    pub(crate) fn root_environment(&self) -> Environment {
        let root = &self.root_user;
        let home = root.home.clone().unwrap_or_else(|| "/".into());
        [
            ("PATH", self.path.clone()),
            ("HOME", home.to_string_lossy().into_owned()),
            ("USER", root.name.clone()),
            ("LOGNAME", root.name.clone()),
            ("SHELL", "/bin/bash".to_owned()),
            ("LANG", "C.UTF-8".to_owned()),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into()
    }
}
