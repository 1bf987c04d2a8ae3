//! Unpacks images for apptainer and enroot, which do not manage the files of containers themselves.
//!
//! An image is unpacked once for each user, and moved to its place when it is complete. Only root
//! can reach that copy. Each container gets an overlay of it, so no job sees another's changes.
//!
//! apptainer and enroot run programs from the image when they start a container, so they must not
//! run as root unless the job does. They run as the job's user, who then owns the container's
//! files. Root must neither write among those files nor follow a link there, because the user could
//! redirect it.
//!
//! Removing a container's files removes everything visible below them, so nothing that is mounted
//! there may be visible on the host. The runtimes therefore run in a mount namespace that does not
//! propagate mounts to the host.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::PathBuf;

use super::cache;
use super::claims::{self, Claim};
use super::command::{CACHE, ROOT, as_user, give, make_private, set_mode, with_files};
use super::daemonless::{ContainerDir, discard};
use super::enroot::write_script;
use super::image::Image;
use super::records::{Kind, Record, hash};
use super::runtime::{ContainerError, ContainerSpec, Runtime};
use super::working_directory::image_test;

/// The name under which the job's user can read a pulled image.
const IMAGE: &str = "image";
/// The names in a container's private directory that [`with_files`] looks for.
const LOWER: &str = "lower";
const TREE: &str = "tree";
const UPPER: &str = "upper";
const WORK: &str = "work";
const KEPT_CACHE: &str = "kept-cache";
/// Prints what changes when the file `$0` is replaced, if the user can read it. Opening it makes
/// NFS ask its server.
const IDENTIFY: &str = r#"[ -f "$0" ] && stat -c '%i %s %y %z' - <"$0""#;

impl Runtime {
    /// Fills the container's directory. Returns the record of the unpacked image, if that is kept.
    pub(super) async fn unpack(
        &self,
        directory: &ContainerDir,
        wanted: &ContainerSpec,
        image: &Image,
        said: &mut impl FnMut(&str),
    ) -> Result<Option<(Record, Claim)>, ContainerError> {
        let cannot = |error: io::Error| directory.refuses(&error);
        let (here, private, mut kept) = (&directory.0, directory.private(), None);
        fs::create_dir(here.join(ROOT)).map_err(cannot)?;
        match self.record_for(wanted, image).await {
            Some(record) if self.has_overlays(directory, wanted, said).await? => {
                let claim = Claim::take(self, record.key()).await;
                self.record(&record, None).map_err(cannot)?;
                let waits = || said("waiting for another job that is unpacking the image");
                let _turn = claims::turn(self, record.key(), waits).await;
                let place = self.directory_of(&record);
                if !place.exists() {
                    said("unpacking the image for this user; later jobs start without this step");
                    let tree = self.extract(directory, wanted, image, said).await?;
                    keep(tree, place.clone()).await.map_err(cannot)?;
                }
                symlink(place, private.join(LOWER)).map_err(cannot)?;
                kept = Some((record, claim));
            }
            _ => drop(self.extract(directory, wanted, image, said).await?),
        }
        if let Some(cache) = cache::record_of(wanted) {
            fs::create_dir(here.join(CACHE)).map_err(cannot)?;
            symlink(self.directory_of(&cache), private.join(KEPT_CACHE)).map_err(cannot)?;
        }
        let files = directory.files();
        fs::create_dir(&files).map_err(cannot)?;
        if self.is_enroot() {
            write_script(&files, &wanted.user).map_err(cannot)?;
        }
        give(&files, &wanted.user).map_err(cannot)?;
        if !self.is_enroot() {
            for command in super::apptainer::mount_points(here, wanted) {
                self.perform(directory, command, &mut *said).await?;
            }
        }
        Ok(kept)
    }

    /// `None` for a directory, whose changes cannot be noticed, and for a file that the user cannot
    /// read.
    async fn record_for(&self, wanted: &ContainerSpec, image: &Image) -> Option<Record> {
        let id = &image.version.id;
        let identity = if id.starts_with('/') {
            let mut command = as_user(&wanted.user, "");
            command.args(["sh", "-c", IDENTIFY, id]);
            self.run(command, |_| ()).await.ok()?
        } else {
            let file = fs::metadata(self.image_file(id)).ok()?;
            format!("{} {} {}", file.ino(), file.mtime(), file.mtime_nsec())
        };
        let (runtime, user) = (self.name(), &wanted.user);
        let name = hash(&format!(
            "{runtime} {} {} {identity} {id}",
            user.uid, user.gid
        ));
        Some(Record::of(Kind::Unpacked, &wanted.image, id, &name))
    }

