//! Builds and runs the mount commands of GlusterFS volumes, Lustre file systems and object stores,
//! in a helper process.
//!
//! They run as root, like a cluster's `mountCommand`, so that no job can read their credentials.
//! Only an operator can bind such storage, and no part of a binding becomes shell text. The mounts
//! never honour set-user-ID files or devices.

pub mod bucket;
pub(crate) mod cache;
mod daemon;
mod keys;
pub(crate) mod uploads;
mod user;

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::statfs::statfs;
use serde::{Deserialize, Serialize};
use trainyard_proto::v1::RemoteVolume;
use trainyard_shared::job::remote_storage::{Location, Service, without_options};
use trainyard_shared::text::escape;

use crate::layout::environment::Environment;
use crate::os::mountinfo;
use crate::os::user::Credentials;
use crate::process::program;

pub(crate) use daemon::Daemon;
pub(crate) use user::{MountUser, daemon_group};

/// How the message of an outage starts.
pub(super) const UNREACHABLE: &str = "cannot reach ";
/// The agent's variables that an object store's daemon gets, in upper or lower case.
const INHERITED: [&str; 5] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];
const PROBE_MAX: Duration = Duration::from_secs(12);
const MESSAGE_MAX: usize = 500;
const POLL: Duration = Duration::from_millis(10);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Why storage cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Waiting may help.
    Outage(String),
    /// Only another mount can help.
    Lasting(String),
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        Fault::Lasting(error.to_string())
    }
}

/// A remote volume for a helper.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mount {
    url: String,
    /// See `RemoteVolume`.
    binding: String,
    environment: Environment,
    user: MountUser,
    daemon: Daemon,
    /// How long to retry during an outage.
    patience: Duration,
}

impl Mount {
    /// `deadline`: that of the helper.
    pub(super) fn new(
        volume: &RemoteVolume,
        user: &MountUser,
        daemon: Daemon,
        deadline: Duration,
    ) -> Result<Self, String> {
        let location = Location::parse(&volume.url)
            .map_err(|_| "this agent does not understand the storage's URL; upgrade the agent")?;
        if location.needs_credentials() && volume.credentials.is_none() {
            return Err(format!(
                "the scheduler cannot decrypt the credentials of {}; give all schedulers the same secrets.pem, or bind the storage again",
                without_options(&volume.url)
            ));
        }
        let mut environment = program::environment();
        if let (Some(path), Ok(own)) = (environment.get_mut("PATH"), std::env::var("PATH")) {
            let own: Vec<&str> = own
                .split(':')
                .filter(|it| it.starts_with('/'))
                .chain([path.as_str()])
                .collect();
            *path = own.join(":");
        }
        if location.is_object_store() {
            let names = INHERITED
                .into_iter()
                .flat_map(|name| [name.to_owned(), name.to_lowercase()]);
            environment.extend(
                names.filter_map(|name| std::env::var(&name).ok().map(|value| (name, value))),
            );
            environment.extend(keys::environment(
                &volume.credentials.clone().unwrap_or_default(),
            ));
        }
        Ok(Self {
            url: volume.url.clone(),
            binding: volume.binding.clone(),
            environment,
            user: user.clone(),
            daemon,
            patience: if user.is_for_requests {
                Duration::ZERO
            } else {
                deadline / 3
            },
        })
    }

    /// Mounts the volume, unless its mount still works. `clear` leaves an empty mount point.
    pub(super) fn run(
        &self,
        target: &Path,
        clear: impl Fn() -> Result<(), String>,
    ) -> Result<(), String> {
        let (location, started) = (Location::parse(&self.url)?, Instant::now());
        let name = without_options(&self.url);
        loop {
            match self.try_once(&location, target, &clear) {
                Ok(()) => return Ok(()),
                Err(Fault::Outage(_)) if started.elapsed() < self.patience => sleep(RETRY_PAUSE),
                Err(Fault::Outage(why)) => {
                    return Err(format!(
                        "{UNREACHABLE}{name} ({why}); check its server and the network"
                    ));
                }
                Err(Fault::Lasting(why)) => return Err(format!("cannot mount {name}: {why}")),
            }
        }
    }

