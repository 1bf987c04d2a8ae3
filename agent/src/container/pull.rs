//! Pulls an image with the node's runtime, and tells a registry that does not answer from a pull
//! that failed.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use tracing::warn;
use trainyard_shared::job::image::Reference;

use super::command::{make_private, plain};
use super::digest::{self, PROMPTLY};
use super::image::{Image, reference, repository};
use super::records::Record;
use super::registries;
use super::runtime::{ContainerError, ContainerSpec, IMAGES, Runtime};
use crate::os::removal::remove_tree;

/// What podman and docker print once they have the manifest.
const ANSWERED: [&str; 3] = ["Getting image source", "Copying ", ": Pulling from "];

/// How long a registry may take to answer. The download itself may take as long as the job may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Patience {
    /// The job has an alternative.
    Prompt,
    Unlimited,
}

#[derive(Debug)]
pub(super) enum PullError {
    /// The registry cannot be reached, refuses, or does not have the image.
    NoAnswer(ContainerError),
    Failed(ContainerError),
}

impl From<ContainerError> for PullError {
    fn from(error: ContainerError) -> Self {
        Self::Failed(error)
    }
}

impl From<PullError> for ContainerError {
    fn from(error: PullError) -> Self {
        let (PullError::NoAnswer(error) | PullError::Failed(error)) = error;
        error
    }
}

impl ContainerSpec {
    /// The same container with its user's own login for the image's registry, unless the job names
    /// credentials itself.
    pub(super) fn with_own_login(&self) -> Option<Self> {
        let mut own = self.access.own_logins.iter();
        let found = own.find(|it| self.login.is_none() && it.is_for(&self.image))?;
        Some(Self {
            login: Some(found.clone()),
            ..self.clone()
        })
    }
}

impl Runtime {
    /// Pulls `source`, which is the image of `wanted` or one of its versions. `copy` is what
    /// the node already has. The caller must have the turn of the image's name.
    pub(super) async fn pull(
        &self,
        wanted: &ContainerSpec,
        source: &str,
        copy: Option<&Image>,
        patience: Patience,
        said: &mut impl FnMut(&str),
    ) -> Result<Image, PullError> {
        let pulled = self.pull_once(wanted, source, copy, patience, said).await;
        // An expired login would make the registry refuse even a public image.
        let (Err(PullError::NoAnswer(why)), Some(own)) = (&pulled, wanted.with_own_login()) else {
            return pulled;
        };
        if why.0 == digest::too_late() {
            return pulled;
        }
        said("trying again with the user's own login");
        match Box::pin(self.pull_once(&own, source, copy, patience, said)).await {
            Err(PullError::NoAnswer(why)) => Err(PullError::NoAnswer(ContainerError(format!(
                "{why}; your registry login did not help: check the image's name, or log in again and submit a new job"
            )))),
            pulled => pulled,
        }
    }

    async fn pull_once(
        &self,
        wanted: &ContainerSpec,
        source: &str,
        copy: Option<&Image>,
        patience: Patience,
        said: &mut impl FnMut(&str),
    ) -> Result<Image, PullError> {
        let name = &wanted.image;
        let is_allowed = registries::check(wanted.access.registries.as_deref(), name);
        is_allowed.map_err(ContainerError)?;
        let pull = self.begin_pull(wanted).await?;
        let mut is_unchanged = false;
        let pulled = if self.keeps_none() {
            self.download(wanted, source, patience, said).await
        } else {
            // podman ends with the image's ID.
            let mut listen = |line: &str| {
                is_unchanged = copy.is_some_and(|copy| copy.version.id == line);
                said(line);
            };
            self.run_pull(wanted, source, patience, &mut listen).await
        };
        if let Err(error) = pulled {
            self.cancel_pull(&pull, wanted);
            return Err(error);
        }
        // The first pull of an image that was built here gives it the registry's digest.
        let is_pulled = |copy: &&Image| self.was_pulled(name, &copy.version.id);
        let image = match copy.filter(|_| is_unchanged).filter(is_pulled) {
            Some(copy) => Some(copy.clone()),
            None => self.find_image(name, source).await,
        };
        let image = match image {
            Some(image) => image,
            // Its start shows what is wrong with the runtime.
            None if pull.is_public() => return Ok(Image::undescribed(self, name, source)),
            None => {
                return Err(ContainerError(format!("{source} is missing after its pull")).into());
            }
        };
        let id = &image.version.id;
        if self.is_withheld(&pull, wanted, id)
            && let Err(why) = self.confirm_access(wanted, source).await
        {
            self.cancel_pull(&pull, wanted);
            return Err(PullError::NoAnswer(ContainerError(why)));
        }
        if copy.is_none_or(|copy| copy.version.id != *id)
            && let Err(error) = self.record(&Record::pulled(name, id), None)
        {
            warn!(image = name, %error, "cannot record the pull of an image");
        }
        self.finish_pull(&pull, wanted, id)?;
        Ok(image)
    }

    /// docker pulls a digest that it already has without showing the registry a password, so only
    /// the registry can tell whether this job may have it.
    async fn confirm_access(&self, wanted: &ContainerSpec, source: &str) -> Result<(), String> {
        let has_asked = self.keeps_none() || self.name() == "podman";
        match reference(source).filter(|it| !has_asked && it.digest().is_some()) {
            Some(reference) => digest::ask(&reference, wanted.login.as_ref())
                .await
                .map(drop),
            None => Ok(()),
        }
    }

