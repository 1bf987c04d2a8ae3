//! Decides whether the kernel's out-of-memory kills explain the end of a task.
//!
//! The kernel counts them for the whole job, and names no victim. So the tasks of steps that die of
//! SIGKILL each claim one kill, and a task that finds none left was killed by something else.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use super::protocol::TaskSpec;
use crate::os::controllers::LimitGroup;

/// The job's count of kills when a task started.
#[derive(Debug, Clone, Copy)]
pub(super) struct OomKills(u64);

impl OomKills {
    pub(super) fn of(spec: &TaskSpec) -> Self {
        Self(spec.bounds.iter().map(LimitGroup::killed_for_memory).sum())
    }

    /// Call once, when the task has ended. `has_sigkill`: it died of a SIGKILL that its shim did
    /// not send.
    pub(super) fn explain_end(self, spec: &TaskSpec, has_sigkill: bool) -> bool {
        let (Self(before), Self(now)) = (self, Self::of(spec));
        let claims = spec
            .slurm
            .as_ref()
            .and_then(|task| task.claimed_kills.as_ref());
        match claims.filter(|_| has_sigkill && now > before) {
            Some(path) => claim(path, before, now).unwrap_or(true),
            None => now > before,
        }
    }
}

/// Claims one of the kills with the numbers after `before`, up to `now`, if one is left.
fn claim(path: &Path, before: u64, now: u64) -> io::Result<bool> {
    let mut options = File::options();
    let file = options
        .read(true)
        .write(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    file.lock()?;
    let mut claimed = [0; 8];
    file.read_at(&mut claimed, 0)?;
    let next = u64::from_le_bytes(claimed).max(before).saturating_add(1);
    if next <= now {
        file.write_all_at(&next.to_le_bytes(), 0)?;
    }
    Ok(next <= now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kill_explains_one_task() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("claims");
        let claims = [(0, 2), (0, 2), (0, 2), (4, 5), (0, 5), (0, 6)];
        let found = claims.map(|(before, now)| claim(&path, before, now).unwrap());
        assert_eq!(found, [true, true, false, true, false, true]);
    }
}