    fn try_once(
        &self,
        location: &Location,
        target: &Path,
        clear: &impl Fn() -> Result<(), String>,
    ) -> Result<(), Fault> {
        if mountinfo::find(target)?.is_some() && self.is_usable(location)? {
            return Ok(());
        }
        self.check_host(location.service)?;
        if location.is_object_store() {
            probe(&self.url, location, &self.environment)?;
        }
        self.daemon.kill();
        clear().map_err(Fault::Lasting)?;
        let mut command = match location.service {
            Service::Lustre => return mount_lustre(location, target),
            Service::Gluster => gluster(location, target),
            Service::S3 | Service::Azure => {
                bucket::command(&self.url, &self.binding, &self.user, &self.daemon, target)?
            }
        };
        self.user.confine(command.envs(&self.environment))?;
        let mut child = self.daemon.start(&self.url, command)?;
        while child.try_wait()?.is_none() && mountinfo::find(target)?.is_none() {
            sleep(POLL);
        }
        // Gluster mounts before it has reached a server.
        if statfs(target).is_ok()
            && mountinfo::find(target)?.is_some()
            && child.try_wait()?.is_none()
        {
            return Ok(());
        }
        let _ = child.kill();
        child.wait()?;
        clear().map_err(Fault::Lasting)?;
        Err(match location.service {
            Service::Gluster => gluster_fault(&self.daemon.log()),
            _ => Fault::Lasting(last_line(&self.daemon.log())),
        })
    }

    /// Whether the agent's existing mount can stay.
    fn is_usable(&self, location: &Location) -> Result<bool, Fault> {
        let mounted = self.daemon.url();
        match check(&self.daemon) {
            Err(Fault::Lasting(_)) => Ok(false),
            _ if mounted.map_or(location.service != Service::Lustre, |url| url != self.url) => Err(Fault::Lasting(
                "the node still has the storage of an earlier binding mounted; resize the cluster to 0 nodes and back".to_owned(),
            )),
            Err(outage) => Err(outage),
            Ok(()) => Ok(!self.daemon.files().has_failed()),
        }
    }

    fn check_host(&self, service: Service) -> Result<(), Fault> {
        let (programs, remedy): (&[&str], _) = match service {
            Service::Gluster => (
                &["glusterfs"],
                "install the package glusterfs-client (Debian, Ubuntu) or glusterfs-fuse (Fedora, RHEL)",
            ),
            Service::Lustre => (
                &["mount.lustre"],
                "install the Lustre client and its kernel modules",
            ),
            // Root mounts without a program.
            Service::S3 | Service::Azure if Credentials::own().is_root() => (&[], ""),
            Service::S3 | Service::Azure => (&["fusermount3"], "install the package fuse3"),
        };
        let path = self.environment.get("PATH").map_or("", String::as_str);
        let is_installed =
            |name: &str| path.split(':').any(|it| Path::new(it).join(name).is_file());
        let refuse = |why: String| Err(Fault::Lasting(why));
        if let Some(missing) = programs.iter().find(|name| !is_installed(name)) {
            return refuse(format!("{missing} is missing on this node; {remedy}"));
        }
        if service != Service::Lustre && !Path::new("/dev/fuse").exists() {
            return refuse("/dev/fuse is missing on this node; run `modprobe fuse`".to_owned());
        }
        if !matches!(service, Service::S3 | Service::Azure) && !Credentials::own().is_root() {
            return refuse("only root can mount it; run the agent as root, or bind an existing mount with hostPath".to_owned());
        }
        Ok(())
    }
}

/// Checks a daemon, if there is one, and its object store. The mount itself reveals no outage.
pub(crate) fn check(daemon: &Daemon) -> Result<(), Fault> {
    let url = daemon.url().unwrap_or_default();
    let Ok(location) = Location::parse(&url) else {
        return Ok(());
    };
    if daemon.pid().is_none() {
        return Err(Fault::Lasting("its FUSE daemon has exited".to_owned()));
    }
    match daemon.environment() {
        Some(environment) if location.is_object_store() => probe(&url, &location, &environment),
        _ => Ok(()),
    }
}

fn probe(url: &str, location: &Location, environment: &Environment) -> Result<(), Fault> {
    // A node that cannot start a process proves nothing about a working mount.
    let ran = run(bucket::probe_command(url).envs(environment), PROBE_MAX);
    let (code, output) = ran.map_err(|error| Fault::Outage(error.to_string()))?;
    let message = last_line(&output);
    match code.and_then(|code| u8::try_from(code).ok()) {
        Some(0) => Ok(()),
        Some(bucket::NO_BUCKET_STATUS) => Err(Fault::Lasting(format!(
            "the store has no bucket or container {}; create it, or correct the binding",
            location.name
        ))),
        None => Err(Fault::Outage("no response".to_owned())),
        Some(bucket::UNREACHABLE_STATUS) => Err(Fault::Outage(message)),
        _ => Err(Fault::Lasting(format!(
            "access failed ({message}); check the credentials and the URL, and bind the storage again"
        ))),
    }
}

fn last_line(log: &str) -> String {
    escape::bounded(log.lines().next_back().unwrap_or_default(), MESSAGE_MAX)
}

