//! Turns a task for the host into one for a container, by the rules of pyxis: its mounts, working
//! directory and environment variables.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use trainyard_proto::v1::StepContainer;

use crate::isolation::container::Container;
use crate::isolation::paths::UserPath;
use crate::isolation::sandbox::{ContainerMounts, SHM, TaskMount};
use crate::layout::environment::Environment;
use crate::process::shim::TaskSpec;

/// `job` or `step`: whose container a process runs in. A step that stays in the job's container
/// keeps its caller's variables and directory.
const MARKER: &str = "TRAINYARD_CONTAINER";
/// Prefixes of the variables that describe the job, the task and its GPUs. An image never replaces
/// them.
const JOB_PREFIXES: [&str; 9] = [
    "SLURM",
    "AZ_BATCH",
    "TRAINYARD_",
    "CUDA_VISIBLE_DEVICES",
    "CUDA_DEVICE_ORDER",
    "NVIDIA_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
    "HIP_VISIBLE_DEVICES",
    "GPU_DEVICE_ORDINAL",
];
const HOSTS: &str = "/etc/hosts";
/// For an image that sets none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What all containers of an attempt on this node have in common.
#[derive(Debug, Clone, Default)]
pub(crate) struct JobPaths {
    /// The user's home directory.
    pub(crate) home: Option<PathBuf>,
    /// `HOME` if that one is not mounted.
    pub(crate) job_home: PathBuf,
    /// The job's `XDG_CACHE_HOME` on the host, which containers do not have.
    pub(crate) host_cache: Option<PathBuf>,
    /// The attempt's scratch directory.
    pub(crate) scratch: PathBuf,
    /// The agent's tools directory.
    pub(crate) tools: PathBuf,
    /// The directory with the Slurm commands for containers.
    pub(crate) commands: PathBuf,
    /// Directories with Trainyard's other commands.
    pub(crate) programs: Vec<PathBuf>,
    /// The job's `TMPDIR` on the host, which may be a link that containers do not have, and its
    /// directory.
    pub(crate) temp: Option<(PathBuf, PathBuf)>,
    /// See [`ContainerMounts::image_belongs_to_root`].
    pub(crate) image_belongs_to_root: bool,
}

/// The state directories of the tasks in a container. Each [`Inside`] has a reference, which also
/// counts as a use.
pub(super) type Users = Arc<Mutex<Vec<PathBuf>>>;

/// A running container, as one step asked for it. The container is not removed while this exists.
#[derive(Debug, Clone)]
pub(crate) struct Inside {
    /// `None`: the workspace binds the image to the host.
    pub(super) container: Option<Container>,
    /// The environment variables of the image.
    pub(super) image: Environment,
    /// The working directory of the image, or empty.
    pub(super) directory: String,
    /// See [`crate::container::Started::entrypoint`].
    pub(super) entrypoint: Vec<String>,
    /// See [`crate::container::Started::warning`].
    pub(super) warning: String,
    pub(super) wanted: StepContainer,
    /// Whether the step named no container, and gets the job's.
    pub(super) is_inherited: bool,
    pub(super) paths: Arc<JobPaths>,
    /// The container's users, and the file that lists them for a restarted agent.
    pub(super) users: Option<(Users, PathBuf)>,
}

impl Inside {
    /// Makes a task run in the container, which then stays until the task has exited.
    pub(crate) fn apply(&self, spec: &mut TaskSpec) {
        spec.container = self.container;
        let directory = &self.wanted.working_directory;
        if self.container.is_none() {
            if !directory.is_empty() && !self.is_inherited {
                set_directory(spec, directory);
            }
            return;
        }
        self.add_user(&spec.dir);
        spec.sandbox.container_mounts = Some(Box::new(mounts(&self.wanted, &self.paths)));
        if let Some(task) = &mut spec.slurm {
            task.fallback_temp = self.paths.temp.as_ref().map(|(_, it)| it.clone());
        }
        let caller = environment_of(spec);
        spec.env
            .extend(super::pytorch::variables(&self.image, &caller));
        if self.is_inherited && caller.get(MARKER).is_some_and(|it| it == "job") {
            return;
        }
        if let Some(task) = spec.slurm.as_mut().filter(|_| self.wanted.entrypoint) {
            let words = self.entrypoint.iter().map(|word| word.clone().into_bytes());
            task.argv.splice(..0, words);
        }
        let mut directories = [directory.as_str(), &self.directory].into_iter();
        let directory = directories.find(|it| !it.is_empty()).unwrap_or("/");
        set_directory(spec, directory);
        let kind = if self.users.is_some() { "step" } else { "job" };
        spec.env
            .extend(variables(&self.image, &self.wanted, &self.paths, &caller));
        spec.env.insert(MARKER.to_owned(), kind.to_owned());
        spec.env.insert("PWD".to_owned(), directory.to_owned());
        if let Some(commands) = spec.env.get_mut("TRAINYARD_SLURM_BIN") {
            *commands = self.paths.commands.to_string_lossy().into_owned();
        }
    }

    /// Makes this task print the warning about the image, if there is one.
    pub(crate) fn warn_in(&self, spec: &mut TaskSpec) {
        if let Some(task) = &mut spec.slurm {
            task.warning.clone_from(&self.warning);
        }
    }

    fn add_user(&self, task: &Path) {
        let Some((users, file)) = &self.users else {
            return;
        };
        let mut users = users.lock();
        users.push(task.to_owned());
        super::store(file, &*users);
    }
}

fn set_directory(spec: &mut TaskSpec, directory: &str) {
    spec.cwd = directory.into();
    if let Some(task) = &mut spec.slurm {
        task.directory = directory.into();
    }
}

