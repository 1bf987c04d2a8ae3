//! Runs `mount`, `umount` and mount commands in a helper process, where they may hang.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::statfs::statfs;

use super::record::MountOrigin;
use super::requests::{MountRequest, Source, UnmountRequest, Unmounted, command_line};
use crate::isolation::paths::beneath;
use crate::os::mountinfo::{self, MountEntry, table};
use crate::os::user::Credentials;
use crate::process::helper::Failure;

/// Most bytes of a program's words that an error repeats.
pub(super) const OUTPUT_MAX_BYTES: u64 = 4096;
/// Tries of an ordinary unmount while the kernel still lets the last files go.
const UNMOUNT_TRIES: u32 = 5;
/// Time between them.
const UNMOUNT_PAUSE: Duration = Duration::from_millis(50);
/// Longest that a server may take to say whether it knows a mount.
const STALE_MAX: Duration = Duration::from_secs(2);

/// Mounts a volume, also in the place of a mount of the agent's own that is stale.
pub(super) fn mount(request: &MountRequest) -> Result<(), Failure> {
    let target = &request.target;
    match &request.source {
        Source::HostPath(path) => link(path, target, request.replaces),
        Source::Nfs {
            file_server,
            device,
            options,
            subdirectory,
        } => {
            if let Some(mounted) = find(target)? {
                // A link in the export gives the agent's own mount of a subdirectory another name.
                if !(request.source.is(&mounted)
                    || request.replaces
                        && subdirectory
                            .as_ref()
                            .is_some_and(|below| mounted.device.starts_with(&below.export)))
                {
                    return Err(occupied(target, &mounted));
                }
                if !request.replaces || !is_stale(target) {
                    return Ok(());
                }
                unmount_one(target, true)?;
            }
            if let Some(missing) = missing_nfs_helper() {
                return Err(Failure::new(missing));
            }
            make_mount_point(target, request.replaces)?;
            let mount = |device: &str| {
                let mut command = Command::new("mount");
                command
                    .args(["-t", "nfs", "-o", options, device])
                    .arg(target);
                run(command)
            };
            let mounted = match subdirectory {
                Some(below) => below.mount(target, || mount(&below.export)),
                None => mount(device),
            };
            mounted.map_err(|failure| Failure {
                message: format!(
                    "cannot mount {device} of file server {file_server}: {}",
                    failure.message
                ),
                output: failure.output,
            })
        }
        Source::Remote(remote) => {
            let clear = || {
                if find(target)?.is_some() {
                    unmount_one(target, true)?;
                }
                make_mount_point(target, request.replaces)
            };
            let mounted = remote.run(target, || clear().map_err(|failure| failure.message));
            mounted.map_err(Failure::new)
        }
        Source::Command { command, user } => {
            if find(target)?.is_some() {
                return Ok(());
            }
            make_mount_point(target, request.replaces)?;
            let own = Credentials::own();
            if own.is_root() && !user.is_root() {
                std::os::unix::fs::chown(target, Some(user.uid), Some(user.gid))
                    .map_err(|error| at(target, &error))?;
            }
            let Some(command) = command else {
                return Ok(());
            };
            run_command_line(command, target, user)?;
            check_mounted(target)
        }
    }
}

/// After a mount command has succeeded.
pub(super) fn check_mounted(target: &Path) -> Result<(), Failure> {
    match find(target)? {
        Some(_) => Ok(()),
        None => Err(Failure::new(format!(
            "mountCommand exited with status 0, but nothing is mounted at the mount point: {}",
            target.display()
        ))),
    }
}

/// Whether the server no longer knows the mount's handle, as after its export was recreated. Such a
/// mount never recovers. A server that does not respond proves nothing.
fn is_stale(target: &Path) -> bool {
    let (tell, told) = mpsc::channel();
    let target = target.to_owned();
    std::thread::spawn(move || tell.send(statfs(&target).err() == Some(Errno::ESTALE)));
    told.recv_timeout(STALE_MAX).unwrap_or(false)
}

fn run_command_line(command: &str, target: &Path, user: &Credentials) -> Result<(), Failure> {
    let words = command_line(command, target);
    let mut bash = Command::new(&words[0]);
    bash.args(&words[1..]);
    drop_in_child(&mut bash, user.clone());
    run(bash).map_err(|failure| command_failed(failure, user))
}

pub(super) fn command_failed(failure: Failure, user: &Credentials) -> Failure {
    let hint = if user.is_root() {
        ""
    } else {
        " (it ran as the job's user; the workspace does not allow root)"
    };
    Failure {
        message: format!("mountCommand failed: {}{hint}", failure.message),
        output: failure.output,
    }
}

