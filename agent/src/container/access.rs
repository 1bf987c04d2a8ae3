//! Decides whether a job may use the node's copy of an image, or must pull it.
//!
//! An image that was pulled with a job's password serves only the workspaces that have pulled it
//! themselves. The records are keyed by the image's ID, so that its digest or another of its names
//! gives no access. A pull with a password is marked before it starts, so that an image is never
//! open to all because the agent or the job stopped halfway.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fs, io};

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::OwnedMutexGuard;
use trainyard_shared::text::hex;

use super::registries;
use super::runtime::{ContainerError, ContainerSpec, Runtime};
use crate::os::file::replace_durably;

/// The directory of the records, below the runtime's state.
const RECORDS: &str = "private";

/// A lock for each image that is being pulled, by the path of its mark.
static PULLS: Mutex<BTreeMap<PathBuf, Weak<tokio::sync::Mutex<()>>>> = Mutex::new(BTreeMap::new());
/// Held while a list of workspaces is rewritten: two names can have one ID.
static WRITING: Mutex<()> = Mutex::new(());

/// A pull in progress. Other pulls of the same name wait for it.
pub(super) struct Pull {
    /// The IDs that the node had before.
    earlier: BTreeSet<String>,
    /// Whether an earlier pull with a password was interrupted.
    was_marked: bool,
    /// Whether the node has the image, but not for this workspace.
    is_withheld: bool,
    _turn: OwnedMutexGuard<()>,
}

impl Runtime {
    /// Returns `None` if the job may use the node's copy. Otherwise the caller pulls the image and
    /// calls [`Runtime::finish_pull`].
    pub(super) async fn begin_pull(
        &self,
        wanted: &ContainerSpec,
        is_present: bool,
        said: &mut impl FnMut(&str),
    ) -> Result<Option<Pull>, ContainerError> {
        let (image, access) = (&wanted.image, &wanted.access);
        let is_allowed = registries::check(access.registries.as_deref(), image);
        // An image that an administrator has loaded comes from no registry.
        if !is_present || self.was_pulled(image) {
            is_allowed.clone().map_err(ContainerError)?;
        }
        if is_present && (!self.state.join(RECORDS).exists() || self.may_use(wanted).await) {
            return Ok(None);
        }
        is_allowed.map_err(ContainerError)?;
        let mark = self.mark_of(image);
        let lock = lock_of(&mark);
        let turn = match Arc::clone(&lock).try_lock_owned() {
            Ok(turn) => turn,
            Err(_) => {
                said(&format!("waiting for another job that is pulling {image}"));
                lock.lock_owned().await
            }
        };
        if self.may_use(wanted).await {
            return Ok(None);
        }
        let pull = Pull {
            earlier: self.identities(image).await.unwrap_or_default(),
            was_marked: mark.exists(),
            is_withheld: is_present,
            _turn: turn,
        };
        if wanted.login.is_some() {
            write(&mark, image).map_err(|error| cannot_record(image, &error))?;
        }
        Ok(Some(pull))
    }

    /// Records who may use the image that was pulled, or passes the pull's error on.
    pub(super) async fn finish_pull(
        &self,
        pull: Pull,
        wanted: &ContainerSpec,
        pulled: Result<(), ContainerError>,
    ) -> Result<(), ContainerError> {
        let (image, mark) = (&wanted.image, self.mark_of(&wanted.image));
        if let Err(error) = pulled {
            if !pull.was_marked {
                let _ = fs::remove_file(mark);
            }
            if !pull.is_withheld {
                return Err(error);
            }
            return Err(ContainerError(format!(
                "{error}; the node's copy was pulled with the password of another workspace, so this job needs its own registry password"
            )));
        }
        self.note_pull(image).await;
        if !self.state.join(RECORDS).exists() {
            return Ok(());
        }
        let id = self.identity(image).await?;
        let path = self.workspaces_of(&id);
        let _writing = WRITING.lock();
        let was_there = pull.earlier.contains(&id);
        let listed = fs::read_to_string(&path).ok().filter(|_| was_there);
        // A password takes no image away from those who could use it before.
        let is_new = !was_there || pull.was_marked;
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
        let recorded = recorded.and_then(|()| remove(&mark));
        recorded.map_err(|error| cannot_record(image, &error))
    }

