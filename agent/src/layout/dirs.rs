//! The agent's directories.

use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use trainyard_proto::v1::Assignment;

use super::key::can_name_a_directory;

/// The agent's directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dirs {
    /// The data directory, absolute.
    pub data: PathBuf,
}

impl Dirs {
    /// Below `data`.
    #[must_use]
    pub fn new(data: PathBuf) -> Self {
        Self { data }
    }

    /// Deadline of the lease.
    #[must_use]
    pub fn lease_file(&self) -> PathBuf {
        self.data.join("lease")
    }

    /// The GPU driver's last response.
    #[must_use]
    pub fn gpus_file(&self) -> PathBuf {
        self.data.join("gpus.json")
    }

    /// The GPUs that the node has had, in any boot.
    #[must_use]
    pub fn known_gpus_file(&self) -> PathBuf {
        self.data.join("known-gpus.json")
    }

    /// The InfiniBand ports that have been active, in any boot.
    #[must_use]
    pub fn infiniband_file(&self) -> PathBuf {
        self.data.join("known-ports.json")
    }

    /// The custom health checks that failed last.
    #[must_use]
    pub fn checks_file(&self) -> PathBuf {
        self.data.join("checks.json")
    }

    /// The users of the host that run jobs, as it knew them last.
    #[must_use]
    pub fn users_file(&self) -> PathBuf {
        self.data.join("users.json")
    }

    /// The task users that the agent found at its last start.
    #[must_use]
    pub fn task_users_file(&self) -> PathBuf {
        self.data.join("task-users.json")
    }

    /// State of attempts.
    #[must_use]
    pub fn attempts(&self) -> PathBuf {
        self.data.join("attempts")
    }

    /// Local copies of stdouterr files.
    #[must_use]
    pub fn spools(&self) -> PathBuf {
        self.data.join("spool")
    }

    /// The node's set-up for a cluster.
    #[must_use]
    pub fn setup(&self) -> PathBuf {
        self.data.join("setup")
    }

    /// Directories of managed file servers that name none.
    #[must_use]
    pub fn file_servers(&self) -> PathBuf {
        self.data.join("file-servers")
    }

    /// State of the NFS server.
    #[must_use]
    pub fn nfs(&self) -> PathBuf {
        self.data.join("nfs")
    }

    /// Containers whose runtime keeps none itself.
    #[must_use]
    pub fn containers(&self) -> PathBuf {
        self.data.join("containers")
    }

    /// This program for processes of jobs.
    #[must_use]
    pub fn tools(&self) -> PathBuf {
        self.data.join("tools")
    }

    /// The socket from which jobs get their credentials.
    #[must_use]
    pub fn job_socket(&self) -> PathBuf {
        self.tools().join("job.sock")
    }

    /// The socket from which users get their credentials.
    #[must_use]
    pub fn sign_in_socket(&self) -> PathBuf {
        self.data.join("sign-in.sock")
    }

    /// Exists while the agent reports the groups of users who have signed in here.
    #[must_use]
    pub fn vouched_file(&self) -> PathBuf {
        self.data.join("vouched")
    }

    /// Caches of users without a home, which outlast jobs.
    #[must_use]
    pub fn caches(&self) -> PathBuf {
        self.data.join("caches")
    }

    /// The task directories of `node exec` commands.
    #[must_use]
    pub fn visits(&self) -> PathBuf {
        self.data.join("visits")
    }

    /// Scratch directories.
    #[must_use]
    pub fn jobs(&self) -> PathBuf {
        self.data.join("jobs")
    }

    /// Volumes of clusters.
    #[must_use]
    pub fn mounts(&self) -> PathBuf {
        self.data.join("mounts")
    }

    /// What the agent has mounted.
    #[must_use]
    pub fn mounted(&self) -> PathBuf {
        self.data.join("mounted.json")
    }

    /// Scratch directory of one attempt, which is its working directory. Short, because Open MPI
    /// keeps sockets below it.
    #[must_use]
    pub fn scratch_dir(&self, uid: &str, attempt: u32) -> PathBuf {
        let short: String = uid.chars().filter(|c| *c != '-').take(12).collect();
        self.jobs().join(format!("{short}-{attempt}"))
    }

    /// The scratch directory that an attempt uses. A job that continues another has that job's.
    #[must_use]
    pub fn scratch_of(&self, assignment: &Assignment) -> PathBuf {
        let continuation = assignment.continuation.as_ref();
        match continuation.filter(|continuation| can_name_a_directory(&continuation.scratch_uid)) {
            Some(continuation) => {
                self.scratch_dir(&continuation.scratch_uid, continuation.scratch_attempt)
            }
            None => self.scratch_dir(&assignment.uid, assignment.attempt),
        }
    }

    /// State of one attempt. [`attempt_of`] reads its name.
    #[must_use]
    pub fn state_dir(&self, uid: &str, attempt: u32) -> PathBuf {
        self.attempts().join(format!("{uid}-{attempt}"))
    }

    /// Local copies of the stdouterr files of one attempt.
    #[must_use]
    pub fn spool_dir(&self, uid: &str, attempt: u32) -> PathBuf {
        self.spools().join(format!("{uid}-{attempt}"))
    }

    /// Makes the directories. Users pass through the data directory to their scratch, but see
    /// nothing else of it.
    ///
    /// # Errors
    /// A file operation fails.
    pub fn prepare(&self) -> io::Result<()> {
        make_directory(&self.data, 0o711)?;
        make_directory(&self.attempts(), 0o700)?;
        make_directory(&self.spools(), 0o700)?;
        make_directory(&self.jobs(), 0o711)?;
        make_directory(&self.caches(), 0o711)?;
        make_directory(&self.mounts(), 0o755)
    }
}

/// UUID and attempt that the name of a state directory stands for.
#[must_use]
pub fn attempt_of(name: &str) -> Option<(&str, u32)> {
    let (uid, attempt) = name.rsplit_once('-')?;
    let number: u32 = attempt.parse().ok()?;
    (can_name_a_directory(uid) && number.to_string() == attempt).then_some((uid, number))
}

/// Makes a directory with its parents and sets its mode, whatever the umask.
pub(super) fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(mode & 0o777)
        .create(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
}
