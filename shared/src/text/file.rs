//! Decodes text files as editors and shells on any system save them: UTF-8, or UTF-16 with a
//! byte-order mark.
//!
//! Every file that a user or an administrator saves is read through this module; `_text.py` is its
//! twin in the Python package. It never guesses an encoding, and never reads an endless input to
//! its end.

use std::io::{self, Read};

use encoding_rs::UTF_8;

/// Replaces the line endings CRLF and CR with LF.
#[must_use]
pub fn with_line_feeds(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// Reads and decodes a text, and keeps its line endings, because a secret must stay as it was
/// saved.
///
/// If it is longer than `max_bytes`, reading stops early and the result is also longer than
/// `max_bytes`, which the caller must check.
pub fn read(from: impl Read, max_bytes: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    // UTF-16 needs up to twice as many bytes, plus a byte-order mark.
    let limit = (max_bytes as u64).saturating_mul(2).saturating_add(4);
    from.take(limit).read_to_end(&mut bytes)?;
    decode(&bytes).map_err(|message| io::Error::new(io::ErrorKind::InvalidData, message))
}

/// Reads the lines of a file such as `.gitignore`, which git takes as bytes. Only a comment may be
/// in another encoding: a pattern that matches nothing would let its files be sent.
///
/// # Errors
/// The number of the first line that is not UTF-8.
pub fn patterns(bytes: &[u8]) -> Result<String, usize> {
    let (text, _) = UTF_8.decode_with_bom_removal(bytes);
    // Among other line endings, a single CR is part of a name, as in the icon files of macOS.
    let ending = if text.contains('\n') { "\r\n" } else { "\r" };
    let text = text.replace(ending, "\n").replace('\u{feff}', "");
    let is_unreadable =
        |line: &str| line.contains('\0') || line.contains('\u{fffd}') && !line.starts_with('#');
    match text.lines().position(is_unreadable) {
        Some(index) => Err(index + 1),
        None => Ok(text),
    }
}

/// Why a script cannot run as it was saved, and what to do. The clause follows the script's name.
#[must_use]
pub fn script_problem(script: &[u8]) -> Option<&'static str> {
    let first_line = script.split(|byte| *byte == b'\n').next()?;
    let has = |text: &[u8], pair: &[u8]| text.windows(2).any(|found| found == pair);
    Some(match script {
        [0xef, 0xbb, 0xbf, ..] => {
            "starts with a byte-order mark (BOM); save it as UTF-8 without one, or convert it with dos2unix"
        }
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [b'#', 0, ..] | [0, b'#', ..] => {
            "is encoded in UTF-16; save it as UTF-8 without a byte-order mark"
        }
        _ if script.contains(&0) => return None,
        _ if has(script, b"\r\n") => "has DOS line breaks (CR LF); convert it with dos2unix",
        _ if first_line.contains(&b'\r') => {
            "has old Mac line breaks (CR); convert it with mac2unix"
        }
        [b'#', b'!', ..] if has(first_line, b"\xc2\xa0") => {
            "has a no-break space (U+00A0) in its first line; replace it with a normal space"
        }
        _ => return None,
    })
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, has_errors) = UTF_8.decode(bytes);
    let line = |at: usize| text[..at].split('\n').count();
    if let Some(at) = text.find('\0') {
        return Err(format!(
            "line {} has a NUL byte, as in UTF-16 without a byte-order mark or UTF-32; save the file as UTF-8",
            line(at)
        ));
    }
    match text.find('\u{fffd}').filter(|_| has_errors) {
        Some(at) => Err(format!(
            "line {} is not {}; save it as UTF-8",
            line(at),
            encoding.name()
        )),
        None => Ok(text.into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_to_save_a_text_gives_the_text() {
        let text = "nodeCount: 1 # größe €𝄞\r\n";
        let units = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        let little: Vec<u8> = units(u16::to_le_bytes);
        let big: Vec<u8> = units(u16::to_be_bytes);
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            [b"\xff\xfe", little.as_slice()].concat(),
            [b"\xfe\xff", big.as_slice()].concat(),
        ] {
            assert_eq!(read(bytes.as_slice(), 1000).unwrap(), text, "{bytes:?}");
        }
        assert_eq!(read(&b""[..], 10).unwrap(), "");
    }

    #[test]
    fn invalid_text_is_reported_with_its_line() {
        let error = read(&b"a\nb\nc\xe4\n"[..], 100).unwrap_err();
        assert_eq!(error.to_string(), "line 3 is not UTF-8; save it as UTF-8");
        assert!(read(&b"\xff\xfe\x00\xd8\x00\x00"[..], 100).is_err());
    }

    #[test]
    fn an_endless_text_is_not_read_to_its_end() {
        let length = read(io::repeat(b'x'), 100).unwrap().len();
        assert!((101..=204).contains(&length), "{length}");
    }

    #[test]
    fn no_encoding_is_guessed() {
        for bytes in [&b"A\0B\0"[..], b"a\nb\0\r\0\n\0", b"\xff\xfea\0\n\0b\r\n"] {
            assert!(decode(bytes).unwrap_err().contains("UTF-16"), "{bytes:?}");
        }
        assert_eq!(decode(b"\xfe\xff\x4e\x0a").unwrap(), "上");
    }

    #[test]
    fn only_a_comment_among_patterns_may_be_unreadable() {
        assert_eq!(patterns(b"\xef\xbb\xbfa\rb\r").unwrap(), "a\nb\n");
        assert_eq!(
            patterns(b"Icon[\r]\n# \xe4").unwrap(),
            "Icon[\r]\n# \u{fffd}"
        );
        assert_eq!(patterns(b"a\n\xe4"), Err(2));
        assert_eq!(patterns(b"\xff\xfe#\0"), Err(1));
        assert_eq!(patterns(b"a\n#.\0e\0n\0v\0"), Err(2));
    }
}
