//! The mount and unmount requests that the agent sends to a helper process.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::mounting;
use super::record::MountOrigin;
use super::remote;
use crate::isolation::nfs_subdirectory::Subdirectory;
use crate::os::mountinfo;
use crate::os::user::Credentials;
use crate::process::helper::{Failure, Request};

/// A mount for a helper.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountRequest {
    pub(super) target: PathBuf,
    pub(super) source: Source,
    /// A link or mount that is there already is the agent's own.
    pub(super) replaces: bool,
}

/// An unmount for a helper.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnmountRequest {
    pub(super) target: PathBuf,
    /// What the agent put there.
    pub(super) made: MountOrigin,
    /// The job's user: what he mounted in the volume goes with it.
    pub(super) user: Option<u32>,
    pub(super) lazy: bool,
}

impl Request for MountRequest {
    /// A host path without its links.
    type Answer = Option<PathBuf>;
    const KIND: &'static str = "mount";

    fn what(&self) -> String {
        format!("mounting {}", self.target.display())
    }

    fn perform(self) -> Result<Option<PathBuf>, Failure> {
        mounting::mount(&self)?;
        let Source::HostPath(path) = &self.source else {
            return Ok(None);
        };
        // JSON has only UTF-8.
        Ok((path.canonicalize().ok()).filter(|real| real.to_str().is_some()))
    }
}

impl Request for UnmountRequest {
    type Answer = Unmounted;
    const KIND: &'static str = "unmount";

    fn what(&self) -> String {
        format!("unmounting {}", self.target.display())
    }

    fn perform(self) -> Result<Unmounted, Failure> {
        mounting::unmount(&self)
    }
}

/// Where a volume comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Source {
    HostPath(PathBuf),
    Nfs {
        file_server: String,
        device: String,
        options: String,
        /// The part of `device` that is not the file server's export.
        subdirectory: Option<Subdirectory>,
    },
    Command {
        /// `None`: the helper only prepares the mount point, and a task of the job runs the
        /// command.
        command: Option<String>,
        user: Credentials,
    },
    Remote(remote::Mount),
}

impl Source {
    /// Whether this very volume is what is mounted.
    pub(super) fn is(&self, mounted: &mountinfo::MountEntry) -> bool {
        match self {
            Source::Nfs { device, .. } => {
                mounted.kind.starts_with("nfs")
                    && mounted.device.trim_end_matches('/') == device.trim_end_matches('/')
            }
            Source::HostPath(_) | Source::Command { .. } | Source::Remote(_) => false,
        }
    }
}

/// How an unmount went.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unmounted {
    /// The volume is unmounted.
    Clean,
    /// It is gone from the tree, but something still held it: the kernel ends it later.
    Lazy,
    /// It is gone from the tree, but its server does not answer.
    Unanswered,
    /// There was none of the agent's.
    Absent,
    /// The volume stays, because of a foreign mount on or below it.
    Kept(PathBuf),
}

/// Program and arguments of a mount command.
pub(crate) fn command_line(command: &str, target: &Path) -> Vec<String> {
    let script = format!("{} \"$1\"", command.trim());
    let words = [
        "/bin/bash",
        "-c",
        &script,
        "bash",
        &target.to_string_lossy(),
    ];
    words.map(str::to_owned).into()
}
