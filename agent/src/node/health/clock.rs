//! Compares the host's clock with the leading scheduler's, which every heartbeat acknowledgement
//! carries.
//!
//! Leases do not depend on this clock. It is used to order the failures of a job's nodes, to
//! timestamp logs and files, and to validate certificates.
//!
//! Condition `ClockOff` (warning): The host's clock differs from the leader's by more than 10
//! seconds. Fix: Check the time service (chrony, ntpd) on both hosts.

use prost_types::Timestamp;
use trainyard_proto::v1::NodeCondition;
use trainyard_shared::text::duration;

use crate::observed::ObservedState;
use crate::observed::condition::warning;

/// Less may be the way of the message.
const MAX_OFFSET_S: u64 = 10;
/// So many heartbeats in a row must say it: an agent that was stopped for a while finds old ones
/// waiting.
const TIMES: u32 = 5;

/// What the heartbeats of a session say.
#[derive(Debug, Default)]
pub(crate) struct ClockWatch {
    times: u32,
    found: Option<NodeCondition>,
}

impl ClockWatch {
    /// A heartbeat was acknowledged. `leaders`: the time in the acknowledgement.
    pub(crate) fn heard(
        &mut self,
        leaders: Option<&Timestamp>,
        own: &Timestamp,
        observed: &ObservedState,
    ) {
        if let Some(leaders) = leaders {
            self.compare(leaders.seconds, own.seconds);
        }
        observed.set_conditions("clock", self.found.clone().into_iter().collect());
    }

    fn compare(&mut self, leaders_s: i64, own_s: i64) {
        let off_s = own_s.abs_diff(leaders_s);
        if off_s <= MAX_OFFSET_S {
            *self = Self::default();
            return;
        }
        self.times = self.times.saturating_add(1);
        if self.times >= TIMES && self.found.is_none() {
            let way = if own_s > leaders_s {
                "ahead of"
            } else {
                "behind"
            };
            let message = format!(
                "the node's clock is {} {way} the leading scheduler's clock: check time synchronisation on both hosts",
                duration::length(off_s)
            );
            self.found = Some(warning("ClockOff", message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_is_reported_once_it_is_certain() {
        let mut clock = ClockWatch::default();
        for _ in 1..TIMES {
            clock.compare(1_000, 5_000);
        }
        assert_eq!(clock.found, None);
        clock.compare(1_000, 5_000);
        let message = clock.found.clone().unwrap().message;
        assert!(
            message.starts_with("the node's clock is 1h6m ahead of"),
            "{message}"
        );
        clock.compare(1_000, 5_001);
        assert_eq!(clock.found.as_ref().unwrap().message, message);
        clock.compare(1_000, 990);
        assert_eq!(clock.found, None);
    }
}
