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

/// How many of a job's latest kills a task can claim.
const CLAIMABLE_MAX: u64 = 1 << 16;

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

/// Claims the oldest unclaimed kill among those numbered from `before` to just below `now`. Newer
/// ones are left for tasks that started later.
fn claim(path: &Path, before: u64, now: u64) -> io::Result<bool> {
    let mut options = File::options();
    let file = options
        .read(true)
        .write(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    file.lock()?;
    let first = before.max(now.saturating_sub(CLAIMABLE_MAX));
    let mut claims = vec![0; (first..now).count()];
    file.read_at(&mut claims, first)?;
    let unclaimed = (first..).zip(claims).find(|(_, claim)| *claim == 0);
    if let Some((number, _)) = unclaimed {
        file.write_all_at(&[1], number)?;
    }
    Ok(unclaimed.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kill_explains_one_task() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("claims");
        let claims = [(0, 2), (0, 2), (0, 2), (2, 3), (0, 3), (0, 4)];
        let found = claims.map(|(before, now)| claim(&path, before, now).unwrap());
        assert_eq!(found, [true, true, false, true, false, true]);
    }

    #[test]
    fn a_later_task_that_claims_first_leaves_the_earlier_kill() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("claims");
        let found = [(1, 2), (0, 2), (0, 2)].map(|(before, now)| claim(&path, before, now));
        assert_eq!(found.map(Result::unwrap), [true, true, false]);
    }
}
