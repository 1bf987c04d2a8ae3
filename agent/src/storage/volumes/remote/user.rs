//! For whom a volume is mounted.

use std::io;
use std::path::PathBuf;
use std::process::Command;

use serde::{Deserialize, Serialize};

use crate::os::controllers::LimitGroup;
use crate::os::user::Credentials;

/// The account that gets a mount, and what limits the mount's daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountUser {
    /// The only account that can use the mount of an object store.
    pub(crate) credentials: Credentials,
    /// Whether the mount serves `trainyard file` and the like, which do not wait out an outage.
    pub(crate) is_for_requests: bool,
    /// The UUIDs that name the directories of the job's logs and output on a storage.
    pub(crate) own_directories: Vec<String>,
    /// What the job has declared for this mount, instead of the binding's option.
    pub(crate) refresh_seconds: Option<u32>,
    /// The cgroups of the job.
    pub(crate) bounds: Vec<LimitGroup>,
    pub(crate) lease_file: Option<PathBuf>,
}

impl MountUser {
    pub(crate) fn new(credentials: &Credentials) -> Self {
        Self {
            credentials: credentials.clone(),
            is_for_requests: false,
            own_directories: Vec::new(),
            refresh_seconds: None,
            bounds: Vec::new(),
            lease_file: None,
        }
    }

    /// Makes a daemon start in the job's cgroups.
    pub(super) fn confine(&self, daemon: &mut Command) -> io::Result<()> {
        for bound in &self.bounds {
            bound.make()?;
            let group = daemon_group(bound);
            std::fs::create_dir_all(&group)?;
            LimitGroup {
                group,
                ..bound.clone()
            }
            .enter_before_exec(daemon)?;
        }
        Ok(())
    }
}

/// The cgroup of a job's FUSE daemons. With cgroup v2, only leaves can have processes.
pub(crate) fn daemon_group(bound: &LimitGroup) -> PathBuf {
    if bound.joined {
        return bound.group.clone();
    }
    bound.group.join("volumes")
}
