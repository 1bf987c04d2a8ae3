//! Tracks the containers of apptainer and enroot, which have no daemon that could list or remove
//! them.
//!
//! Each container has a directory with its writable files, the identity of its first process, and a
//! named pipe for the runtime's output. The runtime and the first process hold the pipe open, so
//! the pipe closes when both have exited.
//!
//! A container must never run without the agent's knowledge. Its first process waits until its PID
//! is on disk, and exits if the agent fails before that.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};

use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo, pause};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};

use super::image::Image;
use super::runtime::{ContainerError, ContainerSpec, Runtime, Started, keep_reason};
use crate::isolation::container::Container;
use crate::os::removal::remove_tree;
use crate::os::{processes, sys};

/// Runs its arguments by the image's run script, which must not expand them again.
const APPTAINER_ENTRYPOINT: &str = r#"SINGULARITY_NO_EVAL=1 exec /.singularity.d/runscript "$@""#;
/// Runs its arguments by the script into which an import has written the entry point. The task is
/// already in its working directory.
const ENROOT_ENTRYPOINT: &str = r#"cd() { :; }; [ ! -f /etc/rc ] || . /etc/rc; exec "$@""#;
/// The record of the runtime's process, which leads the process group of the container.
const RUNTIME_PROCESS: &str = "process.json";
/// The record of the container's first process.
const FIRST_PROCESS: &str = "first.json";

/// What is kept of a container.
pub(super) struct ContainerDir(pub(super) PathBuf);

impl ContainerDir {
    fn pipe(&self) -> PathBuf {
        self.0.join("said")
    }

    /// What of the container is the job's user's.
    pub(super) fn files(&self) -> PathBuf {
        self.0.join(super::command::FILES)
    }

    /// What only root can reach: the sources of the container's mounts.
    pub(super) fn private(&self) -> PathBuf {
        self.0.join("private")
    }

    fn make(&self) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        // It leads the job's user to what is his; the rest is closed to him.
        fs::set_permissions(&self.0, fs::Permissions::from_mode(0o711))?;
        mkfifo(&self.pipe(), Mode::S_IRUSR | Mode::S_IWUSR)?;
        super::command::make_private(&self.private())
    }

    /// Whether the agent created this directory: its first entry is a pipe that no other program
    /// creates.
    pub(super) fn is_own(&self) -> bool {
        let pipe = self.pipe().symlink_metadata();
        !self.0.is_symlink() && pipe.is_ok_and(|pipe| pipe.file_type().is_fifo())
    }

    fn is_empty(&self) -> bool {
        fs::read_dir(&self.0).is_ok_and(|mut entries| entries.next().is_none())
    }

    /// The pipe's end for the program: it reads as well, so that nothing breaks when the agent
    /// stops listening.
    fn speak(&self) -> io::Result<File> {
        File::options().read(true).write(true).open(self.pipe())
    }

    fn store(&self, record: &str, process: Container) -> io::Result<()> {
        fs::write(self.0.join(record), serde_json::to_vec(&process)?)
    }

    fn stored(&self, record: &str) -> Option<Container> {
        serde_json::from_slice(&fs::read(self.0.join(record)).ok()?).ok()
    }

    fn listen(&self) -> io::Result<pipe::Receiver> {
        pipe::OpenOptions::new().open_receiver(self.pipe())
    }

    /// Why nothing can be kept here.
    pub(super) fn refuses(&self, error: &io::Error) -> ContainerError {
        let dir = self.0.display();
        ContainerError(format!("cannot keep a container in {dir}: {error}"))
    }
}

/// The program at work.
struct RuntimeProcess {
    child: Child,
    process: Option<Container>,
    lines: Lines<BufReader<pipe::Receiver>>,
    /// The runtime's last line of output.
    last: String,
}

impl RuntimeProcess {
    /// Passes its next line on. `false`: it has ended, and all that it started.
    async fn hear(&mut self, said: &mut impl FnMut(&str)) -> bool {
        let Ok(Some(line)) = self.lines.next_line().await else {
            return false;
        };
        said(&line);
        // The programs that a runtime calls report a full disk before it does.
        if !ContainerError(self.last.clone()).lacks_space() {
            keep_reason(&mut self.last, &line);
        }
        true
    }
}

