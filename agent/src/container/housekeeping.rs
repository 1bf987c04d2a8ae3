//! Removes the images and caches that the agent has recorded, when they are old or space is short.
//!
//! It must never remove an image without a record, an image to which an administrator has given
//! another name, or anything that a container uses or is about to use.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use tracing::{info, warn};
use trainyard_shared::job::image::qualified;

use super::claims::{self, Claim};
use super::daemonless::discard;
use super::records::{Kind, Record};
use super::runtime::{ContainerError, Runtime};
use crate::isolation::container::Container;

/// Directories wait here for their removal, so that no job finds half of one.
const TRASH: &str = "trash";
/// A file system is short of space with less than a tenth of it free, and less than these amounts.
const RESERVE_BYTES: u64 = 1 << 30;
const RESERVE_FILES: u64 = 100_000;
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a pass that could not free enough.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Frees space for a pull or a start that has run out of it. How much that needs is unknown, so
/// each round removes twice as many images.
#[derive(Debug, Default)]
pub(super) struct Room {
    removed: usize,
}

impl Room {
    /// Whether the work that ended with this error should be repeated.
    pub(super) async fn make(
        &mut self,
        runtime: &Runtime,
        error: &ContainerError,
        said: &mut impl FnMut(&str),
    ) -> bool {
        if !error.lacks_space() {
            return false;
        }
        let before = self.removed;
        for record in runtime.records() {
            if self.removed <= 2 * before
                && record.kind != Kind::Cache
                && runtime.evict(&record).await
            {
                self.removed += 1;
            }
        }
        if self.removed > before {
            said("the image store is full; removed the least recently used images");
        }
        self.removed > before
    }
}

impl Runtime {
    /// Removes what was last used before this time, except the latest version of the images that
    /// are `needed`. Returns the names of the pulled images that it removed.
    pub async fn remove_unused(&self, needed: &[String], before_s: u64) -> Vec<String> {
        self.remove_exited().await;
        let (records, mut removed) = (self.records(), Vec::new());
        let pulled = records.iter().filter(|record| record.kind == Kind::Pulled);
        let latest: BTreeMap<&str, &Record> = pulled.map(|it| (it.image.as_str(), it)).collect();
        for record in needed.iter().filter_map(|it| latest.get(&*qualified(it))) {
            self.note_use(record, None);
        }
        for record in records.iter().filter_map(|record| self.reload(record)) {
            if record.containers.iter().any(Container::is_running) {
                self.note_use(&record, None);
            } else if record.used_s < before_s
                && self.evict(&record).await
                && record.kind == Kind::Pulled
            {
                removed.push(record.image);
            }
        }
        removed
    }

