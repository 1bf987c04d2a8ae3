//! Starts the task's first process inside its cgroup, so that no process of the task can escape.
//!
//! `clone3` creates the child in the cgroup. Writing its PID to `cgroup.procs` instead waits for
//! the kernel, often for ten milliseconds. Kernels before 5.7, and hosts whose seccomp filter
//! refuses the call, use that slower method.
#![allow(unsafe_code)] // The shim has one thread, so its child may allocate between clone and exec.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::ptr;

use nix::fcntl::{FcntlArg, OFlag, fcntl};

use super::protocol::{INPUT, TaskSpec};
use super::slurm_exec;
use crate::isolation::container::{Namespaces, task_mounts};
use crate::isolation::mount_paths;
use crate::isolation::paths::{AsUser, UserPath};
use crate::os::file::append_private;
use crate::os::sys;
use crate::os::terminal::open_other;
use crate::os::user::Credentials;

/// Starts the child's report of an error for which the node is at fault.
const OF_NODE: &str = "\0";

/// Everything that the child needs, made before it is.
struct Image<'a> {
    spec: &'a TaskSpec,
    program: CString,
    argv: Vec<CString>,
    env: Vec<CString>,
    container: Option<Namespaces>,
    stdin: File,
    stdout: File,
    stderr: File,
    shim: libc::pid_t,
    /// Whether the streams are a terminal, which becomes its own.
    has_terminal: bool,
    /// Further groups that it joins.
    joined: Vec<PathBuf>,
    /// Where the child says why it could not exec.
    report: File,
    /// For a Slurm task or a command: where it says so once the node's part of the start is over,
    /// and the shim no longer waits.
    late: Option<File>,
    /// See [`Pipes::opened`].
    opened: Option<File>,
}

/// The task's ends of the pipes to its relay or its shim.
pub(super) struct Pipes {
    pub(super) stdout: File,
    pub(super) stderr: File,
    /// On which the relay reports whether it has opened the output files, if there are any.
    pub(super) opened: Option<File>,
}

/// A pipe: the end for reading, and the end for writing.
pub(super) fn pipe(flags: OFlag) -> io::Result<(File, File)> {
    let (read, write) = nix::unistd::pipe2(flags | OFlag::O_CLOEXEC)?;
    Ok((read.into(), write.into()))
}

/// A pipe for a task's stdout or stderr, whose reading end does not block.
pub(super) fn output_pipe(spec: &TaskSpec) -> io::Result<(File, File)> {
    let (read, write) = pipe(OFlag::empty())?;
    fcntl(&read, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    if nix::unistd::Uid::effective().is_root() {
        // Lets the task open /dev/stdout.
        std::os::unix::fs::fchown(&write, Some(spec.user.uid), Some(spec.user.gid))?;
    }
    Ok((read, write))
}

/// A task's first process.
pub(super) struct Started {
    pub(super) pid: i32,
    /// Keeps its stdin open.
    pub(super) input: Option<File>,
    /// For [`slurm_exec::note_failure`].
    pub(super) late: Option<File>,
}

/// Creates the groups that limit the job, before any process enters them.
pub(super) fn make_bounds(spec: &TaskSpec) -> Result<(), StartError> {
    let mut bounds = spec.bounds.iter();
    bounds.try_for_each(|bound| bound.make().map_err(StartError::Bound))
}

/// Starts the task in a process group of its own, as its user, in its group, to die with the shim.
pub(super) fn start(spec: &TaskSpec, pipes: Option<Pipes>) -> Result<Started, StartError> {
    let program = spec.argv.first().ok_or(StartError::NoProgram)?;
    let (stdout, stderr, opened) = match pipes {
        Some(pipes) => (pipes.stdout, pipes.stderr, pipes.opened),
        None => (
            open_output(spec, &spec.stdout.spool)?,
            open_output(spec, &spec.stderr.spool)?,
            None,
        ),
    };
    let group = spec.group.as_deref().map(make_group).transpose()?;
    let exec = |error: io::Error| StartError::Exec(program.clone(), error);
    let (mut failure, report) = pipe(OFlag::empty()).map_err(exec)?;
    let words = |words: &mut dyn Iterator<Item = String>| {
        words
            .map(|word| CString::new(word).map_err(io::Error::from))
            .collect::<io::Result<Vec<_>>>()
    };
    let (stdin, input) = open_stdin(spec).map_err(exec)?;
    // A running job must not fail because the directory of a new task is on storage that hangs.
    let late = (spec.slurm.is_some() || spec.detaches).then(|| pipe(OFlag::O_NONBLOCK));
    let (late, late_report) = late.transpose().map_err(exec)?.unzip();
    let image = Image {
        spec,
        program: CString::new(program.as_str()).map_err(|error| exec(error.into()))?,
        argv: words(&mut spec.argv.iter().cloned()).map_err(exec)?,
        env: words(
            &mut spec
                .env
                .iter()
                .map(|(name, value)| format!("{name}={value}")),
        )
        .map_err(exec)?,
        container: match &spec.container {
            Some(container) => Some(container.namespaces().map_err(exec)?),
            None => None,
        },
        stdin,
        stdout,
        stderr,
        shim: nix::unistd::getpid().as_raw(),
        has_terminal: spec.terminal.is_some(),
        joined: joined(spec),
        report,
        late: late_report,
        opened,
    };
    let pid = launch(&image, group.as_ref()).map_err(exec)?;
    drop(image);
    // Closed without a word by a successful exec.
    let mut why = String::new();
    if !failure
        .read_to_string(&mut why)
        .is_ok_and(|length| length > 0)
    {
        return Ok(Started { pid, input, late });
    }
    let _ = nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(pid), None);
    Err(match why.strip_prefix(OF_NODE) {
        Some(why) => StartError::ChildOfNode(why.to_owned()),
        None => StartError::Child(why),
    })
}