    /// For podman and docker, which download only what they lack.
    async fn run_pull(
        &self,
        wanted: &ContainerSpec,
        source: &str,
        patience: Patience,
        said: &mut impl FnMut(&str),
    ) -> Result<(), PullError> {
        said(&format!("pulling {source}"));
        // With the transport named, podman cannot take any part of a reference for one.
        let is_reference = self.name() == "podman" && Reference::parse(source).is_ok();
        let transport = if is_reference { "docker://" } else { "" };
        // docker reports its progress on stdout.
        let mut command = plain(Path::new("sh"));
        command.args(["-c", r#"exec "$0" "$@" >&2"#]);
        command.arg(&self.program).args(&self.options);
        // With a transport, podman refuses a name that has both a tag and a digest.
        let pinned =
            reference(source).and_then(|it| Some(format!("{}@{}", it.repository(), it.digest()?)));
        command.args([
            "pull",
            &format!("{transport}{}", pinned.as_deref().unwrap_or(source)),
        ]);
        command.envs(super::proxy::variables());
        self.confine_temporary(&wanted.name, &mut command).await;
        // There for docker only, and without a secret.
        let directory = self.state.join(format!("{}.login", wanted.name));
        if let Some(login) = &wanted.login {
            let no_login = |error| ContainerError(format!("cannot log in: {error}"));
            let file = login.file().map_err(no_login)?;
            if self.name() == "docker" {
                file.link(&mut command, &directory, "config.json")
                    .map_err(no_login)?;
                command.env("DOCKER_CONFIG", &directory);
            } else {
                let path = file.pass_to(&mut command);
                command.env("REGISTRY_AUTH_FILE", path);
            }
        }
        let has_answered = AtomicBool::new(false);
        let listen = |line: &str| {
            let is_answer = ANSWERED.iter().any(|words| line.contains(words));
            has_answered.fetch_or(is_answer, Ordering::Relaxed);
            said(line);
        };
        let too_late = async {
            tokio::time::sleep(PROMPTLY).await;
            if patience == Patience::Unlimited || has_answered.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
        };
        let pulled = tokio::select! {
            pulled = self.run(command, listen) => pulled.map(drop),
            () = too_late => Err(ContainerError(digest::too_late())),
        };
        let _ = remove_tree(&directory);
        self.remove_scratch(&wanted.name).await;
        pulled.map_err(|error| {
            if has_answered.load(Ordering::Relaxed) || error.lacks_space() {
                PullError::Failed(error)
            } else {
                PullError::NoAnswer(error)
            }
        })
    }

    /// For apptainer and enroot, which would download and convert the whole image each time.
    async fn download(
        &self,
        wanted: &ContainerSpec,
        source: &str,
        patience: Patience,
        said: &mut impl FnMut(&str),
    ) -> Result<(), PullError> {
        let digest = match reference(source) {
            Some(reference) => digest::ask(&reference, wanted.login.as_ref()).await,
            None => Err("it is in no registry".to_owned()),
        };
        let named = reference(source).and_then(|it| it.digest().map(str::to_owned));
        let is_known = digest.is_ok();
        let exact = match (digest, named) {
            (Err(why), _) if patience == Patience::Prompt => {
                return Err(PullError::NoAnswer(ContainerError(why)));
            }
            // apptainer refuses a name with both a tag and a digest.
            (_, Some(digest)) | (Ok(digest), None) => format!("{}@{digest}", repository(source)),
            // The runtime may know another way to the registry.
            (Err(_), None) => source.to_owned(),
        };
        if self.file_id(&exact).as_ref() != Some(&exact) || !self.may_use(wanted, &exact) {
            let got = self.download_file(wanted, &exact, said).await;
            self.remove(&wanted.name).await?;
            match got {
                Err(error) if !is_known && !error.lacks_space() => {
                    return Err(PullError::NoAnswer(error));
                }
                got => got?,
            }
        }
        if exact != source {
            self.tag(&exact, source).await?;
        }
        Ok(())
    }

    /// Works in the directory of the container, so that an interrupted download is removed with it.
    /// The image's file appears only when it is complete.
    async fn download_file(
        &self,
        wanted: &ContainerSpec,
        source: &str,
        said: &mut impl FnMut(&str),
    ) -> Result<(), ContainerError> {
        let directory = self.new_dir(&wanted.name).await?;
        let cannot = |error: io::Error| directory.refuses(&error);
        let scratch = directory.0.join("scratch");
        fs::create_dir(&scratch).map_err(cannot)?;
        let beside = scratch.join("image");
        let wanted = &ContainerSpec {
            image: source.to_owned(),
            ..wanted.clone()
        };
        let command = if self.is_enroot() {
            self.enroot_import(&scratch, wanted, &beside)
        } else {
            self.apptainer_pull(&scratch, wanted, &beside)
        };
        let mut command = command.map_err(cannot)?;
        command.envs(super::proxy::variables());
        self.perform(&directory, command, self.progress(said))
            .await?;
        let taken = directory.private().join("image");
        fs::rename(beside, &taken).map_err(cannot)?;
        let taking = tokio::task::spawn_blocking(move || take(&taken).map(|()| taken));
        let taken = taking
            .await
            .map_err(io::Error::other)
            .flatten()
            .map_err(cannot)?;
        make_private(&self.state.join(IMAGES)).map_err(cannot)?;
        fs::rename(taken, self.image_file(source)).map_err(cannot)
    }
}

/// Makes root the owner of a file, makes the file readable for all users, and syncs it.
fn take(path: &Path) -> io::Result<()> {
    let mut options = File::options();
    let file = options.read(true).custom_flags(libc::O_NOFOLLOW);
    let file = file.open(path)?;
    fchown(&file, Some(0), Some(0))?;
    file.set_permissions(fs::Permissions::from_mode(0o644))?;
    file.sync_all()
}