#[allow(unsafe_code)] // `pre_exec` of a process with one thread that forks and does nothing else.
fn drop_in_child(command: &mut Command, user: Credentials) {
    // SAFETY: the helper has one thread, so that no lock is held while it forks.
    unsafe {
        command.pre_exec(move || user.assume().map_err(io::Error::from));
    }
}

/// A host path appears as a symbolic link. `replaces`: one that is there was made by the agent.
pub(super) fn link(path: &Path, target: &Path, replaces: bool) -> Result<(), Failure> {
    if !path.is_absolute() {
        return Err(Failure::new(format!(
            "the host path {} is not absolute",
            path.display()
        )));
    }
    let metadata = std::fs::metadata(path).map_err(|error| {
        Failure::new(format!(
            "the host path {} cannot be used on this node: {error}",
            path.display()
        ))
    })?;
    if !metadata.is_dir() {
        return Err(Failure::new(format!(
            "the host path {} is not a directory",
            path.display()
        )));
    }
    if let Some(mounted) = find(target)? {
        return Err(occupied(target, &mounted));
    }
    match std::fs::read_link(target) {
        Ok(old) if old == path => return Ok(()),
        Ok(old) if !replaces => return Err(foreign_link(target, &old)),
        Ok(_) => std::fs::remove_file(target).map_err(|error| at(target, &error))?,
        Err(_) if target.is_dir() => {
            // Only an empty one goes, as an earlier mount leaves it.
            std::fs::remove_dir(target).map_err(|error| at(target, &error))?
        }
        Err(_) => {}
    }
    if let Some(parent) = target.parent() {
        std::fs::create_dir_all(parent).map_err(|error| at(parent, &error))?;
    }
    std::os::unix::fs::symlink(path, target).map_err(|error| at(target, &error))
}

fn make_mount_point(target: &Path, replaces: bool) -> Result<(), Failure> {
    if let Ok(old) = std::fs::read_link(target) {
        if !replaces {
            return Err(foreign_link(target, &old));
        }
        std::fs::remove_file(target).map_err(|error| at(target, &error))?;
    }
    std::fs::create_dir_all(target).map_err(|error| at(target, &error))
}

/// Takes a volume away.
pub(super) fn unmount(request: &UnmountRequest) -> Result<Unmounted, Failure> {
    let target = &request.target;
    match &request.made {
        MountOrigin::Found => Ok(Unmounted::Absent),
        MountOrigin::Link if target.is_symlink() => {
            std::fs::remove_file(target).map_err(|error| at(target, &error))?;
            Ok(Unmounted::Clean)
        }
        MountOrigin::Link => Ok(Unmounted::Absent),
        MountOrigin::Directory => {
            remove_mount_point(target);
            Ok(Unmounted::Absent)
        }
        MountOrigin::Mount(_) => {
            let mounted = at_or_below(target)?;
            let is_own = |mount: &&MountEntry| {
                let by_user = request.user.is_some() && mount.user == request.user;
                request.made.includes(mount) || (by_user && mount.target != *target)
            };
            if let Some(other) = mounted.iter().find(|mount| !is_own(mount)) {
                return Ok(Unmounted::Kept(other.target.clone()));
            }
            let mut outcome = Unmounted::Absent;
            for mount in &mounted {
                let this = unmount_one(&mount.target, request.lazy)?;
                if outcome != Unmounted::Lazy {
                    outcome = this;
                }
            }
            remove_mount_point(target);
            Ok(outcome)
        }
    }
}

/// Removes only an empty mount point: files in it were written while nothing was mounted, and are
/// not the agent's. The kernel also refuses one that is in use.
fn remove_mount_point(target: &Path) {
    let _ = std::fs::remove_dir(target);
}

/// What is mounted at a directory and below, deepest first.
fn at_or_below(target: &Path) -> Result<Vec<MountEntry>, Failure> {
    let table = table().map_err(|error| Failure::new(error.to_string()))?;
    let mounts = table.into_iter().rev();
    Ok(mounts
        .filter(|mount| mount.target.starts_with(target))
        .collect())
}

/// Unmounts what a user mounted below a directory of his job: FUSE, whose program ended with the
/// job. In the helper.
pub(crate) fn unmount_of_user(directory: &Path, user: u32) -> Result<(), Failure> {
    let mut kept: Vec<PathBuf> = Vec::new();
    for mount in at_or_below(directory)? {
        let holds_others = kept.iter().any(|other| other.starts_with(&mount.target));
        if mount.user == Some(user) && mount.target != directory && !holds_others {
            unmount_one(&mount.target, true)?;
        } else {
            kept.push(mount.target);
        }
    }
    Ok(())
}

