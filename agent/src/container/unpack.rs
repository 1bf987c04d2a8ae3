//! Unpacks images for apptainer and enroot, which do not manage the files of containers themselves.
//!
//! An image is pulled once and cached as a file that appears atomically. Each container gets a copy
//! of its contents.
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
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use super::command::{ROOT, give, set_mode};
use super::daemonless::{ContainerDir, discard};
use super::enroot::write_script;
use super::runtime::{ContainerError, ContainerSpec, IMAGES, Runtime};
use super::working_directory::image_test;

/// An image's name for who gets it, and for the job's user.
const IMAGE: &str = "image";
impl Runtime {
    /// Gets the image, if there is none yet, and copies its files for the container.
    pub(super) async fn unpack(
        &self,
        directory: &ContainerDir,
        wanted: &ContainerSpec,
        said: &mut impl FnMut(&str),
    ) -> Result<(), ContainerError> {
        let cannot = |error: io::Error| directory.refuses(&error);
        let pull = if wanted.image.starts_with('/') {
            None
        } else {
            let is_present = self.image_file(&wanted.image).exists();
            self.begin_pull(wanted, is_present, said).await?
        };
        // Other lines of enroot are statistics of the programs that it calls.
        let mut said = |line: &str| {
            if !self.is_enroot() || line.starts_with('[') {
                said(line);
            }
        };
        let files = directory.files();
        let image = if wanted.image.starts_with('/') {
            PathBuf::from(&wanted.image)
        } else {
            if let Some(pull) = pull {
                let pulled = self.get(directory, wanted, &mut said).await;
                self.finish_pull(pull, wanted, pulled).await?;
            }
            files.join(IMAGE)
        };
        self.hand_over(&files, wanted).map_err(cannot)?;
        let commands = if self.is_enroot() {
            vec![self.enroot_create(&files, wanted, &image)]
        } else {
            self.apptainer_build(&files, wanted, &image)
        };
        for mut command in commands {
            if let Some(own) = &wanted.own_gpus {
                // apptainer runs the scripts of a definition file, which a user may name as an
                // image.
                own.bound
                    .enter_before_exec(command.as_std_mut())
                    .map_err(cannot)?;
            }
            self.perform(directory, command, &mut said).await?;
        }
        Ok(())
    }

    /// The container without the host's working directory, if the unpacked image supplies that.
    pub(super) async fn without_replaced(
        &self,
        directory: &ContainerDir,
        wanted: &ContainerSpec,
    ) -> ContainerSpec {
        let mut wanted = wanted.clone();
        if let Some(path) = wanted.replaceable.take() {
            let test = image_test(&wanted, &directory.files().join(ROOT), &path);
            if self.perform(directory, test, |_| ()).await.is_ok() {
                wanted.directories.retain(|other| *other != path);
            }
        }
        wanted
    }

    /// Makes the directory that is the user's.
    fn hand_over(&self, files: &Path, wanted: &ContainerSpec) -> io::Result<()> {
        fs::create_dir(files)?;
        if !wanted.image.starts_with('/') {
            // The user may read this image, and no other.
            fs::hard_link(self.image_file(&wanted.image), files.join(IMAGE))?;
        }
        if self.is_enroot() {
            write_script(files, &wanted.user)?;
        }
        give(files, &wanted.user)
    }

    /// The file of an image that was got.
    pub(super) fn image_file(&self, image: &str) -> PathBuf {
        let form = if self.is_enroot() { "sqsh" } else { "sif" };
        let name = format!("{}.{form}", image.replace('/', "+"));
        self.state.join(IMAGES).join(name)
    }

    /// Pulls the image into its file.
    async fn get(
        &self,
        directory: &ContainerDir,
        wanted: &ContainerSpec,
        said: &mut impl FnMut(&str),
    ) -> Result<(), ContainerError> {
        let cannot = |error: io::Error| directory.refuses(&error);
        let image = self.image_file(&wanted.image);
        let scratch = directory.0.join("scratch");
        fs::create_dir(&scratch).map_err(cannot)?;
        let beside = scratch.join(IMAGE);
        let command = if self.is_enroot() {
            self.enroot_import(&scratch, wanted, &beside)
        } else {
            self.apptainer_pull(&scratch, wanted, &beside)
        };
        let mut command = command.map_err(cannot)?;
        command.envs(super::proxy::variables());
        self.perform(directory, command, said).await?;
        take(&beside).map_err(cannot)?;
        let images = self.state.join(IMAGES);
        fs::create_dir_all(&images).map_err(cannot)?;
        set_mode(&images, 0o700).map_err(cannot)?;
        fs::rename(beside, &image).map_err(cannot)?;
        // The container's directory is removed later in any case.
        let _ = discard(scratch).await;
        Ok(())
    }
}

/// Makes root the owner of a file, and makes the file readable for all users.
fn take(path: &Path) -> io::Result<()> {
    let mut options = File::options();
    let file = options.read(true).custom_flags(libc::O_NOFOLLOW);
    let file = file.open(path)?;
    fchown(&file, Some(0), Some(0))?;
    file.set_permissions(fs::Permissions::from_mode(0o644))
}

#[cfg(test)]
mod tests {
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
        let mut commands = apptainer.apptainer_build(files, &wanted, image);
        commands.extend([
            apptainer.apptainer_exec(files, &wanted),
            enroot.enroot_create(files, &wanted, image),
            enroot.enroot_start(files, &wanted),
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
