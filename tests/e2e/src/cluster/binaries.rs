//! Finds the programs under test. They are never searched on the PATH: a test must not pick up an
//! installed version.

use std::env;
use std::path::PathBuf;

use crate::error::{Context, Result, RigError};

/// A program of Trainyard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Binary {
    /// The scheduler's daemon.
    Scheduler,
    /// The agent's daemon.
    Agent,
    /// The command for people.
    Command,
    /// Slurm's commands.
    Slurm,
}

impl Binary {
    fn file_name(self) -> &'static str {
        match self {
            Self::Scheduler => "trainyard-scheduler",
            Self::Agent => "trainyard-agent",
            Self::Command => "trainyard",
            Self::Slurm => "trainyard-slurm",
        }
    }
}

/// The path of a program of the last release, if there is a directory of them.
pub(super) fn older_binary(program: Binary) -> Option<PathBuf> {
    let folder = env::var_os("TRAINYARD_OLDER_BIN_DIR")?;
    Some(PathBuf::from(folder).join(program.file_name()))
}

/// The path of a program: in `TRAINYARD_BIN_DIR`, else in `target/PROFILE`. Cargo does not promise
/// how far below that directory it puts the test's own program.
pub fn binary(program: Binary) -> Result<PathBuf> {
    let name = program.file_name();
    if let Some(folder) = env::var_os("TRAINYARD_BIN_DIR") {
        let path = PathBuf::from(folder).join(name);
        let missing = format!("{} is missing: check TRAINYARD_BIN_DIR", path.display());
        return path.is_file().then_some(path).ok_or(RigError::new(missing));
    }
    let test = env::current_exe().cannot("find the test's own program")?;
    let mut paths = test.ancestors().map(|folder| folder.join(name));
    paths.find(|path| path.is_file()).ok_or_else(|| {
        RigError::new(format!(
            "{name} is missing: run `cargo build --workspace` first, or set TRAINYARD_BIN_DIR"
        ))
    })
}
