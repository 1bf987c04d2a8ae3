//! Starts the job's container on this node, unless its image is bound to the host.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use trainyard_shared::job::image::Reference;

use super::problem::Problem;
use super::runner::Runner;
use super::step::{Step, interruptible, took};
use crate::container::{
    AttachRequest, Container, ContainerError, ContainerSpec, Login, extras, qualified,
    working_directory,
};
use crate::layout::Layout;

/// There where a host has GPUs of NVIDIA.
const NVIDIA: &str = "/dev/nvidiactl";

impl Runner {
    /// Starts the container, or finds it running, and lays the attempt out as it is inside.
    pub(super) async fn contain(&mut self, layout: Arc<Layout>) -> Step<Arc<Layout>> {
        if self.assignment.image.is_empty() {
            return Ok(layout);
        }
        self.begin_step(crate::attempt::traces::Step::Container);
        let found = self.progress.container.filter(Container::is_running);
        let container = match found {
            Some(container) => container,
            None if self.progress.prepared => {
                let gone =
                    ContainerError("the container exited while the job was running".to_owned());
                return Err(Problem::container(&self.assignment, &gone).into());
            }
            None => {
                let container = self.start_container(&layout).await?;
                self.check_verbs(&container);
                container
            }
        };
        self.progress.container = Some(container);
        self.store();
        let inside = self.facts.inside(&container);
        self.facts = inside.map_err(|error| {
            Problem::container(&self.assignment, &ContainerError(error.to_string()))
        })?;
        let layout = Layout::new(&self.host.dirs, &self.assignment, &self.facts)
            .map_err(|error| Problem::layout(&self.assignment, &error))?;
        let layout = Arc::new(layout);
        self.layout = Some(Arc::clone(&layout));
        Ok(layout)
    }

    async fn start_container(&mut self, layout: &Layout) -> Step<Container> {
        let refuse =
            |why: &str| Problem::container(&self.assignment, &ContainerError(why.to_owned()));
        let Some(runtime) = self.host.containers.clone() else {
            let why = "this node has no container runtime; install podman, docker, apptainer or enroot, or bind the image to the host";
            return Err(refuse(why).into());
        };
        let Some(tools) = self.host.facts.tools.clone() else {
            return Err(refuse("the agent has no tools directory").into());
        };
        let spec = self.assignment.spec.as_ref();
        let settings = spec.and_then(|spec| spec.container_settings.as_ref());
        let node = self.assignment.nodes.get(layout.node_index);
        // Only a binding of the workspace may name a file or another source.
        let registry = settings.and_then(|s| s.image_source_registry.as_ref());
        if registry.is_some_and(|registry| registry.image == self.assignment.image)
            && let Err(error) = Reference::parse(&self.assignment.image)
        {
            return Err(refuse(&error.to_string()).of_definition().into());
        }
        if self.host.facts.site.job_socket.is_some() {
            let tools = tools.clone();
            let installed = tokio::task::spawn_blocking(move || tools.install_client()).await;
            if let Ok(Err(error)) = installed {
                tracing::warn!(%error, "cannot provide the trainyard command to containers");
            }
        }
        let image = qualified(&self.assignment.image);
        let mut needed = layout.host_directories(&self.assignment, None);
        needed.push((&tools.dir).into());
        let mut wanted = ContainerSpec {
            extras: extras::Extras::default(),
            name: name(layout),
            login: registry.and_then(|registry| Login::of(registry, &image)),
            image,
            user: layout.user.credentials.clone(),
            shm_size: settings
                .map(|s| s.shm_size.trim().to_owned())
                .unwrap_or_default(),
            directories: layout.visible_directories(&self.assignment),
            replaceable: working_directory::replaceable(&layout.work_dir, &needed),
            tools,
            gpus: Path::new(NVIDIA).exists()
                && !self.progress.gpu_access.is_amd()
                && node.is_some_and(|node| !node.gpus.is_empty()),
            own_gpus: self.gpus_for_container(layout)?,
            // An adapter may appear after the agent's start, and has no devices until `ib_uverbs` is loaded.
            fabric: Path::new("/dev/infiniband").exists(),
        };
        let environment = layout.task_environment(&[]);
        let added = self
            .host
            .container_extras
            .for_job(&environment, wanted.gpus);
        wanted.extras = added.map_err(|why| refuse(&why).of_definition())?;
        let access = &self.progress.gpu_access;
        wanted.extras.mig_uuids = access.mig_uuids();
        for device in access.container_devices(wanted.own_gpus.is_some()) {
            if !wanted.extras.devices.contains(&device) {
                wanted.extras.devices.push(device);
            }
        }
        for name in extras::withheld(&environment) {
            self.log.line(&format!(
                "{name} has no effect: the container gets the devices that are allocated to the job"
            ));
        }
        let started = Instant::now();
        let log = &mut self.log;
        let (helper, hides_processes) = (&self.host.helper, self.facts.isolation.hides_processes);
        let starting = async {
            let said = |line: &str| log.line(&format!("{}: {line}", runtime.name()));
            let container = runtime.start(&wanted, said).await?;
            if runtime.runs_as_root() {
                let attached = helper.ask(AttachRequest::new(container, &wanted, hides_processes));
                let attached = attached.await;
                if !container.is_running() {
                    return Err(runtime.exited(&wanted).await);
                }
                attached.map_err(|error| ContainerError(error.to_string()))?;
            }
            Ok::<_, ContainerError>(container)
        };
        match interruptible(&mut self.goal, starting).await? {
            Ok(container) => {
                let image = &wanted.image;
                self.log.line(&format!(
                    "container of {image} started in {}",
                    took(started)
                ));
                Ok(container)
            }
            Err(error) => {
                let lacks = runtime.shortcoming().await.filter(|_| wanted.gpus);
                let error = match lacks {
                    Some(lacks) => ContainerError(format!("{error} ({lacks})")),
                    None => error,
                };
                Err(Problem::container(&self.assignment, &error).into())
            }
        }
    }

    /// Removes the container, if the attempt may have one. If the runtime fails, the container is killed, so that the job need not wait
    /// for a repair. The agent's next start removes what is left.
    pub(super) async fn discard_container(&mut self, layout: &Layout) -> Result<(), String> {
        let (Some(runtime), false) = (&self.host.containers, self.assignment.image.is_empty())
        else {
            return Ok(());
        };
        let Err(error) = runtime.remove(&name(layout)).await else {
            return Ok(());
        };
        let is_of_this_boot = self.progress.boot_id == self.host.boot_id;
        let running = self.progress.container.filter(Container::is_running);
        if let Some(container) = running.filter(|_| is_of_this_boot) {
            container.kill();
            return Err(error.to_string());
        }
        self.log
            .line(&format!("the container was not removed: {error}"));
        Ok(())
    }
}

/// Name of an attempt's container. With the node: several agents of one host (a trial cluster) share the runtime.
fn name(layout: &Layout) -> String {
    name_of(&layout.node, &layout.job_root)
}

/// The same, of the attempt with this scratch directory.
pub(crate) fn name_of(node: &str, scratch: &Path) -> String {
    let attempt = scratch.file_name().unwrap_or_default();
    format!("trainyard-{node}-{}", attempt.to_string_lossy())
}
