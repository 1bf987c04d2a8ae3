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
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rustix::net::sockopt::set_socket_linger;
use serde::{Deserialize, Serialize};
use trainyard_bucket::{Client, Error, Settings};
use trainyard_shared::job::remote_storage::Location;

use super::daemon::{Daemon, LEASE_EXPIRED, hash};
use super::user::MountUser;
use super::{cache, keys};
use crate::os::user::Credentials;
use crate::process::shim::lease::Lease;

/// The first argument of the daemon.
pub const SUBCOMMAND: &str = "bucket";
const DEFAULT_CACHE_BYTES: u64 = 10 << 30;
/// Enough to read ahead of a download.
const REQUEST_CACHE_BYTES: u64 = 128 << 20;
/// The second argument of the process that checks a store. The URL follows.
const PROBE: &str = "probe";
/// That of the process that aborts abandoned uploads. The URL and [`Arguments::uploads`] follow.
const ABORT: &str = "abort";
/// Their exit statuses.
pub(super) const UNREACHABLE_STATUS: u8 = 2;
pub(super) const NO_BUCKET_STATUS: u8 = 3;
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

/// The second argument. The credentials are in the environment.
#[derive(Debug, Serialize, Deserialize)]
struct Arguments {
    settings: Settings,
    url: String,
    /// The directory in which the node records its unfinished uploads.
    uploads: PathBuf,
    lease_file: Option<PathBuf>,
}

pub(super) fn command(
    url: &str,
    binding: &str,
    user: &MountUser,
    daemon: &Daemon,
    target: &Path,
) -> io::Result<Command> {
    let location = Location::parse(url).map_err(io::Error::other)?;
    let options = &location.options;
    let refresh = user.refresh_seconds.or(options.refresh_seconds);
    let mut settings = Settings {
        target: target.to_owned(),
        directory: daemon.directory.clone(),
        owner: (user.credentials.uid, user.credentials.gid),
        allow_other: Credentials::own().is_root(),
        // Objects have no permissions, and scripts must run.
        file_mode: 0o700,
        read_only: options.read_only,
        is_for_requests: false,
        cache: cache::directory(daemon.root()),
        cache_scope: binding.to_owned(),
        cache_bytes: options.cache_bytes.unwrap_or(DEFAULT_CACHE_BYTES),
        refresh: Duration::from_secs(refresh.unwrap_or(0).into()),
        own_directories: user.own_directories.clone(),
    };
    if user.is_for_requests {
        settings = Settings {
            file_mode: 0o600,
            is_for_requests: true,
            // A download must not evict the jobs' data sets.
            cache: daemon.directory.join("cache"),
            cache_bytes: settings.cache_bytes.min(REQUEST_CACHE_BYTES),
            // One listing serves for the attributes of all its files. An `open` still asks.
            refresh: Duration::from_secs(1),
            ..settings
        };
    }
    let arguments = Arguments {
        settings,
        url: url.to_owned(),
        uploads: uploads_directory(daemon, &location),
        lease_file: user.lease_file.clone(),
    };
    Ok(own_program(&[&serde_json::to_string(&arguments)?]))
}

/// Checks the server, the keys and the bucket. It needs the environment of the daemon.
pub(super) fn probe_command(url: &str) -> Command {
    own_program(&[PROBE, url])
}

/// Aborts the uploads that this node has abandoned. It needs the environment of the daemon.
pub(super) fn abort_command(url: &str, uploads: &Path) -> Command {
    let mut command = own_program(&[ABORT, url]);
    command.arg(uploads);
    command
}

/// Where objects are, whatever the other options say.
fn place(location: &Location) -> String {
    let Location {
        host,
        name,
        directory,
        ..
    } = location;
    format!("{:?} {host}/{name}{directory}", location.options.endpoint)
}

pub(super) fn uploads_directory(daemon: &Daemon, location: &Location) -> PathBuf {
    daemon
        .root()
        .join("uploads")
        .join(hash(place(location).as_bytes()))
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
    let store = || {
        let location = Location::parse(&argument(3)).map_err(io::Error::other);
        let store = location.and_then(|it| connect(it, false, argument(4).into()));
        store.map_err(Error::Local)
    };
    let result = match argument(2).as_str() {
        PROBE => store().and_then(|store| store.check()),
        ABORT => store().and_then(|store| store.clean_up()),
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

fn connect(location: Location, reads_times: bool, uploads: PathBuf) -> io::Result<Client> {
    let address = keys::address(location, |name| std::env::var(name).ok());
    Client::new(address, reads_times, uploads)
}

fn serve(arguments: &str) -> io::Result<()> {
    let mut arguments: Arguments = serde_json::from_str(arguments)?;
    let lease = arguments
        .lease_file
        .as_deref()
        .map(Lease::open)
        .transpose()?;
    // Each download has three descriptors, and a job may read with hundreds of threads.
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    prctl::set_name(c"trainyard-mount")?;
    std::env::set_current_dir(&arguments.settings.directory)?;
    let location = Location::parse(&arguments.url).map_err(io::Error::other)?;
    // A binding can get another URL, or keys that may read less.
    let keys = keys::NAMES.map(std::env::var_os);
    arguments.settings.cache_scope += &format!(" {} {keys:?}", place(&location));
    // On S3 a file's own time costs one request, so jobs see the time of its upload.
    let store = connect(
        location,
        arguments.settings.is_for_requests,
        arguments.uploads,
    )?;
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
