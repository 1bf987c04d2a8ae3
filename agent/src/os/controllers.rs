//! Enforces a job's resource limits, with one cgroup per job in the memory, CPU and PID
//! controllers.
//!
//! With cgroup v2 this is the group that already contains the job's tasks, below Trainyard's own
//! top-level slice. It cannot be below the agent's group, because the kernel applies no limits
//! below a group that contains processes. With v1 each controller has its own hierarchy, and tasks
//! join a group in each. Under systemd the v2 groups are in a scope of that slice: see
//! [`super::delegation`]. Must never change a cgroup that Trainyard did not create, except for
//! enabling controllers above its own v2 groups.

use std::fs;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use trainyard_proto::v1::ResourcesPerNode;
use trainyard_shared::job::memory::{is_at_limit, limit_bytes};

use super::confinement::BASE_GROUP;
use super::device_filter;
use super::mountinfo::{self, MountEntry, cgroup_root};
use super::user::Credentials;

/// Top-level group of all jobs with cgroup v2.
pub(super) const SLICE: &str = "trainyard.slice";
/// The controllers that jobs need with cgroup v2.
const NEEDED: [&str; 3] = ["cpu", "memory", "pids"];
/// The period of the CPU quota.
const PERIOD_US: u64 = 100_000;
/// Settings that a kernel without swap accounting does not have.
const SWAP_FILES: [&str; 2] = ["memory.swap.max", "memory.memsw.limit_in_bytes"];

/// What a host can bound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Controllers {
    /// cgroup v2: jobs have groups in this directory.
    Unified(PathBuf),
    /// cgroup v1: jobs have groups in a directory of each controller that there is.
    Separate {
        /// Bytes.
        memory: Option<PathBuf>,
        /// Limits CPU time.
        cpu: Option<PathBuf>,
        /// Number of processes.
        pids: Option<PathBuf>,
    },
}

/// A group that bounds a job, with its settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitGroup {
    /// Its directory.
    pub group: PathBuf,
    /// Names and values of files. Only the swap limits may be missing from the kernel.
    pub settings: Vec<(String, String)>,
    /// Whether each task must join this cgroup; otherwise the task's own cgroup is below it.
    pub joined: bool,
    /// Minor numbers of the only GPUs that its processes may open; `None`: it has no device filter.
    #[serde(default)]
    pub gpus: Option<Vec<u32>>,
    /// Further devices that the filter denies: other MIG instances, and other AMD GPUs.
    #[serde(default)]
    pub devices: Vec<device_filter::DeviceRange>,
}

impl Controllers {
    /// What this host has; `None`: an agent that is not root, or a container without groups of its
    /// own.
    #[must_use]
    pub fn detect() -> Option<Self> {
        if !Credentials::own().is_root() {
            return None;
        }
        let mounts = mountinfo::table().ok()?;
        if let Some(base) = unified_root().map(|root| root.join(SLICE))
            && fs::create_dir_all(&base).is_ok()
            && enable(&base).is_ok()
        {
            return Some(Self::Unified(base));
        }
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        let place = |controller: &str| {
            let base = own_group(&mounts, &own, controller)?.join(BASE_GROUP);
            fs::create_dir_all(&base).ok().map(|()| base)
        };
        let (memory, cpu, pids) = (place("memory"), place("cpu"), place("pids"));
        let any = memory.is_some() || cpu.is_some() || pids.is_some();
        any.then_some(Self::Separate { memory, cpu, pids })
    }

    /// The directory of the groups of jobs with cgroup v2.
    pub(crate) fn base(&self) -> Option<PathBuf> {
        match self {
            Self::Unified(base) => Some(base.clone()),
            Self::Separate { .. } => None,
        }
    }

