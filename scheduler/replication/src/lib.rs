//! Trainyard's replicated log: raft-rs on sled.
//!
//! Layers, each usable without the ones below it in this list: [`store`] keeps the log on a disk, [`node`] is the pure step
//! machine around raft-rs, [`engine`] binds the two and the state machine in the one right order, and the driver is the one
//! thread that gives them a clock, a [`transport`] and the daemon. The daemon sees [`Replication`], [`Handle`] and
//! [`StateMachine`]; the simulator drives [`engine::Engine`] on a [`store::MemoryDisk`].
//!
//! What this crate must never do: know what a command means, read a configuration, or acknowledge what is not on a
//! majority's disks.

pub mod decode;
pub mod engine;
pub mod failpoint;
pub mod node;
pub mod store;
pub mod transport;

mod driver;
mod error;
mod membership;
mod options;

pub use engine::snapshot_encoder::{Encode, EncodeJob, Encoded};
pub use error::{
    ChangeError, FatalError, InboundError, ProposeError, REMOVED, ReadError, StartError,
    StoreError, TransferError,
};
pub use driver::handle::{Handle, Replication};
pub use driver::inbox::{Changed, Inbound};
pub use engine::job::{Done, Job};
pub use engine::state_machine::{Applied, AppliedEntry, StateMachine};
pub use membership::{Change, MAX_VOTERS, Peer, Roster, member_of, raft_id};
pub use options::{Limits, MAX_MEMBER_ID, Member, Options, Release};
pub use transport::peer_directory::PeerDirectory;
pub use store::seed::{seed, seed_successor};
pub use driver::status::{MemberProgress, Part, Role, Run, Status};
pub use driver::timings::Times;
