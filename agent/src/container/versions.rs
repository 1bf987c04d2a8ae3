//! Decides which version of an image a container gets on this node, and pulls it if necessary.
//!
//! | the node has | the job gets |
//! |---|---|
//! | no copy that the workspace may use | the registry's version |
//! | a copy from the registry, or any copy of a name with a registry's host | the registry's version, or the copy if the registry does not answer promptly |
//! | an image that was built or loaded here under another name | that image |

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use trainyard_proto::v1::ImageVersion;
use trainyard_shared::job::image::Reference;
use trainyard_shared::job::image_version::label;
use trainyard_shared::text::shorten::cut;

use super::housekeeping::Room;
use super::image::{Image, reference, repository};
use super::pull::{Patience, PullError};
use super::registries;
use super::runtime::{ContainerError, ContainerSpec, Runtime};
use super::{claims, digest};

/// How many answers of registries the agent remembers.
const ANSWERS_MAX: usize = 512;
/// For how long an image with a local name counts as built on this node after Docker Hub did not
/// know it. Without this, every job on a site without internet access would wait for Docker Hub.
const BUILT_HERE_FOR: Duration = Duration::from_secs(600);
/// How long a registry may take to confirm a tag. After that podman asks, which may know a mirror.
const CONFIRM_WITHIN: Duration = Duration::from_secs(2);
/// Bytes of a runtime's error that a warning quotes.
const REASON_MAX: usize = 300;

static ANSWERS: Mutex<VecDeque<Answer>> = Mutex::new(VecDeque::new());

/// The result of asking a registry for a tag.
struct Answer {
    asker: Asker,
    /// See [`super::ImageAccess::sweep`].
    sweep: String,
    /// Jobs that arrived before this time need not ask again.
    valid: Instant,
    version: ImageVersion,
}

/// The state directory, image and workspace, and whether the job has a password.
type Asker = (PathBuf, String, String, bool);

/// Why the node cannot have a certain version. The job can still run another.
#[derive(Debug)]
pub(crate) struct Unavailable(pub(crate) String);

impl Unavailable {
    /// The warning of a node that resolves the tag again instead.
    pub(crate) fn warning(&self, version: &ImageVersion) -> String {
        let (name, version, why) = (&version.name, label(version), &self.0);
        format!(
            "{name} was resolved again, because this node cannot get the job's version, {version} ({why})"
        )
    }
}

/// What the node has under a name.
enum Local {
    Missing,
    /// It was pulled with the password of another workspace.
    Withheld,
    Usable(Box<Image>),
}

impl Runtime {
    /// The version that the tag of `wanted` names. Unless `asks`, any copy on the node will do.
    ///
    /// # Errors
    /// The node has no copy and cannot pull one, or the pull of a newer version failed.
    pub async fn resolve(
        &self,
        wanted: &ContainerSpec,
        asks: bool,
        said: &mut impl FnMut(&str),
    ) -> Result<Image, ContainerError> {
        if wanted.image.starts_with('/') {
            return Ok(Image::file(self, &wanted.image));
        }
        let (arrival, mut room) = (Instant::now(), Room::default());
        loop {
            match self.try_resolve(wanted, asks, arrival, said).await {
                Err(error) if room.make(self, &error, said).await => {}
                result => return result,
            }
        }
    }

