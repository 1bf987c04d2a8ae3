//! Gives all steps of a job the same version of an image. The attempt's runner reports the versions
//! of this node, and passes on those of the others.

use parking_lot::Mutex;
use tokio::sync::Notify;
use trainyard_proto::v1::ImageVersion;
use trainyard_shared::job::image_version::{STEP_IMAGES_MAX, is_same, label};

use crate::container::{ContainerError, ContainerSpec, Image, Runtime};

/// The versions that an attempt knows.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    /// Those that steps have run on this node.
    pub(crate) own: Mutex<Vec<ImageVersion>>,
    /// Those of the job's own container, of other nodes, and of earlier attempts.
    pub(crate) of_job: Mutex<Vec<ImageVersion>>,
    /// Notified when `own` has changed.
    pub(crate) changed: Notify,
}

impl Versions {
    /// The version that the job already has, or else the current one.
    pub(super) async fn image(
        &self,
        runtime: &Runtime,
        wanted: &ContainerSpec,
        said: &mut impl FnMut(&str),
    ) -> Result<Image, ContainerError> {
        let name = without_latest(&wanted.image);
        let known = [&self.of_job, &self.own].into_iter().find_map(|versions| {
            let is_wanted = |it: &&ImageVersion| {
                without_latest(&it.name) == name && it.architecture == std::env::consts::ARCH
            };
            versions.lock().iter().find(is_wanted).cloned()
        });
        let mut warning = None;
        if let Some(mut version) = known {
            // The tag may have moved on.
            version.is_current = false;
            match runtime.fetch(wanted, &version, said).await? {
                Ok(image) => return Ok(self.note(image, said)),
                Err(unavailable) => warning = Some(unavailable.warning(&version)),
            }
        }
        let mut image = runtime.resolve(wanted, true, said).await?;
        if let Some(warning) = warning {
            image.version.warning = warning;
        }
        Ok(self.note(image, said))
    }

    fn note(&self, image: Image, said: &mut impl FnMut(&str)) -> Image {
        let (version, mut own) = (&image.version, self.own.lock());
        let is_known = |it: &ImageVersion| it.name == version.name && is_same(it, version);
        if version.name.starts_with('/') || own.iter().any(is_known) {
            return image;
        }
        if !version.warning.is_empty() {
            said(&format!("warning: {}", version.warning));
        }
        said(&format!("{} is {}", version.name, label(version)));
        own.retain(|it| it.name != version.name);
        own.push(version.clone());
        own.truncate(STEP_IMAGES_MAX);
        self.changed.notify_one();
        image
    }
}

/// `IMAGE` and `IMAGE:latest` are one image.
fn without_latest(name: &str) -> &str {
    name.strip_suffix(":latest").unwrap_or(name)
}
