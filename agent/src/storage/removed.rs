//! Records when and why the agent removed the files of a finished attempt, so that a request for
//! them gets that answer.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::os::file::{load_json, replace_json};

/// In the attempt's state directory.
const FILE: &str = "removed.json";

/// What was removed, each as a sentence for the user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    /// The scratch directory.
    pub scratch: Option<String>,
    /// The IDs of the directories that were in it.
    pub directories: Vec<String>,
    /// The node's copy of the logs.
    pub logs: Option<String>,
    /// The bytes that stay in the scratch directory, if a later attempt has taken its output.
    pub left_bytes: Option<u64>,
}

impl Removed {
    /// The record in a state directory; empty if there is none.
    #[must_use]
    pub fn read(state_dir: &Path) -> Self {
        load_json(&state_dir.join(FILE)).unwrap_or_default()
    }

    /// Stores the record for the next start of the agent.
    ///
    /// # Errors
    /// A file operation fails.
    pub fn write(&self, state_dir: &Path) -> io::Result<()> {
        replace_json(&state_dir.join(FILE), self)
    }

    /// Why a directory is missing, if it was removed.
    #[must_use]
    pub fn of(&self, id: &str) -> Option<&String> {
        match id {
            "stdouterr" => self.logs.as_ref(),
            _ if self.directories.iter().any(|it| it == id) => self.scratch.as_ref(),
            _ => None,
        }
    }
}
