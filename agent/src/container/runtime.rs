//! The container runtime: podman, docker, apptainer or enroot.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::Command;

use super::command::{PATH, plain};
use super::extras::Extras;
use super::login::Login;
use super::registries::ImageAccess;
use crate::isolation::container::Container;
use crate::isolation::container::account::Account;
use crate::isolation::paths::UserPath;
use crate::isolation::sandbox::View;
use crate::os::controllers::LimitGroup;
use crate::os::device_filter;
use crate::os::machine::memory_bytes;
use crate::os::user::Credentials;
use crate::process::tools::Tools;

/// Programs that are known; before docker the one that needs no daemon.
const KNOWN: [&str; 5] = ["podman", "docker", "apptainer", "singularity", "enroot"];
/// Longest that it may take for anything but getting an image.
const ANSWER_MAX: Duration = Duration::from_secs(120);
/// A runtime that lists no containers within this time hangs.
const LIST_MAX: Duration = Duration::from_secs(30);
/// Longest look for containers that were left over.
const LOOK_MAX: Duration = Duration::from_secs(10);
/// Where images are kept, beside containers whose program keeps none itself.
pub(super) const IMAGES: &str = "images";
/// Most bytes of what it says that are kept.
const SAID_MAX: usize = 4_096;
/// Most bytes of a response, such as a list of images.
const OUTPUT_MAX: usize = 4 << 20;

/// The program and how it is called.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Runtime {
    pub(super) program: PathBuf,
    /// Its general options, before the command.
    pub(super) options: Vec<String>,
    /// Where containers are kept whose program keeps none itself.
    pub(super) state: PathBuf,
    /// Why it may not be able to pass GPUs on.
    pub(super) lacks: Option<String>,
}

/// A container to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerSpec {
    /// Unique on the host.
    pub name: String,
    /// As the runtime knows it.
    pub image: String,
    /// For its registry. `None`: the node's own, if it has any.
    pub login: Option<Login>,
    /// Which of the node's images it may use, and which it may pull.
    pub access: ImageAccess,
    /// The job's user.
    pub user: Credentials,
    /// That user's name and home directory in the container.
    pub account: Option<Account>,
    /// The `~/.cache` that lasts from job to job.
    pub cache: Option<CacheSpec>,
    /// Size of `/dev/shm`; empty: half of the memory.
    pub shm_size: String,
    /// Directories that it sees at the same paths. A runtime that is root never gets them: see
    /// [`Runtime::runs_as_root`].
    pub directories: Vec<UserPath>,
    /// The working directory, if it is among `directories` only in case the image has no files
    /// there.
    pub replaceable: Option<UserPath>,
    /// Mounted after `directories`.
    pub views: Vec<View>,
    /// This program, for its first process.
    pub tools: Tools,
    /// Whether it gets the host's GPUs and their driver.
    pub gpus: bool,
    /// The only GPUs that its first process may open; `None`: the job has no device filter.
    pub own_gpus: Option<AllowedGpus>,
    /// Whether it gets the devices for RDMA.
    pub fabric: bool,
    /// Further mounts, devices and environment variables.
    pub extras: Extras,
}

/// Whose cache a container gets, and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheSpec {
    /// The user who submitted the job.
    pub user: String,
    /// The mount point.
    pub target: UserPath,
}

/// The GPUs of a job that has a device filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllowedGpus {
    /// The job's cgroup with the filter, which exists.
    pub bound: LimitGroup,
    /// Their UUIDs.
    pub uuids: Vec<String>,
}

/// Whether it says itself where the image comes from: a file, or such as `oras://HOST/IMAGE`.
pub(super) fn is_source(image: &str) -> bool {
    image.starts_with('/') || image.contains("://")
}

/// Why there is no container.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ContainerError(pub String);

impl ContainerError {
    /// Runtimes report a full disk only in words.
    pub(super) fn lacks_space(&self) -> bool {
        self.0.to_lowercase().contains("no space left on device")
    }
}

