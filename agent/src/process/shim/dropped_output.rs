//! Writes a log on a disk that may be full. What the disk refuses is dropped, and the log says so
//! once it can be written again.

use std::io::{self, Write};

/// The error of a log's last write, until the log has a mark at that place.
#[derive(Default)]
pub(super) struct DroppedOutput(Option<io::Error>);

impl DroppedOutput {
    /// Returns whether all bytes were written. Call it without bytes at the end of the output, as
    /// the last chance for a mark.
    pub(super) fn append(&mut self, log: &mut impl Write, bytes: &[u8]) -> bool {
        if let Some(error) = &self.0 {
            let mark = format!(
                "\ntrainyard: output is missing here, because the node could not store it: {error}\n"
            );
            if log.write_all(mark.as_bytes()).is_err() {
                return false;
            }
        }
        self.0 = log.write_all(bytes).err();
        self.0.is_none()
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn output_that_a_full_disk_refuses_leaves_one_mark() {
        let mut full = File::options().write(true).open("/dev/full").unwrap();
        let mut dropped = DroppedOutput::default();
        assert!(!dropped.append(&mut full, b"one\n") && !dropped.append(&mut full, b"two\n"));
        let mut freed = Vec::new();
        assert!(dropped.append(&mut freed, b"three\n") && dropped.append(&mut freed, b"four\n"));
        let text = String::from_utf8(freed).unwrap();
        assert_eq!(text.matches("No space left").count(), 1, "{text}");
        assert!(text.ends_with("\nthree\nfour\n"), "{text}");
    }
}
