//! Denies the processes of a cgroup every GPU except the allowed ones: with a BPF program on cgroup
//! v2, with `devices.deny` on v1.
//!
//! The filter covers the whole range of minor numbers that the driver reserves for GPUs, so it also
//! denies a GPU that has failed or appears later. MIG instances and AMD GPUs add ranges of their
//! own. It must never deny any other device. The kernel keeps it until the cgroup is removed,
//! whether or not the agent runs.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::bpf;
pub use super::bpf::DeviceRange;
use super::confinement::{BASE_GROUP, Confinement};
use super::controllers::{Controllers, LimitGroup, own_group, own_unified_group};
use super::mountinfo;
use super::user::Credentials;

/// Major number of `/dev/nvidiaN`.
const MAJOR: u32 = 195;
/// Highest minor number of a GPU. Above it are `/dev/nvidia-modeset` and `/dev/nvidiactl`, which
/// every job needs.
const LAST_MINOR: u32 = 247;

/// The directory in which jobs get the cgroup that has their filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hierarchy {
    /// In the cgroup v2 tree.
    Unified(PathBuf),
    /// In the `devices` controller of cgroup v1.
    Devices(PathBuf),
}

impl Hierarchy {
    /// Finds a hierarchy in which a trial filter can be installed.
    ///
    /// # Errors
    /// Why the host has none.
    pub fn detect(
        controllers: Option<&Controllers>,
        confinement: &Confinement,
    ) -> Result<Self, String> {
        if !Credentials::own().is_root() {
            return Err("the agent is not running as root".to_owned());
        }
        let candidates = match (controllers, confinement) {
            // A process is in only one v2 cgroup, so the filter goes where the job's limits are.
            (Some(Controllers::Unified(base)), _) => [Some(Self::Unified(base.clone())), None],
            (_, Confinement::CgroupV2 { base }) => {
                [Self::devices(), Some(Self::Unified(base.clone()))]
            }
            (_, Confinement::ProcessGroup) => [Self::devices(), None],
        };
        let mut reason =
            "the host has neither writable cgroup v2 nor the v1 devices controller".to_owned();
        for candidate in candidates.into_iter().flatten() {
            let probe = candidate.bound(&format!("filter-probe-{}", std::process::id()), &[]);
            let made = probe.make();
            let _ = fs::remove_dir(&probe.group);
            match made {
                Ok(()) => return Ok(candidate),
                Err(error) => reason = error.to_string(),
            }
        }
        Err(reason)
    }

    fn devices() -> Option<Self> {
        let group = group_of("self", true).ok()?;
        Some(Self::Devices(group.join(BASE_GROUP)))
    }

    /// Name in the inventory.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Unified(_) => "cgroup-v2",
            Self::Devices(_) => "cgroup-v1",
        }
    }

    /// The cgroup of a job that may open only the GPUs with these minor numbers.
    #[must_use]
    pub fn bound(&self, job: &str, minors: &[u32]) -> LimitGroup {
        let (Self::Unified(base) | Self::Devices(base)) = self;
        LimitGroup {
            group: base.join(job),
            settings: Vec::new(),
            joined: matches!(self, Self::Devices(_)),
            gpus: Some(minors.to_vec()),
            devices: Vec::new(),
        }
    }
}

/// Major and minor number of a character device.
pub(crate) fn numbers(path: &Path) -> Option<(u32, u32)> {
    let status = fs::metadata(path).ok()?;
    let (major, minor) = (libc::major(status.rdev()), libc::minor(status.rdev()));
    status
        .file_type()
        .is_char_device()
        .then_some((major, minor))
}

/// Installs the filter on a job's cgroup, unless an earlier task of the job has done so.
pub(super) fn ensure(job: &LimitGroup) -> io::Result<()> {
    let group = &job.group;
    let is_installed = if job.joined {
        // The kernel does not list denied devices, but processes join only after the last rule is
        // written.
        let read = File::open(group.join("tasks")).and_then(|mut tasks| tasks.read(&mut [0]));
        read.map(|bytes| bytes > 0)
    } else {
        File::open(group).and_then(|group| bpf::has_device_program(&group))
    };
    if is_installed.map_err(|error| failed(group, &error))? {
        return Ok(());
    }
    install(group, job)
}

