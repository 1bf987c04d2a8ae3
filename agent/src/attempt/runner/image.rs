//! Agrees with the attempt's other nodes on one version of the job's image; see `ImageOrder`.

use std::sync::Arc;

use trainyard_proto::v1::{ImageOrder, ImageVersion};
use trainyard_shared::job::image_version::{is_same, label};

use super::Runner;
use crate::attempt::interrupt::{Step, interruptible};
use crate::attempt::problem::Problem;
use crate::container::{ContainerError, ContainerSpec, Image, Runtime, Unavailable};

impl Runner {
    /// The image from which the job's container starts.
    pub(super) async fn choose_image(
        &mut self,
        runtime: &Runtime,
        wanted: &ContainerSpec,
    ) -> Step<Image> {
        let order = self.image_order();
        let mut image = self.propose_image(runtime, wanted, order.as_ref()).await?;
        if wanted.image.starts_with('/') {
            return Ok(image);
        }
        let has_peers = self.assignment.nodes.len() > 1 || self.assignment.array.is_some();
        if order.is_some() && has_peers {
            self.progress.status.image = image.version.clone();
            self.report();
            let agreed = self.final_version().await?;
            if let Some(agreed) = agreed.filter(|it| !is_same(it, &image.version)) {
                image = self.adopt_image(runtime, wanted, &agreed, image).await?;
            }
            // Among several nodes, a new warning could change which version they agree on.
            if self.assignment.nodes.len() == 1 {
                self.compare_with_array(&mut image.version);
            }
        }
        let version = &image.version;
        if !version.warning.is_empty() {
            self.log.line(&format!("warning: {}", version.warning));
        }
        self.log
            .line(&format!("{} is {}", version.name, label(version)));
        self.progress.status.image = version.clone();
        self.report();
        Ok(image)
    }

    /// Exchanges the versions of the steps' images with the schedulers.
    pub(super) fn share_step_images(&mut self) {
        let status = &mut self.progress.status;
        let of_job = Some(&status.image).filter(|it| !it.name.is_empty());
        let assignment = Arc::clone(&self.goal.borrow().assignment);
        let of_job = of_job.into_iter().chain(&assignment.step_images);
        *self.step_images.of_job.lock() = of_job.cloned().collect();
        let own = self.step_images.own.lock().clone();
        if own != status.step_images {
            status.step_images = own;
            self.report();
        }
    }

    /// Members of an array that start together cannot wait for each other, and may differ.
    fn compare_with_array(&self, version: &mut ImageVersion) {
        let other = self.image_order().and_then(|order| order.other_version);
        let other = other.filter(|it| it.architecture == version.architecture);
        if let Some(other) = other.filter(|it| !is_same(it, version)) {
            let difference = format!(
                "the jobs of this sweep run different versions of {}: this job has {}, and another has {}",
                version.name,
                label(version),
                label(&other)
            );
            add_warning(version, &difference);
        }
    }

    /// The latest order, without a version that this node cannot run.
    fn image_order(&self) -> Option<ImageOrder> {
        let assignment = Arc::clone(&self.goal.borrow().assignment);
        let mut order = assignment.image_order.as_deref()?.clone();
        order
            .version
            .take_if(|it| it.architecture != std::env::consts::ARCH);
        Some(order)
    }

    /// The version that the job already has, or else the one that its tag names.
    async fn propose_image(
        &mut self,
        runtime: &Runtime,
        wanted: &ContainerSpec,
        order: Option<&ImageOrder>,
    ) -> Step<Image> {
        let mut warning = None;
        if let Some(version) = order.and_then(|order| order.version.as_ref()) {
            match self.fetch_image(runtime, wanted, version).await? {
                Ok(mut image) => {
                    // A restarted agent must not take back its report.
                    let reported = &self.progress.status.image;
                    if is_same(reported, &image.version) {
                        image.version = reported.clone();
                    }
                    return Ok(image);
                }
                Err(unavailable) => warning = Some(unavailable.warning(version)),
            }
        }
        // The first node asks the registry for all.
        let asks = order.is_none() || self.assignment.node_index == 0 || warning.is_some();
        let log = &mut self.log;
        let mut said = |line: &str| log.line(&format!("{}: {line}", runtime.name()));
        let resolved =
            interruptible(&mut self.goal, runtime.resolve(wanted, asks, &mut said)).await?;
        let mut image = resolved.map_err(|error| Problem::container(&self.assignment, &error))?;
        if let Some(warning) = warning {
            image.version.warning = warning;
        }
        Ok(image)
    }

    /// Waits until all nodes have reported.
    async fn final_version(&mut self) -> Step<Option<ImageVersion>> {
        let mut goal = self.goal.clone();
        let is_final = async move {
            let told = goal.wait_for(|it| it.assignment.image_order.iter().all(|it| it.is_final));
            if told.await.is_err() {
                // The agent is stopping.
                std::future::pending::<()>().await;
            }
        };
        self.serving(is_final).await?;
        Ok(self.image_order().and_then(|order| order.version))
    }

    /// The version of the other nodes. If no registry has it, as when each node has built the
    /// image, this node runs its `own`, with a warning.
    async fn adopt_image(
        &mut self,
        runtime: &Runtime,
        wanted: &ContainerSpec,
        agreed: &ImageVersion,
        mut own: Image,
    ) -> Step<Image> {
        let why = match self.fetch_image(runtime, wanted, agreed).await? {
            Ok(mut image) => {
                if !agreed.is_current {
                    image.version.warning = own.version.warning;
                }
                if own.version.digest.is_empty() && !agreed.digest.is_empty() {
                    let replaced = format!(
                        "this node has its own image named {}, but runs the registry's, like the job's other nodes",
                        wanted.image
                    );
                    add_warning(&mut image.version, &replaced);
                }
                return Ok(image);
            }
            Err(Unavailable(why)) => why,
        };
        let difference = format!(
            "the nodes have different versions of {}: this node has {}, and cannot get {} ({why})",
            wanted.image,
            label(&own.version),
            label(agreed)
        );
        if !agreed.digest.is_empty() {
            return Err(Problem::container(&self.assignment, &ContainerError(difference)).into());
        }
        own.version.is_current = false;
        own.version.warning = difference;
        Ok(own)
    }

    async fn fetch_image(
        &mut self,
        runtime: &Runtime,
        wanted: &ContainerSpec,
        version: &ImageVersion,
    ) -> Step<Result<Image, Unavailable>> {
        let log = &mut self.log;
        let mut said = |line: &str| log.line(&format!("{}: {line}", runtime.name()));
        let fetched =
            interruptible(&mut self.goal, runtime.fetch(wanted, version, &mut said)).await?;
        Ok(fetched.map_err(|error| Problem::container(&self.assignment, &error))?)
    }
}

/// A restarted agent finds the warnings that it has already given.
fn add_warning(version: &mut ImageVersion, text: &str) {
    if version.warning.is_empty() {
        text.clone_into(&mut version.warning);
    } else if !version.warning.contains(text) {
        version.warning = format!("{}; {text}", version.warning);
    }
}
