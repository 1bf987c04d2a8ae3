//! Request metadata of an agent's session.

/// The address of a leader that the agent could not reach. A follower of that leader relays the
/// session.
pub const UNREACHABLE: &str = "trainyard-unreachable";

/// Asks the leader to connect to the agent's port, and to send the result.
pub const CALL_BACK: &str = "trainyard-call-back";