impl Runtime {
    pub(super) fn dir(&self, name: &str) -> ContainerDir {
        ContainerDir(self.state.join(name))
    }

    /// The directory for a new container. A leftover container of this name is removed.
    pub(super) async fn new_dir(&self, name: &str) -> Result<ContainerDir, ContainerError> {
        self.remove(name).await?;
        self.note()?;
        let dir = self.dir(name);
        dir.make().map_err(|error| dir.refuses(&error))?;
        Ok(dir)
    }

    /// Passes on the output of a pull or of unpacking. Other lines of enroot are statistics of the
    /// programs that it calls.
    pub(super) fn progress(&self, mut said: impl FnMut(&str)) -> impl FnMut(&str) {
        let is_enroot = self.is_enroot();
        move |line| {
            if !is_enroot || line.starts_with('[') {
                said(line);
            }
        }
    }

    /// Starts a container of apptainer or enroot. The runtime's output goes to `said`, line by
    /// line.
    ///
    /// # Errors
    /// The runtime's own words.
    pub async fn start_attended(
        &self,
        wanted: &ContainerSpec,
        image: &Image,
        said: &mut impl FnMut(&str),
    ) -> Result<Started, ContainerError> {
        let dir = self.new_dir(&wanted.name).await?;
        let unpacked = self.unpack(&dir, wanted, image, said).await?;
        let wanted = &self.without_replaced(&dir, wanted).await;
        let (command, directory, script) = if self.is_enroot() {
            let settings = self.enroot_image_settings(&dir.0, wanted).await;
            let command = self.enroot_start(&dir.0, wanted, &settings.capabilities);
            (command, settings.directory, ENROOT_ENTRYPOINT)
        } else {
            (
                self.apptainer_exec(&dir.0, wanted),
                String::new(),
                APPTAINER_ENTRYPOINT,
            )
        };
        let container = self.attend(&dir, wanted, command, said).await?;
        if let Some((record, _claim)) = unpacked {
            self.note_use(&record, Some(container));
        }
        Ok(Started {
            warning: String::new(),
            container,
            directory,
            entrypoint: ["/bin/sh", "-c", script, "sh"].map(str::to_owned).into(),
        })
    }

