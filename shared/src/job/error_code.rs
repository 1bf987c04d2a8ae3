//! The codes in the errors of jobs, attempts, nodes, clusters and file servers.
//!
//! Messages and records carry a code as a string, so that a code of another release is stored and
//! shown unchanged. Parse it only to make a decision. Users match on codes: never rename one.

use std::fmt;

use trainyard_proto::v1::{BatchAiError, NameValuePair};

macro_rules! error_codes {
    ($($(#[$doc:meta])* $code:ident,)*) => {
        /// A code that this release creates. The name of a variant is its string.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ErrorCode {
            $($(#[$doc])* $code,)*
        }

        impl ErrorCode {
            /// Every code of this release.
            pub const ALL: &[Self] = &[$(Self::$code,)*];

            /// The code as it is sent and stored.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$code => stringify!($code),)*
                }
            }
        }
    };
}

error_codes! {
    // Job results
    /// A task exited with a non-zero code. The message [quotes its
    /// exception](docs/user/running-jobs.md#check-on-a-job), if it printed one, and so does the
    /// detail `exception`. If a [step or a command](docs/admin/faults.md#steps-and-commands) failed
    /// first, the details `node`, `subtask`, `step`, `rank` and `gpus` describe that task.
    /// `suspectedNode` names a node on which jobs [kept
    /// failing](docs/reference/quarantine-rules.md). Batch AI has the same code.
    JobFailed,
    /// The job preparation exited with a non-zero code. Batch AI has the same code.
    JobPreparationFailed,
    /// The job was cancelled on request. It has no exit code, and is shown as `cancelled`. Batch AI
    /// has the same code.
    JobTerminated,
    /// The job reached `maxWallClockTime`. The code that Batch AI used for this is not known.
    JobWallClockTimeExceeded,
    /// The job [made no progress](docs/user/hangs.md) for its stall timeout. The detail `oddRanks`
    /// names the ranks that are probably stuck, `stacks` the file with all stacks, and `logFile`
    /// and `logBytes` the last log and its size before the stop.
    JobStalled,
    /// A loss of a job with `failOnNan` stayed NaN or infinite. The detail `metric` names it.
    LossIsNaN,
    /// The job was cancelled because its array reached its [limit on
    /// failures](docs/user/sweeps.md#stop-a-sweep-that-keeps-failing).
    TooManyFailures,
    /// The job was cancelled because another job of its [set](docs/user/sets.md) failed.
    SetFailed,
    /// The job was not restarted, because the other jobs of its set had finished.
    SetFinished,
    /// A service with [`readyWithin`](docs/user/sets.md#start) did not accept connections in time.
    ServiceNotReady,
    /// A condition in `dependsOn` can no longer be satisfied.
    DependencyFailed,
    /// All GPUs of the job were [idle](docs/admin/scheduling-policy.md#idle-gpus) for longer than
    /// its cluster allows, and a queued job needed them. The job is not retried.
    GpusIdle,
    /// The job's cluster was deleted by force.
    ClusterDeleted,
    /// The job's cluster was scaled down with the option `terminate`.
    ClusterShrunk,
    /// The job's user was suspended while the job was running, and the job does not allow a
    /// requeue.
    UserSuspended,
    /// The job's user was deleted while the job was queued, or before the job would have been
    /// requeued.
    UserDeleted,
    // Requeued jobs
    /// A dedicated cluster took a node from the job's low-priority cluster.
    ClusterPreempted,
    /// The job was preempted for another job.
    JobPreempted,
    /// The job was requeued on request.
    JobRequeued,
    /// The time of the job's [trial](docs/user/scheduling.md#try-a-job-first) was over.
    TrialEnded,
    /// The attempt was stopped because another job of its set was interrupted. This uses no retry.
    SetInterrupted,
    /// Another workspace reclaimed a node that the job's workspace had borrowed.
    NodeReclaimed,
    /// A node is drained or reserved for others, and its deadline has passed or only the services
    /// of a set still ran.
    NodeReserved,
    /// A node left the job's cluster.
    NodeRemoved,
    /// A node of the job was lost.
    NodeLost,
    // Failures on a node
    /// A volume could not be mounted. Batch AI reported `AZFMountError` or `BFSMountError`, but a
    /// storage binding can be any kind of storage.
    MountError,
    /// A file server could not be mounted.
    FileServerMountError,
    /// A volume could not be unmounted.
    UnmountError,
    /// The job's container could not be started on a node. The message includes the container
    /// runtime's error. Batch AI has the same code.
    FailedStartingContainer,
    /// The account that [`job_users`](docs/admin/isolation.md#accounts) specifies does not exist on
    /// a host, and the user may not use the shared account. The job tries other nodes before it
    /// fails. If the [directory service](docs/admin/outages.md#the-directory-service) does not
    /// answer, the job waits instead.
    JobUserError,
    /// A directory for the job's logs or output could not be created.
    OutputDirectoryError,
    /// A task could not be started.
    LaunchError,
    /// A task disappeared without an exit status, or its node ran out of memory while the job was
    /// within its own limit.
    TaskLost,
    /// The node could not run the job. See [how failures are
    /// attributed](docs/admin/faults.md#how-failures-are-attributed).
    NodeError,
    /// In a node's status for the attempt: a GPU of this node failed while the attempt was stopping
    /// for another node's error.
    GpuFault,
    /// Follows another error. The failure is attributed to a
    /// [quarantined](docs/admin/faults.md#quarantine) node.
    NodeQuarantined,
    /// Files of the job [did not reach an object
    /// store](docs/admin/remote-storage.md#errors-and-outages). The message says why, and where
    /// they are.
    UploadFailed,
    /// An object store [kept failing a request](docs/admin/remote-storage.md#errors-and-outages) of
    /// the job, so a program got an error instead of a file or a listing. The message names the
    /// file.
    ObjectStoreError,
    /// Follows the error that stopped the attempt. Tasks were still running when `stopGraceTime`
    /// expired, and were killed.
    TasksKilled,
    /// Not a failure. The tasks of a job with `retryOn: [wallclock]` [exited after the warning
    /// signal](docs/user/time-limits.md#exit-after-the-warning), or those of any job did at the
    /// [end of an allocation](docs/user/private-site.md#when-the-allocation-ends).
    ExitedAfterWarning,
    /// The node's [disk](docs/admin/disks.md#when-an-agents-disk-is-full-or-fails) was full while
    /// the job ran. This warning appears in the node's status for the attempt and does not change
    /// the result.
    DiskFull,
    /// A log could not be copied completely to the share, or the output file of a Slurm script
    /// could not be written. This is a warning like `DiskFull`. `trainyard job logs` reads the
    /// node's copy while the node keeps it.
    OutputIncomplete,
    /// [Two nodes changed one file](docs/admin/remote-storage.md#several-writers) of an object
    /// store. The message names both versions. The job is not retried.
    FileConflict,
    // Clusters and file servers
    /// A node could not be prepared for its cluster.
    NodeSetupFailed,
    /// The cluster's setup task failed. The node is unusable and shows the reason.
    NodeSetupTaskFailed,
    /// A node is unusable for another reason, which the message gives.
    NodeUnusable,
    /// A managed file server cannot be mounted, because its node or its NFS server is unavailable.
    FileServerUnavailable,
    /// The agent does not allow the export of this directory.
    FileServerDirectoryNotAllowed,
    /// The directory of a managed file server cannot be used.
    FileServerDirectoryError,
    /// The file system of a managed file server is smaller than `dataDisks` requires.
    FileServerCapacityTooSmall,
}

impl ErrorCode {
    /// `None` for a code that this release does not know.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == text)
    }

    /// An error with this code.
    #[must_use]
    pub fn error(
        self,
        message: impl Into<String>,
        details: impl IntoIterator<Item = NameValuePair>,
    ) -> BatchAiError {
        BatchAiError {
            code: self.into(),
            message: message.into(),
            details: details.into_iter().collect(),
        }
    }
}

/// Whether a volume could not be mounted. The suffix decides, so that this also holds for the codes
/// of other releases; the replay of the log depends on that.
#[must_use]
pub fn is_mount_error(code: &str) -> bool {
    code.ends_with(ErrorCode::MountError.as_str())
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl From<ErrorCode> for String {
    fn from(code: ErrorCode) -> Self {
        code.as_str().to_owned()
    }
}

impl PartialEq<ErrorCode> for String {
    fn eq(&self, code: &ErrorCode) -> bool {
        self == code.as_str()
    }
}

impl PartialEq<&str> for ErrorCode {
    fn eq(&self, text: &&str) -> bool {
        self.as_str() == *text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_of_another_release_is_not_mistaken_for_a_known_one() {
        assert_eq!(ErrorCode::parse("LossIsNaN"), Some(ErrorCode::LossIsNaN));
        assert_eq!(ErrorCode::parse("TapeMountError"), None);
        assert_eq!(ErrorCode::parse(""), None);
        assert!(is_mount_error("TapeMountError"));
        assert!(!is_mount_error(ErrorCode::UnmountError.as_str()));
    }
}
