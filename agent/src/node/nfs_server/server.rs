//! Starts, reattaches to, reloads and stops the nfs-ganesha process.
//!
//! The process outlives the agent, because the nodes that mounted its exports depend on it. The
//! agent must never touch a process that it did not start: PID, start time and boot ID must all
//! match.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;
use tokio::time::Instant;

use crate::os::delegation::SCOPE;
use crate::os::file::{load_json, replace_json};
use crate::os::{processes, sys, systemd};

/// Deadline for the server to listen, or to reload its exports.
const READY_MAX: Duration = Duration::from_secs(20);
/// Time for the server to exit before it is killed.
const STOP_MAX: Duration = Duration::from_secs(10);
/// Polling interval for the server's port and log.
const LOOK_AGAIN: Duration = Duration::from_millis(50);
/// The size at which the log is truncated.
const LOG_MAX: u64 = 8 * 1024 * 1024;
/// How much of the log's end is searched for the cause of an exit.
const LOG_TAIL: u64 = 16 * 1024;

/// The paths of the server's files.
#[derive(Debug, Clone)]
pub(super) struct Files {
    pub(super) dir: PathBuf,
}

/// What identifies the process.
#[derive(Debug, Serialize, Deserialize)]
struct Identity {
    pid: i32,
    start: u64,
    boot_id: String,
}

/// A running server. Dropping it leaves it running.
#[derive(Debug)]
pub(super) struct Server {
    files: Files,
    pidfd: AsyncFd<Arc<OwnedFd>>,
}

impl Files {
    pub(super) fn config(&self) -> PathBuf {
        self.dir.join("ganesha.conf")
    }

    pub(super) fn recovery(&self) -> PathBuf {
        self.dir.join("recovery")
    }

    fn log(&self) -> PathBuf {
        self.dir.join("ganesha.log")
    }

    fn identity(&self) -> PathBuf {
        self.dir.join("server.json")
    }

    /// Truncates a large log.
    pub(super) fn trim_log(&self) {
        let path = self.log();
        if path.metadata().is_ok_and(|found| found.len() > LOG_MAX)
            && let Ok(file) = File::options().write(true).open(&path)
        {
            // The server appends, so its next line is written at the start.
            let _ = file.set_len(0);
        }
    }

    fn tail(&self, from: Option<u64>) -> String {
        let read = || {
            let mut file = File::open(self.log())?;
            let length = file.metadata()?.len();
            let start = from.unwrap_or(0).max(length.saturating_sub(LOG_TAIL));
            file.seek(SeekFrom::Start(start))?;
            let mut bytes = Vec::new();
            file.take(LOG_TAIL).read_to_end(&mut bytes)?;
            Ok::<_, io::Error>(String::from_utf8_lossy(&bytes).into_owned())
        };
        read().unwrap_or_default()
    }

    /// The cause of the server's exit, from its log.
    pub(super) fn reason(&self) -> String {
        reason(&self.tail(None))
    }
}

/// The most useful line: one about the port, else the first configuration error, else the last
/// serious message.
fn reason(log: &str) -> String {
    let words = |line: &str| {
        let (_, said) = line.split_once(" :").unwrap_or(("", line));
        said.trim().to_owned()
    };
    let weighty = [":FATAL", ":CRIT", ":MAJ"];
    let start = log.rfind("Ganesha Version").unwrap_or(0);
    let log = log.get(start..).unwrap_or(log);
    log.lines()
        .find(|line| line.contains("bind") && line.contains("rror"))
        .or_else(|| {
            let (before, _) = log.split_once(":FATAL :Fatal errors")?;
            before
                .lines()
                .find(|line| line.contains(":CRIT :Config File"))
        })
        .or_else(|| {
            log.lines()
                .rev()
                .find(|line| weighty.iter().any(|level| line.contains(level)))
        })
        .or_else(|| log.lines().next_back())
        .map(words)
        .unwrap_or_default()
}

/// Under systemd, the server gets a unit of its own. At a shutdown that unit stops after the jobs
/// and after this host's NFS mounts, and before the network.
fn command(program: &Path) -> Command {
    let mut command = Command::new("env");
    if systemd::runs_systemd() && std::env::var_os("INVOCATION_ID").is_some() {
        command
            .args(["systemd-run", "--scope", "--quiet", "--collect"])
            .arg(format!("--unit=trainyard-nfs-{:08x}", fastrand::u32(..)))
            .arg("--description=Trainyard managed file servers")
            .arg(format!(
                "--property=Before={} {SCOPE} remote-fs-pre.target",
                systemd::own_unit()
            ))
            .arg("--property=Wants=remote-fs-pre.target")
            .arg("--property=After=network-online.target local-fs.target")
            .arg("env");
    }
    // With D-Bus, it would exit when that stops, and could take the name of the host's own server.
    command
        .arg("DBUS_SYSTEM_BUS_ADDRESS=unix:path=/dev/null")
        .arg(program);
    command
}

impl Server {
    /// Finds the server that an earlier agent started.
    pub(super) fn adopt(files: &Files, boot_id: &str) -> Option<Server> {
        let identity: Identity = load_json(&files.identity())?;
        if identity.boot_id != boot_id {
            return None;
        }
        // The descriptor first: afterwards the start time proves whose it is.
        let pidfd = sys::pidfd_open(identity.pid).ok()?;
        if !processes::is_alive(identity.pid, identity.start) {
            return None;
        }
        Some(Server {
            files: files.clone(),
            pidfd: sys::watch(pidfd).ok()?,
        })
    }

