//! Waits for unresponsive storage before the tasks start.
//!
//! The first attempt of a job fails after one deadline, because another node may be able to reach
//! the storage. Each further attempt waits twice as long. The schedulers requeue the job however
//! often this happens.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use trainyard_shared::job::error_code::ErrorCode;

use super::{Runner, task_user};
use crate::attempt::interrupt::{Step, interruptible};
use crate::attempt::problem::Problem;
use crate::files::job::JobFilesError;
use crate::isolation::paths::UserPath;
use crate::node::health::outages;
use crate::node::health::storage::{self, Storage};
use crate::node::host::Host;
use crate::process::helper::HelperError;
use crate::storage::volumes;

/// Longest wait of one attempt.
const LONGEST: Duration = Duration::from_secs(60);
/// The wait counts against the job's time limit, so it takes at most one part in this many.
const PART_OF_LIMIT: u64 = 20;

/// The error of a call that has a deadline.
pub(super) trait CallError: Send + 'static {
    fn is_timeout(&self) -> bool;
}

impl CallError for JobFilesError {
    fn is_timeout(&self) -> bool {
        matches!(self, JobFilesError::Deadline { .. })
    }
}

impl CallError for HelperError {
    fn is_timeout(&self) -> bool {
        matches!(self, HelperError::Deadline { .. })
    }
}

impl Runner {
    /// Makes a call that touches these paths, and that may be repeated. `call` gets its deadline,
    /// which is `usual` at first. If the storage does not answer, the attempt fails with the error
    /// `code`.
    pub(super) async fn on_storage<E, F>(
        &mut self,
        code: ErrorCode,
        paths: &[UserPath],
        usual: Duration,
        call: impl Fn(Duration) -> F + Clone + Send + Sync + 'static,
    ) -> Step<Result<(), E>>
    where
        E: CallError,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        let (host, started) = (Arc::clone(&self.host), Instant::now());
        let end = started + self.longest_wait(usual);
        let uid = task_user(&self.facts, &self.assignment).credentials.uid;
        let storage = || Storage {
            name: mounts_of(&host, paths),
            uid,
        };
        let mut deadline = usual;
        loop {
            if host.hung_storage.is_empty() || !host.hung_storage.contains(&storage()) {
                match interruptible(&mut self.goal, call(deadline)).await? {
                    Err(error) if error.is_timeout() => {}
                    Ok(()) => return Ok(Ok(())),
                    // A mount whose server is gone may fail instead of hanging.
                    Err(error) => {
                        let failing = outages::failing_mount_of(&host, paths);
                        let Some(name) = interruptible(&mut self.goal, failing).await? else {
                            return Ok(Err(error));
                        };
                        let waited = started.elapsed();
                        return Err(Problem::storage(&self.assignment, code, &name, waited).into());
                    }
                }
                let call = call.clone();
                storage::probe(&host, storage(), move |deadline| {
                    let calling = call(deadline);
                    async move { !calling.await.is_err_and(|error| error.is_timeout()) }
                });
            }
            let hung = storage();
            self.log.line(&format!("{} is not responding", hung.name));
            let answered = timeout_at(end, host.hung_storage.answered(&hung));
            let answered = interruptible(&mut self.goal, answered).await?;
            if answered.is_err() || Instant::now() >= end {
                let waited = started.elapsed();
                return Err(Problem::storage(&self.assignment, code, &hung.name, waited).into());
            }
            // It may only be slow.
            deadline = usual.max(end - Instant::now());
        }
    }

    fn longest_wait(&self, usual: Duration) -> Duration {
        let spec = self.assignment.spec.as_ref();
        let limit = spec.and_then(|spec| spec.constraints.as_ref()?.max_wall_clock_time);
        let share = limit.map(|limit| limit.seconds.unsigned_abs() / PART_OF_LIMIT);
        let doubled = usual.saturating_mul(1 << self.key.attempt.saturating_sub(1).min(16));
        let most = share.map_or(LONGEST, |share| LONGEST.min(Duration::from_secs(share)));
        doubled.min(most).max(usual)
    }
}

/// Names the mounts that hold these paths, such as `the storage at /home (nas:/home)`. Touches none
/// of them.
fn mounts_of(host: &Host, paths: &[UserPath]) -> String {
    let table = volumes::mounts_below("/".as_ref()).unwrap_or_default();
    let mount_of = |path: &UserPath| {
        let holding = table.iter().filter(|mount| path.starts_with(*mount));
        let mount = holding.max_by_key(|mount| mount.as_os_str().len())?;
        let device = volumes::device_at(mount)?.name;
        // The mount point of a job's own volume differs for each attempt.
        Some(if mount.starts_with(host.dirs.jobs()) {
            device
        } else {
            format!("{} ({device})", mount.display())
        })
    };
    let is_local = |path: &&UserPath| volumes::holding(&host.dirs.data, path).is_none();
    let is_scratch = |path: &&UserPath| path.starts_with(&host.dirs.data) && is_local(path);
    let others = paths.iter().filter(|path| !is_scratch(path));
    let mut mounts: BTreeSet<String> = others.filter_map(mount_of).collect();
    if mounts.is_empty() {
        mounts.extend(paths.iter().filter_map(mount_of));
    }
    let mounts: Vec<String> = mounts.into_iter().collect();
    format!("the storage at {}", mounts.join(" or "))
}
