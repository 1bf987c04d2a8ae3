//! Decodes text files as editors and shells on any system save them: UTF-8 or UTF-16, with or without a byte-order mark.
//!
//! Line endings are kept, because the parsers of YAML, JSON and TOML accept CRLF and a secret must stay as it was saved. The caller opens
//! the file and sets a size limit, so an endless input is never read to its end.

use std::io::{self, Read};

/// Reads and decodes a text. If it is longer than `max_bytes`, reading stops early and the result is also longer than `max_bytes`, which
/// the caller must check. Pass `usize::MAX` for no limit.
pub fn read(from: impl Read, max_bytes: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    // UTF-16 needs up to twice as many bytes, plus a byte-order mark.
    let limit = (max_bytes as u64).saturating_mul(2).saturating_add(4);
    from.take(limit).read_to_end(&mut bytes)?;
    decode(bytes).map_err(|message| io::Error::new(io::ErrorKind::InvalidData, message))
}

fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let from_units = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes
            .chunks_exact(2)
            .map(|pair| unit([pair[0], pair[1]]))
            .collect();
        String::from_utf16(&units)
            .map_err(|_| "the file is not valid UTF-16; save it as UTF-8".into())
    };
    match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => from_units(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => from_units(rest, u16::from_be_bytes),
        // A NUL in one of the first two bytes means UTF-16 without a byte-order mark.
        [first, 0, ..] if *first != 0 => from_units(&bytes, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => from_units(&bytes, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest.to_vec()),
        _ => utf8(bytes),
    }
}

fn utf8(bytes: Vec<u8>) -> Result<String, String> {
    String::from_utf8(bytes).map_err(|error| {
        let good = error.utf8_error().valid_up_to();
        let lines = error.as_bytes()[..good]
            .iter()
            .filter(|byte| **byte == b'\n');
        format!("line {} is not UTF-8; save it as UTF-8", lines.count() + 1)
    })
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
            little,
            big,
        ] {
            assert_eq!(read(bytes.as_slice(), 1000).unwrap(), text, "{bytes:?}");
        }
        assert_eq!(read(&b""[..], 10).unwrap(), "");
    }

    #[test]
    fn what_is_no_text_names_its_line() {
        let error = read(&b"a\nb\nc\xe4\n"[..], 100).unwrap_err();
        assert_eq!(error.to_string(), "line 3 is not UTF-8; save it as UTF-8");
        assert!(read(&b"\xff\xfe\x00\xd8\x00\x00"[..], 100).is_err());
    }

    #[test]
    fn an_endless_text_is_not_read_to_its_end() {
        let length = read(io::repeat(b'x'), 100).unwrap().len();
        assert!((101..=204).contains(&length), "{length}");
    }
}