    /// Starts the server and waits until it listens.
    ///
    /// # Errors
    /// A message for the administrator.
    pub(super) async fn start(
        program: &Path,
        files: &Files,
        boot_id: &str,
        listen: SocketAddr,
    ) -> Result<Server, String> {
        std::fs::create_dir_all(files.recovery())
            .map_err(|error| format!("{}: {error}", files.recovery().display()))?;
        files.trim_log();
        let logged = files.log().metadata().map_or(0, |log| log.len());
        let mut child = command(program)
            .arg("-F")
            .arg("-L")
            .arg(files.log())
            .arg("-f")
            .arg(files.config())
            .arg("-p")
            .arg(files.dir.join("ganesha.pid"))
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|error| format!("cannot start {}: {error}", program.display()))?;
        let pid = i32::try_from(child.id()).unwrap_or(i32::MAX);
        let recorded = sys::pidfd_open(pid).and_then(|pidfd| {
            let start = processes::get(pid).map_or(0, |process| process.start);
            let identity = Identity {
                pid,
                start,
                boot_id: boot_id.to_owned(),
            };
            replace_json(&files.identity(), &identity)?;
            sys::watch(pidfd)
        });
        let server = match recorded {
            Ok(pidfd) => Server {
                files: files.clone(),
                pidfd,
            },
            Err(error) => {
                // An unrecorded server could never be found again.
                let _ = child.kill();
                let _ = child.wait();
                return Err(format!("cannot watch the NFS server: {error}"));
            }
        };
        let mut started = server.until_listening(listen).await;
        if files.tail(Some(logged)).contains("Failed to load FSAL") {
            started = Err(
                "the NFS server lacks its module for directories; install nfs-ganesha-vfs"
                    .to_owned(),
            );
        }
        match started {
            Ok(()) => Ok(server),
            Err(error) => {
                server.stop().await;
                Err(error)
            }
        }
    }

    async fn until_listening(&self, listen: SocketAddr) -> Result<(), String> {
        let listen = if listen.ip().is_unspecified() {
            SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), listen.port())
        } else {
            listen
        };
        let deadline = Instant::now() + READY_MAX;
        loop {
            let connecting = tokio::net::TcpStream::connect(listen);
            tokio::select! {
                biased;
                () = self.ended() => {
                    return Err(format!("the NFS server exited: {}", self.files.reason()));
                }
                answer = tokio::time::timeout(LOOK_AGAIN * 10, connecting) => {
                    if matches!(answer, Ok(Ok(_))) {
                        break;
                    }
                }
            }
            if Instant::now() > deadline {
                return Err(format!("the NFS server is not listening on {listen}"));
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        // The response may have come from another process on that port.
        match tokio::time::timeout(LOOK_AGAIN * 4, self.ended()).await {
            Ok(()) => Err(format!("the NFS server exited: {}", self.files.reason())),
            Err(_) => Ok(()),
        }
    }

    /// Returns when the server has exited.
    pub(super) async fn ended(&self) {
        while let Err(error) = self.pidfd.readable().await {
            tracing::warn!(%error, "cannot wait for the NFS server; retrying");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        sys::reap(self.pidfd.get_ref().as_fd());
    }

    /// Makes the server reload its exports. Unchanged exports are not interrupted.
    ///
    /// # Errors
    /// The server did not confirm the reload.
    pub(super) async fn reload(&self) -> Result<(), String> {
        let log = self.files.log();
        let before = log.metadata().map_or(0, |found| found.len());
        self.signal(Signal::SIGHUP);
        let deadline = Instant::now() + READY_MAX;
        while !self
            .files
            .tail(Some(before))
            .contains("Reread exports complete")
        {
            if Instant::now() > deadline {
                return Err("the NFS server did not reload its exports".to_owned());
            }
            tokio::select! {
                biased;
                () = self.ended() => {
                    return Err(format!("the NFS server exited: {}", self.files.reason()));
                }
                () = tokio::time::sleep(LOOK_AGAIN) => {}
            }
        }
        Ok(())
    }

    pub(super) async fn stop(self) {
        self.signal(Signal::SIGTERM);
        if tokio::time::timeout(STOP_MAX, self.ended()).await.is_err() {
            self.signal(Signal::SIGKILL);
            // A server that hangs in the kernel keeps its port, which the next start reports.
            let _ = tokio::time::timeout(STOP_MAX, self.ended()).await;
        }
        let _ = std::fs::remove_file(self.files.identity());
    }

    fn signal(&self, signal: Signal) {
        let _ = sys::pidfd_send_signal(self.pidfd.get_ref().as_fd(), signal as i32);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_is_the_line_that_tells_most() {
        let log = "t : epoch 1 : vm : g-1[main] main :MAIN :EVENT :Ganesha Version 4.3\n\
                   t : epoch 1 : vm : g-1[main] Bind_sockets :DISP :WARN :Cannot bind NFS tcp6 socket, error 98 (Address already in use)\n\
                   t : epoch 1 : vm : g-1[main] x :DISP :FATAL :Error binding. Exiting...\n";
        assert!(
            reason(log).contains("Address already in use"),
            "{}",
            reason(log)
        );
        let log = "a\nb :MAIN :CRIT :broken\nlast\n";
        assert_eq!(reason(log), "MAIN :CRIT :broken");
        let log = "main :NFS STARTUP :CRIT :Error while parsing core configuration\n\
                   x :CONFIG :CRIT :Config File (g.conf:1): No IP address found for 127.0.0.1\n\
                   x :CONFIG :CRIT :Config File (g.conf:1): Errors processing block (NFS_Core_Param)\n\
                   main :NFS STARTUP :FATAL :Fatal errors.  Server exiting...\n";
        assert!(reason(log).ends_with("No IP address found for 127.0.0.1"));
        assert_eq!(reason(""), "");
    }
}
