//! Counts the attempts that use each cluster volume. All attempts of the cluster on the node share
//! a volume, and the last one unmounts it.
//!
//! Mounts and unmounts of one target are serialised; different targets do not wait for each other.
//! This module also tells the health check which volumes are suspected to have failed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard};

use crate::layout::AttemptKey;

/// The users of each mount point.
#[derive(Debug, Default)]
pub struct ClusterMounts {
    targets: Mutex<BTreeMap<PathBuf, Target>>,
    stale: Mutex<BTreeSet<PathBuf>>,
    stale_came: Notify,
    suspects: Notify,
}

#[derive(Debug, Default)]
struct Target {
    users: BTreeSet<AttemptKey>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl ClusterMounts {
    fn target<T>(&self, path: &Path, action: impl FnOnce(&mut Target) -> T) -> T {
        action(self.targets.lock().entry(path.to_owned()).or_default())
    }

    /// Notes that an attempt needs the target mounted, before it is its turn to mount it.
    pub fn register(&self, path: &Path, user: &AttemptKey) {
        self.target(path, |target| target.users.insert(user.clone()));
    }

    /// Waits for the turn to mount or unmount the target; it lasts as long as the guard.
    pub async fn turn(&self, path: &Path) -> OwnedMutexGuard<()> {
        let turn = self.target(path, |target| Arc::clone(&target.turn));
        turn.lock_owned().await
    }

    /// Notes that an attempt is done with the target. Returns whether it was the last one, which
    /// unmounts; to be called during one's turn.
    pub fn release(&self, path: &Path, user: &AttemptKey) -> bool {
        self.target(path, |target| {
            target.users.remove(user);
            target.users.is_empty()
        })
    }

    /// Notes that the server does not know the handle of a mount any more: only another mount
    /// helps.
    pub fn say_stale(&self, path: &Path) {
        self.stale.lock().insert(path.to_owned());
        self.stale_came.notify_one();
    }

    /// Waits for the next mount with a stale handle. Cancelling it loses nothing.
    pub async fn next_stale(&self) -> PathBuf {
        loop {
            if let Some(path) = self.stale.lock().pop_first() {
                return path;
            }
            self.stale_came.notified().await;
        }
    }

    /// Requests a check of the volumes, after a failure or a recovery.
    pub fn mark_suspect(&self) {
        self.suspects.notify_one();
    }

    /// Waits until a check is requested.
    pub async fn suspects(&self) {
        self.suspects.notified().await;
    }

    /// Whether any attempt needs the target.
    pub fn is_used(&self, path: &Path) -> bool {
        self.target(path, |target| !target.users.is_empty())
    }

    /// Whether another attempt may be writing there. The setup, which has the number 0, finishes
    /// before any attempt starts.
    pub fn is_used_besides(&self, path: &Path, user: &AttemptKey) -> bool {
        self.target(path, |target| {
            let mut users = target.users.iter();
            users.any(|other| other != user && other.attempt > 0)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(attempt: u32) -> AttemptKey {
        AttemptKey {
            uid: "u".to_owned(),
            attempt,
        }
    }

    #[test]
    fn only_the_last_user_unmounts() {
        let mounts = ClusterMounts::default();
        let data = Path::new("/m/data");
        mounts.register(data, &key(1));
        mounts.register(data, &key(2));
        mounts.register(data, &key(2));
        assert!(!mounts.release(data, &key(2)));
        assert!(mounts.is_used(data));
        assert!(mounts.release(data, &key(1)));
        assert!(!mounts.is_used(data));
    }

    #[tokio::test]
    async fn each_stale_mount_is_reported_once() {
        let mounts = ClusterMounts::default();
        for path in ["/m/b", "/m/a", "/m/b"] {
            mounts.say_stale(Path::new(path));
        }
        assert_eq!(mounts.next_stale().await, Path::new("/m/a"));
        assert_eq!(mounts.next_stale().await, Path::new("/m/b"));
        let third = tokio::time::timeout(std::time::Duration::ZERO, mounts.next_stale());
        assert!(third.await.is_err());
    }
}
