//! Keeps an image of podman or docker with a layer in which its files belong to one user.
//!
//! Changing the owners takes many seconds for a real image, so it is done once, in a container that
//! has nothing of a job. The runtime commits that container only after all owners have changed, and
//! gives the result its name last. An image with that name is therefore complete. Unlike an
//! ID-mapped mount of an overlay, this works on Linux 5.15.

use std::time::{Duration, Instant};

use super::claims;
use super::extras::{Extras, VISIBLE_DEVICES};
use super::image::{Image, PREPARED};
use super::records::{Kind, Record, hash};
use super::runtime::{ContainerError, ContainerSpec, Runtime};
use crate::isolation::container::ownership::OwnershipRequest;
use crate::isolation::container::{Container, preload};
use crate::process::helper::Helper;

/// The job's own time limit ends the work before this.
const OWNERSHIP_MAX: Duration = Duration::from_secs(86_400);

impl Runtime {
    /// Starts a container from `source`, which is the image's ID or a layer above it.
    pub(super) async fn run_container(
        &self,
        wanted: &ContainerSpec,
        (image, source): (&Image, &str),
        said: impl FnMut(&str),
    ) -> Result<Container, ContainerError> {
        let mut wanted = wanted.clone();
        source.clone_into(&mut wanted.image);
        let preloaded = image.details.variable(preload::NAME);
        let renamed = preloaded.into_iter().flat_map(preload::renamed);
        let variables = &mut wanted.extras.variables;
        variables.extend(renamed);
        // A layer has another value than its image.
        if let Some(value) = image.details.variable(VISIBLE_DEVICES) {
            variables
                .entry(VISIBLE_DEVICES.to_owned())
                .or_insert(value.to_owned());
        }
        self.create_and_start(&wanted, said).await
    }

    /// The record of the user's layer above this image, whether or not the layer exists.
    pub(super) fn layer_of(&self, wanted: &ContainerSpec, image: &Image) -> Record {
        let (id, uid) = (&image.version.id, wanted.user.uid);
        // Several agents can share a store.
        let agent = hash(&self.state.to_string_lossy());
        let name = format!("{PREPARED}:{id:.32}-{uid}-{agent:.8}");
        Record::of(Kind::Layer, &wanted.image, id, &name)
    }

    /// Creates the layer unless it exists.
    pub(super) async fn prepare(
        &self,
        helper: &Helper,
        (wanted, image): (&ContainerSpec, &Image),
        record: &Record,
        said: &mut impl FnMut(&str),
    ) -> Result<(), ContainerError> {
        let name = &record.name;
        let recorded = self.record(record, None);
        recorded.map_err(|error| ContainerError(format!("cannot record {name}: {error}")))?;
        let waits = || said("waiting for another job that is preparing the image");
        let _turn = claims::turn(self, name, waits).await;
        if self.inspect_image(name).await.is_err() {
            said("preparing the image for this user; later jobs start without this step");
            let since = Instant::now();
            let made = self.commit_layer(helper, (wanted, image), name).await;
            let removed = self.remove(&wanted.name).await;
            made.and(removed)?;
            said(&format!(
                "prepared the image in {} ms",
                since.elapsed().as_millis()
            ));
        }
        Ok(())
    }

    /// Uses the name of the job's container, so that an interrupted one is removed like that.
    async fn commit_layer(
        &self,
        helper: &Helper,
        (wanted, image): (&ContainerSpec, &Image),
        name: &str,
    ) -> Result<(), ContainerError> {
        let mut bare = ContainerSpec {
            gpus: false,
            own_gpus: None,
            fabric: false,
            extras: Extras::default(),
            ..wanted.clone()
        };
        // Where NVIDIA's runtime is the default, it would add today's driver to the layer of such
        // an image.
        let asking = [VISIBLE_DEVICES, "CUDA_VERSION"];
        if asking
            .iter()
            .any(|name| image.details.variable(name).is_some())
        {
            let variables = &mut bare.extras.variables;
            variables.insert(VISIBLE_DEVICES.to_owned(), "void".to_owned());
        }
        let source = (image, image.version.id.as_str());
        let container = self.run_container(&bare, source, |_| ()).await?;
        change_owners(helper, container, wanted.user.uid).await?;
        self.ask(&["stop", "-t", "0", &wanted.name], |_| ()).await?;
        let mut commit = self.command(&["commit", &wanted.name, name]);
        self.confine_temporary(&wanted.name, &mut commit).await;
        self.run(commit, |_| ()).await.map(drop)
    }
}

/// Gives all of a running container's files to the user, or fails.
pub(super) async fn change_owners(
    helper: &Helper,
    container: Container,
    uid: u32,
) -> Result<(), ContainerError> {
    let changed = helper.ask_within(OwnershipRequest { container, uid }, OWNERSHIP_MAX);
    changed.await.map_err(|error| {
        ContainerError(format!(
            "cannot give the image's files to the job's user: {error}"
        ))
    })
}
