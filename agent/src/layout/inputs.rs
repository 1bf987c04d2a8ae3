//! `$TRAINYARD_INPUTS`: a directory with a link to the output of each dependency.
//!
//! Programs store these paths in their results, as PEFT does for the base model. The directory is
//! therefore beside the job's output on the storage, and both it and its links have paths that are
//! the same in every job that has the storage. Each job has its own, so a stored path never leads
//! to another input. Without a storage, the agent keeps the directory with the attempt.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use trainyard_proto::v1::{Assignment, volume};
use trainyard_shared::job::storage::is_on_node;

use super::scratch::{agent_directory, create_link};
use super::{Layout, file_name};
use crate::isolation::paths::UserPath;
use crate::isolation::paths::job_dirs::JobDirectory;
use crate::isolation::sandbox::JOB_MOUNT_ROOT;

/// Its name in the scratch directory.
const NAME: &str = ".inputs";
/// The directory beside `outputs` that has that of each job with these outputs.
pub(crate) const INPUTS: &str = "inputs";

impl Layout {
    pub(crate) fn inputs_dir(&self) -> PathBuf {
        self.job_root.join(NAME)
    }

    /// Places the directory beside `output`, if that and all inputs are on a storage. Returns the
    /// value of the variable.
    pub(super) fn place_inputs(
        &mut self,
        assignment: &Assignment,
        output: Option<JobDirectory>,
    ) -> UserPath {
        let inputs = &assignment.inputs;
        let are_lasting =
            !inputs.is_empty() && !inputs.iter().any(|it| is_on_node(&it.path_prefix));
        let Some(output) = output.filter(|it| are_lasting && it.volume.is_some()) else {
            return self.inputs_dir().into();
        };
        let own = self.uid.get(..12).unwrap_or(&self.uid);
        let path = self.add_directory(output, UserPath::from(INPUTS).join(own));
        self.lasting_inputs = Some(path.clone());
        self.lasting_path(path)
    }

    /// The path by which every job with the same storage finds this path of the host.
    pub(crate) fn lasting_path(&self, path: UserPath) -> UserPath {
        let of_host = self.volumes.iter().find_map(|mount| {
            let Some(volume::Source::HostPath(host)) = &mount.volume.source else {
                return None;
            };
            Some(UserPath::from(host).join(path.strip_prefix(&mount.target)?))
        });
        let has_root = self.views.iter().any(|view| view.target == *JOB_MOUNT_ROOT);
        let rest = path.strip_prefix(&self.job_mounts).filter(|_| has_root);
        let common = rest.map(|rest| UserPath::from(JOB_MOUNT_ROOT).join(rest));
        of_host.or(common).unwrap_or(path)
    }

    /// Creates the directory in the scratch directory. The targets are only text to root.
    pub(crate) fn link_inputs(&self, links: &[(String, UserPath)]) -> io::Result<()> {
        let directory = agent_directory(&File::open(&self.job_root)?.into(), NAME.as_ref())?;
        let directory = directory.ok_or(io::ErrorKind::AlreadyExists)?;
        for (name, target) in links {
            let name = file_name("dependsOn", name).map_err(io::Error::other)?;
            create_link(&directory, name.as_ref(), &target.to_string())?;
        }
        Ok(())
    }
}
