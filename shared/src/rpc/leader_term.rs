//! Agents refuse a leader whose term is below the highest term that they have seen.
//!
//! A leader must assume that every Welcome granted a lease. The agent therefore sends its highest
//! term when it requests a session, and a leader that the agent would refuse sends no Welcome.

/// Request metadata of a session: the highest term that the agent has seen, in decimal.
pub const HEADER: &str = "trainyard-highest-term";

/// A leader that the node must not follow.
#[derive(Debug, thiserror::Error)]
#[error(
    "term {term} is below {highest}, the highest term that this agent has seen: the leader was replaced, or the site was restored. If \
     this persists after a restore, stop the schedulers and run `trainyard-scheduler restore FILE --here --replace --above-term \
     {highest}`"
)]
pub struct OldTerm {
    /// The term of the leader.
    pub term: u64,
    /// The highest term that the agent has seen.
    pub highest: u64,
}
