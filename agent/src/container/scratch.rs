//! The files that podman writes for a container outside its store. A podman that is killed, as it
//! is when a job is cancelled, would leave the image's layers in its temporary directory.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use nix::unistd::mkdtemp;
use tokio::process::Command;
use tokio::sync::OnceCell;

use super::runtime::Runtime;
use crate::os::removal::remove_tree;

/// podman's temporary directory. Versions before 4.0 do not tell.
static TEMPORARY: OnceCell<Option<PathBuf>> = OnceCell::const_new();

impl Runtime {
    /// Where podman writes the ID of a container's first process, which saves a call.
    pub(super) fn pid_file(&self, name: &str) -> PathBuf {
        self.state.join(format!("{name}.pid"))
    }

    /// The link that records a container's temporary directory.
    fn temporary_link(&self, name: &str) -> PathBuf {
        self.state.join(format!("{name}.tmp"))
    }

    /// Gives a command for this container a directory of its own within podman's.
    pub(super) async fn confine_temporary(&self, name: &str, command: &mut Command) {
        if self.name() != "podman" {
            return;
        }
        let link = self.temporary_link(name);
        let parent = TEMPORARY.get_or_init(async || {
            let words = ["info", "--format", "{{.Store.ImageCopyTmpDir}}"];
            let answer = self.ask(&words, |_| ()).await.ok()?;
            Some(PathBuf::from(answer.trim())).filter(|path| path.is_absolute())
        });
        if let Some(parent) = parent.await
            && !link.is_symlink()
            && fs::create_dir_all(&self.state).is_ok()
            && let Ok(own) = mkdtemp(&parent.join("trainyard-image.XXXXXX"))
            && symlink(&own, &link).is_err()
        {
            let _ = fs::remove_dir(own);
        }
        if let Ok(own) = fs::read_link(link) {
            command.env("TMPDIR", own);
        }
    }

    /// Removes these files of a container.
    pub(super) async fn remove_scratch(&self, name: &str) {
        let _ = fs::remove_file(self.pid_file(name));
        let link = self.temporary_link(name);
        if let Ok(own) = fs::read_link(&link) {
            let _ = tokio::task::spawn_blocking(move || remove_tree(&own)).await;
            let _ = fs::remove_file(link);
        }
    }
}