    /// Keeps a reserve free in the image store and beside the caches, for as long as the agent
    /// runs.
    pub(crate) async fn keep_reserve(self) {
        let mut store = None;
        self.empty_trash().await;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if store.is_none() && self.has_records() {
                store = self.store().await;
                if store.is_none() {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
            let Some(store) = &store else { continue };
            if (is_short(store).await || is_short(&self.state).await) && !self.free(store).await {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns whether that was enough. Images go before caches, because they can be pulled again.
    async fn free(&self, store: &Path) -> bool {
        self.remove_exited().await;
        let mut records = self.records();
        records.sort_by_key(|record| record.kind == Kind::Cache);
        for record in records {
            let place = match record.kind {
                Kind::Pulled | Kind::Layer => store,
                Kind::Unpacked | Kind::Cache => &self.state,
            };
            if is_short(place).await {
                self.evict(&record).await;
            }
        }
        !is_short(store).await && !is_short(&self.state).await
    }

    /// Where the images are.
    async fn store(&self) -> Option<PathBuf> {
        if self.keeps_none() {
            return Some(self.state.clone());
        }
        // A program named docker may be podman.
        for template in ["{{.Store.GraphRoot}}", "{{.DockerRootDir}}"] {
            let found = self.ask(&["info", "--format", template], |_| ()).await;
            if let Some(path) = found.ok().filter(|path| path.starts_with('/')) {
                return Some(path.trim().into());
            }
        }
        None
    }

    /// Returns whether something was removed.
    async fn evict(&self, listed: &Record) -> bool {
        let removed = {
            let _alone = claims::REMOVAL.write().await;
            let record = self.reload(listed);
            let Some(record) =
                record.filter(|it| it.used_ms == listed.used_ms && !self.is_used(it))
            else {
                return false;
            };
            let removed = match record.kind {
                Kind::Pulled => self.remove_pulled(&record).await,
                Kind::Layer => self.remove_layer(&record).await,
                Kind::Unpacked | Kind::Cache => self.move_to_trash(&record),
            };
            removed.inspect(|_| self.forget(&record))
        };
        self.empty_trash().await;
        let (image, kind) = (&listed.image, listed.kind);
        match &removed {
            Ok(true) => info!(
                image,
                ?kind,
                "housekeeping removed an unused image or cache"
            ),
            Ok(false) => {}
            Err(error) => {
                warn!(image, ?kind, %error, "housekeeping cannot remove an image or cache")
            }
        }
        removed == Ok(true)
    }

    /// A layer holds on to the image below it.
    fn is_used(&self, record: &Record) -> bool {
        let is_above = |other: &Record| other.kind == Kind::Layer && other.id == record.id;
        Claim::exists(self, record.key())
            || record.containers.iter().any(Container::is_running)
            || record.kind == Kind::Pulled && self.records().iter().any(is_above)
    }

    /// Returns false if the image is gone, or is no longer the agent's.
    async fn remove_pulled(&self, record: &Record) -> Result<bool, ContainerError> {
        let (image, id) = (&record.image, &record.id);
        let removed = if self.keeps_none() {
            self.remove_file(record)?
        } else if !self.image_ids().await?.contains(id) {
            false
        } else {
            let named = self.inspect_image(image).await;
            let is_named = named.is_ok_and(|named| named.id() == id);
            // An image with other names only loses this one.
            let is_own = is_named || self.inspect_image(id).await?.tags().is_empty();
            if is_own {
                self.remove_image(if is_named { image } else { id }).await?;
            }
            is_own
        };
        self.forget_workspaces(id).await;
        Ok(removed)
    }

    async fn remove_layer(&self, record: &Record) -> Result<bool, ContainerError> {
        if self.inspect_image(&record.name).await.is_err() {
            // The image is gone only if the runtime works.
            return self.image_ids().await.map(|_| false);
        }
        self.remove_image(&record.name).await.map(|()| true)
    }

    /// Without `--force`, the runtime keeps an image that any container uses.
    async fn remove_image(&self, name: &str) -> Result<(), ContainerError> {
        match self.ask(&["rmi", "--no-prune", name], |_| ()).await {
            // podman before 4.3.
            Err(error) if error.0.contains("unknown flag") => {
                self.ask(&["rmi", name], |_| ()).await
            }
            removed => removed,
        }
        .map(drop)
    }

    fn remove_file(&self, record: &Record) -> Result<bool, ContainerError> {
        let (file, tag) = (self.image_file(&record.id), self.image_file(&record.image));
        // Old data: an image file may have been replaced by the link to a newer version.
        let was_there = !file.is_symlink() && unless_missing(fs::remove_file(file))?;
        if !tag.exists() {
            unless_missing(fs::remove_file(tag))?;
        }
        Ok(was_there)
    }

    fn move_to_trash(&self, record: &Record) -> Result<bool, ContainerError> {
        let trash = self.state.join(TRASH);
        let target = trash.join(format!("{}-{}", record.name, record.used_ms));
        let made = super::command::make_private(&trash);
        unless_missing(made.and_then(|()| fs::rename(self.directory_of(record), target)))
    }

    async fn empty_trash(&self) {
        let _turn = claims::turn(self, TRASH, || ()).await;
        let entries = fs::read_dir(self.state.join(TRASH)).into_iter().flatten();
        for path in Vec::from_iter(entries.flatten().map(|entry| entry.path())) {
            if let Err(error) = discard(path.clone()).await {
                warn!(path = %path.display(), %error, "housekeeping cannot remove a directory");
            }
        }
    }

    /// The directory of a cache or of an unpacked image. Only root can enter its parent.
    pub(super) fn directory_of(&self, record: &Record) -> PathBuf {
        let parent = match record.kind {
            Kind::Cache => "caches",
            _ => "unpacked",
        };
        self.state.join(parent).join(&record.name)
    }
}

/// Whether the operation found its file.
fn unless_missing(result: io::Result<()>) -> Result<bool, ContainerError> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(ContainerError(error.to_string())),
    }
}

async fn is_short(directory: &Path) -> bool {
    let directory = directory.to_owned();
    let Ok(Ok(disk)) = tokio::task::spawn_blocking(move || statvfs(&directory)).await else {
        return false;
    };
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    bytes(disk.blocks_available()) < RESERVE_BYTES.min(bytes(disk.blocks()) / 10)
        || disk.files_available() < RESERVE_FILES.min(disk.files() / 10)
}

#[cfg(test)]
mod tests;
