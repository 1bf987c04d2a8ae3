//! The flags that `trainyard run` and `trainyard job create` share. Both commands apply them with
//! [`JobArgs::add_to`], so each flag has one meaning. A flag overrides the job file, or adds to it
//! where the key is a list.

use std::path::PathBuf;

use clap::Args;
use trainyard_proto::v1::{IfExists, JobSpec, ParameterSweep, RegistryLogin, StorageMount};
use trainyard_runtime::registry_logins;
use trainyard_shared::job::sweep;

use super::applied::Applied;
use super::environment::EnvironmentArgs;
use super::notify::NotifyArgs;
use super::options::OptionArgs;
use super::resources::ResourceArgs;
use super::secrets::SecretArgs;
use super::{command_checks, mounts, setup};
use crate::error::Error;
use crate::output::console::{note, warn};

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct JobArgs {
    /// Continue your last job with this name: the new job gets its output and working directories,
    /// and --context replaces its code. That job must have finished. A sweep keeps its succeeded
    /// jobs, and continues the others
    #[arg(long = "continue", conflicts_with = "new")]
    pub(crate) continues: bool,
    /// With --continue: also retry your jobs that failed only because they depend on the earlier
    /// job, through all stages
    #[arg(long)]
    pub(crate) with_dependents: bool,
    /// Start with empty directories even if the name is taken. As with --continue, the job's record
    /// then gets a number, and the plain name refers to your newest job
    #[arg(long)]
    new: bool,
    #[command(flatten)]
    resources: ResourceArgs,
    /// Run the command on every node, with NODE_RANK, NNODES, MASTER_ADDR and MASTER_PORT set
    /// [default: on the first node only]
    #[arg(long)]
    each_node: bool,
    /// Container image to run in [default: no container]
    #[arg(short, long, value_name = "IMAGE")]
    pub(crate) image: Option<String>,
    /// Bash command to run on every node before the job starts, such as 'uv sync'; the job fails if
    /// it does. Can be repeated
    #[arg(long, value_name = "COMMAND")]
    pub(crate) setup: Vec<String>,
    #[command(flatten)]
    environment: EnvironmentArgs,
    /// Do not use the virtual or conda environment that is active in your shell
    #[arg(long, conflicts_with = "venv")]
    pub(crate) no_venv: bool,
    #[command(flatten)]
    secrets: SecretArgs,
    /// Do not send your Docker, podman, apptainer or enroot login for the image's registry
    #[arg(long)]
    no_registry_login: bool,
    /// Mount a storage of the workspace at this path in the job, such as datasets:/data. Can be
    /// repeated. On an object store, add :refreshSeconds=3600 if existing files do not change,
    /// which saves a request for each open
    #[arg(long = "mount", value_name = "STORAGE:/PATH", value_parser = mounts::parse)]
    mounts: Vec<StorageMount>,
    #[command(flatten)]
    options: OptionArgs,
    #[command(flatten)]
    notify: NotifyArgs,
}

impl JobArgs {
    /// The local files whose contents become secrets of the job. `--context` must not upload them.
    pub(crate) fn secret_files(&self) -> Vec<PathBuf> {
        self.environment
            .secret_files()
            .chain(self.secrets.files())
            .collect()
    }

    /// The user's logins for the images of these jobs. Says which they are.
    pub(crate) fn registry_logins<'s>(
        &self,
        specs: impl IntoIterator<Item = &'s JobSpec>,
        sweep: Option<&ParameterSweep>,
    ) -> Vec<RegistryLogin> {
        let needs_login = |spec: &&JobSpec| {
            let mut sources =
                (spec.container_settings.iter()).flat_map(|it| &it.image_source_registry);
            !self.no_registry_login && sources.all(|source| source.credentials.is_none())
        };
        let specs = specs.into_iter().filter(needs_login);
        let found = registry_logins::of_user(specs.flat_map(|spec| sweep::images(spec, sweep)));
        warn(&found.warnings);
        for remark in found.remarks {
            note(&format!("trainyard: {remark}"));
        }
        found.logins
    }

    /// The virtual or conda environment that is active in the user's shell, unless the command line
    /// chooses the job's programs itself.
    pub(crate) fn active_venv(&self, spec: &JobSpec) -> Option<PathBuf> {
        const VARIABLES: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];
        let mut names = spec.environment_variables.iter().map(|it| it.name.as_str());
        let is_chosen = names.any(|name| name == "PATH" || VARIABLES.contains(&name));
        if self.no_venv
            || is_chosen
            || spec.inherit_environment
            || spec.container_settings.is_some()
        {
            return None;
        }
        let mut active = VARIABLES
            .iter()
            .filter_map(std::env::var_os)
            .map(PathBuf::from);
        active.find(|path| path.is_absolute() && path.join("bin").is_dir())
    }

    /// Applies every flag. The job must already have its toolkit and working directory.
    pub(crate) fn add_to(
        &self,
        spec: &mut JobSpec,
        account: Option<&str>,
    ) -> Result<Applied, Error> {
        let mut applied = Applied::default();
        let variable = |name: &str| std::env::var(name).ok();
        for (is_given, choice, flag) in [
            (self.continues, IfExists::Continue, "--continue"),
            (self.new, IfExists::New, "--new"),
        ] {
            if is_given {
                spec.set_if_exists(choice);
                applied.flag("ifExists", flag);
            }
        }
        self.options.add_to(spec, account, &mut applied);
        self.resources.add_to(spec, &mut applied)?;
        self.notify.add_to(spec, &mut applied);
        if let Some(image) = &self.image {
            let settings = spec.container_settings.get_or_insert_default();
            let registry = settings.image_source_registry.get_or_insert_default();
            registry.image.clone_from(image);
            applied.flag("containerSettings.imageSourceRegistry.image", "--image");
        }
        for mount in &self.mounts {
            applied.flag(
                format!("mounts[{}]", spec.mounts.len()),
                format!("--mount {}:{}", mount.storage, mount.path),
            );
            spec.mounts.push(mount.clone());
        }
        if self.each_node {
            let Some(settings) = &mut spec.custom_toolkit_settings else {
                return Err(Error::usage(
                    "--each-node applies only to a plain command (customToolkitSettings); the other toolkits already start processes on \
                     every node",
                ));
            };
            settings.each_node = true;
        }
        self.environment.add_to(spec, &variable, &mut applied)?;
        let venv = self.environment.venv(&self.setup)?;
        if let Some(venv) = &venv {
            venv.activate(spec);
        }
        applied.given.extend(self.secrets.add_to(spec, variable)?);
        if !self.setup.is_empty() {
            setup::add_to(spec, &self.setup)?;
            applied.flag("jobPreparation", "--setup");
        }
        if let Some(venv) = venv {
            venv.require(spec);
        }
        if self.resources.nodes.is_some() {
            let warning = command_checks::first_node_only(spec);
            applied.warnings.extend(warning);
        }
        Ok(applied)
    }
}
