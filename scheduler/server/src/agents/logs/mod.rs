//! Job files: `StreamLogs`, `ListJobFiles` and `CopyJobFiles`, relayed from the nodes that have the
//! files.
//!
//! Nothing is buffered: a chunk is read from the agent only when the client can accept it.
//! [`locate`] selects the node using only the state; [`relay`] and [`list`] send the requests. A
//! byte must never be repeated or skipped: a relay that loses its agent resumes after the last byte
//! sent.

mod copies;
mod list;
mod locate;
mod relay;
mod request;
mod tail;
mod trees;
mod workdir;

pub(crate) use copies::shared;
pub use list::list;
pub use relay::{LogStream, stream};
pub use request::RequestedFile;
pub(crate) use request::STDOUTERR;
pub use tail::{newest, tail};
pub use trees::{Batches, read_tree};
