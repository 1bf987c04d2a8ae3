//! Decides which workspaces may use the node's copy of an image.
//!
//! An image that was pulled with a job's password serves only the workspaces that have pulled it
//! themselves. The records are keyed by the image's ID, so that its digest or another of its names
//! gives no access. A pull with a password is marked before it starts, so that an image is never
//! open to all because the agent or the job stopped halfway.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;

use super::records::hash;
use super::runtime::{ContainerError, ContainerSpec, Runtime};
use crate::os::file::replace_durably;

/// The directory of the records, below the runtime's state.
const RECORDS: &str = "private";

/// Held while a list of workspaces is rewritten: two names can have one ID.
static WRITING: Mutex<()> = Mutex::new(());

/// A pull in progress.
pub(super) struct Pull {
    /// The IDs that the node had before. `None` if the node has no private image, and the pull has
    /// no password.
    earlier: Option<BTreeSet<String>>,
    /// The mark of an earlier pull with a password that was interrupted.
    mark: Option<String>,
}

impl Pull {
    /// Whether all workspaces may use its result, whatever that is.
    pub(super) fn is_public(&self) -> bool {
        self.earlier.is_none()
    }
}

impl Runtime {
    /// The caller pulls the image, and then calls [`Runtime::finish_pull`] or
    /// [`Runtime::cancel_pull`].
    pub(super) async fn begin_pull(&self, wanted: &ContainerSpec) -> Result<Pull, ContainerError> {
        let (image, path) = (&wanted.image, self.mark_of(&wanted.image));
        let (mark, mut earlier) = (fs::read_to_string(&path).ok(), None);
        if wanted.login.is_some() || self.state.join(RECORDS).exists() {
            let ids = earlier.insert(self.image_ids().await?);
            if wanted.login.is_some() && mark.is_none() {
                let ids = Vec::from_iter(ids.iter().map(|id| format!("={id}")));
                write(&path, &ids.join("\n")).map_err(|error| cannot_record(image, &error))?;
            }
        }
        Ok(Pull { earlier, mark })
    }

    pub(super) fn cancel_pull(&self, pull: &Pull, wanted: &ContainerSpec) {
        if pull.mark.is_none() {
            let _ = fs::remove_file(self.mark_of(&wanted.image));
        }
    }

    /// Whether the node had the image before this pull, for other workspaces only.
    pub(super) fn is_withheld(&self, pull: &Pull, wanted: &ContainerSpec, id: &str) -> bool {
        pull.earlier.iter().any(|ids| ids.contains(id)) && !self.may_use(wanted, id)
    }

    /// Records who may use the image that was pulled.
    pub(super) fn finish_pull(
        &self,
        pull: &Pull,
        wanted: &ContainerSpec,
        id: &str,
    ) -> Result<(), ContainerError> {
        let Some(earlier) = &pull.earlier else {
            return Ok(());
        };
        let path = self.workspaces_of(id);
        let _writing = WRITING.lock();
        let was_there = earlier.contains(id);
        let listed = fs::read_to_string(&path).ok().filter(|_| was_there);
        // A password takes no image away from those who could use it before.
        let is_new = !was_there || pull.mark.iter().any(|mark| !predates(id, mark));
        let recorded = if listed.is_some() || is_new && wanted.login.is_some() {
            let mut workspaces: BTreeSet<&str> =
                listed.iter().flat_map(|text| text.lines()).collect();
            workspaces.insert(&wanted.access.workspace);
            write(&path, &Vec::from_iter(workspaces).join("\n"))
        } else if was_there {
            Ok(())
        } else {
            remove(&path)
        };
        let recorded = recorded.and_then(|()| remove(&self.mark_of(&wanted.image)));
        recorded.map_err(|error| cannot_record(&wanted.image, &error))
    }

    /// Removes the record of an image that housekeeping has removed, unless the node still has it
    /// under another name.
    pub(super) async fn forget_workspaces(&self, id: &str) {
        let path = self.workspaces_of(id);
        if path.exists() && self.image_ids().await.is_ok_and(|ids| !ids.contains(id)) {
            let _ = fs::remove_file(path);
        }
    }

