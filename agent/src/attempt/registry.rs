//! The tables through which requests and the sampler find the running attempts.

use super::login_paths::LoginPaths;
use super::remote_run::Remote;
use super::steps;
use super::usage::Metrics;

/// What all attempts of a node share, apart from the host. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Registry {
    pub(crate) remote: Remote,
    pub(crate) steps: steps::Table,
    pub(crate) metrics: Metrics,
    pub(crate) login_paths: LoginPaths,
}

impl Registry {
    /// A registry without attempts.
    #[must_use]
    pub fn new(remote: Remote) -> Self {
        Self {
            remote,
            steps: steps::Table::default(),
            metrics: Metrics::default(),
            login_paths: LoginPaths::default(),
        }
    }
}