    /// Creates the directories of the container's overlay, and tries to mount one.
    async fn has_overlays(
        &self,
        directory: &ContainerDir,
        wanted: &ContainerSpec,
        said: &mut impl FnMut(&str),
    ) -> Result<bool, ContainerError> {
        let cannot = |error: io::Error| directory.refuses(&error);
        let [lower, upper, work] = [LOWER, UPPER, WORK].map(|it| directory.private().join(it));
        for path in [&upper, &work] {
            fs::create_dir(path).map_err(cannot)?;
        }
        // The container's root directory has this owner and mode.
        give(&upper, &wanted.user).map_err(cannot)?;
        set_mode(&upper, 0o755).map_err(cannot)?;
        symlink(directory.0.join(ROOT), &lower).map_err(cannot)?;
        let mut trial = with_files(&directory.0, &wanted.user, "");
        trial.arg("true");
        let mounted = self.perform(directory, trial, |_| ()).await;
        fs::remove_file(lower).map_err(cannot)?;
        if mounted.is_err() {
            said(
                "warning: the agent's data directory does not support overlayfs, so each container unpacks the image again",
            );
        }
        Ok(mounted.is_ok())
    }

    /// Unpacks the image as the user. Returns the directory, which the user can no longer replace.
    async fn extract(
        &self,
        directory: &ContainerDir,
        wanted: &ContainerSpec,
        image: &Image,
        said: &mut impl FnMut(&str),
    ) -> Result<PathBuf, ContainerError> {
        let cannot = |error: io::Error| directory.refuses(&error);
        let (files, id) = (directory.files(), &image.version.id);
        fs::create_dir(&files).map_err(cannot)?;
        let mut file = PathBuf::from(id);
        if !id.starts_with('/') {
            // The user may read this image, and no other.
            file = files.join(IMAGE);
            fs::hard_link(self.image_file(id), &file).map_err(cannot)?;
        }
        give(&files, &wanted.user).map_err(cannot)?;
        let mut command = if self.is_enroot() {
            self.enroot_create(&files, wanted, &file)
        } else {
            self.apptainer_build(&files, wanted, &file)
        };
        if let Some(own) = &wanted.own_gpus {
            // apptainer runs the scripts of a definition file, which a user may name as an image.
            let entered = own.bound.enter_before_exec(command.as_std_mut());
            entered.map_err(cannot)?;
        }
        self.perform(directory, command, self.progress(said))
            .await?;
        let tree = directory.private().join(TREE);
        fs::rename(files.join(ROOT), &tree).map_err(cannot)?;
        if !fs::symlink_metadata(&tree).map_err(cannot)?.is_dir() {
            return Err(cannot(io::Error::other(
                "the unpacked image is not a directory",
            )));
        }
        discard(files).await.map_err(cannot)?;
        Ok(tree)
    }

    /// The container without the host's working directory, if the unpacked image supplies that.
    pub(super) async fn without_replaced(
        &self,
        directory: &ContainerDir,
        wanted: &ContainerSpec,
    ) -> ContainerSpec {
        let mut wanted = wanted.clone();
        if let Some(path) = wanted.replaceable.take() {
            let test = image_test(&wanted, &directory.0, &path);
            if self.perform(directory, test, |_| ()).await.is_ok() {
                wanted.directories.retain(|other| *other != path);
            }
        }
        wanted
    }
}

/// Moves an unpacked image to its place, once a power cut can no longer leave half of it.
async fn keep(tree: PathBuf, place: PathBuf) -> io::Result<()> {
    let opened = File::open(&tree)?;
    let syncing = tokio::task::spawn_blocking(move || nix::unistd::syncfs(&opened));
    syncing.await.map_err(io::Error::other)??;
    make_private(place.parent().unwrap_or(&place))?;
    fs::rename(tree, place)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::container::apptainer::tests::wanted;
    use crate::container::command::tests::line;

    /// They run programs of the image, or follow its links.
    #[test]
    fn no_program_touches_an_image_as_root() {
        let scratch = tempfile::tempdir().unwrap();
        let (files, image) = (scratch.path(), Path::new("/d/images/x"));
        let wanted = wanted("host/x");
        let runtime = |name: &str| Runtime {
            program: name.into(),
            options: Vec::new(),
            state: "/d".into(),
            lacks: None,
        };
        let (apptainer, enroot) = (runtime("apptainer"), runtime("enroot"));
        let mut commands = crate::container::apptainer::mount_points(files, &wanted);
        commands.extend([
            apptainer.apptainer_build(files, &wanted, image),
            apptainer.apptainer_exec(files, &wanted),
            enroot.enroot_create(files, &wanted, image),
            enroot.enroot_start(files, &wanted, ""),
        ]);
        for command in commands {
            let line = line(&command);
            assert!(line.contains(" --regid=991 --reuid=990 "), "{line}");
        }
        if nix::unistd::Uid::effective().is_root() {
            let pull = apptainer.apptainer_pull(files, &wanted, image).unwrap();
            let line = line(&pull);
            assert!(line.contains(" --reuid="), "{line}");
            assert!(!line.contains(" --reuid=0 "), "{line}");
        }
    }
}