    /// Whether the job's workspace may use the node's image with this ID.
    pub(super) fn may_use(&self, wanted: &ContainerSpec, id: &str) -> bool {
        // In this order, because a pull removes its mark after it has written the list.
        let mark = fs::read_to_string(self.mark_of(&wanted.image)).ok();
        match fs::read_to_string(self.workspaces_of(id)) {
            Ok(listed) => listed.lines().any(|line| line == wanted.access.workspace),
            Err(error) => {
                error.kind() == io::ErrorKind::NotFound
                    && mark.is_none_or(|mark| predates(id, &mark))
            }
        }
    }

    /// The file that exists while the image of this name may be the unrecorded result of a pull
    /// with a password. It lists the IDs that the node had before, each as `=ID`.
    fn mark_of(&self, image: &str) -> PathBuf {
        self.record_path("pull", image.strip_suffix(":latest").unwrap_or(image))
    }

    /// The file with the workspaces that may use an image, one on each line. Without it, all may.
    fn workspaces_of(&self, id: &str) -> PathBuf {
        self.record_path("workspaces", id)
    }

    fn record_path(&self, kind: &str, key: &str) -> PathBuf {
        let name = format!("{}.{kind}", hash(&format!("{} {key}", self.name())));
        self.state.join(RECORDS).join(name)
    }
}

/// Whether the node had the image before the marked pull.
fn predates(id: &str, mark: &str) -> bool {
    mark.lines().any(|line| line.strip_prefix('=') == Some(id))
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    replace_durably(path, text.as_bytes())
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn cannot_record(image: &str, error: &io::Error) -> ContainerError {
    ContainerError(format!("cannot record who may use {image}: {error}"))
}

#[cfg(test)]
mod tests {
    use crate::container::tests::{Node, job};

    #[tokio::test]
    async fn an_image_serves_the_workspaces_that_have_pulled_it_under_any_name() {
        let node = Node::new();
        node.push("x", 1);
        node.resolve(&job("a", "x", true)).await.unwrap();
        node.load("alias", 1);
        node.set("down");
        assert!(node.has("a", "x").await);
        assert!(!node.has("b", "x").await && !node.has("b", "alias").await);
        let denied = node.resolve(&job("b", "x", true)).await.unwrap_err();
        assert!(
            denied.0.contains("password of another workspace"),
            "{denied}"
        );
        assert!(!node.has("b", "x").await && node.has("a", "x").await);
        node.unset("down");
        node.resolve(&job("b", "x", true)).await.unwrap();
        node.set("down");
        assert!(node.has("a", "x").await && node.has("b", "x").await);
        assert!(!node.has("c", "x").await);
    }

    #[tokio::test]
    async fn a_password_takes_no_image_from_other_workspaces() {
        let node = Node::new();
        node.load("loaded", 1);
        node.push("same", 1);
        node.resolve(&job("a", "same", true)).await.unwrap();
        node.resolve(&job("a", "later", true)).await.unwrap_err();
        node.load("later", 2);
        node.push("public", 3);
        node.resolve(&job("a", "public", false)).await.unwrap();
        let interrupted = job("a", "public", true);
        node.runtime.begin_pull(&interrupted).await.unwrap();
        node.set("down");
        for name in ["loaded", "same", "later", "public"] {
            assert!(node.has("b", name).await, "{name}");
        }
    }

    #[tokio::test]
    async fn an_interrupted_pull_leaves_the_image_closed() {
        let node = Node::new();
        node.runtime.begin_pull(&job("a", "x", true)).await.unwrap();
        node.load("x", 1);
        assert!(!node.has("b", "x").await && !node.has("b", "x").await);
        node.push("x", 1);
        node.resolve(&job("a", "x", true)).await.unwrap();
        node.set("down");
        assert!(!node.has("b", "x").await && node.has("a", "x").await);
    }

    #[tokio::test]
    async fn the_list_of_registries_spares_only_images_that_were_loaded() {
        let node = Node::new();
        node.load("loaded", 1);
        node.push("pulled", 2);
        node.push("new", 3);
        node.resolve(&job("a", "pulled", false)).await.unwrap();
        for (name, is_allowed) in [("loaded", true), ("pulled", false), ("new", false)] {
            let mut job = job("a", name, false);
            job.access.registries = Some(vec!["other.example".to_owned()]);
            assert_eq!(node.resolve(&job).await.is_ok(), is_allowed, "{name}");
        }
    }
}
