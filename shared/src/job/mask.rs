//! Replaces [secret values](super::secret_values) with `***` in the text that Trainyard writes
//! about a job.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::secret_values::{MIN_CREDENTIAL_BYTES, long_words, url_passwords};
use crate::text::escape::without_terminal_codes;

/// What a URL must encode.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
/// What stands in the place of a secret.
pub const HIDDEN: &str = "***";
/// Shortest part of a secret that is hidden on its own: a line, or the password of a URL.
const MIN_PART_BYTES: usize = 4;
/// This many letters and digits of a secret in a row are hidden, whatever stands between them. That
/// covers a shortened token, a field of a key file, and most ways to quote.
const FRAGMENT: usize = 16;

/// The values to hide.
#[derive(Clone, Default)]
pub struct Mask {
    /// The longest first, because one may contain another.
    parts: Arc<[String]>,
    /// The letters and digits of all secrets, with a space after each secret.
    letters: Arc<str>,
}

impl fmt::Debug for Mask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mask").finish_non_exhaustive()
    }
}

impl FromIterator<String> for Mask {
    fn from_iter<I: IntoIterator<Item = String>>(secrets: I) -> Self {
        let (mut parts, mut all_letters) = (Vec::new(), String::new());
        for secret in secrets.into_iter().filter(|secret| !secret.is_empty()) {
            all_letters.extend(letters(&secret).map(|(_, letter)| letter).chain([' ']));
            let lines = secret.lines().map(str::trim).chain(url_passwords(&secret));
            parts.extend(
                (lines.chain(long_words(&secret)))
                    .filter(|line| line.len() >= MIN_PART_BYTES)
                    .map(str::to_owned),
            );
            // Exceptions quote values as string literals, and in URLs.
            let escaped = secret.replace('\\', r"\\");
            let encoded = utf8_percent_encode(&secret, RESERVED).to_string();
            let quoted = ['"', '\''].map(|quote| escaped.replace(quote, &format!("\\{quote}")));
            parts.extend(
                quoted
                    .into_iter()
                    .chain([escaped, encoded.replace("%20", "+")]),
            );
            parts.extend([encoded.replace("%2F", "/"), encoded, secret]);
        }
        parts.sort_by_key(|part| std::cmp::Reverse(part.len()));
        parts.dedup();
        Self {
            parts: parts.into(),
            letters: all_letters.into(),
        }
    }
}

impl Mask {
    /// Whether it hides nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// The exact values that are hidden in logs. A value's line end stays in the log.
    pub fn log_values(&self) -> impl Iterator<Item = String> {
        let is_long = |part: &&str| part.len() >= MIN_CREDENTIAL_BYTES;
        let parts = self.parts.iter();
        let parts = parts.filter_map(move |part| [part.trim(), part].into_iter().find(is_long));
        parts.map(str::to_owned)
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
        for part in self.parts.iter().take_while(|part| part.len() >= min_bytes) {
            if text.contains(part) {
                text = text.replace(part, HIDDEN).into();
            }
        }
        self.without_fragments(&text).map_or(text, Cow::from)
    }

    /// `None` if the text has none.
    fn without_fragments(&self, text: &str) -> Option<String> {
        if self.letters.len() < FRAGMENT {
            return None;
        }
        let (offsets, all): (Vec<usize>, String) = letters(text).unzip();
        let (mut shown, mut hidden_to) = (String::new(), 0);
        for (index, window) in offsets.windows(FRAGMENT).enumerate() {
            if self.letters.contains(all.get(index..index + FRAGMENT)?) {
                if let Some(before) = text.get(hidden_to..*window.first()?) {
                    shown.extend([before, HIDDEN]);
                }
                hidden_to = window.last()? + 1;
            }
        }
        shown.push_str(text.get(hidden_to..).filter(|_| hidden_to > 0)?);
        Some(shown)
    }
}

/// The ASCII letters and digits of a text with their offsets, without those of `%2F` and `\n`.
fn letters(text: &str) -> impl Iterator<Item = (usize, char)> {
    let bytes = text.as_bytes();
    let is_escape = move |offset: usize| {
        let is_code = |start: Option<usize>| {
            let code = start.and_then(|start| bytes.get(start..start + 3));
            matches!(code, Some([b'%', a, b]) if a.is_ascii_hexdigit() && b.is_ascii_hexdigit())
        };
        let previous = offset.checked_sub(1);
        previous.is_some_and(|start| bytes.get(start..=offset) == Some(br"\n"))
            || is_code(previous)
            || is_code(offset.checked_sub(2))
    };
    (text.char_indices())
        .filter(move |(offset, c)| c.is_ascii_alphanumeric() && !is_escape(*offset))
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
    fn long_parts_of_a_secret_are_hidden_however_they_are_quoted() {
        let key = r#"{"type":"sa","key":"MIIEvQIBAD/ANBgkqhki\nG9w0BAQEFAASC"}"#;
        let secrets = ["hf_AbCdEfGhIjKlMnOpQrStUvWx", key, "a b'c\"d"];
        let mask = Mask::from_iter(secrets.map(String::from));
        for (text, shown) in [
            ("é hf_AbCdEfGhIjKlMnOpQ... é", "é ***... é"),
            (
                "KeyError: 'MIIEvQIBAD%2FANBgkqhki\nG9w0BAQEFAASC'",
                "KeyError: '***'",
            ),
            (r#"pw=a+b%27c%22d 'a b\'c"d'"#, "pw=*** '***'"),
            (
                "the type of the key is sa, not hf_AbCd",
                "the type of the key is sa, not hf_AbCd",
            ),
        ] {
            assert_eq!(mask.text(text), shown);
        }
    }

    #[test]
    fn a_token_inside_a_secret_is_hidden_in_logs() {
        let mask = Mask::from_iter(["--learning_rate 0.1 --token hf_abcdefghijklmnopq".to_owned()]);
        let values = Vec::from_iter(mask.log_values());
        assert!(values.iter().any(|value| value == "hf_abcdefghijklmnopq"));
        assert!(values.iter().all(|value| value != "--learning_rate"));
    }

    #[test]
    fn quoted_forms_and_the_password_of_a_url_are_hidden() {
        let mask = Mask::from_iter([r#"a@b/c\d""#, "postgres://u:hunter22@db/x"].map(String::from));
        let log = r#"a%40b/c%5Cd%22 a%40b%2Fc%5Cd%22 a@b/c\\d" a@b/c\\d\" u:hunter22@db"#;
        assert_eq!(mask.text(log), "*** *** *** *** u:***@db");
    }
}
