//! The four hosts of one scheduler, and their faults. Each host is a PID and mount namespace with a small disk and imitated GPUs, so
//! killing its first process is like a power cut and leaves nothing running.

use std::ffi::OsString;
use std::fs::{self, OpenOptions, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use super::workload::{Fault, GPUS, Job, NODES, Trouble, Workload};
use crate::daemon::Daemon;
use crate::error::{BenchError, Context, Result};
use crate::place::RunDir;

const TRAINER: &str = include_str!("trainer.bash");
const NVML: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/gpus/nvml.c");
const DISK_MIB: i64 = 256;
/// Runs a daemon on a host. The shell stays, as the process that reaps orphans.
const BOOT: &str = r#"mount --rbind "$1" "$2/node" && mount --bind "$2/ld.so.cache" /etc/ld.so.cache && shift 2 && "$@"; exit"#;
/// A trainer that has recorded no step for this long is not running.
const ALIVE: Duration = Duration::from_secs(2);

/// Gives the calling thread its own mounts, which disappear with the benchmark however it ends.
pub(super) fn use_private_mounts() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)
        .cannot("create a mount namespace; this benchmark needs root")?;
    let flags = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>).cannot("make mounts private")
}

/// The name of a node for both schedulers.
pub(super) fn node_name(node: usize) -> String {
    format!("node-{}", node + 1)
}

/// Dropping it kills the hosts and removes their files.
pub(super) struct Hosts {
    daemons: Vec<Daemon>,
    run_dir: RunDir,
}

impl Hosts {
    /// Creates the hosts' files and disks.
    pub(super) fn new(run_dir: RunDir) -> Result<Self> {
        let hosts = Self {
            daemons: Vec::new(),
            run_dir,
        };
        let root = hosts.root();
        hosts.run_dir.make("work", 0o1777)?;
        let library = hosts.run_dir.make("node", 0o755)?.join("libnvidia-ml.so.1");
        run(Command::new("gcc")
            .args(["-shared", "-fPIC", NVML, "-o"])
            .arg(&library))?;
        // The agent's helpers have no environment variables, so they find the library through the linker's cache.
        let list = format!("include /etc/ld.so.conf\n{}/node\n", root.display());
        write(&root.join("ld.so.conf"), &list, 0o644)?;
        let (list, cache) = (root.join("ld.so.conf"), root.join("ld.so.cache"));
        run(Command::new("/sbin/ldconfig")
            .args(["-X", "-f"])
            .arg(list)
            .arg("-C")
            .arg(cache))?;
        run(Command::new("mkfifo")
            .args(["-m", "666"])
            .arg(root.join("never")))?;
        write(&root.join("trainer"), TRAINER, 0o755)?;
        write(&root.join("dataset"), &"x".repeat(262_144), 0o644)?;
        let check = format!(
            "#!/bin/sh\ncd {}/node && test ! -e broken && test \"$(stat -f -c %a disk)\" -gt 1000\n",
            root.display()
        );
        write(&root.join("check"), &check, 0o755)?;
        for node in 0..NODES {
            let dir = hosts.run_dir.make(&node_name(node), 0o755)?;
            fs::copy(&library, dir.join("libnvidia-ml.so.1")).cannot("copy the GPU library")?;
            write(&dir.join("driver"), &driver_text(), 0o666)?;
            let disk = hosts
                .run_dir
                .make(&format!("{}/disk", node_name(node)), 0o755)?;
            let options = format!("size={DISK_MIB}m,mode=755");
            mount(
                Some("disk"),
                &disk,
                Some("tmpfs"),
                MsFlags::empty(),
                Some(&*options),
            )
            .cannot("mount a node's disk")?;
        }
        Ok(hosts)
    }

    /// The directory that all hosts share. Its `check` is a health check for the host on which it runs.
    pub(super) fn root(&self) -> &Path {
        self.run_dir.path()
    }

    /// The local disk of a node.
    pub(super) fn disk(&self, node: usize) -> PathBuf {
        self.root().join(node_name(node)).join("disk")
    }

    /// Starts the next host with this daemon. Call it from the main thread.
    pub(super) fn boot(&mut self, command: Vec<OsString>) -> Result<()> {
        let name = node_name(self.daemons.len());
        let namespaces = [
            "--pid",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-c",
            BOOT,
            "sh",
        ];
        let mut arguments = Vec::from(namespaces.map(OsString::from));
        arguments.extend([self.root().join(&name).into(), self.root().into()]);
        arguments.extend(command);
        let log = self.root().join(format!("{name}.log"));
        let mut daemon = Daemon::new(name, "unshare".into(), arguments, log);
        daemon.start()?;
        self.daemons.push(daemon);
        Ok(())
    }

