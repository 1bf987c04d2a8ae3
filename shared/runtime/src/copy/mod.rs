//! Decides whether the copy of a file is whole, although a program may write the file meanwhile.
//!
//! The sender reads with a [`CheckedReader`], which ends with a [`FileCheck`]. The receiver
//! compares that with what it has [`Received`]. A log and a checkpoint that is being saved both
//! grow, but only the first part of a log is useful, so the check says which it is.

pub mod archive;
pub mod batch;
mod logs;
mod reader;
pub mod source_mark;
mod writers;

use ring::digest::{Context as Digest, SHA256};
use trainyard_proto::v1::{FileCheck, StreamLogsResponse};

pub use logs::has_log_name;
pub use reader::CheckedReader;

/// Why a copy is not whole. The text follows the name of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// The copy may mix several versions.
    #[error("changed while it was copied")]
    Changed,
    /// The copy has what was written so far, and the file is not a log.
    #[error("is still being written and may change")]
    Unfinished,
}

impl Flaw {
    /// The flaw of a copy with this check, if it has one.
    #[must_use]
    pub fn of(check: &FileCheck) -> Option<Self> {
        if check.is_changed {
            Some(Self::Changed)
        } else {
            (check.is_being_written && !check.is_log).then_some(Self::Unfinished)
        }
    }
}

/// The messages of one download with `verify`, over any number of connections.
pub struct Received {
    /// `None`: some bytes were not sent, so the checksum cannot be compared.
    digest: Option<Digest>,
    check: FileCheck,
}

impl std::fmt::Debug for Received {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.check.fmt(f)
    }
}

impl Received {
    /// Starts a download at `offset`.
    #[must_use]
    pub fn new(name: &str, offset: u64) -> Self {
        Self {
            digest: (offset == 0).then(|| Digest::new(&SHA256)),
            check: FileCheck {
                is_log: has_log_name(name),
                ..FileCheck::default()
            },
        }
    }

    /// Takes the next message.
    pub fn add(&mut self, message: &StreamLogsResponse) {
        if message.after_gap {
            self.digest = None;
        }
        if let Some(digest) = &mut self.digest {
            digest.update(&message.data);
        }
        if let Some(check) = &message.check {
            self.check.clone_from(check);
            let own = self.digest.clone().map(Digest::finish);
            self.check.is_changed |= own.is_some_and(|own| own.as_ref() != check.sha256);
        }
    }

    /// The result. Its checksum is empty if the node sent no check.
    #[must_use]
    pub fn check(&self) -> &FileCheck {
        &self.check
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_that_resumes_in_another_version_is_changed() {
        for (start, flaw) in [("new ", None), ("old ", Some(Flaw::Changed))] {
            let mut received = Received::new("model.pt", 0);
            let sha256 = ring::digest::digest(&SHA256, b"new end").as_ref().to_vec();
            let last = FileCheck {
                sha256,
                ..FileCheck::default()
            };
            for (data, check) in [(start, None), ("end", None), ("", Some(last))] {
                received.add(&StreamLogsResponse {
                    data: data.into(),
                    check,
                    ..StreamLogsResponse::default()
                });
            }
            assert_eq!(Flaw::of(received.check()), flaw);
        }
    }
}