    async fn try_resolve(
        &self,
        wanted: &ContainerSpec,
        asks: bool,
        arrival: Instant,
        said: &mut impl FnMut(&str),
    ) -> Result<Image, ContainerError> {
        let name = &wanted.image;
        let mut local = match self.local(wanted, name).await? {
            Local::Usable(image) if !asks || !self.may_be_outdated(wanted, &image) => {
                return Ok(self.without_foreign_digest(*image));
            }
            Local::Missing if self.wait_until_it_works(said).await? => {
                self.local(wanted, name).await?
            }
            local => local,
        };
        let mut has_waited = false;
        let waits = || {
            has_waited = true;
            said(&format!("waiting for another job that is pulling {name}"));
        };
        let _turn = claims::turn(self, name, waits).await;
        if has_waited {
            local = self.local(wanted, name).await?;
        }
        let is_withheld = matches!(local, Local::Withheld);
        let Local::Usable(copy) = local else {
            let asked = Instant::now();
            let pulled = self
                .pull(wanted, name, None, Patience::Unlimited, said)
                .await;
            let image = pulled.map_err(|error| explain(error, wanted, is_withheld))?;
            return Ok(self.remember(wanted, asked, current(image)));
        };
        if !self.may_be_outdated(wanted, &copy) {
            return Ok(self.without_foreign_digest(*copy));
        }
        if let Some((valid, version)) = self.recall(wanted, arrival, &copy.version.id) {
            let found = if version.id == copy.version.id {
                Local::Usable(copy)
            } else {
                self.local(wanted, &version.id).await?
            };
            if let Local::Usable(mut image) = found {
                image.version = version;
                return Ok(self.remember(wanted, valid, *image));
            }
            // Housekeeping has removed that version.
            let asked = Instant::now();
            let image = self
                .pull(wanted, name, None, Patience::Unlimited, said)
                .await?;
            return Ok(self.remember(wanted, asked, current(image)));
        }
        let (valid, image) = self.refresh(wanted, *copy, said).await?;
        Ok(self.remember(wanted, valid, image))
    }

    /// Asks the registry whether it has another version than the node's copy. Also returns
    /// [`Answer::valid`].
    async fn refresh(
        &self,
        wanted: &ContainerSpec,
        mut copy: Image,
        said: &mut impl FnMut(&str),
    ) -> Result<(Instant, Image), ContainerError> {
        let (name, id, asked) = (&wanted.image, copy.version.id.clone(), Instant::now());
        if wanted.access.is_local_name && !self.was_pulled(name, &id) {
            // An administrator may have pulled it, and then the registry knows its digest.
            let exact = format!("{}@{}", repository(name), copy.version.digest);
            let quiet = &mut |_: &str| ();
            let known = self.pull(wanted, &exact, Some(&copy), Patience::Prompt, quiet);
            if known.await.is_err() {
                copy.version.digest.clear();
                return Ok((Instant::now(), copy));
            }
        }
        if let Some(digest) = self.confirm_tag(wanted, &copy).await {
            copy.version.digest = digest;
            return Ok((asked, current(copy)));
        }
        match self
            .pull(wanted, name, Some(&copy), Patience::Prompt, said)
            .await
        {
            Ok(mut image) => {
                if image.version.id == id && !self.was_pulled(name, &id) {
                    self.choose_digest(wanted, &mut image).await;
                }
                Ok((asked, current(image)))
            }
            Err(PullError::Failed(error)) => Err(error),
            Err(PullError::NoAnswer(error)) => {
                copy.version.warning = format!(
                    "{name} may be outdated: the node could not get the tag from the registry ({})",
                    cut(&error.0, REASON_MAX)
                );
                Ok((Instant::now(), self.without_foreign_digest(copy)))
            }
        }
    }

    /// The digest of the tag, if the node's copy has it. podman's pull would tell that too, but by
    /// a request that Docker Hub counts against the site's rate limit.
    async fn confirm_tag(&self, wanted: &ContainerSpec, copy: &Image) -> Option<String> {
        let name = &wanted.image;
        let is_wanted = self.name() == "podman" && self.was_pulled(name, &copy.version.id);
        let image = reference(name).filter(|_| is_wanted)?;
        let asking = async {
            match (
                digest::ask(&image, wanted.login.as_ref()).await,
                wanted.with_own_login(),
            ) {
                (Err(_), Some(own)) => digest::ask(&image, own.login.as_ref()).await,
                (answer, _) => answer,
            }
        };
        let digest = tokio::time::timeout(CONFIRM_WITHIN, asking)
            .await
            .ok()?
            .ok()?;
        (copy.details.digests_for(name).contains(&&*digest)).then_some(digest)
    }

