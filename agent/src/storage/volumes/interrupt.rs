//! Discards a job's pending writes to a server that is not responding.
//!
//! A process with such writes survives every signal and keeps its GPUs. Only the file system can
//! discard the writes, and it then discards those of all processes. This is therefore done only if
//! the finished job is the file system's only user on the host: no other mount shares it in any
//! mount namespace, and no mount of it was detached while in use. Otherwise the processes wait for
//! their server. Copies of the job's own mount do not count, because every service and container
//! with its own mount namespace has one.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use serde::{Deserialize, Serialize};

use super::record::{MountOrigin, MountRecord};
use crate::isolation::sandbox::{CLUSTER_MOUNTS, JOB_MOUNT_ROOT, JOB_MOUNTS};
use crate::os::mountinfo::{self, MountEntry};
use crate::os::processes;
use crate::process::helper::{Failure, Helper, HelperError, Request};

/// Times that writes are given up in one go, and the pause between.
const TRIES: u32 = 20;
const PAUSE: Duration = Duration::from_millis(100);

/// For a helper.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InterruptRequest {
    target: PathBuf,
    made: MountOrigin,
    /// Processes of the job that were killed and do not end.
    hanging: Vec<i32>,
}

impl Request for InterruptRequest {
    type Answer = Interrupted;
    const KIND: &'static str = "interrupt";

    fn what(&self) -> String {
        format!("discarding pending writes to {}", self.target.display())
    }

    fn perform(self) -> Result<Interrupted, Failure> {
        perform(&self)
    }
}

/// What came of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Interrupted {
    /// What was written was given up.
    Done,
    /// Others may write to the same file system.
    Shared,
    /// The agent mounted nothing there.
    Absent,
}

/// Gives up what is being written to a volume of an ended job, if no one else can be writing there.
/// `hanging`: processes that were killed and do not end; it takes no longer than they do.
///
/// # Errors
/// The system's.
pub async fn interrupt(
    helper: &Helper,
    record: &MountRecord,
    target: &Path,
    hanging: Vec<i32>,
) -> Result<Interrupted, HelperError> {
    let (Some(made), Ok(Some(mounted))) = (record.get(target), mountinfo::find(target)) else {
        return Ok(Interrupted::Absent);
    };
    if record.daemon(target).is_bucket() {
        record.daemon(target).note_given_up();
        super::remote::uploads::abandon(&record.daemon(target));
        return Ok(Interrupted::Done);
    }
    // A mount that starts now could share the file system.
    let Ok(_alone) = record.mounting.try_write() else {
        return Ok(Interrupted::Shared);
    };
    if record.is_detached(&mounted.number) {
        return Ok(Interrupted::Shared);
    }
    let request = InterruptRequest {
        target: target.to_owned(),
        made,
        hanging,
    };
    helper.ask(request).await
}

/// In the helper.
fn perform(request: &InterruptRequest) -> Result<Interrupted, Failure> {
    let failed = |error: io::Error| Failure::new(format!("cannot read the mount tables: {error}"));
    let mounted = super::mounting::find(&request.target)?;
    let Some(mounted) = mounted.filter(|mounted| request.made.includes(mounted)) else {
        return Ok(Interrupted::Absent);
    };
    let here = mountinfo::table().map_err(failed)?;
    let same = here.iter().filter(|other| other.number == mounted.number);
    let count = same.count();
    if count > 1 || elsewhere(&mounted).map_err(failed)? {
        return Ok(Interrupted::Shared);
    }
    let flags = MntFlags::MNT_FORCE | MntFlags::UMOUNT_NOFOLLOW;
    let pids = &request.hanging;
    let ended = |pid: &i32| processes::get(*pid).is_none_or(|process| process.has_exited());
    for _ in 0..TRIES {
        match umount2(&request.target, flags) {
            Ok(()) => break,
            // Killed processes may start further writes before they exit.
            Err(nix::Error::EBUSY) => std::thread::sleep(PAUSE),
            Err(error) => {
                return Err(Failure::new(format!(
                    "{}: cannot discard its pending writes: {error}",
                    request.target.display()
                )));
            }
        }
        if !pids.is_empty() && pids.iter().all(ended) {
            break;
        }
    }
    Ok(Interrupted::Done)
}

/// Whether another mount namespace has this file system at a place of its own.
fn elsewhere(mounted: &MountEntry) -> io::Result<bool> {
    let namespace = |process: &Path| std::fs::read_link(process.join("ns/mnt")).ok();
    let copied = mounted.target.strip_prefix("/").unwrap_or(&mounted.target);
    let is_copy = |other: &MountEntry| {
        other.target.ends_with(copied)
            || [JOB_MOUNTS, JOB_MOUNT_ROOT, CLUSTER_MOUNTS]
                .iter()
                .any(|root| other.target.starts_with(root))
    };
    let shares = |other: &MountEntry| other.number == mounted.number && !is_copy(other);
    let mut seen: BTreeSet<PathBuf> = namespace(Path::new("/proc/self")).into_iter().collect();
    for entry in std::fs::read_dir("/proc")?.flatten() {
        // What is no process has none, and neither has one that just ended.
        let process = entry.path();
        if namespace(&process).is_some_and(|namespace| seen.insert(namespace)) {
            let table = mountinfo::read(&process.join("mountinfo"));
            if table.is_ok_and(|table| table.iter().any(shares)) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