/// A running container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// Its first process.
    pub container: Container,
    /// The image's working directory. Empty if it has none.
    pub directory: String,
}

impl Runtime {
    /// The runtime of a host without GPUs. `chosen`: name or path of the program; `None`: the first
    /// that there is. `state`: a directory for containers.
    #[must_use]
    pub fn find(chosen: Option<&str>, options: &[String], state: PathBuf) -> Option<Runtime> {
        Self::all(chosen, options, &state, PATH).into_iter().next()
    }

    /// All that there are, in the order in which they are preferred.
    pub(super) fn all(
        chosen: Option<&str>,
        options: &[String],
        state: &Path,
        path: &str,
    ) -> Vec<Runtime> {
        let names = chosen.map_or_else(|| KNOWN.to_vec(), |name| vec![name]);
        let place = |name: &str| -> Option<PathBuf> {
            let mut places = match name.contains('/') {
                true => vec![PathBuf::from(name)],
                false => path.split(':').map(|d| Path::new(d).join(name)).collect(),
            }
            .into_iter();
            places.find(|program| program.is_file())
        };
        let runtime = |program: PathBuf| {
            let mut options = options.to_vec();
            if program.ends_with("podman") && !Path::new("/run/systemd/system").exists() {
                // podman would ask systemd for the container's group.
                options.insert(0, "--cgroup-manager=cgroupfs".to_owned());
            }
            Runtime {
                program,
                options,
                state: state.to_owned(),
                lacks: None,
            }
        };
        names.into_iter().filter_map(place).map(runtime).collect()
    }

    /// Whether it only starts containers, and keeps none.
    pub(super) fn keeps_none(&self) -> bool {
        self.is_enroot() || matches!(self.name().as_str(), "apptainer" | "singularity")
    }

    /// Whether it starts containers as root. The agent then mounts the job's directories itself, by
    /// [`crate::isolation::container::attach::AttachRequest`].
    pub(crate) fn runs_as_root(&self) -> bool {
        !self.keeps_none()
    }

    pub(super) fn is_enroot(&self) -> bool {
        self.name() == "enroot"
    }