    /// Gives an image that was built here and pushed the digest by which other nodes can pull it.
    /// podman prefers the one from before the push, which no registry knows.
    async fn choose_digest(&self, wanted: &ContainerSpec, image: &mut Image) {
        let digests = image.details.digests_for(&wanted.image);
        for digest in digests.iter().filter(|_| digests.len() > 1) {
            let exact = format!("{}@{digest}", repository(&wanted.image));
            let quiet = &mut |_: &str| ();
            let known = self.pull(wanted, &exact, Some(image), Patience::Prompt, quiet);
            if known.await.is_ok() {
                image.version.digest = (*digest).to_owned();
                return;
            }
        }
    }

    /// This version of the image, which another node or an earlier attempt has.
    ///
    /// # Errors
    /// The registry has the version, but the pull failed.
    pub(crate) async fn fetch(
        &self,
        wanted: &ContainerSpec,
        version: &ImageVersion,
        said: &mut impl FnMut(&str),
    ) -> Result<Result<Image, Unavailable>, ContainerError> {
        let mut room = Room::default();
        let mut image = loop {
            match self.try_fetch(wanted, version, said).await {
                Ok(image) => break image,
                Err(PullError::Failed(error)) if room.make(self, &error, said).await => {}
                Err(PullError::Failed(error)) => return Err(error),
                Err(PullError::NoAnswer(why)) => {
                    return Ok(Err(Unavailable(cut(&why.0, REASON_MAX).into_owned())));
                }
            }
        };
        image.version.digest.clone_from(&version.digest);
        Ok(Ok(image))
    }