/// The group of a task.
struct Group {
    dir: File,
    procs: PathBuf,
}

fn launch(image: &Image<'_>, group: Option<&Group>) -> io::Result<i32> {
    // Pointers for exec, made while memory may still be had.
    let argv = pointers(&image.argv);
    if let Some(group) = group {
        match sys::fork_into(group.dir.as_fd(), libc::SIGCHLD) {
            Ok(0) => become_task(image, &argv, None),
            Ok(pid) => return Ok(pid),
            // The kernel or its filter has it not: join the group by hand.
            Err(_) => {}
        }
    }
    // SAFETY: the shim has one thread, so that no lock is held while it forks; the child execs or
    // exits.
    match nix::errno::Errno::result(unsafe { libc::fork() })? {
        0 => become_task(image, &argv, group.map(|group| &group.procs)),
        pid => Ok(pid),
    }
}

fn pointers<'w>(words: impl IntoIterator<Item = &'w CString>) -> Vec<*const libc::c_char> {
    words
        .into_iter()
        .map(|word| word.as_ptr())
        .chain([ptr::null()])
        .collect()
}

/// In the child: never returns.
fn become_task(image: &Image<'_>, argv: &[*const libc::c_char], procs: Option<&PathBuf>) -> ! {
    let joined = join(image, procs);
    let late = image.late.as_ref().filter(|_| joined.is_ok());
    if late.is_some() {
        // SAFETY: this process execs or exits without using or dropping the file.
        unsafe { libc::close(image.report.as_raw_fd()) };
    }
    if let (Some(task), Some(late)) = (&image.spec.slurm, late) {
        let enter = || enter(image).map_err(|error| error.to_string());
        let code = slurm_exec::run(image.spec, task, image.opened.as_ref(), late, enter);
        // SAFETY: as below.
        unsafe { libc::_exit(code) }
    }
    let failed = match joined.and_then(|()| enter(image)) {
        Ok(()) => {
            let mut entries = Vec::from_iter(&image.env);
            super::nccl::yield_to_files(image.spec, &mut entries, |entry| entry.as_bytes());
            let env = pointers(entries);
            // SAFETY: NUL-terminated arrays of NUL-terminated words, alive in `image`.
            unsafe { libc::execve(image.program.as_ptr(), argv.as_ptr(), env.as_ptr()) };
            let (error, program) = (io::Error::last_os_error(), image.program.to_string_lossy());
            match image.container {
                Some(_) => StartError::Inside(program.into_owned(), error),
                None => StartError::Exec(program.into_owned(), error),
            }
        }
        Err(error) => error,
    };
    if let Some(mut late) = late {
        let _ = late.write_all(failed.to_string().as_bytes());
        let _ = writeln!(io::stderr(), "trainyard-run: {failed}");
        // SAFETY: as below. The status is that of `ssh` for a command that it could not run.
        unsafe { libc::_exit(255) }
    }
    let mark = if failed.is_of_node() { OF_NODE } else { "" };
    let _ = (&image.report).write_all(format!("{mark}{failed}").as_bytes());
    // SAFETY: ends the child without running anything of the shim's.
    unsafe { libc::_exit(127) }
}

