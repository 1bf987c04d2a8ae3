//! Layer 7: what the leader keeps in memory for one term, and the decisions that it makes outside
//! the log: sessions, deadlines, fencing, power and overload.
//!
//! May use every layer except `explain`. Nothing here is replicated, and the server passes in the
//! time.

pub mod clocks;
pub mod deadlines;
pub(crate) mod desired;
mod earlier_logs;
pub mod fence;
pub mod identity;
mod images;
mod inputs;
mod limit_warnings;
pub mod load;
pub mod node_tests;
mod peers;
pub mod power;
mod progress;
pub mod reboots;
pub mod remarks;
pub mod repairs;
pub mod sessions;
pub mod stacks;
mod stall_settings;
pub mod stalls;
pub mod unstarted;
pub mod witnesses;
