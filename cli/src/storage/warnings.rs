//! Collects what a copy leaves out or changes, and prints it on stderr.

use std::path::Path;

use trainyard_shared::text::{escape, file_name};

use crate::output::console::note;

/// The most warnings that are printed. A data set can consist of links.
const SHOWN: usize = 20;
const KEPT: usize = 1_000;

/// The warnings of one copy, and the number of further ones that were not kept.
#[derive(Debug, Default)]
pub(crate) struct Warnings(pub(crate) Vec<String>, usize);

impl Warnings {
    /// Adds a sentence that starts with a path.
    pub(crate) fn add(&mut self, path: impl AsRef<Path>, text: &str) {
        self.push(format!("{} {text}", file_name::encode(path.as_ref())));
    }

    pub(crate) fn push(&mut self, sentence: String) {
        if self.0.len() < KEPT {
            self.0.push(sentence);
        } else {
            self.1 += 1;
        }
    }

    pub(crate) fn append(&mut self, other: Self) {
        self.0.extend(other.0);
        self.1 += other.1;
    }

    /// Adds warnings that matter more, because only some are shown.
    pub(crate) fn prepend(&mut self, other: Self) {
        let own = std::mem::replace(self, other);
        self.append(own);
    }

    /// The first sentences in alphabetical order, for an error.
    pub(crate) fn lines(mut self) -> String {
        self.0.sort();
        let more = self.hidden();
        self.0.truncate(SHOWN);
        self.0
            .extend((more > 0).then(|| format!("and {more} more")));
        self.0.join("\n")
    }

    fn hidden(&self) -> usize {
        self.0.len().saturating_sub(SHOWN) + self.1
    }

    /// Adds a sentence about a symbolic link. `text` follows its target.
    pub(crate) fn add_link(&mut self, path: &Path, target: &Path, text: &str) {
        let target = file_name::encode(target);
        self.add(path, &format!("is a symbolic link to {target}, {text}"));
    }

    pub(crate) fn print(self) {
        for warning in self.0.iter().take(SHOWN) {
            note(&format!("warning: {}", escape::line(warning)));
        }
        if self.hidden() > 0 {
            note(&format!("warning: {} more not shown", self.hidden()));
        }
    }
}

/// The warning for a file with mode bits that are never copied.
pub(crate) const SPECIAL_BITS: &str = "is copied without its setuid or setgid bit";

/// Whether a regular file with this mode has such a bit.
pub(crate) fn has_special_bits(mode: u32) -> bool {
    mode & 0o6000 != 0
}
