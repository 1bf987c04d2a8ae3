//! Waits for the agent of another node on behalf of a step or a command: warns within seconds, and
//! gives up after minutes.
//!
//! Only time with a session counts towards giving up. Without schedulers, a restarted agent may be
//! waiting for its orders, and no job could be queued again anyway.

use std::time::Duration;

use parking_lot::Mutex;
use tonic::Status;
use trainyard_shared::rpc::backoff::Backoff;

use super::monitor::{Monitor, Peer, Report};

/// A restart of an agent is shorter.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// As long as the default lease, after which the tasks of a node without an agent are dead anyway.
pub(super) const GIVE_UP_S: u32 = 300;
/// Pauses before a node is asked again.
pub(crate) const PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// The node that a step or a command needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target<'a> {
    /// Its index in the attempt.
    pub(crate) index: u32,
    pub(crate) name: &'a str,
    pub(crate) step: Option<u32>,
}

/// Tells the runner when the wait is over, also if it is cancelled.
struct Awaited<'a>(&'a Monitor, u32);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.report(Report::Peer(self.1, Peer::NotAwaited));
    }
}

impl Monitor {
    /// Repeats a request until the node responds, refuses permanently or is given up. `warn` passes
    /// a message to the user.
    pub(crate) async fn reach<T, R, W>(
        &self,
        target: Target<'_>,
        request: impl Fn() -> R,
        warn: impl FnOnce(String) -> W,
    ) -> Result<T, Status>
    where
        R: Future<Output = Result<T, Status>>,
        W: Future<Output = ()>,
    {
        let Target { index, name, step } = target;
        let latest = Mutex::new("its agent is not responding".to_owned());
        let reason = || latest.lock();
        let trying = async {
            let mut pauses = PAUSES;
            loop {
                match request().await {
                    Err(status) if !is_final(status.code()) => {
                        status.message().clone_into(&mut reason());
                    }
                    response => return response,
                }
                tokio::time::sleep(pauses.next(None, fastrand::f64())).await;
            }
        };
        let watching = async {
            tokio::time::sleep(WARN_AFTER).await;
            let why = reason().clone();
            self.report(Report::Peer(index, Peer::Unreachable(why.clone())));
            let _awaited = Awaited(self, index);
            warn(format!("cannot reach {name} ({why}); trying again")).await;
            until_given_up(|| self.is_connected()).await;
            let why = reason().clone();
            self.report(Report::Peer(index, Peer::GivenUp(step, why.clone())));
            let minutes = GIVE_UP_S / 60;
            let message = format!("{name} could not be reached for {minutes} minutes ({why})");
            Err(Status::failed_precondition(message))
        };
        tokio::select! {
            biased;
            response = trying => response,
            given_up = watching => given_up,
        }
    }
}

async fn until_given_up(is_connected: impl Fn() -> bool) {
    let mut waited_s = 0;
    while waited_s < GIVE_UP_S {
        tokio::time::sleep(Duration::from_secs(1)).await;
        waited_s = if is_connected() { waited_s + 1 } else { 0 };
    }
}

/// Whether asking again would not help.
pub(crate) fn is_final(code: tonic::Code) -> bool {
    matches!(
        code,
        tonic::Code::NotFound
            | tonic::Code::PermissionDenied
            | tonic::Code::Unauthenticated
            | tonic::Code::InvalidArgument
            | tonic::Code::FailedPrecondition
            | tonic::Code::Unimplemented
    )
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_is_not_given_up_during_an_outage_of_the_schedulers() {
        let start = Instant::now();
        until_given_up(|| !(100..=7_200).contains(&start.elapsed().as_secs())).await;
        assert_eq!(start.elapsed().as_secs(), 7_200 + u64::from(GIVE_UP_S));
    }
}
