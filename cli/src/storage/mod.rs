//! Copies files to and from a workspace's storage and from a job, for `trainyard file`,
//! `job file get` and `--context`.
//!
//! A copy preserves what `rsync -a` does, except owners, special files and the setuid, setgid and
//! sticky bits, and warns about what it leaves out. [`tree`] reads a local directory for [`upload`]
//! and for `--context`. [`selection`] reads a remote directory for [`download`], and
//! [`destination`] writes the local files.
//!
//! A copy first lists its entries into a [`spool`], and then sends them in batches. A file that is
//! large or changing gets a request of its own, as does each of a job's logs.

pub(crate) mod changes;
pub(crate) mod client;
pub(crate) mod destination;
pub(crate) mod download;
mod download_batch;
mod download_report;
mod index;
mod listing;
pub(crate) mod origin;
pub(crate) mod pattern;
pub(crate) mod progress;
pub(crate) mod selection;
pub(crate) mod source;
mod spool;
mod transfer;
pub(crate) mod tree;
pub(crate) mod upload;
mod upload_batch;
pub(crate) mod warnings;
