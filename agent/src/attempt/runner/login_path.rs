//! Lets a job find the programs on its account's login `PATH`, after those of the node.

use std::fs::File;
use std::io::{Read as _, read_to_string};
use std::sync::Arc;

use super::Runner;
use crate::attempt::interrupt::Step;
use crate::attempt::problem::Problem;
use crate::launch;
use crate::layout::Layout;

const MAX_BYTES: u64 = 32 << 10;

impl Runner {
    /// The user's profile runs as a task of the job. If it fails or hangs, the job still starts.
    pub(super) async fn add_login_path(&mut self, layout: Arc<Layout>) -> Step<Arc<Layout>> {
        // An older agent may have started the preparation without asking.
        let is_due = self.progress.login_path.is_none()
            && !self.progress.prepared
            && !layout.task_dir("job_prep").exists();
        let Some(question) = launch::login_path(&self.assignment, &layout).filter(|_| is_due)
        else {
            return Ok(layout);
        };
        self.start(&layout, &question).await?;
        self.interruptible_end().await?;
        let file = File::open(layout.task_dir(&question.name).join(launch::PRIVATE_STDOUT));
        let answer = file
            .and_then(|file| read_to_string(file.take(MAX_BYTES)))
            .unwrap_or_default();
        let path = answer
            .trim_end()
            .strip_prefix("PATH=")
            .filter(|path| !path.contains('\0'));
        if path.is_none() {
            self.log
                .line("the account's login shell did not report its PATH");
        }
        self.progress.login_path = Some(path.unwrap_or_default().to_owned());
        self.store();
        self.facts
            .site
            .login_path
            .clone_from(&self.progress.login_path);
        let layout = Layout::new(&self.host.dirs, &self.assignment, &self.facts).map(Arc::new);
        self.layout = layout.clone().ok();
        Ok(layout.map_err(|error| Problem::layout(&self.assignment, &error))?)
    }
}
