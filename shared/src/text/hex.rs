//! Bytes as hexadecimal digits.

/// Writes two lower-case digits for each byte.
#[must_use]
pub fn encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Reads pairs of digits, in upper or lower case. Returns `None` for any other text.
#[must_use]
pub fn decode(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let pairs = text.as_bytes().chunks(2);
    pairs
        .map(|pair| match pair {
            [high, low] => u8::try_from(digit(high)? * 16 + digit(low)?).ok(),
            _ => None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_bytes_are_decoded_again() {
        assert_eq!(encode(&[0, 171, 255]), "00abff");
        assert_eq!(decode("00aBFf"), Some(vec![0, 171, 255]));
        assert_eq!(decode(""), Some(Vec::new()));
    }

    #[test]
    fn only_pairs_of_digits_are_accepted() {
        for text in ["0", "abc", "0g", "+1", " 1", "é"] {
            assert_eq!(decode(text), None, "{text}");
        }
    }
}