/// Adds the filter of a job to the cgroup that a runtime has made for the job's container. `pid` is
/// the container's first process.
///
/// # Errors
/// The kernel refuses, or the cgroup is not named after the container and may therefore hold other
/// processes.
pub(crate) fn add_to_container(job: &LimitGroup, pid: i32, container_id: &str) -> io::Result<()> {
    if job.gpus.is_none() {
        return Ok(());
    }
    let group = group_of(&pid.to_string(), job.joined)?;
    if container_id.is_empty() || !group.to_string_lossy().contains(container_id) {
        let shared = "the container has no separate cgroup; enable cgroups in containers.conf";
        return Err(failed(&group, &io::Error::other(shared)));
    }
    install(&group, job)
}

/// The cgroup of a process, in the v1 `devices` controller or in the v2 tree.
fn group_of(process: &str, is_v1: bool) -> io::Result<PathBuf> {
    let mounts = mountinfo::table()?;
    let groups = trainyard_runtime::proc::text(format_args!("{process}/cgroup"))?;
    let group = if is_v1 {
        own_group(&mounts, &groups, "devices")
    } else {
        own_unified_group(&mounts, &groups)
    };
    group.ok_or_else(|| io::Error::other(format!("cannot find the cgroup of process {process}")))
}

fn install(group: &Path, job: &LimitGroup) -> io::Result<()> {
    let mut ranges = job.devices.clone();
    ranges.push(DeviceRange {
        major: MAJOR,
        first: 0,
        last: LAST_MINOR,
        allowed: job.gpus.clone().unwrap_or_default(),
    });
    let installed = if job.joined {
        ranges
            .iter()
            .try_for_each(|range| write_rules(group, range))
    } else {
        File::open(group).and_then(|group| bpf::deny_devices(&group, &ranges))
    };
    installed.map_err(|error| failed(group, &error))
}

fn write_rules(group: &Path, range: &DeviceRange) -> io::Result<()> {
    let DeviceRange { major, allowed, .. } = range;
    let list = fs::read_to_string(group.join("devices.list"))?;
    if let Some(rule) = wildcard(&list, *major) {
        return Err(io::Error::other(format!(
            "the inherited rule `{rule}` allows all GPUs and cgroup v1 cannot narrow it; remove that rule"
        )));
    }
    let mut deny = File::options()
        .write(true)
        .open(group.join("devices.deny"))?;
    // The kernel takes one rule per write.
    (range.first..=range.last)
        .filter(|minor| !allowed.contains(minor))
        .try_for_each(|minor| deny.write_all(format!("c {major}:{minor} rwm").as_bytes()))
}

/// A rule of an allow list that grants access to GPUs by a wildcard. On such a list `devices.deny`
/// only removes exact matches, and reports success regardless.
fn wildcard(list: &str, of_gpus: u32) -> Option<&str> {
    list.lines().find(|rule| {
        let words: Vec<&str> = rule.split([' ', ':']).collect();
        matches!(words[..], ["c", major, minor, access]
            if (major == "*" || (major.parse() == Ok(of_gpus) && minor == "*"))
                && access.contains(['r', 'w']))
    })
}

fn failed(group: &Path, error: &io::Error) -> io::Error {
    let group = group.display();
    let message = format!("cannot install the GPU device filter on {group}: {error}");
    io::Error::new(error.kind(), message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allow_list_with_a_wildcard_for_gpus_cannot_be_narrowed() {
        let wildcard = |list| wildcard(list, MAJOR);
        assert_eq!(wildcard("a *:* rwm\n"), None);
        let container = "b *:* m\nc *:* m\nc 136:* rwm\nc 195:0 rw\nc 195:255 rw\n";
        assert_eq!(wildcard(container), None);
        assert_eq!(wildcard("c 1:3 rwm\nc 195:* rw\n"), Some("c 195:* rw"));
        assert_eq!(wildcard("c *:* r\n"), Some("c *:* r"));
    }

    #[test]
    fn a_cgroup_that_is_not_named_after_the_container_is_left_alone() {
        let pid = std::process::id().cast_signed();
        for joined in [false, true] {
            let job = LimitGroup {
                group: PathBuf::new(),
                settings: Vec::new(),
                joined,
                // Denies nothing, should the check fail.
                gpus: Some((0..=LAST_MINOR).collect()),
                devices: Vec::new(),
            };
            for id in ["", "0123456789abcdef0123"] {
                let error = add_to_container(&job, pid, id).unwrap_err().to_string();
                let is_refused = error.contains("no separate cgroup");
                assert!(is_refused || error.starts_with("cannot find"), "{error}");
            }
        }
    }
}