fn check(result: i32) -> io::Result<()> {
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

/// In the child, first: joins the groups and takes its streams and signals. Touches no path of the
/// user.
fn join(image: &Image<'_>, procs: Option<&PathBuf>) -> Result<(), StartError> {
    let spec = image.spec;
    // SAFETY: plain system calls; the pointers are to live, NUL-terminated or sized data of the
    // parent's memory image.
    unsafe {
        for procs in procs.into_iter().chain(&image.joined) {
            write_file(procs, b"0")
                .map_err(|error| StartError::Join(procs.to_string_lossy().into_owned(), error))?;
        }
        if let Some(binding) = &spec.binding {
            binding.apply();
        }
        for (from, to) in [(&image.stdin, 0), (&image.stdout, 1), (&image.stderr, 2)] {
            check(libc::dup2(from.as_raw_fd(), to))?;
        }
        // The task must not get files that the agent's starter left open. This needs Linux 5.11.
        libc::syscall(
            libc::SYS_close_range,
            3,
            u32::MAX,
            libc::CLOSE_RANGE_CLOEXEC,
        );
        // The agent may be protected from the OOM killer; its tasks are not. With 1000, a process
        // counts as if it also held all of the node's memory.
        let score: &[u8] = if spec.is_killed_first { b"1000" } else { b"0" };
        let _ = write_file(Path::new("/proc/self/oom_score_adj"), score);
        // The shim reads its signals from a descriptor and has them blocked, and ignores a broken
        // pipe; the task gets them as usual.
        let mut none: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut none);
        check(libc::sigprocmask(
            libc::SIG_SETMASK,
            &raw const none,
            ptr::null_mut(),
        ))?;
        // What the agent's own starter ignored (`&` and `nohup` do) is no business of the job
        // either.
        for signal in 1..32 {
            libc::signal(signal, libc::SIG_DFL);
        }
    }
    Ok(())
}

/// In the child, before exec: enters sandbox and container, opens its input, drops to the user,
/// asks to die with the shim.
fn enter(image: &Image<'_>) -> Result<(), StartError> {
    let spec = image.spec;
    let is_root = Credentials::own().is_root();
    let files = spec.slurm.as_ref().map(|task| &task.files);
    let input = files.filter(|files| files.stdin.is_some());
    let mounts = spec.sandbox.container_mounts.as_ref();
    // A task in a container needs the sandbox only to open paths of the host.
    if is_root && (image.container.is_none() || mounts.is_some() || input.is_some()) {
        spec.sandbox
            .enter(&spec.user)
            .map_err(StartError::Sandbox)?;
    }
    if let Some(files) = input {
        slurm_exec::open_stdin(spec, files).map_err(StartError::Child)?;
    }
    match (&image.container, mounts) {
        (Some(container), Some(mounts)) => {
            task_mounts::enter(container, mounts, &spec.user).map_err(StartError::ContainerMount)?
        }
        (Some(container), None) => container.enter()?,
        (None, _) => {}
    }
    // SAFETY: plain system calls without pointers.
    unsafe {
        mount_paths::enter(&spec.sandbox.mount_paths, &spec.user).map_err(StartError::MountPath)?;
        if let Some(snapshot) = spec.sandbox.snapshot.as_ref().filter(|_| is_root) {
            super::snapshot::enter(spec, snapshot).map_err(StartError::Snapshot)?;
        }
        if image.has_terminal {
            check(libc::setsid())?;
            check(libc::ioctl(0, libc::TIOCSCTTY, 0))?;
        } else {
            check(libc::setpgid(0, 0))?;
        }
        let umask = spec.slurm.as_ref().map(|task| task.umask).or(spec.umask);
        libc::umask(umask.unwrap_or(0o022));
        let user = AsUser::permanently(&spec.user)?;
        let cwd = match &spec.slurm {
            Some(task) => &UserPath::from(OsStr::from_bytes(&task.directory)),
            None => &spec.cwd,
        };
        std::env::set_current_dir(user.path(cwd))
            .map_err(|error| StartError::Cwd(cwd.to_string(), error))?;
        if image.container.is_some() && is_root && !spec.user.is_root() {
            // A setuid program of the image must not gain root, which would be the host's root.
            check(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))?;
        }
        // After the change of user, which clears it.
        check(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL))?;
        if libc::getppid() != image.shim {
            // The shim died before the call above, so nothing would ever stop this task.
            libc::_exit(1);
        }
    }
    Ok(())
}

