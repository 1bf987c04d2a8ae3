//! Gets a cgroup subtree for jobs from systemd: the transient scope `trainyard-jobs.scope`, with
//! `Delegate=yes`.
//!
//! systemd manages every cgroup that it has not delegated, and may take their controllers away. The
//! agent's own unit cannot hold the limits of jobs: once controllers are enabled below it, systemd
//! cannot start a new agent in it while jobs run. A scope exists only while it has a process, so a
//! `sleep` stays in a leaf of it. The scope does not depend on the agent, and outlives it. The
//! agent kills the `sleep` only when the host shuts down.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::sync::Mutex;
use tracing::warn;

use super::controllers::{self, Controllers, SLICE};
use super::systemd;

pub(crate) const SCOPE: &str = "trainyard-jobs.scope";
/// The leaf with the process that keeps the scope active. The names of jobs' groups contain a dot.
const KEEPER: &str = "keeper";
/// Longest wait for systemd.
const START_MAX: Duration = Duration::from_secs(20);
/// Longest wait for the `sleep` to exit, and the time between two checks.
const RELEASE_MAX: Duration = Duration::from_secs(1);
const RELEASE_CHECK: Duration = Duration::from_millis(10);

/// Attempts that start together must not each start the scope.
static STARTING: Mutex<()> = Mutex::const_new(());

/// The controllers of this host: in the scope if systemd manages cgroup v2, otherwise as
/// [`Controllers::detect`] finds them.
pub async fn controllers() -> Option<Controllers> {
    if let Some(root) = controllers::unified_root().filter(|_| systemd::runs_systemd()) {
        let scope = root.join(SLICE).join(SCOPE);
        match start(&root, &scope).await {
            Ok(()) => return Some(Controllers::Unified(scope)),
            Err(error) => warn!(
                "cannot start {SCOPE}: {error}; jobs run directly in {SLICE}, where systemd may remove their limits"
            ),
        }
    }
    Controllers::detect()
}

/// Starts the scope again if it was stopped, or if its `sleep` was killed.
///
/// # Errors
/// systemd refuses or does not respond.
pub(crate) async fn restore(controllers: Option<&Controllers>) -> io::Result<()> {
    match controllers {
        Some(Controllers::Unified(scope)) if scope.ends_with(SCOPE) => {
            start(scope.ancestors().nth(2).unwrap_or(scope), scope).await
        }
        _ => Ok(()),
    }
}

/// Empties the scope before the host shuts down. If systemd has to kill the `sleep` itself, it can
/// miss that the scope has become empty, and then waits for its timeout.
pub(crate) async fn release(controllers: Option<&Controllers>) {
    let members = match controllers {
        Some(Controllers::Unified(scope)) if scope.ends_with(SCOPE) => {
            scope.join(KEEPER).join("cgroup.procs")
        }
        _ => return,
    };
    let keepers = || fs::read_to_string(&members).unwrap_or_default();
    let pids = keepers();
    // A process of another PID namespace is listed as 0.
    let pids = pids.lines().filter_map(|pid| pid.parse().ok());
    for pid in pids.filter(|pid| *pid > 0) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
    let exited = async {
        while !keepers().is_empty() {
            tokio::time::sleep(RELEASE_CHECK).await;
        }
    };
    let _ = tokio::time::timeout(RELEASE_MAX, exited).await;
}

/// The controllers for an attempt that started with its cgroup in `base`.
pub(crate) fn of_attempt(host: &Controllers, base: Option<&PathBuf>) -> Controllers {
    match (host, base) {
        (Controllers::Unified(_), Some(base)) => Controllers::Unified(base.clone()),
        _ => host.clone(),
    }
}

async fn start(root: &Path, scope: &Path) -> io::Result<()> {
    let _only = STARTING.lock().await;
    let members = scope.join(KEEPER).join("cgroup.procs");
    let has_keeper = || fs::read(&members).is_ok_and(|members| !members.is_empty());
    if !has_keeper() {
        let started = tokio::time::timeout(START_MAX, start_keeper(root, scope)).await;
        let started = started.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        // Another agent of this host may have been first.
        started.or_else(|error| has_keeper().then_some(()).ok_or(error))?;
    }
    controllers::enable(scope)
}

async fn start_keeper(root: &Path, scope: &Path) -> io::Result<()> {
    let mut command = if systemd::is_active(SCOPE).await {
        Command::new("/bin/sh")
    } else {
        // systemd cannot put a process into a leftover cgroup that has controllers enabled. The
        // kernel removes only empty ones.
        let _ = fs::remove_dir(scope.join(KEEPER));
        let _ = fs::remove_dir(scope);
        let mut command = Command::new("systemd-run");
        command
            .args(["--scope", "--quiet", "--collect", "--unit", SCOPE])
            .args(["--slice", SLICE, "--description", "Trainyard jobs"])
            .args(["--property=Delegate=yes", "--property=TasksMax=infinity"])
            // At shutdown the scope then stops after the agent, which first lets tasks save their
            // state.
            .arg(format!("--property=Before={}", systemd::own_unit()))
            .arg("--property=TimeoutStopSec=30s")
            .arg("/bin/sh");
        command
    };
    let leaf = format!("{SLICE}/{SCOPE}/{KEEPER}");
    let script = format!(
        "mkdir -p {leaf} && echo 0 >{leaf}/cgroup.procs && cd / && exec sleep infinity 2>/dev/null"
    );
    let mut keeper = command
        .args(["-c", &script])
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        .current_dir(root)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    // The pipe closes when the script fails or becomes `sleep`.
    let mut errors = String::new();
    if let Some(mut stderr) = keeper.stderr.take() {
        stderr.read_to_string(&mut errors).await?;
    }
    match fs::read(root.join(leaf).join("cgroup.procs")) {
        Ok(members) if !members.is_empty() => Ok(()),
        _ => Err(io::Error::other(errors.trim().to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_keeper_of_the_scope_is_killed() {
        use std::os::unix::process::ExitStatusExt;
        let root = tempfile::tempdir().unwrap();
        let mut sleep = Command::new("sleep").arg("600").spawn().unwrap();
        for (name, is_killed) in [(SLICE, false), (SCOPE, true)] {
            let base = root.path().join(name);
            fs::create_dir_all(base.join(KEEPER)).unwrap();
            let members = format!("0\n{}\n", sleep.id().unwrap());
            fs::write(base.join(KEEPER).join("cgroup.procs"), members).unwrap();
            release(Some(&Controllers::Unified(base))).await;
            assert!(is_killed || sleep.try_wait().unwrap().is_none());
        }
        assert_eq!(sleep.wait().await.unwrap().signal(), Some(libc::SIGKILL));
    }

    #[test]
    fn an_attempt_keeps_the_cgroup_that_it_started_in() {
        let slice = Path::new("/g").join(SLICE);
        let scope = slice.join(SCOPE);
        let unified = |base: &PathBuf| Controllers::Unified(base.clone());
        assert_eq!(of_attempt(&unified(&scope), Some(&slice)), unified(&slice));
        assert_eq!(of_attempt(&unified(&slice), None), unified(&slice));
        assert_eq!(of_attempt(&unified(&slice), Some(&scope)), unified(&scope));
    }
}
