//! Gives a continuation (`--continue`) the scratch directory of the job that it continues. The
//! files stay in place, because programs store absolute paths.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use super::Runner;
use crate::layout::AttemptKey;
use crate::observed::AttemptFiles;
use crate::storage::workdir;

const POLL: Duration = Duration::from_millis(200);

impl Runner {
    /// The user could write to the directory meanwhile, so root first closes it, and then removes
    /// the names that it will use.
    pub(super) async fn prepare_continuation(&mut self, scratch: &Path) -> io::Result<()> {
        self.progress.has_earlier_files = true;
        let is_other = |key: &AttemptKey, files: &AttemptFiles| {
            *key != self.key && files.alive && files.scratch == scratch
        };
        while !self.host.observed.files_where(is_other).is_empty() {
            tokio::time::sleep(POLL).await;
        }
        drop(self.host.kept.removal.lock().await);
        let Some(layout) = self.first_layout.as_ref().ok().filter(|_| scratch.exists()) else {
            return Ok(());
        };
        fs::set_permissions(scratch, Permissions::from_mode(0o1700))?;
        let (host, user) = (&self.host, &layout.user.credentials);
        let tidied = workdir::tidy(&host.helper, &host.trash, layout, user, None).await;
        tidied.map(drop).map_err(io::Error::other)
    }
}