/// Never by force: that would end what others write to the same file server. A mount in use goes
/// from the tree, and the kernel ends it with its last user.
fn unmount_one(target: &Path, lazy: bool) -> Result<Unmounted, Failure> {
    // A user may have replaced a directory above the mount point with a link to another mount since
    // the table was read.
    let (parent, name) = (
        target.parent().unwrap_or(target),
        target.file_name().unwrap_or_default(),
    );
    let parent = beneath::open_root("/".as_ref()).and_then(|root| {
        beneath::open_without_links(
            &root,
            &Path::new(".").join(parent.strip_prefix("/").unwrap_or(parent)),
        )
    });
    let pinned = match &parent {
        Ok(parent) => Path::new("/proc/self/fd")
            .join(parent.as_raw_fd().to_string())
            .join(name),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Unmounted::Clean),
        Err(error) => return Err(at(target, error)),
    };
    if !lazy {
        for attempt in 1..=UNMOUNT_TRIES {
            match umount2(&pinned, MntFlags::UMOUNT_NOFOLLOW) {
                Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => {
                    return Ok(Unmounted::Clean);
                }
                Err(nix::Error::EPERM) => return unmount_by_program(target),
                Err(nix::Error::EBUSY) if attempt < UNMOUNT_TRIES => {
                    std::thread::sleep(UNMOUNT_PAUSE)
                }
                Err(_) => break,
            }
        }
        // The mount is busy. If its server is not responding, this call hangs too, which the agent
        // notices.
        let _ = statfs(&pinned);
    }
    match umount2(&pinned, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
        Ok(()) => Ok(Unmounted::Lazy),
        Err(nix::Error::EPERM) => unmount_by_program(target),
        Err(error) => Err(Failure::new(format!(
            "cannot unmount {}: {error}",
            target.display()
        ))),
    }
}

/// An agent without privileges: `umount` or `fusermount3` may have some.
fn unmount_by_program(target: &Path) -> Result<Unmounted, Failure> {
    let mut command = Command::new("umount");
    command.arg(target);
    let first = run(command);
    if first.is_ok() {
        return Ok(Unmounted::Clean);
    }
    let mut command = Command::new("fusermount3");
    command.arg("-u").arg(target);
    run(command).or(first).map(|()| Unmounted::Clean)
}

/// Runs a program and keeps its words. They go to memory and not to a pipe, which a daemon that it
/// starts would hold.
fn run(mut command: Command) -> Result<(), Failure> {
    let name = command.get_program().to_string_lossy().into_owned();
    let failed = |error: io::Error| Failure::new(format!("cannot run {name}: {error}"));
    let words =
        memfd_create(c"output", MFdFlags::MFD_CLOEXEC).map_err(|error| failed(error.into()))?;
    let mut words = File::from(words);
    let status = command
        .stdin(Stdio::null())
        .stdout(words.try_clone().map_err(failed)?)
        .stderr(words.try_clone().map_err(failed)?)
        .status()
        .map_err(failed)?;
    if status.success() {
        return Ok(());
    }
    let mut output = Vec::new();
    words
        .rewind()
        .and_then(|()| words.take(OUTPUT_MAX_BYTES).read_to_end(&mut output))
        .map_err(failed)?;
    let output = String::from_utf8_lossy(&output).trim().to_owned();
    let message = if output.is_empty() {
        format!("{name}: {status}")
    } else {
        format!("{name}: {output} ({status})")
    };
    Err(Failure { message, output })
}

/// The problem and its remedy if this host lacks `mount.nfs`.
pub(crate) fn missing_nfs_helper() -> Option<&'static str> {
    let directories = ["/sbin", "/usr/sbin", "/usr/local/sbin", "/bin", "/usr/bin"];
    let has_helper = |directory| Path::new(directory).join("mount.nfs").exists();
    (!directories.into_iter().any(has_helper)).then_some(
        "this host cannot mount NFS: mount.nfs is missing; install the package nfs-common (Debian, Ubuntu) or \
         nfs-utils (Fedora, RHEL, SUSE)",
    )
}

fn at(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("{}: {error}", path.display()))
}

fn foreign_link(target: &Path, to: &Path) -> Failure {
    Failure::new(format!(
        "{} is in use: it is a link to {} that the agent did not create; remove it",
        target.display(),
        to.display()
    ))
}

pub(super) fn occupied(target: &Path, mounted: &MountEntry) -> Failure {
    Failure::new(format!(
        "{} is in use: {} ({}) is mounted there; unmount it with `umount {}`",
        target.display(),
        mounted.device,
        mounted.kind,
        target.display()
    ))
}

/// The topmost mount at a directory.
pub(super) fn find(target: &Path) -> Result<Option<MountEntry>, Failure> {
    mountinfo::find(target).map_err(|error| Failure::new(error.to_string()))
}
