//! Writes YAML that means the same in YAML 1.1 and 1.2.
//!
//! PyYAML follows 1.1, and would read the string `no` as false, the string `1:30` as 90, and the
//! number `1e-7` as a string.

use serde_json::Value;

/// One document in block style. A long command stays on its line.
#[must_use]
pub fn to_string(value: &Value) -> String {
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    // JSON is YAML too.
    serde_saphyr::to_string_with_options(value, options).unwrap_or_else(|_| format!("{value}\n"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_a_reader_would_convert_is_quoted() {
        for text in [
            "no",
            "On",
            "1:30",
            "1e-3",
            "1_000",
            "017",
            "2031-05-17",
            "=",
            "",
        ] {
            assert_eq!(to_string(&json!(text)), format!("\"{text}\"\n"));
        }
        assert_eq!(to_string(&json!("-")), "'-'\n");
        for text in ["none", "10.0.0.1:80", "--lr 1", "16G", "12ab34cd-1234"] {
            assert_eq!(to_string(&json!(text)), format!("{text}\n"));
        }
        let value = json!({"a": [{"b": 1e-7, "c": "x\ny"}], "d": {"e": []}});
        assert_eq!(
            to_string(&value),
            "a:\n- b: 1.0e-7\n  c: |-\n    x\n    y\nd:\n  e: []\n"
        );
    }

    #[test]
    fn random_strings_are_read_back_unchanged() {
        let alphabet: Vec<char> = "\n\n\n   aeä01.:-+#'\"\\|>[{,?&!~\t\r\0\u{85}\u{2028}\u{feff}𝄞"
            .chars()
            .collect();
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..5_000 {
            let text: String = (0..random.usize(..7))
                .map(|_| alphabet[random.usize(..alphabet.len())])
                .collect();
            let value = json!({text.clone(): [[text], {"key": text}]});
            let yaml = to_string(&value);
            assert_eq!(
                serde_saphyr::from_str::<Value>(&yaml).ok(),
                Some(value),
                "{yaml}"
            );
        }
    }
}
