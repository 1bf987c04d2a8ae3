//! Runs the [node's guard](super::node_guard) only while tasks are starting, so that an idle node
//! has no extra process, and a guard that was killed is replaced.

use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use super::node_guard::{GuardAddress, NodeGuard};

/// Starts and stops the node's guard in the background.
#[derive(Debug)]
pub struct NodeGuardService {
    requests: mpsc::Sender<()>,
    address: watch::Receiver<Option<GuardAddress>>,
}

impl NodeGuardService {
    /// The period of the agent's service.
    pub const PERIOD: Duration = Duration::from_secs(5);

    /// The guard is released after a whole `period` without a request.
    #[must_use]
    pub fn start(attempts: PathBuf, period: Duration) -> Self {
        let (requests, mut requested) = mpsc::channel(1);
        let (published, address) = watch::channel(None);
        tokio::spawn(async move {
            while requested.recv().await.is_some() {
                let attempts = attempts.clone();
                let started = tokio::task::spawn_blocking(|| NodeGuard::start(attempts)).await;
                // If the shell cannot start, the guards of tasks report it.
                let guard = started.ok().and_then(Result::ok);
                let address = guard.as_ref().map(NodeGuard::address);
                published.send_replace(address.clone());
                tokio::time::sleep(period).await;
                while address.as_ref().is_some_and(GuardAddress::is_running)
                    && requested.try_recv().is_ok()
                {
                    tokio::time::sleep(period).await;
                }
                published.send_replace(None);
            }
        });
        Self { requests, address }
    }

    /// For [`super::TaskSpec::node_guard`]. If the guard is not running, starts it for later tasks.
    #[must_use]
    pub fn request(&self) -> Option<GuardAddress> {
        let _ = self.requests.try_send(());
        self.address.borrow().clone()
    }
}
