//! What the node remembers of the login `PATH` of each account.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::isolation::paths::UserPath;

/// How long an answer is used. A profile may also depend on things that are not watched.
const LIFETIME: Duration = Duration::from_secs(600);

/// The last answer of one account's login shell. A job that asks the shell holds the lock, so that
/// the jobs which start with it share its answer.
pub(super) type Slot = Arc<tokio::sync::Mutex<Option<Answer>>>;

/// By user ID and workspace, which decides what the profile can see. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct LoginPaths(Arc<parking_lot::Mutex<BTreeMap<(u32, String), Slot>>>);

impl LoginPaths {
    pub(super) fn slot(&self, uid: u32, workspace: &str) -> Slot {
        let mut slots = self.0.lock();
        Arc::clone(slots.entry((uid, workspace.to_owned())).or_default())
    }
}

#[derive(Debug, Clone)]
pub(super) struct Answer {
    /// `None`: the shell has never reported it.
    pub(super) path: Option<String>,
    /// The files that the profile has read, if the shell can tell.
    pub(super) sourced: Vec<UserPath>,
    /// Of the profile's files afterwards. `None`: they could not be examined.
    pub(super) fingerprint: Option<u64>,
    /// Whether the shell failed the last time, so that `path` is from an earlier one.
    pub(super) has_failed: bool,
    pub(super) time: Instant,
}

impl Answer {
    /// Whether it holds for a profile with this fingerprint.
    pub(super) fn is_current(&self, fingerprint: Option<u64>, now: Instant) -> bool {
        self.path.is_some()
            && fingerprint.is_some_and(|now| self.fingerprint == Some(now))
            && now.duration_since(self.time) < LIFETIME
    }
}

/// The `PATH` and the sourced files in the output of [`crate::launch::login_path`].
pub(super) fn parse(output: &str) -> (Option<String>, Vec<UserPath>) {
    let values = |prefix| {
        let values = output
            .lines()
            .filter_map(move |line| line.strip_prefix(prefix));
        values.filter(|value| !value.contains('\0'))
    };
    let sourced = values("SOURCED=").filter(|path| path.starts_with('/'));
    (
        values("PATH=").next().map(str::to_owned),
        sourced.map(UserPath::from).collect(),
    )
}
