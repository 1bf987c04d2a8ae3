//! Deletes the temporary files of finished attempts in the background, so that the next job does
//! not wait for them.
//!
//! Directories are renamed into a *bin*, which only the agent can enter. A bin lies beside the
//! scratch or state directories, because those can be separate file systems. Its name is its
//! record: the next agent deletes the bins that it finds.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tracing::warn;
use trainyard_runtime::daemon::spawn;

use super::volumes;
use crate::os::clock;
use crate::os::removal::remove_tree;
use crate::process::helper::{Failure, Helper, HelperError, Request};

const PREFIX: &str = ".trainyard-trash-";
/// Time for one helper. Another continues its work.
const TURN: Duration = Duration::from_secs(600);

/// The path of a bin, which is created when it is first used.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Bin(PathBuf);

impl Bin {
    /// A new bin for what is in this scratch or state directory.
    pub(crate) fn beside(directory: &Path) -> Self {
        Self(directory.with_file_name(format!("{PREFIX}{:016x}", fastrand::u64(..))))
    }

    /// The bin at this path, if it is one.
    pub(crate) fn at(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?;
        name.starts_with(PREFIX).then(|| Self(path.to_owned()))
    }

    /// Takes a directory away, or else removes it now. Returns the mount points that stay. Blocks.
    pub(crate) fn take(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let rename = || {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&self.0)?;
            fs::rename(directory, self.0.join(format!("{:x}", fastrand::u64(..))))
        };
        // A rename would move the mounts of others.
        if fs::remove_dir(directory).is_ok()
            || volumes::mounts_below(directory)?.is_empty() && rename().is_ok()
        {
            return Ok(Vec::new());
        }
        remove_tree(directory)
    }
}

impl Request for Bin {
    type Answer = Vec<PathBuf>;
    const KIND: &'static str = "empty-bin";

    fn what(&self) -> String {
        format!("removing {}", self.0.display())
    }

    fn perform(self) -> Result<Vec<PathBuf>, Failure> {
        Ok(remove_tree(&self.0)?)
    }
}

/// The bins that are being deleted, one at a time.
#[derive(Debug, Clone, Default)]
pub struct Trash {
    /// Their number, and when the last one was deleted, by [`clock::boottime_ns`].
    state: watch::Sender<(usize, u64)>,
    turn: Arc<Mutex<()>>,
}

impl Trash {
    /// Starts to delete a bin that takes nothing more.
    pub(crate) fn empty(&self, helper: &Helper, bin: Bin) {
        if !bin.0.exists() {
            return;
        }
        self.state.send_modify(|(bins, _)| *bins += 1);
        let (trash, helper) = (self.clone(), helper.clone());
        spawn::spawn(async move {
            let _turn = trash.turn.lock().await;
            let removed = loop {
                match helper.ask_within(bin.clone(), TURN).await {
                    Err(HelperError::Deadline { .. }) => {}
                    removed => break removed,
                }
            };
            if !removed.as_ref().is_ok_and(Vec::is_empty) {
                let dir = bin.0.display();
                warn!(%dir, ?removed, "temporary files stay until the agent's next start");
            }
            let now_ns = clock::boottime_ns();
            (trash.state).send_modify(|state| *state = (state.0 - 1, now_ns));
        });
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.state.borrow().0 > 0
    }

    /// Whether files were waiting for their deletion at this time or later.
    pub(crate) fn was_pending_since(&self, ns: u64) -> bool {
        self.is_pending() || self.state.borrow().1 > ns
    }

    /// Returns when no deletion is pending.
    pub async fn emptied(&self) {
        let _ = self
            .state
            .subscribe()
            .wait_for(|(bins, _)| *bins == 0)
            .await;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_directory_leaves_at_once_and_its_files_later() {
        let jobs = tempfile::tempdir().unwrap();
        let scratch = jobs.path().join("scratch");
        let (bin, tmp) = (Bin::beside(&scratch), scratch.join("tmp"));
        fs::create_dir_all(&tmp).unwrap();
        bin.take(&tmp).unwrap();
        assert!(!tmp.exists() && !bin.0.exists(), "nothing is left to do");

        fs::create_dir(&tmp).unwrap();
        fs::write(tmp.join("file"), "x").unwrap();
        bin.take(&tmp).unwrap();
        let taken = bin.0.read_dir().unwrap().next().unwrap().unwrap().path();
        assert!(!tmp.exists() && taken.join("file").exists());
        assert_eq!(bin.0.metadata().unwrap().permissions().mode() & 0o77, 0);

        assert!(Bin::at(&scratch).is_none());
        Bin::at(&bin.0).unwrap().perform().unwrap();
        assert!(!bin.0.exists() && scratch.exists());
    }
}