    /// The daemons of the hosts.
    pub(super) fn daemons(&mut self) -> &mut [Daemon] {
        &mut self.daemons
    }

    /// The command line of a job.
    pub(super) fn command_line(&self, workload: &Workload, job: &Job) -> String {
        let root = self.root().display();
        format!("{root}/trainer {root} {}", workload.arguments(job))
    }

    /// Starts a fault, or repairs it. Call it from the main thread.
    pub(super) fn set_fault(&mut self, fault: &Fault, is_on: bool) -> Result<()> {
        let dir = self.root().join(node_name(fault.node));
        let (broken, filler) = (dir.join("broken"), dir.join("disk/filler"));
        match (fault.trouble, is_on) {
            (Trouble::DeadHost, true) => self.daemons[fault.node].kill(),
            (Trouble::DeadHost, false) => self.daemons[fault.node].start(),
            (Trouble::FullDisk, true) => fill(&filler),
            (Trouble::FullDisk, false) => fs::remove_file(filler).cannot("free a disk"),
            (Trouble::BadNode, _) => {
                // The last line of the driver's file; trainers overwrite the first ones.
                let code: &[u8] = if is_on { b"15\n" } else { b"00\n" };
                let at = (driver_text().len() - code.len()) as u64;
                let driver = OpenOptions::new().write(true).open(dir.join("driver"));
                driver
                    .and_then(|file| file.write_all_at(code, at))
                    .and_then(|()| match is_on {
                        true => fs::write(broken, ""),
                        false => fs::remove_file(broken),
                    })
                    .cannot("change the state of a node's GPUs")
            }
        }
    }

    /// Whether the job has reached its hang.
    pub(super) fn has_hung(&self, job: &Job) -> bool {
        self.root().join(format!("work/{}.hung", job.name)).exists()
    }

    /// The steps that need not be repeated: up to each job's checkpoint, or up to its position if it is running.
    pub(super) fn useful_steps(&self, workload: &Workload) -> u32 {
        let number = |path: &Path| fs::read_to_string(path).ok()?.trim().parse::<u32>().ok();
        let is_fresh = |path: &Path| {
            let modified = fs::metadata(path).and_then(|it| it.modified());
            modified.is_ok_and(|at| at.elapsed().unwrap_or_default() < ALIVE)
        };
        let of_job = |job: &Job| {
            let file = |kind| self.root().join(format!("work/{}.{kind}", job.name));
            let position = number(&file("position")).filter(|_| is_fresh(&file("position")));
            position.max(number(&file("checkpoint"))).unwrap_or(0)
        };
        workload.jobs.iter().map(of_job).sum()
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.daemons.clear();
        for node in 0..NODES {
            // Not mounted if the set-up failed.
            let _ = umount2(&self.disk(node), MntFlags::MNT_DETACH);
        }
    }
}

/// Lets a file take all free space of its disk.
fn fill(path: &Path) -> Result<()> {
    let file = fs::File::create(path).cannot("fill a disk")?;
    let (mut length, mut more) = (0, DISK_MIB << 19);
    while more >= 4_096 {
        match fallocate(&file, FallocateFlags::empty(), length, more) {
            Ok(()) => length += more,
            Err(Errno::ENOSPC) => more /= 2,
            Err(error) => return Err(error).cannot("fill a disk"),
        }
    }
    Ok(())
}

/// The input of the NVML imitation for idle, healthy GPUs.
fn driver_text() -> String {
    let loads: String = (0..GPUS).map(|gpu| format!("busy {gpu}000\n")).collect();
    format!("{loads}count {GPUS}\nerror 00\n")
}

pub(super) fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    fs::write(path, text)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
        .cannot(format_args!("write {}", path.display()))
}

/// Runs a program that must succeed.
pub(super) fn run(command: &mut Command) -> Result<()> {
    let program = command.get_program().display().to_string();
    let output = command.output().cannot(format_args!("run {program}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(()),
        false => Err(BenchError::new(format!(
            "{program} ended with {}: {errors}",
            output.status
        ))),
    }
}