    /// Removes the record of an image that housekeeping has removed, unless the node still has it
    /// under another name.
    pub(super) async fn forget_workspaces(&self, image: &str, id: &str) {
        let id = if self.keeps_none() { image } else { bare(id) };
        let path = self.workspaces_of(id);
        if path.exists()
            && self
                .identities(image)
                .await
                .is_ok_and(|ids| !ids.contains(id))
        {
            let _ = fs::remove_file(path);
        }
    }

    /// Whether the node has the image, and the job's workspace may use it.
    async fn may_use(&self, wanted: &ContainerSpec) -> bool {
        let Ok(id) = self.identity(&wanted.image).await else {
            return false;
        };
        // In this order, because a pull removes its mark after it has written the list.
        let is_marked = self.mark_of(&wanted.image).exists();
        match fs::read_to_string(self.workspaces_of(&id)) {
            Ok(listed) => listed.lines().any(|line| line == wanted.access.workspace),
            Err(error) => error.kind() == io::ErrorKind::NotFound && !is_marked,
        }
    }

    /// The ID of the node's copy. An image that is a file of the agent has only its name.
    async fn identity(&self, image: &str) -> Result<String, ContainerError> {
        if !self.keeps_none() {
            return Ok(bare(&self.image_id(image).await?).to_owned());
        }
        let found = fs::metadata(self.image_file(image));
        found.map_err(|error| ContainerError(format!("{image}: {error}")))?;
        Ok(image.to_owned())
    }

    /// The IDs of the node's images that a pull of this name could result in.
    async fn identities(&self, image: &str) -> Result<BTreeSet<String>, ContainerError> {
        if self.keeps_none() {
            return Ok(self.identity(image).await.into_iter().collect());
        }
        let listed = self
            .ask(&["images", "--quiet", "--no-trunc"], |_| ())
            .await?;
        Ok(listed.lines().map(|id| bare(id).to_owned()).collect())
    }

    /// The file that exists while the image of this name may be the unrecorded result of a pull
    /// with a password.
    fn mark_of(&self, image: &str) -> PathBuf {
        self.record_path("pull", image.strip_suffix(":latest").unwrap_or(image))
    }

    /// The file with the workspaces that may use an image, one on each line. Without it, all may.
    fn workspaces_of(&self, id: &str) -> PathBuf {
        self.record_path("workspaces", id)
    }

    fn record_path(&self, kind: &str, key: &str) -> PathBuf {
        let hash = digest(&SHA256, format!("{} {key}", self.name()).as_bytes());
        let name = format!("{}.{kind}", hex::encode(hash.as_ref()));
        self.state.join(RECORDS).join(name)
    }
}

/// podman prints the algorithm of an ID in some places only.
fn bare(id: &str) -> &str {
    id.trim().trim_start_matches("sha256:")
}

