//! Issues the certificates of a private site, and starts its daemons.
//!
//! Each start gets new certificates, so that a site still works after months without an allocation.

use std::ffi::OsStr;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{User, geteuid};
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use toml::Table;

use super::site_dir::{SiteDir, path_value, table, write};
use super::slurm::output;
use crate::commands::dev::daemon::{Daemon, DaemonSpec};
use crate::commands::dev::sibling;
use crate::error::{Error, cannot};
use crate::output::console::note;

const SCHEDULER: &str = "trainyard-scheduler";
const PID_FILE: &str = "pid";
/// How often a daemon is restarted, and how often other ports are tried.
const TRIES: u32 = 3;
/// Slurm reports dead nodes, so the lease only has to outlast a stall of the shared file system.
const LEASE_MS: i64 = 30 * 60_000;

/// The name of the site's only user: that of the account, if it is a valid one.
pub(super) fn user() -> String {
    let is_plain = |name: &String| {
        name.starts_with(|c: char| c.is_ascii_lowercase())
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let account = User::from_uid(geteuid()).ok().flatten();
    account
        .map(|account| account.name)
        .filter(is_plain)
        .unwrap_or_else(|| "owner".to_owned())
}

pub(super) fn own_program() -> Result<PathBuf, Error> {
    std::env::current_exe().map_err(cannot("find", Path::new("trainyard")))
}

/// Writes a certificate to `out/tls`. `subject`: arguments of `trainyard-scheduler issue`.
pub(super) async fn issue(site: &SiteDir, subject: &[&str], out: &Path) -> Result<(), Error> {
    let mut command = Command::new(sibling(SCHEDULER)?);
    command.arg("issue").args(subject).arg("--out").arg(out);
    output(command.arg("--authority").arg(site.0.join("authority")))
        .await
        .map(drop)
}

/// A daemon that is restarted when it exits.
pub(super) struct Supervised {
    program: &'static str,
    dir: PathBuf,
    daemon: Daemon,
    restarts: u32,
}

impl Supervised {
    /// `dir` has its certificate, and gets its settings and its log.
    pub(super) fn start(
        program: &'static str,
        dir: &Path,
        settings: &Table,
    ) -> Result<Self, Error> {
        write(&dir.join("settings.toml"), settings)?;
        Ok(Self {
            program,
            dir: dir.to_owned(),
            daemon: spawn(program, dir)?,
            restarts: 0,
        })
    }

    /// Completes when the daemon has exited too often.
    pub(super) async fn keep_running(&mut self) -> Error {
        loop {
            self.daemon.ended().await;
            // Slurm may have signalled the daemon just before this process.
            sleep(Duration::from_secs(2)).await;
            if self.restarts == TRIES {
                return self.failure();
            }
            self.restarts += 1;
            let (how, log) = (self.daemon.how_it_ended(), self.daemon.log.display());
            note(&format!(
                "trainyard: restarting {} after it exited ({how}); see {log}",
                self.program
            ));
            match spawn(self.program, &self.dir) {
                Ok(daemon) => self.daemon = daemon,
                Err(error) => return error,
            }
        }
    }

    pub(super) async fn stop(&mut self, patience: Duration) {
        self.daemon.request_stop();
        self.daemon.end(patience).await;
    }

    fn failure(&self) -> Error {
        let last = self.daemon.last_lines().pop().unwrap_or_default();
        Error::failure(format!(
            "{} exited: {last}; see {}",
            self.program,
            self.daemon.log.display()
        ))
    }
}

fn spawn(program: &str, dir: &Path) -> Result<Daemon, Error> {
    Daemon::start(DaemonSpec {
        name: program.to_owned(),
        program: own_program()?,
        arguments: vec![
            "private".into(),
            "daemon".into(),
            sibling(program)?.into(),
            dir.join("settings.toml").into(),
        ],
        log: dir.join("log"),
        pid_file: dir.join(PID_FILE),
    })
}

/// Adopts the orphans of the daemon in `dir`, which must be this process's only child, and collects
/// them when they exit. The tasks of a crashed agent then stay descendants of the step, where Slurm
/// finds them.
#[cfg(target_os = "linux")]
pub(super) async fn adopt_orphans(dir: &Path) -> ! {
    use nix::sys::wait::{Id, WaitPidFlag, waitid, waitpid};
    let _ = nix::sys::prctl::set_child_subreaper(true);
    let peek = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    loop {
        sleep(Duration::from_secs(1)).await;
        while let Some(pid) = waitid(Id::All, peek).ok().and_then(|status| status.pid()) {
            let daemon = std::fs::read_to_string(dir.join(PID_FILE)).unwrap_or_default();
            if daemon.trim() == pid.to_string() || waitpid(pid, None).is_err() {
                break;
            }
        }
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) async fn adopt_orphans(_: &Path) -> ! {
    std::future::pending().await
}

/// Replaces this process with a daemon that gets SIGTERM when its parent dies. Without cgroups,
/// Slurm loses track of orphans.
pub(super) fn become_daemon(program: &OsStr, file: &OsStr) -> Error {
    #[cfg(target_os = "linux")]
    if let Err(error) = nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGTERM) {
        return cannot("run", Path::new(program))(error);
    }
    let mut command = std::process::Command::new(program);
    // Variables that were meant for another site would override the settings.
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"TRAINYARD_"))
    {
        command.env_remove(name);
    }
    cannot("run", Path::new(program))(command.args(["run", "--config"]).arg(file).exec())
}

