//! Creates the NVIDIA driver's unified memory device before the first job needs it.
//!
//! After a boot, CUDA creates the device on first use with a set-user-ID program. Tasks in a
//! container cannot gain privileges, so the first jobs would find no GPU.
//!
//! Condition `GpuDeviceMissing` (warning): `/dev/nvidia-uvm` is missing and `nvidia-modprobe` did
//! not create it, so CUDA finds no GPU in containers. Fix: Install the package `nvidia-modprobe`.

use std::path::Path;
use std::time::Duration;

use nix::unistd::Uid;
use tokio::process::Command;
use trainyard_proto::v1::NodeCondition;
use trainyard_runtime::daemon::program::{self, Keep};

use crate::observed::condition::warning;

/// There as soon as the driver is loaded.
pub(super) const CONTROL: &str = "/dev/nvidiactl";
const UNIFIED_MEMORY: &str = "/dev/nvidia-uvm";
const PROGRAMS: [&str; 3] = [
    "/usr/bin/nvidia-modprobe",
    "/usr/local/bin/nvidia-modprobe",
    "/usr/sbin/nvidia-modprobe",
];
const DEADLINE: Duration = Duration::from_secs(30);

/// Sees to it that the device is there. Says what is wrong where it cannot be made.
pub(super) async fn make() -> Option<NodeCondition> {
    // Without a driver there is nothing to make, and only root can.
    if !Path::new(CONTROL).exists() || !Uid::effective().is_root() {
        return None;
    }
    let missing = make_by(&PROGRAMS, Path::new(UNIFIED_MEMORY)).await.err()?;
    Some(warning("GpuDeviceMissing", missing))
}

async fn make_by(programs: &[&str], device: &Path) -> Result<(), String> {
    if device.exists() {
        return Ok(());
    }
    let missing = |why: String| {
        let device = device.display();
        format!("{device} is missing, so CUDA will fail in containers: {why}")
    };
    let Some(program) = programs.iter().find(|path| Path::new(path).exists()) else {
        return Err(missing("install the package nvidia-modprobe".to_owned()));
    };
    let mut command = Command::new(program);
    command.args(["-u", "-c", "0"]).env_clear().current_dir("/");
    let finished = program::run(&mut command, DEADLINE, Keep::Nothing).await;
    if device.exists() {
        return Ok(());
    }
    let why = match finished.map(|finished| finished.status) {
        Ok(Some(status)) => {
            format!("{program} finished with {status} and did not create the device")
        }
        Err(error) => format!("cannot run {program}: {error}"),
        Ok(None) => format!("{program} did not finish within {} s", DEADLINE.as_secs()),
    };
    Err(missing(why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[tokio::test]
    async fn the_device_is_made_as_nvidia_does_it() {
        let directory = tempfile::tempdir().unwrap();
        let (device, program) = (
            directory.path().join("uvm"),
            directory.path().join("modprobe"),
        );
        let none = make_by(&["/no/such"], &device).await.unwrap_err();
        assert!(
            none.ends_with("install the package nvidia-modprobe"),
            "{none}"
        );
        let write = |script: String| {
            std::fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
            std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        };
        let programs = ["/no/such", program.to_str().unwrap()];
        write("exit 1".to_owned());
        let failed = make_by(&programs, &device).await.unwrap_err();
        assert!(failed.contains("finished with exit status: 1"), "{failed}");
        write(format!("echo \"$@\" >{}", device.display()));
        assert_eq!(make_by(&programs, &device).await, Ok(()));
        assert_eq!(std::fs::read_to_string(&device).unwrap(), "-u -c 0\n");
    }
}
