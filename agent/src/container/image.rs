//! Looks up an image in the node's store.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use serde::Deserialize;
use trainyard_proto::v1::ImageVersion;
use trainyard_shared::job::image::Reference;

use super::claims::{self, Claim};
use super::runtime::{ContainerError, IMAGES, Runtime};

/// The repository of the images that [`super::prepared`] makes.
pub(super) const PREPARED: &str = "localhost/trainyard-prepared";

/// An image on this node. Housekeeping does not remove it while this exists.
#[derive(Debug, Clone)]
pub struct Image {
    /// For apptainer and enroot, the ID is the name of the image's file.
    pub version: ImageVersion,
    pub(super) details: Details,
    _claim: Claim,
}

/// What podman and docker say about an image.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Details {
    id: String,
    digest: Option<String>,
    repo_digests: Option<Vec<String>>,
    repo_tags: Option<Vec<String>>,
    config: Option<Config>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Config {
    env: Option<Vec<String>>,
    working_dir: Option<String>,
    entrypoint: Option<Vec<String>>,
}

impl Details {
    pub(super) fn id(&self) -> &str {
        bare(&self.id)
    }

    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        let mut entries = self.config.as_ref()?.env.iter().flatten();
        entries.find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn working_directory(&self) -> String {
        let directory = self.config.as_ref().and_then(|it| it.working_dir.clone());
        directory.unwrap_or_default()
    }

    pub(super) fn entrypoint(&self) -> Vec<String> {
        let words = self.config.as_ref().and_then(|it| it.entrypoint.clone());
        words.unwrap_or_default()
    }

    pub(super) fn tags(&self) -> &[String] {
        self.repo_tags.as_deref().unwrap_or_default()
    }

    pub(super) fn is_prepared(&self) -> bool {
        let mut tags = self.tags().iter();
        tags.any(|tag| repository(tag) == PREPARED)
    }

    /// Its digests in the repository of `image`.
    pub(super) fn digests_for(&self, image: &str) -> Vec<&str> {
        let all = self.repo_digests.iter().flatten();
        let digests = all.filter(|name| repository(name) == repository(image));
        let digests = digests.filter_map(|name| Some(name.split_once('@')?.1));
        digests.collect()
    }

    /// podman lists several digests, and names the one it prefers.
    fn digest_for(&self, image: &str) -> String {
        let digests = self.digests_for(image).into_iter();
        let digest = digests.min_by_key(|digest| Some(*digest) != self.digest.as_deref());
        digest.unwrap_or_default().to_owned()
    }
}

impl Image {
    /// An image file that a binding or a Slurm job names. It has no version.
    pub(super) fn file(runtime: &Runtime, path: &str) -> Self {
        Self::new(runtime, path, path.to_owned(), Details::default())
    }

    /// An image that was pulled as `source`, and of which the runtime says nothing.
    pub(super) fn undescribed(runtime: &Runtime, name: &str, source: &str) -> Self {
        let mut image = Self::new(runtime, name, source.to_owned(), Details::default());
        image.version.warning = format!("{} cannot tell the version of {name}", runtime.name());
        image
    }

    fn new(runtime: &Runtime, name: &str, id: String, details: Details) -> Self {
        let named = [name, &id].map(|it| Some(it.split_once('@')?.1.to_owned()));
        let digest = named.into_iter().flatten().next();
        Self {
            _claim: Claim::new(runtime, &id),
            version: ImageVersion {
                name: name.to_owned(),
                digest: digest.unwrap_or_else(|| details.digest_for(name)),
                id,
                architecture: std::env::consts::ARCH.to_owned(),
                ..ImageVersion::default()
            },
            details,
        }
    }
}

impl Runtime {
    /// The node's image that has this name or ID, as a version of the image `name`.
    pub(super) async fn find_image(&self, name: &str, key: &str) -> Option<Image> {
        let _stable = claims::REMOVAL.read().await;
        if self.keeps_none() {
            return Some(Image::new(
                self,
                name,
                self.file_id(key)?,
                Details::default(),
            ));
        }
        let details = self.inspect_image(key).await.ok()?;
        Some(Image::new(self, name, details.id().to_owned(), details))
    }

