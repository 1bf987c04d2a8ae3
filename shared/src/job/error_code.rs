//! The codes in the errors of jobs, attempts, nodes, clusters and file servers.
//!
//! Messages and records carry a code as a string, so that a code of another release is stored and
//! shown unchanged. Parse it only to make a decision. Users match on codes: never rename one.

use std::fmt;

macro_rules! error_codes {
    ($($code:ident,)*) => {
        /// A code that this release creates. The name of a variant is its string.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[allow(missing_docs, reason = "docs/reference/error-codes.md explains each code")]
        pub enum ErrorCode {
            $($code,)*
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
    // Results of jobs
    JobFailed,
    JobPreparationFailed,
    JobTerminated,
    JobWallClockTimeExceeded,
    JobStalled,
    LossIsNaN,
    TooManyFailures,
    DependencyFailed,
    GpusIdle,
    ClusterDeleted,
    ClusterShrunk,
    UserSuspended,
    UserDeleted,
    // Requeued jobs
    ClusterPreempted,
    JobPreempted,
    JobRequeued,
    NodeReclaimed,
    NodeReserved,
    NodeRemoved,
    NodeLost,
    // Failures on a node
    MountError,
    FileServerMountError,
    UnmountError,
    FailedStartingContainer,
    JobUserError,
    OutputDirectoryError,
    LaunchError,
    TaskLost,
    NodeError,
    GpuFault,
    NodeQuarantined,
    UploadFailed,
    TasksKilled,
    ExitedAfterWarning,
    DiskFull,
    OutputIncomplete,
    // Clusters and file servers
    NodeSetupFailed,
    NodeSetupTaskFailed,
    NodeUnusable,
    FileServerUnavailable,
    FileServerDirectoryNotAllowed,
    FileServerDirectoryError,
    FileServerCapacityTooSmall,
}

impl ErrorCode {
    /// `None` for a code that this release does not know.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == text)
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
