//! `$TRAINYARD_INPUTS`: a directory of the agent with a link to the output of each dependency.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use super::scratch::{agent_directory, create_link};
use super::{Layout, file_name};
use crate::isolation::paths::UserPath;

/// Its name in the scratch directory.
const NAME: &str = ".inputs";

impl Layout {
    pub(crate) fn inputs_dir(&self) -> PathBuf {
        self.job_root.join(NAME)
    }

    /// Creates the directory with these links. Their targets are only text to root.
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
