//! Trainyard's replicated log: raft-rs on sled.
//!
//! Layers, each usable without the ones below it in this list: [`store`] keeps the log on a disk, [`node`] is the pure step
//! machine around raft-rs, [`engine`] binds the two and the state machine in the one right order, and the driver is the one
//! thread that gives them a clock, a [`transport`] and the daemon. The daemon sees [`Replication`], [`Handle`] and
//! [`StateMachine`]; the simulator drives [`engine::Engine`] on a [`store::MemoryDisk`].
//!
//! What this crate must never do: know what a command means, read a configuration, or acknowledge what is not on a
//! majority's disks.

pub mod data_dir;
pub mod engine;
pub mod failpoint;
pub mod node;
pub mod store;
pub mod transport;

mod driver;
mod encoding;
mod error;
mod handle;
mod inbox;
mod job;
mod log_view;
mod logging;
mod machine;
mod membership;
mod options;
mod peer_directory;
mod seed;
mod status;
mod times;

pub use encoding::{Encode, EncodeJob, Encoded};
pub use error::{
    ChangeError, FatalError, InboundError, ProposeError, REMOVED, ReadError, StartError,
    StoreError, TransferError,
};
pub use handle::{Handle, Replication};
pub use inbox::{Changed, Inbound};
pub use job::{Done, Job};
pub use machine::{Applied, AppliedEntry, StateMachine};
pub use membership::{Change, MAX_VOTERS, Peer, Roster, member_of, raft_id};
pub use options::{Limits, MAX_MEMBER_ID, Member, Options, Release};
pub use peer_directory::PeerDirectory;
pub use seed::{seed, seed_successor};
pub use status::{MemberProgress, Part, Role, Run, Status};
pub use times::Times;
