//! Starts a container completely: Trainyard's commands for it, the runtime's start, and the job's
//! directories.

use std::path::PathBuf;

use trainyard_shared::job::image::NEEDS_NEWER_DRIVER;

use super::claims::Claim;
use super::housekeeping::Room;
use super::image::Image;
use super::prepared::change_owners;
use super::records::Record;
use super::runtime::{ContainerError, ContainerSpec, Runtime, Started};
use super::{cache, cdi};
use crate::isolation::container::Container;
use crate::isolation::container::attach::AttachRequest;
use crate::isolation::paths::UserPath;
use crate::process::helper::Helper;

/// What NVIDIA's hook prints if the driver does not meet the image's `NVIDIA_REQUIRE_CUDA`.
const UNSATISFIED: &str = "unsatisfied condition: ";

/// What starts containers on this node.
#[derive(Debug, Clone)]
pub(crate) struct Starter {
    pub(crate) runtime: Runtime,
    pub(crate) helper: Helper,
    /// Whether the processes of other users are hidden.
    pub(crate) hides_processes: bool,
    /// Whether jobs get credentials, and with them the `trainyard` command.
    pub(crate) has_client: bool,
}

impl Starter {
    /// Progress goes to `log`, line by line.
    pub(crate) async fn start(
        &self,
        wanted: &ContainerSpec,
        image: &Image,
        mut log: impl FnMut(&str),
    ) -> Result<Started, ContainerError> {
        if self.has_client {
            let tools = wanted.tools.clone();
            let installed = tokio::task::spawn_blocking(move || tools.install_client()).await;
            if let Ok(Err(error)) = installed {
                tracing::warn!(%error, "cannot provide the trainyard command to containers");
            }
        }
        let (runtime, mut room, mut condition) = (&self.runtime, Room::default(), None);
        let mut said = |line: &str| {
            if let Some((_, rest)) = line.split_once(UNSATISFIED) {
                condition = rest.split(',').next().map(|it| format!("{it:.100}"));
            }
            log(&format!("{}: {line}", runtime.name()));
        };
        let error = loop {
            let error = match self.try_start(wanted, image, &mut said).await {
                Ok(started) => return Ok(started),
                Err(error) => error,
            };
            if error.lacks_space() {
                let _ = runtime.remove(&wanted.name).await;
            }
            if !room.make(runtime, &error, &mut said).await
                && runtime.wait_until_it_works(&mut said).await != Ok(true)
            {
                break error;
            }
        };
        if let Some(condition) = condition {
            return Err(ContainerError(format!(
                "{NEEDS_NEWER_DRIVER} ({condition}); use an image with an older CUDA, or ask an administrator to upgrade the driver"
            )));
        }
        let lacks = runtime.shortcoming().await.map(str::to_owned);
        let lacks = lacks.or_else(|| runtime.runs_as_root().then(cdi::outdated).flatten());
        Err(match lacks.filter(|_| wanted.gpus) {
            Some(lacks) => ContainerError(format!("{error} ({lacks})")),
            None => error,
        })
    }

    async fn try_start(
        &self,
        wanted: &ContainerSpec,
        image: &Image,
        said: &mut impl FnMut(&str),
    ) -> Result<Started, ContainerError> {
        let runtime = &self.runtime;
        if let Some(own) = &wanted.own_gpus {
            let made = own.bound.make();
            made.map_err(|error| {
                ContainerError(format!("cannot create the job's cgroup: {error}"))
            })?;
        }
        let cache = runtime.open_cache(wanted).await;
        let _cache =
            cache.map_err(|error| ContainerError(format!("cannot create ~/.cache: {error}")))?;
        let mut started = if runtime.runs_as_root() {
            Started {
                container: self.run_and_attach(wanted, image, said).await?,
                directory: image.details.working_directory(),
                entrypoint: image.details.entrypoint(),
                warning: String::new(),
            }
        } else {
            runtime.start_attended(wanted, image, said).await?
        };
        started.warning.clone_from(&image.version.warning);
        let pulled = Record::pulled(&wanted.image, &image.version.id);
        for record in cache::record_of(wanted).iter().chain([&pulled]) {
            runtime.note_use(record, Some(started.container));
        }
        Ok(started)
    }