    /// What is bounded, as the inventory calls it.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let there = match self {
            Self::Unified(_) => [true; 3],
            Self::Separate { memory, cpu, pids } => {
                [cpu.is_some(), memory.is_some(), pids.is_some()]
            }
        };
        let names = ["cpus", "memory", "processes"];
        let found = names.iter().zip(there).filter(|(_, there)| *there);
        found.map(|(name, _)| (*name).to_owned()).collect()
    }

    /// The groups of a job, whose name is fit for a file name and unique on the host.
    #[must_use]
    pub fn bounds(&self, job: &str, part: &ResourcesPerNode, processes: u64) -> Vec<LimitGroup> {
        let bytes = limit_bytes(part);
        let quota = u64::from(part.cpus) * PERIOD_US;
        let set = |name: &str, value: u64| (name.to_owned(), value.to_string());
        match self {
            Self::Unified(base) => {
                let mut settings = vec![set("pids.max", processes)];
                if bytes > 0 {
                    settings.extend([set("memory.max", bytes), set("memory.swap.max", 0)]);
                }
                if quota > 0 {
                    settings.push(("cpu.max".to_owned(), format!("{quota} {PERIOD_US}")));
                }
                vec![LimitGroup {
                    group: base.join(job),
                    settings,
                    joined: false,
                    gpus: None,
                    devices: Vec::new(),
                }]
            }
            Self::Separate { memory, cpu, pids } => {
                let memory_settings = [
                    set("memory.limit_in_bytes", bytes),
                    set("memory.memsw.limit_in_bytes", bytes),
                ];
                let cpu_settings = [
                    set("cpu.cfs_period_us", PERIOD_US),
                    set("cpu.cfs_quota_us", quota),
                ];
                let memory_settings = memory_settings.into_iter().filter(|_| bytes > 0);
                let all = [
                    (pids, processes > 0, vec![set("pids.max", processes)]),
                    // Without a limit, this group still counts the job's memory.
                    (memory, true, memory_settings.collect()),
                    (cpu, quota > 0, cpu_settings.into()),
                ];
                let wanted = all.into_iter().filter(|(_, is_wanted, _)| *is_wanted);
                let bound = |(base, _, settings): (&Option<PathBuf>, bool, _)| {
                    Some(LimitGroup {
                        group: base.as_ref()?.join(job),
                        settings,
                        joined: true,
                        gpus: None,
                        devices: Vec::new(),
                    })
                };
                wanted.filter_map(bound).collect()
            }
        }
    }
}

/// The process limit of one job: half of the host's, so that users can still log in.
#[must_use]
pub fn most_processes() -> u64 {
    let read = |name: &str| {
        let text = fs::read_to_string(Path::new("/proc/sys/kernel").join(name));
        text.ok()?.trim().parse::<u64>().ok()
    };
    let all = read("pid_max").into_iter().chain(read("threads-max")).min();
    (all.unwrap_or(32_768) / 2).max(1)
}

impl LimitGroup {
    /// Makes the group, its settings and its device filter. No process may enter the group before
    /// this has succeeded.
    pub(crate) fn make(&self) -> io::Result<()> {
        let named = |path: &Path, error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        };
        fs::create_dir_all(&self.group).map_err(|error| named(&self.group, error))?;
        let is_missing = |(name, _): &(String, String)| {
            !SWAP_FILES.contains(&name.as_str()) && !self.group.join(name).exists()
        };
        if !self.joined && self.settings.iter().any(is_missing) {
            // systemd may take the controllers away from groups that it has not delegated. If this
            // fails, the missing file is reported.
            let _ = self.group.parent().map(enable);
        }
        for (name, value) in &self.settings {
            let path = self.group.join(name);
            match set(&path, value) {
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound
                        && SWAP_FILES.contains(&name.as_str()) => {}
                written => written.map_err(|error| named(&path, error))?,
            }
        }
        match &self.gpus {
            Some(_) => device_filter::ensure(self),
            None => Ok(()),
        }
    }

    /// Adds this group to those of a job. It takes over the settings of an entry for the same
    /// directory.
    pub fn add_to(mut self, bounds: &mut Vec<LimitGroup>) {
        if let Some(same) = bounds.iter().position(|other| other.group == self.group) {
            self.settings.extend(bounds.remove(same).settings);
        }
        // Tasks go below the first v2 group.
        bounds.insert(0, self);
    }

    /// Makes the process of a command enter the group, which must exist, before it executes its
    /// program.
    #[allow(unsafe_code)]
    pub(crate) fn enter_before_exec(&self, command: &mut std::process::Command) -> io::Result<()> {
        let name = if self.joined { "tasks" } else { "cgroup.procs" };
        let members = fs::File::options()
            .write(true)
            .open(self.group.join(name))?;
        // SAFETY: `write` is async-signal-safe, and nothing is allocated.
        unsafe { command.pre_exec(move || (&members).write_all(b"0")) };
        Ok(())
    }

    pub(crate) fn limits_memory(&self) -> bool {
        (self.settings.iter()).any(|(name, _)| name.starts_with("memory."))
    }

    /// Processes of the job that the kernel killed because there was no memory for them.
    pub(crate) fn killed_for_memory(&self) -> u64 {
        if self.joined && !self.limits_memory() {
            // A group of cgroup v1 for another controller, or one that only counts.
            return 0;
        }
        let files = ["memory.events", "memory.oom_control"];
        let texts = files.map(|file| fs::read_to_string(self.group.join(file)));
        let lines = texts.iter().flatten().flat_map(|text| text.lines());
        let counts = lines.filter_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok());
        counts.max().unwrap_or(0)
    }

    /// Whether the job has run into its own memory limit, which a kill alone does not show: the
    /// node may have run out. `None` if this group has no such limit, or does not tell.
    pub(crate) fn has_reached_memory_limit(&self) -> Option<bool> {
        if !self.limits_memory() {
            return None;
        }
        let read = |file| fs::read_to_string(self.group.join(file)).ok();
        if let Some(events) = read("memory.events") {
            let count = events.lines().find_map(|line| line.strip_prefix("oom "))?;
            return Some(count != "0");
        }
        // cgroup v1 does not count these events, and its peak includes the page cache.
        let number = |file| read(file)?.trim().parse::<u64>().ok();
        let peak = number("memory.max_usage_in_bytes")?;
        let peak = peak.max(number("memory.memsw.max_usage_in_bytes").unwrap_or(0));
        Some(is_at_limit(peak, number("memory.limit_in_bytes")?))
    }
}

