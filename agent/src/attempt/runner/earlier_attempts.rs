//! Deals with the files that earlier attempts have left on this node.
//!
//! A later attempt of a job without a storage gets the earlier one's output, which is moved into
//! its new scratch directory. A [continuation](super::continuation) keeps the whole directory.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::fcntl::{RenameFlags, renameat2};
use trainyard_shared::job::files::WORKDIR;

use super::Runner;
use crate::attempt::interrupt::Step;
use crate::attempt::problem::Problem;
use crate::layout::{AttemptKey, Layout, last_segment};
use crate::storage::kept::KeptChange;
use crate::storage::removed::Removed;
use crate::storage::workdir;

/// See `AttemptNodeStatus.missing_files`.
const MAX_WARNINGS: usize = 4;

impl Runner {
    /// Makes the scratch directory ready for an attempt that has not begun.
    pub(super) async fn clear_scratch(&mut self) -> Step<()> {
        let scratch = self.host.dirs.scratch_of(&self.assignment);
        let cleared = if self.assignment.continuation.is_some() {
            self.prepare_continuation(&scratch).await
        } else if scratch.symlink_metadata().is_ok() {
            // This node has taken part in the same attempt before.
            let user = super::task_user(&self.facts, &self.assignment).credentials;
            let removed = workdir::remove(&self.host.helper, &scratch, Some(&user)).await;
            removed.map(drop).map_err(io::Error::other)
        } else {
            Ok(())
        };
        cleared.map_err(|error| {
            Problem::node(&self.assignment, "its working directory", &error).into()
        })
    }

    /// Fetches the output of an earlier attempt, and warns of files that are not here.
    pub(super) async fn find_earlier_output(&mut self, layout: &Layout) {
        let has_output = layout.has_output_in_scratch();
        let continuation = self.assignment.continuation.clone();
        if has_output && continuation.is_none() {
            self.fetch_output(layout).await;
        }
        (self.host.observed).set_files(&self.key, |files| {
            files.uses.remove(&self.key.uid);
        });
        let has_workdir = continuation.is_some()
            && layout.output_dir(WORKDIR).is_none()
            && layout.work_dir.starts_with(&layout.job_root);
        let what = match (has_output, has_workdir) {
            (false, false) => return,
            (true, false) => "$TRAINYARD_OUTPUT",
            (false, true) => "working directory",
            (true, true) => "$TRAINYARD_OUTPUT and working directory",
        };
        let previous = last_segment(&self.assignment.previous_node).to_owned();
        if previous.is_empty() || layout.node_index > 0 {
            return;
        }
        let mut earlier = self.host.observed.files_of_job(&self.key.uid);
        earlier.retain(|(key, _)| *key != self.key);
        if let Some(continuation) = continuation.filter(|_| earlier.is_empty()) {
            earlier = self.host.observed.files_of_job(&continuation.uid);
        }
        let remedy = if has_output {
            "give the workspace a storage"
        } else {
            "write them to $TRAINYARD_OUTPUT"
        };
        let why = if previous != layout.node {
            format!(
                "they are on the disk of {previous}, and it now runs on {}",
                layout.node
            )
        } else if let Some((_, files)) = earlier.last()
            && let Some(removed) = files
                .removed
                .scratch
                .as_ref()
                .filter(|_| !files.is_left_unchanged)
        {
            removed.clone()
        } else {
            return;
        };
        self.note_missing(format!(
            "the job lacks the latest files of its {what}: {why}; to keep files on every node, {remedy}"
        ));
    }

    /// Renames only the first directory of the path segment, so root follows no link.
    async fn fetch_output(&mut self, layout: &Layout) {
        let name = self.assignment.path_segment.split('/').next();
        let name = name.unwrap_or_default().to_owned();
        let account = Some(layout.user.credentials.uid);
        let earlier = self.host.observed.files_of_job(&self.key.uid);
        let first = if self.assignment.follows_trial { 2 } else { 1 };
        for (key, files) in earlier
            .into_iter()
            .rev()
            .filter(|(key, _)| key.attempt >= first)
        {
            let is_own = files.credentials.as_ref().map(|user| user.uid) == account;
            let rename = || {
                let (from, to) = (File::open(&files.scratch)?, File::open(&layout.job_root)?);
                io::Result::Ok(renameat2(
                    from,
                    &*name,
                    to,
                    &*name,
                    RenameFlags::RENAME_NOREPLACE,
                )?)
            };
            if !files.alive && files.left_bytes.is_some() && is_own && rename().is_ok() {
                self.progress.has_earlier_files = true;
                self.store();
                (self.log).line(&format!("took over the output of attempt {}", key.attempt));
                return self.recount(key, &files.scratch).await;
            }
        }
    }

    async fn recount(&self, key: AttemptKey, scratch: &Path) {
        let Ok(left) = workdir::recount(&self.host.helper, &self.host.trash, scratch).await else {
            return;
        };
        let state_dir = self.host.dirs.state_dir(&key.uid, key.attempt);
        let removed = Removed {
            left_bytes: Some(left.bytes),
            ..Removed::read(&state_dir)
        };
        if removed.write(&state_dir).is_ok() {
            self.host.kept.tell(KeptChange::Shrunk(key));
        }
    }

    /// Tells the user, in the execution log and in the job's status.
    pub(super) fn note_missing(&mut self, warning: String) {
        let warning = self.mask().text(&warning).into_owned();
        self.log.line(&format!("warning: {warning}"));
        let missing = &mut self.progress.status.missing_files;
        if missing.len() < MAX_WARNINGS && !missing.contains(&warning) {
            missing.push(warning);
            self.report();
        }
    }
}
