//! Starts the job's container on this node, unless its image is bound to the host, and sets up the
//! containers of its steps.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use trainyard_proto::v1::StepContainer;
use trainyard_shared::job::image::{Reference, names_registry, qualified};
use trainyard_shared::names::JobName;

use super::Runner;
use crate::attempt::interrupt::{Step, interruptible, took};
use crate::attempt::problem::Problem;
use crate::container::steps::{self, JobPaths, Setup, StepContainers};
use crate::container::{
    CacheSpec, ContainerError, ContainerSpec, ImageAccess, Login, NO_RUNTIME, Runtime, Started,
    Starter, extras, working_directory,
};
use crate::isolation::container::Container;
use crate::isolation::container::account::Account;
use crate::layout::{JobTemp, Layout};
use crate::process::shim::TaskSpec;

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
            None if self.progress.prepared => return Err(self.container_lost().await.into()),
            None => {
                let container = Box::pin(self.start_container(&layout)).await?;
                self.check_verbs(&container);
                container
            }
        };
        self.progress.container = Some(container);
        self.store();
        let inside = self.facts.inside(&container);
        self.facts = inside.map_err(|error| self.container_problem(&error.to_string()))?;
        let layout = Layout::new(&self.host.dirs, &self.assignment, &self.facts)
            .map_err(|error| Problem::layout(&self.assignment, &error))?;
        let layout = Arc::new(layout);
        self.layout = Some(Arc::clone(&layout));
        Ok(layout)
    }

    async fn start_container(&mut self, layout: &Layout) -> Step<Container> {
        let refuse = |why: &str| self.container_problem(why);
        let (starter, mut wanted) = self.container_template(layout).map_err(refuse)?;
        let spec = self.assignment.spec.as_ref();
        let settings = spec.and_then(|spec| spec.container_settings.as_ref());
        // Only a binding of the workspace may name a file or another source.
        let registry = settings.and_then(|s| s.image_source_registry.as_ref());
        if registry.is_some_and(|registry| registry.image == self.assignment.image)
            && let Err(error) = Reference::parse(&self.assignment.image)
        {
            return Err(refuse(&error.to_string()).of_definition().into());
        }
        if let Some(script) = self
            .script_container()
            .filter(|it| it.image == self.assignment.image)
        {
            let checked = starter.runtime.check_file(&script.image);
            checked.map_err(|why| refuse(&why).of_definition())?;
        }
        if let Some(own) = &wanted.own_gpus {
            let made = own.bound.make();
            made.map_err(|error| Problem::node(&self.assignment, "the job's cgroup", &error))?;
        }
        wanted.image = qualified(&self.assignment.image);
        wanted.access.is_local_name = !names_registry(&self.assignment.image);
        wanted.login = registry.and_then(|registry| Login::of(registry, &wanted.image));
        let added = self.add_extras(layout, &mut wanted);
        added.map_err(|why| refuse(&why).of_definition())?;
        for name in extras::withheld(&layout.task_environment(&[])) {
            self.log.line(&format!(
                "{name} has no effect: the container gets the devices that are allocated to the job"
            ));
        }
        let since = Instant::now();
        let image = self.choose_image(&starter.runtime, &wanted).await?;
        let log = &mut self.log;
        let starting = starter.start(&wanted, &image, |line| log.line(line));
        let started = interruptible(&mut self.goal, starting).await?;
        let started = started.map_err(|error| Problem::container(&self.assignment, &error))?;
        let (image, took) = (&wanted.image, took(since));
        self.log
            .line(&format!("container of {image} started in {took}"));
        self.progress.container_directory = started.directory;
        self.progress.container_entrypoint = started.entrypoint;
        Ok(started.container)
    }

    fn container_problem(&self, why: &str) -> Problem {
        Problem::container(&self.assignment, &ContainerError(why.to_owned()))
    }

    /// Whether the attempt's containers get GPUs through NVIDIA's toolkit.
    pub(super) fn has_nvidia_gpus(&self) -> bool {
        Path::new(NVIDIA).exists()
            && !self.progress.gpu_access.is_amd()
            && !super::gpus::held(&self.assignment).is_empty()
    }

    fn has_slurm_settings(&self) -> bool {
        self.assignment
            .spec
            .iter()
            .any(|it| it.slurm_settings.is_some())
    }

    /// The container that a Slurm job's script asked for.
    fn script_container(&self) -> Option<&StepContainer> {
        let slurm = self.assignment.spec.as_ref()?.slurm_settings.as_ref()?;
        slurm.container.as_ref()
    }

    /// A container of this attempt, without its image and its extras.
    fn container_template(
        &self,
        layout: &Layout,
    ) -> Result<(Starter, ContainerSpec), &'static str> {
        let runtime = self.host.containers.clone().ok_or(NO_RUNTIME)?;
        let tools = self.host.facts.tools.clone();
        let tools = tools.ok_or("the agent has no tools directory")?;
        let spec = self.assignment.spec.as_ref();
        let settings = spec.and_then(|spec| spec.container_settings.as_ref());
        let mut needed = layout.host_directories(&self.assignment, None);
        let mut directories = if self.has_slurm_settings() {
            needed.clone()
        } else {
            layout.visible_directories(&self.assignment)
        };
        for input in &self.progress.input_directories {
            if !directories.iter().any(|it| input.starts_with(it.clone())) {
                directories.push(input.clone());
                needed.push(input.clone());
            }
        }
        directories.sort();
        needed.push((&tools.dir).into());
        let job: JobName =
            (self.assignment.job.parse()).map_err(|_| "the job's name is invalid")?;
        // The steps of a Slurm job mount the user's home directory.
        let home = layout
            .user
            .home
            .as_ref()
            .filter(|_| self.has_slurm_settings());
        let array = self.assignment.array.as_ref();
        let wanted = ContainerSpec {
            account: Some(Account {
                name: layout.user.name.clone(),
                home: home.unwrap_or(&layout.home).to_string_lossy().into_owned(),
            }),
            cache: Some(CacheSpec {
                user: self.assignment.user.clone(),
                target: layout.home.join(".cache").into(),
            }),
            extras: extras::Extras::default(),
            name: name(layout),
            login: None,
            access: ImageAccess {
                workspace: job.workspace().to_string(),
                sweep: array.map_or(&self.assignment.uid, |it| &it.uid).clone(),
                is_local_name: false,
                registries: self.host.allowed_registries.clone(),
                own_logins: Vec::from_iter(self.assignment.registry_logins.iter().map(Login::from)),
            },
            image: String::new(),
            user: layout.user.credentials.clone(),
            shm_size: settings
                .map(|s| s.shm_size.trim().to_owned())
                .unwrap_or_default(),
            directories,
            replaceable: working_directory::replaceable(&layout.on_host(&layout.work_dir), &needed),
            views: layout.views.clone(),
            tools,
            gpus: self.has_nvidia_gpus(),
            own_gpus: self.gpus_for_container(layout),
            // An adapter may appear after the agent's start, and has no devices until `ib_uverbs`
            // is loaded.
            fabric: Path::new("/dev/infiniband").exists(),
        };
        let starter = Starter {
            runtime,
            helper: self.host.helper.clone(),
            hides_processes: self.facts.isolation.hides_processes,
            has_client: self.host.facts.site.job_socket.is_some(),
        };
        Ok((starter, wanted))
    }

    /// Adds the site's mounts and devices, and the devices of the job's GPUs.
    fn add_extras(&self, layout: &Layout, wanted: &mut ContainerSpec) -> Result<(), String> {
        let environment = layout.task_environment(&[]);
        wanted.extras = self
            .host
            .container_extras
            .for_job(&environment, wanted.gpus)?;
        let access = &self.progress.gpu_access;
        wanted.extras.mig_uuids = access.mig_uuids();
        for device in access.container_devices(wanted.own_gpus.is_some()) {
            if !wanted.extras.devices.contains(&device) {
                wanted.extras.devices.push(device);
            }
        }
        Ok(())
    }

    /// Lets the steps of a Slurm job have containers, and adopts those that they have.
    pub(super) fn open_step_containers(&mut self, layout: &Layout) {
        if !self.has_slurm_settings() {
            return;
        }
        self.share_step_images();
        let template = self.container_template(layout).map_err(str::to_owned);
        let template = template.and_then(|(starter, mut wanted)| {
            self.add_extras(layout, &mut wanted)?;
            Ok((starter, wanted))
        });
        let tools = self.host.facts.tools.clone().unwrap_or_default();
        let temp = JobTemp::of(&layout.job_root, self.host.facts.link_dir.as_deref());
        let paths = JobPaths {
            home: layout.user.home.clone(),
            job_home: layout.home.clone(),
            host_cache: layout.cache.clone(),
            scratch: layout.job_root.clone(),
            commands: tools.slurm_bin(true),
            programs: vec![layout.programs.clone(), tools.bin()],
            tools: tools.dir,
            temp: temp.map(|it| (it.path().to_owned(), it.dir)),
            image_belongs_to_root: self.host.containers.iter().any(Runtime::runs_as_root),
        };
        let wanted = self.script_container().cloned();
        let job = match self.progress.container {
            Some(container) => {
                let directory = self.progress.container_directory.clone();
                Some((
                    wanted.unwrap_or_default(),
                    Some(Started {
                        container,
                        directory,
                        entrypoint: self.progress.container_entrypoint.clone(),
                        warning: self.progress.status.image.warning.clone(),
                    }),
                ))
            }
            None => wanted
                .filter(|_| self.assignment.image.is_empty())
                .map(|it| (it, None)),
        };
        self.containers = StepContainers::open(Setup {
            template,
            bindings: self.assignment.image_bindings.clone(),
            paths: Arc::new(paths),
            job,
            versions: Arc::clone(&self.step_images),
            state_dir: layout.state_dir.clone(),
            log: (layout.spool_dir.clone(), self.log.name().to_owned()),
        });
    }

    /// Gives the script of a Slurm job, or a command beside it, the mounts, variables and working
    /// directory of the job's container.
    pub(super) fn apply_job_container(&self, spec: &mut TaskSpec) -> Result<(), String> {
        if let Some(inside) = self.containers.of_job()? {
            inside.apply(spec);
            inside.warn_in(spec);
        }
        Ok(())
    }

    /// Removes the containers that the attempt may have. If the runtime fails, they are killed, so
    /// that the job need not wait for a repair. The agent's next start removes what is left.
    pub(super) async fn discard_container(&mut self, layout: &Layout) -> Result<(), String> {
        std::mem::take(&mut self.containers).close().await;
        let Some(runtime) = &self.host.containers else {
            return Ok(());
        };
        let mut of_steps = Vec::new();
        if self.has_slurm_settings() {
            of_steps = steps::remove_all(runtime, &name(layout), &layout.state_dir).await;
        }
        let is_of_this_boot = self.progress.boot_id == self.host.boot_id;
        let runs = |it: &Container| is_of_this_boot && it.is_running();
        let mut failed = Vec::from_iter(
            of_steps
                .into_iter()
                .map(|(error, it)| (error, it.filter(runs))),
        );
        let own = self.progress.container.filter(runs);
        if !self.assignment.image.is_empty()
            && let Err(error) = runtime.remove_started(&name(layout), own).await
        {
            failed.push((error, own));
        }
        let mut result = Ok(());
        for (error, running) in failed {
            match running {
                Some(container) => {
                    container.kill();
                    result = Err(error.to_string());
                }
                None => self
                    .log
                    .line(&format!("the container was not removed: {error}")),
            }
        }
        result
    }
}

/// Name of an attempt's container. With the node: several agents of one host (a trial cluster)
/// share the runtime.
fn name(layout: &Layout) -> String {
    name_of(&layout.node, &layout.job_root)
}

/// The container name of the attempt with this scratch directory.
pub(crate) fn name_of(node: &str, scratch: &Path) -> String {
    let attempt = scratch.file_name().unwrap_or_default();
    format!("trainyard-{node}-{}", attempt.to_string_lossy())
}