fn gluster(location: &Location, target: &Path) -> Command {
    let mut command = Command::new("glusterfs");
    command.args([
        "--no-daemon",
        "--log-file=-",
        "--log-level=ERROR",
        "--acl",
        "--fuse-mountopts=nosuid,nodev",
        // Otherwise `close` succeeds before the servers have the data.
        "--xlator-option=*-write-behind.flush-behind=off",
    ]);
    let servers = location.host.split(',');
    command.args(servers.map(|server| format!("--volfile-server={server}")));
    command.arg(format!("--volfile-id={}", location.name));
    if !location.directory.is_empty() {
        command.arg(format!("--subdir-mount={}", location.directory));
    }
    command.args(location.options.read_only.then_some("--read-only"));
    command.arg(target);
    command
}

fn gluster_fault(log: &str) -> Fault {
    let causes = [
        (
            "failed to fetch volume file",
            "the server has no such volume; check `gluster volume list`",
        ),
        (
            "subdirectory for mount",
            "the volume has no such directory; create it, or correct the binding",
        ),
        (
            "uthentication failed",
            "the server does not admit this node; check the volume's auth.allow",
        ),
        (
            "/dev/fuse",
            "glusterfs cannot open /dev/fuse; give the agent access to it",
        ),
    ];
    match causes.iter().find(|(sign, _)| log.contains(sign)) {
        Some((_, cause)) => Fault::Lasting((*cause).to_owned()),
        None => Fault::Outage("no server responds, or the volume is stopped".to_owned()),
    }
}

/// The arguments of `mount`, as in mount.lustre(8).
fn lustre_arguments(location: &Location) -> [String; 5] {
    let access = if location.options.read_only {
        "ro"
    } else {
        "rw"
    };
    let options = format!("{access},nosuid,nodev,flock");
    let device = format!("{}:/{}{}", location.host, location.name, location.directory);
    ["-t", "lustre", "-o", &options, &device].map(str::to_owned)
}

fn mount_lustre(location: &Location, target: &Path) -> Result<(), Fault> {
    let mut command = Command::new("mount");
    let (code, output) = run(
        command.args(lustre_arguments(location)).arg(target),
        Duration::MAX,
    )?;
    let message = output.split_whitespace().collect::<Vec<_>>().join(" ");
    let signs = ["Input/output error", "timed out", "transport endpoint"];
    match code {
        Some(0) if mountinfo::find(target)?.is_some() => Ok(()),
        _ if signs.iter().any(|sign| message.contains(sign)) => Err(Fault::Outage(message)),
        _ => Err(Fault::Lasting(format!("mount.lustre failed: {message}"))),
    }
}

/// Returns the exit status and the start of the output. A program that exceeds `limit` is killed,
/// and has no status.
fn run(command: &mut Command, limit: Duration) -> io::Result<(Option<i32>, String)> {
    let mut output = File::from(memfd_create(c"output", MFdFlags::MFD_CLOEXEC)?);
    command
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output.try_clone()?);
    let (mut child, started) = (command.spawn()?, Instant::now());
    while child.try_wait()?.is_none() && started.elapsed() < limit {
        sleep(POLL);
    }
    let _ = child.kill();
    let (code, mut bytes) = (child.wait()?.code(), Vec::new());
    output.rewind()?;
    output.take(8192).read_to_end(&mut bytes)?;
    Ok((code, String::from_utf8_lossy(&bytes).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lustre_gets_its_failover_nodes_and_subdirectory() {
        let location = Location::parse("lustre://a@o2ib,a@tcp:b@o2ib/fs/lab?readOnly").unwrap();
        assert_eq!(
            lustre_arguments(&location).join(" "),
            "-t lustre -o ro,nosuid,nodev,flock a@o2ib,a@tcp:b@o2ib:/fs/lab"
        );
    }

    #[test]
    fn a_missing_program_is_named_with_the_remedy() {
        let empty = tempfile::tempdir().unwrap();
        for (url, program) in [
            ("gluster://h/v", "glusterfs"),
            ("lustre://h@tcp/f", "mount.lustre"),
        ] {
            let mount = Mount {
                url: url.to_owned(),
                binding: String::new(),
                environment: [("PATH".to_owned(), empty.path().display().to_string())].into(),
                user: MountUser::new(&Credentials::own()),
                daemon: Daemon::new(empty.path(), empty.path()),
                patience: Duration::ZERO,
            };
            let Err(Fault::Lasting(message)) =
                mount.check_host(Location::parse(url).unwrap().service)
            else {
                panic!("{url} was accepted");
            };
            assert!(message.starts_with(&format!("{program} is missing on this node; install")));
        }
    }
}
