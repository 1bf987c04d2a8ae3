//! The daemon of an object store's mount: [`trainyard_bucket`] with rclone as its child.
//!
//! Like a task, a job's daemon exits when the node's lease expires, even if the agent is down. A
//! late upload could otherwise replace a file of the job's next attempt.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode};
use std::thread::sleep;
use std::time::Duration;

use nix::sys::prctl;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use trainyard_bucket::{Rclone, SERVER_ARGUMENTS, Settings};
use trainyard_shared::job::remote_storage::{Location, Service};

use super::daemon::{Daemon, LEASE_EXPIRED};
use super::rclone;
use super::user::MountUser;
use crate::os::user::Credentials;
use crate::process::shim::lease::Lease;

/// The first argument of the daemon.
pub const SUBCOMMAND: &str = "bucket";
const DEFAULT_CACHE_BYTES: u64 = 10 << 30;
const DEFAULT_REFRESH_SECONDS: u32 = 10;
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

/// The second argument. The credentials are in the environment.
#[derive(Debug, Serialize, Deserialize)]
struct Arguments {
    settings: Settings,
    remote: String,
    /// On S3 a file's own time costs one request, so jobs see the time of its upload.
    shows_upload_times: bool,
    lease_file: Option<PathBuf>,
}

pub(super) fn command(
    location: &Location,
    user: &MountUser,
    daemon: &Daemon,
    target: &Path,
) -> io::Result<Command> {
    let options = &location.options;
    let seconds = options.refresh_seconds.unwrap_or(DEFAULT_REFRESH_SECONDS);
    let refresh = Duration::from_secs(seconds.into());
    let mut settings = Settings {
        target: target.to_owned(),
        directory: daemon.directory.clone(),
        owner: (user.credentials.uid, user.credentials.gid),
        allow_other: Credentials::own().is_root(),
        // Objects have no permissions, and scripts must run.
        file_mode: 0o700,
        read_only: options.read_only,
        stores_times: false,
        cache_bytes: options.cache_bytes.unwrap_or(DEFAULT_CACHE_BYTES),
        refresh_old: refresh,
        own_directory: user.job_uid.clone(),
        refresh_recent: if options.read_only {
            refresh
        } else {
            Duration::ZERO
        },
    };
    if user.is_for_requests {
        settings = Settings {
            file_mode: 0o600,
            stores_times: true,
            cache_bytes: 0,
            refresh_old: Duration::from_secs(1),
            refresh_recent: Duration::ZERO,
            ..settings
        };
    }
    let arguments = Arguments {
        settings,
        remote: rclone::path(location),
        shows_upload_times: location.service == Service::S3 && !user.is_for_requests,
        lease_file: user.lease_file.clone(),
    };
    // An upgrade may have replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("trainyard-mount").env_clear();
    command
        .arg(SUBCOMMAND)
        .arg(serde_json::to_string(&arguments)?);
    Ok(command)
}

/// Serves the mount until it is unmounted.
#[must_use]
pub fn main() -> ExitCode {
    let Err(error) = serve() else {
        return ExitCode::SUCCESS;
    };
    eprintln!("{error}");
    ExitCode::FAILURE
}

fn serve() -> io::Result<()> {
    let arguments: Arguments = serde_json::from_str(&std::env::args().nth(2).unwrap_or_default())?;
    let lease = arguments
        .lease_file
        .as_deref()
        .map(Lease::open)
        .transpose()?;
    prctl::set_name(c"trainyard-mount")?;
    std::env::set_current_dir(&arguments.settings.directory)?;
    let mut server = start_rclone(arguments.shows_upload_times)?;
    while !Rclone::is_listening() && server.try_wait()?.is_none() {
        sleep(Duration::from_millis(5));
    }
    let store = Rclone {
        remote: arguments.remote,
        lists_times: !arguments.settings.stores_times,
    };
    let serve = move || trainyard_bucket::serve(arguments.settings, store);
    let mount = std::thread::Builder::new().spawn(serve)?;
    while !mount.is_finished() {
        if lease.as_ref().is_some_and(Lease::has_passed) {
            return std::fs::write(LEASE_EXPIRED, "");
        }
        if let Some(status) = server.try_wait()? {
            return Err(io::Error::other(format!("rclone has exited ({status})")));
        }
        sleep(WATCH_INTERVAL);
    }
    mount.join().unwrap_or(Ok(()))
}

#[allow(unsafe_code)]
fn start_rclone(shows_upload_times: bool) -> io::Result<Child> {
    let mut command = Command::new("rclone");
    command.args(SERVER_ARGUMENTS);
    command.args(shows_upload_times.then_some("--use-server-modtime"));
    // SAFETY: `prctl` is async-signal-safe.
    unsafe { command.pre_exec(|| Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)) };
    command.spawn()
}
