//! Completes the logs of a task that has ended, and warns the job if output was lost.

use trainyard_proto::v1::BatchAiError;
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::text::escape;

use super::Runner;
use crate::attempt::ending::End;
use crate::attempt::problem::node_name;
use crate::files::job::JobFilesError;
use crate::launch::TaskPlan;
use crate::process::shim::is_incomplete_file;

/// Most bytes of a reason, which includes a path that the user chose.
const REASON_MAX: usize = 600;

impl Runner {
    /// Tells the readers of a task's files that nothing more comes, and brings to the share what
    /// its shim could not.
    pub(super) async fn close_files(&mut self, plan: &TaskPlan, end: &End) {
        let names = [&plan.stdout, &plan.stderr];
        if names.iter().any(|name| name.is_empty()) {
            return;
        }
        for name in names {
            if !self.progress.closed_files.contains(name) {
                self.progress.closed_files.push(name.clone());
            }
        }
        self.host.observed.set_files(&self.key, |files| {
            files.closed.extend(names.into_iter().cloned());
        });
        let missing = match end {
            Ok(record) => record.share_error.clone(),
            Err(_) => Some("the task's supervisor process has exited".to_owned()),
        };
        let (Some(missing), Some(layout)) = (missing, &self.layout) else {
            return;
        };
        self.log.line(&format!(
            "task {}: output on the share: {missing}",
            plan.name
        ));
        if is_incomplete_file(&missing) {
            self.progress.incomplete_output.get_or_insert(missing);
        }
        for name in names.into_iter().filter(|_| layout.has_stdouterr) {
            let (from, to) = (layout.spool(name), layout.stdouterr_dir.join(name));
            if let Err(error) = self.share.copy(&from, &to, None).await {
                self.log
                    .line(&format!("{name} is incomplete on the share: {error}"));
                let cause = match error {
                    JobFilesError::Deadline { .. } => "the storage does not respond".to_owned(),
                    // The path is only the node's mount point.
                    other => other.to_string().replace(&format!("{to}: "), ""),
                };
                let reason = format!("{name} is incomplete on the share: {cause}");
                // A task that did not start has no log.
                if from.exists() {
                    self.progress.incomplete_output.get_or_insert(reason);
                }
                // A share that hangs would cost the deadline for each file.
                return;
            }
        }
    }

    /// Whether the spool has output that the share lacks.
    pub(super) fn lacks_logs_on_share(&self) -> bool {
        let reason = self.progress.incomplete_output.as_deref();
        reason.is_some_and(|reason| !is_incomplete_file(reason))
    }

    /// Copies the rest of the tasks' logs, after an outage of the share has ended.
    pub(super) async fn copy_logs_again(&mut self) {
        let Some(layout) = &self.layout else { return };
        for name in &self.progress.closed_files {
            let (from, to) = (layout.spool(name), layout.stdouterr_dir.join(name));
            if from.exists() && self.share.copy(&from, &to, None).await.is_err() {
                return;
            }
        }
        self.progress.incomplete_output = None;
        self.log.line("the logs on the share are now complete");
        let _ = self.log.finish().await;
    }

    /// Adds the warning to the node's status. Call it last, because an error in the status means a
    /// failure until the node is clean.
    pub(super) fn warn_of_incomplete_output(&mut self) {
        let Some(reason) = self.progress.incomplete_output.take() else {
            return;
        };
        let (node, reason) = (
            node_name(&self.assignment),
            escape::bounded(&reason, REASON_MAX),
        );
        let warning = BatchAiError {
            code: ErrorCode::OutputIncomplete.into(),
            message: format!(
                "On {node}, {reason}. Check the storage, and save the node's copy of the output with `trainyard job logs`."
            ),
            details: vec![detail("node", node)],
        };
        self.progress.status.errors.push((&warning).into());
    }
}
