//! Runs a job's mount command as a task: in the job's cgroups, under its lease, and under a shim
//! that tracks the processes that it leaves running.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use trainyard_runtime::daemon::spawn;
use trainyard_runtime::private_dir;

use super::mounting::{OUTPUT_MAX_BYTES, check_mounted, command_failed};
use crate::os::removal::remove_tree;
use crate::process::helper::{Failure, Helper, HelperError};
use crate::process::shim::{self, Adopted, Control, Handle, TaskSpec};

/// Time between two checks of whether a command has finished whose daemon keeps running.
const POLL: Duration = Duration::from_millis(10);

/// Kills a command that is given up, or whose attempt is stopped while it runs.
struct KillOnDrop(Option<Control>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(control) = &self.0 {
            control.kill();
        }
    }
}

/// Returns when the command has mounted something at `target`.
pub(super) async fn run_as_task(
    helper: &Helper,
    spec: &TaskSpec,
    target: &Path,
) -> Result<(), HelperError> {
    let mut handle = start(helper, spec).await?;
    let mut guard = KillOnDrop(Some(handle.control()));
    let finished = tokio::time::timeout(helper.deadline(), finish(&mut handle, spec)).await;
    // Collects the shim whenever it ends.
    spawn::spawn(async move { drop(handle.wait().await) });
    let finished = finished.map_err(|_| HelperError::Deadline {
        what: format!("mounting {}", target.display()),
        deadline_ms: helper.deadline().as_millis(),
    })?;
    let mounted = finished.and_then(|()| check_mounted(target));
    mounted.map_err(|Failure { message, output }| HelperError::Failed { message, output })?;
    guard.0 = None;
    Ok(())
}

async fn start(helper: &Helper, spec: &TaskSpec) -> Result<Handle, HelperError> {
    // The agent may have been restarted in the middle of the command.
    if let Ok(Adopted::Running(mut earlier)) = shim::adopt(&spec.dir).await {
        earlier.kill();
        let _ = earlier.wait().await;
    }
    remove_tree(&spec.dir).map_err(HelperError::Start)?;
    // Before the start, which cannot be cancelled: the clean-up looks for this directory.
    let created = private_dir::create(&spec.dir);
    created.map_err(HelperError::Start)?;
    #[allow(clippy::disallowed_methods)] // Not a task of an attempt.
    let spawned = shim::spawn(helper.program(), spec).await;
    spawned.map_err(|error| HelperError::Failed {
        message: format!("cannot start mountCommand: {error}"),
        output: String::new(),
    })
}

async fn finish(handle: &mut Handle, spec: &TaskSpec) -> Result<(), Failure> {
    let end = loop {
        match tokio::time::timeout(POLL, handle.wait()).await {
            Ok(end) => break end.map_err(|lost| Failure::new(lost.message))?,
            Err(_) if spec.dir.join(shim::READY).exists() => return Ok(()),
            Err(_) => {}
        }
    };
    if end.exit_code == 0 {
        return Ok(());
    }
    let mut output = Vec::new();
    for stream in [&spec.stdout, &spec.stderr] {
        let file = File::open(&stream.spool);
        let _ = file.and_then(|file| file.take(OUTPUT_MAX_BYTES / 2).read_to_end(&mut output));
    }
    let output = String::from_utf8_lossy(&output).trim().to_owned();
    let status = format!("exit status: {}", end.exit_code);
    let message = if output.is_empty() {
        status
    } else {
        format!("{output} ({status})")
    };
    Err(command_failed(Failure { message, output }, &spec.user))
}
