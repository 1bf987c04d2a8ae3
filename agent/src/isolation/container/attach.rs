//! Mounts the directories of a job into its container, after podman or docker has started it.
//!
//! These runtimes are root, and would resolve the job's paths on the host, and the image's links in
//! the directories that they had mounted before. So they get no directory of the job. The job's
//! user opens each one, and the descriptor is mounted. The image's own files are remounted with
//! `nodev`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, ResolveFlag, openat};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, fstat};
use serde::{Deserialize, Serialize};

use crate::isolation::container::Container;
use crate::isolation::container::account::{self, Account};
use crate::isolation::container::ownership::give_volumes;
use crate::isolation::paths::attach::{Binds, Detached};
use crate::isolation::paths::targets::{self, Kind};
use crate::isolation::paths::{AsUser, UserPath, beneath};
use crate::isolation::sandbox::{Sandbox, View};
use crate::os::mountinfo::{self, MountEntry, parse_table};
use crate::os::user::Credentials;

/// File systems that hold nothing of an image. The runtime puts the container's devices there.
const OF_THE_KERNEL: [&str; 8] = [
    "cgroup", "cgroup2", "devpts", "devtmpfs", "mqueue", "proc", "sysfs", "tmpfs",
];

/// For a helper process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AttachRequest {
    pub(crate) container: Container,
    pub(crate) user: Credentials,
    pub(crate) account: Option<Account>,
    /// The directory of `~/.cache` on the host, which only root can reach, and its mount point.
    pub(crate) cache: Option<(PathBuf, UserPath)>,
    pub(crate) directories: Vec<UserPath>,
    pub(crate) replaceable: Option<UserPath>,
    pub(crate) views: Vec<View>,
    pub(crate) hides_processes: bool,
    /// Source and target of the site's writable mounts, which the runtime has mounted read-only.
    pub(crate) writable: Vec<(PathBuf, UserPath)>,
    /// Sources of all the site's mounts.
    pub(crate) site_sources: Vec<PathBuf>,
}

