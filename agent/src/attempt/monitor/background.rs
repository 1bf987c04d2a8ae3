//! Reports the end of a task in two parts if it leaves processes running: its result at once, and
//! the end of those processes later. See [`shim::TaskSpec::lingers`].

use std::path::Path;
use std::time::Duration;

use super::{Report, Task};
use crate::os::inotify::Watcher;
use crate::process::shim;

/// Time between two checks for the result if the kernel cannot watch the task's directory.
const POLL: Duration = Duration::from_millis(500);

impl Task {
    /// Whether the task has its result, and only background processes are left.
    pub(in crate::attempt) fn has_left_background(&self) -> bool {
        shim::read_result(&self.monitor.0.tasks.join(&self.name)).is_some()
    }

    /// As [`Task::wait`], for a task that may linger.
    pub(in crate::attempt) async fn supervise(mut self) {
        let monitor = self.monitor.clone();
        let dir = monitor.0.tasks.join(&self.name);
        let mut end = None;
        // The caller of a command reads its status from the task's directory.
        if !self.origin.is_subtask() {
            tokio::select! {
                ended = self.end() => end = Some(ended),
                () = until_result(&monitor.0.watcher, &dir) => {}
            }
        }
        let result = shim::read_result(&dir);
        let has_background = result.is_some();
        if let Some(result) = result {
            monitor.report(Report::Background(self.name.clone()));
            self.report_end(Ok(result));
        }
        let end = match end {
            Some(end) => end,
            None => self.end().await,
        };
        if has_background {
            monitor.report(Report::BackgroundEnded(self.name, Box::new(end)));
        } else {
            self.report_end(end);
        }
    }
}

async fn until_result(watcher: &Watcher, dir: &Path) {
    let mut changes = watcher.subscribe(dir).ok();
    while shim::read_result(dir).is_none() {
        let has_changed = match &mut changes {
            Some(changes) => changes.changed().await.is_ok(),
            None => false,
        };
        if !has_changed {
            tokio::time::sleep(POLL).await;
        }
    }
}
