//! The daemon of an object store's mount, and the process that checks a store.
//!
//! Like a task, a job's daemon exits when the node's lease expires, even if the agent is down. A
//! late upload could otherwise replace a file of the job's next attempt.

use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::thread::sleep;
use std::time::Duration;

use nix::sys::prctl;
use rustix::net::sockopt::set_socket_linger;
use serde::{Deserialize, Serialize};
use trainyard_bucket::{Client, Error, Settings};
use trainyard_shared::job::remote_storage::Location;

use super::daemon::{Daemon, LEASE_EXPIRED};
use super::keys;
use super::user::MountUser;
use crate::os::user::Credentials;
use crate::process::shim::lease::Lease;

/// The first argument of the daemon.
pub const SUBCOMMAND: &str = "bucket";
const DEFAULT_CACHE_BYTES: u64 = 10 << 30;
const DEFAULT_REFRESH_SECONDS: u32 = 10;
const DEFAULT_DATA_SET_SECONDS: u32 = 3600;
/// Enough to read ahead of a download.
const REQUEST_CACHE_BYTES: u64 = 128 << 20;
/// The second argument of the process that checks a store. The URL follows.
const PROBE: &str = "probe";
/// Its exit statuses.
pub(super) const UNREACHABLE_STATUS: u8 = 2;
pub(super) const NO_BUCKET_STATUS: u8 = 3;
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

/// The second argument. The credentials are in the environment.
#[derive(Debug, Serialize, Deserialize)]
struct Arguments {
    settings: Settings,
    url: String,
    lease_file: Option<PathBuf>,
}

pub(super) fn command(
    url: &str,
    location: &Location,
    user: &MountUser,
    daemon: &Daemon,
    target: &Path,
) -> io::Result<Command> {
    let options = &location.options;
    let seconds = |default| Duration::from_secs(options.refresh_seconds.unwrap_or(default).into());
    let refresh = seconds(DEFAULT_REFRESH_SECONDS);
    let mut settings = Settings {
        target: target.to_owned(),
        directory: daemon.directory.clone(),
        owner: (user.credentials.uid, user.credentials.gid),
        allow_other: Credentials::own().is_root(),
        // Objects have no permissions, and scripts must run.
        file_mode: 0o700,
        read_only: options.read_only,
        is_for_requests: false,
        cache_bytes: options.cache_bytes.unwrap_or(DEFAULT_CACHE_BYTES),
        refresh_old: refresh,
        refresh_data_set: seconds(DEFAULT_DATA_SET_SECONDS),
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
            is_for_requests: true,
            cache_bytes: settings.cache_bytes.min(REQUEST_CACHE_BYTES),
            refresh_old: Duration::from_secs(1),
            refresh_data_set: Duration::from_secs(1),
            refresh_recent: Duration::ZERO,
            ..settings
        };
    }
    let arguments = Arguments {
        settings,
        url: url.to_owned(),
        lease_file: user.lease_file.clone(),
    };
    Ok(own_program(&[&serde_json::to_string(&arguments)?]))
}

/// Checks the server, the keys and the bucket. It needs the environment of the daemon.
pub(super) fn probe_command(url: &str) -> Command {
    own_program(&[PROBE, url])
}

fn own_program(arguments: &[&str]) -> Command {
    // An upgrade may have replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("trainyard-mount").env_clear();
    command.arg(SUBCOMMAND).args(arguments);
    command
}

/// Serves the mount until it is unmounted, or checks a store.
pub fn main() -> ExitCode {
    let argument = |index| std::env::args().nth(index).unwrap_or_default();
    let result = match argument(2).as_str() {
        PROBE => connect(&argument(3), false)
            .map_err(Error::Local)
            .and_then(|store| store.check()),
        arguments => serve(arguments).map_err(Error::Local),
    };
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    eprintln!("{error}");
    match error {
        Error::Temporary(_) => UNREACHABLE_STATUS.into(),
        Error::NoBucket => NO_BUCKET_STATUS.into(),
        _ => ExitCode::FAILURE,
    }
}

fn connect(url: &str, reads_times: bool) -> io::Result<Client> {
    let location = Location::parse(url).map_err(io::Error::other)?;
    let address = keys::address(location, |name| std::env::var(name).ok());
    Client::new(address, reads_times)
}

fn serve(arguments: &str) -> io::Result<()> {
    let arguments: Arguments = serde_json::from_str(arguments)?;
    let lease = arguments
        .lease_file
        .as_deref()
        .map(Lease::open)
        .transpose()?;
    prctl::set_name(c"trainyard-mount")?;
    std::env::set_current_dir(&arguments.settings.directory)?;
    // On S3 a file's own time costs one request, so jobs see the time of its upload.
    let store = connect(&arguments.url, arguments.settings.is_for_requests)?;
    let serve = move || trainyard_bucket::serve(arguments.settings, store);
    let mount = std::thread::Builder::new().spawn(serve)?;
    while !mount.is_finished() {
        drop_unsent_data_at_exit();
        if lease.as_ref().is_some_and(Lease::has_passed) {
            return std::fs::write(LEASE_EXPIRED, "");
        }
        sleep(WATCH_INTERVAL);
    }
    mount.join().unwrap_or(Ok(()))
}

/// The kernel would otherwise deliver a request of the dead daemon when the network returns. The
/// HTTP client does not show its sockets, so this sets the option on every descriptor.
#[allow(unsafe_code)]
fn drop_unsent_data_at_exit() {
    let entries = std::fs::read_dir("/proc/self/fd")
        .into_iter()
        .flatten()
        .flatten();
    for number in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        // SAFETY: the option suits all sockets of this process, and the call fails for any other
        // descriptor, also for one that has been closed meanwhile.
        let descriptor = unsafe { BorrowedFd::borrow_raw(number) };
        let _ = set_socket_linger(descriptor, Some(Duration::ZERO));
    }
}
