//! Replaces [secret values](super::secret_values) with `***` in the text that Trainyard writes
//! about a job.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use super::secret_values::MIN_CREDENTIAL_BYTES;
use crate::text::escape::without_terminal_codes;

const HIDDEN: &str = "***";
/// Shortest line of a multi-line secret that is hidden on its own.
const MIN_LINE_BYTES: usize = 4;

/// The values to hide, the longest first, because one may contain another.
#[derive(Clone, Default)]
pub struct Mask(Arc<[String]>);

impl fmt::Debug for Mask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mask").finish_non_exhaustive()
    }
}

impl FromIterator<String> for Mask {
    fn from_iter<I: IntoIterator<Item = String>>(secrets: I) -> Self {
        let mut parts = Vec::new();
        for secret in secrets.into_iter().filter(|secret| !secret.is_empty()) {
            let lines = secret.lines().map(str::trim);
            parts.extend(
                lines
                    .filter(|line| line.len() >= MIN_LINE_BYTES)
                    .map(str::to_owned),
            );
            parts.push(secret);
        }
        parts.sort_by_key(|part| std::cmp::Reverse(part.len()));
        parts.dedup();
        Self(parts.into())
    }
}

impl Mask {
    /// Whether it hides nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The end of a job's output, for quoting. If it `is_cut`, the first line is left out, because
    /// it may start in the middle of a secret.
    #[must_use]
    pub fn output(&self, mut tail: &str, is_cut: bool) -> String {
        if is_cut && !self.is_empty() {
            tail = tail.split_once(['\n', '\r']).map_or("", |(_, rest)| rest);
        }
        self.hide(&without_terminal_codes(tail), 0).into_owned()
    }

    /// Any other text. A secret such as `1` stays, or it would hide exit codes and node names.
    #[must_use]
    pub fn text<'a>(&self, text: &'a str) -> Cow<'a, str> {
        self.hide(text, MIN_CREDENTIAL_BYTES)
    }

    fn hide<'a>(&self, text: &'a str, min_bytes: usize) -> Cow<'a, str> {
        let mut text = Cow::from(text);
        for part in self.0.iter().take_while(|part| part.len() >= min_bytes) {
            if text.contains(part) {
                text = text.replace(part, HIDDEN).into();
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_and_terminal_codes_are_removed() {
        let log = "\u{1b}[1;35mKeyError\u{1b}[0m: 'line-one\\nline-two' abc abcdef";
        let mask = Mask::from_iter(["abc", "", "abcdef", "line-one\nline-two"].map(String::from));
        assert_eq!(mask.output(log, false), "KeyError: '***\\n***' *** ***");
        assert_eq!(mask.output("cdef\nend", true), "end");
        assert_eq!(mask.text("abc /abcdef/"), "abc /***/");
    }
}
