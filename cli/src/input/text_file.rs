//! Reads texts that people saved, on whatever system: UTF-8 or UTF-16, with a byte-order mark or without. Must never read more than asked for.

use std::io::{self, Read};

/// Reads a text of at most `most` bytes as UTF-8, and of a longer one so much that it is seen to be too long.
pub(crate) fn read(from: impl Read, most: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    // UTF-16 takes up to twice as much, and a mark.
    let most = (most as u64).saturating_mul(2).saturating_add(4);
    from.take(most).read_to_end(&mut bytes)?;
    decode(bytes).map_err(|message| io::Error::new(io::ErrorKind::InvalidData, message))
}

fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let from_units = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes
            .chunks_exact(2)
            .map(|pair| unit([pair[0], pair[1]]))
            .collect();
        String::from_utf16(&units).map_err(|_| {
            "it begins as UTF-16 and goes on as something else; save it as UTF-8".into()
        })
    };
    match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => from_units(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => from_units(rest, u16::from_be_bytes),
        // No text begins with a NUL, nor has one in its second place.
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