/// Writes a file of a cgroup. With `O_CREAT` the cgroup file system would report a missing file as
/// `EACCES`.
fn set(path: &Path, value: &str) -> io::Result<()> {
    let mut file = fs::File::options().write(true).open(path)?;
    file.write_all(value.as_bytes())
}

/// The group of a process in a controller of v1. `own` is the text of its `/proc/PID/cgroup`.
pub(super) fn own_group(mounts: &[MountEntry], own: &str, controller: &str) -> Option<PathBuf> {
    let root = cgroup_root(mounts, "cgroup", controller)?;
    let path = own.lines().find_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let controllers = parts.next()?;
        let is_it = controllers.split(',').any(|other| other == controller);
        is_it.then(|| parts.next())?
    })?;
    Some(root.join(path.trim_start_matches('/')))
}

/// The files by which this process can return to its present groups, in each hierarchy that jobs
/// use.
pub(crate) fn own_member_files() -> io::Result<Vec<PathBuf>> {
    let (mounts, own) = (
        mountinfo::table()?,
        fs::read_to_string("/proc/self/cgroup")?,
    );
    let separate = NEEDED.iter().chain(&["devices"]);
    let separate = separate.filter_map(|controller| own_group(&mounts, &own, controller));
    let unified = own_unified_group(&mounts, &own).map(|group| group.join("cgroup.procs"));
    Ok(separate
        .map(|group| group.join("tasks"))
        .chain(unified)
        .collect())
}

/// The group of a process in the v2 tree. `own` is the text of its `/proc/PID/cgroup`.
pub(super) fn own_unified_group(mounts: &[MountEntry], own: &str) -> Option<PathBuf> {
    let path = own.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(cgroup_root(mounts, "cgroup2", "")?.join(path))
}

/// The root of the v2 tree, if it has the controllers that jobs need and this process is root.
pub(super) fn unified_root() -> Option<PathBuf> {
    let root = cgroup_root(&mountinfo::table().ok()?, "cgroup2", "")?;
    let has_controllers = lists_needed(&root.join("cgroup.controllers"));
    (has_controllers && Credentials::own().is_root()).then_some(root)
}

/// Enables the controllers for the groups below `base`, and above it where they are missing.
pub(super) fn enable(base: &Path) -> io::Result<()> {
    let groups = base.ancestors();
    let files = groups.map(|group| group.join("cgroup.subtree_control"));
    let files: Vec<PathBuf> = files.take_while(|file| file.exists()).collect();
    let mut missing = files.iter().rev().filter(|file| !lists_needed(file));
    missing.try_for_each(|file| set(file, "+cpu +memory +pids"))
}

