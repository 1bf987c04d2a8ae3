//! The PID file of a task. Creating the file claims the task's directory, and a restarted agent
//! reads it to find the shim.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::exit::read_json;

/// What `DIR/pid` says. `node_guard.sh` reads `shim_pid`, which must stay first, and `group`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PidFile {
    /// The shim; 0: an agent gave the directory up before a shim came, and none may start there.
    pub(super) shim_pid: i32,
    pub(super) shim_start: u64,
    /// Pids mean nothing after a reboot.
    pub(super) boot_id: String,
    /// For the case that the shim dies without a record.
    pub(super) uid: u32,
    pub(super) group: Option<PathBuf>,
    /// The cgroups of the task's job.
    #[serde(default)]
    pub(super) bounds: Vec<PathBuf>,
}

pub(super) fn pid_path(dir: &Path) -> PathBuf {
    dir.join("pid")
}

/// Makes `DIR/pid` unless there is one: `Ok(false)`. The file appears with its content.
pub(super) fn claim(dir: &Path, content: &PidFile) -> io::Result<bool> {
    let temporary = dir.join(format!("pid.{}", std::process::id()));
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(&serde_json::to_vec(content)?)?;
    drop(file);
    let linked = std::fs::hard_link(&temporary, pid_path(dir));
    let _ = std::fs::remove_file(&temporary);
    match linked {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    }
}

pub(super) fn read_pid(dir: &Path) -> io::Result<Option<PidFile>> {
    read_json(&pid_path(dir))
}
