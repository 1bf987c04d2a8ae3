//! Files of jobs: `StreamLogs` and `ListJobFiles`, relayed from the nodes that have them.
//!
//! The bytes never rest here: a chunk is taken from the agent when the client has room for it. [`locate`] decides from
//! the state alone which node to ask; [`relay`] and [`list`] ask. They must never send a byte twice or leave one out: a
//! relay that lost its agent goes on at the offset after the last byte sent.

mod list;
mod locate;
mod relay;
mod request;

pub use list::list;
pub use relay::{LogStream, stream};
pub use request::Wanted;
