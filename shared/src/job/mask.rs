//! Replaces [secret values](super::secret_values) with `***` in the text that Trainyard writes
//! about a job.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::secret_values::{MIN_CREDENTIAL_BYTES, url_passwords};
use crate::text::escape::without_terminal_codes;

/// What a URL must encode.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const HIDDEN: &str = "***";
/// Shortest part of a secret that is hidden on its own: a line, or the password of a URL.
const MIN_PART_BYTES: usize = 4;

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
            let lines = secret.lines().map(str::trim).chain(url_passwords(&secret));
            parts.extend(
                lines
                    .filter(|line| line.len() >= MIN_PART_BYTES)
                    .map(str::to_owned),
            );
            // Exceptions quote values as string literals, and in URLs.
            let escaped = secret.replace('\\', r"\\");
            let encoded = utf8_percent_encode(&secret, RESERVED).to_string();
            parts.extend([escaped.replace('"', "\\\""), escaped]);
            parts.extend([encoded.replace("%2F", "/"), encoded, secret]);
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

    #[test]
    fn quoted_forms_and_the_password_of_a_url_are_hidden() {
        let mask = Mask::from_iter([r#"a@b/c\d""#, "postgres://u:hunter22@db/x"].map(String::from));
        let log = r#"a%40b/c%5Cd%22 a%40b%2Fc%5Cd%22 a@b/c\\d" a@b/c\\d\" u:hunter22@db"#;
        assert_eq!(mask.text(log), "*** *** *** *** u:***@db");
    }
}