    /// Name of the program.
    #[must_use]
    pub fn name(&self) -> String {
        let name = self.program.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    /// Starts a container of podman or docker from an image that the node has. The runtime's output
    /// goes to `said`, line by line. A leftover container of this name is replaced.
    pub(super) async fn create_and_start(
        &self,
        wanted: &ContainerSpec,
        mut said: impl FnMut(&str),
    ) -> Result<Container, ContainerError> {
        self.note()?;
        let arguments = run_arguments(wanted, &self.name(), &self.label(), &limits());
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let id = match self.ask(&arguments, &mut said).await {
            Err(error) if error.0.contains("already in use") => {
                self.remove(&wanted.name).await?;
                self.ask(&arguments, &mut said).await?
            }
            created => created?,
        };
        if let Some(own) = filtered_before_start(wanted, &self.name()) {
            self.ask(&["init", &wanted.name], &mut said).await?;
            let waiting = self.inspect(wanted).await?;
            device_filter::add_to_container(&own.bound, waiting.pid, id.trim())
                .map_err(|error| ContainerError(error.to_string()))?;
            self.ask(&["start", &wanted.name], &mut said).await?;
        }
        self.inspect(wanted).await
    }

    /// Asks for the container's first process.
    async fn inspect(&self, wanted: &ContainerSpec) -> Result<Container, ContainerError> {
        let asked = ["inspect", "--format", "{{.State.Pid}}", &wanted.name];
        let answer = self.ask(&asked, |_| ()).await?;
        let pid = answer.trim().parse().unwrap_or(0);
        match Container::of(pid) {
            Ok(container) => Ok(container),
            Err(_) => Err(self.exited(wanted).await),
        }
    }

    /// The error for a container of podman or docker whose first process has exited, with the last
    /// line that it wrote to stderr.
    pub(crate) async fn exited(&self, wanted: &ContainerSpec) -> ContainerError {
        let mut last = String::new();
        let logs = ["logs", "--tail", "5", &wanted.name];
        let read = self.ask(&logs, |line| keep_reason(&mut last, line)).await;
        let exited = "the container exited immediately".to_owned();
        ContainerError(match read.is_ok() && !last.is_empty() {
            true => format!("{exited}: {}", last.replace(char::is_control, " ")),
            false => exited,
        })
    }

    /// Removes a container with everything that was written in it. One that is not there is no
    /// error.
    ///
    /// # Errors
    /// The runtime's own words.
    pub async fn remove(&self, name: &str) -> Result<(), ContainerError> {
        if self.keeps_none() {
            let removed = tokio::time::timeout(ANSWER_MAX, self.remove_attended(name)).await;
            return removed.unwrap_or_else(|_| Err(self.no_answer("rm")));
        }
        let there = [
            "ps",
            "--all",
            "--quiet",
            "--filter",
            &format!("name=^{name}$"),
            // A foreign container of the same name is kept, and the runtime reports the conflict.
            "--filter",
            &format!("label={}", self.label()),
        ];
        if self.list(&there, LIST_MAX).await?.trim().is_empty() {
            return Ok(());
        }
        self.ask(&["rm", "--force", "--volumes", name], |_| ())
            .await
            .map(drop)
    }

    /// Names of the containers that this agent has started and not removed.
    ///
    /// # Errors
    /// The runtime's own words, or it does not answer soon: the node must not wait for it.
    pub async fn left(&self) -> Result<Vec<String>, ContainerError> {
        let Ok(entries) = std::fs::read_dir(&self.state) else {
            // The runtime has never started a container.
            return Ok(Vec::new());
        };
        if self.keeps_none() {
            let names = entries
                .flatten()
                .map(|entry| entry.file_name().to_string_lossy().into_owned());
            return Ok(names.filter(|name| self.dir(name).is_own()).collect());
        }
        let filter = format!("label={}", self.label());
        let words = ["ps", "--all", "--filter", &filter, "--format", "{{.Names}}"];
        let names = self.list(&words, LOOK_MAX).await?;
        Ok(names.lines().map(str::to_owned).collect())
    }

    /// Fails if the runtime cannot list its containers.
    pub(crate) async fn check(&self) -> Result<(), ContainerError> {
        if self.keeps_none() {
            return Ok(());
        }
        let words = [
            "ps",
            "--quiet",
            "--filter",
            &format!("label={}", self.label()),
        ];
        self.list(&words, LIST_MAX).await.map(drop)
    }

    /// Waits for docker's daemon, which is away for some seconds during an upgrade. Returns whether
    /// it was away.
    pub(super) async fn wait_until_it_works(
        &self,
        said: &mut impl FnMut(&str),
    ) -> Result<bool, ContainerError> {
        if self.name() != "docker" || self.check().await.is_ok() {
            return Ok(false);
        }
        said("waiting for the daemon");
        let deadline = tokio::time::Instant::now() + ANSWER_MAX;
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            match self.check().await {
                Err(_) if tokio::time::Instant::now() < deadline => {}
                result => return result.map(|()| true),
            }
        }
    }

    /// Runs `ps` with these arguments.
    async fn list(&self, words: &[&str], most: Duration) -> Result<String, ContainerError> {
        let asked = tokio::time::timeout(most, self.ask(words, |_| ())).await;
        asked.unwrap_or_else(|_| Err(ContainerError(format!("{} ps: no response", self.name()))))
    }

    /// Tells this agent's containers from those of others.
    fn label(&self) -> String {
        format!("trainyard.agent={}", self.state.display())
    }

    /// As [`Runtime::run`], with a deadline, so that a hung runtime does not block the attempt.
    pub(super) async fn ask(
        &self,
        arguments: &[&str],
        said: impl FnMut(&str),
    ) -> Result<String, ContainerError> {
        let running = self.run(self.command(arguments), said);
        let answer = tokio::time::timeout(ANSWER_MAX, running).await;
        answer.unwrap_or_else(|_| Err(self.no_answer(arguments.first().unwrap_or(&""))))
    }

