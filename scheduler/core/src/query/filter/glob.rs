//! The patterns of the operator `~`: `*` matches any text and `?` one character. ASCII letters are
//! case-insensitive.

/// Characters of a pattern that [`starts`] uses. Each letter doubles the number of spellings.
const START_CHARS: usize = 4;

/// Every text that matches starts with one of these. `None` if the pattern starts with a wildcard.
pub(super) fn starts(pattern: &str) -> Option<Vec<String>> {
    let literal = pattern.chars().take_while(|it| !"*?".contains(*it));
    literal.clone().next()?;
    let mut starts = vec![String::new()];
    for next in literal.take(START_CHARS) {
        let mut cases = vec![next.to_ascii_uppercase(), next.to_ascii_lowercase()];
        cases.dedup();
        let longer =
            |start: &String| Vec::from_iter(cases.iter().map(|case| format!("{start}{case}")));
        starts = starts.iter().flat_map(longer).collect();
    }
    Some(starts)
}

/// Whether the whole text matches. Only the last `*` is ever retried, so no pattern takes
/// exponential time.
pub(super) fn matches(pattern: &str, text: &str) -> bool {
    let (mut pattern, mut text) = (pattern.chars(), text.chars());
    let mut retry = None;
    loop {
        let before = text.clone();
        match (pattern.next(), text.next()) {
            (Some('*'), _) if pattern.as_str().is_empty() => return true,
            (Some('*'), _) => {
                text = before;
                retry = Some((pattern.clone(), text.clone()));
            }
            (None, None) => return true,
            (Some(_), None) => return false,
            (Some(wanted), Some(found)) if wanted == '?' || wanted.eq_ignore_ascii_case(&found) => {
            }
            _ => {
                let Some((after_star, rest)) = &mut retry else {
                    return false;
                };
                rest.next();
                (pattern, text) = (after_star.clone(), rest.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn patterns_match_whole_texts_in_any_case() {
        for (pattern, text, expected) in [
            ("lr-*", "LR-12", true),
            ("lr-*", "my-lr-12", false),
            ("*lr*", "my-lr-12", true),
            ("lr-?", "lr-12", false),
            ("*-1", "a-1-1", true),
            ("*a*b", "xaxbx", false),
            ("?n*", "änne", true),
            ("**", "", true),
            ("", "a", false),
            ("*a*a*a*a*a*a*a*a*a*a*a*b", &"a".repeat(200), false),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern} {text}");
        }
    }
}
