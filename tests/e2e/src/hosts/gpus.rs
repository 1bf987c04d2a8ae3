//! Fake GPUs: a replacement for NVIDIA's library that reports what the test specifies. See
//! `tests/data/gpus/nvml.c`.
//!
//! The agent's helpers have no environment variables, so a host finds the library through the
//! linker's cache, as real hosts do. Do not install packages while these tests run: `ldconfig`
//! replaces the cache file, which detaches the mount on every test host.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::net::Host;
use super::uml::Uml;
use crate::error::{Context, Result};
use crate::process::output;

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/gpus/nvml.c");
const MAKE_DEVICES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/gpus/make-devices");
const CACHE: &str = "ld.so.cache";

const KERNEL_LOG: &str = "/dev/kmsg";

/// The driver of a host's GPUs.
pub struct GpuDriver {
    file: PathBuf,
    log: PathBuf,
}

impl GpuDriver {
    /// Installs it on a host. `folder` is made for it, and must last as long as the host.
    pub fn install(host: &Host, folder: &Path) -> Result<Self> {
        let driver = Self::build(folder)?;
        let mut mount = host.command("mount");
        output(
            mount
                .arg("--bind")
                .arg(folder.join(CACHE))
                .arg("/etc/ld.so.cache"),
        )?;
        // Some containers have none to put it on.
        if Path::new(KERNEL_LOG).exists() {
            let mut mount = host.command("mount");
            output(mount.arg("--bind").arg(&driver.log).arg(KERNEL_LOG))?;
        }
        Ok(driver)
    }

    /// The same, with the device nodes of four GPUs.
    pub fn install_with_devices(host: &Host, folder: &Path) -> Result<Self> {
        output(host.command(MAKE_DEVICES).arg(folder.join("devices")))?;
        Self::install(host, folder)
    }

    /// The same on a machine with its own kernel, whose log stays the real one.
    pub fn install_on_machine(machine: &mut Uml, folder: &Path) -> Result<Self> {
        let driver = Self::build(folder)?;
        let cache = folder.join(CACHE);
        let cache = cache.display();
        let command =
            format!("{MAKE_DEVICES} /run/devices && mount --bind {cache} /etc/ld.so.cache");
        machine.run(&command, Duration::from_secs(60))?;
        Ok(driver)
    }

    fn build(folder: &Path) -> Result<Self> {
        fs::create_dir_all(folder).cannot(format_args!("make {}", folder.display()))?;
        let mut compiler = Command::new("gcc");
        compiler.args(["-shared", "-fPIC", "-O1", "-o"]);
        output(compiler.arg(folder.join("libnvidia-ml.so.1")).arg(SOURCE))?;
        let (list, cache) = (folder.join("ld.so.conf"), folder.join(CACHE));
        let text = format!("include /etc/ld.so.conf\n{}\n", folder.display());
        fs::write(&list, text).cannot("write the linker's list")?;
        let mut linker = Command::new("/sbin/ldconfig");
        output(linker.arg("-X").arg("-f").arg(&list).arg("-C").arg(&cache))?;
        let log = folder.join("kernel-log");
        fs::write(&log, "").cannot("make the kernel's log")?;
        Ok(Self {
            file: folder.join("driver"),
            log,
        })
    }

    /// Has the kernel report this Xid of a GPU now.
    pub fn reports(&self, gpu: u32, xid: u32) -> Result<()> {
        let uptime = fs::read_to_string("/proc/uptime").cannot("read the time since the boot")?;
        let seconds = uptime.split('.').next().unwrap_or_default();
        let bus = gpu + 1;
        let line = format!(
            "4,1,{seconds}999999,-;NVRM: Xid (PCI:0000:{bus:02x}:00): {xid}, pid=1, name=test\n"
        );
        let mut log = fs::OpenOptions::new();
        let log = log.append(true).open(&self.log);
        let mut log = log.cannot("open the kernel's log")?;
        log.write_all(line.as_bytes())
            .cannot("write the kernel's log")
    }

    /// What it says to whoever begins to ask from now on: lines such as `count 8`.
    pub fn says(&self, lines: &str) -> Result<()> {
        // An agent that found the file empty would report its GPUs as lost.
        let new = self.file.with_extension("new");
        let written = fs::write(&new, lines).and_then(|()| fs::rename(&new, &self.file));
        written.cannot("write what the driver says")
    }
}