/// Starts the scheduler, and returns it with the addresses of its API and its dashboard. `dir`:
/// that of the claim.
pub(super) async fn start_scheduler(
    site: &SiteDir,
    dir: &Path,
    host: &str,
    port: Option<u16>,
) -> Result<(Supervised, [String; 2]), Error> {
    create_authority(site, dir).await?;
    let dir = dir.join("scheduler");
    issue(site, &["--member", "1"], &dir).await?;
    let mut tries = 0;
    loop {
        let ports = free_ports(port).map_err(|error| {
            Error::failure(format!("cannot listen on {host}: {error}; pass another `--port`, or omit it to use any free ports"))
        })?;
        let mut settings = scheduler_settings(site, host, ports);
        site.add_settings("scheduler.toml", &mut settings)?;
        let mut scheduler = Supervised::start(SCHEDULER, &dir, &settings)?;
        while timeout(Duration::from_millis(100), scheduler.daemon.ended())
            .await
            .is_err()
        {
            if scheduler.daemon.has_logged("trainyard-scheduler ready") {
                return Ok((scheduler, ports.map(|port| format!("{host}:{port}"))));
            }
        }
        // Another user may have taken a port meanwhile.
        tries += 1;
        if tries == TRIES {
            return Err(scheduler.failure());
        }
    }
}

async fn create_authority(site: &SiteDir, dir: &Path) -> Result<(), Error> {
    let authority = site.0.join("authority");
    if authority.exists() {
        return Ok(());
    }
    let draft = tempfile::tempdir_in(dir).map_err(cannot("write to", dir))?;
    let mut init = Command::new(sibling(SCHEDULER)?);
    output(
        init.args(["init", "--member", "1=localhost:1", "--out"])
            .arg(draft.path()),
    )
    .await?;
    std::fs::rename(draft.path().join("authority"), &authority)
        .map_err(cannot("create", &authority))
}

fn free_ports(first: Option<u16>) -> std::io::Result<[u16; 2]> {
    let api = TcpListener::bind(("0.0.0.0", first.unwrap_or(0)))?;
    let http = TcpListener::bind(("0.0.0.0", first.map_or(0, |port| port + 1)))?;
    Ok([api.local_addr()?.port(), http.local_addr()?.port()])
}

fn scheduler_settings(site: &SiteDir, host: &str, [api, http]: [u16; 2]) -> Table {
    let member = table([
        ("id", 1.into()),
        ("address", format!("{host}:{api}").into()),
    ]);
    let http = table([
        ("listen", format!("0.0.0.0:{http}").into()),
        ("tls", true.into()),
    ]);
    let lease = table([
        ("lease_ms", LEASE_MS.into()),
        ("heartbeat_ms", 1_000.into()),
    ]);
    table([
        ("member_id", 1.into()),
        ("members", vec![member].into()),
        ("listen", format!("0.0.0.0:{api}").into()),
        ("data_dir", path_value(&site.0.join("state"))),
        ("administrators", vec![user()].into()),
        // As for any new site.
        ("lease_witnesses", true.into()),
        ("max_token_lifetime", "365d".into()),
        ("user_queued_jobs", 100_000.into()),
        ("user_stored_mib", 128.into()),
        ("context_keep_days", 30.into()),
        ("log", "info".into()),
        ("http", http.into()),
        ("lease", lease.into()),
    ])
}
