//! What a loop does after a failed proposal, and how long it sleeps.

use std::time::Duration;

use prost_types::Timestamp;
use trainyard_replication::ProposeError;
use trainyard_store::v1::command::Kind;

use crate::context::Context;
use crate::replica::state_machine::Decision;

/// What a loop does after a proposal failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    /// Try again after a moment.
    Retry,
    /// Replication has stopped.
    End,
}

/// Decides that for the error of a proposal.
pub fn after(what: &str, error: &ProposeError) -> NextStep {
    match error {
        ProposeError::Overloaded => NextStep::Retry,
        // A leader that hands over says so as well, and continues leading if nothing comes of it.
        // If it does lose the leadership, the term's end ends the loop.
        ProposeError::NotLeader { .. } | ProposeError::Uncertain => NextStep::Retry,
        ProposeError::TooLarge { .. } => {
            tracing::error!(%error, what, "an internal command of the leader is too large");
            NextStep::Retry
        }
        ProposeError::Stopped => {
            tracing::debug!(%error, what, "a leader loop is stopping");
            NextStep::End
        }
    }
}

/// Proposes a command until it is applied or refused. Returns `None` if replication has stopped.
pub(super) async fn decide(
    context: &Context,
    what: &str,
    command: Kind,
    pause: Duration,
) -> Option<Decision> {
    loop {
        match context.decide(command.clone()).await {
            Ok(decision) => return Some(decision),
            Err(error) if after(what, &error) == NextStep::End => return None,
            Err(_) => tokio::time::sleep(pause).await,
        }
    }
}

/// How long it is until `at`; nothing when that has passed.
pub(super) fn until(now: &Timestamp, at: &Timestamp) -> Duration {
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
        assert_eq!(after("plan", &refused), NextStep::Retry);
        assert_eq!(after("plan", &ProposeError::Stopped), NextStep::End);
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