    /// Runs the command that becomes the first process, or its parent.
    async fn attend(
        &self,
        dir: &ContainerDir,
        wanted: &ContainerSpec,
        mut command: Command,
        mut said: impl FnMut(&str),
    ) -> Result<Container, ContainerError> {
        let cannot = |error: io::Error| dir.refuses(&error);
        if let Some(own) = &wanted.own_gpus {
            // The first process runs code of the image, and sees all of the host's `/dev`.
            own.bound
                .enter_before_exec(command.as_std_mut())
                .map_err(cannot)?;
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut work = self.begin(dir, command)?;
        let no_answer = || self.no_answer("start");
        let (stdin, stdout) = (work.child.stdin.take(), work.child.stdout.take());
        let mut first = BufReader::new(stdout.ok_or_else(no_answer)?).lines();
        let mut answer = None;
        while answer.is_none() {
            tokio::select! {
                // Nothing reads the runtime's output after the answer, so the output comes first.
                biased;
                more = work.hear(&mut said) => if !more { break },
                Ok(Some(number)) = first.next_line() => answer = Some(number),
            }
        }
        let process = answer.and_then(|number| self.first_process(&work, &number));
        let Some(container) = process else {
            return Err(self.failed(&work));
        };
        dir.store(FIRST_PROCESS, container).map_err(cannot)?;
        let mut stdin = stdin.ok_or_else(no_answer)?;
        stdin.write_all(b"\n").await.map_err(cannot)?;
        Ok(container)
    }

    /// The container, given the pid that its first process printed. An image could print any pid to
    /// send tasks elsewhere, so the pid is verified.
    fn first_process(&self, work: &RuntimeProcess, number: &str) -> Option<Container> {
        let program = work.process?;
        if self.is_enroot() {
            // enroot executes the first process without a fork.
            return Some(program);
        }
        let told = processes::get(number.trim().parse().ok()?)?;
        (told.parent == program.pid).then_some(Container {
            pid: told.pid,
            start: told.start,
        })
    }

    /// Runs a command that must be done before the container can start.
    pub(super) async fn perform(
        &self,
        dir: &ContainerDir,
        command: Command,
        mut said: impl FnMut(&str),
    ) -> Result<(), ContainerError> {
        let mut work = self.begin(dir, command)?;
        while work.hear(&mut said).await {}
        let status = work.child.wait().await;
        if status.map_err(|error| self.cannot_run(&error))?.success() {
            Ok(())
        } else {
            Err(self.failed(&work))
        }
    }

    /// The command is used up: it holds an end of the pipe, too.
    fn begin(
        &self,
        dir: &ContainerDir,
        mut command: Command,
    ) -> Result<RuntimeProcess, ContainerError> {
        let cannot = |error: io::Error| dir.refuses(&error);
        let speaks = dir.speak().map_err(cannot)?;
        let lines = BufReader::new(dir.listen().map_err(cannot)?).lines();
        let child = command
            .stderr(speaks)
            // It outlives the agent.
            .process_group(0)
            .kill_on_drop(false)
            .spawn()
            .map_err(|error| self.cannot_run(&error))?;
        // The one to end.
        let process = child
            .id()
            .and_then(|id| Container::of(id.cast_signed()).ok());
        if let Some(process) = process {
            dir.store(RUNTIME_PROCESS, process).map_err(cannot)?;
        }
        Ok(RuntimeProcess {
            child,
            process,
            lines,
            last: String::new(),
        })
    }

    fn failed(&self, work: &RuntimeProcess) -> ContainerError {
        ContainerError(format!("{}: {}", self.name(), work.last))
    }

    /// See [`Runtime::remove`].
    pub(super) async fn remove_attended(&self, name: &str) -> Result<(), ContainerError> {
        let dir = self.dir(name);
        let cannot = |error: io::Error| {
            ContainerError(format!("cannot remove {}: {error}", dir.0.display()))
        };
        if !dir.0.exists() {
            return Ok(());
        }
        if !dir.is_own() && !dir.is_empty() {
            return Err(cannot(io::Error::other("it was not created by an agent")));
        }
        let [runtime, first] = [RUNTIME_PROCESS, FIRST_PROCESS].map(|record| {
            let process = dir.stored(record)?;
            let pidfd = sys::watch(sys::pidfd_open(process.pid).ok()?).ok()?;
            // Only now is it certain whose it is.
            process.is_running().then_some((process.pid, pidfd))
        });
        if let Some((pid, _)) = runtime {
            // With what it started: nothing of that is left but files in the directory.
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
        }
        if let Some((pid, _)) = first {
            // It may have left the group.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        if let Ok(mut pipe) = dir.listen() {
            // A reader sees the end of a pipe only after a writer has opened it.
            drop(dir.speak().map_err(cannot)?);
            let mut block = [0; 4_096];
            while let Ok(1..) = pipe.read(&mut block).await {}
        }
        for (_, process) in runtime.into_iter().chain(first) {
            // It gives its mounts back a little after its files.
            drop(process.readable().await.map_err(cannot)?);
        }
        discard(dir.0.clone()).await.map_err(cannot)
    }
}

/// Removes a directory of the agent's, which may hold a whole image.
pub(super) async fn discard(directory: PathBuf) -> io::Result<()> {
    let removing = tokio::task::spawn_blocking(move || remove_tree(&directory));
    match removing.await.map_err(io::Error::other)??.first() {
        Some(mounted) => {
            let message = format!("something is mounted at {}", mounted.display());
            Err(io::Error::other(message))
        }
        None => Ok(()),
    }
}

/// The first process of a container that is kept here: tells its number, and waits until it may
/// stay.
pub(super) fn attend() -> ExitCode {
    let told = writeln!(io::stdout(), "{}", std::process::id());
    if told.is_err() || io::stdin().read_exact(&mut [0]).is_err() {
        return ExitCode::FAILURE;
    }
    loop {
        pause();
    }
}