impl AttachRequest {
    pub(crate) fn attach(&self) -> io::Result<()> {
        let none = None::<&str>;
        let sandbox = Sandbox {
            views: self.views.clone(),
            ..Sandbox::default()
        };
        sandbox.enter(&self.user)?;
        let mut directories = self.directories.clone();
        directories.extend(self.views.iter().map(|view| UserPath::from(&view.target)));
        // The image may have a directory that the host denies, such as `/root`.
        let denied = Binds::open(&self.user, self.replaceable.as_slice()).err();
        let count = directories.len();
        directories.retain(|path| denied.is_none() || Some(path) != self.replaceable.as_ref());
        let mut binds = Binds::open(&self.user, &directories)?;
        let mut writable = Vec::new();
        for (source, target) in self.writable.iter().filter(|(source, _)| source.is_dir()) {
            let tree = Detached::of(&File::open(source)?.into())?;
            writable.push((target.clone(), tree));
        }
        let mut cache = None;
        if let Some((source, target)) = &self.cache {
            cache = Some((Detached::of(&File::open(source)?.into())?, target));
        }
        let terminals = File::open("/dev/pts").and_then(|it| Detached::of(&it.into()));
        let nested = mounts_below(&self.site_sources)?;
        let host_proc = beneath::open_root("/proc".as_ref())?;
        self.container.namespaces()?.enter()?;
        // If the host saw these mounts, removing the container would remove the job's files.
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        if !self.user.is_root() {
            // An image may hold a device file of the host's disk, and tasks are not under the
            // runtime's own rules for devices.
            remount(&host_proc, (MsFlags::MS_NODEV, "nodev"), honours_devices)?;
            give_volumes(&host_proc, &own_mounts(&host_proc)?, self.user.uid)?;
        }
        if !nested.is_empty() {
            // The runtime makes only the top of a site's mount read-only, and a link of the image
            // could lead root below it.
            remount(&host_proc, (MsFlags::MS_RDONLY, "ro"), |table| {
                writable_of(table, &nested)
            })?;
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
            && has_files(&self.user, directory)?
        {
            binds.remove(directory);
        } else if let Some(error) = denied.filter(|_| directories.len() < count) {
            return Err(error);
        }
        binds.prepend(writable);
        let root = beneath::open_root("/".as_ref())?;
        if !self.user.is_root() {
            // A layer records neither the owner nor the mode of its top directory.
            let _ = fs::set_permissions("/", fs::Permissions::from_mode(0o755));
            let _ = std::os::unix::fs::chown("/", Some(self.user.uid), None);
            self.account.iter().for_each(|it| it.add(&root, &self.user));
        }
        // A site may have mounted its own `/dev`, and a host may have no terminals.
        let _ = terminals.map(|it| account::share_terminals(&root, &it));
        binds.attach("/", &root, ResolveFlag::RESOLVE_IN_ROOT)?;
        if let Some((tree, target)) = cache {
            let point = targets::open(target, Kind::Directory, &self.user, false);
            let attached = point.and_then(|point| tree.attach(&point));
            attached.map_err(|error| target.error(error))?;
        }
        // What the job mounts in the cache must not appear on the host.
        Ok(mount(
            none,
            "/",
            none,
            MsFlags::MS_REC | MsFlags::MS_SLAVE,
            none,
        )?)
    }
}

fn own_mounts(proc: &OwnedFd) -> io::Result<Vec<MountEntry>> {
    let (mut table, flags) = (Vec::new(), OFlag::O_RDONLY | OFlag::O_CLOEXEC);
    File::from(openat(proc, "self/mountinfo", flags, Mode::empty())?).read_to_end(&mut table)?;
    Ok(parse_table(table))
}

/// Adds a flag, given with its name, to the mounts that `lacking` selects from this process's
/// table.
fn remount(
    proc: &OwnedFd,
    (flag, name): (MsFlags, &str),
    lacking: impl Fn(Vec<MountEntry>) -> Vec<MountEntry>,
) -> io::Result<()> {
    let find = || own_mounts(proc).map(&lacking);
    let kept = [
        ("ro", MsFlags::MS_RDONLY),
        ("nosuid", MsFlags::MS_NOSUID),
        ("nodev", MsFlags::MS_NODEV),
        ("noexec", MsFlags::MS_NOEXEC),
    ];
    let none = None::<&str>;
    for entry in find()? {
        let kept = kept.iter().filter(|(name, _)| entry.has_option(name));
        let kept: MsFlags = kept.map(|(_, flag)| *flag).collect();
        let flags = kept | flag | MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
        // The check below counts, since the container's first process can move mount points
        // meanwhile.
        let _ = mount(none, &entry.target, none, flags, none);
    }
    match find()?.first() {
        Some(entry) => {
            let error = io::Error::other(format!("cannot be remounted with {name}"));
            Err(UserPath::from(&entry.target).error(error))
        }
        None => Ok(()),
    }
}

/// The mounts that may hold files of the image and honour device files.
fn honours_devices(mut table: Vec<MountEntry>) -> Vec<MountEntry> {
    table.retain(|it| !it.has_option("nodev") && !OF_THE_KERNEL.contains(&it.kind.as_str()));
    table
}

/// The host's mounts below these directories.
fn mounts_below(sources: &[PathBuf]) -> io::Result<Vec<MountEntry>> {
    if sources.is_empty() {
        return Ok(Vec::new());
    }
    let sources: Vec<PathBuf> = sources.iter().flat_map(fs::canonicalize).collect();
    let mut table = mountinfo::table()?;
    table.retain(|it| (sources.iter()).any(|top| it.target != *top && it.target.starts_with(top)));
    Ok(table)
}

/// The writable copies of the host's mounts `nested`, without those that another mount covers.
fn writable_of(table: Vec<MountEntry>, nested: &[MountEntry]) -> Vec<MountEntry> {
    let mut visible = BTreeMap::new();
    visible.extend(table.into_iter().map(|it| (it.target.clone(), it)));
    visible.remove(Path::new("/"));
    let is_nested = |it: &MountEntry| {
        (nested.iter()).any(|host| host.number == it.number && host.root == it.root)
    };
    let visible = visible.into_values();
    visible
        .filter(|it| is_nested(it) && !it.has_option("ro"))
        .collect()
}

/// For podman and docker, in a helper process that has entered the container: whether the image has
/// files in the directory.
fn has_files(user: &Credentials, directory: &UserPath) -> io::Result<bool> {
    AsUser::during(user, |user| {
        let flags = nix::fcntl::OFlag::O_RDONLY | nix::fcntl::OFlag::O_CLOEXEC;
        let listing = user.open_directory(directory).ok().and_then(|opened| {
            nix::dir::Dir::openat(&opened, ".", flags, nix::sys::stat::Mode::empty()).ok()
        });
        Ok(listing.is_some_and(|mut listing| {
            let mut entries = listing.iter().flatten();
            entries.any(|entry| !matches!(entry.file_name().to_bytes(), b"." | b".."))
        }))
    })
}