    /// For podman and docker.
    async fn run_and_attach(
        &self,
        wanted: &ContainerSpec,
        image: &Image,
        said: &mut impl FnMut(&str),
    ) -> Result<Container, ContainerError> {
        let runtime = &self.runtime;
        let (is_root, has_id) = (wanted.user.is_root(), !image.details.id().is_empty());
        let layer = (!is_root && has_id).then(|| runtime.layer_of(wanted, image));
        let _claim = Claim::take(runtime, layer.as_ref().map_or("", Record::key)).await;
        let from_layer = match &layer {
            Some(layer) => self.run_from_layer(wanted, image, layer, said).await?,
            None => None,
        };
        let source = (image, image.version.id.as_str());
        let container = match from_layer {
            Some(container) => container,
            None => runtime.run_container(wanted, source, &mut *said).await?,
        };
        let mut ready = Ok(());
        if !is_root && from_layer.is_none() {
            ready = change_owners(&self.helper, container, wanted.user.uid).await;
        }
        if ready.is_ok() {
            let attached = self
                .helper
                .ask(self.attach_request(container, wanted))
                .await;
            ready = attached.map_err(|error| ContainerError(error.to_string()));
        }
        if container.has_begun_to_exit() {
            return Err(runtime.exited(wanted).await);
        }
        ready.map(|()| container)
    }

    /// `None` if the layer cannot be kept.
    async fn run_from_layer(
        &self,
        wanted: &ContainerSpec,
        image: &Image,
        layer: &Record,
        said: &mut impl FnMut(&str),
    ) -> Result<Option<Container>, ContainerError> {
        let (runtime, source) = (&self.runtime, (image, layer.name.as_str()));
        // A layer that has served before is nearly always still there, and asking takes time.
        let has_served = runtime.reload(layer).is_some_and(|it| it.has_served);
        let mut started = None;
        if has_served {
            match runtime.run_container(wanted, source, &mut *said).await {
                Ok(container) => started = Some(container),
                Err(error) if runtime.inspect_image(&layer.name).await.is_ok() => {
                    return Err(error);
                }
                Err(_) => {}
            }
        }
        if started.is_none() {
            match runtime
                .prepare(&self.helper, (wanted, image), layer, said)
                .await
            {
                Ok(()) => started = Some(runtime.run_container(wanted, source, said).await?),
                Err(error) if error.lacks_space() => return Err(error),
                // For example, the image already has as many layers as docker allows.
                Err(error) => said(&format!(
                    "warning: cannot keep the prepared image, so each start prepares it again: {error}"
                )),
            }
        }
        runtime.note_use(layer, started);
        Ok(started)
    }

    fn attach_request(&self, container: Container, wanted: &ContainerSpec) -> AttachRequest {
        let mounts = wanted.extras.mounts.iter();
        let writable = mounts.clone().filter(|it| !it.read_only);
        let writable = writable.map(|it| (PathBuf::from(&it.source), UserPath::from(&it.target)));
        let cache = cache::record_of(wanted).map(|record| self.runtime.directory_of(&record));
        AttachRequest {
            writable: writable.collect(),
            site_sources: mounts.map(|it| PathBuf::from(&it.source)).collect(),
            container,
            user: wanted.user.clone(),
            account: wanted.account.clone(),
            cache: cache.zip(wanted.cache.as_ref().map(|it| it.target.clone())),
            directories: wanted.directories.clone(),
            views: wanted.views.clone(),
            replaceable: wanted.replaceable.clone(),
            hides_processes: self.hides_processes,
        }
    }
}

impl Runtime {
    /// Checks that a user may name this image, if it is a file. Only the runtimes that run as the
    /// user may open one.
    pub(crate) fn check_file(&self, image: &str) -> Result<(), String> {
        let (needed, fits) = if image.ends_with(".sif") {
            ("apptainer", self.keeps_none() && !self.is_enroot())
        } else {
            ("enroot", self.is_enroot())
        };
        if fits || !image.starts_with('/') {
            return Ok(());
        }
        Err(format!(
            "the image file {image} needs {needed}, but this node uses {}; use an image from a registry, or ask an operator to set \
             `runtime = \"{needed}\"` under [container] in agent.toml",
            self.name()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_files_never_reach_a_runtime_that_runs_as_root() {
        for (program, accepted) in [
            ("podman", "a:1"),
            ("docker", "a:1"),
            ("enroot", "a:1 /a.sqsh /a"),
            ("apptainer", "a:1 /a.sif"),
        ] {
            let runtime = Runtime {
                program: program.into(),
                options: Vec::new(),
                state: "/d".into(),
                lacks: None,
            };
            let images = ["a:1", "/a.sqsh", "/a", "/a.sif"].into_iter();
            let images: Vec<_> = images.filter(|it| runtime.check_file(it).is_ok()).collect();
            assert_eq!(images.join(" "), accepted, "{program}");
        }
    }
}