    pub(super) fn no_answer(&self, command: &str) -> ContainerError {
        ContainerError(format!(
            "{} {command}: no response within {} s",
            self.name(),
            ANSWER_MAX.as_secs()
        ))
    }

    pub(super) fn cannot_run(&self, error: &std::io::Error) -> ContainerError {
        ContainerError(format!("cannot run {}: {error}", self.program.display()))
    }

    /// The program with these arguments. Dropped, it ends.
    pub(super) fn command(&self, arguments: &[impl AsRef<OsStr>]) -> Command {
        let mut command = plain(&self.program);
        command.args(&self.options).args(arguments);
        command
    }

    /// Runs a command of the runtime and returns its stdout. Dropping the future ends it.
    pub(super) async fn run(
        &self,
        mut command: Command,
        mut said: impl FnMut(&str),
    ) -> Result<String, ContainerError> {
        let cannot = |error| self.cannot_run(&error);
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(cannot)?;
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let mut last = String::new();
        let errors = async {
            let Some(stderr) = stderr else { return };
            let mut lines = BufReader::new(stderr).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                said(&line);
                keep_reason(&mut last, &line);
            }
        };
        let (answer, ()) = tokio::join!(read(stdout), errors);
        let status = child.wait().await.map_err(cannot)?;
        if status.success() {
            return Ok(answer);
        }
        Err(ContainerError(format!(
            "{}: {}",
            self.name(),
            last.trim_end()
        )))
    }
}

/// The last line of a program that fails is the reason; those before it tell of further tries, and
/// a hint at its help may follow.
pub(super) fn keep_reason(last: &mut String, line: &str) {
    if !line.trim().is_empty() && !line.contains("--help") {
        *last = line.chars().take(SAID_MAX).collect();
    }
}

/// The beginning of a pipe's text, and all of it taken.
async fn read(pipe: Option<impl AsyncRead + Unpin>) -> String {
    let mut text = Vec::new();
    if let Some(mut pipe) = pipe {
        let mut block = [0; 4_096];
        while let Ok(count @ 1..) = pipe.read(&mut block).await {
            let room = OUTPUT_MAX.saturating_sub(text.len());
            text.extend_from_slice(&block[..count.min(room)]);
        }
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// The agent's own limits, which a runtime would else try to raise. Podman lowers its own number of
/// processes to that of process ids, and could not go above it where root may not raise limits.
fn limits() -> Vec<String> {
    let ids = std::fs::read_to_string("/proc/sys/kernel/pid_max").unwrap_or_default();
    let ids: u64 = ids.trim().parse().unwrap_or(u64::MAX);
    [
        (Resource::RLIMIT_NOFILE, "nofile"),
        (Resource::RLIMIT_NPROC, "nproc"),
    ]
    .into_iter()
    .filter_map(|(resource, name)| {
        let (soft, hard) = getrlimit(resource).ok()?;
        let (soft, hard) = match resource {
            Resource::RLIMIT_NPROC => (soft.min(ids), hard.min(ids)),
            _ => (soft, hard),
        };
        let number = |limit: u64| i64::try_from(limit).unwrap_or(-1);
        Some(format!("{name}={}:{}", number(soft), number(hard)))
    })
    .collect()
}

/// The filter that must be added to a container between its creation and its start, because the
/// first process runs code of the image (`LD_PRELOAD`). podman gets all GPUs: the names of single
/// GPUs in a CDI file depend on how and when it was generated. docker resolves UUIDs when the
/// container starts, and gets only the job's.
fn filtered_before_start<'w>(wanted: &'w ContainerSpec, runtime: &str) -> Option<&'w AllowedGpus> {
    let own = wanted.own_gpus.as_ref();
    own.filter(|_| wanted.gpus && runtime != "docker")
}

