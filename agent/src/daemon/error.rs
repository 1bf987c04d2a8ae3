//! Errors that prevent the daemon from running, each with its fix.

use std::io;
use std::path::{Path, PathBuf};

use trainyard_runtime::tls::{Role, TlsError};

use super::data_dir::OwnerError;
use super::platform::PlatformError;
use crate::os::user::UserError;
use crate::process::helper::HelperError;

/// Why the daemon cannot run.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The host lacks something that every job needs.
    #[error(transparent)]
    Platform(#[from] PlatformError),
    /// The identity is missing or wrong.
    #[error("tls_dir: {0}")]
    Tls(#[from] TlsError),
    /// The certificate is not this node's.
    #[error(
        "tls_dir: {}: the certificate belongs to {role}, but this is node {node}; issue a certificate with `trainyard-scheduler issue --node {node}`", dir.display()
    )]
    NotThisNode {
        /// The certificate's directory.
        dir: PathBuf,
        /// Whose it is.
        role: Role,
        /// Name of the node.
        node: String,
    },
    /// The user of tasks is missing.
    #[error(transparent)]
    User(#[from] UserError),
    /// The user database did not respond.
    #[error(
        "{0}; run `id` with the name of task_user to check whether this host's user database responds"
    )]
    UserLookup(HelperError),
    /// The data directory does not belong to this agent.
    #[error(transparent)]
    Owner(#[from] OwnerError),
    /// The users of tasks cannot reach the directories of jobs.
    #[error(
        "data_dir: tasks run as `{user}`, who may not enter {}, so no job could use its directories and volumes; move data_dir \
         elsewhere, such as /var/lib/trainyard-agent, or run `chmod o+x {}`", closed.display(), closed.display()
    )]
    Closed {
        /// Who.
        user: String,
        /// The directory that stops them.
        closed: PathBuf,
    },
    /// The program of the prolog or the epilog cannot run.
    #[error(
        "{key}: {program} is not an executable file; install it, or correct the path (arguments must be separate list items)"
    )]
    Hook {
        /// The setting.
        key: &'static str,
        /// Its program.
        program: String,
    },
    /// The host has no route to the schedulers.
    #[error(
        "address: cannot determine this host's address because none of the schedulers ({0}) is reachable; check their names and the \
         network, or set `address`"
    )]
    NoAddress(String),
    /// Another agent uses the directory.
    #[error("data_dir: {} is in use by another agent; stop it or choose another directory", .0.display())]
    Locked(PathBuf),
    /// Tasks that this agent cannot take over are running for these jobs.
    #[error(
        "an agent older than 0.2.0 started tasks that are still running for {0}; run the previous agent until they have finished, or \
         reboot the host, and then start this agent again"
    )]
    OutdatedTasks(String),
    /// The directory cannot be used.
    #[error("data_dir: {}: {error}", path.display())]
    Data {
        /// Which file or directory.
        path: PathBuf,
        /// The system's words.
        error: io::Error,
    },
    /// The port cannot be listened on.
    #[error(
        "listen: cannot listen on {address}: {error}; stop the process that uses this address, or choose another address with --listen"
    )]
    Listen {
        /// The address.
        address: std::net::SocketAddr,
        /// The system's words.
        error: io::Error,
    },
    /// The port for monitoring cannot be listened on.
    #[error(
        "http.listen: cannot listen on {address}: {error}; stop the process that uses this address, or choose another address"
    )]
    ListenHttp {
        /// The address.
        address: std::net::SocketAddr,
        /// The system's words.
        error: io::Error,
    },
    /// Its certificate is of no use.
    #[error("http.certificate: {0}")]
    HttpCertificate(TlsError),
    /// A file for the collector of traces is of no use.
    #[error("{0}")]
    Traces(String),
    /// The runtime failed.
    #[error("{0}")]
    Runtime(#[from] io::Error),
    /// The file service failed.
    #[error("file service: {0}")]
    Serve(#[from] tonic::transport::Error),
}

impl DaemonError {
    /// Exit status for it: 2 where the settings are to blame, else 1.
    #[must_use]
    pub fn exit_status(&self) -> u8 {
        match self {
            DaemonError::Platform(_)
            | DaemonError::Tls(_)
            | DaemonError::NotThisNode { .. }
            | DaemonError::User(_)
            | DaemonError::Owner(_)
            | DaemonError::Closed { .. }
            | DaemonError::Hook { .. }
            | DaemonError::NoAddress(_)
            | DaemonError::Listen { .. }
            | DaemonError::ListenHttp { .. }
            | DaemonError::HttpCertificate(_)
            | DaemonError::Traces(_) => 2,
            DaemonError::Locked(_)
            | DaemonError::OutdatedTasks(_)
            | DaemonError::UserLookup(_)
            | DaemonError::Data { .. }
            | DaemonError::Runtime(_)
            | DaemonError::Serve(_) => 1,
        }
    }
}

/// Wraps the error of a path in the data directory.
pub(super) fn data(path: &Path) -> impl FnOnce(io::Error) -> DaemonError {
    let path = path.to_owned();
    move |error| DaemonError::Data { path, error }
}
