//! Finds out when a service with `readyWithin` accepts connections. The schedulers then launch the
//! other jobs of its set.

use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use trainyard_shared::text::duration;

use super::Runner;
use crate::attempt::interrupt::Step;
use crate::attempt::problem::Problem;

const PROBE_EVERY: Duration = Duration::from_millis(100);
const PROBE_MAX: Duration = Duration::from_secs(2);

impl Runner {
    /// The address and the port that the set waits for, and for how long.
    fn awaited(&self) -> Option<((String, u16), Duration)> {
        let (assignment, status) = (&self.assignment, &self.progress.status);
        let member = assignment.spec.as_ref()?.set_member.as_ref()?;
        let limit = Duration::try_from(member.ready_within?).ok()?;
        let address = assignment.nodes.first()?.address.clone();
        let port = u16::try_from(status.set_port).ok()?;
        (assignment.node_index == 0 && !status.is_listening).then_some(((address, port), limit))
    }

    /// Completes with whether the port has accepted a connection in time, or never if no one waits
    /// for it. It connects as the other jobs do, so a server on loopback does not count.
    pub(super) fn watch_readiness(&self) -> impl Future<Output = bool> + use<> {
        let awaited = self.awaited();
        async move {
            let Some((address, limit)) = awaited else {
                return std::future::pending().await;
            };
            let probe = async {
                while !matches!(
                    timeout(PROBE_MAX, TcpStream::connect(address.clone())).await,
                    Ok(Ok(_))
                ) {
                    sleep(PROBE_EVERY).await;
                }
            };
            timeout(limit, probe).await.is_ok()
        }
    }

    /// Takes the result of [`Self::watch_readiness`].
    pub(super) fn note_readiness(&mut self, is_ready: bool) -> Step<()> {
        if let Some(((address, port), limit)) = self.awaited().filter(|_| !is_ready) {
            let text = format!(
                "the service did not accept connections at {address}:{port} within {}; let it listen on 0.0.0.0 at its \
                 $TRAINYARD_PORT_, or raise readyWithin",
                duration::length(limit.as_secs())
            );
            return Err(Problem::not_ready(&self.assignment, text).into());
        }
        self.log.line("the service accepts connections");
        self.progress.status.is_listening = true;
        self.report();
        Ok(())
    }

    /// A service that exits with 0 too early would leave its set waiting.
    pub(super) fn check_was_ready(&self) -> Step<()> {
        self.awaited().map_or(Ok(()), |((address, port), _)| {
            let text = format!(
                "the service exited before it accepted connections at {address}:{port}; keep it in the foreground"
            );
            Err(Problem::not_ready(&self.assignment, text).into())
        })
    }
}
