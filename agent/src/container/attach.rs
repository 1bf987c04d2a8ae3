//! Mounts the directories of a job into its container, after podman or docker has started it.
//!
//! These runtimes are root, and would resolve the job's paths on the host, and the image's links in the directories that they had mounted
//! before. So they get no directory of the job. The job's user opens each one, and the descriptor is mounted. The image's own files are
//! remounted with `nodev`.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use nix::fcntl::{OFlag, ResolveFlag, openat};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, fstat};
use serde::{Deserialize, Serialize};

use super::running::Container;
use super::runtime::ContainerSpec;
use super::working_directory;
use crate::isolation::paths::attach::{Binds, Detached};
use crate::isolation::paths::{UserPath, beneath};
use crate::os::mountinfo::parse_table;
use crate::os::user::Credentials;
use crate::process::helper::{Failure, Request};

/// File systems that hold nothing of an image. The runtime puts the container's devices there.
const OF_THE_KERNEL: [&str; 8] = [
    "cgroup", "cgroup2", "devpts", "devtmpfs", "mqueue", "proc", "sysfs", "tmpfs",
];

/// For a helper process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AttachRequest {
    container: Container,
    user: Credentials,
    directories: Vec<UserPath>,
    replaceable: Option<UserPath>,
    hides_processes: bool,
    /// Source and target of the site's writable mounts, which the runtime has mounted read-only.
    writable: Vec<(PathBuf, UserPath)>,
}

impl AttachRequest {
    pub(crate) fn new(container: Container, wanted: &ContainerSpec, hides_processes: bool) -> Self {
        let writable = wanted.extras.mounts.iter().filter(|it| !it.read_only);
        let writable = writable.map(|it| (PathBuf::from(&it.source), UserPath::from(&it.target)));
        Self {
            writable: writable.collect(),
            container,
            user: wanted.user.clone(),
            directories: wanted.directories.clone(),
            replaceable: wanted.replaceable.clone(),
            hides_processes,
        }
    }

    fn attach(&self) -> io::Result<()> {
        let none = None::<&str>;
        let mut binds = Binds::open(&self.user, &self.directories)?;
        let mut writable = Vec::new();
        for (source, target) in self.writable.iter().filter(|(source, _)| source.is_dir()) {
            let tree = Detached::of(&File::open(source)?.into())?;
            writable.push((target.clone(), tree));
        }
        let host_proc = beneath::open_root("/proc".as_ref())?;
        self.container.namespaces()?.enter()?;
        // If the host saw these mounts, removing the container would remove the job's files.
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        if !self.user.is_root() {
            disable_devices(&host_proc)?;
        }
        let proc = fs::symlink_metadata("/proc")?;
        if self.hides_processes && proc.is_dir() && proc.dev() != fstat(&host_proc)?.st_dev {
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
            mount(
                none,
                "/proc",
                none,
                MsFlags::MS_REMOUNT | flags,
                Some("hidepid=2"),
            )?;
        }
        if let Some(directory) = &self.replaceable
            && working_directory::has_files(&self.user, directory)?
        {
            binds.remove(directory);
        }
        binds.prepend(writable);
        let root = beneath::open_root("/".as_ref())?;
        binds.attach("/", &root, ResolveFlag::RESOLVE_IN_ROOT)
    }
}

impl Request for AttachRequest {
    type Answer = ();
    const KIND: &'static str = "attach";

    fn what(&self) -> String {
        "mounting the job's directories in its container".to_owned()
    }

    fn perform(self) -> Result<(), Failure> {
        self.attach().map_err(|error| {
            Failure::new(format!(
                "cannot mount a job directory in the container: {error}"
            ))
        })
    }
}

/// An image may hold a device file of the host's disk, and tasks are not under the runtime's own rules for devices.
fn disable_devices(proc: &OwnedFd) -> io::Result<()> {
    let with_devices = || {
        let mut table = Vec::new();
        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC;
        File::from(openat(proc, "self/mountinfo", flags, Mode::empty())?)
            .read_to_end(&mut table)?;
        Ok::<_, io::Error>(mounts_with_devices(table))
    };
    let none = None::<&str>;
    for (target, flags) in with_devices()? {
        let flags = flags | MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_NODEV;
        // The check below counts, since the container's first process can move mount points meanwhile.
        let _ = mount(none, &target, none, flags, none);
    }
    match with_devices()?.first() {
        Some((target, _)) => {
            Err(UserPath::from(target).error(io::Error::other("cannot be remounted with nodev")))
        }
        None => Ok(()),
    }
}

/// The mounts that may hold files of the image and honour device files, each with the flags that a remount must keep.
fn mounts_with_devices(table: impl AsRef<[u8]>) -> Vec<(PathBuf, MsFlags)> {
    let kept = [
        ("ro", MsFlags::MS_RDONLY),
        ("nosuid", MsFlags::MS_NOSUID),
        ("noexec", MsFlags::MS_NOEXEC),
    ];
    let mounts = parse_table(table).into_iter().filter_map(|mount| {
        let flags = kept.iter().filter(|(name, _)| mount.has_option(name));
        let flags = flags.map(|(_, flag)| *flag).collect();
        let is_open = !mount.has_option("nodev") && !OF_THE_KERNEL.contains(&mount.kind.as_str());
        is_open.then_some((mount.target, flags))
    });
    mounts.collect()
}
