//! Loops that only the leader runs: placement, leases, deadlines, deletions, retention, power.
//!
//! [`supervise`] begins a term when this member leads and its state is complete, runs the loops for as long as it lasts,
//! and ends it when the leadership is gone. The loops are woken by changes and by time; none of them polls.

mod access;
mod audit;
mod clocks;
mod deadlines;
mod fence;
mod first_tokens;
mod leases;
mod levels;
mod placement;
mod power;
mod proof;
mod recovery;
mod retention;
mod site_settings;
mod sweep;

use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::sync::watch;
use tokio::task::JoinSet;
use trainyard_replication::{ProposeError, Status};
use trainyard_shared::daemon::spawn::{Boxed, boxed};

use crate::context::Context;
use crate::leadership::Leadership;
use crate::traces;
pub use first_tokens::FIRST_TOKENS;

/// Follows the replicated log's idea of who leads, until the daemon stops.
pub async fn supervise(context: Arc<Context>, published: watch::Sender<Option<Arc<Leadership>>>) {
    let mut log = context.log.status();
    loop {
        let term = tokio::select! {
            status = log.wait_for(leads) => match status {
                Ok(status) => status.term,
                // Replication has ended; the daemon ends too.
                Err(_) => return,
            },
            () = context.stopping.cancelled() => return,
        };
        let leadership = Leadership::of_state(term, &context.state(), context.config.lease);
        let leadership = Arc::new(leadership);
        tracing::info!(term, "leads");
        published.send_replace(Some(Arc::clone(&leadership)));
        let mut loops: JoinSet<()> = all(&context, &leadership).into_iter().collect();
        // An error means that replication has ended, which ends the term as well.
        tokio::select! {
            _ = log.wait_for(|status| !leads(status) || status.term != term) => {}
            () = context.stopping.cancelled() => {}
            // The lease times have changed: the same member starts its term again.
            () = leadership.ended.cancelled() => {}
            () = defect(&mut loops) => {}
        }
        tracing::info!(term, "leads no more");
        published.send_replace(None);
        leadership.ended.cancel();
        loops.shutdown().await;
    }
}

/// The loops of one term.
fn all(context: &Arc<Context>, leadership: &Arc<Leadership>) -> Vec<Boxed<()>> {
    let (context, leadership) = (|| Arc::clone(context), || Arc::clone(leadership));
    let mut loops = vec![
        boxed(placement::run(context(), leadership())),
        boxed(leases::run(context(), leadership())),
        boxed(proof::run(context(), leadership())),
        boxed(levels::run(context())),
        boxed(site_settings::run(context(), leadership())),
        boxed(recovery::run(context(), leadership())),
        boxed(access::run(context())),
        boxed(audit::run(context())),
        boxed(first_tokens::run(context())),
        boxed(deadlines::run(context(), leadership())),
        boxed(sweep::run(context())),
        boxed(retention::jobs(context())),
        boxed(retention::usage(context())),
        boxed(traces::run(context(), leadership())),
    ];
    if let Some(config) = context().config.power.clone() {
        loops.push(boxed(power::run(context(), leadership(), config)));
    }
    if let Some(config) = context().config.fence.clone() {
        loops.push(boxed(fence::run(context(), leadership(), config)));
    }
    loops
}

fn leads(status: &Status) -> bool {
    status.ready && status.leader == Some(status.member_id)
}

/// Resolves when a loop broke down by a defect. The term then ends, and the same member begins it anew.
async fn defect(loops: &mut JoinSet<()>) {
    while let Some(ended) = loops.join_next().await {
        if let Err(error) = ended {
            tracing::error!(%error, "a loop of the leader broke down (a bug); it is started again");
            return;
        }
    }
    // All ended in order: leadership is about to be lost.
    std::future::pending::<()>().await;
}

/// What a loop does after a proposal failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum After {
    /// Try again after a moment.
    Retry,
    /// Replication has stopped.
    End,
}

/// Decides that for the error of a proposal.
pub fn after(what: &str, error: &ProposeError) -> After {
    match error {
        ProposeError::Overloaded => After::Retry,
        // A leader that hands over says so as well, and goes on leading if nothing comes of it. If it does lose the leadership,
        // the term's end ends the loop.
        ProposeError::NotLeader { .. } | ProposeError::Uncertain => After::Retry,
        ProposeError::TooLarge { .. } => {
            tracing::error!(%error, what, "a command of the leader itself is too large");
            After::Retry
        }
        ProposeError::Stopped => {
            tracing::debug!(%error, what, "the leader's loop ends");
            After::End
        }
    }
}

/// How long it is until `at`; nothing when that has passed.
fn until(now: &Timestamp, at: &Timestamp) -> Duration {
    let nanos = |t: &Timestamp| i128::from(t.seconds) * 1_000_000_000 + i128::from(t.nanos);
    let left = (nanos(at) - nanos(now)).max(0);
    u64::try_from(left).map_or(Duration::MAX, Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_that_comes_to_nothing_leaves_the_leaders_loops_at_work() {
        // What a leader answers while it hands over.
        let refused = ProposeError::NotLeader { leader: Some(2) };
        assert_eq!(after("plan", &refused), After::Retry);
        assert_eq!(after("plan", &ProposeError::Stopped), After::End);
    }

    #[test]
    fn the_time_left_is_never_negative() {
        let at = |seconds, nanos| Timestamp { seconds, nanos };
        assert_eq!(until(&at(5, 0), &at(3, 0)), Duration::ZERO);
        assert_eq!(
            until(&at(5, 900_000_000), &at(6, 0)),
            Duration::from_millis(100)
        );
        assert_eq!(until(&at(0, 0), &at(i64::MAX, 0)), Duration::MAX);
    }
}