/// The variables that a task would have on the host. Only for comparisons, because bytes that are
/// not UTF-8 are replaced.
fn environment_of(spec: &TaskSpec) -> Environment {
    let entries = spec.slurm.iter().flat_map(|task| &task.environment);
    let given = entries.filter_map(|entry| {
        let entry = String::from_utf8_lossy(entry);
        let (name, value) = entry.split_once('=')?;
        Some((name.to_owned(), value.to_owned()))
    });
    given.chain(spec.env.clone()).collect()
}

/// The mounts of a task, each after those above it.
fn mounts(wanted: &StepContainer, paths: &JobPaths) -> ContainerMounts {
    let implied = |path: &Path| TaskMount {
        source: path.into(),
        target: path.into(),
        read_only: false,
        is_optional: true,
    };
    let mut mounts = vec![implied(SHM.as_ref()), implied(HOSTS.as_ref())];
    mounts.extend(home(wanted, paths).map(implied));
    mounts.extend(wanted.mounts.iter().map(|mount| TaskMount {
        source: UserPath::from(&mount.source),
        target: UserPath::from(&mount.target),
        read_only: mount.read_only,
        is_optional: false,
    }));
    mounts.sort_by_cached_key(|mount| Path::new(&mount.target.to_string()).components().count());
    ContainerMounts {
        mounts,
        protected: vec![(&paths.tools).into(), (&paths.scratch).into()],
        image_belongs_to_root: paths.image_belongs_to_root,
    }
}

/// The home directory, if it is mounted. Those of system accounts, such as `/bin`, would hide the
/// image's files.
fn home<'p>(wanted: &StepContainer, paths: &'p JobPaths) -> Option<&'p Path> {
    let is_system = |home: &Path| {
        home.parent().is_none()
            || ["/bin", "/sbin", "/usr", "/dev"]
                .iter()
                .any(|it| home.starts_with(it))
    };
    let home = paths.home.as_deref();
    home.filter(|home| wanted.mount_home != Some(false) && !is_system(home))
}

/// The variables that replace or add to the caller's.
fn variables(
    image: &Environment,
    wanted: &StepContainer,
    paths: &JobPaths,
    caller: &Environment,
) -> Environment {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let mut variables = image.clone();
    variables.retain(|name, _| !JOB_PREFIXES.iter().any(|it| name.starts_with(it)));
    let path = image.get("PATH").map_or(DEFAULT_PATH, String::as_str);
    // An image's own Slurm commands would not work here, but its own `trainyard` does.
    let mut path = format!("{}:{path}", paths.commands.display());
    path.extend(paths.programs.iter().map(|it| format!(":{}", it.display())));
    variables.insert("PATH".to_owned(), path);
    let is_mounted = |path: &String| {
        wanted
            .mounts
            .iter()
            .any(|it| Path::new(path).starts_with(&it.target))
    };
    if !caller.get("HOME").is_some_and(is_mounted) {
        let home = home(wanted, paths).unwrap_or(&paths.job_home);
        variables.insert("HOME".to_owned(), text(home));
    }
    if let Some(cache) = &paths.host_cache
        && caller.get("XDG_CACHE_HOME") == Some(&text(cache))
    {
        let own = text(&paths.job_home.join(".cache"));
        variables.entry("XDG_CACHE_HOME".to_owned()).or_insert(own);
    }
    if let Some((link, directory)) = &paths.temp
        && caller.get("TMPDIR") == Some(&text(link))
    {
        variables.insert("TMPDIR".to_owned(), text(directory));
    }
    variables
        .retain(|name, _| !(wanted.keep_variables.contains(name) && caller.contains_key(name)));
    variables
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::StepMount;

    use super::*;

    fn paths() -> JobPaths {
        JobPaths {
            home: Some("/home/ann".into()),
            job_home: "/d/job".into(),
            scratch: "/d/job".into(),
            commands: "/d/slurm".into(),
            programs: vec!["/d/job/bin".into()],
            temp: Some(("/tmp/link".into(), "/d/job/tmp".into())),
            ..JobPaths::default()
        }
    }

    fn environment(text: &str) -> Environment {
        let pairs = text.split(' ').filter_map(|it| it.split_once('='));
        pairs
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    #[test]
    fn the_image_beats_the_caller_except_for_kept_variables_and_those_of_the_job() {
        let image =
            environment("A=image B=image C=image PATH=/opt SLURM_NTASKS=9 CUDA_VISIBLE_DEVICES=7");
        let caller = environment("A=caller B=caller PATH=/host HOME=/home/ann TMPDIR=/tmp/link");
        let wanted = StepContainer {
            keep_variables: vec!["B".into(), "C".into()],
            mount_home: Some(false),
            ..StepContainer::default()
        };
        assert_eq!(
            variables(&image, &wanted, &paths(), &caller),
            environment(
                "A=image C=image PATH=/d/slurm:/opt:/d/job/bin HOME=/d/job TMPDIR=/d/job/tmp"
            )
        );
    }

    #[test]
    fn a_mount_comes_after_those_above_it_and_after_the_implied_ones() {
        let mount = |target: &str| StepMount {
            source: "/source".into(),
            target: target.into(),
            read_only: false,
            ..Default::default()
        };
        let wanted = StepContainer {
            mounts: ["/home/ann/code", "/home/ann", "/home"].map(mount).to_vec(),
            ..StepContainer::default()
        };
        let mounts = mounts(&wanted, &paths()).mounts.into_iter();
        let mounts: Vec<_> = mounts
            .map(|it| format!("{}:{}", it.source, it.target))
            .collect();
        assert_eq!(
            mounts.join(" "),
            "/source:/home /dev/shm:/dev/shm /etc/hosts:/etc/hosts /home/ann:/home/ann /source:/home/ann /source:/home/ann/code"
        );
    }
}