/// Writes to an existing file of the kernel.
fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    File::options().write(true).open(path)?.write_all(bytes)
}

/// Both ends of the task's stdin. The shim holds the writing end, so the input does not end when
/// the agent dies. The agent opens it through a link. A named pipe would block a task that reopens
/// its stdin after the last writer has closed it.
fn open_stdin(spec: &TaskSpec) -> io::Result<(File, Option<File>)> {
    if let Some(terminal) = &spec.terminal {
        return Ok((open_other(terminal)?, None));
    }
    if !spec.input {
        return Ok((File::open("/dev/null")?, None));
    }
    let (read, write) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
    if Credentials::own().is_root() {
        // Programs may open /dev/stdin again.
        std::os::unix::fs::fchown(&read, Some(spec.user.uid), Some(spec.user.gid))?;
    }
    let path = format!("/proc/{}/fd/{}", std::process::id(), write.as_raw_fd());
    std::os::unix::fs::symlink(path, spec.dir.join(INPUT))?;
    Ok((File::from(read), Some(File::from(write))))
}

fn open_output(spec: &TaskSpec, spool: &Path) -> Result<File, StartError> {
    let terminal = spec.terminal.as_ref();
    terminal.map_or_else(
        || open_spool(spool),
        |path| {
            open_other(path).map_err(|error| StartError::Spool(path.display().to_string(), error))
        },
    )
}

pub(super) fn open_spool(path: &Path) -> Result<File, StartError> {
    append_private(path).map_err(|error| StartError::Spool(path.display().to_string(), error))
}

/// The files through which the task joins its job's v1 cgroups. Moving one thread with `tasks` does
/// not wait; `cgroup.procs` would first stop all forks and exits of the host, for tens of
/// milliseconds.
fn joined(spec: &TaskSpec) -> Vec<PathBuf> {
    let joined = spec.bounds.iter().filter(|bound| bound.joined);
    joined.map(|bound| bound.group.join("tasks")).collect()
}

fn make_group(group: &Path) -> Result<Group, StartError> {
    let named = |error| StartError::Group(group.display().to_string(), error);
    std::fs::create_dir_all(group).map_err(named)?;
    let procs = group.join("cgroup.procs");
    Ok(Group {
        dir: File::open(group).map_err(named)?,
        procs,
    })
}

/// Why a task did not start.
#[derive(Debug, thiserror::Error)]
pub(super) enum StartError {
    #[error("the task has no program")]
    NoProgram,
    #[error("cannot open the log {0}: {1}")]
    Spool(String, io::Error),
    #[error("cannot create the cgroup {0}: {1}")]
    Group(String, io::Error),
    #[error("cannot join the cgroup {0}: {1}")]
    Join(String, io::Error),
    #[error("cannot apply the job's resource limits: {0}")]
    Bound(io::Error),
    #[error("cannot give the job its own /dev/shm, /tmp or /proc: {0}")]
    Sandbox(io::Error),
    #[error("cannot mount a directory at its mountPath: {0}")]
    MountPath(io::Error),
    #[error("cannot mount the context over the submitted directory: {0}; submit the job again")]
    Snapshot(io::Error),
    #[error("cannot mount a path in the container: {0}")]
    ContainerMount(io::Error),
    #[error("cannot set up the task's process: {0}")]
    Setup(#[from] io::Error),
    /// One of the others, as the child reported it.
    #[error("{0}")]
    Child(String),
    /// An error of the child for which the node is at fault.
    #[error("{0}")]
    ChildOfNode(String),
    #[error("cannot enter the working directory {0}: {1}")]
    Cwd(String, io::Error),
    #[error("cannot run {0}: {1}")]
    Exec(String, io::Error),
    #[error("cannot run {0} in the job's container: {1}; the image must contain this program")]
    Inside(String, io::Error),
}

/// Whether the message of a task that did not start says that it could not enter this directory.
pub(crate) fn lacks_directory(message: &str, directory: &str) -> bool {
    let rest = message.strip_prefix("cannot enter the working directory ");
    rest.and_then(|rest| rest.strip_prefix(directory))
        .is_some_and(|rest| rest.starts_with(": "))
}

impl StartError {
    /// Whether the node is at fault, whatever the job is.
    pub(super) fn is_of_node(&self) -> bool {
        matches!(
            self,
            Self::Spool(..)
                | Self::Group(..)
                | Self::Join(..)
                | Self::Bound(_)
                | Self::ChildOfNode(_)
        )
    }
}
