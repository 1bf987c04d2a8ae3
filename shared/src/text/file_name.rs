//! Writes file names, which are arbitrary bytes, as the UTF-8 text that the protocol requires, and
//! computes link targets. Pure.
//!
//! A byte that is not valid UTF-8 becomes U+FFFD and two upper-case hexadecimal digits. Only bytes
//! from 0x80 up have this form, so decoding never produces a `/`, a `.` or a NUL, and a check of
//! the text also holds for the decoded path.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

const MARK: &str = "\u{fffd}";

/// The name or path as text. [`decode`] restores it.
#[must_use]
pub fn encode(name: impl AsRef<OsStr>) -> String {
    let escaped = |bytes: &[u8]| {
        let parts: Vec<String> = bytes.iter().map(|b| format!("{MARK}{b:02X}")).collect();
        parts.concat()
    };
    let mut text = String::new();
    for chunk in name.as_ref().as_bytes().utf8_chunks() {
        let mut parts = chunk.valid().split(MARK);
        text.extend(parts.next());
        for part in parts {
            match escaped_byte(part) {
                // The name itself looks like an escape.
                Some(_) => text.push_str(&escaped(MARK.as_bytes())),
                None => text.push_str(MARK),
            }
            text.push_str(part);
        }
        text.push_str(&escaped(chunk.invalid()));
    }
    text
}

/// The name or path that a text stands for.
#[must_use]
pub fn decode(text: &str) -> PathBuf {
    let mut parts = text.split(MARK);
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        match escaped_byte(part) {
            Some((byte, rest)) => bytes.extend([byte].into_iter().chain(rest.bytes())),
            None => bytes.extend(MARK.bytes().chain(part.bytes())),
        }
    }
    OsString::from_vec(bytes).into()
}

/// The byte that the text after a mark starts with, and the remaining text.
fn escaped_byte(text: &str) -> Option<(u8, &str)> {
    let (digits, rest) = text.split_at_checked(2)?;
    let byte = u8::from_str_radix(digits, 16).ok()?;
    (byte >= 0x80 && digits == format!("{byte:02X}")).then_some((byte, rest))
}

/// The relative target that makes the link at `link` point to `target`. Both paths start in the
/// same directory.
#[must_use]
pub fn relative_target(link: &Path, target: &Path) -> PathBuf {
    let directory = link.parent().unwrap_or(Path::new(""));
    let common = directory.iter().zip(target).take_while(|(a, b)| a == b);
    let common = common.count();
    let up = directory.iter().skip(common).map(|_| OsStr::new(".."));
    let path: PathBuf = up.chain(target.iter().skip(common)).collect();
    if path.as_os_str().is_empty() {
        ".".into()
    } else {
        path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_is_restored_and_ordinary_names_do_not_change() {
        let latin1 = OsStr::from_bytes(b"gr\xfcn/\xff\xef\xbf\xbd\xe9AB");
        assert!(encode(latin1).starts_with("gr\u{fffd}FCn/"));
        for name in [latin1, OsStr::new("a\u{fffd}FC")] {
            assert_eq!(decode(&encode(name)).as_os_str(), name);
        }
        for name in ["größe-数据 %FC \\xFC", "\u{fffd}", "\u{fffd}fc\u{fffd}é"] {
            assert_eq!(encode(name), name);
            assert_eq!(decode(name), Path::new(name));
        }
        let ascii = "\u{fffd}2E\u{fffd}2E\u{fffd}2F\u{fffd}00";
        assert_eq!(decode(ascii), Path::new(ascii));
    }

    #[test]
    fn a_relative_target_is_the_shortest_path() {
        for (link, target, relative) in [
            ("latest", "runs/1", "runs/1"),
            ("a/b/link", "a/c", "../c"),
            ("a/link", "a", "."),
            ("a/link", "", ".."),
        ] {
            let found = relative_target(link.as_ref(), target.as_ref());
            assert_eq!(found, Path::new(relative));
        }
    }
}