    async fn try_fetch(
        &self,
        wanted: &ContainerSpec,
        version: &ImageVersion,
        said: &mut impl FnMut(&str),
    ) -> Result<Image, PullError> {
        let name = &wanted.image;
        // Both come from another node, and become arguments.
        let exact = Some(format!("{}@{}", repository(name), version.digest));
        let exact = exact.filter(|exact| Reference::parse(exact).is_ok());
        let is_id = |id: &&String| {
            *id == name || id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        let id = Some(&version.id).filter(is_id);
        if let Some(image) = self.any_copy(wanted, [id, exact.as_ref()]).await? {
            return Ok(image);
        }
        self.wait_until_it_works(said).await?;
        let waits = || said(&format!("waiting for another job that is pulling {name}"));
        let _turn = claims::turn(self, name, waits).await;
        if let Some(image) = self.any_copy(wanted, [id, exact.as_ref()]).await? {
            return Ok(image);
        }
        let exact = exact.ok_or_else(|| {
            PullError::NoAnswer(ContainerError("it is in no registry".to_owned()))
        })?;
        let image = self
            .pull(wanted, &exact, None, Patience::Prompt, said)
            .await?;
        if version.is_current && *name != exact {
            // The newest version is the one to use while the registry is down.
            let tagged = self.find_image(name, name).await;
            let is_pulled = |tagged: Image| self.was_pulled(name, &tagged.version.id);
            if !wanted.access.is_local_name || tagged.is_none_or(is_pulled) {
                self.tag(&image.version.id, name).await?;
            }
        }
        Ok(image)
    }

    async fn any_copy(
        &self,
        wanted: &ContainerSpec,
        keys: [Option<&String>; 2],
    ) -> Result<Option<Image>, ContainerError> {
        for key in keys.into_iter().flatten() {
            if let Local::Usable(image) = self.local(wanted, key).await? {
                return Ok(Some(*image));
            }
        }
        Ok(None)
    }

    async fn local(&self, wanted: &ContainerSpec, key: &str) -> Result<Local, ContainerError> {
        let name = &wanted.image;
        let Some(image) = self.find_image(name, key).await else {
            return Ok(Local::Missing);
        };
        if image.details.is_prepared() {
            return Err(ContainerError(
                "the agent keeps this image for its own use; name the image from which it was made"
                    .to_owned(),
            ));
        }
        // An image that an administrator has loaded comes from no registry.
        if self.was_pulled(name, &image.version.id) {
            registries::check(wanted.access.registries.as_deref(), name).map_err(ContainerError)?;
        }
        Ok(if self.may_use(wanted, &image.version.id) {
            Local::Usable(Box::new(image))
        } else {
            Local::Withheld
        })
    }

    /// Whether the copy may come from a registry that the node can ask for a newer version.
    fn may_be_outdated(&self, wanted: &ContainerSpec, copy: &Image) -> bool {
        let name = &wanted.image;
        let Some(reference) = reference(name).filter(|it| it.digest().is_none()) else {
            return false;
        };
        // podman names the images that it builds `localhost/NAME`.
        self.was_pulled(name, &copy.version.id)
            || (!wanted.access.is_local_name || !copy.version.digest.is_empty())
                && reference.registry() != "localhost"
                && registries::check(wanted.access.registries.as_deref(), name).is_ok()
    }

    /// podman also gives a digest to an image that is in no registry.
    fn without_foreign_digest(&self, mut image: Image) -> Image {
        let version = &mut image.version;
        if !version.name.contains('@') && !self.was_pulled(&version.name, &version.id) {
            version.digest.clear();
        }
        image
    }

    fn asker(&self, wanted: &ContainerSpec) -> Asker {
        let (image, workspace) = (wanted.image.clone(), wanted.access.workspace.clone());
        let has_login = wanted.login.is_some() || wanted.with_own_login().is_some();
        (self.state.clone(), image, workspace, has_login)
    }

    fn remember(&self, wanted: &ContainerSpec, valid: Instant, image: Image) -> Image {
        let (asker, sweep) = (self.asker(wanted), wanted.access.sweep.clone());
        let mut answers = ANSWERS.lock();
        answers.retain(|it| it.asker != asker || it.sweep != sweep);
        answers.truncate(ANSWERS_MAX - 1);
        answers.push_front(Answer {
            asker,
            sweep,
            valid,
            version: image.version.clone(),
        });
        image
    }

    /// The answer that the job's sweep got, or one that is as good as a new one. `id` is that of
    /// the node's copy.
    fn recall(
        &self,
        wanted: &ContainerSpec,
        arrival: Instant,
        id: &str,
    ) -> Option<(Instant, ImageVersion)> {
        let (asker, answers) = (self.asker(wanted), ANSWERS.lock());
        let mut own = answers.iter().filter(|it| it.asker == asker);
        let is_built_here = |it: &Answer| {
            wanted.access.is_local_name
                && it.version.id == id
                && !self.was_pulled(&wanted.image, id)
                && it.version.digest.is_empty()
                && it.valid.elapsed() < BUILT_HERE_FOR
        };
        let of_sweep = own
            .clone()
            .find(|it| !it.sweep.is_empty() && it.sweep == wanted.access.sweep);
        let found = of_sweep.or_else(|| own.find(|it| it.valid >= arrival || is_built_here(it)));
        found.map(|it| (it.valid, it.version.clone()))
    }
}

fn current(mut image: Image) -> Image {
    image.version.is_current = true;
    image
}

/// Tells a job without a login how to give one.
fn explain(error: PullError, wanted: &ContainerSpec, is_withheld: bool) -> ContainerError {
    let may_be_refused = matches!(error, PullError::NoAnswer(_));
    let ContainerError(mut text) = error.into();
    if is_withheld {
        text += "; the node's copy was pulled with the password of another workspace, so this job needs its own login";
    }
    if let Some(image) = reference(&wanted.image).filter(|_| may_be_refused)
        && wanted.login.is_none()
        && wanted.with_own_login().is_none()
    {
        text += &format!(
            "; if the image is private, log in to {} with docker or podman, and submit a new job that names {} itself (an srun in a job \
             looks for the login on its node)",
            image.registry(),
            image.repository()
        );
    }
    ContainerError(text)
}

#[cfg(test)]
mod tests;
