//! Tells the node's sampler when an attempt last saved a checkpoint, and until when it may have.
//!
//! An attempt may have saved if it wrote a file of unknown kind, if its directories cannot be
//! searched, or if it wrote much more than its logs and those directories show. Only its first node
//! searches.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::timeout;

use crate::attempt::usage::{Metrics, Saves, process_ids};
use crate::files::job::checkpoints::{Found, Search};
use crate::isolation::paths::UserPath;
use crate::layout::{AttemptKey, Layout};
use crate::node::host::Host;
use crate::os::processes::written_bytes_of;
use crate::process::shim::{read_exit, supervised};

/// Longest wait for a search, whose storage may hang.
const SEARCH_TIME: Duration = Duration::from_secs(5);
/// How often the bytes of a log, and of another file, may be written on their way through pipes and
/// to the job's storage.
const LOG_COPIES: u64 = 5;
const FILE_COPIES: u64 = 3;
/// Unexplained bytes between two searches that suggest a checkpoint: this many, and more for each
/// second than heartbeats write.
const UNEXPLAINED_BYTES: u64 = 512 << 10;
const BACKGROUND_RATE: u64 = 16 << 10;

/// What an attempt has written until one moment.
#[derive(Debug, Clone, Copy)]
struct Written {
    time: SystemTime,
    /// By the kernel's count.
    bytes: u64,
    log_bytes: u64,
}

/// Follows the checkpoints of one attempt.
#[derive(Debug)]
pub(super) struct Checkpoints {
    /// When the attempt started.
    since: SystemTime,
    /// At the last search that succeeded.
    searched: Written,
    has_saved: bool,
}

impl Checkpoints {
    pub(super) fn new(since: SystemTime) -> Self {
        Self {
            since,
            searched: Written {
                time: since,
                bytes: 0,
                log_bytes: 0,
            },
            has_saved: false,
        }
    }

    /// Leaves out what was written until now: by the job preparation, or before the agent
    /// restarted.
    pub(super) async fn start(&mut self, layout: &Arc<Layout>, has_written: bool) {
        if !has_written {
            self.searched.time = SystemTime::now();
        } else if layout.node_index == 0 && !layout.gpus.is_empty() {
            self.searched = written(layout).await.unwrap_or(self.searched);
        }
    }

    /// Searches the directories that outlive the attempt.
    pub(super) async fn search(
        &mut self,
        host: &Host,
        usage: &Metrics,
        key: &AttemptKey,
        layout: &Arc<Layout>,
    ) {
        if layout.node_index != 0 || !usage.needs_checkpoints(key) {
            return;
        }
        let now = written(layout).await.unwrap_or(self.searched);
        let is_scratch = |root: &UserPath| {
            root.starts_with(&layout.job_root) && layout.volume_of(root).is_none()
        };
        let outputs = layout.outputs.iter().map(|output| &output.path);
        let work_dir = layout.on_host(&layout.work_dir);
        let roots = outputs.chain([&work_dir]);
        let (own, shared) = roots
            .filter(|root| !is_scratch(root))
            .cloned()
            .partition(|root| root.to_string().contains(&layout.uid));
        let search = Search {
            own,
            shared,
            scratch: UserPath::from(&layout.job_root),
            since: self.since,
            searched: self.searched.time,
            written_bytes: now.bytes,
        };
        let search = host.share.find_checkpoint(&layout.user.credentials, search);
        let found = timeout(SEARCH_TIME, Box::pin(search)).await;
        let saves = self.judge(found.ok().and_then(Result::ok), now);
        usage.set_saves(key, saves);
    }