fn lists_needed(file: &Path) -> bool {
    let listed = fs::read_to_string(file).unwrap_or_default();
    let is_listed = |name: &&str| listed.split_whitespace().any(|other| other == *name);
    NEEDED.iter().all(is_listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "31 30 0:27 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n\
        32 30 0:28 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
        33 30 0:29 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n";

    fn requested() -> ResourcesPerNode {
        ResourcesPerNode {
            gpus: Some(1),
            cpus: 4,
            memory_gb: 16,
            ..Default::default()
        }
    }

    #[test]
    fn v1_cgroups_are_below_the_agents_own() {
        let own = "4:memory:/system.slice/trainyard-agent.service\n3:cpu,cpuacct:/\n0::/x\n";
        assert_eq!(
            own_group(&mountinfo::parse_table(V1), own, "memory"),
            Some("/sys/fs/cgroup/memory/system.slice/trainyard-agent.service".into())
        );
        assert_eq!(
            own_group(&mountinfo::parse_table(V1), own, "cpu"),
            Some("/sys/fs/cgroup/cpu,cpuacct/".into())
        );
        assert_eq!(own_group(&mountinfo::parse_table(V1), own, "pids"), None);
        assert_eq!(
            cgroup_root(&mountinfo::parse_table(V1), "cgroup2", ""),
            Some("/sys/fs/cgroup/unified".into())
        );
    }

    #[test]
    fn only_the_swap_limits_may_be_missing() {
        let dir = tempfile::tempdir().unwrap();
        let bound = Controllers::Unified(dir.path().into()).bounds("j", &requested(), 100);
        let group = &bound[0].group;
        fs::create_dir(group).unwrap();
        for name in ["pids.max", "memory.max"] {
            fs::write(group.join(name), "").unwrap();
        }
        let error = bound[0].make().unwrap_err().to_string();
        assert!(error.contains("j/cpu.max: No such file"), "{error}");
        fs::write(group.join("cpu.max"), "").unwrap();
        bound[0].make().unwrap();
        assert_eq!(fs::read_to_string(group.join("pids.max")).unwrap(), "100");
        assert!(!group.join("memory.swap.max").exists());
    }

    #[test]
    fn a_job_has_the_bounds_that_it_asked_for() {
        let unified = Controllers::Unified("/g".into());
        let bounds = unified.bounds("n.u-1", &requested(), 100);
        let settings = |bound: &LimitGroup| {
            let each = bound.settings.iter();
            each.map(|(name, value)| format!("{name}={value}"))
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(bounds.len(), 1);
        assert_eq!(bounds[0].group, Path::new("/g/n.u-1"));
        assert_eq!(
            settings(&bounds[0]),
            "pids.max=100 memory.max=16000000000 memory.swap.max=0 cpu.max=400000 100000"
        );
        let separate = Controllers::Separate {
            memory: Some("/m".into()),
            cpu: None,
            pids: Some("/p".into()),
        };
        assert_eq!(separate.names(), ["memory", "processes"]);
        let bounds = separate.bounds("n.u-1", &requested(), 100);
        let groups: Vec<_> = bounds.iter().map(|bound| bound.group.as_path()).collect();
        assert_eq!(groups, [Path::new("/p/n.u-1"), Path::new("/m/n.u-1")]);
        let any = separate.bounds("n.u-1", &ResourcesPerNode::default(), 100);
        let settings: Vec<_> = any.iter().map(|bound| bound.settings.len()).collect();
        assert_eq!(settings, [1, 0], "only the number of processes is limited");
    }

    #[test]
    fn a_kill_below_the_limit_is_not_the_jobs_own() {
        let has_reached = |files: &[(&str, &str)]| {
            let directory = tempfile::tempdir().unwrap();
            for (name, text) in files {
                fs::write(directory.path().join(name), text).unwrap();
            }
            let part = ResourcesPerNode {
                memory_gb: 1,
                ..ResourcesPerNode::default()
            };
            let groups = Controllers::Unified(directory.path().to_owned()).bounds("", &part, 1);
            groups[0].has_reached_memory_limit()
        };
        let v2 = |events| has_reached(&[("memory.events", events)]);
        assert_eq!(v2("max 9\noom 0\noom_kill 1\n"), Some(false));
        assert_eq!(v2("max 9\noom 1\noom_kill 1\n"), Some(true));
        let limit = ("memory.limit_in_bytes", "999997440\n");
        let v1 = |peak| has_reached(&[limit, ("memory.max_usage_in_bytes", peak)]);
        assert_eq!(v1("524288000\n"), Some(false));
        assert_eq!(v1("999993344\n"), Some(true));
        assert_eq!(has_reached(&[]), None);
    }
}