    pub(super) async fn inspect_image(&self, key: &str) -> Result<Details, ContainerError> {
        let text = self.ask(&["image", "inspect", key], |_| ()).await?;
        let found = serde_json::from_str::<[Details; 1]>(&text);
        let [details] = found.map_err(|error| {
            ContainerError(format!("{} image inspect {key}: {error}", self.name()))
        })?;
        Ok(details)
    }

    /// The IDs of all images of the node.
    pub(super) async fn image_ids(&self) -> Result<BTreeSet<String>, ContainerError> {
        if self.keeps_none() {
            let files = fs::read_dir(self.state.join(IMAGES)).into_iter().flatten();
            let files = files.flatten().filter(|file| !file.path().is_symlink());
            return Ok(files.filter_map(|file| id_of(file.path())).collect());
        }
        let words = ["images", "--all", "--quiet", "--no-trunc"];
        let mut listed = self.ask(&words, |_| ()).await;
        // podman fails if an image is removed while it lists them.
        for _ in 0..3 {
            if matches!(&listed, Err(error) if error.0.contains("not known")) {
                listed = self.ask(&words, |_| ()).await;
            }
        }
        Ok(listed?.lines().map(|id| bare(id).to_owned()).collect())
    }

    /// Makes a name refer to this image.
    pub(super) async fn tag(&self, id: &str, name: &str) -> Result<(), ContainerError> {
        if !self.keeps_none() {
            return self.ask(&["tag", id, name], |_| ()).await.map(drop);
        }
        let (file, link) = (self.image_file(id), self.image_file(name));
        let beside = link.with_extension("new");
        let _ = fs::remove_file(&beside);
        std::os::unix::fs::symlink(file.file_name().unwrap_or_default(), &beside)
            .and_then(|()| fs::rename(&beside, &link))
            .map_err(|error| ContainerError(format!("{}: {error}", link.display())))
    }

    /// The file of an image of apptainer or enroot. If its digest is known, the file is named after
    /// that, and its tag is a link.
    pub(super) fn image_file(&self, image: &str) -> PathBuf {
        let form = if self.is_enroot() { "sqsh" } else { "sif" };
        let name = format!("{}.{form}", image.replace('/', "+"));
        self.state.join(IMAGES).join(name)
    }

    pub(super) fn file_id(&self, image: &str) -> Option<String> {
        let path = Some(self.image_file(image)).filter(|path| path.exists())?;
        fs::read_link(path).map_or(Some(image.to_owned()), id_of)
    }
}

fn id_of(file: PathBuf) -> Option<String> {
    Some(file.file_stem()?.to_str()?.replace('+', "/"))
}

/// The reference, if the name is a fully qualified one.
pub(super) fn reference(name: &str) -> Option<Reference> {
    Reference::parse(name)
        .ok()
        .filter(|it| it.to_string() == name)
}

/// The name without its tag and digest. A file or another source stays as it is.
pub(super) fn repository(image: &str) -> String {
    Reference::parse(image).map_or_else(|_| image.to_owned(), |it| it.repository())
}

/// podman prints the algorithm of an ID in some places only.
pub(super) fn bare(id: &str) -> &str {
    id.trim().trim_start_matches("sha256:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_is_that_of_the_jobs_repository() {
        let [a, b, c] = ["a", "b", "c"].map(|it| format!("sha256:{}", it.repeat(64)));
        let names = [
            format!("r.example/ubuntu@{a}"),
            format!("ubuntu@{b}"),
            format!("ubuntu@{c}"),
        ];
        let text = serde_json::json!({"RepoDigests": names, "Digest": c, "RepoTags": null});
        let details: Details = serde_json::from_value(text).unwrap();
        assert_eq!(details.digest_for("docker.io/library/ubuntu:24.04"), c);
        assert_eq!(details.digest_for("r.example/ubuntu"), a);
        assert_eq!(details.digest_for("r.example/other"), "");
    }
}