/// The arguments that start a container, or only create it: see [`filtered_before_start`].
fn run_arguments(
    wanted: &ContainerSpec,
    runtime: &str,
    label: &str,
    limits: &[String],
) -> Vec<String> {
    let dir = wanted.tools.dir.to_string_lossy();
    let user = format!("{}:{}", wanted.user.uid, wanted.user.gid);
    let command: &[&str] = match filtered_before_start(wanted, runtime) {
        Some(_) => &["create"],
        None => &["run", "--detach"],
    };
    let mut words: Vec<String> = [
        "--name",
        &wanted.name,
        "--label",
        label,
        "--pull=never",
        "--network",
        "host",
        "--pid",
        "host",
        "--ipc",
        "private",
        "--security-opt",
        "label=disable",
        "--user",
        &user,
        "--workdir",
        "/",
    ]
    .map(str::to_owned)
    .to_vec();
    words.splice(..0, command.iter().map(|word| (*word).to_owned()));
    let mut option = |name: &str, value: &str| words.extend([name.to_owned(), value.to_owned()]);
    if wanted.user.uid != 0 {
        // The first process runs code of the image, which could hold programs that make their user
        // root.
        option("--security-opt", "no-new-privileges");
    }
    match wanted.shm_size.as_str() {
        // As a file system in memory has it by default. Both runtimes would give 64 MB, too little
        // for NCCL and data loaders.
        "" => option("--shm-size", &format!("{}b", memory_bytes() / 2)),
        size => option("--shm-size", size),
    }
    for limit in limits {
        option("--ulimit", limit);
    }
    option("--mount", &bind(&dir, &dir, ",readonly"));
    for mount in &wanted.extras.mounts {
        // Root follows the image's links when it creates mount points.
        // `crate::isolation::container::attach` makes these writable afterwards.
        option("--mount", &bind(&mount.source, &mount.target, ",readonly"));
    }
    for device in &wanted.extras.devices {
        option("--device", device);
    }
    for (name, value) in &wanted.extras.variables {
        option("--env", &format!("{name}={value}"));
    }
    match (wanted.gpus, runtime, &wanted.own_gpus) {
        // The value is a line of CSV.
        (true, "docker", Some(own)) => {
            option("--gpus", &format!("\"device={}\"", own.uuids.join(",")))
        }
        (true, "docker", None) if !wanted.extras.mig_uuids.is_empty() => {
            let uuids = wanted.extras.mig_uuids.join(",");
            option("--gpus", &format!("\"device={uuids}\""))
        }
        (true, "docker", None) => option("--gpus", "all"),
        (true, _, _) => option("--device", "nvidia.com/gpu=all"),
        // Where NVIDIA's runtime is the default, an image can ask for GPUs with this variable.
        (false, _, Some(_)) => option("--env", "NVIDIA_VISIBLE_DEVICES=void"),
        (false, _, None) => {}
    }
    if wanted.fabric {
        option("--device", "/dev/infiniband");
    }
    let mut process = first_process(&wanted.tools).into_iter();
    option("--entrypoint", &process.next().unwrap_or_default());
    words.push(wanted.image.clone());
    words.extend(process);
    words
}

/// A bind mount of a path of the host. `--volume` would take a colon in it for the end of the path;
/// here the words are those of a line of CSV, where quotes keep a comma.
fn bind(source: &str, target: &str, how: &str) -> String {
    let word = |key: &str, path: &str| match path.contains([',', '"']) {
        true => format!("\"{key}={}\"", path.replace('"', "\"\"")),
        false => format!("{key}={path}"),
    };
    format!(
        "type=bind,{},{}{how}",
        word("source", source),
        word("destination", target)
    )
}

/// The command of a container's first process.
pub(super) fn first_process(tools: &Tools) -> Vec<String> {
    let dir = tools.dir.to_string_lossy();
    let program = format!("{dir}/trainyard-agent");
    let mut words = match &tools.loader {
        Some(loader) => vec![
            format!("{dir}/{loader}"),
            "--library-path".to_owned(),
            dir.into_owned(),
            program,
        ],
        None => vec![program],
    };
    words.push("hold".to_owned());
    words
}

#[cfg(test)]
mod tests;
