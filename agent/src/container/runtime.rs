//! The container runtime: podman, docker, apptainer or enroot.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::Command;
use tokio::sync::mpsc;
use trainyard_runtime::daemon::spawn;

use super::arguments::{filtered_before_start, limits, run_arguments};
use super::claims;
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
use crate::os::user::Credentials;
use crate::process::tools::Tools;

/// Programs that are known; before docker the one that needs no daemon.
const KNOWN: [&str; 5] = ["podman", "docker", "apptainer", "singularity", "enroot"];
/// Longest that it may take for anything but getting an image.
const ANSWER_MAX: Duration = Duration::from_secs(120);
/// A runtime that lists no containers within this time hangs.
const LIST_MAX: Duration = Duration::from_secs(30);
/// Lines of a starting container's runtime that may wait for the log.
const LINES_MAX: usize = 1_024;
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
    /// The words that make the image's entry point run a command that follows them.
    #[serde(default)]
    pub entrypoint: Vec<String>,
    /// Why the image may not be the version that the user expects. Usually empty.
    #[serde(default)]
    pub warning: String,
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
            let mut places = if name.contains('/') {
                vec![PathBuf::from(name)]
            } else {
                path.split(':').map(|d| Path::new(d).join(name)).collect()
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
        let mut arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let pid_file = format!("--pidfile={}", self.pid_file(&wanted.name).display());
        let _ = std::fs::remove_file(self.pid_file(&wanted.name));
        if self.name() == "podman" {
            arguments.insert(1, &pid_file);
        }
        let mut created = self
            .ask_to_create(&wanted.name, &arguments, &mut said)
            .await;
        // podman before 3.2.
        if matches!(&created, Err(error) if error.0.contains("unknown flag")) {
            arguments.retain(|word| *word != pid_file);
            created = self
                .ask_to_create(&wanted.name, &arguments, &mut said)
                .await;
        }
        if matches!(&created, Err(error) if error.0.contains("already in use")) {
            self.remove(&wanted.name).await?;
            created = self
                .ask_to_create(&wanted.name, &arguments, &mut said)
                .await;
        }
        let id = created?;
        if let Some(own) = filtered_before_start(wanted, &self.name()) {
            self.ask(&["init", &wanted.name], &mut said).await?;
            let waiting = self.inspect(wanted).await?;
            device_filter::add_to_container(&own.bound, waiting.pid, id.trim())
                .map_err(|error| ContainerError(error.to_string()))?;
            self.ask(&["start", &wanted.name], &mut said).await?;
        }
        self.inspect(wanted).await
    }

    /// As [`Runtime::ask`], but the command outlives its caller, and a removal waits for it. A
    /// `podman run` that is killed halfway leaves processes that podman does not know.
    async fn ask_to_create(
        &self,
        name: &str,
        arguments: &[&str],
        mut said: impl FnMut(&str),
    ) -> Result<String, ContainerError> {
        let turn = claims::turn(self, name, || ()).await;
        let (runtime, command) = (self.clone(), self.command(arguments));
        let (sender, mut lines) = mpsc::channel(LINES_MAX);
        let task = spawn::spawn(async move {
            let _turn = turn;
            let running = runtime.run(command, |line| drop(sender.try_send(line.to_owned())));
            tokio::time::timeout(ANSWER_MAX, running).await.ok()
        });
        while let Some(line) = lines.recv().await {
            said(&line);
        }
        task.await
            .ok()
            .flatten()
            .unwrap_or_else(|| Err(self.no_answer("run")))
    }

    /// Finds the container's first process.
    async fn inspect(&self, wanted: &ContainerSpec) -> Result<Container, ContainerError> {
        let asked = ["inspect", "--format", "{{.State.Pid}}", &wanted.name];
        let answer = match std::fs::read_to_string(self.pid_file(&wanted.name)) {
            Ok(written) => written,
            Err(_) => self.ask(&asked, |_| ()).await?,
        };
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
        ContainerError(if read.is_ok() && !last.is_empty() {
            format!("{exited}: {}", last.replace(char::is_control, " "))
        } else {
            exited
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
        drop(claims::turn(self, name, || ()).await);
        self.remove_scratch(name).await;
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
        if !self.list(&there, LIST_MAX).await?.trim().is_empty() {
            self.ask(&removal(name), |_| ()).await?;
        }
        Ok(())
    }

    /// As [`Runtime::remove`], in half the time if the container is `running`. That proves that the
    /// name is the agent's, and podman need not wait for a process that is already dead.
    pub(crate) async fn remove_started(
        &self,
        name: &str,
        running: Option<Container>,
    ) -> Result<(), ContainerError> {
        let Some(container) = running.filter(|_| self.runs_as_root()) else {
            return self.remove(name).await;
        };
        container.kill();
        self.remove_scratch(name).await;
        self.ask(&removal(name), |_| ()).await.map(drop)
    }

    /// Removes this agent's containers that exited while the runtime was down, because they hold on
    /// to their images. A younger container may be about to start.
    pub(super) async fn remove_exited(&self) {
        if self.runs_as_root() && self.has_records() {
            let label = format!("--filter=label={}", self.label());
            let words = ["container", "prune", "--force", "--filter=until=1h", &label];
            if let Err(error) = self.ask(&words, |_| ()).await {
                tracing::warn!(%error, "cannot remove the containers that have exited");
            }
        }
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

fn removal(name: &str) -> [&str; 4] {
    ["rm", "--force", "--volumes", name]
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

#[cfg(test)]
mod tests;