    /// `found` is `None` if the search failed.
    fn judge(&mut self, found: Option<Found>, now: Written) -> Saves {
        let Some(found) = found else {
            return Saves {
                is_unseen: true,
                ..Saves::default()
            };
        };
        let before = std::mem::replace(&mut self.searched, now);
        let passed = now.time.duration_since(before.time).unwrap_or_default();
        let logged = now.log_bytes.saturating_sub(before.log_bytes);
        let explained = (UNEXPLAINED_BYTES + passed.as_secs() * BACKGROUND_RATE)
            .saturating_add(logged.saturating_mul(LOG_COPIES))
            .saturating_add(found.changed_bytes.saturating_mul(FILE_COPIES));
        // One checkpoint shows where the job saves, so what it writes elsewhere is something else,
        // unless the search no longer covers its directories.
        self.has_saved |= found.saved.is_some();
        let is_covered = self.has_saved && !found.is_incomplete;
        let wrote_elsewhere = !is_covered && now.bytes.saturating_sub(before.bytes) > explained;
        let possible = found.possible.max(wrote_elsewhere.then_some(now.time));
        let offset = |time: Option<SystemTime>| {
            let after = time.and_then(|time| time.duration_since(self.since).ok());
            after.unwrap_or_default().as_secs_f64()
        };
        Saves {
            saved: offset(found.saved),
            possible: offset(possible),
            is_unseen: found.is_incomplete && !self.has_saved,
        }
    }
}

/// `None` if the counters of a process cannot be read in time.
async fn written(layout: &Arc<Layout>) -> Option<Written> {
    let layout = Arc::clone(layout);
    let count = tokio::task::spawn_blocking(move || {
        let logs = std::fs::read_dir(&layout.spool_dir).into_iter().flatten();
        let sizes = logs.filter_map(|log| Some(log.ok()?.metadata().ok()?.len()));
        Written {
            time: SystemTime::now(),
            bytes: written_by_tasks(&layout.state_dir.join("tasks")),
            log_bytes: sizes.sum(),
        }
    });
    timeout(SEARCH_TIME, count).await.ok()?.ok()
}

/// The count of a process passes to its parent when it exits, and finally to the exit record of its
/// task.
fn written_by_tasks(tasks: &Path) -> u64 {
    let all = std::fs::read_dir(tasks).into_iter().flatten().flatten();
    let ended = all.filter_map(|task| Some(read_exit(&task.path()).ok()??.written_bytes));
    let ended = ended.fold(0, u64::saturating_add);
    let shims = supervised(tasks).into_iter().map(|task| task.shim);
    let running: BTreeSet<i32> = shims.chain(process_ids(tasks)).collect();
    let running = running.into_iter().map(written_bytes_of);
    running.fold(ended, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn written(seconds: u64, mib: u64, log_mib: u64) -> Written {
        Written {
            time: at(seconds),
            bytes: mib << 20,
            log_bytes: log_mib << 20,
        }
    }

    #[test]
    fn only_writes_that_no_log_or_file_explains_may_be_a_checkpoint() {
        let mut checkpoints = Checkpoints::new(at(0));
        let mut possible = |found, now| checkpoints.judge(Some(found), now).possible as u64;
        let nothing = Found::default();
        assert_eq!(possible(nothing, written(60, 1, 0)), 0, "heartbeats");
        assert_eq!(possible(nothing, written(120, 300, 100)), 0, "a long log");
        let samples = Found {
            changed_bytes: 50 << 20,
            ..nothing
        };
        assert_eq!(possible(samples, written(180, 350, 100)), 0);
        assert_eq!(possible(nothing, written(240, 360, 100)), 240);
        let saved = Found {
            saved: Some(at(250)),
            ..nothing
        };
        assert_eq!(possible(saved, written(300, 900, 100)), 0);
    }

    #[test]
    fn a_search_that_fails_or_is_cut_short_proves_no_loss() {
        let mut checkpoints = Checkpoints::new(at(0));
        let mut is_unseen = |found| checkpoints.judge(found, written(60, 0, 0)).is_unseen;
        let mut found = Found::default();
        assert!(is_unseen(None) && !is_unseen(Some(found)));
        found.is_incomplete = true;
        assert!(is_unseen(Some(found)));
        found.saved = Some(at(30));
        assert!(!is_unseen(Some(found)) && is_unseen(None));
    }
}
