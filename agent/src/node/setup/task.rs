//! Starts or reattaches to the setup task, evaluates its exit, and stops it.
//!
//! Starting the task is never cancelled midway, so a started task is always tracked.

use std::sync::Arc;

use tracing::warn;
use trainyard_runtime::private_dir;

use trainyard_shared::job::error_code::ErrorCode;

use super::plan::{Run, Task};
use super::reconciler::{CLEAN_RETRY_MAX, CLEAN_RETRY_MIN, Interrupt, Reconciler, Step};
use super::record::problem;
use crate::observed::problem::{Problem, signal_words};
use crate::os::file::tail;
use crate::os::removal::remove_tree;
use crate::process::shim::{self, Adopted, ExitReason, ExitRecord, Leftover, TaskLost};

/// How much of the end of stderr an error quotes.
const QUOTED_BYTES: u64 = 2_048;
const QUOTED_LINES: usize = 10;

impl Reconciler {
    pub(super) async fn create_directories(&mut self, task: &Task) -> Step<()> {
        let run = self.record.as_ref().map_or(1, |r| r.progress.run);
        let run = Run::new(&self.host, run);
        for dir in [run.spool(), run.work()] {
            let made = private_dir::create(&dir);
            made.map_err(|error| {
                let message = self.on_node(&format!("{}: {error}", dir.display()));
                problem(ErrorCode::NodeError, message, [("node", self.node_name())])
            })?;
        }
        let (share, wanted) = (
            Arc::clone(&self.share),
            Vec::from_iter(task.directory.clone()),
        );
        let making = async move { share.create_directories(wanted).await };
        self.interruptible(making).await?.map_err(|error| {
            let message = self.on_node(&format!(
                "cannot create the log directory of the setup task: {error}. Choose a stdOutErrPathPrefix that the node's task user can write to"
            ));
            problem(ErrorCode::OutputDirectoryError, message, [("node", self.node_name())])
        })?;
        Ok(())
    }

    /// Starts the task, or finds it again, and waits for its end.
    pub(super) async fn run_task(
        &mut self,
        task: &Task,
        resumed: bool,
    ) -> Step<Result<ExitRecord, TaskLost>> {
        if self.running.is_none() && resumed {
            let adopted = shim::adopt(&task.spec.dir).await;
            match adopted
                .map_err(|error| self.task_failed(&error.to_string(), None, String::new()))?
            {
                Adopted::Running(handle) => {
                    self.line("agent restarted; reattached to the setup task");
                    self.running = Some(handle);
                }
                Adopted::Ended(record) => return Ok(Ok(record)),
                Adopted::Lost(lost) => return Ok(Err(lost)),
                Adopted::NeverStarted => {}
            }
        }
        if self.running.is_none() {
            let _ = remove_tree(&task.spec.dir);
            self.change(|progress| progress.started = true);
            #[allow(clippy::disallowed_methods)] // Not a task of an attempt.
            let spawned = shim::spawn(self.host.helper.program(), &task.spec).await;
            let handle = spawned
                .map_err(|error| self.task_failed(&error.to_string(), None, String::new()))?;
            self.line("setup task: started");
            self.running = Some(handle);
        }
        let Some(mut handle) = self.running.take() else {
            return Err(Interrupt::Superseded);
        };
        let superseded = self.superseded();
        let ended = tokio::select! {
            biased;
            () = superseded => None,
            ended = handle.wait() => Some(ended),
        };
        match ended {
            Some(ended) => Ok(ended),
            None => {
                self.running = Some(handle);
                Err(Interrupt::Superseded)
            }
        }
    }

    pub(super) async fn judge(
        &mut self,
        task: &Task,
        end: Result<ExitRecord, TaskLost>,
    ) -> Step<()> {
        let record = match end {
            Ok(record) => record,
            Err(lost) => return Err(self.task_failed(&lost.message, None, String::new()).into()),
        };
        if record.reason == ExitReason::NotStarted {
            return Err(self
                .task_failed(&record.message, None, String::new())
                .into());
        }
        let code = record.exit_code;
        self.line(&format!("setup task: exited with status {code}"));
        self.change(|progress| progress.exit_code = Some(code));
        if let Some(missing) = &record.share_error {
            self.line(&format!("output on the share: {missing}"));
            for stream in [&task.spec.stdout, &task.spec.stderr] {
                if let Some(to) = &stream.share
                    && let Err(error) = self.share.copy(&stream.spool, to, None).await
                {
                    self.line(&format!("{to} is incomplete: {error}"));
                    break;
                }
            }
        }
        self.outlast(&record).await;
        if code == 0 {
            return Ok(());
        }
        let quoted = last_lines(task);
        let last = quoted.lines().next_back().unwrap_or_default();
        let said = if last.is_empty() {
            String::new()
        } else {
            format!(": {last}")
        };
        let mut message = format!(
            "the setup task exited with status {code}{}{said}; see {} in {}",
            signal_words(code),
            task.stderr,
            task.logs
        );
        for mount in &task.withheld {
            let name = &mount.volume.relative_mount_path;
            message.push_str(&format!(
                ". The task does not get the object store at {name}, because jobs can write to it; if it needs that, bind it only with `readOnly`"
            ));
        }
        Err(self.task_failed(&message, Some(code), quoted).into())
    }

    /// Ends the setup task, if one may run, and waits until nothing of it is left.
    pub(super) async fn end_task(&mut self) {
        let Some(record) = &self.record else { return };
        let same_boot = record.progress.boot_id == self.host.boot_id;
        let started = record.progress.started && same_boot;
        if self.running.is_none() && started {
            let dir = Run::new(&self.host, record.progress.run).task();
            match shim::adopt(&dir).await {
                Ok(Adopted::Running(handle)) => self.running = Some(handle),
                Ok(_) => {}
                Err(error) => warn!(%error, "the result of the setup task is unknown"),
            }
        }
        if let Some(mut handle) = self.running.take() {
            self.line("the setup task is no longer needed; stopping it");
            handle.stop();
            match handle.wait().await {
                Ok(record) => self.outlast(&record).await,
                Err(lost) => self.line(&lost.message),
            }
        }
    }

    /// Waits for processes that SIGKILL has not ended yet.
    async fn outlast(&mut self, record: &ExitRecord) {
        let mut pause = CLEAN_RETRY_MIN;
        let lives = || record.leftover.iter().any(Leftover::is_alive);
        if lives() {
            self.line(
                "processes of the setup task are stuck in the kernel; waiting for them to exit",
            );
        }
        while lives() {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(CLEAN_RETRY_MAX);
        }
    }

    pub(super) fn task_failed(
        &self,
        message: &str,
        exit_code: Option<i32>,
        stderr: String,
    ) -> Problem {
        let mut details = vec![("node", self.node_name())];
        details.extend(exit_code.map(|code| ("exitCode", code.to_string())));
        if !stderr.is_empty() {
            details.push(("stderr", stderr));
        }
        problem(
            ErrorCode::NodeSetupTaskFailed,
            self.on_node(message),
            details,
        )
    }
}

/// The last lines of the task's stderr.
fn last_lines(task: &Task) -> String {
    let text = tail(&task.spec.stderr.spool, QUOTED_BYTES).unwrap_or_default();
    let text = task.mask.output(&text, text.len() as u64 >= QUOTED_BYTES);
    let lines: Vec<&str> = text.trim_end().lines().collect();
    lines[lines.len().saturating_sub(QUOTED_LINES)..].join("\n")
}