fn lock_of(mark: &Path) -> Arc<tokio::sync::Mutex<()>> {
    let mut pulls = PULLS.lock();
    pulls.retain(|_, lock| lock.strong_count() > 0);
    let lock = pulls.get(mark).and_then(Weak::upgrade).unwrap_or_default();
    pulls.insert(mark.to_owned(), Arc::downgrade(&lock));
    lock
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
    use trainyard_proto::v1::{ImageSourceRegistry, PrivateRegistryCredentials};

    use super::*;
    use crate::container::Login;
    use crate::container::apptainer::tests::wanted;

    /// Has a file with the ID for each name.
    const DOCKER: &str = r#"cd "$0"; for last; do :; done
case $1 in image) cat "${last##*/}.id" ;; images) cat *.id 2>/dev/null || true ;; esac"#;

    struct Node {
        dir: tempfile::TempDir,
        runtime: Runtime,
    }

    impl Node {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let options = ["-c", DOCKER, dir.path().to_str().unwrap()];
            let runtime = Runtime {
                program: "/bin/sh".into(),
                options: options.map(str::to_owned).to_vec(),
                state: dir.path().join("state"),
                lacks: None,
            };
            Self { dir, runtime }
        }

        fn store(&self, name: &str, id: &str) {
            let path = self.dir.path().join(format!("{name}.id"));
            fs::write(path, format!("sha256:{id}\n")).unwrap();
        }

        async fn begin(&self, job: &ContainerSpec) -> Result<Option<Pull>, ContainerError> {
            let is_present = self.runtime.identity(&job.image).await.is_ok();
            self.runtime.begin_pull(job, is_present, &mut |_| ()).await
        }

        async fn must_pull(&self, workspace: &str, name: &str) -> bool {
            let job = job(workspace, name, false);
            self.begin(&job).await.unwrap().is_some()
        }

        /// `id`: what the registry serves; `None` if it refuses.
        async fn pull(&self, job: &ContainerSpec, id: Option<&str>) -> Result<(), ContainerError> {
            let pull = self.begin(job).await?.unwrap();
            let name = job.image.rsplit('/').next().unwrap();
            let pulled = id.map(|id| self.store(name, id));
            let pulled = pulled.ok_or(ContainerError("denied".to_owned()));
            self.runtime.finish_pull(pull, job, pulled).await
        }
    }

    fn job(workspace: &str, name: &str, has_password: bool) -> ContainerSpec {
        let mut job = wanted(&format!("r.example/{name}"));
        let registry = ImageSourceRegistry {
            image: job.image.clone(),
            credentials: has_password.then(PrivateRegistryCredentials::default),
            ..ImageSourceRegistry::default()
        };
        job.login = Login::of(&registry, &job.image);
        workspace.clone_into(&mut job.access.workspace);
        job
    }

    #[tokio::test]
    async fn an_image_serves_the_workspaces_that_have_pulled_it_under_any_name() {
        let node = Node::new();
        node.pull(&job("a", "x", true), Some("1")).await.unwrap();
        node.store("alias", "1");
        assert!(!node.must_pull("a", "x").await);
        assert!(node.must_pull("b", "x").await && node.must_pull("b", "alias").await);
        let denied = node.pull(&job("b", "x", true), None).await.unwrap_err();
        assert!(
            denied.0.contains("password of another workspace"),
            "{denied}"
        );
        assert!(node.must_pull("b", "x").await && !node.must_pull("a", "x").await);
        node.pull(&job("b", "x", true), Some("1")).await.unwrap();
        assert!(!node.must_pull("a", "x").await && !node.must_pull("b", "x").await);
        assert!(node.must_pull("c", "x").await);
    }

    #[tokio::test]
    async fn a_password_takes_no_image_from_other_workspaces() {
        let node = Node::new();
        node.store("loaded", "1");
        node.pull(&job("a", "same", true), Some("1")).await.unwrap();
        node.pull(&job("a", "later", true), None).await.unwrap_err();
        node.store("later", "2");
        node.pull(&job("a", "public", false), Some("3"))
            .await
            .unwrap();
        for name in ["loaded", "same", "later", "public"] {
            assert!(!node.must_pull("b", name).await, "{name}");
        }
    }

    #[tokio::test]
    async fn an_interrupted_pull_leaves_the_image_closed() {
        let node = Node::new();
        drop(node.begin(&job("a", "x", true)).await.unwrap());
        node.store("x", "1");
        node.pull(&job("b", "x", false), None).await.unwrap_err();
        assert!(node.must_pull("b", "x").await);
        node.pull(&job("a", "x", true), Some("1")).await.unwrap();
        assert!(node.must_pull("b", "x").await && !node.must_pull("a", "x").await);
    }

    #[tokio::test]
    async fn the_list_of_registries_spares_only_images_that_were_loaded() {
        let node = Node::new();
        node.store("loaded", "1");
        node.pull(&job("a", "pulled", false), Some("2"))
            .await
            .unwrap();
        for (name, is_allowed) in [("loaded", true), ("pulled", false), ("new", false)] {
            let mut job = job("a", name, false);
            job.access.registries = Some(vec!["other.example".to_owned()]);
            assert_eq!(node.begin(&job).await.is_ok(), is_allowed, "{name}");
        }
    }
}
