//! The locations of an attempt's files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::isolation::paths::UserPath;
use crate::isolation::sandbox::View;
use crate::os::user::Credentials;
use crate::storage::removed::Removed;

/// An output directory by id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// `stdouterr` or the id of an output directory.
    pub id: String,
    /// The path while the attempt runs.
    pub path: UserPath,
    /// The path at which tasks see it, which their symbolic links may name.
    #[serde(default)]
    pub seen_as: Option<UserPath>,
    /// Its path without the mounts of the attempt, where there is one.
    pub lasting: Option<UserPath>,
    /// The cluster volume that contains it. While that is mounted, `path` stays valid after the
    /// attempt.
    #[serde(default)]
    pub mount: Option<PathBuf>,
}

/// The locations of an attempt's files, and which files may still grow.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttemptFiles {
    /// The agent's own copies of the files of the stdouterr directory.
    pub spool: PathBuf,
    /// The scratch directory. Attempts of jobs that continue each other have the same one.
    pub scratch: PathBuf,
    /// UUIDs of the jobs whose scratch directories the attempt needs while it is alive.
    pub uses: BTreeSet<String>,
    /// Output directories, once they are made.
    pub directories: Vec<Directory>,
    /// Where tasks see the attempt's volumes.
    pub views: Vec<View>,
    /// The job's user, once it is known.
    pub credentials: Option<Credentials>,
    /// Files of the stdouterr directory to which nothing more will be written.
    pub closed: BTreeSet<String>,
    /// Whether the attempt may still write anything at all.
    pub alive: bool,
    /// Bytes that are kept of its working directory; `None`: nothing is.
    pub left_bytes: Option<u64>,
    /// Files that are kept there.
    pub left_files: u64,
    /// Whether those files are all as the job preparation left them.
    pub is_left_unchanged: bool,
    /// What the agent has removed to free space.
    pub removed: Removed,
    /// The export of this node that the directories are in, if they are read there directly.
    pub export: Option<PathBuf>,
    /// The node's shared account, if the node has no record of the account that ran the attempt.
    pub earlier_uid: Option<u32>,
}

impl AttemptFiles {
    /// Path of an output directory, as far as it can be reached now.
    #[must_use]
    pub fn directory(&self, id: &str) -> Option<&UserPath> {
        let directory = self.directories.iter().find(|d| d.id == id)?;
        if self.alive {
            Some(&directory.path)
        } else {
            directory.lasting.as_ref()
        }
    }

    /// Notes that the scratch directory is removed, with the directories in it. `sentence` says
    /// when and why.
    pub fn forget_left(&mut self, scratch: &Path, sentence: String) {
        self.left_bytes = None;
        let is_inside = |it: &Directory| {
            it.lasting
                .as_ref()
                .is_some_and(|path| path.starts_with(scratch))
        };
        let inside = self.directories.extract_if(.., |it| is_inside(it));
        let ids: Vec<String> = inside.map(|it| it.id).collect();
        self.removed.directories.extend(ids);
        self.removed.scratch = Some(sentence);
    }

    /// Whether nothing more will be written to a file of the stdouterr directory.
    #[must_use]
    pub fn is_closed(&self, file: &str) -> bool {
        !self.alive || self.closed.contains(file)
    }
}
