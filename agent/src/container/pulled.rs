//! Records the images that the agent pulled and when each was last used, and removes those that are
//! no longer used.
//!
//! It must never remove an image without a record, an image that was replaced since the pull, or an
//! image from which a container is starting. A record that cannot be written only keeps its image.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;
use tracing::{info, warn};
use trainyard_shared::text::hex;

use super::runtime::{ContainerError, Runtime, qualified};
use crate::os::clock;
use crate::os::file::{load_json, replace_json};

/// The directory of the records, below the runtime's state.
const RECORDS: &str = "pulled";

/// Held for reading while a container starts, and for writing while an image is removed.
pub(super) static IMAGE_USE: RwLock<()> = RwLock::const_new(());

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    image: String,
    /// The image's ID at the time of the pull. Empty for an image that is a file of the agent.
    id: String,
    used_s: u64,
}

/// Stores the record with the present time.
fn touch(path: &Path, mut record: Record) {
    record.used_s = record.used_s.max(clock::unix_ms() / 1_000);
    let written = fs::create_dir_all(path.parent().unwrap_or(path))
        .and_then(|()| replace_json(path, &record));
    if let Err(error) = written {
        warn!(image = record.image, %error, "cannot record the use of an image");
    }
}

impl Runtime {
    fn record_of(&self, image: &str) -> PathBuf {
        let hash = digest(&SHA256, format!("{} {image}", self.name()).as_bytes());
        self.state.join(RECORDS).join(hex::encode(hash.as_ref()))
    }

    /// To be called after the agent has pulled this image.
    pub(super) async fn note_pull(&self, image: &str) {
        let id = match self.keeps_none() {
            true => Ok(String::new()),
            false => self.image_id(image).await,
        };
        if let Ok(id) = id {
            let record = Record {
                image: image.to_owned(),
                id,
                used_s: 0,
            };
            touch(&self.record_of(image), record);
        }
    }

    pub(super) fn was_pulled(&self, image: &str) -> bool {
        self.record_of(image).exists()
    }

    /// Has no effect for an image that the agent did not pull.
    pub(super) fn note_use(&self, image: &str) {
        let path = self.record_of(image);
        if let Some(record) = load_json(&path) {
            touch(&path, record);
        }
    }

    pub(super) async fn image_id(&self, image: &str) -> Result<String, ContainerError> {
        let words = ["image", "inspect", "--format", "{{.Id}}", image];
        Ok(self.ask(&words, |_| ()).await?.trim().to_owned())
    }

    /// Removes the pulled images that are not `needed` and were last used before this time. Returns
    /// their names.
    pub async fn remove_unused(&self, needed: &[String], before_s: u64) -> Vec<String> {
        let needed: BTreeSet<String> = needed.iter().map(|it| qualified(it)).collect();
        let entries = fs::read_dir(self.state.join(RECORDS)).into_iter().flatten();
        let paths: Vec<PathBuf> = entries.flatten().map(|it| it.path()).collect();
        let mut removed = Vec::new();
        for path in paths {
            // Waiting for a long pull would delay all other containers. The next pass continues.
            let alone = IMAGE_USE.try_write().ok();
            let record: Option<Record> = load_json(&path);
            let Some(record) = record.filter(|it| self.record_of(&it.image) == path) else {
                continue;
            };
            if needed.contains(&record.image) {
                touch(&path, record);
            } else if alone.is_some() && record.used_s < before_s {
                let image = &record.image;
                match self.remove_image(&record).await {
                    Ok(was_there) => {
                        let _ = fs::remove_file(&path);
                        self.forget_workspaces(image, &record.id).await;
                        if was_there {
                            info!(image, "housekeeping removed an unused image");
                            removed.push(record.image);
                        }
                    }
                    Err(error) => warn!(image, %error, "housekeeping cannot remove an image"),
                }
            }
        }
        removed
    }

    /// Returns false if the image that was pulled no longer has this name.
    async fn remove_image(&self, record: &Record) -> Result<bool, ContainerError> {
        if self.keeps_none() {
            return match tokio::fs::remove_file(self.image_file(&record.image)).await {
                Ok(()) => Ok(true),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
                Err(error) => Err(ContainerError(error.to_string())),
            };
        }
        match self.image_id(&record.image).await {
            Ok(id) if id == record.id => {}
            Ok(_) => return Ok(false),
            // The image is gone only if the runtime works.
            Err(_) => {
                return self
                    .ask(&["images", "--quiet"], |_| ())
                    .await
                    .map(|_| false);
            }
        }
        // Without `--force`, the runtime keeps an image that any container uses. An image with
        // other names only loses this one.
        self.ask(&["rmi", &record.image], |_| ())
            .await
            .map(|_| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has a file with the ID for each image.
    const DOCKER: &str = r#"cd "$0"; for last; do :; done; file=${last##*/}
case $1 in image) cat "$file" ;; rmi) rm "$file" ;; esac"#;

    #[tokio::test]
    async fn only_unused_images_that_the_agent_pulled_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Runtime {
            program: "/bin/sh".into(),
            options: ["-c", DOCKER, dir.path().to_str().unwrap()]
                .map(str::to_owned)
                .to_vec(),
            state: dir.path().join("state"),
            lacks: None,
        };
        let all = ["old", "queued", "replaced", "gone", "foreign"];
        for name in all {
            fs::write(dir.path().join(name), "1").unwrap();
            match name {
                "foreign" => runtime.note_use(&qualified(name)),
                _ => runtime.note_pull(&qualified(name)).await,
            }
        }
        fs::write(dir.path().join("replaced"), "2").unwrap();
        fs::remove_file(dir.path().join("gone")).unwrap();
        let (needed, now_s) = (["queued".to_owned()], clock::unix_ms() / 1_000);
        assert!(
            runtime
                .remove_unused(&needed, now_s - 3_600)
                .await
                .is_empty()
        );
        let starting = IMAGE_USE.read().await;
        assert!(runtime.remove_unused(&needed, u64::MAX).await.is_empty());
        drop(starting);
        assert_eq!(
            runtime.remove_unused(&needed, u64::MAX).await,
            [qualified("old")]
        );
        let left = all.into_iter().filter(|it| dir.path().join(it).exists());
        assert_eq!(Vec::from_iter(left), ["queued", "replaced", "foreign"]);
        assert_eq!(
            fs::read_dir(runtime.state.join(RECORDS)).unwrap().count(),
            1
        );
    }
}
