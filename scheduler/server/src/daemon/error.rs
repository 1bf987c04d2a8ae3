//! The errors that stop the daemon, each with its remedy.

use std::io;
use std::path::PathBuf;

use trainyard_replication::StartError;
use trainyard_runtime::tls::{Role, TlsError};

use crate::daemon::join::JoinError;
use crate::http::PortError;
use crate::replica::feature_level::TooOld;

/// Why the daemon did not start, or failed.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The certificate or key is missing or wrong.
    #[error("tls_dir: {0}")]
    Tls(#[from] TlsError),
    /// The certificate belongs to another role or scheduler.
    #[error(
        "tls_dir {dir}: the certificate is for {role}, but this is scheduler {member}; point tls_dir at this scheduler's certificate, \
         or issue one with `trainyard-scheduler issue --member {member}`"
    )]
    WrongRole {
        /// The directory.
        dir: PathBuf,
        /// Whom the certificate is for.
        role: Role,
        /// This member.
        member: u64,
    },
    /// The address cannot be listened on.
    #[error(
        "listen: cannot listen on {address}: {source}; stop the process that uses the address, or specify another address with --listen"
    )]
    Listen {
        /// The address.
        address: String,
        /// The error of the system call.
        source: io::Error,
    },
    /// The HTTP port cannot be opened.
    #[error(transparent)]
    Http(#[from] PortError),
    /// A file of `[traces]` cannot be used.
    #[error("{0}")]
    Traces(String),
    /// A setting of `[notifications]` cannot be used.
    #[error("{0}")]
    Notifications(String),
    /// A setting of `[oidc]` cannot be used.
    #[error("{0}")]
    Login(String),
    /// This release does not support the installation's feature level.
    #[error("{}: {why}", .dir.display())]
    TooOld {
        /// The data directory.
        dir: PathBuf,
        /// What to start instead.
        why: TooOld,
    },
    /// The replicated log did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// An initial scheduler has run before, and its data is gone.
    #[error(
        "data_dir: {} has no data, but this scheduler has run before, according to {witness}; mount its disk or, if the data is \
         lost, run `trainyard-scheduler rejoin --config FILE`, or `restore` if it was the only scheduler", .dir.display()
    )]
    LostData {
        /// The data directory.
        dir: PathBuf,
        /// A file or another scheduler.
        witness: String,
    },
    /// This scheduler could not join the installation.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// This scheduler was removed from the installation.
    #[error("{0}")]
    Removed(String),
    /// Replication failed.
    #[error("replication ended: {0}")]
    Replication(String),
    /// The gRPC server failed.
    #[error("the server failed: {0}")]
    Serve(String),
    /// The runtime or the signals cannot be set up.
    #[error("cannot set up the runtime: {0}")]
    Runtime(#[from] io::Error),
}

impl RunError {
    /// Whether the configuration has to be changed.
    pub fn is_configuration(&self) -> bool {
        match self {
            RunError::Tls(_)
            | RunError::WrongRole { .. }
            | RunError::Listen { .. }
            | RunError::Http(_)
            | RunError::Notifications(_)
            | RunError::Login(_)
            | RunError::Traces(_) => true,
            RunError::Start(error) => matches!(
                error,
                StartError::Invalid { .. }
                    | StartError::WrongOwner { .. }
                    | StartError::Empty { .. }
            ),
            RunError::TooOld { .. }
            | RunError::LostData { .. }
            | RunError::Join(_)
            | RunError::Removed(_)
            | RunError::Replication(_)
            | RunError::Serve(_)
            | RunError::Runtime(_) => false,
        }
    }
}
