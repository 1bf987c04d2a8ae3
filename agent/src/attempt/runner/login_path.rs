//! Lets a job find the programs on its account's login `PATH`, after those of the node.

use std::fs::File;
use std::io::Read as _;
use std::sync::Arc;
use std::time::Instant;

use super::Runner;
use crate::attempt::interrupt::{Step, interruptible, took};
use crate::attempt::login_paths::{Answer, parse};
use crate::attempt::problem::Problem;
use crate::isolation::paths::UserPath;
use crate::launch::{self, PROFILE_SECONDS, TaskPlan};
use crate::layout::Layout;

const MAX_BYTES: u64 = 128 << 10;

impl Runner {
    /// Uses what the node remembers, unless the profile has changed. If the profile fails or hangs,
    /// the job still starts.
    pub(super) async fn add_login_path(&mut self, layout: Arc<Layout>) -> Step<Arc<Layout>> {
        let is_due = self.progress.login_path.is_none() && !self.progress.prepared;
        let Some(question) = launch::login_path(&self.assignment, &layout).filter(|_| is_due)
        else {
            return Ok(layout);
        };
        let workspace = self.assignment.job.split('/').nth(1).unwrap_or_default();
        let slot = (self.registry.login_paths).slot(layout.user.credentials.uid, workspace);
        let arrived = Instant::now();
        let mut slot = interruptible(&mut self.goal, slot.lock()).await?;
        // An earlier agent has started the task, and the attempt must see it end.
        let has_asked = layout.task_dir(&question.name).exists();
        let is_current = match slot.clone().filter(|_| !has_asked) {
            Some(known) if known.time > arrived => true,
            Some(known) => {
                let fingerprint = self.profile_fingerprint(&layout, &known.sourced).await?;
                known.is_current(fingerprint, Instant::now())
            }
            None => false,
        };
        if !is_current {
            let earlier = slot.clone();
            *slot = Some(self.ask_login_shell(&layout, &question, earlier).await?);
        }
        let (path, has_failed) = slot
            .clone()
            .map_or((None, true), |answer| (answer.path, answer.has_failed));
        drop(slot);
        if has_failed {
            let instead = match path {
                Some(_) => "uses the PATH of an earlier login",
                None => "may not find the programs on it",
            };
            self.log.line(&format!(
                "the account's login shell exited early or did not report its PATH within {PROFILE_SECONDS} s, so the job {instead}"
            ));
        }
        self.progress.login_path = Some(path.unwrap_or_default());
        self.store();
        self.facts
            .site
            .login_path
            .clone_from(&self.progress.login_path);
        let layout = Layout::new(&self.host.dirs, &self.assignment, &self.facts).map(Arc::new);
        self.layout = layout.clone().ok();
        Ok(layout.map_err(|error| Problem::layout(&self.assignment, &error))?)
    }

    /// The user's profile runs as a task of the job.
    async fn ask_login_shell(
        &mut self,
        layout: &Arc<Layout>,
        question: &TaskPlan,
        earlier: Option<Answer>,
    ) -> Step<Answer> {
        let started = Instant::now();
        self.start(layout, question).await?;
        self.interruptible_end().await?;
        let mut output = Vec::new();
        let file = File::open(layout.task_dir(&question.name).join(launch::PRIVATE_STDOUT));
        let _ = file.and_then(|file| file.take(MAX_BYTES).read_to_end(&mut output));
        let (path, sourced) = parse(&String::from_utf8_lossy(&output));
        self.log.line(&format!(
            "the account's login profile took {}",
            took(started)
        ));
        Ok(Answer {
            has_failed: path.is_none(),
            path: path.or(earlier.and_then(|answer| answer.path)),
            fingerprint: self.profile_fingerprint(layout, &sourced).await?,
            sourced,
            time: Instant::now(),
        })
    }

    async fn profile_fingerprint(
        &mut self,
        layout: &Layout,
        sourced: &[UserPath],
    ) -> Step<Option<u64>> {
        let Some(home) = &layout.user.home else {
            return Ok(None);
        };
        let (user, home) = (&layout.user.credentials, UserPath::from(home));
        let asking = Box::pin(self.host.share.profile(user, home, sourced.to_vec()));
        Ok(interruptible(&mut self.goal, asking).await?.ok())
    }
}
