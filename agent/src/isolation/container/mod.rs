//! A running container, identified by its first process: its files, environment variables and
//! namespaces.

pub mod account;
pub(crate) mod attach;
pub(crate) mod ownership;
pub(crate) mod preload;
pub(crate) mod task_mounts;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};

use crate::isolation::paths::beneath;
use crate::os::{processes, sys};

/// Variables of a container's first process that do not come from the image.
const OF_THE_RUNTIME: &[&str] = &[
    "HOME",
    "HOSTNAME",
    "TERM",
    "container",
    "PS1",
    "PROMPT_COMMAND",
    "USER_PATH",
    // Set by the shell that enroot uses.
    "PWD",
    "OLDPWD",
    "SHLVL",
    "_",
];

/// Prefixes of further variables that runtimes set.
pub(crate) const PREFIXES_OF_THE_RUNTIME: [&str; 2] = ["APPTAINER_", "SINGULARITY_"];

/// A container that runs: its first process. The number may belong to another process later; the
/// start time tells.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    pub(crate) pid: i32,
    pub(crate) start: u64,
}

impl Container {
    /// The container of this process.
    ///
    /// # Errors
    /// The container has exited.
    pub fn of(pid: i32) -> io::Result<Container> {
        let found = processes::get(pid).ok_or(io::ErrorKind::NotFound)?;
        Ok(Container {
            pid,
            start: found.start,
        })
    }

    /// Whether it still runs.
    #[must_use]
    pub fn is_running(&self) -> bool {
        processes::is_alive(self.pid, self.start)
    }

    /// Whether it has exited or is exiting. The kernel takes a process's root directory first, and
    /// can then take long to remove its mounts.
    pub(crate) fn has_begun_to_exit(&self) -> bool {
        let root = std::fs::read_link(self.root());
        root.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) || !self.is_running()
    }

    /// Returns when it has exited.
    pub(crate) async fn until_exit(self) {
        match sys::pidfd_open(self.pid).and_then(sys::watch) {
            // Only now is it certain whose process that is.
            _ if !self.is_running() => {}
            Ok(process) if process.readable().await.is_ok() => {}
            // A lack of descriptors is no evidence.
            _ => std::future::pending().await,
        }
    }

    /// Kills its first process, if that still runs.
    pub(crate) fn kill(&self) {
        let process = processes::get(self.pid).filter(|found| found.start == self.start);
        processes::signal_all(process.as_slice(), nix::sys::signal::Signal::SIGKILL);
    }

    /// The container's root directory, as the host sees it.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root", self.pid))
    }

    /// The variables that the image sets.
    ///
    /// # Errors
    /// The container has exited.
    pub fn environment(&self) -> io::Result<BTreeMap<String, String>> {
        let bytes = std::fs::read(format!("/proc/{}/environ", self.pid))?;
        let text = String::from_utf8_lossy(&bytes);
        let variables = text.split('\0').filter_map(|entry| entry.split_once('='));
        let mut image = variables
            .filter(|(name, _)| !is_of_the_runtime(name))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        preload::restore(&mut image);
        Ok(image)
    }

    /// Opens what a process needs to go in.
    ///
    /// # Errors
    /// The container has exited.
    pub(crate) fn namespaces(&self) -> io::Result<Namespaces> {
        let open = |what: &str| File::open(format!("/proc/{}/ns/{what}", self.pid));
        let namespaces = Namespaces {
            memory: open("ipc")?,
            files: open("mnt")?,
        };
        // Only now is it certain whose they are.
        if self.is_running() {
            Ok(namespaces)
        } else {
            Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the job's container has exited",
            ))
        }
    }
}

fn is_of_the_runtime(variable: &str) -> bool {
    OF_THE_RUNTIME.contains(&variable)
        || PREFIXES_OF_THE_RUNTIME
            .iter()
            .any(|prefix| variable.starts_with(prefix))
}

/// The namespaces of a container that a process enters.
#[derive(Debug)]
pub(crate) struct Namespaces {
    memory: File,
    files: File,
}

impl Namespaces {
    /// Moves this process into the container, with the container's root as its working directory.
    /// Only makes system calls, so it is safe between fork and exec.
    ///
    /// # Errors
    /// The process lacks the privilege.
    pub(crate) fn enter(&self) -> io::Result<()> {
        setns(&self.memory, CloneFlags::CLONE_NEWIPC)?;
        setns(&self.files, CloneFlags::CLONE_NEWNS)?;
        Ok(())
    }
}

/// Looks a program up below another root, as a shell in there would.
pub(crate) fn has_program(root: &Path, path: &str, name: &str) -> bool {
    let Ok(root) = beneath::open_root(root) else {
        return false;
    };
    // The image chose `path`. Its links stay in the container, and nothing that may hang is
    // entered.
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC)
        .resolve(
            ResolveFlag::RESOLVE_IN_ROOT
                | ResolveFlag::RESOLVE_NO_MAGICLINKS
                | ResolveFlag::RESOLVE_NO_XDEV,
        );
    path.split(':')
        .any(|directory| openat2(&root, &Path::new(directory).join(name), how).is_ok())
}
